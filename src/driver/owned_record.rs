//! A record that has no lifetime.

use std::fmt;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};

use super::receipt::Receipt;
use super::record::Record;
use crate::position::Position;
use crate::ring::Loan;
use crate::time::Timestamp;

/// A [`Record`] that a future can keep.
///
/// It dereferences to its value, and displays as that value. [`Consumer::run`](crate::Consumer::run) lends
/// the topic's own payload through it. A record from a stream, from `From<Record>` or from `clone` owns a
/// clone of the payload.
///
/// A lent payload is neither dropped nor overwritten while the record exists, even after its call. Publishers
/// do not wait for it. However, it takes a page of up to 1,024 slots out of use, and keeps the partition's
/// memory allocated after the topic is gone. To store values, use [`into_value`](Self::into_value).
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// # let workers = jobs.group("workers", GroupConfig::earliest())?;
/// # let mut consumer = workers.consumer("worker")?;
/// use ringlog::future::OwnedRecord;
///
/// jobs.publish(7)?;
/// let batch = consumer.recv(1)?;
/// let job = OwnedRecord::from(batch.iter().next().unwrap());
/// batch.ack()?;
/// assert_eq!((*job, job.offset()), (7, 0));
/// # Ok::<(), Error>(())
/// ```
pub struct OwnedRecord<T> {
    pub(super) value: Value<T>,
    metadata: Metadata,
}

/// What a record has besides its value and its topic.
#[derive(Clone, Copy)]
pub(super) struct Metadata {
    position: Position,
    attempt: u32,
    gap: u64,
    timestamp: Option<Timestamp>,
}

impl Metadata {
    #[inline]
    pub(super) fn of<T>(record: Record<'_, T>) -> Self {
        Self {
            position: record.position,
            attempt: record.attempt,
            gap: record.gap,
            timestamp: record.timestamp,
        }
    }
}

pub(super) enum Value<T> {
    Lent(Loan<T>),
    /// Only in a `Delivery`. The receipt knows the topic's name, which saves a second reference count.
    Delivered {
        value: T,
        receipt: Receipt,
    },
    Cloned {
        value: T,
        topic: Box<str>,
    },
}

// A panic cannot leave a loan or a receipt in a state that the record would show.
impl<T: UnwindSafe + RefUnwindSafe> UnwindSafe for OwnedRecord<T> {}
impl<T: RefUnwindSafe> RefUnwindSafe for OwnedRecord<T> {}

impl<T> OwnedRecord<T> {
    #[inline]
    pub(super) fn new(metadata: Metadata, value: Value<T>) -> Self {
        Self { value, metadata }
    }

    /// Returns the value.
    #[inline]
    pub fn value(&self) -> &T {
        match &self.value {
            Value::Lent(loan) => loan,
            Value::Delivered { value, .. } | Value::Cloned { value, .. } => value,
        }
    }

    /// Borrows the record, for code that also serves push handlers and batches.
    pub fn as_record(&self) -> Record<'_, T> {
        Record {
            value: self.value(),
            topic: self.topic(),
            position: self.metadata.position,
            attempt: self.metadata.attempt,
            gap: self.metadata.gap,
            timestamp: self.metadata.timestamp,
        }
    }

    /// Returns the topic's name.
    pub fn topic(&self) -> &str {
        match &self.value {
            Value::Lent(loan) => loan.topic(),
            Value::Delivered { receipt, .. } => &receipt.group().topic.name,
            Value::Cloned { topic, .. } => topic,
        }
    }

    /// Returns the partition and the offset; see [`Record::position`].
    pub fn position(&self) -> Position {
        self.metadata.position
    }

    /// Returns the partition.
    pub fn partition(&self) -> u32 {
        self.metadata.position.partition
    }

    /// Returns the offset in the partition.
    pub fn offset(&self) -> u64 {
        self.metadata.position.offset
    }

    /// Returns the number of this attempt, starting at 1; see [`Record::attempt`].
    pub fn attempt(&self) -> u32 {
        self.metadata.attempt
    }

    /// Returns the number of records that were lost before this one; see [`Record::gap`].
    pub fn gap(&self) -> u64 {
        self.metadata.gap
    }

    /// Returns the time at which the publish began; see [`Record::timestamp`].
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.metadata.timestamp
    }
}

impl<T: Clone> OwnedRecord<T> {
    /// Consumes the record and returns the value. This clones a payload that is lent.
    pub fn into_value(self) -> T {
        match self.value {
            Value::Lent(loan) => T::clone(&loan),
            Value::Delivered { value, .. } | Value::Cloned { value, .. } => value,
        }
    }
}

impl<T: Clone> Clone for OwnedRecord<T> {
    /// Clones the record's value.
    fn clone(&self) -> Self {
        self.as_record().into()
    }
}

impl<T: Clone> From<Record<'_, T>> for OwnedRecord<T> {
    /// Clones the record's value.
    fn from(record: Record<'_, T>) -> Self {
        let value = Value::Cloned {
            value: record.value.clone(),
            topic: record.topic.into(),
        };

        Self::new(Metadata::of(record), value)
    }
}

impl<T> Deref for OwnedRecord<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value()
    }
}

impl<T: fmt::Debug> fmt::Debug for OwnedRecord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedRecord")
            .field("value", self.value())
            .field("topic", &self.topic())
            .field("position", &self.metadata.position)
            .field("attempt", &self.metadata.attempt)
            .field("gap", &self.metadata.gap)
            .field("timestamp", &self.metadata.timestamp)
            .finish()
    }
}

impl<T: fmt::Display> fmt::Display for OwnedRecord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_record().fmt(f)
    }
}

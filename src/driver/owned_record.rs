//! A record that has no lifetime.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::record::Record;
use crate::position::Position;
use crate::ring::Loan;
use crate::time::Timestamp;

/// A [`Record`] that a future can keep.
///
/// It dereferences to its value, and displays as that value. [`Consumer::run`](crate::Consumer::run) lends
/// the topic's own payload through it. Any other one has a clone, as does a clone of it.
///
/// A lent payload is neither dropped nor overwritten while the record exists, even after its call. It
/// holds up no publisher, but keeps one page of up to 1,024 slots allocated. To store many values, use
/// [`into_value`](Self::into_value).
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
    value: Value<T>,
    position: Position,
    attempt: u32,
    gap: u64,
    timestamp: Option<Timestamp>,
}

enum Value<T> {
    Lent(Loan<T>),
    Cloned { value: T, topic: Arc<str> },
}

impl<T> OwnedRecord<T> {
    /// Returns `record` with a `loan` of its value.
    #[inline]
    pub(super) fn lent(record: Record<'_, T>, loan: Loan<T>) -> Self {
        Self::with_value(record, Value::Lent(loan))
    }

    #[inline]
    fn with_value(record: Record<'_, T>, value: Value<T>) -> Self {
        Self {
            value,
            position: record.position,
            attempt: record.attempt,
            gap: record.gap,
            timestamp: record.timestamp,
        }
    }

    /// Returns the value.
    #[inline]
    pub fn value(&self) -> &T {
        match &self.value {
            Value::Lent(loan) => loan,
            Value::Cloned { value, .. } => value,
        }
    }

    /// Borrows the record, for code that also serves push handlers and batches.
    pub fn as_record(&self) -> Record<'_, T> {
        Record {
            value: self.value(),
            topic: self.topic(),
            position: self.position,
            attempt: self.attempt,
            gap: self.gap,
            timestamp: self.timestamp,
        }
    }

    /// Returns the topic's name.
    pub fn topic(&self) -> &str {
        match &self.value {
            Value::Lent(loan) => loan.topic(),
            Value::Cloned { topic, .. } => topic,
        }
    }

    /// Returns the partition and the offset; see [`Record::position`].
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the partition.
    pub fn partition(&self) -> u32 {
        self.position.partition
    }

    /// Returns the offset in the partition.
    pub fn offset(&self) -> u64 {
        self.position.offset
    }

    /// Returns the number of this attempt, starting at 1; see [`Record::attempt`].
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the number of records that were lost before this one; see [`Record::gap`].
    pub fn gap(&self) -> u64 {
        self.gap
    }

    /// Returns the time at which the publish began; see [`Record::timestamp`].
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.timestamp
    }
}

impl<T: Clone> OwnedRecord<T> {
    /// Clones the record's value. `topic` is the name of its topic, which this need not allocate.
    #[inline]
    pub(super) fn cloned(record: Record<'_, T>, topic: Arc<str>) -> Self {
        let value = record.value.clone();

        Self::with_value(record, Value::Cloned { value, topic })
    }

    /// Consumes the record and returns the value. This clones a payload that is lent.
    pub fn into_value(self) -> T {
        match self.value {
            Value::Lent(loan) => T::clone(&loan),
            Value::Cloned { value, .. } => value,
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
        Self::cloned(record, record.topic.into())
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
            .field("position", &self.position)
            .field("attempt", &self.attempt)
            .field("gap", &self.gap)
            .field("timestamp", &self.timestamp)
            .finish()
    }
}

impl<T: fmt::Display> fmt::Display for OwnedRecord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_record().fmt(f)
    }
}

//! A record with its own clone of the value.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::record::Record;
use crate::position::Position;
use crate::time::Timestamp;

/// A [`Record`] that has its own clone of the value, so that a future can keep it.
///
/// It dereferences to its value, and displays as that value. See
/// [`Consumer::run`](crate::Consumer::run) for a handler that receives one.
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
#[derive(Clone, Debug)]
pub struct OwnedRecord<T> {
    value: T,
    topic: Arc<str>,
    position: Position,
    attempt: u32,
    gap: u64,
    timestamp: Option<Timestamp>,
}

impl<T> OwnedRecord<T> {
    /// Returns the value.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// Consumes the record and returns the value.
    pub fn into_value(self) -> T {
        self.value
    }

    /// Borrows the record, for code that also serves push handlers and batches.
    pub fn as_record(&self) -> Record<'_, T> {
        Record {
            value: &self.value,
            topic: &self.topic,
            position: self.position,
            attempt: self.attempt,
            gap: self.gap,
            timestamp: self.timestamp,
        }
    }

    /// Returns the topic's name.
    pub fn topic(&self) -> &str {
        &self.topic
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
    pub(super) fn new(record: Record<'_, T>, topic: Arc<str>) -> Self {
        Self {
            value: record.value.clone(),
            topic,
            position: record.position,
            attempt: record.attempt,
            gap: record.gap,
            timestamp: record.timestamp,
        }
    }
}

impl<T: Clone> From<Record<'_, T>> for OwnedRecord<T> {
    /// Clones the record's value.
    fn from(record: Record<'_, T>) -> Self {
        Self::new(record, record.topic.into())
    }
}

impl<T> Deref for OwnedRecord<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: fmt::Display> fmt::Display for OwnedRecord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_record().fmt(f)
    }
}

//! A borrowed record.

use std::fmt;
use std::ops::Deref;

use crate::position::Position;
use crate::time::Timestamp;

/// A published value, borrowed from its topic, with its position.
///
/// Each value is stored once and shared by all groups; use `record.value().clone()` to keep it,
/// because `record.clone()` copies only the borrow. A record dereferences to its value, and
/// displays as that value. Its own methods, such as `offset`, `position` and `timestamp`, hide the
/// value's methods of the same names, so call those through [`value`](Self::value).
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::new();
/// let names = broker.create_topic("names", TopicConfig::<String>::new())?;
/// names.subscribe(|record| {
///     println!("{} has {} bytes", record.position(), record.len());
///     Ok(())
/// })?;
/// names.publish("Ada".into())?;
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Record<'a, T> {
    pub(crate) value: &'a T,
    pub(crate) topic: &'a str,
    pub(crate) position: Position,
    pub(crate) attempt: u32,
    pub(crate) gap: u64,
    pub(crate) timestamp: Option<Timestamp>,
}

impl<'a, T> Record<'a, T> {
    /// Returns the published value.
    pub fn value(&self) -> &'a T {
        self.value
    }

    /// Returns the topic's name.
    pub fn topic(&self) -> &'a str {
        self.topic
    }

    /// Returns the partition and the offset. Together they identify the record in its topic, so
    /// they can serve as an idempotency key.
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

    /// Returns the number of this attempt, starting at 1. A seek or a redrive starts the count
    /// again. A durable or remote topic stores the failed attempts with the group's offsets.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// workers.subscribe("worker", |job| {
    ///     if job.attempt() > 1 {
    ///         println!("retrying job {}", job.value());
    ///     }
    ///     Ok(())
    /// })?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the number of earlier records of this partition that the group has lost since it
    /// last acknowledged a record with a gap.
    ///
    /// Records are lost only to an [overflow policy](crate::Overflow), to
    /// [`overwrite_oldest`](crate::TopicConfig::overwrite_oldest), to
    /// [`max_age`](crate::TopicConfig::max_age), or to the size limit or a purge of a stored log.
    ///
    /// A gap normally comes with the first delivery after it, but it can be late. It is reported
    /// until a record that has it is acknowledged. If this record fails or is released, the next
    /// delivery after the gap has it again, whether that is the retry or a later record. A handler can
    /// therefore reload its state after a gap, and return the error if that fails.
    ///
    /// If no record follows a gap, or if a seek or a restart comes first, then only the
    /// [counters](crate::stats::Counters) may show it. Use those to count the lost records.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let config = TopicConfig::<u32>::new().capacity(2).overwrite_oldest();
    /// let prices = broker.create_topic("prices", config)?;
    /// let mut consumer = prices.group("chart", GroupConfig::earliest())?.consumer("chart")?;
    /// for price in [10, 11, 12, 13, 14] {
    ///     prices.publish(price)?;
    /// }
    ///
    /// let batch = consumer.recv(2)?;
    /// let record = batch.iter().next().unwrap();
    /// assert_eq!((*record, record.gap()), (13, 3));
    /// batch.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "lagged")]
    pub fn gap(&self) -> u64 {
        self.gap
    }

    /// Returns the time at which the publish began, if the topic has
    /// [timestamps](crate::TopicConfig::timestamps). On a remote topic, this is the time at which
    /// the server stored the record.
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.timestamp
    }
}

impl<T> Deref for Record<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value
    }
}

impl<T> Clone for Record<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Record<'_, T> {}

impl<T: fmt::Debug> fmt::Debug for Record<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("topic", &self.topic)
            .field("position", &self.position)
            .field("attempt", &self.attempt)
            .field("value", self.value)
            .finish_non_exhaustive()
    }
}

impl<T: fmt::Display> fmt::Display for Record<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

//! The methods of [`Group`] for the records that wait for a retry.

use super::handle::Group;
use crate::error::Error;
#[cfg(feature = "async")]
use crate::executor::budget;
use crate::executor::mode::{Mode, complete};
use crate::position::Position;
use crate::stats::Retry;

/// # Retries
impl<T: Send + Sync + 'static> Group<T> {
    /// Returns up to `limit` of the records in one partition that have failed and are not settled,
    /// or that wait behind such a record of their key. They are in offset order, from `from` on.
    ///
    /// For the next page, pass the offset after that of the last result. This changes nothing.
    ///
    /// On a [remote topic](Self#remote-groups), only the partition's owner knows the keys, the
    /// errors since it took over, and the records that wait for their key. Any other process blocks
    /// to ask the server, and receives only the failed and postponed records of the owner's last
    /// commit.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PartitionNotFound`] if there is no such partition, and [`Error::Storage`] if
    /// a request to the server fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// # let broker = Broker::new();
    /// let events = broker.create_topic("events", TopicConfig::<String>::new().key(|name| name))?;
    /// let config = GroupConfig::earliest()
    ///     .order(DeliveryOrder::Key)
    ///     .retry(RetryPolicy::fixed(5, Duration::from_secs(3600)));
    /// let webhooks = events.group("webhooks", config)?;
    /// let mut consumer = webhooks.consumer("worker")?;
    ///
    /// let position = events.publish("acme".to_string())?;
    /// consumer.recv(1)?.nack("connection refused")?;
    ///
    /// let retries = webhooks.retries(0, 0, 100)?;
    /// let line = r#"0@0, key "acme", 1 failed attempt: "connection refused""#;
    /// assert_eq!(retries[0].to_string(), line);
    ///
    /// assert!(webhooks.retry_now(position)?);
    /// consumer.try_recv(1)?.nack("connection refused")?;
    ///
    /// assert!(webhooks.dead_letter_now(position)?);
    /// assert_eq!(webhooks.dead_letters(None, 10)?[0].attempts(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn retries(&self, partition: u32, from: u64, limit: usize) -> Result<Vec<Retry>, Error> {
        complete(self.retries_in(Mode::Block, partition, from, limit))
    }

    /// Ends the backoff of a record, or the [halt](crate::GroupConfig::halt_on_failure) that it has
    /// caused. Returns `false` if the record is not waiting for a retry, for example because it is in
    /// flight, is settled or waits for its key.
    ///
    /// On a [remote topic](Self#remote-groups), a process that cannot deliver the record itself
    /// stores a request on the server, and returns `true` if the owner's last commit has a retry
    /// for the record. The owner carries out the request within about a second, unless the
    /// record is settled first. If there is no owner, the next one does. A seek cancels it.
    ///
    /// # Errors
    ///
    /// Fails as [`retries`](Self::retries) does, which also has an example. Returns
    /// [`Error::Closed`] if the group is deleted, or is stored and its broker has closed, and
    /// [`Error::Storage`] if a remote partition has no room for another request.
    pub fn retry_now(&self, position: Position) -> Result<bool, Error> {
        complete(self.retry_now_in(Mode::Block, position))
    }

    /// Makes a dead letter of a record that waits for a retry, waits behind one for its key, or has
    /// halted its partition, even in an earlier run that has stored the failure. Returns `false` for any
    /// other record, or if a concurrent seek takes it back.
    ///
    /// The dead letter has the kind `Requested`, and its message includes the record's last error.
    /// This call runs the group's [hook](crate::GroupConfig::on_dead_letter), and on a durable topic
    /// it can read from disk. On a remote topic it can store a request instead, as
    /// [`retry_now`](Self::retry_now) does, and the owner then runs the hook.
    ///
    /// # Errors
    ///
    /// See [`retry_now`](Self::retry_now).
    pub fn dead_letter_now(&self, position: Position) -> Result<bool, Error> {
        complete(self.dead_letter_now_in(Mode::Block, position))
    }

    async fn retries_in(
        &self,
        mode: Mode,
        partition: u32,
        offset: u64,
        limit: usize,
    ) -> Result<Vec<Retry>, Error> {
        let from = Position { partition, offset };
        let backend = &self.topic.backend;

        backend
            .retries(&self.inner, from, limit, self.waits(mode))
            .await
    }

    async fn retry_now_in(&self, mode: Mode, position: Position) -> Result<bool, Error> {
        let backend = &self.topic.backend;
        let result = backend.retry_now(&self.inner, position, self.waits(mode));

        result
            .await
            .map_err(|error| self.topic.explain_closed(error))
    }

    async fn dead_letter_now_in(&self, mode: Mode, position: Position) -> Result<bool, Error> {
        let backend = &self.topic.backend;
        let result = backend.dead_letter_now(&self.inner, position, self.waits(mode));

        result
            .await
            .map_err(|error| self.topic.explain_closed(error))
    }
}

/// # Retries in async code
#[cfg(feature = "async")]
impl<T: Send + Sync + 'static> Group<T> {
    /// Does what [`retries`](Self::retries) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`retries`](Self::retries).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the group.
    pub async fn retries_async(
        &self,
        partition: u32,
        from: u64,
        limit: usize,
    ) -> Result<Vec<Retry>, Error> {
        budget::spend().await;
        self.retries_in(Mode::Suspend, partition, from, limit).await
    }

    /// Does what [`retry_now`](Self::retry_now) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`retry_now`](Self::retry_now).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the backoff may still end.
    pub async fn retry_now_async(&self, position: Position) -> Result<bool, Error> {
        budget::spend().await;
        self.retry_now_in(Mode::Suspend, position).await
    }

    /// Does what [`dead_letter_now`](Self::dead_letter_now) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`retry_now`](Self::retry_now).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the record may still become a dead letter.
    pub async fn dead_letter_now_async(&self, position: Position) -> Result<bool, Error> {
        budget::spend().await;
        self.dead_letter_now_in(Mode::Suspend, position).await
    }
}

//! The async forms of the methods of a group that may need I/O.

use super::handle::Group;
use crate::dead_letter::{DeadLetter, DeadLetterId};
use crate::driver::record::Record;
use crate::error::Error;
use crate::executor::budget;
use crate::executor::mode::Mode;
use crate::policy::StartAt;
use crate::stats::{GroupStats, RedriveReport};

/// # Control and inspection in async code
///
/// These methods need the `async` feature. They suspend the task while they wait for a server or a
/// disk. A call that uses an offset store, or reads or searches a durable topic, starts a thread
/// for that, and returns [`Error::Spawn`] if it cannot.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Error> {
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// jobs.publish_async(7).await?;
/// let workers = jobs.group("workers", GroupConfig::latest())?;
///
/// workers.seek_all_async(StartAt::Earliest).await?;
/// assert_eq!(workers.lag_async().await?, 1);
/// # Ok(())
/// # }
/// ```
impl<T: Send + Sync + 'static> Group<T> {
    /// Does what [`lag`](Self::lag) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`lag`](Self::lag).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the group.
    pub async fn lag_async(&self) -> Result<u64, Error> {
        budget::spend().await;
        self.lag_in(Mode::Suspend).await
    }

    /// Does what [`seek`](Self::seek) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`seek`](Self::seek).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the group may or may not have moved.
    pub async fn seek_async(&self, partition: u32, to: StartAt) -> Result<u64, Error> {
        budget::spend().await;
        self.seek_in(Mode::Suspend, partition, to).await
    }

    /// Does what [`seek_all`](Self::seek_all) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`seek_all`](Self::seek_all).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the group may have moved in some partitions.
    pub async fn seek_all_async(&self, to: StartAt) -> Result<(), Error> {
        budget::spend().await;
        self.seek_all_in(Mode::Suspend, to).await
    }

    /// Does what [`for_each_unacked`](Self::for_each_unacked) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`for_each_unacked`](Self::for_each_unacked).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the group.
    pub async fn for_each_unacked_async(
        &self,
        visit: impl FnMut(Record<'_, T>),
    ) -> Result<(), Error> {
        budget::spend().await;
        self.for_each_unacked_in(Mode::Suspend, visit).await
    }

    /// Does what [`dead_letters`](Self::dead_letters) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`dead_letters`](Self::dead_letters).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the group.
    pub async fn dead_letters_async(
        &self,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter<T>>, Error> {
        budget::spend().await;
        self.dead_letters_in(Mode::Suspend, after, limit).await
    }

    /// Does what [`delete_dead_letters`](Self::delete_dead_letters) does without blocking the
    /// thread.
    ///
    /// # Errors
    ///
    /// See [`delete_dead_letters`](Self::delete_dead_letters).
    ///
    /// # Cancel safety
    ///
    /// On a remote topic, a future that is dropped may have deleted some of the dead letters.
    pub fn delete_dead_letters_async(
        &self,
        ids: impl IntoIterator<Item = DeadLetterId>,
    ) -> impl Future<Output = Result<usize, Error>> + Send {
        // The future does not keep the iterator, which need not be `Send`.
        let ids = Vec::from_iter(ids);

        async move {
            budget::spend().await;
            self.delete_dead_letters_in(Mode::Suspend, ids).await
        }
    }

    /// Does what [`redrive`](Self::redrive) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`redrive`](Self::redrive).
    ///
    /// # Cancel safety
    ///
    /// A future that is dropped may have redriven some of the dead letters.
    pub fn redrive_async(
        &self,
        ids: impl IntoIterator<Item = DeadLetterId>,
    ) -> impl Future<Output = Result<RedriveReport, Error>> + Send {
        let ids = Vec::from_iter(ids);

        async move {
            budget::spend().await;
            self.redrive_in(Mode::Suspend, ids).await
        }
    }

    /// Does what [`save_offsets`](Self::save_offsets) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`save_offsets`](Self::save_offsets).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future only ends the wait.
    pub async fn save_offsets_async(&self) -> Result<(), Error> {
        budget::spend().await;
        self.save_offsets_in(Mode::Suspend).await
    }

    /// Does what [`delete`](Self::delete) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`delete`](Self::delete).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it only ends the wait.
    pub async fn delete_async(&self) -> Result<GroupStats, Error> {
        self.delete_in(Mode::Suspend).await
    }
}

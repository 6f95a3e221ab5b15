//! The methods of brokers and topics that need the `durable` feature.

#[cfg(not(ringlog_loom))]
use std::sync::Arc;
use std::time::Duration;

use super::config::StorageConfig;
#[cfg(not(ringlog_loom))]
use super::storage::Storage;
use super::writer;
use crate::backend_kind::BackendKind;
use crate::broker::handle::Broker;
use crate::broker::topic::Topic;
use crate::config::BrokerConfig;
use crate::error::Error;
#[cfg(feature = "async")]
use crate::executor::budget;
use crate::executor::mode::{Mode, Waits, complete};
use crate::position::Position;

impl Broker {
    /// Opens a broker whose [durable](crate::durable) topics are stored in `directory`, which is
    /// created if it does not exist. This needs the `durable` feature.
    ///
    /// The call blocks while it verifies the checksums of all stored data. The broker has no topics
    /// until you [create](Self::create_topic) them again. It locks the directory until it closes.
    ///
    /// On Unix, only their owner can access the directories and files that ringlog creates. Existing
    /// ones keep their permissions.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the directory is locked, damaged, in an unknown format or not
    /// accessible, and [`Error::Spawn`] if the storage thread cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::error::StorageErrorKind;
    /// use ringlog::{Broker, Error};
    ///
    /// # let directory = tempfile::tempdir().unwrap();
    /// let broker = Broker::open(&directory)?;
    /// let Err(Error::Storage(error)) = Broker::open(&directory) else { unreachable!() };
    /// assert_eq!(error.kind(), StorageErrorKind::Locked);
    /// # Ok::<(), Error>(())
    /// ```
    #[cfg(not(ringlog_loom))]
    pub fn open(directory: impl AsRef<std::path::Path>) -> Result<Self, Error> {
        Self::open_with_config(StorageConfig::new(directory), BrokerConfig::new())
    }

    /// Opens a broker with the given settings. [`StorageConfig`] has an example.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub fn open_with_config(storage: StorageConfig, config: BrokerConfig) -> Result<Self, Error> {
        let broker = Self::with_config(config);
        let context = &broker.0.context;

        let storage = writer::open(storage, &context.runtime)?;
        context.local_backend.get_or_init(|| Box::new(storage));

        Ok(broker)
    }

    /// Copies the broker's directory to `target`, while publishers and groups continue. This needs
    /// the `durable` feature.
    ///
    /// The copy has everything that happened before the call, in a state that a crash could have
    /// left. To restore it, open a broker on it. The call blocks until the copy is on disk, and
    /// calls `progress` meanwhile. The data file reuses no space during that time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the broker has no directory, and [`Error::Spawn`] if the
    /// thread that copies cannot start. Returns [`Error::Storage`] if `target` already has a data
    /// file, if reading or writing fails, or if the broker closes first. `target` then has no new
    /// data file.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let [directory, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    /// # let broker = Broker::open(&directory)?;
    /// broker.backup(backups.path().join("monday"), |progress| {
    ///     println!("{} of {} bytes", progress.done, progress.total);
    /// })?;
    /// # Ok::<(), Error>(())
    /// ```
    #[cfg(not(ringlog_loom))]
    pub fn backup(
        &self,
        target: impl AsRef<std::path::Path>,
        progress: impl FnMut(super::tools::Progress),
    ) -> Result<(), Error> {
        let waits = self.0.context.waits(Mode::Block);

        super::tools::backup(self.storage()?, target.as_ref(), waits, progress)
    }

    #[cfg(not(ringlog_loom))]
    fn storage(&self) -> Result<&Arc<Storage>, Error> {
        let backend = self.0.context.local_backend().as_any();
        let storage = backend.and_then(|backend| backend.downcast_ref());

        storage.ok_or_else(|| Error::invalid("broker", "it was not opened on a directory"))
    }
}

/// # Confirming records
///
/// These methods need the `durable` feature and a [durable](crate::durable) topic. They are for the
/// records whose publish [has not waited for the disk](Self#waiting-for-the-disk).
impl<T: Send + Sync + 'static> Topic<T> {
    /// Blocks until the record at `position`, and so every earlier record of its partition, is on
    /// disk.
    ///
    /// The broker stores records whether or not they are confirmed. Concurrent callers share a
    /// sync, and so do all records that are published before the call.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the storage has failed or the topic was deleted first. The
    /// record may or may not be there after a restart. Returns [`Error::InvalidConfig`] if the
    /// topic is not durable, and [`Error::PartitionNotFound`] or [`Error::OffsetOutOfRange`] if
    /// nothing has been published at `position`. On the storage thread, it returns
    /// [`Error::TimedOut`] instead of blocking.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let directory = tempfile::tempdir().unwrap();
    /// # let broker = Broker::open(&directory)?;
    /// let payments = broker.create_topic("payments", TopicConfig::<u64>::new().durable())?;
    /// payments.confirm(payments.try_publish(250)?)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn confirm(&self, position: Position) -> Result<(), Error> {
        self.confirm_timeout(position, Duration::MAX)
    }

    /// Blocks for at most `timeout` on the broker's clock; see [`confirm`](Self::confirm).
    ///
    /// # Errors
    ///
    /// Also returns [`Error::TimedOut`]. The broker still stores the record.
    pub fn confirm_timeout(&self, position: Position, timeout: Duration) -> Result<(), Error> {
        complete(self.confirm_in(Mode::Block, position, timeout))
    }

    /// Blocks until everything that has happened to the broker's durable topics is on disk: their
    /// records, including [delayed](Self::publish_after) ones, and the offsets and dead letters of
    /// their groups.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the storage has failed or is closed, and otherwise fails as
    /// [`confirm`](Self::confirm) does.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let directory = tempfile::tempdir().unwrap();
    /// # let broker = Broker::open(&directory)?;
    /// # let payments = broker.create_topic("payments", TopicConfig::<u64>::new().durable())?;
    /// for cents in [250, 100, 75] {
    ///     payments.try_publish(cents)?;
    /// }
    /// payments.flush()?;
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "sync")]
    pub fn flush(&self) -> Result<(), Error> {
        complete(self.flush_in(Mode::Block))
    }

    /// Does what [`confirm`](Self::confirm) does without blocking the thread. This also needs the
    /// `async` feature.
    ///
    /// # Errors
    ///
    /// See [`confirm`](Self::confirm).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future only ends the wait. The broker still stores the record.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// # let directory = tempfile::tempdir().unwrap();
    /// # let broker = Broker::open(&directory)?;
    /// # let payments = broker.create_topic("payments", TopicConfig::<u64>::new().durable())?;
    /// let position = payments.try_publish(250)?;
    /// payments.confirm_async(position).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "async")]
    pub async fn confirm_async(&self, position: Position) -> Result<(), Error> {
        budget::spend().await;
        self.confirm_in(Mode::Suspend, position, Duration::MAX)
            .await
    }

    /// Does what [`flush`](Self::flush) does without blocking the thread. This also needs the
    /// `async` feature.
    ///
    /// # Errors
    ///
    /// See [`flush`](Self::flush).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future only ends the wait.
    #[cfg(feature = "async")]
    pub async fn flush_async(&self) -> Result<(), Error> {
        budget::spend().await;
        self.flush_in(Mode::Suspend).await
    }

    async fn confirm_in(
        &self,
        mode: Mode,
        position: Position,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.require_durable()?;

        let waits = Waits::new(&self.state().context.runtime, mode, timeout);
        self.state().confirm(position, waits).await
    }

    async fn flush_in(&self, mode: Mode) -> Result<(), Error> {
        self.require_durable()?;

        let waits = self.state().context.waits(mode);
        self.state().flush(waits).await
    }

    fn require_durable(&self) -> Result<(), Error> {
        if self.state().topic.backend != BackendKind::Memory {
            return Ok(());
        }

        let reason = format!("topic `{}` is not durable", self.name());
        Err(Error::invalid("topic", reason))
    }
}

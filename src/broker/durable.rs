//! The methods of brokers and topics that need the `durable` feature.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::Broker;
use super::close;
use super::config::{BrokerConfig, TopicConfig};
use super::context::Context;
use super::topic::Topic;
use super::topic_state::TopicState;
use crate::backend::redb::{
    Storage, StorageConfig, StoredTopic, StoredTopicConfig, Ticket, TopicHost, is_writer_thread,
};
use crate::executor::mode::{Mode, Waits, complete};
use crate::group::GroupState;
use crate::log::ExternalLog;
use crate::sync::atomic::Ordering::Relaxed;
use crate::types::Position;
use crate::types::error::Error;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::Sleep;

/// The time that the last transaction gets, even if delivery has used the whole timeout.
const MIN_CLOSE_TIME: Duration = Duration::from_secs(30);

impl Broker {
    /// Opens a broker whose [durable](crate::durable) topics are stored in `directory`, which is
    /// created if it does not exist. This needs the `durable` feature.
    ///
    /// The call blocks while it verifies the checksums of all stored data. The broker has no topics
    /// until you [create](Self::create_topic) them again. It locks the directory until it closes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the directory is locked, damaged, in an unknown format or not
    /// accessible, and [`Error::Spawn`] if the storage thread cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, Error, StorageErrorKind};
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
        let storage = Storage::open(storage, &broker.0.context.runtime)?;
        broker.0.context.storage.get_or_init(|| storage);
        Ok(broker)
    }

    /// Returns the [failures](crate::durable#failures) that have stopped the storage or any group.
    /// For remote topics, it also has the failures of the requests that the broker is retrying. The
    /// result is empty while the broker is healthy.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir().unwrap();
    /// # let broker = ringlog::Broker::open(&directory)?;
    /// for error in broker.storage_errors() {
    ///     eprintln!("unhealthy: {error}");
    /// }
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn storage_errors(&self) -> Vec<StorageError> {
        let groups: Vec<_> = self
            .0
            .topics()
            .iter()
            .flat_map(|topic| topic.groups())
            .collect();
        let mut errors = close::storage_errors(&groups);
        let failure = self
            .0
            .context
            .storage
            .get()
            .and_then(|storage| storage.failure());
        let failures = failure.into_iter();
        #[cfg(feature = "jetstream")]
        let failures = failures.chain(self.0.context.remote_errors());
        for failure in failures {
            errors.extend((!errors.contains(&failure)).then_some(failure));
        }
        errors
    }

    /// Reserves the name of a durable topic in the storage. Returns `None` for another topic.
    pub(super) fn open_stored<T>(
        &self,
        name: &str,
        config: &TopicConfig<T>,
        random: u64,
    ) -> Result<Option<StoredTopic>, Error> {
        let storage = self.0.context.storage.get();
        if self
            .0
            .topics
            .read(|registry| registry.by_name.contains_key(name))
        {
            self.0.context.check_running()?;
            return Err(Error::TopicExists(name.into()));
        }
        let Some(codec) = config.codec.clone() else {
            let reason = format!("topic `{name}` is stored, so declare it durable or delete it");
            Error::require(
                !storage.is_some_and(|s| s.contains(name)),
                "durable",
                &reason,
            )?;
            return Ok(None);
        };
        let no_storage = || {
            let remote = if cfg!(feature = "jetstream") {
                ", or `remote_topic`"
            } else {
                ""
            };
            Error::invalid(
                "durable",
                format!("topic `{name}` needs a broker from `Broker::open`{remote}"),
            )
        };
        self.0.context.check_running()?;
        let (max_bytes, max_age) = (config.max_disk_bytes, config.log.max_age);
        let stored = StoredTopicConfig {
            codec,
            max_bytes,
            max_age,
        };
        storage
            .ok_or_else(no_storage)?
            .open_topic(name, config.partition_count(), stored, random)
            .map(Some)
    }

    /// Makes the writer store a new topic.
    pub(super) fn start_stored(
        &self,
        state: &Arc<TopicState>,
        has_max_age: bool,
    ) -> Result<(), Error> {
        let Some(stored) = &state.stored else {
            return Ok(());
        };
        stored.start(&state.topic, state.clone())?;
        // No group may receive the records that have become too old while the broker was down.
        if has_max_age && !is_writer_thread() {
            self.0.context.wait_for_storage(stored.storage.flush())?;
        }
        Ok(())
    }

    /// Erases a topic from the storage. Returns `false` if it is not there.
    pub(super) fn erase_stored(&self, name: &str, is_declared: bool) -> Result<bool, Error> {
        let context = &self.0.context;
        let ticket = context
            .storage
            .get()
            .and_then(|s| s.erase_topic(name, is_declared));
        ticket.map_or(Ok(false), |ticket| {
            context.wait_for_storage(ticket).map(|()| true)
        })
    }
}

impl Context {
    /// Waits for a condition that depends on the storage's writer.
    async fn until_stored(
        &self,
        mode: Mode,
        timeout: Duration,
        mut check: impl FnMut(Option<&Waker>) -> Result<Result<(), StorageError>, Sleep>,
    ) -> Result<(), Error> {
        let timeout = if is_writer_thread() {
            Duration::ZERO
        } else {
            timeout
        };
        let mut result = Err(Error::TimedOut);
        let condition =
            |waker: Option<&Waker>| check(waker).map(|r| result = r.map_err(Error::from));
        let _ = Waits::new(&self.runtime, mode, timeout)
            .until(condition)
            .await;
        result
    }

    /// Blocks until the storage has completed a request.
    pub(super) fn wait_for_storage(&self, ticket: Ticket) -> Result<(), Error> {
        let storage = self
            .storage
            .get()
            .expect("the storage has issued the ticket");
        complete(self.until_stored(Mode::Block, Duration::MAX, storage.completion(ticket)))
    }

    /// Stores everything, closes the directory, and returns the error if that fails.
    pub(super) async fn close_storage(&self, waits: Waits<'_>) -> Option<StorageError> {
        let storage = self.storage.get()?;
        storage.stop();
        let is_finished = !is_writer_thread()
            && waits
                .for_at_least(MIN_CLOSE_TIME)
                .until_cancelled(&storage.finished)
                .await;
        let late = || StorageError::new(StorageErrorKind::Io, "the last sync has not finished");
        storage.failure().or((!is_finished).then(late))
    }
}

impl TopicHost for TopicState {
    fn groups(&self) -> Vec<Arc<GroupState>> {
        self.groups()
    }

    fn seal(&self) {
        self.seal();
    }
}

impl TopicState {
    fn stored(&self) -> Result<&StoredTopic, Error> {
        let reason = || format!("topic `{}` is not durable", self.topic.name);
        self.stored
            .as_ref()
            .ok_or_else(|| Error::invalid("topic", reason()))
    }

    pub(super) async fn confirm(
        &self,
        mode: Mode,
        position: Position,
        timeout: Duration,
    ) -> Result<(), Error> {
        let Position { partition, offset } = position;
        self.stored()?;
        let log = self.topic.logs.get(partition as usize);
        let log = log.ok_or(Error::PartitionNotFound(partition))?;
        let (start, end) = log.bounds();
        if offset >= end {
            return Err(Error::OffsetOutOfRange {
                offset,
                valid: start.offset..=end,
            });
        }
        let external = log.external().expect("a durable topic has an external log");
        external.awaited_end.fetch_max(offset + 1, Relaxed);
        let (
            ExternalLog {
                high_watermark,
                waiters,
                failure,
                ..
            },
            mut registration,
        ) = (external, None);
        let check = |waker: Option<&Waker>| {
            waker.inspect(|waker| waiters.arm_and_fence(&mut registration, waker));
            // The failure is set after the last change of the high watermark, so read it first.
            let failure = failure.get();
            let stored_end = if waker.is_some() {
                high_watermark.synchronize()
            } else {
                high_watermark.offset()
            };
            match offset < stored_end {
                true => Ok(Ok(())),
                false => failure.cloned().map(Err).ok_or(Sleep::UNTIL_WOKEN),
            }
        };
        self.context.until_stored(mode, timeout, check).await
    }

    pub(super) async fn flush(&self, mode: Mode) -> Result<(), Error> {
        let storage = &self.stored()?.storage;
        self.context
            .until_stored(mode, Duration::MAX, storage.completion(storage.flush()))
            .await?;
        // A topic that has been deleted has lost its records.
        let failure = self.topic.logs[0]
            .external()
            .and_then(|external| external.failure.get());
        failure
            .filter(|_| self.is_deleted())
            .map_or(Ok(()), |error| Err(error.clone().into()))
    }

    /// Blocks until the state of a group is on disk, if the topic stores it.
    pub(super) fn save_group(&self, group: &GroupState) -> Result<(), Error> {
        if self.stored.is_none() || !group.settings.is_stored() {
            return Ok(());
        }

        match complete(self.flush(Mode::Block)) {
            // A close has stored the group, and a deleted topic has nothing to store.
            Err(Error::Storage(error)) if error.kind() == StorageErrorKind::Closed => Ok(()),
            result => result,
        }
    }

    /// Erases the offsets and the dead letters of deleted groups, and blocks until that is done.
    pub(super) fn erase_stored_groups(&self, groups: &[Arc<GroupState>]) -> Result<(), Error> {
        let Some(StoredTopic { storage, .. }) = &self.stored else {
            return Ok(());
        };
        let stored = groups.iter().filter(|group| group.settings.is_stored());
        let tickets: Vec<_> = stored
            .map(|group| storage.erase_group(group.clone()))
            .collect();
        tickets
            .last()
            .map_or(Ok(()), |&ticket| self.context.wait_for_storage(ticket))
    }
}

/// These methods need the `durable` feature and a [durable](crate::durable) topic.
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
    /// nothing has been published at `position`. Called from a codec's `encode`, it returns
    /// [`Error::TimedOut`] instead of blocking.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let directory = tempfile::tempdir().unwrap();
    /// # let broker = Broker::open(&directory)?;
    /// let payments = broker.create_topic("payments", TopicConfig::<u64>::new().durable())?;
    /// payments.confirm(payments.publish(250)?)?;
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
        complete(self.state().confirm(Mode::Block, position, timeout))
    }

    /// Blocks until everything that has happened to the broker's durable topics is on disk: their
    /// records, and the offsets and dead letters of their groups.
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
    /// payments.publish_batch(&mut vec![250, 100, 75])?;
    /// payments.flush()?;
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "sync")]
    pub fn flush(&self) -> Result<(), Error> {
        complete(self.state().flush(Mode::Block))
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
    /// let position = payments.publish_async(250).await?;
    /// payments.confirm_async(position).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "async")]
    pub async fn confirm_async(&self, position: Position) -> Result<(), Error> {
        self.state()
            .confirm(Mode::Suspend, position, Duration::MAX)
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
        self.state().flush(Mode::Suspend).await
    }
}

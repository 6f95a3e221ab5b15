//! A durable topic, as the broker's threads see it.

use std::any::Any;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::activity::Activity;
use super::catalog::{backlog, read_group, read_partition, read_rows};
use super::chunks::{Chunks, DecodedChunks};
use super::dead_letters::{DeadLetterReader, new_ids};
use super::delayed::{DelayWriter, Inbox};
use super::format::{GroupField, Key, TopicRow, corrupt, parse};
use super::group::restore;
#[cfg(feature = "admin")]
use super::inspection::Inspector;
use super::partition::PartitionWriter;
use super::retention::Retention;
use super::storage::{Request, Storage, Ticket, TopicRemoval};
use super::topic::TopicWriter;
use crate::backend::topic_settings::TopicSettings;
use crate::backend::{AnyCodec, NewGroup, NewTopic, TopicHost};
use crate::backend_kind::BackendKind;
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::group::{RestoredGroup, StoredSettings, TopicLogs};
use crate::log::{Epochs, ExternalLog};
use crate::policy::WhenFull;
use crate::position::LogStart;
use crate::sync::unwind::ContainedArc;
use crate::wait::CancellationToken;

/// The largest encoded value. The database could not store a row of three times this size.
const MAX_VALUE_BYTES: usize = 1 << 30;

/// The capacity of the buffer in which a publish encodes its value, which is enough for most.
const INITIAL_BUFFER_BYTES: usize = 512;

/// A durable topic whose name is reserved.
pub(crate) struct StoredTopic {
    pub(super) storage: Arc<Storage>,
    pub(super) row: TopicRow,
    pub(super) codec: ContainedArc<dyn AnyCodec>,
    pub(super) when_full: WhenFull,
    pub(super) inbox: Arc<Inbox>,
    #[cfg(feature = "admin")]
    pub(super) inspector: Inspector,
    /// The id of the epoch in which this broker appends.
    epoch: u64,
    /// The settings that were stored before this declaration.
    previous: Option<TopicRow>,
}

impl StoredTopic {
    pub(super) fn reserve(
        storage: &Arc<Storage>,
        topic: &NewTopic<'_>,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Result<Self, Error> {
        let declared = TopicRow {
            name: topic.name.into(),
            log_id: topic.random,
            settings: TopicSettings::declared(topic, &*codec),
            retention: topic.log.retention,
            may_overwrite: topic.log.when_full == WhenFull::OverwriteOldest,
        };
        let (row, previous) = storage.reserve_topic(declared, &topic.declaration)?;

        Ok(Self {
            storage: storage.clone(),
            // Even a seeded broker must not repeat an epoch after a backup has been restored.
            epoch: RandomState::new().hash_one(row.log_id),
            #[cfg(feature = "admin")]
            inspector: Inspector::new(storage.store.clone(), row.clone(), codec.clone()),
            row,
            codec,
            when_full: topic.log.when_full,
            inbox: Inbox::new(storage.writer.clone()),
            previous,
        })
    }

    /// Replaces `bytes` with a value that is being published. Fails if the writer could not store it.
    pub(super) fn encode(&self, value: &dyn Any, bytes: &mut Vec<u8>) -> Result<(), StorageError> {
        bytes.clear();
        bytes.reserve(INITIAL_BUFFER_BYTES);

        let reason = match self.codec.encode_new(value, bytes) {
            Ok(()) if bytes.len() <= MAX_VALUE_BYTES => return Ok(()),
            Ok(()) => "the encoded value is larger than 1 GiB".into(),
            Err(reason) => reason,
        };

        let details = format!("topic `{}`: {reason}", self.row.name);
        Err(StorageError::new(StorageErrorKind::Encode, details))
    }

    fn chunks(&self, partition: u32) -> Chunks {
        Chunks::new(self.storage.store.clone(), &self.row, partition)
    }

    /// Returns the external log of a partition whose ring has this capacity.
    pub(super) fn open_log(
        &self,
        partition: u32,
        capacity: usize,
    ) -> Result<Box<ExternalLog>, StorageError> {
        let row = read_partition(&*self.storage.store, self.row.log_id, partition)?;
        let start = LogStart {
            offset: row.start,
            expired_end: row.expired_end,
        };
        let records = DecodedChunks {
            chunks: self.chunks(partition),
            codec: self.codec.clone(),
        };

        let mut log = ExternalLog::new(
            BackendKind::Disk,
            Box::new(records),
            start,
            row.end,
            capacity,
        );
        log.epochs = self.read_epochs(partition)?;
        log.epochs.push(row.end, self.epoch);
        Ok(log)
    }

    fn read_epochs(&self, partition: u32) -> Result<Epochs, StorageError> {
        let keys = Key::epochs(self.row.log_id, partition).prefixed();
        let rows = self.storage.store.collect(keys, |row| {
            let start = Key::last_number_in(row.key);
            let start = start.ok_or_else(|| corrupt("a key is malformed"))?;
            Ok((start, u64::from_le_bytes(parse(row.value?)?)))
        })?;

        let mut epochs = Epochs::default();
        for (start, id) in rows {
            epochs.push(start, id);
        }
        Ok(epochs)
    }

    /// Makes the writer store the records and the groups of `topic`. The returned token is
    /// cancelled when retention has removed the records that were already due.
    pub(super) fn add_to_writer(
        &self,
        topic: &TopicLogs,
        host: Arc<dyn TopicHost>,
    ) -> Result<CancellationToken, StorageError> {
        let mut partitions = Vec::new();
        for (partition, log) in (0..).zip(topic.logs.iter()) {
            let row = read_partition(&*self.storage.store, self.row.log_id, partition)?;
            let chunks = self.chunks(partition);

            partitions.push(PartitionWriter::new(&self.row, chunks, log.clone(), row));
        }

        let delayed = self.open_delayed(topic)?;
        let activity = Activity::new(self.storage.writer.clone());
        let codec = self.codec.clone();
        let row = self.row.clone();
        let retention = Retention::open(&*self.storage.store, &row, self.when_full)?;
        let mut writer =
            TopicWriter::new(row, codec, host, partitions, delayed, retention, activity);
        let retention_applied = writer.retention_applied();

        // Otherwise each start could add another ring of records to a topic that is full.
        writer.check_retention(self.storage.clock.now());

        self.storage.request(Request::AddTopic(Box::new(writer)));
        Ok(retention_applied)
    }

    fn open_delayed(&self, topic: &TopicLogs) -> Result<DelayWriter, StorageError> {
        let writer = DelayWriter::open(
            self.inbox.clone(),
            self.storage.store.clone(),
            self.row.clone(),
            topic.logs.clone(),
            self.codec.clone(),
        )?;

        // The writer would be a second producer.
        let count = self.inbox.status().len;
        if count > 0 && topic.logs[0].ring().is_single_producer() {
            let details = format!(
                "topic `{}` cannot have a single producer while it has delayed records ({count})",
                self.row.name
            );
            return Err(StorageError::new(
                StorageErrorKind::SettingsMismatch,
                details,
            ));
        }
        Ok(writer)
    }

    /// Frees the name of a topic that could not be created. What was stored before stays.
    pub(super) fn request_removal(&self) -> Ticket {
        let removal = TopicRemoval {
            row: self.previous.as_ref().unwrap_or(&self.row).clone(),
            erase: self.previous.is_none(),
        };

        self.storage.request(Request::RemoveTopic(removal))
    }

    /// Reads the settings of a group, and counts its backlog.
    pub(super) fn read_group(
        &self,
        topic: &TopicLogs,
        name: &str,
    ) -> Result<Option<(StoredSettings, u64)>, StorageError> {
        let store = &*self.storage.store;
        let key = Key::group(self.row.log_id, name);
        let Some(row) = read_group(store, &key)? else {
            return Ok(None);
        };

        let mut partitions = Vec::new();
        for log in topic.logs.iter() {
            let (start, end) = log.bounds();
            partitions.push(start.offset..end);
        }

        let committed = read_rows(store, &key.field(GroupField::Offset))?;
        let backlog = backlog(store, &key, &committed, &partitions)?;
        Ok(Some((row.settings, backlog)))
    }

    /// Returns the state with which a stored group starts.
    pub(super) fn restore_group(&self, group: &NewGroup) -> Result<RestoredGroup, StorageError> {
        let store = &self.storage.store;

        let mut restored = RestoredGroup::default();
        if group.resumes {
            restored = restore(&**store, &group.topic, &group.name)?;
        } else {
            restored.dead_letters.ids = new_ids();
        }

        restored.dead_letters.store = Some(Box::new(DeadLetterReader {
            store: store.clone(),
            codec: self.codec.clone(),
            key: Key::group(self.row.log_id, &group.name),
            topic: group.topic.name.clone(),
            group: group.name.clone(),
        }));
        Ok(restored)
    }
}

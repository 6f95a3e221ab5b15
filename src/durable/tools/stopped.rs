//! What a broker would find in a directory if it started now, for the admin API.

use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use super::copy::copy_to;
use super::directory::Directory;
use crate::backend::catalog::StoredTopicInfo;
use crate::backend::dead_letter::DeadLetterRow;
use crate::backend::encoded::EncodedRecords;
use crate::backend::group::{ResumedPartition, WindowConfig};
use crate::dead_letter::DeadLetterId;
use crate::durable::catalog::{describe_topic, read_group, read_partition, read_paused};
use crate::durable::chunks::Chunks;
use crate::durable::delayed::DelayedRows;
use crate::durable::format::{DelayKey, DelayedRow, GroupField, Key, TopicRow, corrupt, parse};
use crate::durable::group::restore_partition;
use crate::error::{Error, StorageError};
use crate::log::ClockReading;
use crate::policy::RetentionPolicy;
use crate::position::LogStart;
use crate::stats::StorageStats;
use crate::time::Timestamp;

/// A topic of a directory at one wall time.
#[derive(Clone, Copy)]
pub(crate) struct StoppedTopic<'a> {
    pub(super) directory: &'a Directory,
    pub(super) row: &'a TopicRow,
    pub(crate) now: Timestamp,
}

/// A group of a directory at one wall time.
pub(crate) struct StoppedGroup<'a> {
    pub(crate) topic: StoppedTopic<'a>,
    pub(super) key: Key,
    pub(super) config: Arc<WindowConfig>,
}

impl Directory {
    pub(crate) fn topics_at(&self, now: Timestamp) -> impl Iterator<Item = StoppedTopic<'_>> {
        self.catalog.topics.iter().map(move |row| StoppedTopic {
            directory: self,
            row,
            now,
        })
    }

    pub(crate) fn topic_at(&self, name: &str, now: Timestamp) -> Result<StoppedTopic<'_>, Error> {
        Ok(StoppedTopic {
            directory: self,
            row: self.find_topic(name)?,
            now,
        })
    }

    /// Returns another handle of the open file.
    pub(crate) fn share(&self) -> Self {
        Self {
            store: self.store.clone(),
            catalog: self.catalog.clone(),
        }
    }

    /// Stores whether an operator has paused a group.
    pub(crate) fn set_paused(
        path: &Path,
        topic: &str,
        group: &str,
        paused: bool,
    ) -> Result<(), Error> {
        Self::change(path, |directory, changes| {
            // Finding a group does not depend on the time.
            let group = directory.topic_at(topic, Timestamp::ZERO)?.group(group)?;

            changes.push(group.key.field(GroupField::Paused).put(&paused));
            Ok(())
        })
    }

    pub(crate) fn stats(&self) -> StorageStats {
        self.store.stats()
    }

    pub(crate) fn backup(
        &self,
        target: &Path,
        progress: impl FnMut(super::progress::Progress),
    ) -> Result<(), Error> {
        copy_to(&*self.store, target, progress, || Ok(()))
    }
}

impl<'a> StoppedTopic<'a> {
    pub(crate) fn retains_only_unacked(self) -> bool {
        self.row.retention == RetentionPolicy::Unacked
    }

    pub(crate) fn codec(&self) -> &str {
        &self.row.settings.codec
    }

    pub(crate) fn partitions(&self) -> Range<u32> {
        0..self.row.settings.partitions
    }

    /// Returns the timestamp below which a record has expired.
    pub(crate) fn oldest_time(&self) -> Timestamp {
        let max_age = self.row.settings.max_age;

        max_age.map_or(Timestamp::ZERO, |age| self.now.saturating_sub(age))
    }

    /// Describes the topic as it is stored, with the records that have expired.
    pub(crate) fn stored(&self) -> Result<StoredTopicInfo, Error> {
        Ok(describe_topic(&*self.directory.store, self.row)?)
    }

    /// Describes the topic without the records that have expired.
    pub(crate) fn describe(&self) -> Result<StoredTopicInfo, Error> {
        let mut topic = self.stored()?;

        for (partition, offsets) in (0..).zip(&mut topic.partitions) {
            *offsets = self.retained(partition)?;
        }
        Ok(topic)
    }

    pub(crate) fn retained(&self, partition: u32) -> Result<Range<u64>, Error> {
        let (start, end) = self.bounds(partition)?;

        Ok(start.offset..end)
    }

    /// Returns the start and the end of a partition, without the chunks that have expired. A broker
    /// removes those before it restores any group.
    pub(super) fn bounds(&self, partition: u32) -> Result<(LogStart, u64), Error> {
        if !self.partitions().contains(&partition) {
            return Err(Error::PartitionNotFound(partition));
        }

        let row = read_partition(&*self.directory.store, self.row.log_id, partition)?;
        let mut start = LogStart {
            offset: row.start.min(row.end),
            expired_end: row.expired_end.min(row.start).min(row.end),
        };

        if self.row.settings.max_age.is_some() {
            let chunks = self.chunks(partition);
            let expired_end = chunks.expired_end(self.oldest_time(), row.end)?;

            if expired_end > start.offset {
                start.offset = expired_end;
                start.expired_end = expired_end;
            }
        }
        Ok((start, row.end))
    }

    pub(super) fn chunks(&self, partition: u32) -> Chunks {
        Chunks::new(self.directory.store.clone(), self.row, partition)
    }

    /// Reads the first of some retained `offsets`, and perhaps more of them.
    pub(crate) fn read(
        &self,
        partition: u32,
        offsets: Range<u64>,
    ) -> Result<EncodedRecords, StorageError> {
        self.chunks(partition).read_encoded(offsets)
    }

    /// Passes `limit` delayed records after the first `skip` to `convert`, each with its partition.
    pub(crate) fn delayed<R>(
        &self,
        mut skip: usize,
        limit: usize,
        convert: impl Fn(u32, DelayedRow) -> R,
    ) -> Result<Vec<R>, StorageError> {
        let mut page = Vec::new();

        for partition in self.partitions() {
            let rows = DelayedRows::new(self.directory.store.clone(), self.row, partition);
            let mut next = DelayKey::default();

            while page.len() < limit {
                let Some((key, row)) = rows.first_from(next)? else {
                    break;
                };
                next = key.next();

                if skip > 0 {
                    skip -= 1;
                } else {
                    page.push(convert(partition, row?));
                }
            }
        }
        Ok(page)
    }

    pub(crate) fn group(self, name: &str) -> Result<StoppedGroup<'a>, Error> {
        let not_found = || Error::GroupNotFound(name.into());

        // A zero byte ends the name in a key, so such a name could select another group's rows.
        if name.contains('\0') {
            return Err(not_found());
        }

        let key = Key::group(self.row.log_id, name);
        let row = read_group(&*self.directory.store, &key)?;
        let settings = row.ok_or_else(not_found)?.settings;

        // Nothing is delivered, so the limits do not matter.
        let config = WindowConfig {
            order: settings.order.unwrap_or_default(),
            overflow: settings.overflow,
            lease: None,
            retry: settings.retry.unwrap_or_default(),
            halts_on_failure: false,
            max_in_flight: 1,
            max_waiting: u64::MAX,
            copies_retries: false,
            tracks_unsaved: false,
            has_filter: false,
            history: u64::MAX,
        };

        Ok(StoppedGroup {
            topic: self,
            key,
            config: Arc::new(config),
        })
    }
}

impl StoppedGroup<'_> {
    pub(crate) fn is_paused(&self) -> Result<bool, StorageError> {
        read_paused(&*self.topic.directory.store, &self.key)
    }

    /// Returns the state in which the group would resume a partition. This reads its retry queue.
    pub(crate) fn partition(&self, partition: u32) -> Result<ResumedPartition, Error> {
        let (start, end) = self.topic.bounds(partition)?;

        // With the wall time as both readings, the restored due times are wall times too.
        let clock = ClockReading {
            now: self.topic.now,
            timestamp: self.topic.now,
        };
        let store = &*self.topic.directory.store;
        let (offset, resumed) = restore_partition(store, &self.key, partition, end, clock)?;

        let config = self.config.clone();
        let committed = offset.min(end);
        Ok(ResumedPartition::new(
            partition, config, committed, resumed, start,
        ))
    }

    /// Passes the oldest `limit` dead letters after an id to `convert`, one at a time.
    pub(crate) fn dead_letters<R>(
        &self,
        after: Option<DeadLetterId>,
        limit: usize,
        convert: impl Fn(DeadLetterId, DeadLetterRow) -> R,
    ) -> Result<Vec<R>, StorageError> {
        let first = after.map_or(0, |id| id.0.saturating_add(1));
        let prefix = self.key.field(GroupField::DeadLetter);

        let mut page = Vec::new();
        let store = &self.topic.directory.store;
        store.scan(prefix.numbered(first..u64::MAX), &mut |row| {
            if page.len() == limit {
                return Ok(ControlFlow::Break(()));
            }

            let id = Key::last_number_in(row.key).ok_or_else(|| corrupt("a key is malformed"))?;
            page.push(convert(DeadLetterId(id), parse(row.value?)?));
            Ok(ControlFlow::Continue(()))
        })?;

        Ok(page)
    }
}

//! Reading the delayed records of one partition, and removing those that cannot be decoded.

use std::sync::Arc;

use crate::durable::format::{
    DelayKey, DelaySummary, DelayedRow, Key, TopicField, TopicRow, corrupt, parse,
};
use crate::durable::store::{Change, Store};
use crate::error::StorageError;

/// The rows of the delayed records of one partition.
pub(crate) struct DelayedRows {
    store: Arc<dyn Store>,
    log_id: u64,
    topic: Box<str>,
    pub(super) partition: u32,
}

/// The key of a row, and its contents unless they are damaged.
pub(crate) type FoundRow = (DelayKey, Result<DelayedRow, StorageError>);

impl DelayedRows {
    pub(crate) fn new(store: Arc<dyn Store>, topic: &TopicRow, partition: u32) -> Self {
        Self {
            store,
            log_id: topic.log_id,
            topic: topic.name.as_str().into(),
            partition,
        }
    }

    /// Returns the summary of each partition of a topic that has ever had a delayed record.
    pub(crate) fn summaries(
        store: &dyn Store,
        topic: &TopicRow,
    ) -> Result<Vec<(u32, DelaySummary)>, StorageError> {
        let keys = Key::of_topic(topic.log_id, TopicField::DelaySummary).prefixed();

        store.collect(keys, |row| {
            let partition = Key::partition_in(row.key).filter(|&p| p < topic.settings.partitions);
            let partition = partition.ok_or_else(|| corrupt("a key is malformed"))?;
            Ok((partition, parse(row.value?)?))
        })
    }

    pub(super) fn prefix(&self) -> Key {
        Key::delayed(self.log_id).number(self.partition)
    }

    /// Returns the first row from `start` on, if there is one.
    pub(crate) fn first_from(&self, start: DelayKey) -> Result<Option<FoundRow>, StorageError> {
        let prefix = self.prefix();
        let keys = start.within(&prefix).0..prefix.prefixed().end;

        self.store.first(keys, |row| {
            let contents = row.value.and_then(DelayedRow::parse);
            let contents = contents.map_err(|error| self.locate(&error));
            Ok((DelayKey::parse(row.key)?, contents))
        })
    }

    /// Returns the change that stores `summary`.
    pub(super) fn put_summary(&self, summary: &DelaySummary) -> Change {
        let prefix = Key::of_topic(self.log_id, TopicField::DelaySummary);

        prefix.number(self.partition).put(summary)
    }

    /// Adds the removal of all undecodable rows to `changes`. No writer may be running.
    pub(crate) fn remove_undecodable(
        &self,
        mut summary: DelaySummary,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        let mut next = DelayKey::default();

        while let Some((key, row)) = self.first_from(next)? {
            if row?.failures > 0 {
                changes.push(Change::Remove(key.within(&self.prefix()).prefixed()));
            }
            next = key.next();
        }

        summary.remove_undecodable();
        changes.push(self.put_summary(&summary));
        Ok(())
    }

    /// Adds the topic and the partition to the error of one record.
    pub(super) fn locate(&self, error: &StorageError) -> StorageError {
        let details = format!(
            "a delayed record of {}/{}: {}",
            self.topic,
            self.partition,
            error.details()
        );

        StorageError::new(error.kind(), details)
    }
}

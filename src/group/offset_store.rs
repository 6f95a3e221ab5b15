//! Loading and saving a group's offsets in a store that the user provides.

use super::topic::TopicLogs;
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::position::Position;
use crate::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use crate::sync::{Mutex, unwind};
use crate::trace::{self, Origin};

/// Returns the offset that `store` has for a group in one partition of this instance of the topic.
pub(super) fn load_offset(
    store: &dyn OffsetStore,
    group: &str,
    topic: &TopicLogs,
    partition: u32,
) -> Result<Option<u64>, Error> {
    let key = OffsetKey::new(group, &*topic.name, partition);

    let Some(StoredOffset { epoch, offset }) = call_store(|| store.load(&key))? else {
        return Ok(None);
    };

    let Some(external) = topic.logs[partition as usize].external() else {
        // An earlier topic of this name was in memory too, so all of its records are gone.
        return Ok((epoch == topic.log_id).then_some(offset));
    };

    // No record precedes this offset, so it is the same in every epoch.
    if offset == 0 {
        return Ok(Some(0));
    }

    // There is no way to tell which of the stored records the group has processed.
    let Some(end) = external.epochs.end_of(epoch) else {
        let details = format!(
            "group `{group}` has offset {offset} of {}/{partition} in epoch {epoch:016x}, which \
             the directory does not have; remove or correct that entry of the offset store",
            topic.name
        );
        return Err(StorageError::new(StorageErrorKind::UnknownEpoch, details).into());
    };

    // The log has lost the later records of that epoch, and has new ones at their offsets.
    if offset > end {
        let origin = Origin {
            topic: &topic.name,
            group,
            partition,
        };
        trace::offset_lowered(origin, offset, end);
    }
    Ok(Some(offset.min(end)))
}

/// Returns the entry for a group that has committed the records below `offset`.
fn to_stored(topic: &TopicLogs, partition: u32, mut offset: u64) -> StoredOffset {
    // A group can start beyond the stored records, and a crash would lose the epoch of those.
    if let Some(external) = topic.logs[partition as usize].external() {
        offset = offset.min(external.high_watermark.offset());
    }

    let last = Position {
        partition,
        offset: offset.saturating_sub(1),
    };
    StoredOffset {
        epoch: topic.epoch(last),
        offset,
    }
}

/// Saves one group's offsets, so that concurrent saves leave the newest ones in the store.
///
/// The store is user code, so the saves cannot exclude each other with a lock.
#[derive(Default)]
pub(super) struct OffsetSaver {
    /// The number of saves that have started.
    started: Mutex<u64>,
}

impl OffsetSaver {
    /// Writes the offset that `committed` returns for each partition, once `before_write` has
    /// succeeded for it.
    pub(super) fn save(
        &self,
        store: &dyn OffsetStore,
        group: &str,
        topic: &TopicLogs,
        committed: impl Fn(u32) -> u64,
        before_write: impl Fn(u32, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        *self.started.lock() += 1;

        for partition in 0..topic.logs.len() as u32 {
            let key = OffsetKey::new(group, &*topic.name, partition);

            loop {
                let started = *self.started.lock();
                let offset = committed(partition);
                before_write(partition, offset)?;
                call_store(|| store.save(&key, to_stored(topic, partition, offset)))?;

                // If another save has started meanwhile, this write may have replaced a newer one.
                let is_alone = *self.started.lock() == started;
                if is_alone || committed(partition) == offset {
                    break;
                }
            }
        }
        Ok(())
    }
}

fn call_store<R>(call: impl FnOnce() -> Result<R, StoreError>) -> Result<R, Error> {
    let result = match unwind::contain_with_message(call) {
        Ok(result) => result,
        Err(message) => Err(format!("the store panicked: {message}").into()),
    };

    result.map_err(|error| Error::OffsetStore(error.into()))
}

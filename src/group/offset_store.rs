//! Loading and saving a group's offsets in a store that the user provides.

use super::topic::TopicLogs;
use crate::sync::Mutex;
use crate::sync::unwind;
use crate::types::error::Error;
use crate::types::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};

/// Returns the offset that `store` has for a group in one partition of this instance of the topic.
pub(super) fn load_offset(
    store: &dyn OffsetStore,
    group: &str,
    topic: &TopicLogs,
    partition: u32,
) -> Result<Option<u64>, Error> {
    let key = OffsetKey::new(group, &*topic.name, partition);

    match call_store(|| store.load(&key))? {
        // An offset in another log of the same name says nothing about this one.
        Some(stored) if stored.log_id == topic.log_id => Ok(Some(stored.offset)),
        _ => Ok(None),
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
    /// Writes the offset that `committed` returns for each partition.
    pub(super) fn save(
        &self,
        store: &dyn OffsetStore,
        group: &str,
        topic: &TopicLogs,
        committed: impl Fn(u32) -> u64,
    ) -> Result<(), Error> {
        *self.started.lock() += 1;

        for partition in 0..topic.logs.len() as u32 {
            let key = OffsetKey::new(group, &*topic.name, partition);

            loop {
                let started = *self.started.lock();
                let offset = committed(partition);
                let log_id = topic.log_id;
                call_store(|| store.save(&key, StoredOffset { log_id, offset }))?;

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

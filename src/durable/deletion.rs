//! Removing the rows of deleted topics, a few in each transaction.
//!
//! Deleting a topic replaces only its own row. Its other rows can take gigabytes, and removing them
//! at once would delay every other topic. After a restart, the removal continues.

use std::ops::{ControlFlow, Range};

use super::format::{Key, TopicField};
use super::store::{Change, Store};

/// The bytes of the rows that one transaction removes.
const BYTES_PER_ROUND: usize = 512 * 1024;

/// The keys that may still have rows of deleted topics.
#[derive(Default)]
pub(super) struct Deletions(Vec<Range<Vec<u8>>>);

impl Deletions {
    pub(super) fn add(&mut self, log_id: u64) {
        // The topic's own row comes first, and stays.
        let start = Key::of_topic(log_id, TopicField::Row).prefixed().end;
        self.0.push(start..Key::topic(log_id).prefixed().end);
        self.0.push(Key::chunks(log_id).prefixed());
        self.0.push(Key::delayed(log_id).prefixed());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the removal of the next rows to `changes`.
    pub(super) fn remove_some(&mut self, store: &dyn Store, changes: &mut Vec<Change>) {
        let mut bytes = 0;

        while let Some(keys) = self.0.pop() {
            let before = bytes;
            let mut first_kept = None;

            let scanned = store.scan(keys.clone(), &mut |row| {
                if bytes >= BYTES_PER_ROUND {
                    first_kept = Some(row.key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }

                bytes += row.key.len() + row.len;
                Ok(ControlFlow::Continue(()))
            });

            // Nothing needs these rows, so a failed read must not stop the writer. The store has
            // counted the error, and the next broker tries again.
            if scanned.is_err() {
                continue;
            }

            let end = first_kept.clone().unwrap_or_else(|| keys.end.clone());
            if bytes > before {
                changes.push(Change::Remove(keys.start..end));
            }

            if let Some(start) = first_kept {
                self.0.push(start..keys.end);
                break;
            }
        }
    }
}

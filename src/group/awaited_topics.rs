//! A group's list of the full topics that keep it from committing.
//!
//! The search for a cycle in [`backpressure`](super::backpressure) follows these lists.

use crate::sync::Mutex;
use crate::types::Position;
use crate::types::refusal::Backpressure;

/// The topics that one group waits for.
///
/// Nothing removes an entry when the wait ends. Instead, each method takes a function that returns
/// the group's committed offset in a partition, and ignores the entries that it has passed.
#[derive(Default)]
pub(super) struct AwaitedTopics(Mutex<Vec<Entry>>);

struct Entry {
    topic: Backpressure,
    /// The group waits until it has committed this record. It is `None` for an output, which any
    /// record may need.
    record: Option<Position>,
}

impl Entry {
    fn partition(&self) -> Option<u32> {
        self.record.map(|record| record.partition)
    }

    fn is_current(&self, committed: impl Fn(u32) -> u64) -> bool {
        if !self.topic.has_topic() {
            return false;
        }

        match self.record {
            Some(record) => committed(record.partition) <= record.offset,
            None => true,
        }
    }
}

impl AwaitedTopics {
    /// Notes that the group cannot commit `record` until `topic` has capacity. Without a record,
    /// that applies to all records.
    pub(super) fn insert(
        &self,
        topic: &Backpressure,
        record: Option<Position>,
        committed: impl Fn(u32) -> u64,
    ) {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.is_current(&committed));

        // One entry for each topic and partition is enough, because a group commits in order.
        let partition = record.map(|record| record.partition);
        for entry in entries.iter_mut() {
            if entry.topic.is_same_topic(topic) && entry.partition() == partition {
                entry.record = entry.record.max(record);
                return;
            }
        }

        entries.push(Entry {
            topic: topic.clone(),
            record,
        });
    }

    /// Returns the topics that the group still waits for.
    pub(super) fn current(&self, committed: impl Fn(u32) -> u64) -> Vec<Backpressure> {
        self.0
            .lock()
            .iter()
            .filter(|entry| entry.is_current(&committed))
            .map(|entry| entry.topic.clone())
            .collect()
    }
}

//! Which records may leave the disk, and stopping publishers if too few may.
//!
//! Only whole chunks at the start of a partition are removed. A chunk is removed for one of these
//! reasons:
//!
//! | Reason | Groups that keep it |
//! |---|---|
//! | The policy is `Unacked` | All |
//! | The partition exceeds `max_disk_bytes` | Those that do not drop records; with `overwrite_oldest`, none |
//! | It is older than `max_age` | None |
//!
//! A stored group keeps the records from its saved offset on, whether it is declared or not. A
//! running group also keeps those from its committed offset on, which is lower after a seek. If
//! there is no stored group, a policy other than `Recent` keeps everything for the first one.
//!
//! # Protocol
//!
//! These steps are part of a round of the [writer](super::writer):
//!
//! 1. The writer forgets the targets of earlier joins and seeks, and then reads the offsets of the
//!    running groups, including those that are still being created.
//! 2. It saves the groups, and notes their offsets.
//! 3. For each chunk that none of those offsets and no unsaved snapshot keeps, it raises the start
//!    of the log, unless a join or a seek since step 1 has its target below the chunk's end. The
//!    [log](crate::log) decides that under a lock.
//! 4. If a partition still exceeds its limit, it adds a gating sequence that allows no claims.
//! 5. It commits the offsets and the removal in one transaction.
//!
//! # Invariants
//!
//! 1. After each transaction, the store has every record that a stored group keeps. An
//!    acknowledgement thus removes a record only once it is saved, and so after the handler's output.
//! 2. No later transaction saves an offset that a removal has passed. A group that has advanced
//!    before step 1 is known to step 2, which saves at least its start. Any other offset was read in
//!    step 1, is in a snapshot, or is the target of a join or a seek.
//! 3. A join or a seek either keeps a chunk, or sees the start above it.
//! 4. The limit stops publishers and never the writer, because an acknowledgement is saved only with
//!    the records that were accepted before it. Step 4 precedes the rise of the high watermark, so
//!    the limit is exceeded by at most the capacity of the ring.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::catalog::{group_names, read_group, read_rows};
use super::format::{GroupField, GroupRow, Key, TopicRow};
use super::store::Store;
use crate::error::StorageError;
use crate::group::GroupState;
use crate::log::{Log, RunningOffset};
use crate::policy::{Overflow, RetentionPolicy, WhenFull};

/// What the groups allow retention to remove from one partition.
#[derive(Clone, Default)]
pub(super) struct Removable {
    /// The records below this offset are removed at once.
    pub(super) finished_end: u64,
    /// The records below this offset are removed if the partition exceeds its limit.
    pub(super) unneeded_end: u64,
    /// The group that keeps the record at `unneeded_end`, if any does.
    pub(super) group: Option<Arc<str>>,
}

/// The offsets of one topic's groups.
pub(super) struct Retention {
    policy: RetentionPolicy,
    overwrites: bool,
    /// Whether the groups' offsets can allow any removal.
    is_enabled: bool,
    /// What the store has, or will have after the next commit.
    saved: BTreeMap<Arc<str>, SavedGroup>,
    /// For each partition, the result of step 1.
    running: Vec<Vec<RunningOffset>>,
    /// The running groups whose overflow policy drops records.
    dropping: Vec<Arc<str>>,
}

struct SavedGroup {
    offsets: Vec<u64>,
    drops_records: bool,
}

impl SavedGroup {
    fn new(row: &GroupRow, offsets: Vec<u64>) -> Self {
        let overflow = row.settings.overflow;

        Self {
            offsets,
            drops_records: !matches!(overflow, None | Some(Overflow::Block(_))),
        }
    }
}

impl Retention {
    /// Reads the offsets of a topic's stored groups.
    pub(super) fn open(
        store: &dyn Store,
        topic: &TopicRow,
        when_full: WhenFull,
    ) -> Result<Self, StorageError> {
        let policy = topic.retention;
        let is_enabled = policy == RetentionPolicy::Unacked || topic.settings.max_bytes.is_some();

        let mut saved = BTreeMap::new();
        if is_enabled {
            for name in group_names(store, topic.log_id)? {
                let key = Key::group(topic.log_id, &name);

                if let Some(row) = read_group(store, &key)? {
                    let offsets = read_rows(store, &key.field(GroupField::Offset))?;
                    saved.insert(name.into(), SavedGroup::new(&row, offsets));
                }
            }
        }

        Ok(Self {
            policy,
            overwrites: when_full == WhenFull::OverwriteOldest,
            is_enabled,
            saved,
            running: Vec::new(),
            dropping: Vec::new(),
        })
    }

    /// Reads the offsets of the running groups (step 1). `groups` returns the declared ones.
    pub(super) fn read_running<'a>(
        &mut self,
        logs: impl Iterator<Item = &'a Log>,
        groups: impl FnOnce() -> Vec<Arc<GroupState>>,
    ) {
        if !self.is_enabled {
            return;
        }

        self.running = logs.map(Log::begin_removal).collect();

        self.dropping.clear();
        for group in groups() {
            if group.settings.window.drops_records() {
                self.dropping.push(group.name.clone());
            }
        }
    }

    /// Notes that this round saves a group with these offsets (step 2).
    pub(super) fn note_saved(&mut self, name: &Arc<str>, row: &GroupRow, offsets: Vec<u64>) {
        if self.is_enabled {
            let group = SavedGroup::new(row, offsets);
            self.saved.insert(name.clone(), group);
        }
    }

    /// Notes that this round erases a group.
    pub(super) fn note_erased(&mut self, name: &str) {
        self.saved.remove(name);
    }

    /// Returns what may be removed from a partition. `snapshots` has the groups and the offsets that
    /// a later round will save.
    pub(super) fn removable<'a>(
        &'a self,
        partition: usize,
        snapshots: impl Iterator<Item = (&'a GroupState, u64)>,
    ) -> Removable {
        if !self.is_enabled {
            return Removable::default();
        }

        let mut slowest = Slowest::default();
        for RunningOffset { group, offset } in &self.running[partition] {
            slowest.add(group, *offset, self.dropping.contains(group));
        }
        for (group, offset) in snapshots {
            slowest.add(&group.name, offset, group.settings.window.drops_records());
        }
        for (name, group) in &self.saved {
            // A group whose offset is missing must be salvaged, and then starts at the beginning.
            let offset = group.offsets.get(partition).copied().unwrap_or(0);
            slowest.add(name, offset, group.drops_records);
        }

        let mut removable = slowest.0;
        if self.saved.is_empty() && self.policy != RetentionPolicy::Recent {
            removable = Removable::default();
        }
        if self.policy != RetentionPolicy::Unacked {
            removable.finished_end = 0;
        }
        if self.overwrites {
            removable.unneeded_end = u64::MAX;
            removable.group = None;
        }
        removable
    }
}

/// The lowest of some groups' offsets. Of several groups at one offset, it has the first.
struct Slowest(Removable);

impl Default for Slowest {
    fn default() -> Self {
        Self(Removable {
            finished_end: u64::MAX,
            unneeded_end: u64::MAX,
            group: None,
        })
    }
}

impl Slowest {
    fn add(&mut self, group: &Arc<str>, offset: u64, drops_records: bool) {
        let removable = &mut self.0;
        removable.finished_end = removable.finished_end.min(offset);

        // A group that drops records must never make publishers wait.
        if !drops_records && offset < removable.unneeded_end {
            removable.unneeded_end = offset;
            removable.group = Some(group.clone());
        }
    }
}

//! The partitions that a worker visits when it has too many to visit all.
//!
//! A partition is *active* or *idle*, and a fetch passes over the idle ones. In an idle partition,
//! the worker has registered for everything that its last acquire was waiting for. Each wake-up
//! puts its partition into the worker's [`ReadySet`], and the next fetch makes it active again.
//!
//! # Invariants
//!
//! 1. A partition becomes idle only if its last acquire was empty and waits for no time, and the
//!    registration that followed asked for no recheck. A partition that is closed, has failed or
//!    waits for a retry therefore stays active.
//! 2. A change of the worker's assignment makes all partitions active, because that wake-up names
//!    no partition.
//! 3. A partition stays active while the worker waits for it with other workers, because its next
//!    record may wake one of those instead.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::partition_reader::PartitionReader;
use crate::executor::Scheduler;
use crate::wait::ReadySet;

/// The number of empty acquires in a row after which a partition becomes idle, even if the worker
/// never sleeps. Registering costs the worker and the next publisher about as much as that many.
const MAX_EMPTY_ACQUIRES: u8 = 32;

/// The indices of a worker's readers whose partitions are active.
#[derive(Default)]
pub(super) struct ActivePartitions(BTreeSet<usize>);

impl ActivePartitions {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the first active reader from `index` on, or else the first of all.
    pub(super) fn next_from(&self, index: usize) -> usize {
        let next = self.0.range(index..).next().or(self.0.first());
        *next.expect("a partition is active")
    }

    pub(super) fn activate_all(&mut self, readers: &mut [PartitionReader]) {
        self.0 = (0..readers.len()).collect();

        for reader in readers {
            reader.empty_acquires = 0;
        }
    }

    /// Activates the partitions for which the worker has been woken.
    pub(super) fn activate_ready(&mut self, ready: &ReadySet, readers: &mut [PartitionReader]) {
        ready.take_each(|partition| {
            // The worker may have lost the partition since the wake-up.
            if let Ok(index) = readers.binary_search_by_key(&partition, |r| r.partition) {
                readers[index].empty_acquires = 0;
                self.0.insert(index);
            }
        });
    }

    /// Makes the partition of `reader` idle if it has had no records for a while.
    pub(super) fn deactivate_if_quiet(
        &mut self,
        index: usize,
        reader: &mut PartitionReader,
        pool: Option<&Arc<Scheduler>>,
    ) {
        if reader.empty_acquires < MAX_EMPTY_ACQUIRES {
            return;
        }

        let must_recheck = reader.register(false, pool);
        if !must_recheck {
            self.0.remove(&index);
        }
    }

    /// Keeps the active partitions from becoming idle while the worker spins before it sleeps.
    pub(super) fn restart_counts(&self, readers: &mut [PartitionReader]) {
        for &index in &self.0 {
            // A count of zero would also keep `register` from making the partition idle.
            let reader = &mut readers[index];
            reader.empty_acquires = reader.empty_acquires.min(1);
        }
    }

    /// Registers each active reader after an empty fetch, and makes those idle that can be. Returns
    /// `true` if the worker must fetch again before it sleeps.
    pub(super) fn register(
        &mut self,
        readers: &mut [PartitionReader],
        may_share: bool,
        pool: Option<&Arc<Scheduler>>,
    ) -> bool {
        let mut must_recheck = false;
        let mut next = self.0.first().copied();

        while let Some(index) = next {
            next = self.0.range(index + 1..).next().copied();

            let reader = &mut readers[index];
            if reader.register(may_share, pool) {
                must_recheck = true;
                continue;
            }

            // Invariants 1 and 3.
            if reader.empty_acquires > 0 && !reader.is_waiting_with_others() {
                self.0.remove(&index);
            }
        }

        must_recheck
    }
}

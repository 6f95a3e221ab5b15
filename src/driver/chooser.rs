//! Choosing the partition that a worker tries next.
//!
//! A fetch *scans* the worker's partitions: it calls [`Chooser::begin_scan`], and then tries the
//! partitions that [`Chooser::next`] returns until one has records. It tells the chooser each
//! result. A partition is identified by the index of its reader.

use std::sync::Arc;

use super::active_partitions::ActivePartitions;
use super::no_records::NoRecords;
use super::partition_reader::PartitionReader;
use super::priorities::FairQueue;
use crate::executor::Scheduler;
use crate::group::Worker;

pub(super) enum Chooser {
    /// Each partition in turn, so that none starves. `next` may be past the last one.
    InTurn { next: usize },

    /// The levels of a topic with priorities, by their weights. The boxes keep the other workers small.
    ByWeight(Box<FairQueue>),

    /// In turn among the active partitions, for a worker that has too many to try all.
    AmongActive(Box<ActivePartitions>),
}

impl Chooser {
    /// Returns the chooser of a worker that has no partitions yet. `weights` is empty unless the
    /// topic has priorities.
    pub(super) fn new(weights: &[u32]) -> Self {
        if weights.is_empty() {
            Self::InTurn { next: 0 }
        } else {
            Self::ByWeight(Box::new(FairQueue::new(weights)))
        }
    }

    /// Adapts to a new assignment of `count` partitions, and makes all of them active.
    pub(super) fn reassign(&mut self, worker: &Worker, count: usize) {
        let next = match self {
            Self::InTurn { next } => *next,
            Self::AmongActive(active) => active.next,
            Self::ByWeight(_) => return,
        };

        // A single partition must not become idle. Its fast path would not make it active again, so
        // the worker would not register for its next record.
        *self = if worker.ready.is_some() && count > 1 {
            Self::AmongActive(Box::new(ActivePartitions::new(count, next)))
        } else {
            Self::InTurn { next }
        };
    }

    /// Returns `true` if a scan may pass over partitions, and rely on wake-ups for them.
    pub(super) fn skips_idle_partitions(&self) -> bool {
        matches!(self, Self::AmongActive(_))
    }

    /// Makes the next scan try every partition.
    pub(super) fn activate_all(&mut self) {
        if let Self::AmongActive(active) = self {
            active.activate_all();
        }
    }

    /// Begins a scan, and returns the number of partitions that it has.
    #[inline]
    pub(super) fn begin_scan(&mut self, worker: &Worker, readers: &[PartitionReader]) -> usize {
        match self {
            Self::InTurn { .. } => readers.len(),
            Self::ByWeight(levels) => {
                levels.begin_scan();
                readers.len()
            }
            Self::AmongActive(active) => active.begin_scan(worker, readers),
        }
    }

    /// Returns the next partition of the scan, which must have one left.
    #[inline]
    pub(super) fn next(&mut self, readers: &[PartitionReader]) -> usize {
        match self {
            Self::InTurn { next } => {
                let index = if *next < readers.len() { *next } else { 0 };
                *next = index + 1;
                index
            }
            Self::ByWeight(levels) => next_assigned_level(levels, readers),
            Self::AmongActive(active) => active.next_index(),
        }
    }

    /// Takes note of the result of an acquire in the partition that [`next`](Self::next) has just
    /// returned. `pool` runs the worker.
    #[inline]
    pub(super) fn after_acquire(
        &mut self,
        index: usize,
        result: Result<(), NoRecords>,
        readers: &mut [PartitionReader],
        pool: Option<&Arc<Scheduler>>,
    ) {
        match self {
            // The fetch that follows must find the record that this one has announced.
            Self::InTurn { next } if result == Err(NoRecords::Ready) => *next = index,
            Self::InTurn { .. } => {}

            // A worker with one level is never charged, because its fast path bypasses the scan.
            Self::ByWeight(levels) if result.is_ok() && readers.len() > 1 => {
                let offsets = &readers[index].delivery.offsets;

                // Ticks that were free could starve the lower levels.
                levels.charge((offsets.end - offsets.start).max(1));
            }
            Self::ByWeight(_) => {}

            Self::AmongActive(active) => {
                active.after_acquire(index, result, &mut readers[index], pool);
            }
        }
    }

    /// Registers the readers for what their last acquires are waiting for, with the arguments of
    /// [`PartitionReader::register`]. Returns `true` if the worker must fetch again before it
    /// sleeps.
    #[inline]
    pub(super) fn register(
        &mut self,
        readers: &mut [PartitionReader],
        may_share: bool,
        pool: Option<&Arc<Scheduler>>,
    ) -> bool {
        if let Self::AmongActive(active) = self {
            return active.register(readers, may_share, pool);
        }

        let mut must_recheck = false;
        for reader in readers {
            must_recheck |= reader.register(may_share, pool);
        }
        must_recheck
    }

    /// Ends a scan that has acquired nothing. `may_share` says whether the worker would wait for
    /// records together with others.
    #[inline]
    pub(super) fn end_failed_scan(&mut self, reason: NoRecords, may_share: bool) {
        if let Self::AmongActive(active) = self {
            active.end_failed_scan(reason, may_share);
        }
    }
}

/// Returns the reader of the next level that is assigned to this worker.
#[cold]
fn next_assigned_level(levels: &mut FairQueue, readers: &[PartitionReader]) -> usize {
    loop {
        let partition = levels.next_partition();

        // A worker usually has every level.
        let index = partition as usize;
        if readers
            .get(index)
            .is_some_and(|reader| reader.partition == partition)
        {
            return index;
        }

        if let Ok(index) = readers.binary_search_by_key(&partition, |reader| reader.partition) {
            return index;
        }
    }
}

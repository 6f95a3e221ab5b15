//! The partitions that a worker visits when it has too many to visit all.
//!
//! A partition is *active* or *idle*, and a fetch passes over the idle ones. In an idle partition,
//! the worker has registered for everything that its last acquire was waiting for. Each wake-up
//! puts its partition into the worker's [`ReadySet`](crate::wait::ReadySet), and the next fetch
//! makes it active again.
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

use std::mem;
use std::sync::Arc;

use super::index_set::IndexSet;
use super::no_records::NoRecords;
use super::partition_reader::PartitionReader;
use crate::executor::Scheduler;
use crate::group::Worker;
use crate::wait::Sleep;

/// The number of empty acquires in a row after which a partition becomes idle, even if the worker
/// never sleeps. Registering costs the worker and the next publisher about as much as that many.
const MAX_EMPTY_ACQUIRES: u8 = 4;
/// The same if registering makes a system call.
const MAX_EMPTY_ACQUIRES_WITH_MEMBARRIER: u8 = 32;

/// Which of a worker's partitions are active. A partition is identified by the index of its reader.
pub(super) struct ActivePartitions {
    active: IndexSet,
    /// For each partition, how many scans in a row have found it empty, with no time to wait for.
    /// While this is zero, the partition must stay active.
    empty_acquires: Box<[u8]>,
    /// The count of the partition that is being tried. Only an empty acquire puts it back.
    taken_count: u8,
    /// The partition whose turn is next, if it is active.
    pub(super) next: usize,
    /// The value of `next` when the scan began, if the scan passes over any partition.
    next_before_scan: Option<usize>,
}

impl ActivePartitions {
    /// Returns a set of `count` partitions that are all active.
    pub(super) fn new(count: usize, next: usize) -> Self {
        Self {
            active: IndexSet::full(count),
            empty_acquires: vec![0; count].into(),
            taken_count: 0,
            next,
            next_before_scan: None,
        }
    }

    pub(super) fn activate_all(&mut self) {
        (0..self.empty_acquires.len()).for_each(|index| self.active.insert(index));
        self.empty_acquires.fill(0);
    }

    /// Activates the partitions for which the worker has been woken, and returns the number of
    /// active ones.
    #[cold]
    pub(super) fn begin_scan(&mut self, worker: &Worker, readers: &[PartitionReader]) -> usize {
        let ready = worker
            .ready
            .as_ref()
            .expect("the worker has many partitions");

        ready.take_each(|partition| {
            // The worker may have lost the partition since the wake-up.
            if let Ok(index) = readers.binary_search_by_key(&partition, |r| r.partition) {
                self.empty_acquires[index] = 0;
                self.active.insert(index);
            }
        });

        let has_idle = self.active.len() < readers.len();
        self.next_before_scan = has_idle.then_some(self.next);
        self.active.len()
    }

    /// Returns the active partition whose turn it is.
    #[cold]
    pub(super) fn next_index(&mut self) -> usize {
        let later = self.active.first_from(self.next);
        let index = later.or_else(|| self.active.first_from(0));
        let index = index.expect("a partition is active");

        self.next = index + 1;
        self.taken_count = mem::take(&mut self.empty_acquires[index]);
        index
    }

    /// Makes the partition that has just been tried idle, if it has had no records for a while.
    #[cold]
    pub(super) fn after_acquire(
        &mut self,
        index: usize,
        result: Result<(), NoRecords>,
        reader: &mut PartitionReader,
        pool: Option<&Arc<Scheduler>>,
    ) {
        // The fetch that follows must find the record that this one has announced.
        if result == Err(NoRecords::Ready) {
            self.next = index;
        }

        // Invariant 1.
        if result != Err(NoRecords::Empty(Sleep::UNTIL_WOKEN)) {
            return;
        }

        let count = self.taken_count.saturating_add(1);
        self.empty_acquires[index] = count;
        if count < MAX_EMPTY_ACQUIRES {
            return;
        }
        if count < MAX_EMPTY_ACQUIRES_WITH_MEMBARRIER && reader.log.ring().uses_membarrier() {
            return;
        }

        let must_recheck = reader.register(false, pool);
        if !must_recheck {
            self.active.remove(index);
        }
    }

    /// Ends a scan that has acquired nothing. `may_share` says whether the worker would wait for
    /// records together with others.
    #[cold]
    pub(super) fn end_failed_scan(&mut self, reason: NoRecords, may_share: bool) {
        // An empty scan must not give the turn to an idle partition that has just had one.
        if let (NoRecords::Empty(_), Some(next)) = (reason, self.next_before_scan) {
            self.next = next;
        }

        // An idle partition has an entry of its own, so its next record would wake this worker as
        // well as one of those that share an entry. None may become idle while the worker spins.
        if may_share {
            for index in self.active.iter() {
                // A count of zero would also keep `register` from making the partition idle.
                self.empty_acquires[index] = self.empty_acquires[index].min(1);
            }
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
        let mut next = self.active.first_from(0);

        while let Some(index) = next {
            next = self.active.first_from(index + 1);

            let reader = &mut readers[index];
            if reader.register(may_share, pool) {
                must_recheck = true;
                continue;
            }

            // Invariants 1 and 3.
            if self.empty_acquires[index] > 0 && !reader.is_waiting_with_others() {
                self.active.remove(index);
            }
        }

        must_recheck
    }
}

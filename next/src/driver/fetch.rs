//! Acquiring batches from a worker's partitions, and arranging to be woken when there are none.

use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use crate::cursor::{Cursor, Holder};
use crate::group::{Group, Member, Worker};
use crate::log::Log;
use crate::ring::Reader;
use crate::time::{Clock, Timestamp};
use crate::types::LogStart;
use crate::types::failure::Failure;
use crate::wait::{Registration, Sleep};
use crate::window::{Acquired, DeliveryId};

/// Records that a worker has acquired.
pub(super) struct Fetched {
    /// The index of their partition in [`Fetcher::partitions`].
    pub(super) index: usize,
    pub(super) id: DeliveryId,
    pub(super) offsets: Range<u64>,
    pub(super) on_fast_path: bool,
}

/// The reason why a fetch returned no records.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NoRecords {
    Empty(Sleep),
    /// The caller asked for no records, and at least one is available.
    Ready,
    Closed,
}

/// One worker's view of a group. Dropping it makes the worker leave.
pub(crate) struct Fetcher {
    pub(super) partitions: Vec<PartitionReader>,
    /// The partition to try first. Taking turns keeps any partition from starving.
    next: usize,
    /// Whether the worker is finished once its partitions are.
    is_final: bool,
    /// The waker that the worker forwards to.
    waker: Option<Waker>,
    worker: Arc<Worker>,
    pub(super) group: Arc<Group>,
}

impl Fetcher {
    pub(crate) fn new(group: Arc<Group>, worker: Arc<Worker>) -> Self {
        Self { partitions: Vec::new(), next: 0, is_final: false, waker: None, worker, group }
    }

    pub(crate) fn member(&self) -> &Arc<Member> {
        &self.worker.member
    }

    /// Returns the worker's only partition, if its member has a worker for each.
    pub(crate) fn partition(&self) -> Option<u32> {
        self.worker.partition
    }

    /// Returns `true` if the worker has one partition, and no change of assignment is pending.
    #[inline(always)]
    pub(super) fn has_one_partition(&self) -> bool {
        self.partitions.len() == 1 && !self.worker.has_changed()
    }

    /// Returns a waker that forwards to the one last given to [`fetch`](Self::fetch).
    pub(super) fn forwarding_waker(&self) -> Waker {
        self.worker.clone().into()
    }

    /// Acquires up to `max` records from one partition. If there are none, `waker` will be woken
    /// when there may be.
    #[inline(always)]
    pub(super) fn fetch(&mut self, max: u64, waker: Option<&Waker>) -> Result<Fetched, NoRecords> {
        match waker {
            None => self.try_fetch(max),
            Some(waker) => self.fetch_or_register(max, waker),
        }
    }

    #[inline(always)]
    fn try_fetch(&mut self, max: u64) -> Result<Fetched, NoRecords> {
        if self.worker.has_changed() {
            self.update_assignment();
        }
        let (mut until, mut is_closed) = (Timestamp::MAX, self.is_final);
        let len = self.partitions.len();
        for _ in 0..len {
            let index = if self.next < len { self.next } else { 0 };
            self.next = index + 1;
            match self.partitions[index].acquire(index, max) {
                Err(NoRecords::Empty(sleep)) => {
                    (until, is_closed) = (until.min(sleep.until), false)
                }
                Err(NoRecords::Closed) => {}
                Err(NoRecords::Ready) => {
                    self.next = index;
                    return Err(NoRecords::Ready);
                }
                fetched => return fetched,
            }
        }
        Err(if is_closed { NoRecords::Closed } else { NoRecords::Empty(Sleep::until(until)) })
    }

    #[inline(never)]
    fn fetch_or_register(&mut self, max: u64, waker: &Waker) -> Result<Fetched, NoRecords> {
        if !self.waker.as_ref().is_some_and(|current| current.will_wake(waker)) {
            self.worker.set_waker(Some(waker));
            self.waker = Some(waker.clone());
        }
        let result = self.try_fetch(max);
        if !matches!(result, Err(NoRecords::Empty(_))) {
            return result;
        }
        let mut is_claimed = false;
        for partition in &mut self.partitions {
            if let Some(offset) = partition.awaiting {
                partition.registration.arm();
                is_claimed |= partition.log.ring().synchronize(offset);
            }
        }
        if !is_claimed {
            return result;
        }
        // A producer claimed the awaited offset before the registration, and may not notice it.
        self.try_fetch(max).map_err(|reason| match reason {
            NoRecords::Empty(sleep) => NoRecords::Empty(Sleep { recheck: true, ..sleep }),
            reason => reason,
        })
    }

    #[cold]
    fn update_assignment(&mut self) {
        let assignment = self.group.membership.assignment(&self.worker);
        self.is_final = assignment.is_final;
        self.partitions
            .retain(|reader| assignment.partitions.binary_search(&reader.partition).is_ok());
        for (index, partition) in assignment.partitions.into_iter().enumerate() {
            if self.partitions.get(index).is_none_or(|reader| reader.partition != partition) {
                let reader = PartitionReader::new(self.group.clone(), partition, &self.worker);
                self.partitions.insert(index, reader);
            }
        }
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.partitions.clear();
        self.group.leave(&self.worker);
    }
}

/// A worker's state for one partition that is assigned to it.
pub(super) struct PartitionReader {
    pub(super) reader: Reader,
    pub(super) holder: Holder,
    pub(super) cursor: Arc<Cursor>,
    pub(super) log: Arc<Log>,
    pub(super) group: Arc<Group>,
    pub(super) partition: u32,
    max_in_flight: u64,
    /// The broker's clock, if the group has a lease.
    lease_clock: Option<Arc<dyn Clock>>,
    registration: Registration,
    /// The unpublished offset that the last empty acquire was waiting for.
    awaiting: Option<u64>,
}

impl PartitionReader {
    fn new(group: Arc<Group>, partition: u32, worker: &Arc<Worker>) -> Self {
        let (log, window) = (group.log(partition).clone(), &group.settings.window);
        Self {
            reader: Reader::new(log.ring().clone()),
            holder: Holder::new(worker.member.id),
            cursor: group.cursor(partition).clone(),
            max_in_flight: window.max_in_flight,
            lease_clock: window.lease.map(|_| group.runtime().clock.clone()),
            registration: log.register_consumer(worker.clone().into()),
            awaiting: None,
            log,
            group,
            partition,
        }
    }

    #[inline(always)]
    fn acquire(&mut self, index: usize, max: u64) -> Result<Fetched, NoRecords> {
        let start = match self.log.is_lossy() {
            true => self.group.log_bounds(self.partition).0,
            false => LogStart::default(),
        };
        match self.acquire_fast(index, max, start) {
            Some(result) => result,
            None => self.acquire_locked(index, max, start),
        }
    }

    #[inline(always)]
    fn acquire_fast(
        &mut self,
        index: usize,
        max: u64,
        start: LogStart,
    ) -> Option<Result<Fetched, NoRecords>> {
        let id = self.holder.permit().filter(|_| max > 0)?;
        let now = || self.lease_clock.as_ref().map(|clock| clock.now());
        let max = max.min(self.max_in_flight);
        let offsets = self.cursor.try_acquire(&mut self.reader, start.offset, max, now)?;
        if offsets.is_empty() {
            self.awaiting = Some(offsets.start);
            return Some(Err(NoRecords::Empty(Sleep::UNTIL_WOKEN)));
        }
        Some(Ok(Fetched { index, id, offsets, on_fast_path: true }))
    }

    #[inline(never)]
    fn acquire_locked(
        &mut self,
        index: usize,
        max: u64,
        mut start: LogStart,
    ) -> Result<Fetched, NoRecords> {
        self.awaiting = None;
        let reason = loop {
            let moment = self.group.membership.moment(self.partition);
            let (acquired, effects) =
                self.cursor.acquire(&mut self.holder, &mut self.reader, start, max, moment);
            self.group.apply(self.partition, effects);
            match acquired {
                None => match self.acquire_fast(index, max, start) {
                    Some(Ok(fetched)) => return Ok(fetched),
                    Some(Err(reason)) => break reason,
                    None => {}
                },
                Some(Acquired::Records { id, offsets }) => {
                    return Ok(Fetched { index, id, offsets, on_fast_path: false });
                }
                Some(Acquired::Exhausted(record)) => {
                    let failure = Failure::internal("LeaseExpired", "the lease expired");
                    self.group.dead_letter(self.partition, &[record], failure, Some(&self.reader));
                }
                Some(Acquired::Lost) => start = self.group.log_bounds(self.partition).0,
                Some(Acquired::Empty { awaiting, until }) => {
                    self.awaiting = awaiting;
                    break NoRecords::Empty(Sleep::until(until));
                }
                Some(Acquired::Ready) => break NoRecords::Ready,
                Some(Acquired::Closed) => break NoRecords::Closed,
            }
        };
        self.release();
        Err(reason)
    }

    /// Ends the borrow of the last batch.
    #[inline(always)]
    pub(super) fn release(&mut self) {
        if self.reader.release() {
            self.log.reclaim();
        }
    }
}

impl Drop for PartitionReader {
    fn drop(&mut self) {
        let effects = self.cursor.leave(&mut self.holder);
        self.group.apply(self.partition, effects);
        self.release();
    }
}

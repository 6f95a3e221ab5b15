//! One partition's log: a ring with retention, backpressure and the lists of waiting threads.
//!
//! The log decides the claim limit from its policies and from the groups' gating sequences. It has
//! no lock, but a publisher that finds it full may call into a group, which has one.
//!
//! Publishers do not count the records that they overwrite. Instead, `count_dropped` counts them
//! later, and `counted_end` records how far it has counted. The count depends on the groups'
//! offsets, so a thread updates it before a group skips a gap, joins, seeks or leaves, and before
//! it reports stats.
//!
//! # Byte limits
//!
//! A publisher reserves its record's weight just before it claims a slot, and holds no reservation
//! while it waits. If the weight does not fit, it removes the oldest records that no gating
//! sequence retains. A thread that refunds weight then wakes the waiting publishers.
//!
//! # Removing records during a join or a seek
//!
//! A removal for the byte limit or for `Unacked` retention must not pass the target of a concurrent
//! join or seek:
//!
//! 1. The remover raises `removing_end`, executes a fence, and scans the gating sequences again.
//! 2. The join or seek adds a gating sequence, executes a fence, and loads `removing_end`.
//!
//! Either the remover sees the sequence and keeps the record, or the join or seek sees
//! `removing_end` and starts after the record.
//!
//! A remover that keeps the record does not lower `removing_end` again, so that counter can be too
//! high. After its fence, a join or a seek therefore also reads the offsets of the groups, and
//! ignores `removing_end` for the records that one of them still retains. This is safe: a remover
//! whose first scan sees a later offset executes its fence later, and so sees the target.

mod external;
mod memory;
mod new_record;

use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

pub(crate) use external::ExternalLog;
#[cfg(feature = "durable")]
pub(crate) use external::LogSource;
pub(crate) use memory::check_memory;
use memory::not_enough_memory;
pub(crate) use new_record::{NewRecord, Obstacle, Pending, QueueId};

use crate::ring::{
    Advance, AdvanceSequence, Capacity, GatingRole, GatingSequence, Permit, Ring, RingConfig,
    ScanStart, SequenceList, SettledRecords, SlotLayout, UNLIMITED,
};
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::{AsymmetricBarrier, CachePadded};
use crate::time::{Clock, Timestamp};
use crate::types::LogStart;
use crate::types::error::Error;
use crate::types::policy::{RetentionPolicy, WhenFull};
use crate::types::stats::{PartitionStats, PartitionStatus};
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::{Interrupted, Parker, Registration, Sleep, Wait, WaitList};

#[derive(Clone, Copy, Debug)]
pub(crate) struct LogConfig {
    pub(crate) capacity: usize,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) when_full: WhenFull,
    pub(crate) retention: RetentionPolicy,
    pub(crate) max_age: Option<Duration>,
    /// Always set if there is a `max_age`.
    pub(crate) timestamps: bool,
}

/// The reason why an append failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendError {
    Full,
    TooLarge,
    OutOfMemory,
    Sealed,
    Cancelled,
    WouldDeadlock,
}

impl From<Interrupted> for AppendError {
    fn from(interrupted: Interrupted) -> Self {
        match interrupted {
            Interrupted::TimedOut => Self::Full,
            Interrupted::Cancelled => Self::Cancelled,
        }
    }
}

/// Whether a call would wait for something that cannot happen until it returns.
pub(crate) enum Deadlock {
    No,
    /// It could become so without anything waking the publisher.
    Possible,
    Certain,
}

/// The group that keeps publishers waiting.
pub(crate) struct GatingGroup {
    /// `None` if publishers wait for the high watermark.
    pub(crate) name: Option<Arc<str>>,
    /// The capacity that the group has used up.
    pub(crate) capacity: u64,
    pub(crate) status: PartitionStatus,
}

/// Returns when a record that was published at `time` is removed. A record that is exactly
/// `max_age` old is kept.
pub(crate) fn expiry(time: Timestamp, max_age: Duration) -> Timestamp {
    time.saturating_add(max_age)
        .saturating_add(Duration::from_nanos(1))
}

pub(crate) struct Log {
    ring: Arc<Ring>,
    config: LogConfig,
    /// Whether records can leave the log before a group has committed them.
    lossy: bool,
    fast_append: bool,
    clock: Arc<dyn Clock>,
    gating: SequenceList<GatingSequence>,
    /// Where the scans for the claim limit and for the lowest committed offset start.
    limit_scan: ScanStart,
    commit_scan: ScanStart,
    /// Consumers that wait for a record.
    record_waiters: Arc<WaitList>,
    /// Publishers, drains and stages that wait for a group to commit.
    commit_waiters: Arc<WaitList>,
    counters: CachePadded<LogCounters>,
    /// Makes the groups skip their expired records. It is set if there is a `max_age`.
    trim_groups: OnceLock<Box<dyn Fn() + Send + Sync>>,
    external: Option<Box<ExternalLog>>,
}

#[derive(Default)]
struct LogCounters {
    /// Records below this offset have been considered for `dropped` and `expired`.
    counted_end: AtomicU64,
    /// The offset that all groups had committed when one of them was last removed.
    consumed_end: AtomicU64,
    /// The end of the last record that was removed by age.
    expired_end: AtomicU64,
    /// The end of the last record that a thread has begun to remove, other than by age.
    removing_end: AtomicU64,
    dropped: AtomicU64,
    expired: AtomicU64,
    blocked: AtomicU64,
    rejected: AtomicU64,
    peak_backlog: AtomicU64,
}

impl Log {
    pub(crate) fn new(
        config: LogConfig,
        layout: SlotLayout,
        single_producer: Option<AsymmetricBarrier>,
        clock: Arc<dyn Clock>,
        external: Option<Box<ExternalLog>>,
    ) -> Result<Self, Error> {
        let LogConfig {
            capacity,
            timestamps,
            ..
        } = config;
        let weights = config.max_bytes.is_some();
        let eager_drop = weights || config.retention == RetentionPolicy::Unacked;
        let first_offset = external
            .as_ref()
            .map_or(0, |external| match external.is_remote {
                true => UNLIMITED,
                false => external.high_watermark.offset(),
            });
        let ring = RingConfig {
            layout,
            capacity,
            first_offset,
            timestamps,
            eager_drop,
            weights,
            single_producer,
        };
        let ring = Ring::new(ring).ok_or_else(not_enough_memory)?;
        let (gating, counters) = (SequenceList::default(), LogCounters::default());
        if let Some(external) = external.as_ref().filter(|external| !external.is_remote) {
            gating.insert(&external.high_watermark);
            counters.counted_end.store(external.start(), Relaxed);
            counters
                .expired_end
                .store(external.initial_expired_end, Relaxed);
        }
        Ok(Self {
            ring: Arc::new(ring),
            config,
            lossy: config.when_full == WhenFull::DropOldest
                || config.max_age.is_some()
                || external.is_some(),
            fast_append: !timestamps && !eager_drop,
            clock,
            gating,
            limit_scan: ScanStart::default(),
            commit_scan: ScanStart::default(),
            record_waiters: Arc::default(),
            commit_waiters: Arc::default(),
            counters: CachePadded::new(counters),
            trim_groups: OnceLock::new(),
            external,
        })
    }

    /// Sets the function with which a waiting publisher makes the groups skip their expired
    /// records.
    pub(crate) fn set_trim_groups(&self, trim: impl Fn() + Send + Sync + 'static) {
        self.trim_groups.get_or_init(|| Box::new(trim));
    }

    #[inline(always)]
    pub(crate) fn ring(&self) -> &Arc<Ring> {
        &self.ring
    }

    pub(crate) fn external(&self) -> Option<&ExternalLog> {
        self.external.as_deref()
    }

    #[inline(always)]
    pub(crate) fn is_remote(&self) -> bool {
        cfg!(feature = "jetstream") && self.external().is_some_and(|external| external.is_remote)
    }

    /// Returns `false` if the topic is remote and this process may not deliver its records now.
    /// Members then acquire none until the high watermark is raised again.
    #[inline(always)]
    pub(crate) fn check_session(&self) -> bool {
        let remote = self.external().filter(|_| self.is_remote());
        remote.is_none_or(|external| external.source.check_session(&external.high_watermark))
    }

    /// Returns the failure after which the external log stores no more records. A close is not a
    /// failure, because it stores every record first.
    pub(crate) fn storage_failure(&self) -> Option<&StorageError> {
        self.external()?
            .failure
            .get()
            .filter(|error| error.kind() != StorageErrorKind::Closed)
    }

    pub(crate) fn config(&self) -> &LogConfig {
        &self.config
    }

    #[inline(always)]
    pub(crate) fn is_lossy(&self) -> bool {
        self.lossy
    }

    /// Returns how far publishers may get ahead of a group that has no overflow policy.
    pub(crate) fn gating_capacity(&self) -> u64 {
        match self.config.when_full {
            WhenFull::Block(_) if self.external.is_none() => self.ring.capacity(),
            _ => UNLIMITED,
        }
    }

    /// Returns the oldest offset that groups can read when the log ends at `end`.
    fn start(&self, end: u64) -> u64 {
        let in_ring = self.ring.start(end);
        self.external().map_or(in_ring, |external| {
            let expired_end = self.counters.expired_end.load(Relaxed);
            in_ring.min(external.start()).max(expired_end).min(end)
        })
    }

    /// Returns the offset below which no gating sequence retains a record.
    fn retention_start(&self) -> u64 {
        match self.external {
            Some(_) => self.start(self.ring.end()),
            None => self.ring.retention_start(),
        }
    }

    /// Announces that the external log is about to remove the records below `start`. The caller
    /// must then trim the groups.
    #[cfg(feature = "durable")]
    pub(crate) fn advance_external_start(&self, start: LogStart) {
        if start.expired_end > self.counters.expired_end.load(Relaxed) {
            self.count_expired(self.start(self.ring.end()), start.expired_end);
        }
        self.set_external_start(start.offset);
        self.wake_commit_waiters();
    }

    #[cfg(feature = "durable")]
    pub(crate) fn set_external_start(&self, offset: u64) {
        // Relaxed: the caller's commit or lock orders this store. Pairs with `ExternalLog::start`.
        self.external()
            .inspect(|external| external.start.store(offset, Relaxed));
    }

    /// Returns the first offset whose timestamp is not before `time`, in the ring or before it.
    pub(crate) fn find_time(&self, time: Timestamp) -> Result<u64, StorageError> {
        let (in_ring, _) = self.ring.find_time(self.ring.start(self.ring.end()), time);
        // A record that was overwritten during that search is in the external log by now.
        let stored = self
            .external()
            .map(|external| external.source.find_time(time, in_ring));
        Ok(stored
            .transpose()?
            .flatten()
            .map_or(in_ring, |stored| stored.min(in_ring)))
    }

    /// Returns the timestamp for a record that is about to be appended, and removes old records.
    #[inline(always)]
    pub(crate) fn before_append(&self) -> Option<Timestamp> {
        self.config
            .timestamps
            .then(|| self.clock.now())
            .inspect(|&now| _ = self.expire(now))
    }

    /// Returns `true` if appending needs neither [`before_append`](Self::before_append) nor
    /// [`reclaim`](Self::reclaim).
    #[inline(always)]
    pub(crate) fn has_fast_append(&self) -> bool {
        self.fast_append
    }

    /// Wakes sleeping consumers. The caller has just published.
    #[inline(always)]
    pub(crate) fn wake_consumers(&self) {
        self.record_waiters.wake();
    }

    /// Pushes the record until that succeeds, raising the claim limit as far as the gating
    /// sequences allow. If that is not enough and `wait` returns settings, it waits for capacity,
    /// unless that would deadlock.
    #[cold]
    pub(crate) fn append_slow<'a>(
        &self,
        record: &mut NewRecord<'_>,
        wait: impl FnOnce(Obstacle) -> Option<Wait<'a>>,
        check_deadlock: impl Fn(&NewRecord<'_>) -> Deadlock,
    ) -> Result<u64, AppendError> {
        let mut result = self
            .try_append(record, false)
            .unwrap_or(Err(AppendError::Full));
        let is_full = result == Err(AppendError::Full);
        if let Some(wait) = is_full.then(|| wait(record.obstacle)).flatten() {
            self.count_blocked();
            let mut check = |synchronize| {
                self.retry_append(record, synchronize).or_else(|sleep| {
                    match check_deadlock(record) {
                        Deadlock::No => Err(sleep),
                        Deadlock::Possible => Err(Sleep {
                            recheck: true,
                            ..sleep
                        }),
                        Deadlock::Certain => Ok(Err(AppendError::WouldDeadlock)),
                    }
                })
            };
            let mut registration = None;
            let waited = wait.block_on(&mut Parker::default(), |waker| {
                self.check_commits(&mut registration, waker, &mut check)
            });
            result = waited.unwrap_or_else(|interrupted| Err(interrupted.into()));
        }
        result.inspect_err(|&error| self.count_failure(error))
    }

    /// Counts an append that has to wait for capacity.
    pub(crate) fn count_blocked(&self) {
        self.counters.blocked.fetch_add(1, Relaxed);
    }

    /// Counts an append that has failed.
    pub(crate) fn count_failure(&self, error: AppendError) {
        if matches!(error, AppendError::Full | AppendError::WouldDeadlock) {
            self.counters.rejected.fetch_add(1, Relaxed);
        }
    }

    /// Raises the claim limit if the gating sequences allow that, without waiting.
    #[cold]
    pub(crate) fn refresh_limit(&self) {
        self.ring
            .refresh_limit(|end| self.claim_limit(end, false, &mut None));
    }

    /// Does what [`try_append`](Self::try_append) does, for a caller that is waiting for capacity.
    /// Such a caller may take the groups' locks, so it also makes them skip their expired records.
    pub(crate) fn retry_append(
        &self,
        record: &mut NewRecord<'_>,
        synchronize: bool,
    ) -> Result<Result<u64, AppendError>, Sleep> {
        let result = self.try_append(record, synchronize);
        if result.is_err() && self.skip_expired() {
            return self.try_append(record, synchronize);
        }
        result
    }

    /// Makes the groups skip their expired records. Returns `false` if no group has any.
    ///
    /// An expired record uses no capacity. But until its group skips it, that group cannot commit
    /// the later records that it has settled, so its stages cannot receive them.
    fn skip_expired(&self) -> bool {
        let Some(trim_groups) = self.trim_groups.get() else {
            return false;
        };
        let Some(last_removed) = self.ring.retention_start().checked_sub(1) else {
            return false;
        };
        if self
            .min_committed(last_removed)
            .is_none_or(|committed| committed > last_removed)
        {
            return false;
        }

        trim_groups();
        true
    }

    /// Returns the result of an append, or how to sleep if the log is full. This takes a lock only
    /// at the limit of a group that filters or keeps copies.
    pub(crate) fn try_append(
        &self,
        record: &mut NewRecord<'_>,
        synchronize: bool,
    ) -> Result<Result<u64, AppendError>, Sleep> {
        if self.is_too_large(record.weight) {
            return Ok(Err(AppendError::TooLarge));
        }

        let result = self.append_within_limits(record, synchronize);
        if result.is_err() && self.skip_expired_of_filtering_groups(record.weight) {
            return self.append_within_limits(record, synchronize);
        }
        result
    }

    /// Skips the expired records of each filtering or conflating group that keeps a record of this
    /// weight out of the log. Returns `false` if no such group has expired records.
    fn skip_expired_of_filtering_groups(&self, weight: Option<u64>) -> bool {
        if self.config.max_age.is_none() {
            return false;
        }

        let mut owners = Vec::new();
        self.gating.for_each(|sequence| {
            let Some(SettledRecords::Unlisted(owner)) = sequence.settled() else {
                return;
            };
            let has_expired = sequence.offset() < self.ring.retention_start();
            if has_expired && (self.is_limited_by(sequence) || self.lacks_bytes(sequence, weight)) {
                owners.push(owner.clone());
            }
        });

        for owner in owners.iter().filter_map(Weak::upgrade) {
            owner.skip_expired();
        }
        !owners.is_empty()
    }

    fn append_within_limits(
        &self,
        record: &mut NewRecord<'_>,
        synchronize: bool,
    ) -> Result<Result<u64, AppendError>, Sleep> {
        loop {
            let mut to_advance = None;
            let capacity = if record.has_exemptions() {
                let is_exempt = |sequence: &_| record.is_exempt_from(sequence);
                self.ring.request_permit(|end| {
                    self.claim_limit_except(is_exempt, end, synchronize, &mut to_advance)
                })
            } else {
                self.ring
                    .refresh_limit(|end| self.claim_limit(end, synchronize, &mut to_advance))
            };

            match capacity {
                Capacity::Available(permit) => {
                    let failed_allocations = self.ring.failed_allocations();
                    if let Some(offset) =
                        self.reserve_and_push(record, permit.as_ref(), synchronize)?
                    {
                        return Ok(Ok(offset));
                    }
                    if self.ring.failed_allocations() != failed_allocations {
                        return Ok(Err(AppendError::OutOfMemory));
                    }
                    continue;
                }
                Capacity::Sealed => return Ok(Err(AppendError::Sealed)),
                Capacity::Full => {}
            }

            let Some((owner, end)) = to_advance else {
                record.obstacle = Obstacle::Capacity;
                return Err(Sleep::UNTIL_WOKEN);
            };
            record.obstacle = Obstacle::Queue(QueueId::of_owner(&owner));

            let result = owner
                .upgrade()
                .map_or(Advance::Done, |owner| owner.advance(end));
            // The owner's borrow may have kept acknowledged records alive.
            self.reclaim();

            // A record that the group's filter rejects needs no place in the group's queue.
            if !matches!(result, Advance::Done) && record.request_exemption(&owner) {
                continue;
            }
            if matches!(result, Advance::Full) {
                record.needed_queue = Some(QueueId::of_owner(&owner));
            }

            match result {
                Advance::Done => {}
                Advance::Unpublished => {
                    return Err(Sleep {
                        recheck: true,
                        ..Sleep::UNTIL_WOKEN
                    });
                }
                Advance::Full => return Err(Sleep::UNTIL_WOKEN),
            }
        }
    }

    /// Returns `true` if a record of this weight can never fit within the byte limit.
    pub(crate) fn is_too_large(&self, weight: Option<u64>) -> bool {
        weight
            .zip(self.config.max_bytes)
            .is_some_and(|(weight, max)| weight > max)
    }

    /// Pushes the record once, unless it does not fit within the byte limit.
    fn reserve_and_push(
        &self,
        record: &mut NewRecord<'_>,
        permit: Option<&Permit>,
        synchronize: bool,
    ) -> Result<Option<u64>, Sleep> {
        let Some((weight, max)) = record.weight.zip(self.config.max_bytes) else {
            return Ok(record.push(permit));
        };
        if let Err(sleep) = self.reserve(weight, max, synchronize) {
            record.obstacle = Obstacle::Bytes;
            return Err(sleep);
        }

        let offset = record.push(permit);
        match offset {
            Some(offset) => {
                self.ring.set_weight(offset, weight);
                // The destructors that run below may wait until this record has been consumed.
                self.wake_consumers();
                // Remove what exceeds the capacity, or the limit after a reservation beyond it.
                let is_excess = |oldest: u64| {
                    oldest + self.ring.capacity() <= offset
                        || (oldest < offset && self.ring.bytes() > max)
                };
                loop {
                    let oldest = self.ring.retention_start();
                    if !is_excess(oldest) || !self.try_remove(oldest, false) {
                        break;
                    }
                    self.ring.drop_removed_records();
                }
            }
            None => self.ring.refund(weight),
        }
        self.wake_commit_waiters();
        Ok(offset)
    }

    /// Reserves `weight`, removing as many old records as that needs.
    fn reserve(&self, weight: u64, max: u64, synchronize: bool) -> Result<(), Sleep> {
        let mut is_refunded = false;
        loop {
            let oldest = self.ring.retention_start();
            is_refunded |= self.ring.drop_removed_records();
            if self.ring.reserve(weight, max) {
                return Ok(());
            }
            if !self.try_remove(oldest, synchronize) {
                break;
            }
        }
        // If no group applies backpressure, the remaining bytes are other publishers' reservations.
        // This publisher must not wait for them, so it exceeds the limit until it has published.
        if self.first_retained(u64::MAX, false).is_none() && self.ring.reserve(weight, u64::MAX) {
            return Ok(());
        }
        if is_refunded {
            self.wake_commit_waiters();
            // A group that drops records may be waiting to retry a record that is now gone.
            self.wake_consumers();
        }
        Err(Sleep::UNTIL_WOKEN)
    }

    /// Raises the retention start above `offset`, if that record exists and is not retained.
    fn try_remove(&self, offset: u64, synchronize: bool) -> bool {
        let is_retained = || {
            self.first_retained(offset, synchronize)
                .is_some_and(|o| o <= offset)
        };
        if offset >= self.ring.end() || is_retained() {
            return false;
        }
        self.counters.removing_end.fetch_max(offset + 1, Relaxed);
        // Pairs with the fence in `with_retained`; see the module's documentation.
        fence(SeqCst);
        if is_retained() {
            return false;
        }
        self.ring.advance_retention_start(offset + 1);
        true
    }

    /// Returns the oldest offset that publishers must wait for instead of removing it, or any such
    /// offset that is at most `floor`. Returns `None` if nothing applies backpressure.
    fn first_retained(&self, floor: u64, synchronize: bool) -> Option<u64> {
        let first = self
            .gating
            .min_or_floor(floor, &self.commit_scan, |sequence| {
                if !sequence.retains_bytes() {
                    return None;
                }

                Some(
                    sequence
                        .settled_end(floor)
                        .unwrap_or_else(|| match sequence.offset() {
                            offset if synchronize && offset <= floor => sequence.synchronize(),
                            offset => offset,
                        }),
                )
            });
        let keeps_backlog = self.config.retention == RetentionPolicy::Backlog
            && self.gating_capacity() != UNLIMITED
            && !self.has_groups();
        let backlog = keeps_backlog.then(|| self.counters.consumed_end.load(Relaxed));
        first.into_iter().chain(backlog).min()
    }

    /// Returns `true` if a record of this weight does not fit until `sequence` advances.
    pub(crate) fn lacks_bytes(&self, sequence: &GatingSequence, weight: Option<u64>) -> bool {
        weight
            .zip(self.config.max_bytes)
            .is_some_and(|(weight, max)| {
                sequence.retains_bytes() && self.ring.weight_from(sequence.offset()) + weight > max
            })
    }

    /// Returns the first offset that producers may not claim. If the caller can advance the
    /// limiting sequence, this sets `to_advance` to its owner and the end of the log.
    fn claim_limit(
        &self,
        end: u64,
        synchronize: bool,
        to_advance: &mut Option<(Weak<dyn AdvanceSequence>, u64)>,
    ) -> u64 {
        self.claim_limit_except(|_| false, end, synchronize, to_advance)
    }

    /// Does what [`claim_limit`](Self::claim_limit) does, without the exempt sequences.
    fn claim_limit_except(
        &self,
        is_exempt: impl Fn(&GatingSequence) -> bool,
        end: u64,
        synchronize: bool,
        to_advance: &mut Option<(Weak<dyn AdvanceSequence>, u64)>,
    ) -> u64 {
        let (start, mut oldest) = (self.retention_start(), end);
        let limit = self.gating.min_or_floor(end, &self.limit_scan, |sequence| {
            if is_exempt(sequence) {
                return None;
            }

            let start = sequence.settled_end(start).unwrap_or(start);
            let mut offset = sequence.offset().max(start);
            if synchronize && offset + sequence.capacity <= end {
                offset = sequence.synchronize().max(start);
            }
            let limit = offset + sequence.capacity;
            match &sequence.role {
                role if role.is_reader() => oldest = oldest.min(offset),
                GatingRole::Copies(owner) | GatingRole::Queue(Some(owner)) if limit <= end => {
                    *to_advance = Some((owner.clone(), end))
                }
                _ => {}
            }
            Some(limit)
        });
        let mut limit = limit.unwrap_or(UNLIMITED).min(UNLIMITED);
        if self.config.retention == RetentionPolicy::Backlog && !self.has_groups() {
            oldest = self.counters.consumed_end.load(Relaxed).max(start);
            limit = limit.min(oldest + self.gating_capacity()).min(UNLIMITED);
        }
        self.record_backlog(end.saturating_sub(oldest));
        limit
    }

    /// Returns `true` if `sequence` allows no more claims.
    pub(crate) fn is_limited_by(&self, sequence: &GatingSequence) -> bool {
        let end = self.ring.end();
        self.limit_of(sequence) <= end
    }

    /// Returns `false` if `sequence`, which is a group's committed offset, is certainly not the
    /// first one that must advance for the log to have capacity.
    pub(crate) fn may_wait_for(&self, sequence: &GatingSequence) -> bool {
        if self.is_limited_by(sequence) {
            return true;
        }
        if self.config.max_bytes.is_none() || !sequence.retains_bytes() {
            return false;
        }

        // Whether the next record fits depends on its weight, but only the slowest groups can free
        // any bytes. Expired records have none.
        let offset = sequence.offset().max(self.retention_start());
        let slowest = self
            .first_retained(0, false)
            .unwrap_or(offset)
            .max(self.retention_start());
        offset <= slowest && offset < self.ring.end()
    }

    fn limit_of(&self, sequence: &GatingSequence) -> u64 {
        let start = self.retention_start();
        let start = sequence.settled_end(start).unwrap_or(start);

        sequence.offset().max(start) + sequence.capacity
    }

    /// Runs `check`. If that fails, `waker` will be woken when a group commits, joins or leaves and
    /// when the log is sealed, and the sleep ends when a record expires.
    ///
    /// When `check` receives `true` the caller is about to sleep, so `check` must read the gating
    /// sequence that it waits for with [`GatingSequence::synchronize`].
    pub(crate) fn check_commits<R>(
        &self,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
        check: impl FnOnce(bool) -> Result<R, Sleep>,
    ) -> Result<R, Sleep> {
        if let Some(waker) = waker {
            self.commit_waiters.arm_and_fence(registration, waker);
        }
        let expiry = self.expire_now();
        check(waker.is_some()).map_err(|sleep| Sleep {
            until: sleep.until.min(expiry.until),
            recheck: sleep.recheck || expiry.recheck,
        })
    }

    /// Wakes waiting publishers and drains. The caller has just advanced a gating sequence.
    #[inline(always)]
    pub(crate) fn after_commit(&self) {
        self.reclaim();
        self.commit_waiters.wake();
    }

    /// Makes the callers of [`check_commits`](Self::check_commits) check again.
    pub(crate) fn wake_commit_waiters(&self) {
        self.commit_waiters.fence_and_wake();
    }

    /// Returns the list of consumers that wait for records. Before it sleeps, a consumer arms its
    /// registration and calls [`Ring::synchronize`].
    pub(crate) fn record_waiters(&self) -> &Arc<WaitList> {
        &self.record_waiters
    }

    /// Returns the list of threads that wait for a commit; see
    /// [`check_commits`](Self::check_commits).
    pub(crate) fn commit_waiters(&self) -> &Arc<WaitList> {
        &self.commit_waiters
    }

    /// Under `Unacked` retention, removes the records that every group has committed.
    #[inline(always)]
    pub(crate) fn reclaim(&self) {
        if self.config.retention == RetentionPolicy::Unacked {
            self.reclaim_committed();
        }
    }

    fn reclaim_committed(&self) {
        // Of two threads that each publish, commit, remove a group or end a borrow and then call
        // this method, at least one sees what the other has done.
        fence(SeqCst);

        let end = self.ring.end();
        let start = self.ring.start(end);
        let mut oldest = self.first_uncommitted(start, end);
        self.record_backlog(end.saturating_sub(oldest));

        if oldest > start {
            // The scan may have missed a join or a seek whose target is one of these records.
            self.counters.removing_end.fetch_max(oldest, Relaxed);
            // Pairs with the fence in `with_retained`; see the module's documentation. On a
            // single-producer ring, it also pairs with the barrier in `Ring::synchronized_tail`.
            fence(SeqCst);
            oldest = oldest.min(self.first_uncommitted(start, end));
        }

        self.ring.advance_retention_start(oldest);
        if self.ring.drop_removed_records() {
            self.wake_commit_waiters();
        }
    }

    /// Returns the oldest offset from `start` on that a group, a join or a seek needs, or `end` if
    /// there is none of them.
    fn first_uncommitted(&self, start: u64, end: u64) -> u64 {
        let oldest = self
            .gating
            .min_or_floor(start, &self.commit_scan, |sequence| {
                let retains =
                    sequence.role.is_reader() || matches!(sequence.role, GatingRole::Target);
                retains.then(|| sequence.offset())
            });
        oldest.unwrap_or(end).max(start)
    }

    fn record_backlog(&self, backlog: u64) {
        let backlog = backlog.min(self.external().map_or(self.ring.capacity(), |_| u64::MAX));
        if backlog > self.counters.peak_backlog.load(Relaxed) {
            self.counters.peak_backlog.fetch_max(backlog, Relaxed);
        }
    }

    /// Removes the records that are too old now, and returns when the next one will be.
    pub(crate) fn expire_now(&self) -> Sleep {
        match self.config.max_age {
            Some(_) => self.expire(self.clock.now()),
            None => Sleep::UNTIL_WOKEN,
        }
    }

    /// Removes the records that are older than `max_age`, and returns when the next one will be.
    fn expire(&self, now: Timestamp) -> Sleep {
        let Some(max_age) = self.config.max_age else {
            return Sleep::UNTIL_WOKEN;
        };
        let end = self.ring.end();
        let start = self.ring.start(end);
        let (oldest, timestamp) = self.ring.find_time(start, now.saturating_sub(max_age));
        if oldest > start {
            self.count_expired(start, oldest);
            self.ring.advance_retention_start(oldest);
            self.ring.drop_removed_records();
            self.wake_commit_waiters();
        }
        match timestamp {
            Some(time) => Sleep::until(expiry(time, max_age)),
            None => Sleep {
                recheck: oldest < end,
                ..Sleep::UNTIL_WOKEN
            },
        }
    }

    /// Counts the records from the log's `start` to `end` as removed by age.
    fn count_expired(&self, start: u64, end: u64) {
        self.count_dropped(start);
        let counted = self.counters.counted_end.fetch_max(end, Relaxed);
        self.counters
            .expired
            .fetch_add(end.saturating_sub(counted), Relaxed);
        self.counters.expired_end.fetch_max(end, Relaxed);
    }

    /// Returns the start and the end of the log, after removing records that are too old.
    pub(crate) fn bounds(&self) -> (LogStart, u64) {
        self.expire_now();
        let end = self.ring.end();
        let offset = self.start(end);
        let expired_end = self.counters.expired_end.load(Relaxed).min(offset);
        (
            LogStart {
                offset,
                expired_end,
            },
            end,
        )
    }

    /// Returns the bounds of the log for the group whose committed offset is `sequence`.
    ///
    /// One claim that is concurrent with a join or a seek can pass a sequence that applies
    /// backpressure; see [`Ring::invalidate_limit`]. The records that it pushes out stay readable,
    /// so such a group must skip only what the log has removed.
    pub(crate) fn bounds_for(&self, sequence: &GatingSequence) -> (LogStart, u64) {
        let (mut start, end) = self.bounds();

        if sequence.capacity != UNLIMITED {
            start.offset = start
                .offset
                .min(self.ring.retention_start())
                .max(start.expired_end);
        }
        (start, end)
    }

    /// Counts the records below `start` that left the log before all groups had committed them. A
    /// group must call this before it skips to `start`.
    pub(crate) fn count_dropped(&self, start: u64) {
        let counted = self.counters.counted_end.load(Relaxed);
        if start <= counted {
            return;
        }
        // A log that is not lossy only needs to know whether there is a group.
        let floor = if self.lossy { counted } else { u64::MAX };
        let first_needed = self
            .gating
            .min_or_floor(floor, &self.commit_scan, |sequence| {
                match &sequence.role {
                    // A group that applies backpressure loses only expired records.
                    role if role.is_reader() && sequence.capacity != UNLIMITED => Some(u64::MAX),
                    role if role.is_reader() => Some(sequence.offset()),
                    _ => None,
                }
            });
        let consumed = match first_needed {
            Some(offset) if self.lossy => offset,
            Some(_) => start,
            None => self.counters.consumed_end.load(Relaxed),
        };
        let counted = self.counters.counted_end.fetch_max(start, Relaxed);
        self.counters
            .dropped
            .fetch_add(start.saturating_sub(counted.max(consumed)), Relaxed);
    }

    /// Returns the lowest committed offset of any group. If some groups are at or below `floor`, it
    /// returns the offset of any one of them instead.
    fn min_committed(&self, floor: u64) -> Option<u64> {
        self.gating
            .min_or_floor(floor, &self.commit_scan, |sequence| {
                sequence.role.is_reader().then(|| sequence.offset())
            })
    }

    fn has_groups(&self) -> bool {
        self.min_committed(u64::MAX).is_some()
    }

    /// Returns the group that a record waits for, after `obstacle` has refused it.
    pub(crate) fn gating_group(&self, obstacle: Obstacle) -> Option<GatingGroup> {
        let lacks_bytes = obstacle == Obstacle::Bytes;
        let end = self.ring.end();
        let slowest = self.gating.min(|sequence| {
            // Publishers can advance such a sequence themselves, so it ranks after all others.
            let is_copies = matches!(sequence.role, GatingRole::Copies(_));
            // A stage that has caught up with its upstream group is waiting for that group.
            let depth = match sequence.role {
                GatingRole::Committed { depth, .. } => depth,
                _ => 0,
            };
            // A record may pass the full queue of a group that filters, but no other limit.
            let limit = self.limit_of(sequence);
            let has_room = limit > end;
            let full_queue = QueueId::of_sequence(sequence).filter(|_| !has_room);
            let may_pass = full_queue.is_some();
            let has_not_refused = full_queue.is_some_and(|id| obstacle != Obstacle::Queue(id));

            let name = sequence.group.clone();
            let rank = (
                is_copies,
                has_room,
                may_pass,
                has_not_refused,
                limit,
                depth,
                name,
            );
            Some((rank, sequence.capacity, sequence.status() as u8))
                .filter(|_| sequence.capacity != UNLIMITED)
                .filter(|_| !lacks_bytes || sequence.retains_bytes())
        });
        slowest.map(|((.., name), capacity, status)| GatingGroup {
            name,
            capacity,
            status: PartitionStatus::from_index(status),
        })
    }

    /// Keeps publishers within `capacity` records of an offset while `f` runs, so that `f` can add
    /// a gating sequence of `group` at that offset or move one back to it.
    ///
    /// `target` computes the offset from the start and the end of the log. It is called twice, and
    /// its result must not decrease as they grow. `f` receives the offset, the start and the end.
    pub(crate) fn with_retained<R>(
        &self,
        group: &Arc<str>,
        capacity: u64,
        target: impl Fn(u64, u64) -> u64,
        f: impl FnOnce(u64, (u64, u64)) -> R,
    ) -> R {
        // Protecting older records too would make the log appear full to publishers.
        let (start, end) = self.bounds();
        let offset = target(start.offset, end);
        let sequence = GatingSequence::new(GatingRole::Target, group.clone(), offset, capacity);
        sequence.set_status(PartitionStatus::Pending);
        let key = self.gating.insert(&sequence);
        let mut end = self.ring.invalidate_limit();
        let mut start = self.start(end);

        let removes_early =
            self.config.max_bytes.is_some() || self.config.retention == RetentionPolicy::Unacked;
        if removes_early && self.external.is_none() {
            // Pairs with the fences in `try_remove` and `reclaim_committed`; see the module's
            // documentation.
            fence(SeqCst);
            let removing_end = self.counters.removing_end.load(Relaxed);
            if removing_end > start {
                start = start.max(removing_end.min(self.first_unremovable()));
                end = end.max(start);
            }
        }
        self.count_dropped(start);

        let result = f(target(start, end), (start, end));
        self.gating.remove(key);
        self.reclaim();
        self.wake_commit_waiters();
        result
    }

    /// Returns the oldest offset that a group protects from both the byte limit and `Unacked`
    /// retention, or `u64::MAX` if there is no such group.
    fn first_unremovable(&self) -> u64 {
        let first = self.gating.min(|sequence| {
            let is_reader = sequence.role.is_reader();
            let retains = self.config.max_bytes.is_none() || sequence.retains_bytes();
            (is_reader && retains).then(|| sequence.offset())
        });
        first.unwrap_or(u64::MAX)
    }

    /// Adds one of a group's gating sequences and returns its key. Call it inside
    /// [`with_retained`](Self::with_retained).
    pub(crate) fn add_sequence(&self, sequence: &Arc<GatingSequence>) -> usize {
        let key = self.gating.insert(sequence);
        if matches!(sequence.role, GatingRole::Copies(_)) {
            // The target sequence of a group that keeps copies is unlimited, so the cached claim
            // limit does not account for this sequence yet.
            self.ring.invalidate_limit();
        }
        key
    }

    /// Removes the gating sequences of a group. This runs no user code, so the caller must then
    /// call [`reclaim`](Self::reclaim) and wake the commit waiters.
    pub(crate) fn remove_group(&self, keys: impl Iterator<Item = usize>) {
        self.count_dropped(self.start(self.ring.end()));
        let consumed = self
            .min_committed(self.counters.consumed_end.load(Relaxed))
            .unwrap_or(0);
        self.counters.consumed_end.fetch_max(consumed, Relaxed);
        keys.for_each(|key| self.gating.remove(key));
        if self.config.retention == RetentionPolicy::Backlog && !self.has_groups() {
            // The group may have allowed more claims than the backlog does.
            self.ring.invalidate_limit();
        }
    }

    /// Makes all later appends fail, and returns the final end of the log.
    pub(crate) fn seal(&self) -> u64 {
        let end = self.ring.seal();
        self.wake_commit_waiters();
        end
    }

    pub(crate) fn stats(&self) -> PartitionStats {
        let (LogStart { offset: start, .. }, end) = self.bounds();
        self.count_dropped(start);
        let min_committed = self.min_committed(0).map(|committed| committed.min(end));
        let oldest = match min_committed {
            Some(committed) => committed,
            None if self.config.retention != RetentionPolicy::Backlog => end,
            None => self.counters.consumed_end.load(Relaxed),
        };
        let backlog = end.saturating_sub(oldest.max(start));
        self.record_backlog(backlog);
        // The backlog includes the records that are not stored, but the high watermark is no group.
        let min_committed = self.external().map_or(min_committed, |_| {
            self.gating.min(|sequence| {
                let is_group = matches!(sequence.role, GatingRole::Committed { .. });
                is_group.then(|| sequence.offset().min(end))
            })
        });
        PartitionStats {
            start,
            end,
            capacity: self.ring.capacity(),
            bytes: self.ring.bytes(),
            max_bytes: self.config.max_bytes,
            min_committed,
            backlog,
            peak_backlog: self.counters.peak_backlog.load(Relaxed),
            dropped: self.counters.dropped.load(Relaxed),
            expired: self.counters.expired.load(Relaxed),
            blocked: self.counters.blocked.load(Relaxed),
            rejected: self.counters.rejected.load(Relaxed),
        }
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::*;
    use crate::time::ManualClock;

    /// A remover has raised `removing_end`, and has then found the group that has just joined.
    #[test]
    fn earliest_target_includes_a_record_whose_removal_was_abandoned() {
        let config = LogConfig {
            capacity: 4,
            max_bytes: None,
            when_full: WhenFull::Block(Duration::ZERO),
            retention: RetentionPolicy::Unacked,
            max_age: None,
            timestamps: false,
        };
        let clock = Arc::new(ManualClock::new());
        let log = Log::new(config, SlotLayout::of::<u64>(), None, clock, None).unwrap();
        let name = Arc::from("g");
        let earliest = || log.with_retained(&name, 4, |start, _| start, |offset, _| offset);

        let role = GatingRole::Committed {
            depth: 0,
            settled: None,
        };
        let group = GatingSequence::new(role, name.clone(), 0, 4);
        log.add_sequence(&group);
        log.refresh_limit();
        assert_eq!(
            log.ring().push::<u64>(&mut Some(7_u64), 1, None, None),
            Some(0)
        );
        log.counters.removing_end.store(1, Relaxed);
        assert_eq!(earliest(), 0);

        // Without the group's protection, the removal may still be in progress.
        group.set(1);
        assert_eq!(earliest(), 1);
    }
}

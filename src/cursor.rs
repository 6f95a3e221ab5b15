//! A group's position in one partition: the locked window and its lock-free fast path.
//!
//! A healthy window in partition order has one member and at most one batch in flight, on its first
//! attempt. That state fits in the group's gating sequence, so the member can acquire and
//! acknowledge with one compare-and-swap each.
//!
//! ```text
//! word = committed:62 | busy:1 | fast:1
//!
//! fast set     The word is the state. Only the holder of the permit advances it.
//! fast clear   The window is the state. The lock holder copies `committed` to the word.
//! ```
//!
//! # Protocol
//!
//! - **Enter.** Under the lock, a member takes the cursor's only permit and sets `fast`.
//! - **Acquire.** The holder stores `batch_end` and `batch_time`, then sets `busy`.
//! - **Ack.** The holder advances `committed`, and clears `busy` when it reaches `batch_end`.
//! - **Revoke.** Every other change locks, clears both flags, and brings the window up to date.
//!   A busy word becomes a span in flight. Revoking cancels nothing and waits for no thread.
//!   [`Cursor::try_ack`] locks without revoking. It changes only a span in flight, and the window
//!   has none while `fast` is set.
//! - If the holder's compare-and-swap fails, it repeats the operation under the lock.
//!
//! An ack and a revoke modify the same word, so one of them is first. If the ack is, the seek,
//! rebalance or expiry sees the records committed. Otherwise the window decides whether the
//! delivery id is still live.
//!
//! Only the holder returns the permit, in a call that takes its [`MemberState`] by `&mut`. No other
//! member can enter until then, so a revoked word cannot reappear under a pending compare-and-swap,
//! even after a seek to the same offset.
//!
//! # Overflow policies
//!
//! A group with its own capacity does not use the fast path. If its policy blocks, a second gating
//! sequence follows the end of the window, and publishers may get that capacity ahead of it. If its
//! policy drops records, the committed offset does not limit publishers at all.
//!
//! # Upstream groups
//!
//! A stage acquires only below the committed offsets of its upstream cursors, and skips the records
//! that they withhold. It learns of those without a lock as follows:
//!
//! 1. An upstream cursor raises `withheld_end` before it commits past a withheld record.
//! 2. The stage loads the committed offset, and then `withheld_end`. The first load acquires the
//!    commit, so the second sees every withheld record below that offset.
//! 3. Only if `withheld_end` is ahead of the stage does it lock the upstream window.
//!
//! A stage may hold its own lock at that point. The groups form no cycle, so neither do the locks.
//!
//! On a durable or remote topic, the log's high watermark limits every group in the same way.
//!
//! # Closing
//!
//! During a close, a consumer may publish only while it has records in flight, and a publish takes
//! no lock. [`Cursor::begin_close`] therefore gives each consumer a [`Holding`], which every locked
//! operation updates. The consumer has acquired its records before it publishes, so it sees that
//! update or a later one without any further ordering.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use rustc_hash::FxHashSet;

use crate::ring::{AdvanceSequence, GatingRole, GatingSequence, Reader, SettledRecords, UNLIMITED};
use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use crate::sync::atomic::{AtomicU8, AtomicU64};
use crate::sync::{ArcCell, Mutex, preemption_point};
use crate::time::Timestamp;
use crate::trace;
use crate::types::policy::Overflow;
use crate::types::stats::PartitionStatus;
use crate::types::{LogStart, MemberId};
use crate::window::{
    Acquired, Available, DeliveryId, ExpiredLease, FailedAttempts, Moment, Window, WindowConfig,
};

const FAST: u64 = 1;
const BUSY: u64 = 2;
const SHIFT: u32 = GatingSequence::FLAG_BITS;

pub(crate) struct Cursor {
    sequence: Arc<GatingSequence>,
    /// The end of the batch in flight on the fast path.
    batch_end: AtomicU64,
    /// When that batch was delivered, in nanoseconds. It is stored only if the group has a lease.
    batch_time: AtomicU64,
    queue: QueueLimit,
    /// The cursors of the groups that this one runs after.
    upstream: Box<[Arc<Cursor>]>,
    /// The end of the stored records, if the topic is durable or remote.
    high_watermark: Option<Arc<GatingSequence>>,
    /// No committed record from this offset on is withheld. It is raised under the lock.
    withheld_end: AtomicU64,
    /// What each consumer has in flight. It is set when the broker begins to close.
    holdings: OnceLock<Box<[Holding]>>,
    state: Mutex<State>,
}

/// The limits of a log that concern one of its cursors.
pub(crate) struct LogLimits {
    /// How far publishers may get ahead of the committed offset.
    pub(crate) capacity: u64,
    /// The end of the stored records, if the topic is durable or remote.
    pub(crate) high_watermark: Option<Arc<GatingSequence>>,
    /// Whether the log itself removes records by age.
    pub(crate) has_max_age: bool,
}

/// Whether a member has records in flight.
struct Holding {
    member: MemberId,
    /// One of the constants below. It is written under the lock.
    state: AtomicU8,
}

impl Holding {
    const NOTHING: u8 = 0;
    const RECORDS: u8 = 1;
    /// The member is on the fast path, so the cursor's word has the answer.
    const FAST_PATH: u8 = 2;
}

/// What the upstream groups have done with the records from some offset up to the given end.
#[derive(Clone, Copy)]
pub(crate) enum UpstreamState {
    /// They have processed these records, if there are any.
    Processed(u64),
    /// They have committed these records, but at least one group has not processed them.
    Withheld(u64),
}

/// What publishers know about a group's own queue. It is updated under the lock.
enum QueueLimit {
    None,
    /// The gating sequence of [`Overflow::Block`].
    Block(Arc<GatingSequence>),
    /// With [`Overflow::DropNewest`], the group can accept no record from `end + capacity` on.
    DropNewest {
        end: AtomicU64,
        capacity: u64,
    },
}

struct State {
    window: Window,
    /// The delivery id and the member of the fast path, while `fast` is set.
    fast_path: Option<(DeliveryId, MemberId)>,
    permit_taken: bool,
    /// When the timer will next check the lease, or `Timestamp::MAX`.
    timer: Timestamp,
    /// The last result of [`Window::collected_end`]. It is updated only if `is_closing` is set.
    collected_end: Option<u64>,
    is_closing: bool,
    /// Whether [`Cursor::share_state`] may have work to do. One flag is cheaper to test.
    shares_state: bool,
}

/// One member's state for a cursor. The member must pass it to [`Cursor::leave`] before dropping
/// it.
pub(crate) struct MemberState {
    member: MemberId,
    /// The delivery id for the fast path, if this member has the permit.
    permit: Option<DeliveryId>,
    /// Whether the member's last batch was detached. The next one probably will be too, and
    /// entering the fast path for it would only add a revoke.
    pub(crate) detached: bool,
    /// The earlier attempts of the records in the member's current batch.
    pub(crate) failed: FailedAttempts,
    /// The number of lost records that the current batch reports.
    pub(crate) gap: u64,
    /// In key order, the key hashes that the member computed last.
    pub(crate) keys: Option<Box<KeyHashes>>,
    /// Whether the next acquire continues one that stopped to compute `keys`.
    pub(crate) has_new_keys: bool,
    /// The lowest record that the member has failed to read from the external log during its
    /// current acquire, or `u64::MAX`. That acquire tries no later record.
    pub(crate) unreadable: u64,
}

/// The key hashes of consecutive records.
#[derive(Default)]
pub(crate) struct KeyHashes {
    pub(crate) first_offset: u64,
    pub(crate) hashes: Vec<u64>,
    /// The message with which the key function has panicked for the record after those.
    pub(crate) failure: Option<Arc<str>>,
}

impl MemberState {
    pub(crate) fn new(member: MemberId) -> Self {
        let (failed, keys) = (Vec::new(), None);
        Self {
            member,
            permit: None,
            detached: false,
            failed,
            gap: 0,
            keys,
            has_new_keys: false,
            unreadable: u64::MAX,
        }
    }

    /// Returns the delivery id of batches on the fast path, if this member has the permit.
    #[inline(always)]
    pub(crate) fn permit(&self) -> Option<DeliveryId> {
        self.permit
    }
}

/// A batch that was acquired on the fast path.
#[derive(Clone, Copy)]
pub(crate) struct FastBatch<'a> {
    sequence: &'a GatingSequence,
    end: u64,
}

impl FastBatch<'_> {
    /// Acknowledges `offsets`, which must start at the committed offset and lie within the batch.
    /// Returns `false` if the caller must settle under the lock instead.
    #[inline(always)]
    pub(crate) fn try_ack(self, offsets: Range<u64>) -> bool {
        let old = (offsets.start << SHIFT) | FAST | BUSY;
        let new = (offsets.end << SHIFT) | if offsets.end == self.end { FAST } else { FAST | BUSY };
        preemption_point();
        // Acquire: the caller sees a waiter that registered before it read the word.
        // Release: a drain that sees the offset also sees what the handler did.
        // These pair with `GatingSequence::synchronize` and `GatingSequence::offset`.
        self.sequence.word.compare_exchange(old, new, AcqRel, Relaxed).is_ok()
    }
}

/// What the caller of a locked operation must do next.
#[must_use]
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// A gating sequence has moved, so publishers and drains may be able to continue.
    pub(crate) sequence_moved: bool,
    /// A member that found nothing to acquire should try again.
    pub(crate) wake: bool,
    /// This member let a lease expire.
    pub(crate) stalled: Option<MemberId>,
    pub(crate) expired: trace::List<ExpiredLease>,
    /// The timer must call [`Cursor::check_lease`] at this time.
    pub(crate) timer: Option<Timestamp>,
}

/// The records and the key hashes that one member can supply to the window.
struct Source<'a> {
    cursor: &'a Cursor,
    log_start: u64,
    reader: &'a mut Reader,
    keys: Option<&'a KeyHashes>,
    has_new_keys: bool,
    unreadable: u64,
}

impl Available for Source<'_> {
    fn end(&self) -> u64 {
        self.reader.end().min(self.cursor.upstream_limit())
    }

    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64> {
        // The ring of a remote topic would report a record that has not been fetched as lost.
        if self.cursor.high_watermark.as_ref().is_some_and(|limit| limit.offset() <= offset) {
            return Some(0);
        }
        // A record below the start is a copy, which had passed the upstream groups when it was
        // made.
        if !self.cursor.has_upstream() || offset < self.log_start {
            return self.reader.fetch_with_copies(offset, max);
        }
        match self.cursor.upstream_state(offset) {
            UpstreamState::Processed(_) if offset >= self.unreadable => Some(0),
            UpstreamState::Processed(end) => {
                self.reader.fetch_with_copies(offset, max.min(end - offset))
            }
            UpstreamState::Withheld(_) => None,
        }
    }

    fn truncate(&mut self, end: u64) {
        self.reader.truncate(end);
    }

    fn has_new_keys(&self) -> bool {
        self.has_new_keys
    }

    fn key_hash(&self, offset: u64) -> Option<u64> {
        let KeyHashes { first_offset, hashes, .. } = self.keys?;
        hashes.get(usize::try_from(offset.checked_sub(*first_offset)?).ok()?).copied()
    }

    fn has_passed_upstream(&self, offset: u64) -> bool {
        // A record below the start is a copy, as in `fetch`.
        if self.cursor.upstream.is_empty() || offset < self.log_start {
            return true;
        }

        matches!(self.cursor.upstream_state(offset), UpstreamState::Processed(end) if end > offset)
    }

    fn key_failure(&self, offset: u64) -> Option<Arc<str>> {
        let KeyHashes { first_offset, hashes, failure } = self.keys?;
        failure.clone().filter(|_| offset == first_offset + hashes.len() as u64)
    }
}

impl Cursor {
    /// Creates a cursor at `start`. Publishers can call `selector` to advance its gating sequences.
    pub(crate) fn new(
        group: &Arc<str>,
        config: Arc<WindowConfig>,
        start: u64,
        limits: LogLimits,
        upstream: Box<[Arc<Cursor>]>,
        selector: Option<Weak<dyn AdvanceSequence>>,
    ) -> Self {
        let LogLimits { capacity, high_watermark, has_max_age } = limits;

        let can_block_on_expired = has_max_age && capacity != UNLIMITED;
        let settled = can_block_on_expired.then(|| match &selector {
            Some(selector) => Box::new(SettledRecords::Unlisted(selector.clone())),
            None => Box::new(SettledRecords::Listed(ArcCell::default())),
        });

        let sequence = |role, capacity| GatingSequence::new(role, group.clone(), start, capacity);
        let queue = match config.overflow {
            Some(Overflow::Block(n)) => {
                QueueLimit::Block(sequence(GatingRole::Queue(selector), n as u64))
            }
            Some(Overflow::DropNewest(n)) => {
                QueueLimit::DropNewest { end: AtomicU64::new(start), capacity: n as u64 }
            }
            _ => QueueLimit::None,
        };
        let depths = upstream.iter().map(|cursor| cursor.depth() + 1);
        let role = GatingRole::Committed { depth: depths.max().unwrap_or(0), settled };
        let window = Window::new(config, start);
        let state = State {
            window,
            fast_path: None,
            permit_taken: false,
            timer: Timestamp::MAX,
            collected_end: None,
            is_closing: false,
            shares_state: can_block_on_expired,
        };
        Self {
            sequence: sequence(role, capacity),
            batch_end: AtomicU64::new(0),
            batch_time: AtomicU64::new(0),
            queue,
            upstream,
            high_watermark,
            withheld_end: AtomicU64::new(start),
            holdings: OnceLock::new(),
            state: Mutex::new(state),
        }
    }

    /// Returns the length of the longest chain of groups that this one runs after.
    pub(crate) fn depth(&self) -> usize {
        match self.sequence.role {
            GatingRole::Committed { depth, .. } => depth,
            _ => 0,
        }
    }

    /// Returns the second gating sequence of a group with a blocking overflow policy.
    pub(crate) fn queue_sequence(&self) -> Option<&Arc<GatingSequence>> {
        match &self.queue {
            QueueLimit::Block(sequence) => Some(sequence),
            _ => None,
        }
    }

    /// Returns at least the records that a drop-newest group needs if the log ends at `end`.
    ///
    /// Publishers call this, so it does not wait for the lock. If that is taken, the result is
    /// every uncommitted record that the group could have accepted.
    pub(crate) fn needed_records(&self, end: u64) -> Vec<Range<u64>> {
        match (self.state.try_lock(), &self.queue) {
            (Some(state), _) => state.window.needed_records(end),
            (None, QueueLimit::DropNewest { end, capacity }) => {
                std::iter::once(self.sequence.offset()..end.load(Relaxed) + capacity).collect()
            }
            (None, _) => Vec::new(),
        }
    }

    /// Returns the gating sequence, whose offset is the committed offset.
    pub(crate) fn sequence(&self) -> &Arc<GatingSequence> {
        &self.sequence
    }

    #[inline(always)]
    pub(crate) fn has_upstream(&self) -> bool {
        !self.upstream.is_empty() || self.high_watermark.is_some()
    }

    fn upstream_sequences(&self) -> impl Iterator<Item = &Arc<GatingSequence>> {
        self.upstream.iter().map(|cursor| &cursor.sequence).chain(&self.high_watermark)
    }

    /// Returns the lowest committed offset of the upstream groups, or `u64::MAX` without any.
    pub(crate) fn upstream_limit(&self) -> u64 {
        self.upstream_sequences().map(|sequence| sequence.offset()).min().unwrap_or(u64::MAX)
    }

    /// Replaces the status `Pending` if the record at `offset` is not available to the group yet.
    pub(crate) fn refine_status(&self, status: PartitionStatus, offset: u64) -> PartitionStatus {
        match &self.high_watermark {
            _ if status != PartitionStatus::Pending || offset < self.upstream_limit() => status,
            Some(stored) if stored.offset() <= offset => PartitionStatus::WaitingForStorage,
            _ => PartitionStatus::WaitingForUpstream,
        }
    }

    /// Returns `true` if an upstream group has not committed `offset`. Its next commit then wakes
    /// the waiter that the caller has armed; see [`GatingSequence::synchronize`].
    pub(crate) fn awaits_upstream(&self, offset: u64) -> bool {
        self.upstream_sequences().any(|sequence| sequence.synchronize() <= offset)
    }

    /// Returns what the upstream groups have done with the records from `offset` on.
    #[inline]
    pub(crate) fn upstream_state(&self, offset: u64) -> UpstreamState {
        let end = self.high_watermark.as_ref().map_or(u64::MAX, |sequence| sequence.offset());
        self.upstream_state_below(offset, end)
    }

    /// Does what [`upstream_state`](Self::upstream_state) does, with `end` as the high watermark.
    #[inline(always)]
    pub(crate) fn upstream_state_below(&self, offset: u64, mut end: u64) -> UpstreamState {
        let mut withheld_end = 0;
        for upstream in &self.upstream {
            end = end.min(upstream.sequence.offset());
            // Relaxed: the load above has acquired the commit that follows the store. Pairs with
            // `finish`.
            if end > offset && upstream.withheld_end.load(Relaxed) > offset {
                let state = upstream.state.lock();
                // A seek may have moved the group back, which also forgets withheld records.
                end = end.min(upstream.sequence.offset());
                match state.window.next_withheld(offset) {
                    Some(next) if next.start <= offset => withheld_end = withheld_end.max(next.end),
                    Some(next) => end = end.min(next.start),
                    None => {}
                }
            }
        }
        match end.min(withheld_end) {
            withheld_end if withheld_end > offset => UpstreamState::Withheld(withheld_end),
            _ => UpstreamState::Processed(end.max(offset)),
        }
    }

    /// Acquires up to `max` records on the fast path. The caller must have the permit.
    ///
    /// The result is an empty range at the next offset if nothing is published there, and `None` if
    /// the caller must use [`acquire`](Self::acquire). `now` is called only if there are records.
    #[inline(always)]
    pub(crate) fn try_acquire(
        &self,
        reader: &mut Reader,
        log_start: u64,
        max: u64,
        now: impl FnOnce() -> Option<Timestamp>,
    ) -> Option<Range<u64>> {
        let word = self.sequence.word.load(Relaxed);
        let first = word >> SHIFT;
        if word & (FAST | BUSY) != FAST || first < log_start {
            return None;
        }
        let end = first + reader.fetch(first, max)?;
        if end > first {
            // Release: a thread that sees this end also sees the earlier acks. Pairs with `batch`.
            self.batch_end.store(end, Release);
            if let Some(now) = now() {
                self.batch_time.store(now.as_nanos(), Relaxed);
            }
            preemption_point();
            // Release: a revoke that sees `busy` also sees the stores above. Pairs with `revoke`
            // and `fast_path_view`.
            self.sequence.word.compare_exchange(word, word | BUSY, Release, Relaxed).ok()?;
        }
        Some(first..end)
    }

    /// Returns a handle that acknowledges a batch that was acquired on the fast path.
    #[inline(always)]
    pub(crate) fn fast_batch(&self, batch_end: u64) -> FastBatch<'_> {
        FastBatch { sequence: &self.sequence, end: batch_end }
    }

    /// Acknowledges one record under the lock with [`Window::try_ack`]. If that succeeds, the
    /// gating sequence may have moved, and there are no other effects.
    #[inline(always)]
    pub(crate) fn try_ack(&self, id: DeliveryId, offset: u64) -> bool {
        let window = &mut self.state.lock().window;
        let is_acked = window.try_ack(id, offset);
        if is_acked && window.committed() > offset {
            self.sequence.set(offset + 1);
        }
        is_acked
    }

    /// Acquires under the lock, after skipping the records below `log_start`. Returns `None` if the
    /// member has entered the fast path instead, and should call
    /// [`try_acquire`](Self::try_acquire).
    pub(crate) fn acquire(
        &self,
        caller: &mut MemberState,
        reader: &mut Reader,
        log_start: LogStart,
        max: u64,
        moment: Moment,
    ) -> (Option<Acquired>, Effects) {
        caller.failed.clear();
        caller.gap = 0;
        let mut state = self.state.lock();
        let committed = self.revoke(&mut state);
        // A member that has just been forced off the fast path acquires under the lock once. This
        // guarantees progress when it is forced off every time.
        let had_permit = caller.permit.take().is_some();
        state.permit_taken &= !had_permit;
        if committed < log_start.offset {
            // Trimming keeps the records in flight, so overdue deliveries must end first.
            state.window.expire(moment);
            state.window.trim(log_start);
        }
        if !(had_permit || state.permit_taken || caller.detached || max == 0) {
            caller.permit = state.window.reserve_fast_path(caller.member);
        }
        let Some(id) = caller.permit else {
            let has_new_keys = std::mem::take(&mut caller.has_new_keys);
            let mut source = Source {
                cursor: self,
                log_start: log_start.offset,
                reader,
                keys: caller.keys.as_deref(),
                has_new_keys,
                unreadable: caller.unreadable,
            };
            let acquired =
                state.window.acquire(caller.member, &mut source, max, moment, &mut caller.failed);
            if let Acquired::Records { gap, .. } = acquired {
                (caller.detached, caller.gap) = (false, gap);
            }
            let mut effects = self.finish(&mut state, committed);
            // A member that finds its own lease expired is evidently not stalled.
            if effects.stalled == Some(caller.member) {
                effects.stalled = None;
                state.window.finish_stall(caller.member);
            }
            return (Some(acquired), effects);
        };
        let mut effects = self.finish(&mut state, committed);
        (state.fast_path, state.permit_taken) = (Some((id, caller.member)), true);
        self.sequence.word.fetch_or(FAST, Relaxed);
        if state.is_closing {
            self.update_holdings(&state);
        }
        // The fast path sets no timer, so one check is scheduled now for the first possible expiry.
        let deadline = state.window.deadline(moment.now);
        effects.timer = state.schedule(deadline);
        (None, effects)
    }

    /// Releases the member's permit, if it has one.
    pub(crate) fn leave(&self, caller: &mut MemberState) -> Effects {
        let mut state = self.state.lock();
        let committed = self.revoke(&mut state);
        state.permit_taken &= caller.permit.take().is_none();
        self.finish(&mut state, committed)
    }

    /// Calls [`Window::mark_collected`]. From then on, each change of [`Window::collected_end`]
    /// has the effect of a commit, because a close waits for either.
    pub(crate) fn mark_collected(&self, member: MemberId) -> Effects {
        let mut state = self.state.lock();
        let committed = self.revoke(&mut state);

        state.window.mark_collected(member);
        state.begin_close();
        self.finish(&mut state, committed)
    }

    /// Runs an operation on the up-to-date window.
    pub(crate) fn update<R>(&self, operation: impl FnOnce(&mut Window) -> R) -> (R, Effects) {
        let mut state = self.state.lock();
        let committed = self.revoke(&mut state);
        let result = operation(&mut state.window);
        (result, self.finish(&mut state, committed))
    }

    /// Notes that the caller has marked the member of [`Effects::stalled`] as stalled.
    pub(crate) fn finish_stall(&self, member: MemberId) {
        self.state.lock().window.finish_stall(member);
    }

    /// Makes [`may_have_in_flight`](Self::may_have_in_flight) recognize these members.
    pub(crate) fn begin_close(&self, consumers: &[MemberId]) {
        let new_holding = |&member| Holding { member, state: AtomicU8::new(Holding::NOTHING) };
        let holdings = consumers.iter().map(new_holding).collect();

        let mut state = self.state.lock();
        self.holdings.get_or_init(|| holdings);
        state.begin_close();
        self.update_holdings(&state);
    }

    #[cold]
    fn update_holdings(&self, state: &State) {
        let Some(holdings) = self.holdings.get() else { return };
        let holders: FxHashSet<_> = state.window.holders().collect();

        for holding in holdings {
            let new = match state.fast_path {
                Some((_, member)) if member == holding.member => Holding::FAST_PATH,
                _ if holders.contains(&holding.member) => Holding::RECORDS,
                _ => Holding::NOTHING,
            };
            holding.state.store(new, Relaxed);
        }
    }

    /// Returns `false` if `member` has no record in flight, or was not passed to
    /// [`begin_close`](Self::begin_close). This takes no lock.
    pub(crate) fn may_have_in_flight(&self, member: MemberId) -> bool {
        let mut holdings = self.holdings.get().into_iter().flatten();
        let Some(holding) = holdings.find(|holding| holding.member == member) else { return false };

        match holding.state.load(Relaxed) {
            // If `fast` is clear, a revoke has not updated the holding yet, and may find a batch.
            // Relaxed: the result matters only to the thread or the task that sets `busy`.
            Holding::FAST_PATH => self.sequence.word.load(Relaxed) & (FAST | BUSY) != FAST,
            state => state == Holding::RECORDS,
        }
    }

    /// Reads the up-to-date window without revoking the fast path.
    pub(crate) fn inspect<R>(&self, read: impl FnOnce(&Window) -> R) -> R {
        let state = self.state.lock();
        read(self.fast_path_view(&state).as_ref().unwrap_or(&state.window))
    }

    /// While the fast path is in use, returns the window that a revoke would produce.
    fn fast_path_view(&self, state: &State) -> Option<Window> {
        let fast_path = state.fast_path?;
        // Acquire: a busy word makes the batch visible. Pairs with `try_acquire`.
        let batch = self.batch(self.sequence.word.load(Acquire));
        // The holder may have moved on, so that `batch` mixes two batches. Loading the word again
        // drops the records that it has acknowledged since.
        let committed = self.sequence.offset();
        let mut window = state.window.clone();
        self.resume(&mut window, fast_path, committed..batch.end.max(committed));
        Some(window)
    }

    /// Expires overdue deliveries, or schedules the next check. Only the timer calls this.
    ///
    /// If the fast path is idle, this revokes it and schedules nothing, so that an idle group runs
    /// no timer. The member's next acquire enters the fast path again.
    pub(crate) fn check_lease(&self, moment: Moment) -> Effects {
        let mut state = self.state.lock();
        if moment.now < state.timer {
            return Effects::default();
        }
        state.timer = Timestamp::MAX;
        let deadline = self.fast_path_view(&state).map(|window| window.next_deadline());
        if let Some(deadline) = deadline.filter(|&time| moment.now < time && time < Timestamp::MAX)
        {
            return Effects { timer: state.schedule(deadline), ..Effects::default() };
        }
        let committed = self.revoke(&mut state);
        state.window.expire(moment);
        self.finish(&mut state, committed)
    }

    /// Makes the window the state, and returns the committed offset.
    fn revoke(&self, state: &mut State) -> u64 {
        if let Some(fast_path) = state.fast_path.take() {
            // Acquire: a busy word makes the batch visible. Pairs with `try_acquire`.
            let word = self.sequence.word.fetch_and(!(FAST | BUSY), Acquire);
            self.resume(&mut state.window, fast_path, self.batch(word));
        }
        state.window.committed()
    }

    /// Returns the offsets in flight on the fast path, which start at the committed offset.
    fn batch(&self, word: u64) -> Range<u64> {
        let committed = word >> SHIFT;
        // Acquire: if this is the end of a later batch, `fast_path_view` then sees the acks that
        // preceded it. Pairs with `try_acquire`.
        committed..if word & BUSY == 0 { committed } else { self.batch_end.load(Acquire) }
    }

    fn resume(&self, window: &mut Window, (id, member): (DeliveryId, MemberId), batch: Range<u64>) {
        let since = Timestamp::from_nanos(self.batch_time.load(Relaxed));
        window.resume_from_fast_path(id, member, batch, since);
    }

    /// Updates what publishers and a close know about the window, apart from its offsets. Returns
    /// `true` if a close must check again.
    #[cold]
    fn share_state(&self, state: &mut State) -> bool {
        if let Some(SettledRecords::Listed(list)) = self.sequence.settled() {
            let settled = || state.window.settled_behind_waiting();
            if !list.read(|listed| listed.iter().cloned().eq(settled())) {
                list.update(|_| (settled().collect(), ()));
            }
        }

        if !state.is_closing {
            return false;
        }
        self.update_holdings(state);
        state.update_collected_end()
    }

    /// Copies the window's offsets to the gating sequences, and collects the effects.
    #[inline(always)]
    fn finish(&self, state: &mut State, previous: u64) -> Effects {
        let window = &state.window;
        let mut sequence_moved = window.committed() != previous;
        if sequence_moved {
            if window.withheld_end() > self.withheld_end.load(Relaxed) {
                // The next line releases this store. Pairs with `upstream_state`.
                self.withheld_end.store(window.withheld_end(), Relaxed);
            }
            self.sequence.set(window.committed());
        }
        self.sequence.set_status(window.status());
        match &self.queue {
            QueueLimit::None => {}
            QueueLimit::Block(sequence) => {
                let offset = if window.is_sealed() { UNLIMITED } else { window.queue_start() };
                if offset != sequence.offset() {
                    sequence.set(offset);
                    sequence_moved = true;
                }
                sequence.set_status(self.refine_status(window.status(), window.committed()));
            }
            QueueLimit::DropNewest { end, .. } => end.store(window.accepted_end(), Relaxed),
        }
        if state.shares_state {
            sequence_moved |= self.share_state(state);
        }
        let notifications = state.window.take_notifications();
        Effects {
            sequence_moved,
            wake: notifications.wake,
            stalled: notifications.stalled,
            expired: notifications.expired,
            timer: state.schedule(state.window.next_deadline()),
        }
    }
}

impl State {
    fn begin_close(&mut self) {
        self.is_closing = true;
        self.shares_state = true;
    }

    /// Returns `true` if `collected_end` has changed.
    #[cold]
    fn update_collected_end(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.collected_end, self.window.collected_end());
        self.collected_end != previous
    }

    /// Returns `time` if the timer is not already set to fire by then.
    fn schedule(&mut self, time: Timestamp) -> Option<Timestamp> {
        (time < self.timer).then(|| {
            self.timer = time;
            time
        })
    }
}

//! The reference model: one topic, with a queue and a table of records for each group partition.
//!
//! It is deliberately naive. It has no pages, spans, alarms or fast path, never forgets a record,
//! and finds everything by scanning. Each publish offers its record to every group's queue at once,
//! where the broker applies overflow policies lazily. It uses only the library's plain public data
//! types.

mod ending;
mod exclusion;
mod halts;
mod inherited;
mod redrives;
mod retries;
mod storage;
mod timers;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::ops::Range;

use ringlog::config::{Assignor, RetentionPolicy};
use ringlog::stats::{Counters, PartitionStatus};
use ringlog::{DeliveryOrder, StartAt};

use super::scenario::{Driver, Fault, GroupSpec, MemberSpec, Policy, TopicSpec};
use redrives::Redriven;
use retries::Turn;
pub(super) use timers::LingerEnd;
use timers::Timer;

/// Something that has happened to a group. The tests check that their scenarios reach these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    Delivered(Driver),
    Redelivered,
    DeadLettered,
    LeaseExpired(Driver),
    /// Two members had records of one partition in flight.
    SharedPartition,
    WaitedForKey,
    /// A member ran several async handlers at once.
    Overlapped,
    /// An async member ended, because the topic was sealed or the group was deleted.
    Ended,
    /// The overflow policy made a publish fail, or dropped a record.
    Overflowed,
    GapReported,
    /// A gap was reported again, because its record had not been acknowledged.
    GapRepeated,
    /// A record was delivered or settled after the ring had lapped it three times.
    Lapped,
    /// A record was overwritten after it had entered the window.
    OverwrittenInWindow,
    /// A record that had failed was overwritten before its retry.
    LostAfterFailure,
    ExpiredByAge,
    Sought,
    /// A delayed record was published when it became due.
    Due,
    /// A delayed record was published after it had waited for capacity.
    DueWhileFull,
    /// A member read a priority level while records of an earlier level were waiting.
    LevelOvertaken,
    /// A wildcard subscription created the group.
    MatchedPattern,
    Filtered,
    /// The filter of some stage rejected a record.
    FilteredInStage,
    /// A publisher applied the filter, because it had reached the group's limit.
    CheckedByPublisher,
    /// A member of some stage received a record.
    DeliveredToStage(Driver),
    /// Some stage skipped a record that an upstream group had not processed.
    Withheld,
    /// Some stage was deleted with its upstream group.
    DeletedWithUpstream,
    /// A consumer of some stage ended, although the stage had unacknowledged records.
    CutOff,
    /// A publisher that had waited for capacity was woken, and published its record.
    PublisherWoken,
    /// A publisher that had waited for capacity was woken, and failed.
    PublisherFailed(Refusal),
    /// A pull consumer that had waited for a record was woken, and received it.
    ConsumerWoken,
    /// A publisher found the ring full of records that were not stored yet.
    WaitedForStorage,
    /// A delivered record was no longer in memory.
    ReadFromDisk,
    RemovedFromDisk,
    /// After a restart, the group resumed between the start and the end of a log.
    Resumed,
    DeadLetterRestored,
    /// A new record was delivered although `max_in_flight` earlier ones were unsettled.
    PassedRetries,
    /// A new record followed the records of its key to the retry queue.
    FollowedKey,
    /// A record of the retry queue was delivered after the log had removed it.
    DeliveredCopy,
    /// The lease of such a delivery expired.
    CopyLeaseExpired,
    /// A record that the log had removed became too old in the retry queue.
    CopyExpiredByAge,
    /// A record that the log had removed became a dead letter.
    CopyDeadLettered,
    CopyKeptBySeek,
    CopySkippedBySeek,
    /// Some stage received a record that the log had removed.
    DeliveredCopyToStage,
    /// A record that the log had removed was delivered after the close.
    DeliveredCopyAfterClose,
    /// A new record had to wait, because the retry queue had `max_waiting` records.
    RetryQueueFull,
    /// The broker restarted while records were in the retry queue.
    RestartedWithRetries,
    /// A restart did not repeat the settled records above one that waited for a retry.
    PassedSettled,
    /// A record that had failed before a restart was delivered with its attempts.
    DeliveredInherited,
    /// The same happened in some stage.
    DeliveredInheritedToStage,
    /// A record that had been postponed before a restart was delivered.
    DeliveredPostponed,
    /// A record whose last lease had expired before a restart became a dead letter.
    InheritedExhausted,
    /// An inherited record had to wait, because the retry queue had `max_waiting` records.
    InheritedWhileFull,
    /// A record from before a restart was delivered after the filter had seen it again.
    Rechecked,
    /// A new record was delivered although `max_in_flight` records were in flight or behind those.
    PassedSlowKey,
    /// A new record had to wait, because records behind a slow key had used up `max_waiting`.
    SlowKeyAtLimit,
    /// A record of the retry queue was due, and another record was delivered first.
    RetryGaveWay,
    /// A record of the retry queue was delivered before a lower one that was due too.
    RetriesRotated,
    /// A member received a redriven record.
    Redriven(Driver),
    RedriveAcked,
    /// A redriven record became a dead letter again.
    RedriveFailed,
    RedriveRetried,
    RedriveLeaseExpired,
    /// A redriven record was delivered, although the ring no longer had it.
    RedrivenWithoutLog,
    /// The record of a dead letter from before a restart was delivered.
    RedrivenAfterRestart,
    /// A redriven record was delivered, although the retry queue had `max_waiting` records.
    RedrivenAtLimit,
    /// A redriven record was delivered while a later one waited in place for a retry.
    RedrivenDuringBackoff,
    /// A group with a filter received a redriven record.
    RedrivenPastFilter,
    RedrivenToStage,
    /// A redrive was refused, because another group runs after its group.
    RedriveBeforeStage,
    /// A redriven record had to wait for an earlier one that was not in the retry queue.
    RedriveWaitedForEarlier,
    RedriveWaitedForKey,
    /// A new record followed a redriven record of its key to the retry queue.
    FollowedRedrive,
    /// A redriven record was settled after its dead letter had been deleted or evicted.
    RedriveOutlivedDeadLetter,
    RedriveCancelledBySeek,
    RedriveCancelledByRestart,
    /// The broker closed while a record was redriven.
    ClosedWithRedrive,
    /// A redrive named a dead letter that was being redriven.
    RedriveRepeated,
    RedriveNotFound,
    RedriveNotSettled,
    /// A redrive failed, because the broker was closed or the group was deleted.
    RedriveClosed,
    DeadLetterDeleted,
    /// `retry_now` ended a backoff.
    RetriedNow,
    DeadLetteredNow,
    /// `dead_letter_now` gave a redriven record a new dead letter.
    RedriveEndedNow,
    /// `dead_letter_now` settled a record from before a restart that no member had admitted.
    InheritedDeadLetteredNow,
    /// The topic ended while the group had unsettled records.
    FinishedWithBacklog,
    /// The topic ended while a record was redriven.
    FinishedWithRedrive,
    /// A redriven record was delivered after the end, when its partition had no other records left.
    OnlyRedrivenAfterEnd,
    /// A delayed record was due after the end, and was not published.
    DueAfterEnd,
    /// A redrive failed, because the topic had ended.
    RedriveAfterEnd,
    /// A member of some group received a record after the end.
    DeliveredAfterEnd(Driver),
    /// A member that had joined after the end received a record.
    DeliveredToLateMember,
    /// A group that had been created after the end received a record.
    DeliveredToLateGroup,
    /// A member of some group ended because the topic had.
    ReachedEnd(Driver),
    /// The same happened although one of its partitions had halted.
    EndedAtHalt(Driver),
    /// The same happened to a stage that waited for a halted group.
    StageEndedAtHalt,
    /// A consumer of some group was told `Closed`, or ended without an error.
    ToldClosed(Driver),
    ToldHalted(Driver),
    /// That halt was in an upstream group.
    ToldHaltedUpstream(Driver),
    ToldIncomplete(Driver),
    /// A consumer was told of a halt while its topic was open.
    HaltedWhileOpen(Driver),
    /// A consumer of an open broker ended while it had receipts.
    EndedWithReceipts,
    /// A consumer that had been told of a halt received a record.
    ReceivedAfterRepair,
    /// A call rejected several records at once.
    RejectedSeveral,
    /// Such a record was delivered alone, although its attempts were unlimited.
    RetriedAloneAfterRejection,
    /// The broker restarted after the topic had ended.
    RestartedAfterEnd,
    Halted,
    /// A record above the halted one failed too, and the halt stayed.
    FailedAboveHalt,
    /// A record below the halted one failed too, and the halt moved down to it.
    FailedBelowHalt,
    /// The stats were compared after a record above the halted one had failed with another error.
    HaltKeptItsError,
    AckedAboveHalt,
    /// A push member released the rest of its records, because they were above a halt.
    InterruptedByHalt,
    HaltEndedByRetry,
    HaltEndedByDeadLetter,
    HaltEndedBySeek,
    RestartedDuringHalt,
    /// A publisher that was allowed to wait failed at once, because of a halt.
    RefusedBehindHalt,
    /// The same happened to a publisher that was already waiting.
    WokenByHalt,
    /// A member of some group received a batch that had lingered.
    Lingered(Driver, LingerEnd),
    Ticked(Driver),
    /// A tick was due directly after another, and records went first.
    RecordsBeforeTick,
    /// A member asked so late that it had missed a whole period.
    TickMissed,
    TickSkippedInPause,
    TickSkippedAtHalt,
    TickSkippedAfterEnd,
    /// A tick fell due after a close or a deletion.
    TickSkippedAfterClose,
    TickFailed(Driver),
    TickRepairedByRetry,
    TickRepairedBySeek,
}

/// The reason why an operation on the topic or a group fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Refusal {
    Full,
    Empty,
    Closed,
    Halted,
    /// A consumer has ended, and this many records of its partitions remain.
    Incomplete(u64),
    NoPartition,
    Invalid,
    OutOfRange,
}

/// The reason why a settle fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unsettled {
    Fenced,
    NotInFlight,
    /// The record is settled and the group has also taken records back, so both errors apply.
    Either,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Settlement {
    Ack,
    /// A failure and the kind that its dead letter would have.
    Fail(Fault, &'static str),
    Release,
    Extend(u64),
}

#[derive(Clone, Copy)]
pub(super) struct BatchSize {
    pub(super) max: usize,
    /// The size that the broker has chosen, or zero if it is not known.
    pub(super) actual: usize,
}

#[derive(Clone)]
pub(super) struct Model {
    pub(super) spec: TopicSpec,
    pub(super) now: u64,
    pub(super) closed: bool,
    /// Whether the topic has ended.
    pub(super) finished: bool,
    pub(super) logs: Vec<Log>,
    /// All groups, including the deleted ones.
    pub(super) groups: Vec<Group>,
    pub(super) deliveries: Vec<Delivery>,
}

#[derive(Clone, Default)]
pub(super) struct Log {
    /// Every record that was ever published. Those from `start` on are retained.
    pub(super) records: Vec<Stored>,
    pub(super) start: u64,
    /// The end of the last record that was removed by age.
    expired_end: u64,
    /// The highest offset that all groups had committed when one of them was deleted.
    consumed_end: u64,
    /// The bounds of the `dropped` stat, which may or may not count a record in flight.
    pub(super) min_dropped: u64,
    pub(super) max_dropped: u64,
    pub(super) expired: u64,
    pub(super) rejected: u64,
    pub(super) blocked: u64,
    /// On a durable topic, the end of the records that are on the disk.
    pub(super) stored_end: u64,
    /// On a durable topic, the end of the records that are only on the disk.
    evicted_end: u64,
    /// On a durable topic, the ring may have dropped the records below this offset, because they were
    /// stored and finished.
    pub(super) finished_end: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub(super) payload: usize,
    pub(super) time: u64,
    pub(super) key: Option<u8>,
}

#[derive(Clone)]
pub(super) struct Group {
    pub(super) spec: GroupSpec,
    pub(super) events: HashSet<Event>,
    pub(super) partitions: Vec<Progress>,
    pub(super) members: Vec<Member>,
    pub(super) paused: bool,
    pub(super) deleted: bool,
    pub(super) dead_letters: VecDeque<DeadLetter>,
    next_dead_letter: u64,
    pub(super) evicted: u64,
    /// The owner of each partition once the broker is closed, or a member has reached the end of
    /// the topic. It changes only if that owner leaves.
    final_owners: Option<Vec<Option<usize>>>,
    /// Whether it was created after the end of the topic.
    is_late: bool,
}

#[derive(Clone)]
pub(super) struct Member {
    pub(super) id: usize,
    pub(super) spec: MemberSpec,
    pub(super) stalled: bool,
    /// Whether it has reached the end of the topic in partition order.
    has_finished: bool,
    /// The end that a consumer has been told, unless it has received records since.
    pub(super) told: Option<Refusal>,
    /// The partitions that it had when its group was deleted.
    last_partitions: Option<Vec<usize>>,
    joined_at: u64,
    /// By partition.
    timers: BTreeMap<usize, Timer>,
    /// The time by which a consumer in partition order must ask for records.
    pub(super) poll_deadline: u64,
    /// Whether a seek has happened during a push handler's call, so that the deadline applies.
    pub(super) outlasts_seek: bool,
    /// The index, among the member's partitions, of the one that it tries first.
    turn: usize,
    /// With priorities, the virtual time at which the member's last batch began.
    virtual_time: u64,
    /// With priorities, the virtual time at which the last batch of each level ends.
    level_ends: [u64; 3],
    /// The partitions that a push member had before the current advance, if that has changed them
    /// and the member has not received since.
    pub(super) former_partitions: Option<Vec<usize>>,
    /// Whether the model no longer knows the member's virtual times.
    pub(super) has_unknown_levels: bool,
    /// Whether it joined after the end of the topic.
    is_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct DeadLetter {
    /// This stands for the id. No other dead letter of the group ever has the same number.
    pub(super) number: u64,
    pub(super) partition: usize,
    pub(super) offset: u64,
    pub(super) attempts: u32,
    pub(super) kind: &'static str,
    pub(super) failed_at: u64,
    /// Whether the record was still retained or borrowed, so that its payload must be present.
    pub(super) needs_payload: bool,
    /// Whether it is from before a restart.
    pub(super) is_restored: bool,
    /// This is `false` for a restored dead letter, and for those that replace it.
    pub(super) is_evictable: bool,
}

/// A group's unsettled records in one partition. Any other record is settled.
#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) start: u64,
    pub(super) end: u64,
    /// The records that have not entered the window. An overflow policy limits their number.
    queue: VecDeque<u64>,
    /// The records that have been admitted, including those of the retry queue.
    window: BTreeMap<u64, Entry>,
    /// The highest gating offset since the last seek.
    passed: u64,
    /// The records below this offset are settled, or have waited in the retry queue.
    pub(super) window_start: u64,
    redriven: BTreeMap<u64, Redriven>,
    /// For each key that has a redriven record, the record whose turn it is.
    key_turns: BTreeMap<u8, u64>,
    pub(super) counters: Counters,
    /// The lost records that no delivery has reported as a gap.
    unreported: Vec<u64>,
    /// The gaps that deliveries have reported, and that no ack has ended.
    reported: Vec<ReportedGap>,
    /// The records that were settled before an earlier one, or just after its loss. If that one is
    /// overwritten, the broker commits both only when it next uses the group.
    settled_early: HashSet<u64>,
    /// The end of the last delivery from the retry queue.
    next_retry: u64,
    /// Whether the last delivery came from the retry queue.
    was_retry_last: bool,
    /// With a filter, the queued records from this offset on are not checked yet.
    checked_end: u64,
    /// If the group keeps copies, the end of the log when a publisher last checked its records.
    copied_end: u64,
    /// The records that the group has settled without processing them. Later stages skip them.
    withheld: BTreeSet<u64>,
    /// The queued records that were waiting or had failed before a restart.
    inherited: BTreeMap<u64, Entry>,
    /// If the group has resumed above settled records, the end of that checkpoint.
    resumed_end: u64,
    /// The queued records below this offset were admitted before a restart, and are never dropped.
    exempt_end: u64,
    /// The records from before a restart that the filter sees again just before their delivery.
    to_recheck: BTreeSet<u64>,
    /// The fault that has caused the latest halt, and the kind of its error.
    halt_cause: Option<(Fault, &'static str)>,
    /// Whether a record above the latest halt has failed with another error.
    has_other_error: bool,
    /// The fault of a tick that has halted the group before its next new record.
    failed_tick: Option<Fault>,
    /// Where that tick has halted the partition. A filter can move the halt on from there.
    failed_tick_offset: u64,
    /// The end of the records that a call has rejected together. A failed one below it goes alone.
    rejected_end: u64,
}

#[derive(Clone)]
struct ReportedGap {
    lost: Vec<u64>,
    /// The offset and the delivery of the record that has reported it last.
    carrier: (u64, usize),
}

#[derive(Clone, Copy, Default)]
struct Entry {
    state: State,
    failures: u32,
    /// Whether the record has been postponed, and has not failed since.
    is_postponed: bool,
    /// This stays set while the record is in flight again.
    is_in_retry_queue: bool,
    has_copy: bool,
    /// Whether the record has not been delivered since it was inherited.
    is_inherited: bool,
    /// Whether the record is exhausted because the log has overwritten it.
    is_lost: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum State {
    #[default]
    Ready,
    Backoff {
        due: u64,
    },
    InFlight {
        delivery: usize,
    },
    /// The last lease has expired or the record is lost, and the next member that asks builds the
    /// dead letter.
    Exhausted,
}

/// A batch, or the receipt that it has become. A tick has no offsets.
#[derive(Clone, Default)]
pub(super) struct Delivery {
    pub(super) group: usize,
    pub(super) member: usize,
    pub(super) partition: usize,
    pub(super) offsets: Range<u64>,
    pub(super) gap: u64,
    pub(super) since: u64,
    pub(super) deadline: u64,
    pub(super) attempts: Vec<u32>,
    pub(super) is_borrowed: bool,
    /// In partition order, the lowest offset that a call on this delivery has nacked.
    pub(super) first_nack: Option<u64>,
    /// The offsets that calls on this delivery have settled.
    settled: Vec<u64>,
    /// The offsets that `Consumer::ack_through` has acknowledged.
    covered: Vec<u64>,
    /// Whether a call on this delivery has settled its last record in flight.
    is_finished: bool,
}

impl Log {
    /// Returns the first record that the capacity applies to.
    pub(super) fn memory_start(&self) -> u64 {
        // The ring of a durable topic keeps the records that have left the disk.
        if self.stored_end > 0 {
            return self.evicted_end;
        }
        self.start
    }

    pub(super) fn end(&self) -> u64 {
        self.records.len() as u64
    }
}

impl Progress {
    fn unsettled(&self) -> impl Iterator<Item = u64> {
        self.window.keys().chain(&self.queue).copied()
    }

    /// Returns the records that wait for a delivery or a redelivery.
    pub(super) fn waiting(&self) -> impl Iterator<Item = u64> {
        let entered = self.window.iter().filter(|(_, entry)| entry.is_waiting());
        entered
            .map(|(offset, _)| offset)
            .chain(&self.queue)
            .copied()
    }

    /// Returns whether a record that has been admitted or redriven waits for a delivery.
    fn has_redelivery(&self) -> bool {
        self.entries().any(|(_, entry)| entry.is_waiting())
    }

    pub(super) fn unacked(&self) -> u64 {
        (self.window.len() + self.queue.len()) as u64
    }

    /// Returns the next record to be admitted, published or not.
    fn next_new(&self) -> u64 {
        self.queue.front().copied().unwrap_or(self.end)
    }

    pub(super) fn committed(&self) -> u64 {
        self.unsettled().next().unwrap_or(self.end)
    }

    /// Returns the admitted records, and then the redriven ones.
    fn entries(&self) -> impl Iterator<Item = (u64, &Entry)> {
        let redriven = self.redriven.iter().map(|(at, record)| (at, &record.entry));
        let entries = self.window.iter().chain(redriven);

        entries.map(|(&offset, entry)| (offset, entry))
    }

    /// Returns whether a record that the log has lost is waiting for its dead letter.
    pub(super) fn has_lost_failure(&self) -> bool {
        self.window.values().any(|entry| entry.is_lost)
    }

    /// Returns the `in_flight` stat, which leaves out the redriven records.
    pub(super) fn in_flight_len(&self) -> usize {
        let in_flight = self.in_flight().into_iter();

        in_flight.filter(|&(at, _)| !self.is_redriven(at)).count()
    }

    /// Returns the offset and the delivery of each record in flight, in order.
    pub(super) fn in_flight(&self) -> Vec<(u64, usize)> {
        let describe = |(offset, entry): (u64, &Entry)| match entry.state {
            State::InFlight { delivery } => Some((offset, delivery)),
            _ => None,
        };
        let mut in_flight = Vec::from_iter(self.entries().filter_map(describe));
        in_flight.sort_unstable();
        in_flight
    }

    fn entry(&mut self, offset: u64) -> &mut Entry {
        let redriven = self.redriven.get_mut(&offset);
        let entry = redriven.map(|redriven| &mut redriven.entry);

        entry
            .or(self.window.get_mut(&offset))
            .expect("the record is in the window")
    }

    /// Notes that a record is about to be settled.
    fn note_settled(&mut self, offset: u64) {
        if offset > self.committed() || !self.unreported.is_empty() {
            self.settled_early.insert(offset);
        }
    }

    /// Moves a record to the window, if it is the first in the queue.
    fn admit(&mut self, offset: u64) {
        if self.queue.front() == Some(&offset) {
            self.queue.pop_front();
            let entry = self.inherited.remove(&offset).unwrap_or_default();
            self.window.insert(offset, entry);
        }
    }

    fn release(&mut self, select: impl Fn(u64, usize) -> bool) {
        for (offset, delivery) in self.in_flight() {
            if select(offset, delivery) {
                self.entry(offset).release();
            }
        }
    }

    fn remove(&mut self, offset: u64) {
        self.inherited.remove(&offset);
        if self.window.remove(&offset).is_none() {
            self.queue.remove(
                self.queue
                    .binary_search(&offset)
                    .expect("the record is queued"),
            );
        }
    }

    /// Removes a record that the group will never receive.
    fn lose(&mut self, offset: u64) {
        self.remove(offset);
        self.unreported.push(offset);
    }

    /// Removes the reported gaps below `first` whose records are no longer in flight, and returns
    /// their lost records.
    fn take_returned_gaps(&mut self, first: u64) -> Vec<u64> {
        let in_flight = self.in_flight();
        let is_taken = |gap: &ReportedGap| {
            !in_flight.contains(&gap.carrier) && gap.lost.iter().all(|&offset| offset < first)
        };

        let (taken, kept): (Vec<_>, _) = self.reported.drain(..).partition(is_taken);
        self.reported = kept;
        taken.into_iter().flat_map(|gap| gap.lost).collect()
    }

    /// Restarts at `target`, and returns the number of unsettled records that this passes.
    fn restart(&mut self, target: u64) -> u64 {
        let passed = self.unsettled().filter(|&offset| offset < target).count() as u64;
        self.counters.replayed += (self.end - target) - (self.unacked() - passed);
        let Self {
            start,
            end,
            counters,
            ..
        } = *self;
        let withheld = self.withheld.range(..target).copied().collect();
        let queue = (target..end).collect();
        *self = Self {
            start,
            end,
            counters,
            queue,
            withheld,
            window_start: target,
            checked_end: target,
            ..Self::default()
        };
        passed
    }
}

impl GroupSpec {
    /// Returns the setting that makes the group invalid on this topic, if there is one.
    pub(super) fn problem(&self, topic: &TopicSpec) -> Option<&'static str> {
        Some(match self.policy {
            _ if self.order == DeliveryOrder::Key && !topic.has_keys => "key order without keys",
            _ if self.retries_in_place() && self.max_waiting.is_some() => {
                "a retry queue in a group that retries in place"
            }
            Some(Policy::DropNewest) if self.after != 0 => "a drop-newest stage",
            Some(_) if self.after != 0 && self.has_filter() && topic.drop_oldest => {
                "a stage that keeps copies on a drop-oldest topic"
            }
            Some(_) if self.capacity == 0 => "zero capacity",
            Some(_) if self.capacity as u64 >= topic.capacity => "excessive capacity",
            Some(Policy::Block) if topic.drop_oldest => "blocking a drop-oldest topic",
            Some(Policy::DropNewest) if self.start != StartAt::Latest => "a start in the past",
            _ if self.keeps_copies() && self.custom_copy => "a custom payload copy",
            _ => return None,
        })
    }

    pub(super) fn drops(&self) -> bool {
        matches!(self.policy, Some(Policy::DropOldest | Policy::DropNewest))
    }
}

impl Group {
    /// Returns the members that can be given a partition.
    pub(super) fn readers(&self, partition: usize) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(move |m| m.spec.fixed_partition.is_none_or(|p| p == partition))
    }

    /// Returns whether a member may acquire records from a partition, if the group is not paused.
    fn reads(&self, id: usize, partition: usize) -> bool {
        match self.spec.order {
            DeliveryOrder::Partition => self.owner(partition) == Some(id),
            _ => self.readers(partition).any(|member| member.id == id),
        }
    }

    fn owner(&self, partition: usize) -> Option<usize> {
        match &self.final_owners {
            Some(owners) if !self.deleted => owners[partition],
            _ => self.planned_owner(partition),
        }
    }

    /// Makes each partition stay with its owner until that one leaves.
    fn fix_owners(&mut self) {
        self.final_owners = Some((0..self.partitions.len()).map(|p| self.owner(p)).collect());
    }

    /// If the owners are fixed, assigns the partitions whose owner is not a member.
    fn fill_vacancies(&mut self) {
        let Some(mut owners) = self.final_owners.take() else {
            return;
        };

        for (partition, owner) in owners.iter_mut().enumerate() {
            if self.members.iter().all(|member| Some(member.id) != *owner) {
                *owner = self.planned_owner(partition);
            }
        }
        self.final_owners = Some(owners);
    }

    fn remove_member(&mut self, id: usize) {
        self.members.retain(|member| member.id != id);
        self.fill_vacancies();
    }

    fn planned_owner(&self, partition: usize) -> Option<usize> {
        let unfinished = || self.members.iter().filter(|m| !m.has_finished);
        let fixed = |p| unfinished().find(|m| m.spec.fixed_partition == Some(p));
        let dynamic = Vec::from_iter(unfinished().filter(|m| m.spec.fixed_partition.is_none()));
        let free: Vec<_> = (0..self.partitions.len())
            .filter(|&p| fixed(p).is_none())
            .collect();
        // The first candidate is the regular owner. The others stand in while it is stalled.
        let mut candidates = dynamic.clone();
        match free.iter().position(|&p| p == partition) {
            None => candidates.insert(0, fixed(partition)?),
            Some(_) if dynamic.is_empty() => return None,
            Some(index) => candidates.rotate_left(match self.spec.assignor {
                Assignor::Range => index * dynamic.len().min(free.len()) / free.len(),
                _ => index % dynamic.len(),
            }),
        }
        Some(
            candidates
                .iter()
                .find(|member| !member.stalled)
                .unwrap_or(&candidates[0])
                .id,
        )
    }

    pub(super) fn partitions_of(&self, member: usize) -> Vec<usize> {
        (0..self.partitions.len())
            .filter(|&p| self.reads(member, p))
            .collect()
    }

    /// Returns the partitions that decide what a consumer is told at its end.
    fn last_partitions_of(&self, id: usize) -> Vec<usize> {
        let member = self.members.iter().find(|member| member.id == id);
        let last = member.and_then(|member| member.last_partitions.clone());

        last.unwrap_or_else(|| self.partitions_of(id))
    }

    pub(super) fn renew_poll_deadline(&mut self, id: usize, now: u64) {
        let deadline = self.spec.lease.map_or(u64::MAX, |lease| now + lease);
        let member = self.member(id);
        member.poll_deadline = member.poll_deadline.max(deadline);
    }

    pub(super) fn member(&mut self, id: usize) -> &mut Member {
        self.members
            .iter_mut()
            .find(|member| member.id == id)
            .expect("the member has joined")
    }
}

impl Model {
    pub(super) fn new(spec: TopicSpec) -> Self {
        let logs = (0..spec.partitions).map(|_| Log::default()).collect();
        Self {
            spec,
            now: 0,
            closed: false,
            finished: false,
            logs,
            groups: Vec::new(),
            deliveries: Vec::new(),
        }
    }

    /// Returns the partition and the offset of a payload, if it has been published.
    pub(super) fn position_of(&self, payload: usize) -> Option<(usize, u64)> {
        self.logs.iter().enumerate().find_map(|(partition, log)| {
            let offset = log
                .records
                .iter()
                .rposition(|record| record.payload == payload)?;
            Some((partition, offset as u64))
        })
    }

    /// Returns what a group's oldest unsettled record is waiting for, and its failed attempts.
    pub(super) fn status(&self, index: usize, partition: usize) -> (PartitionStatus, u32) {
        let group = &self.groups[index];
        let progress = &group.partitions[partition];
        let offset = progress.committed();
        let oldest = progress.describe(offset);
        let has_member = group
            .members
            .iter()
            .any(|member| group.reads(member.id, partition));

        let status = match oldest.state {
            _ if progress.has_reached_halt() => PartitionStatus::Halted,
            _ if progress.unacked() == 0 => PartitionStatus::CaughtUp,
            State::InFlight { .. } => PartitionStatus::InFlight,
            _ if group.paused => PartitionStatus::Paused,
            _ if group.deleted || !has_member => PartitionStatus::NoMember,
            _ if self.waits_for_retry(index, partition, offset) => PartitionStatus::RetryScheduled,
            _ if self.waits_for_redriven_retry(index, partition, offset) => {
                PartitionStatus::RetryScheduled
            }
            _ if offset >= self.upstream_limit(index, partition) => {
                PartitionStatus::WaitingForUpstream
            }
            _ => PartitionStatus::Pending,
        };
        (status, oldest.failures)
    }

    fn live_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| !group.deleted)
    }

    fn live_indices(&self) -> Vec<usize> {
        (0..self.groups.len())
            .filter(|&group| !self.groups[group].deleted)
            .collect()
    }

    /// Drops queued records until a group's queue is within its capacity.
    fn apply_overflow(&mut self, group: usize, partition: usize) {
        let end = self.visible_end(group, partition);
        let Group {
            spec,
            partitions,
            events,
            ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];
        if !spec.drops() {
            return;
        }

        let exempt = progress.queued_below(progress.exempt_end);
        while progress.queued_below(end) > exempt + spec.capacity {
            let is_oldest = spec.policy == Some(Policy::DropOldest);
            progress.lose(progress.queue[exempt + if is_oldest { 0 } else { spec.capacity }]);
            progress.counters.dropped += 1;
            events.insert(Event::Overflowed);
        }
    }

    /// Returns the lowest gating offset, if the topic has a group.
    pub(super) fn min_committed(&self, partition: usize) -> Option<u64> {
        self.live_groups()
            .map(|group| group.partitions[partition].gating_offset())
            .min()
    }

    /// Returns the number of retained records that are kept for a present or a future group.
    pub(super) fn backlog(&self, partition: usize) -> u64 {
        let log = &self.logs[partition];
        let keeps_backlog =
            self.spec.retention == RetentionPolicy::Backlog && !self.spec.is_durable;
        let without_groups = if keeps_backlog {
            log.consumed_end
        } else {
            log.end()
        };
        log.end()
            - self
                .min_committed(partition)
                .unwrap_or(without_groups)
                .max(log.start)
    }

    /// Returns each capacity that is used up and so makes a publish fail, with its group.
    pub(super) fn full_capacities(&self, partition: usize) -> Vec<(Option<usize>, u64)> {
        let TopicSpec {
            capacity,
            drop_oldest,
            ..
        } = self.spec;
        if self.spec.is_durable {
            return self.full_durable_capacities(partition);
        }
        if drop_oldest || self.live_groups().next().is_none() {
            let is_full = !drop_oldest && self.backlog(partition) == capacity;
            return Vec::from_iter(is_full.then_some((None, capacity)));
        }
        let mut full = Vec::new();
        for (
            index,
            Group {
                spec,
                partitions,
                deleted,
                ..
            },
        ) in self.groups.iter().enumerate()
        {
            let (progress, start) = (&partitions[partition], self.logs[partition].start);
            if *deleted || spec.drops() {
                continue;
            }
            if progress.end - progress.gating_offset().max(start) == capacity {
                full.push((Some(index), capacity));
            }
            if spec.policy == Some(Policy::Block) && progress.queue.len() >= spec.capacity {
                full.push((Some(index), spec.capacity as u64));
            }
        }
        full
    }

    /// Returns the number of records that fit before one of the capacities is used up.
    pub(super) fn remaining_capacity(&self, partition: usize) -> u64 {
        let log = &self.logs[partition];
        if self.is_sealed() {
            return 0;
        }

        let mut used = 0;
        if self.spec.is_durable {
            used = log.end() - log.stored_end;
        } else if !self.spec.drop_oldest && self.live_groups().next().is_none() {
            used = self.backlog(partition);
        }
        let mut remaining = self.spec.capacity - used;

        for Group {
            spec, partitions, ..
        } in self.live_groups()
        {
            let progress = &partitions[partition];

            if !self.spec.is_durable && !self.spec.drop_oldest && !spec.drops() {
                let used = progress.end - progress.gating_offset().max(log.start);
                remaining = remaining.min(self.spec.capacity - used);
            }
            if spec.policy == Some(Policy::Block) {
                let room = spec.capacity.saturating_sub(progress.queue.len());
                remaining = remaining.min(room as u64);
            }
        }
        remaining
    }

    /// Does what a publish does that may not wait.
    pub(super) fn publish(&mut self, partition: usize, record: Stored) -> Result<u64, Refusal> {
        let result = self.append(partition, record);
        if result == Err(Refusal::Full) {
            self.logs[partition].rejected += 1;
        }
        result
    }

    /// Returns whether another attempt to append a record would certainly not find the log full.
    pub(super) fn has_room(&self, partition: usize, record: Stored) -> bool {
        if self.is_publish_ambiguous(partition) {
            return self.is_sealed();
        }
        self.clone().append(partition, record) != Err(Refusal::Full)
    }

    /// Fails if the topic refuses records even when it has room.
    pub(super) fn check_accepts_records(&self) -> Result<(), Refusal> {
        if self.closed || self.finished {
            return Err(Refusal::Closed);
        }
        Ok(())
    }

    /// Makes one attempt to append a record.
    pub(super) fn append(&mut self, partition: usize, record: Stored) -> Result<u64, Refusal> {
        if partition >= self.spec.partitions {
            return Err(Refusal::NoPartition);
        }
        self.check_accepts_records()?;

        self.check_records_as_publisher(partition);
        let full = self.full_capacities(partition);
        if !full.is_empty() {
            for (group, _) in full.into_iter().filter(|full| full.1 < self.spec.capacity) {
                self.groups[group.expect("a group's capacity")]
                    .events
                    .insert(Event::Overflowed);
            }
            if self.is_full_of_unstored(partition) {
                self.note(Event::WaitedForStorage);
            }
            return Err(Refusal::Full);
        }
        let offset = self.logs[partition].end();
        if offset - self.logs[partition].memory_start() == self.spec.capacity {
            self.remove_oldest(partition);
        }
        self.logs[partition].records.push(record);
        for group in self.live_indices() {
            self.groups[group].partitions[partition]
                .queue
                .push_back(offset);
            self.groups[group].partitions[partition].end += 1;
            self.apply_overflow(group, partition);
        }
        self.apply_retention();
        Ok(offset)
    }

    /// Returns the groups that keep publishers from removing the oldest record. `None` stands for a
    /// future group, or for the disk.
    pub(super) fn retainers(&self, partition: usize) -> Vec<Option<usize>> {
        if self.spec.is_durable {
            let log = &self.logs[partition];
            return Vec::from_iter((log.stored_end <= log.memory_start()).then_some(None));
        }

        let start = self.logs[partition].start;
        let retains = |&index: &usize| {
            let Group {
                spec,
                partitions,
                deleted,
                ..
            } = &self.groups[index];
            !deleted && !spec.drops() && partitions[partition].gating_offset() <= start
        };
        match self.live_groups().next() {
            _ if self.spec.drop_oldest => Vec::new(),
            Some(_) => (0..self.groups.len()).filter(retains).map(Some).collect(),
            None if self.backlog(partition) == self.logs[partition].end() - start => vec![None],
            None => Vec::new(),
        }
    }

    fn remove_oldest(&mut self, partition: usize) {
        if self.spec.is_durable {
            self.logs[partition].evicted_end += 1;
            return;
        }

        let Log {
            start: offset,
            consumed_end,
            ..
        } = self.logs[partition];
        let is_waiting = |group: &Group| {
            let progress = &group.partitions[partition];
            let is_first = progress.waiting().next() == Some(offset);
            !group.spec.drops() && is_first && !progress.has_copy(offset)
        };
        // The broker commits these records only when it next uses the group.
        let is_late = |group: &Group| {
            let is_early = group.partitions[partition].settled_early.contains(&offset);
            group.spec.drops() || (self.spec.drop_oldest && is_early)
        };
        let (surely, possibly) = match self.min_committed(partition) {
            Some(committed) => (
                self.live_groups().any(is_waiting),
                committed <= offset || self.live_groups().any(is_late),
            ),
            None => (offset >= consumed_end, offset >= consumed_end),
        };
        let log = &mut self.logs[partition];
        log.min_dropped += u64::from(surely);
        log.max_dropped += u64::from(possibly);
        log.start += 1;
    }

    /// Removes the records that the topic no longer keeps, and makes the groups skip them.
    fn apply_retention(&mut self) {
        for partition in 0..self.spec.partitions {
            let log = &mut self.logs[partition];
            let is_old = |record: &Stored| {
                self.spec
                    .max_age
                    .is_some_and(|age| self.now - record.time > age)
            };
            while log.records.get(log.start as usize).is_some_and(is_old) {
                log.start += 1;
                log.expired += 1;
                log.expired_end = log.start;
            }
            for group in self.groups.iter_mut().filter(|group| !group.deleted) {
                let (progress, policy) = (&mut group.partitions[partition], group.spec.policy);
                // A group keeps its copies of overwritten records until they are too old. On a
                // durable topic it reads from the disk instead.
                let keeps_copies = group.spec.keeps_copies() && !self.spec.is_durable;
                let is_kept = |at| keeps_copies || progress.has_copy(at);
                let is_expired =
                    |at| at < log.expired_end || (is_kept(at) && is_old(&log.records[at as usize]));
                let is_lost = |&at: &u64| is_expired(at) || (at < log.start && !is_kept(at));
                let lost = progress.waiting().take_while(is_lost);
                for (offset, is_expired) in Vec::from_iter(lost.map(|at| (at, is_expired(at)))) {
                    let has_failed = progress.window.get(&offset).is_some_and(|e| e.failures > 0);
                    if has_failed && !is_expired {
                        // The record may have entered the retry queue in this very step.
                        progress.advance_window_start();

                        let entry = progress.entry(offset);
                        entry.state = State::Exhausted;
                        entry.is_lost = true;
                        group.events.insert(Event::LostAfterFailure);
                        continue;
                    }

                    if is_expired {
                        let is_only_copy = progress.has_copy(offset) && offset >= log.expired_end;
                        group
                            .events
                            .extend(is_only_copy.then_some(Event::CopyExpiredByAge));
                        progress.counters.expired += 1;
                        group.events.insert(Event::ExpiredByAge);
                    } else if policy == Some(Policy::DropOldest) {
                        progress.counters.dropped += 1;
                        group.events.insert(Event::OverwrittenInWindow);
                    } else {
                        progress.counters.skipped += 1;
                    }
                    progress.lose(offset);
                }
                progress.passed = progress.gating_offset();
            }
            // An upstream group's commit can make the queue of a stage overflow.
            for group in self.live_indices() {
                self.apply_overflow(group, partition);
                self.update_positions(group, partition);
            }
            if self.spec.drops_acked_payloads() {
                let committed = self
                    .min_committed(partition)
                    .unwrap_or(self.logs[partition].end());
                while self.logs[partition].start < committed {
                    self.remove_oldest(partition);
                }
            }
            if self.spec.is_durable && self.spec.retention == RetentionPolicy::Unacked {
                let committed = self.min_committed(partition).unwrap_or(u64::MAX);
                let log = &mut self.logs[partition];
                log.finished_end = log.finished_end.max(committed.min(log.stored_end));
            }
        }
    }

    fn resolve(&self, partition: usize, target: StartAt) -> u64 {
        let log = &self.logs[partition];
        let offset = match target {
            StartAt::Earliest => 0,
            StartAt::Latest => log.end(),
            StartAt::Offset(offset) => offset,
            StartAt::LastN(count) => log.end().saturating_sub(count),
            StartAt::Time(time) => {
                // A publisher that has waited stores a record that is older than earlier ones.
                let is_earlier = |record: &&Stored| record.time * 1_000_000 < time.as_nanos();
                let retained = log.records[log.start as usize..].iter();
                log.start + retained.take_while(is_earlier).count() as u64
            }
            _ => unreachable!("scenarios do not use {target:?}"),
        };
        offset.clamp(log.start, log.end())
    }

    pub(super) fn create_group(&mut self, spec: GroupSpec) -> Result<(), Refusal> {
        if spec.problem(&self.spec).is_some() || !self.has_valid_upstream(spec) {
            return Err(Refusal::Invalid);
        }
        if self.closed {
            return Err(Refusal::Closed);
        }
        let progress = |partition: usize| {
            let (start, end) = (
                self.resolve(partition, spec.start),
                self.logs[partition].end(),
            );
            let (queue, withheld) = ((start..end).collect(), (0..start).collect());
            let mut progress = Progress {
                start,
                end,
                queue,
                withheld,
                ..Progress::default()
            };

            // The records from a requested offset to the start of the log count as lost.
            if let StartAt::Offset(wanted) = spec.start {
                progress.start = wanted.min(start);
                progress.unreported.extend(progress.start..start);

                let lost = start - progress.start;
                match spec.policy {
                    Some(Policy::DropOldest) => progress.counters.dropped = lost,
                    _ => progress.counters.skipped = lost,
                }
            }
            progress
        };
        let group = Group {
            spec,
            events: HashSet::new(),
            partitions: (0..self.spec.partitions).map(progress).collect(),
            members: Vec::new(),
            paused: false,
            deleted: false,
            dead_letters: VecDeque::new(),
            next_dead_letter: 0,
            evicted: 0,
            final_owners: None,
            is_late: self.finished,
        };
        self.groups.push(group);

        let index = self.groups.len() - 1;
        for partition in 0..self.spec.partitions {
            self.apply_overflow(index, partition);
            self.update_positions(index, partition);
        }
        Ok(())
    }

    pub(super) fn delete_group(&mut self, group: usize) {
        if self.groups[group].deleted {
            return;
        }
        for stage in self.live_indices() {
            if self.groups[stage]
                .spec
                .upstream()
                .any(|upstream| upstream == group)
            {
                self.delete_group(stage);
                self.note(Event::DeletedWithUpstream);
            }
        }

        // The deliveries end first. A retry that has a copy then no longer needs its slot.
        for progress in &mut self.groups[group].partitions {
            progress.redriven.clear();

            let entries = progress.window.values_mut();
            for entry in entries.filter(|e| !matches!(e.state, State::Exhausted | halts::HALTED)) {
                entry.state = State::Ready;
            }
        }

        let is_last = self.groups.iter().filter(|group| !group.deleted).count() == 1;
        for partition in (0..self.spec.partitions).filter(|_| is_last) {
            let committed = self.min_committed(partition).expect("this group exists");
            let log = &mut self.logs[partition];
            log.consumed_end = log.consumed_end.max(committed);
        }

        let group = &mut self.groups[group];
        for index in 0..group.members.len() {
            let partitions = group.partitions_of(group.members[index].id);
            group.members[index].last_partitions = Some(partitions);
        }
        group.deleted = true;
        group.members.retain(|member| !member.spec.driver.is_push());
        self.apply_retention();
    }

    pub(super) fn join(
        &mut self,
        group: usize,
        id: usize,
        spec: MemberSpec,
    ) -> Result<(), Refusal> {
        let group = &mut self.groups[group];
        let fixed = spec.fixed_partition;
        let is_taken = fixed.is_some()
            && group
                .members
                .iter()
                .any(|m| m.spec.fixed_partition == fixed);
        let prefetch = spec.prefetch.filter(|_| spec.driver.is_push()).unwrap_or(1);
        let exceeds_capacity = group.spec.policy.is_some()
            && (group.spec.capacity + prefetch) as u64 > self.spec.capacity;
        let is_too_large = prefetch > group.spec.max_in_flight.min(self.spec.capacity as usize);
        let would_use_lease =
            prefetch > 1 && group.spec.lease.is_some() && spec.driver != Driver::PushBatches;
        let has_valid_timers = spec.has_valid_timers(&group.spec, &self.spec);
        if exceeds_capacity || is_too_large || would_use_lease || !has_valid_timers {
            Err(Refusal::Invalid)
        } else if self.closed {
            Err(Refusal::Closed)
        } else if fixed.is_some_and(|partition| partition >= self.spec.partitions) {
            Err(Refusal::NoPartition)
        } else if group.deleted {
            Err(Refusal::Closed)
        } else if is_taken && group.spec.order == DeliveryOrder::Partition {
            Err(Refusal::Invalid)
        } else {
            group.members.push(Member {
                id,
                spec,
                stalled: false,
                poll_deadline: 0,
                outlasts_seek: false,
                turn: 0,
                virtual_time: 0,
                level_ends: [0; 3],
                former_partitions: None,
                has_unknown_levels: false,
                has_finished: false,
                told: None,
                last_partitions: None,
                joined_at: self.now,
                timers: BTreeMap::new(),
                is_late: self.finished,
            });
            group.fill_vacancies();

            // The deadline of a member that was alone starts now too.
            let first = if group.members.len() == 2 {
                0
            } else {
                group.members.len() - 1
            };
            for id in Vec::from_iter(group.members[first..].iter().map(|member| member.id)) {
                group.renew_poll_deadline(id, self.now);
            }
            Ok(())
        }
    }

    pub(super) fn leave(&mut self, group: usize, id: usize) {
        let group = &mut self.groups[group];
        group.remove_member(id);
        for progress in &mut group.partitions {
            progress.release(|_, delivery| self.deliveries[delivery].member == id);
        }
        self.apply_retention();
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        for group in &mut self.groups {
            let has_redrive = group.partitions.iter().any(|p| !p.redriven.is_empty());
            group
                .events
                .extend(has_redrive.then_some(Event::ClosedWithRedrive));

            group.fix_owners();
            while let Some(push) = group.members.iter().find(|m| m.spec.driver.is_push()) {
                group.remove_member(push.id);
            }
        }
    }

    fn check_movable(&self, group: usize, partition: usize) -> Result<(), Refusal> {
        match &self.groups[group] {
            _ if partition >= self.spec.partitions => Err(Refusal::NoPartition),
            group if group.spec.keeps_copies() => Err(Refusal::Invalid),
            group if group.deleted => Err(Refusal::Closed),
            _ => Ok(()),
        }
    }

    /// Gives each running push handler one more lease, because a seek has ended its delivery.
    fn start_handler_deadlines(&mut self, index: usize) {
        let group = &mut self.groups[index];

        for delivery in self
            .deliveries
            .iter()
            .filter(|d| d.group == index && d.is_borrowed)
        {
            let member = group.member(delivery.member);
            if member.spec.driver.is_push() {
                member.outlasts_seek = true;
                group.renew_poll_deadline(delivery.member, self.now);
            }
        }
    }

    pub(super) fn seek(
        &mut self,
        group: usize,
        partition: usize,
        to: StartAt,
    ) -> Result<u64, Refusal> {
        self.check_movable(group, partition)?;
        let target = self.resolve(partition, to);
        if self.groups[group].partitions[partition].would_skip_record_before_halt(target) {
            return Err(Refusal::Invalid);
        }
        let kept = self.take_kept_retries(group, partition, to, target);

        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];
        let skipped = Vec::from_iter(progress.unsettled().filter(|&at| at < target));
        let skips_copy = skipped.iter().any(|&at| progress.has_copy(at));
        events.insert(Event::Sought);
        events.extend(skips_copy.then_some(Event::CopySkippedBySeek));
        events.extend((!kept.is_empty()).then_some(Event::CopyKeptBySeek));
        events.extend((!progress.redriven.is_empty()).then_some(Event::RedriveCancelledBySeek));
        events.extend(progress.halted_offset().map(|_| Event::HaltEndedBySeek));
        events.extend(progress.failed_tick.map(|_| Event::TickRepairedBySeek));

        progress.withheld.extend(skipped);
        progress.counters.skipped += progress.restart(target);
        progress.window = kept;
        progress.passed = target;

        self.start_handler_deadlines(group);
        self.apply_retention();
        Ok(target)
    }

    pub(super) fn commit(
        &mut self,
        group: usize,
        partition: usize,
        expected: u64,
        new: u64,
    ) -> Result<bool, Refusal> {
        if self.groups[group].spec.after != 0 {
            return Err(Refusal::Invalid);
        }
        self.check_movable(group, partition)?;
        let (log, progress) = (
            &self.logs[partition],
            &mut self.groups[group].partitions[partition],
        );
        if progress.committed() != expected {
            return Ok(false);
        }
        if new < log.start || new > log.end() {
            return Err(Refusal::OutOfRange);
        }
        progress.counters.acked += progress.restart(new);
        self.start_handler_deadlines(group);
        self.apply_retention();
        Ok(true)
    }

    /// Returns the next batch of a consumer, taking its partitions in turn.
    pub(super) fn try_recv(
        &mut self,
        group: usize,
        member: usize,
        size: BatchSize,
    ) -> Result<usize, Refusal> {
        self.groups[group].member(member).stalled = false;
        self.groups[group].renew_poll_deadline(member, self.now);
        self.forget_moved_timers(group, member);
        let levels = self.levels_in_order(group, member);
        let partitions = levels.unwrap_or_else(|| self.groups[group].partitions_of(member));
        if self.spec.weights.is_some() {
            self.groups[group].member(member).turn = 0;
        }
        for _ in &partitions {
            let turn = &mut self.groups[group].member(member).turn;
            let index = if *turn < partitions.len() { *turn } else { 0 };
            *turn = index + 1;
            if let Some(delivery) = self.acquire(group, member, partitions[index], size) {
                return Ok(delivery);
            }
        }

        let end = self.end_consumer(group, member).ok_or(Refusal::Empty)?;
        self.tell(group, member, end);
        Err(end)
    }

    /// With priorities, returns a member's levels in the order in which it must try them.
    pub(super) fn levels_in_order(&mut self, group: usize, member: usize) -> Option<Vec<usize>> {
        self.spec.weights?;
        let mut levels = self.groups[group].partitions_of(member);
        let Member {
            virtual_time,
            level_ends,
            ..
        } = *self.groups[group].member(member);
        levels.sort_by_key(|&level| level_ends[level].max(virtual_time));
        Some(levels)
    }

    /// With priorities, advances a member's virtual time for a batch of `len` records.
    fn charge_level(&mut self, group: usize, member: usize, level: usize, len: u64) {
        let Some(weights) = self.spec.weights else {
            return;
        };
        let group = &mut self.groups[group];
        if group.partitions_of(member).len() == 1 {
            return;
        }
        let Member {
            virtual_time,
            level_ends,
            ..
        } = group.member(member);
        *virtual_time = level_ends[level].max(*virtual_time);
        let record_time = weights.iter().product::<u32>() / weights[level];
        level_ends[level] = *virtual_time + len * u64::from(record_time);
        let overtakes = group.partitions[..level]
            .iter()
            .any(|p| p.waiting().next().is_some());
        group
            .events
            .extend(overtakes.then_some(Event::LevelOvertaken));
    }

    /// Returns how many records a push member acquires at once.
    pub(super) fn prefetch(&mut self, group: usize, member: usize) -> usize {
        let group = &mut self.groups[group];
        let GroupSpec {
            order,
            policy,
            lease,
            ..
        } = group.spec;
        let MemberSpec {
            driver, prefetch, ..
        } = group.member(member).spec;
        if lease.is_some() && driver != Driver::PushBatches {
            return 1;
        }
        prefetch.unwrap_or(match driver {
            Driver::PushBatches if order != DeliveryOrder::Partition => 256,
            Driver::PushBatches => usize::MAX,
            _ if group.spec.has_filter() => 1,
            _ if order != DeliveryOrder::Partition || policy.is_some() => 1,
            Driver::PushRecords if group.partitions_of(member).len() > 1 => 8,
            _ => usize::MAX,
        })
    }

    /// Returns the offset at which a push member's prefetch ends, if it starts at `first` in the
    /// ring. The loop that calls a handler for each record reads one page at a time.
    pub(super) fn prefetch_end(&mut self, group: usize, member: usize, first: u64) -> u64 {
        if self.groups[group].member(member).spec.driver == Driver::PushBatches {
            return u64::MAX;
        }

        let max_page_len = if self.spec.single_producer { 1024 } else { 256 };
        let page_len = self.spec.capacity.next_power_of_two().min(max_page_len);

        (first + 1).next_multiple_of(page_len)
    }

    /// Returns whether a prefetched record has become too old for a handler.
    pub(super) fn is_too_old(&self, partition: usize, offset: u64) -> bool {
        let age = self.now - self.logs[partition].records[offset as usize].time;
        self.spec.max_age.is_some_and(|max_age| age > max_age)
    }

    /// Returns whether a member may start on more records of a partition.
    pub(super) fn may_deliver(&self, group: usize, member: usize, partition: usize) -> bool {
        let group = &self.groups[group];
        !group.deleted && !group.paused && group.reads(member, partition)
    }

    /// Returns whether another member has records of a partition in flight.
    fn is_shared(&self, group: usize, member: usize, partition: usize) -> bool {
        let in_flight = self.groups[group].partitions[partition].in_flight();
        in_flight
            .iter()
            .any(|&(_, delivery)| self.deliveries[delivery].member != member)
    }

    /// Does what a receive does before it delivers, but checks only the records below `end`.
    /// Returns the offsets of the batch, if there is one.
    pub(super) fn prepare(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        size: BatchSize,
        end: u64,
    ) -> Option<Vec<u64>> {
        if self.groups[group].reads(member, partition) {
            if size.actual == 0 || !self.may_put_off_checks(group, member, partition) {
                self.check_records_as_member(group, partition, end);
            }
            self.clone_retries(group, partition);
        }
        let (spec, progress) = (
            self.groups[group].spec,
            &self.groups[group].partitions[partition],
        );
        let is_handing_over =
            spec.order == DeliveryOrder::Partition && self.is_shared(group, member, partition);
        if is_handing_over || !self.may_deliver(group, member, partition) {
            return None;
        }

        let exhausted = progress
            .entries()
            .filter(|(_, entry)| entry.state == State::Exhausted);
        for offset in BTreeSet::from_iter(exhausted.map(|(offset, _)| offset)) {
            if self.has_ended(group, partition) {
                break;
            }

            let entry = self.groups[group].partitions[partition].describe(offset);
            let kind = if entry.is_lost {
                "Lost"
            } else {
                "LeaseExpired"
            };
            self.dead_letter(group, partition, offset, kind, false);
            self.apply_retention();
        }

        while !self.has_ended(group, partition) {
            let batch = self.groups[group].partitions[partition]
                .turns()
                .iter()
                .map(|&turn| self.choose_batch(group, partition, size, turn))
                .find(|batch| !batch.is_empty());

            let Some(batch) = batch else {
                // The records that wait for their keys have made room in the queue.
                let checked_end = self.groups[group].partitions[partition].checked_end;
                self.check_records_as_member(group, partition, end);
                if self.groups[group].partitions[partition].checked_end == checked_end {
                    return None;
                }
                continue;
            };
            if !self.is_withheld(group, partition, batch[0]) {
                return Some(batch);
            }
            self.withhold_from(group, partition, batch[0]);
        }
        None
    }

    /// Returns whether a group has settled all records of a sealed partition, including the
    /// redriven ones.
    fn has_ended(&self, group: usize, partition: usize) -> bool {
        let progress = &self.groups[group].partitions[partition];

        self.is_sealed() && progress.unacked() == 0 && progress.redriven.is_empty()
    }

    /// Puts the records of a batch in flight, and returns the index of that delivery.
    fn deliver(&mut self, group: usize, member: usize, partition: usize, batch: Vec<u64>) -> usize {
        let (spec, is_shared) = (
            self.groups[group].spec,
            self.is_shared(group, member, partition),
        );
        let offsets = batch[0]..batch[batch.len() - 1] + 1;
        self.charge_level(group, member, partition, offsets.end - offsets.start);
        let (delivery, driver) = (
            self.deliveries.len(),
            self.groups[group].member(member).spec.driver,
        );
        if spec.after != 0 {
            self.note(Event::DeliveredToStage(driver));
        }
        let is_redriven = self.groups[group].partitions[partition].is_redriven(offsets.start);
        if is_redriven {
            self.groups[group].events.insert(Event::Redriven(driver));
            self.note_redriven(group, partition, offsets.start);
        }
        self.note_limits_and_turns(group, partition, offsets.start);
        self.note_delivery_after_end(group, member);
        if self.groups[group].member(member).told.take() == Some(Refusal::Halted) {
            self.note(Event::ReceivedAfterRepair);
        }

        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];
        let first_queued = progress.queue.front().copied();
        let is_new = first_queued == Some(offsets.start);
        let has_passed_retries = is_new && progress.window.len() >= spec.max_in_flight;
        events.extend(has_passed_retries.then_some(Event::PassedRetries));

        let is_rechecked = progress.to_recheck.remove(&offsets.start);
        events.extend(is_rechecked.then_some(Event::Rechecked));

        let first = progress.describe(offsets.start);
        let attempts = Vec::from_iter(batch.into_iter().map(|offset| {
            progress.admit(offset);
            progress.entry(offset).is_inherited = false;
            progress.entry(offset).state = State::InFlight { delivery };
            progress.entry(offset).failures + 1
        }));
        progress.was_retry_last = first.is_in_retry_queue;
        if first.is_in_retry_queue {
            progress.next_retry = offsets.end;
        }

        // A dropped record counts only once the records that were queued before it have entered the
        // window. Otherwise a drop-newest group that stays behind would never report a gap.
        let limit = first_queued.unwrap_or(u64::MAX).max(offsets.start);
        let (lost, later): (Vec<_>, _) = progress.unreported.iter().partition(|&&at| at < limit);
        let mut reported = progress.take_returned_gaps(offsets.start);
        events.extend((!reported.is_empty()).then_some(Event::GapRepeated));
        if lost.iter().all(|&offset| offset < offsets.start) {
            reported.extend(lost);
            progress.unreported = later;
        }

        let gap = reported.len() as u64;
        if gap > 0 {
            progress.reported.push(ReportedGap {
                lost: reported,
                carrier: (offsets.start, delivery),
            });
        }
        events.insert(Event::Delivered(driver));
        let is_evicted = offsets.start < self.logs[partition].evicted_end && !is_redriven;
        events.extend(is_evicted.then_some(Event::ReadFromDisk));
        events.extend((attempts[0] > 1).then_some(Event::Redelivered));
        let is_singled_out = offsets.start < progress.rejected_end && spec.max_attempts.is_none();
        events.extend(is_singled_out.then_some(Event::RetriedAloneAfterRejection));
        events.extend(is_shared.then_some(Event::SharedPartition));
        events.extend((gap > 0).then_some(Event::GapReported));
        if first.has_copy && offsets.start < self.logs[partition].start {
            events.insert(Event::DeliveredCopy);
            events.extend(self.closed.then_some(Event::DeliveredCopyAfterClose));
            if spec.after != 0 {
                self.note(Event::DeliveredCopyToStage);
            }
        }
        if first.is_inherited && first.is_postponed {
            self.groups[group].events.insert(Event::DeliveredPostponed);
        }
        if first.is_inherited && first.failures > 0 {
            self.groups[group].events.insert(Event::DeliveredInherited);
            if spec.after != 0 {
                self.note(Event::DeliveredInheritedToStage);
            }
        }
        self.update_positions(group, partition);
        self.deliveries.push(Delivery {
            group,
            member,
            partition,
            offsets,
            gap,
            since: self.now,
            deadline: 0,
            attempts,
            is_borrowed: true,
            first_nack: None,
            settled: Vec::new(),
            covered: Vec::new(),
            is_finished: false,
        });
        self.extend(
            delivery,
            spec.lease.map_or(u64::MAX, |lease| self.now + lease),
        );
        delivery
    }

    /// Returns the lowest consecutive records that may be delivered, or one withheld record. The
    /// records before them that must wait for their keys enter the window.
    fn choose_batch(
        &mut self,
        group: usize,
        partition: usize,
        size: BatchSize,
        turn: Turn,
    ) -> Vec<u64> {
        let end = self.visible_end(group, partition);
        let spec = self.groups[group].spec;
        let may_retry = turn != Turn::Others && self.room_in_flight(group, partition) > 0;

        if may_retry
            && turn == Turn::Retry
            && let Some(offset) = self.next_retry(group, partition)
        {
            let progress = &self.groups[group].partitions[partition];
            let has_copy = progress.has_copy(offset) || progress.is_redriven(offset);
            return Vec::from_iter((offset < end || has_copy).then_some(offset));
        }

        let mut offsets = Vec::from_iter(self.groups[group].partitions[partition].unsettled());

        // Only the due records of the retry queue can go before a redriven one.
        let redriven = self.next_redriven(group, partition, 0);
        if let Some(redriven) = redriven.filter(|_| may_retry) {
            offsets.retain(|&offset| offset < redriven);
            offsets.push(redriven);
        }

        let (mut batch, mut busy_keys) = (Vec::new(), Vec::new());
        let mut new_in_batch = 0;
        for offset in offsets {
            let progress = &self.groups[group].partitions[partition];
            if progress.is_redriven(offset) {
                return vec![offset];
            }

            let is_new = !progress.window.contains_key(&offset);
            let entry = progress.describe(offset);

            // An inherited record is admitted first, and is then chosen like any other that waits.
            if progress.inherited.contains_key(&offset) {
                if batch.is_empty() && self.admit_inherited(group, partition) {
                    return self.choose_batch(group, partition, size, turn);
                }
                break;
            }

            let starts_batch = progress.to_recheck.contains(&offset);
            if starts_batch && !batch.is_empty() {
                break;
            }
            if is_new && (offset >= end || new_in_batch >= self.room(group, partition)) {
                break;
            }

            // A redriven record does not hold up the records that are already in the window.
            let key = self.ordering_key(group, partition, offset);
            let is_held = self.groups[group].partitions[partition].is_held_by_redrive(key)
                && (is_new || entry.is_in_retry_queue);
            let is_key_busy = is_held || key.is_some_and(|key| busy_keys.contains(&key));
            busy_keys.extend(key.filter(|key| !busy_keys.contains(key)));
            let events = &mut self.groups[group].events;
            events.extend(is_key_busy.then_some(Event::WaitedForKey));

            let may_go = may_retry || !entry.is_in_retry_queue;
            let is_eligible = entry.is_due(self.now) && may_go && !is_key_busy;
            let holds_back_later = spec.retries_in_place() && entry.is_waiting();
            if holds_back_later && !is_eligible {
                break;
            }

            let rejected_end = self.groups[group].partitions[partition].rejected_end;
            let may_be_blamed = spec.max_attempts.is_some() || offset < rejected_end;
            let is_alone = entry.is_in_retry_queue || (entry.failures > 0 && may_be_blamed);
            if batch
                .last()
                .is_some_and(|last| last + 1 != offset || !is_eligible || is_alone)
            {
                break;
            }

            // An upstream group can have been moved back since the record was admitted.
            if is_eligible && offset >= end && !entry.has_copy {
                break;
            }
            if self.is_withheld(group, partition, offset) && (is_eligible || is_new) {
                batch.extend(batch.is_empty().then_some(offset));
                break;
            }
            if !is_eligible {
                if is_new {
                    self.admit_behind_key(group, partition, offset);
                    self.clone_retries(group, partition);

                    // That can have moved the window's start past a redriven record.
                    if may_retry && self.next_redriven(group, partition, 0).is_some() {
                        return self.choose_batch(group, partition, size, turn);
                    }
                }
                continue;
            }

            batch.push(offset);
            new_in_batch += usize::from(is_new);
            if is_alone
                || batch.len() >= size.max
                || self.ends_batch(group, partition, &batch, size)
            {
                break;
            }
        }
        batch
    }

    /// Returns whether a batch ends because of where its records are stored.
    fn ends_batch(&self, group: usize, partition: usize, batch: &[u64], size: BatchSize) -> bool {
        let log = &self.logs[partition];

        // The broker is free to end a batch early in key order, which hashes keys in chunks, and
        // among the records that are not in the ring.
        let may_be_on_disk = batch[0] < log.memory_start().max(log.finished_end);
        let may_end = self.groups[group].spec.order == DeliveryOrder::Key || may_be_on_disk;

        may_end && batch.len() == size.actual
    }

    /// Moves a delivery's deadline to at least `deadline`. In partition order, all records in
    /// flight share the latest deadline (B-8).
    fn extend(&mut self, id: usize, deadline: u64) {
        let Delivery {
            group, partition, ..
        } = self.deliveries[id];
        let Group {
            spec, partitions, ..
        } = &self.groups[group];
        let mut affected = partitions[partition].in_flight();
        affected.retain(|&(_, other)| other == id || spec.order == DeliveryOrder::Partition);
        let deadlines = affected
            .iter()
            .map(|&(_, other)| self.deliveries[other].deadline);
        let deadline = deadlines.fold(deadline, u64::max);
        affected
            .into_iter()
            .for_each(|(_, other)| self.deliveries[other].deadline = deadline);
    }

    fn dead_letter(
        &mut self,
        group: usize,
        partition: usize,
        offset: u64,
        kind: &'static str,
        is_borrowed: bool,
    ) {
        let group = &mut self.groups[group];
        let entry = group.partitions[partition].describe(offset);
        let age = self.now - self.logs[partition].records[offset as usize].time;
        let has_copy = group.spec.keeps_copies() || entry.has_copy;
        let is_kept = has_copy && self.spec.max_age.is_none_or(|max| age <= max);
        if entry.has_copy && offset < self.logs[partition].start {
            group.events.insert(Event::CopyDeadLettered);
        }

        let replaced = group.end_redrive(partition, offset);
        if replaced.is_some() {
            group.events.insert(Event::RedriveFailed);
        } else {
            let progress = &mut group.partitions[partition];
            progress.remove(offset);
            progress.counters.dead_lettered += 1;
            progress.withheld.insert(offset);
            group.events.insert(Event::DeadLettered);
        }

        let is_retained = offset >= self.logs[partition].start;
        let dead_letter = DeadLetter {
            number: group.next_dead_letter,
            partition,
            offset,
            attempts: entry.failures,
            kind,
            failed_at: self.now,
            needs_payload: is_borrowed || is_kept || is_retained || replaced.is_some(),
            is_restored: false,
            is_evictable: true,
        };
        group.add_dead_letter(dead_letter, replaced);
    }

    /// Returns the offsets that are still in flight with a delivery.
    pub(super) fn live(&self, id: usize) -> Vec<u64> {
        let Delivery {
            group, partition, ..
        } = self.deliveries[id];
        let in_flight = self.groups[group].partitions[partition]
            .in_flight()
            .into_iter();
        in_flight
            .filter(|&(_, delivery)| delivery == id)
            .map(|(offset, _)| offset)
            .collect()
    }

    /// Changes the entries of `offsets`, which are in flight with one delivery.
    fn apply(&mut self, id: usize, offsets: &[u64], settlement: Settlement) {
        let Delivery {
            group,
            partition,
            is_borrowed,
            ..
        } = self.deliveries[id];
        let spec = self.groups[group].spec;

        // A redriven record is outside the partition's order.
        let is_redriven = self.groups[group].partitions[partition].is_redriven(offsets[0]);

        let is_nack = settlement.is_nack(offsets.len());
        let is_rejection = matches!(settlement, Settlement::Fail(..)) && !is_nack;
        if is_nack && matches!(settlement, Settlement::Fail(Fault::Reject, _)) {
            let progress = &mut self.groups[group].partitions[partition];
            progress.rejected_end = progress.rejected_end.max(offsets[offsets.len() - 1] + 1);
            self.note(Event::RejectedSeveral);
        }

        for &offset in offsets {
            let Group {
                partitions, events, ..
            } = &mut self.groups[group];
            let progress = &mut partitions[partition];
            progress.note_settled(offset);

            // A ring has up to twice as many slots as its capacity needs.
            let is_lapped = progress.end - offset > 3 * 2 * self.spec.capacity;
            events.extend(is_lapped.then_some(Event::Lapped));
            if settlement == Settlement::Ack {
                progress.reported.retain(|gap| gap.carrier != (offset, id));
            }

            let entry = progress.entry(offset);
            match settlement {
                Settlement::Ack if is_redriven => {
                    self.groups[group].ack_redriven(partition, offset)
                }
                Settlement::Ack => {
                    progress.window.remove(&offset);
                    progress.counters.acked += 1;

                    let is_above_halt = progress.is_above_halt(offset);
                    events.extend(is_above_halt.then_some(Event::AckedAboveHalt));
                }
                Settlement::Release => entry.release(),
                Settlement::Extend(by) => return self.extend(id, self.now + by),
                Settlement::Fail(Fault::Postpone(delay), _) => {
                    entry.is_postponed = true;
                    entry.state = State::Backoff {
                        due: self.now + delay.max(1),
                    };
                    if !is_redriven {
                        self.move_to_retry_queue(group, partition, offset);
                    }
                }
                Settlement::Fail(fault, kind) => {
                    entry.is_postponed = false;
                    entry.failures += 1;
                    let is_last = spec.max_attempts.is_some_and(|max| entry.failures >= max);
                    if spec.halts && !is_rejection && !is_redriven {
                        entry.state = State::Ready;

                        // Of the records that fail together, only the first can halt the group.
                        if offset == offsets[0] {
                            self.groups[group].halt_at(partition, offset, (fault, kind));
                        }
                    } else if !is_rejection && !(is_last && offsets.len() == 1) {
                        let delay = match fault {
                            Fault::RetryAfter(delay) => delay,
                            _ => spec.backoff * u64::from(entry.failures),
                        };
                        entry.state = State::Backoff {
                            due: self.now + delay,
                        };
                        progress.counters.retried += 1;
                        if !is_redriven {
                            self.move_to_retry_queue(group, partition, offset);
                        }
                    } else if kind == "LeaseExpired" {
                        entry.state = State::Exhausted;
                    } else {
                        self.dead_letter(group, partition, offset, kind, is_borrowed);
                    }
                }
            }
        }
        if spec.order == DeliveryOrder::Partition
            && !is_redriven
            && (settlement == Settlement::Release || is_nack)
        {
            self.groups[group].partitions[partition].release(|offset, _| offset > offsets[0]);
        }
        self.apply_retention();
    }

    /// Applies a call on a batch or a receipt to `offsets`, which are in flight with it.
    fn settle_live(&mut self, id: usize, offsets: &[u64], settlement: Settlement) {
        self.apply(id, offsets, settlement);
        self.clone_after_failure(id, settlement);

        let is_finished = self.live(id).is_empty();
        let delivery = &mut self.deliveries[id];
        delivery.is_finished = is_finished;
        if !matches!(settlement, Settlement::Extend(_)) {
            delivery.settled.extend(offsets);
        }
        if settlement.is_nack(offsets.len())
            && self.groups[delivery.group].spec.order == DeliveryOrder::Partition
        {
            delivery.first_nack = Some(offsets[0].min(delivery.first_nack.unwrap_or(u64::MAX)));
        }
    }

    /// Settles all records of a delivery that are not settled yet.
    pub(super) fn settle_rest(
        &mut self,
        id: usize,
        settlement: Settlement,
    ) -> Result<(), Unsettled> {
        let live = self.live(id);
        if self.deliveries[id].offsets.is_empty() {
            // Dropping a tick does not fail it.
            if let Settlement::Fail(fault, "Error") = settlement {
                self.fail_tick(id, fault);
            }
        } else if !live.is_empty() {
            self.settle_live(id, &live, settlement);
        } else if !self.deliveries[id].is_finished {
            self.clone_after_failure(id, settlement);
            return Err(Unsettled::Fenced);
        }
        let Delivery { group, member, .. } = self.deliveries[id];
        let member = self.groups[group]
            .members
            .iter_mut()
            .find(|other| other.id == member);
        if let (Settlement::Extend(by), Some(member)) = (settlement, member) {
            member.poll_deadline = member.poll_deadline.max(self.now + by);
        }
        Ok(())
    }

    /// Settles the records of a delivery from `first` to `last`.
    pub(super) fn settle(
        &mut self,
        id: usize,
        first: u64,
        last: u64,
        settlement: Settlement,
    ) -> Result<(), Unsettled> {
        let (live, delivery) = (self.live(id), &self.deliveries[id]);
        if !delivery.offsets.contains(&last) {
            return Err(Unsettled::NotInFlight);
        }
        let chosen: Vec<_> = live
            .iter()
            .copied()
            .filter(|&at| first <= at && at <= last)
            .collect();
        if !chosen.is_empty() {
            self.settle_live(id, &chosen, settlement);
            return Ok(());
        }
        self.clone_after_failure(id, settlement);

        let delivery = &self.deliveries[id];
        let is_fenced = live.is_empty() && !delivery.is_finished;
        let is_after_nack = delivery.first_nack.is_some_and(|nack| nack < last);
        Err(
            if !delivery.settled.contains(&last) && !delivery.covered.contains(&last) {
                Unsettled::Fenced
            } else if is_fenced || is_after_nack {
                Unsettled::Either
            } else {
                Unsettled::NotInFlight
            },
        )
    }

    /// Does what `Consumer::ack_through` does.
    pub(super) fn ack_through(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        last: u64,
    ) -> Result<(), Unsettled> {
        let progress = self.groups[group].partitions.get(partition);
        let mut own = progress.map_or(Vec::new(), Progress::in_flight);
        own.retain(|&(offset, id)| self.deliveries[id].member == member && offset <= last);
        if !own.iter().any(|&(offset, ..)| offset == last) {
            return Err(Unsettled::NotInFlight);
        }
        for (offset, delivery) in own {
            self.apply(delivery, &[offset], Settlement::Ack);
            self.deliveries[delivery].covered.push(offset);
        }
        Ok(())
    }

    /// Advances the clock by one millisecond.
    pub(super) fn advance(&mut self) {
        let before = self.push_assignments();
        self.now += 1;
        self.apply_deadlines();

        for ((group, id, former), (.., current)) in before.into_iter().zip(self.push_assignments())
        {
            self.groups[group].member(id).former_partitions = (former != current).then_some(former);
        }
    }

    /// Notes that everything that the last advance has woken has run.
    pub(super) fn end_advance(&mut self) {
        for member in self.groups.iter_mut().flat_map(|group| &mut group.members) {
            member.former_partitions = None;
        }
    }

    /// Returns the group, the id and the partitions of each push member.
    fn push_assignments(&self) -> Vec<(usize, usize, Vec<usize>)> {
        let mut assignments = Vec::new();

        for (index, group) in self.groups.iter().enumerate() {
            for member in group
                .members
                .iter()
                .filter(|member| member.spec.driver.is_push())
            {
                assignments.push((index, member.id, group.partitions_of(member.id)));
            }
        }
        assignments
    }

    /// Stalls the members that have missed their poll deadlines, and expires the leases.
    fn apply_deadlines(&mut self) {
        for group in self
            .groups
            .iter_mut()
            .filter(|group| !group.deleted && group.final_owners.is_none())
        {
            if group.spec.order == DeliveryOrder::Partition && group.members.len() > 1 {
                for member in &mut group.members {
                    let has_deadline = !member.spec.driver.is_push() || member.outlasts_seek;
                    member.stalled |= has_deadline && member.poll_deadline <= self.now;
                }
            }
        }
        for group in 0..self.groups.len() {
            for partition in 0..self.spec.partitions {
                for (_, id) in self.groups[group].partitions[partition].in_flight() {
                    let (
                        live,
                        Delivery {
                            member, deadline, ..
                        },
                    ) = (self.live(id), &self.deliveries[id]);
                    if *deadline <= self.now && !live.is_empty() {
                        let group = &mut self.groups[group];
                        group.member(*member).stalled =
                            group.spec.order == DeliveryOrder::Partition;
                        let driver = group.member(*member).spec.driver;
                        group.events.insert(Event::LeaseExpired(driver));
                        let has_copy = group.partitions[partition].has_copy(live[0]);
                        if has_copy && live[0] < self.logs[partition].start {
                            group.events.insert(Event::CopyLeaseExpired);
                        }
                        if group.partitions[partition].is_redriven(live[0]) {
                            group.events.insert(Event::RedriveLeaseExpired);
                        }
                        self.apply(id, &live, Settlement::Fail(Fault::Retry, "LeaseExpired"));
                    }
                }
            }
        }
        self.apply_retention();
    }
}

impl Settlement {
    /// Returns whether this is an ordinary failure of `len` records. A rejection of several does not
    /// say which of them is bad, so it is one.
    fn is_nack(self, len: usize) -> bool {
        matches!(self, Self::Fail(fault, _) if fault != Fault::Reject || len > 1)
    }
}

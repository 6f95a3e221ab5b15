//! Finding handlers that wait for each other.
//!
//! A handler that waits for a partition keeps its own group from advancing. That group may be the
//! one that the partition waits for, directly or through other waiting handlers. Only a call that
//! has already failed to proceed gets here, so a publish that finds capacity is not affected.
//!
//! # Protocol
//!
//! 1. After each failed attempt, a call is registered with the topics of the groups that it holds
//!    up. It unregisters *before* any attempt that could succeed.
//! 2. It collects the calls that are registered with the topic that it waits for, then those of the
//!    topics that they wait for, and so on. It stops here unless it finds itself.
//! 3. It removes each call that could proceed even if all remaining ones stayed blocked, until no
//!    more can be removed. It is deadlocked if it is on a cycle among the remaining calls.
//! 4. Under a global lock, it checks that those calls are still registered, and unregisters.
//!
//! # Invariants
//!
//! 1. **No false report.** A registration is never reused, so the calls that pass step 4 were
//!    blocked throughout step 3. Their records stayed unsettled, and what step 3 read still holds.
//! 2. **No missed cycle.** Both registering and collecting lock the topic's list, so the last call
//!    of a cycle to register finds all the others.
//! 3. **One report for a cycle.** The second call to reach step 4 finds the first one gone.
//!
//! # What counts as blocked
//!
//! Only what the library runs is known to be blocked: push handlers, the handlers of
//! `Consumer::run` and dead-letter hooks. A consumer's batch or receipt can be settled by any
//! thread, so it never counts. But a consumer cannot receive while a hook runs in one of its
//! receives, or in a call on its batch.
//!
//! A call with a shorter time limit does not count either, because it ends the cycle by itself. Nor
//! does a record whose lease is running, if another member could take it over. A publish does not
//! count if a short `max_age` will free the capacity that it waits for.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::mem::ManuallyDrop;
use std::sync::{Arc, PoisonError};
use std::task::Waker;
use std::time::Duration;

#[cfg(ringlog_loom)]
use loom::thread_local;

use super::membership::{Member, MemberKind, Worker};
use super::{GroupState, GroupWorker, TopicLogs};
use crate::delivery::window::{DeliveryId, Window};
use crate::log::{Deadlock, QueueId};
use crate::sync::Mutex;
use crate::types::error::Error;
use crate::types::refusal::Backpressure;
use crate::types::stats::PartitionStatus;
use crate::types::{MemberId, Position};
use crate::wait::{Parker, Sleep, Wait};

/// A cycle is not reported if a `max_age` of at most this length will end it. This is as long as a
/// publish waits by default. A longer `max_age` would end the cycle too late to be of use.
const MAX_WAIT_FOR_EXPIRY: Duration = Duration::from_secs(30);

/// The lock of step 4. A cycle can include topics of several brokers.
static REPORTING: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// One record of one delivery.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct HeldRecord {
    pub(crate) position: Position,
    pub(crate) id: DeliveryId,
}

/// The part of a group that cannot continue until a call returns.
#[derive(Clone)]
pub(crate) struct Hold {
    pub(crate) group: Arc<GroupState>,
    kind: HoldKind,
}

#[derive(Clone)]
enum HoldKind {
    /// The worker can neither settle its records nor acquire others.
    Worker(Arc<Worker>),
    /// One of up to `concurrency` async handlers of a worker cannot settle its record.
    #[cfg_attr(not(feature = "async"), expect(dead_code))]
    Handler {
        worker: Arc<Worker>,
        record: HeldRecord,
        concurrency: usize,
    },
    /// The record's dead letter cannot be finished, and the `receiver` cannot acquire records.
    DeadLetter {
        record: HeldRecord,
        receiver: Option<MemberId>,
    },
}

thread_local! {
    /// The dead letters that this thread is building, innermost first, because a hook can fail
    /// another record. It has no destructor, so a thread can still use it while it is exiting.
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static DEAD_LETTERS: Cell<ManuallyDrop<Vec<Hold>>> = Cell::default();
}

thread_local! {
    /// The record whose async handler this thread is polling, and the concurrency of its member.
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static HANDLER: Cell<Option<(HeldRecord, usize)>> = Cell::new(None);
}

/// Runs `poll`, which polls the async handler of `record` and must not unwind.
#[cfg(feature = "async")]
#[inline]
pub(crate) fn while_polling<R>(
    record: HeldRecord,
    concurrency: usize,
    poll: impl FnOnce() -> R,
) -> R {
    let outer = HANDLER.with(|slot| slot.replace(Some((record, concurrency))));

    let result = poll();
    HANDLER.with(|slot| slot.set(outer));
    result
}

/// Returns the record whose async handler this thread is polling, if any.
pub(crate) fn polled_record() -> Option<HeldRecord> {
    HANDLER.with(Cell::get).map(|(record, _)| record)
}

fn replace_dead_letters(holds: Vec<Hold>) -> Vec<Hold> {
    ManuallyDrop::into_inner(DEAD_LETTERS.with(|slot| slot.replace(ManuallyDrop::new(holds))))
}

/// Returns the holds of the dead letters that this thread is building.
fn dead_letter_holds() -> Vec<Hold> {
    let holds = replace_dead_letters(Vec::new());
    replace_dead_letters(holds.clone());
    holds
}

/// Runs `build`, which builds the dead letter of `record` and must not unwind. `receiver` is the
/// member that the calling thread has borrowed, in a receive or through a batch.
pub(super) fn while_building<R>(
    group: &GroupState,
    record: HeldRecord,
    receiver: Option<MemberId>,
    build: impl FnOnce() -> R,
) -> R {
    let kind = HoldKind::DeadLetter { record, receiver };
    let hold = group.this.upgrade().map(|group| Hold { group, kind });
    let outer = replace_dead_letters(hold.into_iter().chain(dead_letter_holds()).collect());

    let result = build();
    replace_dead_letters(outer);
    result
}

/// Returns `true` if this thread is running the dead-letter hook or the payload copy of any group.
pub(crate) fn is_building_dead_letter() -> bool {
    !dead_letter_holds().is_empty()
}

/// Returns the partitions of `group` for which this thread is building a dead letter.
pub(crate) fn partitions_in_hook(group: &GroupState) -> Vec<u32> {
    let partition_of = |hold: Hold| match hold.kind {
        HoldKind::DeadLetter { record, .. } if std::ptr::eq(&*hold.group, group) => {
            Some(record.position.partition)
        }
        _ => None,
    };
    dead_letter_holds()
        .into_iter()
        .filter_map(partition_of)
        .collect()
}

impl Hold {
    /// Returns what a call on this thread holds up, if it blocks the thread. `worker` is the worker
    /// whose handler the thread is running.
    pub(crate) fn of_thread(worker: Option<GroupWorker>) -> Vec<Self> {
        let worker = worker.and_then(|GroupWorker { group, worker }| {
            Some(Self {
                group: group.upgrade()?,
                kind: HoldKind::Worker(worker),
            })
        });
        dead_letter_holds().into_iter().chain(worker).collect()
    }

    /// Returns what the async handler that this thread is polling holds up while it is suspended.
    ///
    /// Returns `None` if the thread is not polling such a handler.
    #[cfg(feature = "async")]
    pub(crate) fn of_async_handler(running: Option<GroupWorker>) -> Option<Vec<Self>> {
        let GroupWorker { group, worker } =
            running.filter(|running| running.worker.member.kind == MemberKind::Pull)?;
        let (record, concurrency) = HANDLER.with(Cell::get)?;
        let group = group.upgrade()?;

        Some(vec![Self {
            group,
            kind: HoldKind::Handler {
                worker,
                record,
                concurrency,
            },
        }])
    }

    fn worker(&self) -> Option<&Arc<Worker>> {
        match &self.kind {
            HoldKind::Worker(worker) | HoldKind::Handler { worker, .. } => Some(worker),
            HoldKind::DeadLetter { .. } => None,
        }
    }

    /// Returns `true` if this is a dead letter that keeps the consumer `worker` from receiving.
    fn borrows(&self, worker: &Worker) -> bool {
        let HoldKind::DeadLetter { receiver, .. } = self.kind else {
            return false;
        };

        // A push member can have other workers, and the calling one has a hold of its own.
        worker.member.kind == MemberKind::Pull && receiver == Some(worker.member.id)
    }

    /// Returns `true` if this keeps a delivery of `member` in flight, and no lease will end that.
    fn keeps(&self, partition: u32, id: DeliveryId, member: MemberId, window: &Window) -> bool {
        let is_held = match &self.kind {
            HoldKind::Worker(worker) => worker.member.id == member && worker.covers(partition),
            HoldKind::Handler { record, .. } => {
                record.position.partition == partition && record.id == id
            }
            HoldKind::DeadLetter { .. } => false,
        };
        is_held && !window.is_lease_running(id)
    }

    /// Returns `true` if this alone keeps the window from doing what is `needed`.
    fn prevents(&self, needed: Needed, partition: u32, window: &Window) -> bool {
        let config = &self.group.settings.window;
        let is_held = |record: &HeldRecord| {
            record.position.partition == partition
                && window.delivery_of(record.position.offset) == Some(record.id)
        };
        let prevents_commit = |record: &HeldRecord| {
            needed.commit && is_held(record) && record.position.offset == window.committed()
        };

        match &self.kind {
            HoldKind::DeadLetter { record, .. } => prevents_commit(record),
            HoldKind::Handler { record, .. } if window.is_lease_running(record.id) => false,
            HoldKind::Handler { record, .. } => {
                prevents_commit(record)
                    || (needed.acquire && config.is_partition_order() && is_held(record))
            }
            HoldKind::Worker(worker)
                if window.has_running_lease(worker.member.id) || !worker.covers(partition) =>
            {
                false
            }
            HoldKind::Worker(worker) => {
                (needed.commit && window.commit_waits_for(worker.member.id))
                    || (needed.acquire && window.acquire_waits_for(worker.member.id))
            }
        }
    }
}

/// Returns `true` if `holds` leave `worker` unable to acquire a record. This locks windows.
fn is_occupied(worker: &Arc<Worker>, holds: &[(usize, &Hold)]) -> bool {
    // One handler can wait for several publishes at once.
    let mut records = Vec::new();

    for (_, hold) in holds {
        if hold.borrows(worker) {
            return true;
        }
        if !hold.worker().is_some_and(|held| Arc::ptr_eq(held, worker)) {
            continue;
        }
        let HoldKind::Handler {
            record,
            concurrency,
            ..
        } = hold.kind
        else {
            return true;
        };

        // The end of a lease drops the handler, which frees its place.
        let cursor = hold.group.cursor(record.position.partition);
        let will_expire = hold.group.settings.window.lease.is_some()
            && cursor.inspect(|window| window.is_lease_running(record.id));

        if !will_expire && !records.contains(&record) {
            records.push(record);
        }
        if records.len() >= concurrency.max(1) {
            return true;
        }
    }
    false
}

/// What a call waits for in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Awaited {
    /// Capacity for a record, which has a weight if the topic has a byte limit. A group that
    /// filters may let the record pass its full queue, unless that is `queue`.
    Capacity {
        weight: Option<u64>,
        queue: Option<QueueId>,
    },
    /// A group, identified by its address, to commit the records below `end`.
    Commit { group: usize, end: u64 },
    /// The handlers of a member, identified by its address, to return.
    Exit { member: usize },
}

impl Awaited {
    pub(crate) fn commit(group: &Arc<GroupState>, end: u64) -> Self {
        Self::Commit {
            group: address(group),
            end,
        }
    }

    pub(crate) fn exit(member: &Arc<Member>) -> Self {
        Self::Exit {
            member: address(member),
        }
    }
}

/// What a group must do before a call can proceed.
#[derive(Clone, Copy)]
struct Needed {
    commit: bool,
    acquire: bool,
}

/// A call that waits for a partition.
pub(crate) struct BlockedCall {
    pub(crate) topic: Arc<TopicLogs>,
    pub(crate) partition: u32,
    pub(crate) awaited: Awaited,
    pub(crate) time_limit: Duration,
    pub(crate) holds: Vec<Hold>,
    /// Identifies `topic` in the search for a cycle of full topics, if the call is a publish.
    pub(crate) backpressure: Option<Backpressure>,
}

impl BlockedCall {
    /// Returns what `group` must do before this call can proceed. The caller has locked its
    /// `window`, so that the gating sequences agree with that.
    fn needs_from(
        &self,
        group: &Arc<GroupState>,
        window: &Window,
        downstream: &[Arc<GroupState>],
    ) -> Needed {
        match self.awaited {
            Awaited::Capacity { weight, queue } => {
                let own_sequence = group.cursor(self.partition).queue_sequence();
                let own_queue = own_sequence.and_then(|sequence| QueueId::of_sequence(sequence));

                let mut needed = self.needs_for_capacity(weight, group, window, downstream);
                needed.acquire &= own_queue.is_none() || own_queue == queue;
                needed
            }
            Awaited::Commit { group: target, end } => {
                // A stage cannot commit past the groups that it runs after.
                let target = downstream
                    .iter()
                    .chain([group])
                    .find(|g| address(g) == target);
                let is_behind = target.is_some_and(|target| target.committed(self.partition) < end);

                Needed {
                    commit: is_behind && window.committed() < end,
                    acquire: false,
                }
            }
            Awaited::Exit { .. } => Needed {
                commit: false,
                acquire: false,
            },
        }
    }

    fn needs_for_capacity(
        &self,
        weight: Option<u64>,
        group: &GroupState,
        window: &Window,
        downstream: &[Arc<GroupState>],
    ) -> Needed {
        let log = group.log(self.partition);
        let cursor = group.cursor(self.partition);
        let end = log.ring().end();

        // Until this group commits, no stage can acquire a record from `stage_limit` on.
        let stages = downstream.iter().map(|stage| stage.cursor(self.partition));
        let stage_offsets = stages.clone().map(|stage| stage.sequence().offset());
        let stage_limit = stage_offsets.fold(window.committed(), u64::max);
        let mut stage_queues = stages.filter_map(|stage| stage.queue_sequence());

        let commit = log.is_limited_by(cursor.sequence())
            || log.lacks_bytes(cursor.sequence(), weight)
            || stage_queues.any(|queue| queue.offset().max(stage_limit) + queue.capacity <= end);

        // A publisher can free the capacity that a record uses until it is filtered.
        let acquire = cursor
            .queue_sequence()
            .is_some_and(|queue| log.is_limited_by(queue))
            && (!group.settings.window.has_filter || window.unfiltered(end).is_empty());

        Needed { commit, acquire }
    }

    /// Returns the indices of the calls that keep `group` from letting this call proceed. `holds`
    /// has what the blocked calls hold of that group, with the index of each call.
    fn blockers_in(&self, group: &Arc<GroupState>, holds: &[(usize, &Hold)]) -> Vec<usize> {
        let downstream = group.list.upgrade().map(|list| list.downstream_of(group));

        // The end of a lease moves the partition to any member that can take it.
        let readers = match group.settings.window.lease {
            Some(_) => group.membership.candidates(self.partition),
            None => group.membership.readers(self.partition),
        };
        let has_free_reader =
            readers.is_empty() || readers.iter().any(|reader| !is_occupied(reader, holds));

        group.cursor(self.partition).inspect(|window| {
            let needed = self.needs_from(group, window, downstream.as_deref().unwrap_or_default());

            let direct = holds
                .iter()
                .filter(|(_, h)| h.prevents(needed, self.partition, window));
            let direct = Vec::from_iter(direct.map(|&(index, _)| index));
            if !direct.is_empty() {
                return direct;
            }

            // A free reader cannot help if the blocked calls together have reached `max_in_flight`.
            if needed.acquire {
                let keepers = self.keepers_of_full_window(holds, window);
                if !keepers.is_empty() {
                    return keepers;
                }
            }
            if has_free_reader {
                return Vec::new();
            }

            // A member that no longer reads the partition may still acknowledge what it has.
            let is_reader = |holder| readers.iter().any(|reader| reader.member.id == holder);
            let is_borrowed = |reader: &Arc<Worker>| holds.iter().any(|(_, h)| h.borrows(reader));
            let commit_needs_reader = if readers.iter().any(is_borrowed) {
                // Other threads may still settle the receipts of a consumer that is in a hook.
                window.status() != PartitionStatus::InFlight
            } else {
                window.holders().all(is_reader)
            };

            if needed.acquire || (needed.commit && commit_needs_reader) {
                return holds.iter().map(|&(index, _)| index).collect();
            }
            Vec::new()
        })
    }

    /// Returns the indices of the calls that keep records in flight, if those fill the window.
    fn keepers_of_full_window(&self, holds: &[(usize, &Hold)], window: &Window) -> Vec<usize> {
        let keeper = |id, member| {
            holds
                .iter()
                .find(|(_, hold)| hold.keeps(self.partition, id, member, window))
        };
        if !window.is_filled_by(|id, member| keeper(id, member).is_some()) {
            return Vec::new();
        }

        let keepers = window
            .deliveries()
            .filter_map(|(id, member, _)| keeper(id, member));
        keepers.map(|&(index, _)| index).collect()
    }

    /// Returns `true` if the call is about to fail, because it is a publish of a stopping member.
    fn is_cancelled(&self) -> bool {
        let mut workers = self.holds.iter().filter_map(Hold::worker);

        matches!(self.awaited, Awaited::Capacity { .. })
            && workers.any(|worker| worker.member.stopping.is_cancelled())
    }

    /// Returns the indices of those of `calls` without which this call cannot proceed.
    fn blockers(&self, calls: &[Arc<Self>]) -> Vec<usize> {
        let waiting = calls
            .iter()
            .enumerate()
            .filter(|(_, call)| !call.is_cancelled());
        let holds = waiting.flat_map(|(index, call)| call.holds.iter().map(move |h| (index, h)));

        if let Awaited::Exit { member } = self.awaited {
            let is_member =
                |hold: &Hold| hold.worker().is_some_and(|w| address(&w.member) == member);
            return holds
                .filter(|(_, hold)| is_member(hold))
                .map(|(index, _)| index)
                .collect();
        }

        // Expiry by age frees capacity without the help of any handler.
        let max_age = self.topic.logs[self.partition as usize].config().max_age;
        let expires_soon = max_age.is_some_and(|max_age| max_age <= MAX_WAIT_FOR_EXPIRY);
        if expires_soon && matches!(self.awaited, Awaited::Capacity { .. }) {
            return Vec::new();
        }

        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for (index, hold) in holds {
            if Arc::ptr_eq(&hold.group.topic, &self.topic) && !hold.group.deleted.is_cancelled() {
                by_group
                    .entry(address(&hold.group))
                    .or_default()
                    .push((index, hold));
            }
        }

        by_group
            .values()
            .flat_map(|holds| self.blockers_in(&holds[0].1.group, holds))
            .collect()
    }
}

fn address<T>(value: &Arc<T>) -> usize {
    Arc::as_ptr(value).addr()
}

/// The blocked calls that hold up a group of one topic, by address.
#[derive(Default)]
pub(crate) struct BlockedCalls(Mutex<BTreeMap<usize, Arc<BlockedCall>>>);

impl BlockedCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the topic of each blocked publish that holds up `group`.
    pub(super) fn full_topics_of(&self, group: &GroupState) -> Vec<Backpressure> {
        let is_of_group = |hold: &Hold| std::ptr::eq(&*hold.group, group);
        let calls = self.0.lock();

        let of_group = calls
            .values()
            .filter(|call| call.holds.iter().any(is_of_group));
        of_group
            .filter_map(|call| call.backpressure.clone())
            .collect()
    }
}

/// Keeps a call registered as blocked until it is dropped.
pub(crate) struct Blocked(Arc<BlockedCall>);

impl Blocked {
    /// Registers a call (step 1).
    pub(crate) fn register(call: BlockedCall) -> Self {
        let call = Arc::new(call);
        for hold in &call.holds {
            hold.group
                .topic
                .blocked_calls
                .0
                .lock()
                .insert(address(&call), call.clone());
        }
        Self(call)
    }

    /// Blocks until `condition` holds, for a call that has no attempts to make: it proceeds only
    /// when what it awaits has happened.
    pub(crate) fn wait_for(
        call: BlockedCall,
        wait: Wait<'_>,
        mut condition: impl FnMut(Option<&Waker>) -> Result<(), Sleep>,
    ) -> Result<(), Error> {
        let blocked = (!call.holds.is_empty()).then(|| Self::register(call));

        let result = wait.block_on(&mut Parker::default(), |waker| {
            let Err(sleep) = condition(waker) else {
                return Ok(Ok(()));
            };

            match blocked.as_ref().map_or(Deadlock::No, Self::check) {
                Deadlock::No => Err(sleep),
                Deadlock::Possible => Err(Sleep {
                    recheck: true,
                    ..sleep
                }),
                Deadlock::Certain => Ok(Err(Error::WouldDeadlock)),
            }
        });
        result.unwrap_or(Err(Error::TimedOut))
    }

    /// Returns `true` if `group` cannot commit all of a partition until a caller that has `holds`
    /// returns. This fails no other call, because a call without any time to wait counts for none.
    pub(crate) fn commit_waits_for(holds: Vec<Hold>, group: &GroupState, partition: u32) -> bool {
        if holds.is_empty() {
            return false;
        }
        let Some(group) = group.this.upgrade() else {
            return false;
        };

        let call = Self::register(BlockedCall {
            topic: group.topic.clone(),
            partition,
            awaited: Awaited::commit(&group, group.log(partition).ring().end()),
            time_limit: Duration::ZERO,
            holds,
            backpressure: None,
        });
        matches!(call.check(), Deadlock::Certain)
    }

    pub(crate) fn awaited(&self) -> Awaited {
        self.0.awaited
    }

    /// Checks whether the call waits for itself. If that is certain, the call must fail.
    pub(crate) fn check(&self) -> Deadlock {
        loop {
            let Some(mut calls) = self.collect() else {
                return Deadlock::No;
            };
            calls.retain(|call| call.time_limit >= self.0.time_limit);

            // A rebalance can complete the cycle without waking any of its calls.
            if !self.is_on_cycle(&mut calls) {
                return Deadlock::Possible;
            }

            let _reporting = REPORTING.lock().unwrap_or_else(PoisonError::into_inner);
            if calls.iter().all(is_registered) {
                self.unregister();
                return Deadlock::Certain;
            }
        }
    }

    /// Performs step 2. Returns `None` if the call does not find itself.
    fn collect(&self) -> Option<Vec<Arc<BlockedCall>>> {
        let mut topics = vec![self.0.topic.clone()];
        let mut visited = 0;

        while let Some(topic) = topics.get(visited).cloned() {
            for call in topic.blocked_calls.0.lock().values() {
                if !topics.iter().any(|known| Arc::ptr_eq(known, &call.topic)) {
                    topics.push(call.topic.clone());
                }
            }
            visited += 1;
        }

        // Most waits are plain backpressure, and end here without copying any call.
        let is_reached = |hold: &Hold| topics.iter().any(|t| Arc::ptr_eq(t, &hold.group.topic));
        if !self.0.holds.iter().any(is_reached) {
            return None;
        }

        let mut calls = BTreeMap::new();
        for topic in &topics {
            let registered = topic.blocked_calls.0.lock().clone();
            calls.extend(registered);
        }
        Some(calls.into_values().collect())
    }

    /// Performs step 3, and leaves the remaining calls in `calls`.
    fn is_on_cycle(&self, calls: &mut Vec<Arc<BlockedCall>>) -> bool {
        let blockers = loop {
            let blockers = blockers_of_each(calls);
            if blockers.iter().all(|blockers| !blockers.is_empty()) {
                break blockers;
            }

            let stuck = calls
                .drain(..)
                .zip(blockers)
                .filter(|(_, blockers)| !blockers.is_empty());
            *calls = stuck.map(|(call, _)| call).collect();
        };

        // A call that only waits behind a cycle continues once another call has ended that.
        let Some(own) = calls.iter().position(|call| Arc::ptr_eq(call, &self.0)) else {
            return false;
        };
        let mut is_reached = vec![false; calls.len()];
        let mut frontier = blockers[own].clone();
        while let Some(index) = frontier.pop() {
            if !std::mem::replace(&mut is_reached[index], true) {
                frontier.extend(&blockers[index]);
            }
        }
        is_reached[own]
    }

    fn unregister(&self) {
        // `self` keeps the call alive, so nothing is dropped under the lock.
        for hold in &self.0.holds {
            hold.group
                .topic
                .blocked_calls
                .0
                .lock()
                .remove(&address(&self.0));
        }
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.unregister();
    }
}

fn is_registered(call: &Arc<BlockedCall>) -> bool {
    let is_in = |hold: &Hold| {
        hold.group
            .topic
            .blocked_calls
            .0
            .lock()
            .contains_key(&address(call))
    };
    call.holds.iter().all(is_in)
}

/// Returns the [blockers](BlockedCall::blockers) of each call.
fn blockers_of_each(calls: &[Arc<BlockedCall>]) -> Vec<Vec<usize>> {
    // Many async handlers can wait for the same thing.
    let mut known = HashMap::new();
    let mut all = Vec::with_capacity(calls.len());

    for call in calls {
        let key = (address(&call.topic), call.partition, call.awaited);
        all.push(
            known
                .entry(key)
                .or_insert_with(|| call.blockers(calls))
                .clone(),
        );
    }
    all
}

//! The members of a group, and the assignment of partitions to them.
//!
//! In shared and key order every member reads every partition, or its fixed ones. In partition
//! order each partition has one owner.
//!
//! A rebalance is cooperative. It only changes which member may acquire from a partition; the
//! window then holds the new member back until the old one has settled what it has. Partitions that
//! do not move are not interrupted.
//!
//! A worker that lets a lease expire or misses its [`PollDeadline`] is *stalled*. Other members
//! take its partitions until it asks for records again.
//!
//! The lock order is membership, then window. Workers are woken after both are unlocked. Nothing
//! here refers to a log, so the timer can use this type without ever dropping a payload.

use std::mem;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::poll_deadline::PollDeadline;
use crate::cursor::{Cursor, Effects};
use crate::executor::{AlarmSet, Runtime};
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::{AtomicBool, fence};
use crate::sync::{ArcCell, Mutex, unwind};
use crate::time::Timestamp;
use crate::trace::{self, Origin};
use crate::types::MemberId;
use crate::types::error::Error;
use crate::types::policy::Assignor;
use crate::types::stats::MemberStats;
use crate::wait::{CancellationToken, WaitList};
use crate::window::{ExpiredLease, Moment, Window};

/// How a member receives records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberKind {
    Pull,
    /// One task for all of the member's partitions.
    Push,
    /// One task for each partition.
    PushPerPartition,
}

pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) group: Arc<str>,
    pub(crate) kind: MemberKind,
    /// The partitions that the member has asked for, if it does not leave that to the assignor.
    fixed: Option<Vec<u32>>,
    pub(crate) runtime: Arc<Runtime>,
    /// Cancelled when the member must acquire no more records.
    pub(crate) stopping: CancellationToken,
    /// The partitions that the member had when it was stopped or its group was deleted. It is set
    /// before the member loses them for that reason.
    last_partitions: OnceLock<Box<[u32]>>,
    /// The end of the records that the member's first `unsubscribe` waits for, by partition.
    pub(crate) unsubscribe_ends: OnceLock<Box<[u64]>>,
    /// Cancelled when the member's last worker has left.
    pub(crate) finished: CancellationToken,
    /// Set when a handler's publish has failed because the member or the broker is stopping. The
    /// record is not to blame for the failure that follows, so it is released.
    pub(crate) interrupted: AtomicBool,
    /// Set if a consumer has declared that it settles its records while it waits for more. It
    /// synchronizes nothing, so loom need not see it.
    pub(crate) never_collects: std::sync::atomic::AtomicBool,
}

impl Member {
    /// Returns `true` if the member may keep its records unsettled until it is closed.
    pub(crate) fn may_collect(&self) -> bool {
        self.kind == MemberKind::Pull && !self.never_collects.load(Relaxed)
    }

    /// Returns `true` unless the member has asked for other partitions.
    pub(crate) fn may_read(&self, partition: u32) -> bool {
        self.fixed.as_ref().is_none_or(|fixed| fixed.binary_search(&partition).is_ok())
    }

    /// Returns the partitions that the member had when it was stopped or its group was deleted.
    pub(crate) fn last_partitions(&self) -> Option<&[u32]> {
        self.last_partitions.get().map(|partitions| &**partitions)
    }
}

/// A consumer or a task that acquires records for a member.
pub(crate) struct Worker {
    pub(crate) member: Arc<Member>,
    /// The worker's only partition, if the member has a worker for each.
    pub(crate) partition: Option<u32>,
    /// Set when the worker must call [`Membership::assignment`]. Written under the lock.
    changed: AtomicBool,
    /// Set from a lease expiry or a missed poll deadline until the worker next asks for records.
    /// Used under the lock.
    stalled: AtomicBool,
    /// Present in partition order, if the group has a lease.
    pub(crate) poll_deadline: Option<Box<PollDeadline>>,
    waker: ArcCell<Option<Waker>>,
    /// The id of the thread that receives the worker's records, or zero if a task does. It is a
    /// hint that synchronizes nothing, so loom need not see it.
    pub(crate) thread: std::sync::atomic::AtomicUsize,
}

impl Worker {
    #[inline(always)]
    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Relaxed)
    }

    pub(crate) fn covers(&self, partition: u32) -> bool {
        self.partition.is_none_or(|own| own == partition)
    }

    /// Returns `true` if the worker reads `partition` in shared or key order.
    fn shares(&self, partition: u32) -> bool {
        let member = &self.member;
        member.may_read(partition) && self.covers(partition) && !member.stopping.is_cancelled()
    }

    /// Sets the waker to which wake-ups are forwarded. The caller must then check for work.
    pub(crate) fn set_waker(&self, waker: Option<&Waker>) {
        self.waker.update(|_| (waker.cloned(), ()));
        // Either `notify` sees the waker, or the caller sees the change that it reports.
        fence(SeqCst);
    }

    /// Returns a number that is equal for workers that the same task or `Select` waits for.
    fn waiter_id(&self) -> Option<usize> {
        self.waker.read(|waker| waker.as_ref().map(|waker| waker.data().addr()))
    }

    /// Returns `true` if the worker is known to run on the task of `waker`.
    pub(crate) fn is_woken_by(&self, waker: &Waker) -> bool {
        self.waker.read(|own| own.as_ref().is_some_and(|own| own.will_wake(waker)))
    }

    fn notify(self: &Arc<Self>) {
        // Pairs with the fence in `set_waker`.
        fence(SeqCst);
        unwind::contain(|| self.wake_by_ref());
    }
}

impl Wake for Worker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(deadline) = &self.poll_deadline {
            // A clock that panics must not cost the consumer its wake-up.
            unwind::contain(|| deadline.wake());
        }
        self.waker.read(|waker| waker.iter().for_each(Waker::wake_by_ref));
    }
}

/// What a worker must do.
pub(crate) struct Assignment {
    pub(crate) partitions: Vec<u32>,
    /// Whether the worker is finished once these partitions are.
    pub(crate) is_final: bool,
    /// Whether the broker is closing or the topic is sealed.
    pub(crate) is_closing: bool,
    /// Whether each fetch must renew the worker's [`PollDeadline`].
    pub(crate) has_poll_deadline: bool,
}

pub(crate) struct Membership {
    topic: Arc<str>,
    group: Arc<str>,
    cursors: Box<[Arc<Cursor>]>,
    /// The publishers and drains that wait for each partition, or nothing if there is no lease.
    commit_waiters: Box<[Arc<WaitList>]>,
    /// `None` in shared and key order.
    assignor: Option<Assignor>,
    /// The lease, in partition order. It is the longest time between a consumer's receives.
    max_poll_interval: Option<Duration>,
    pub(crate) runtime: Arc<Runtime>,
    jitter_seed: u64,
    /// Without this, the timer would keep the checks of a deleted group for a whole lease.
    lease_checks: AlarmSet,
    state: Mutex<State>,
}

struct State {
    /// The members in the order they joined. Each has at least one worker.
    members: Vec<(Arc<Member>, Vec<Arc<Worker>>)>,
    /// The worker that each partition is assigned to. In shared and key order it is one of the
    /// workers that read the partition.
    owners: Box<[Option<Arc<Worker>>]>,
    next_id: u64,
    /// Whether the timer has an entry that will check the poll deadlines.
    has_poll_check: bool,
    /// Set when the broker begins to close.
    closing: bool,
    /// Set when the topic is sealed or the group is deleted. On a sealed topic a partition moves
    /// only if its member stops.
    closed: bool,
    deleted: bool,
    /// Set when a call that adds a member has succeeded. A push member joins before its tasks are
    /// started, and leaves again if that fails.
    has_had_member: bool,
    /// Set when a close is about to seal the topics, which can make members stop.
    has_drain_ended: bool,
    /// Set when a close stops a member while records can still be published.
    outlives_members: bool,
}

impl State {
    fn workers(&self) -> impl Iterator<Item = &Arc<Worker>> {
        self.members.iter().flat_map(|(_, workers)| workers)
    }

    /// Returns `true` if the partitions of a stalled worker could go to another member.
    fn can_move_partitions(&self) -> bool {
        let mut active = self.members.iter().filter(|(member, _)| !member.stopping.is_cancelled());
        !self.closed && active.nth(1).is_some()
    }

    /// Returns the workers that must ask for records by some time, with that time.
    fn poll_deadlines(&self) -> Vec<(&Arc<Worker>, Timestamp)> {
        let mut deadlines = Vec::new();
        if !self.can_move_partitions() {
            return deadlines;
        }

        for worker in self.workers() {
            if worker.stalled.load(Relaxed) || worker.member.stopping.is_cancelled() {
                continue;
            }
            if let Some(time) = worker.poll_deadline.as_ref().and_then(|deadline| deadline.get()) {
                deadlines.push((worker, time));
            }
        }
        deadlines
    }

    fn consumers(&self) -> impl Iterator<Item = &Arc<Worker>> {
        self.workers().filter(|worker| worker.member.kind == MemberKind::Pull)
    }

    /// Returns the worker that each partition should be assigned to.
    fn plan(&self, assignor: Assignor) -> Vec<Option<Arc<Worker>>> {
        let worker_for = |workers: &[Arc<Worker>], partition| {
            workers.iter().find(|worker| worker.covers(partition)).cloned()
        };
        let mut plan = vec![None; self.owners.len()];
        let mut dynamic = Vec::new();
        for (member, workers) in self.members.iter().filter(|(m, _)| !m.stopping.is_cancelled()) {
            match &member.fixed {
                Some(fixed) => {
                    fixed.iter().for_each(|&p| plan[p as usize] = worker_for(workers, p))
                }
                None => dynamic.push(workers),
            }
        }
        let unassigned = plan.iter().filter(|owner| owner.is_none()).count();
        let mut index = 0;
        for (partition, owner) in (0..).zip(&mut plan) {
            let mut preferred = 0;
            if owner.is_none() && !dynamic.is_empty() {
                preferred = assignor.member_for(index, unassigned, dynamic.len());
                *owner = worker_for(dynamic[preferred], partition);
                index += 1;
            }
            // The partition of a stalled worker goes to the next member that can take it, if any.
            if owner.as_ref().is_some_and(|owner| owner.stalled.load(Relaxed)) {
                let (before, after) = dynamic.split_at(preferred);
                let others = after.iter().chain(before).filter_map(|w| worker_for(w, partition));
                let mut healthy = others.filter(|worker| !worker.stalled.load(Relaxed));
                *owner = healthy.next().or(owner.take());
            }
        }
        plan
    }
}

impl Membership {
    pub(super) fn new(
        topic: Arc<str>,
        group: Arc<str>,
        cursors: Box<[Arc<Cursor>]>,
        commit_waiters: Box<[Arc<WaitList>]>,
        assignor: Option<Assignor>,
        lease: Option<Duration>,
        runtime: Arc<Runtime>,
    ) -> Arc<Self> {
        let owners = vec![None; cursors.len()].into();
        // Most groups have one member, and a vector would start with space for four.
        let members = Vec::with_capacity(1);
        let state = State {
            members,
            owners,
            next_id: 0,
            has_poll_check: false,
            closing: false,
            closed: false,
            deleted: false,
            has_had_member: false,
            has_drain_ended: false,
            outlives_members: false,
        };
        let state = Mutex::new(state);
        let jitter_seed = xxh3_64_with_seed(group.as_bytes(), runtime.seed);
        let max_poll_interval = assignor.and(lease);
        Arc::new(Self {
            topic,
            group,
            cursors,
            commit_waiters,
            assignor,
            max_poll_interval,
            runtime,
            jitter_seed,
            lease_checks: AlarmSet::default(),
            state,
        })
    }

    fn partitions(&self) -> Range<u32> {
        0..self.cursors.len() as u32
    }

    #[inline(always)]
    pub(crate) fn origin(&self, partition: u32) -> Origin<'_> {
        Origin { topic: &self.topic, group: &self.group, partition }
    }

    /// Returns `true` if `worker` may acquire from a partition.
    fn reads(&self, state: &State, worker: &Arc<Worker>, partition: u32) -> bool {
        let owner = &state.owners[partition as usize];
        match self.assignor {
            Some(_) => owner.as_ref().is_some_and(|owner| Arc::ptr_eq(owner, worker)),
            None => worker.shares(partition),
        }
    }

    /// Returns the partitions that any of a member's workers may acquire from.
    fn partitions_of(&self, state: &State, workers: &[Arc<Worker>]) -> Vec<u32> {
        let is_read = |&p: &u32| workers.iter().any(|worker| self.reads(state, worker, p));
        self.partitions().filter(is_read).collect()
    }

    fn readers_in(&self, state: &State, partition: u32) -> Vec<Arc<Worker>> {
        match self.assignor {
            Some(_) => state.owners[partition as usize].iter().cloned().collect(),
            None => state.workers().filter(|worker| worker.shares(partition)).cloned().collect(),
        }
    }

    /// Returns the workers that may acquire from a partition.
    pub(crate) fn readers(&self, partition: u32) -> Vec<Arc<Worker>> {
        self.readers_in(&self.state.lock(), partition)
    }

    /// Returns the workers that read a partition, or may come to read it while its reader waits.
    pub(super) fn candidates(&self, partition: u32) -> Vec<Arc<Worker>> {
        let state = self.state.lock();
        let owner = self.assignor.and(state.owners[partition as usize].as_ref());
        let may_move = owner.is_none_or(|owner| self.may_stall(owner));

        // A stalled worker takes its own partitions back when it asks for records again.
        let is_candidate = |worker: &&Arc<Worker>| {
            may_move || worker.stalled.load(Relaxed) || self.reads(&state, worker, partition)
        };
        let sharing = state.workers().filter(|worker| worker.shares(partition));
        sharing.filter(is_candidate).cloned().collect()
    }

    /// Returns `false` if `worker` is not stalled, and cannot become so while it waits in a
    /// publish. The caller has locked the membership, and this locks windows.
    fn may_stall(&self, worker: &Worker) -> bool {
        let deadline = worker.poll_deadline.as_ref().and_then(|deadline| deadline.get());
        if worker.stalled.load(Relaxed) || deadline.is_some() {
            return true;
        }

        // A stall stays pending until it has been marked, which needs the lock that the caller has.
        let member = worker.member.id;
        let may_expire = |window: &Window| {
            let mut own = window.deliveries().filter(|&(_, holder, _)| holder == member);
            window.has_pending_stall(member) || own.any(|(id, _, _)| window.is_lease_running(id))
        };

        let mut covered = self.partitions().filter(|&partition| worker.covers(partition));
        covered.any(|partition| self.cursors[partition as usize].inspect(may_expire))
    }

    /// Reads the clock for a window operation, and derives the jitter from the time.
    pub(crate) fn moment(&self, partition: u32) -> Moment {
        let now = self.runtime.clock.now();
        let seed = self.jitter_seed.wrapping_add(partition.into());
        Moment { now, jitter: xxh3_64_with_seed(&now.as_nanos().to_le_bytes(), seed) }
    }

    /// Changes the members, rebalances, and wakes the affected workers. `change` adds any other
    /// workers that must ask for their assignment to its second argument.
    fn rebalance<R>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut State, &mut Vec<Arc<Worker>>) -> R,
    ) -> R {
        let (mut changed, mut effects, mut moves) =
            (Vec::new(), Vec::new(), trace::List::default());
        let mut state = self.state.lock();
        let result = change(&mut state, &mut changed);
        // In shared and key order any reader can be the owner, so any assignor will do.
        let plan = state.plan(self.assignor.unwrap_or_default());
        for (partition, new) in plan.into_iter().enumerate() {
            let is_sealed = state.closed && !state.deleted;
            let old = &mut state.owners[partition];
            // Another consumer may have received `Closed` already, and would not ask again.
            if is_sealed && old.as_ref().is_some_and(|old| !old.member.stopping.is_cancelled()) {
                continue;
            }
            if old.as_ref().map(Arc::as_ptr) != new.as_ref().map(Arc::as_ptr) {
                let member = new.as_ref().map(|worker| worker.member.id);
                let ((), effect) = self.cursors[partition].update(|window| window.assign(member));
                effects.push((partition as u32, effect));
                if self.assignor.is_some() {
                    moves.push_with(|| (partition as u32, [old.clone(), new.clone()]));
                }
                changed.extend(mem::replace(old, new.clone()).into_iter().chain(new));
            }
        }
        changed.iter().for_each(|worker| worker.changed.store(true, Relaxed));
        drop(state);
        changed.iter().for_each(Worker::notify);
        effects.into_iter().for_each(|(partition, effects)| self.apply(partition, effects));
        moves.for_each(|(partition, workers)| {
            let [from, to] = workers.each_ref().map(|w| w.as_ref().map(|w| &*w.member.name));
            trace::partition_assigned(self.origin(partition), from, to);
        });
        self.schedule_poll_check();
        result
    }

    /// Sets the timer for the earliest poll deadline, unless it is set.
    ///
    /// The check is never more than a lease away, and no deadline moves to less than a lease from
    /// now. A check that is already scheduled is therefore early enough.
    fn schedule_poll_check(self: &Arc<Self>) {
        let Some(interval) = self.max_poll_interval else { return };

        let mut state = self.state.lock();
        if state.has_poll_check {
            return;
        }
        let Some(earliest) = state.poll_deadlines().iter().map(|&(_, time)| time).min() else {
            return;
        };
        state.has_poll_check = true;
        drop(state);

        // A clock that panics must not leave the flag set without a check.
        let now = unwind::contain(|| self.runtime.clock.now()).unwrap_or_default();
        let time = earliest.min(now.saturating_add(interval));
        if time != Timestamp::MAX {
            let check = PollCheck(Arc::downgrade(self));
            self.runtime.timer.wake_at(&self.lease_checks, time, Arc::new(check).into());
        }
    }

    /// Gives the push members of a partition one lease in which to ask for records, because a seek
    /// has ended their deliveries and the leases of those.
    pub(super) fn start_poll_deadlines(self: &Arc<Self>, partition: u32) {
        let Some(lease) = self.max_poll_interval else { return };
        let time = self.runtime.clock.now().saturating_add(lease);

        self.rebalance(|state, changed| {
            for worker in state.workers() {
                let Some(deadline) = &worker.poll_deadline else { continue };
                if worker.member.kind != MemberKind::Pull && worker.covers(partition) {
                    deadline.postpone(time);
                    deadline.set_exempt(false);

                    // An idle worker wakes up and asks for its assignment, which exempts it again.
                    changed.push(worker.clone());
                }
            }
        });
    }

    /// Suspends the poll deadlines of those of `members` that are consumers, and returns their
    /// workers for [`resume_poll_deadlines`](Self::resume_poll_deadlines).
    pub(super) fn suspend_poll_deadlines(&self, members: &[MemberId]) -> Vec<Arc<Worker>> {
        let state = self.state.lock();
        let mut suspended = Vec::new();

        for worker in state.consumers().filter(|worker| members.contains(&worker.member.id)) {
            if let Some(deadline) = &worker.poll_deadline {
                deadline.suspend();
                suspended.push(worker.clone());
            }
        }
        suspended
    }

    pub(super) fn resume_poll_deadlines(self: &Arc<Self>, workers: &[Arc<Worker>], now: Timestamp) {
        for deadline in workers.iter().filter_map(|worker| worker.poll_deadline.as_ref()) {
            deadline.resume(now);
            self.schedule_poll_check();
        }
    }

    /// Runs `wait`, which blocks until the worker has records. It has no poll deadline meanwhile.
    #[inline]
    pub(crate) fn while_blocked<R>(
        self: &Arc<Self>,
        worker: &Worker,
        wait: impl FnOnce() -> R,
    ) -> R {
        if let Some(deadline) = &worker.poll_deadline {
            deadline.set_blocked(true);
        }

        let result = wait();

        if let Some(deadline) = &worker.poll_deadline {
            deadline.set_blocked(false);
            self.schedule_poll_check();
        }
        result
    }

    /// Carries out the effects of a window operation, other than those on the log.
    pub(super) fn apply(self: &Arc<Self>, partition: u32, effects: Effects) {
        if let Some(time) = effects.timer {
            let check = LeaseCheck { membership: Arc::downgrade(self), partition };
            self.runtime.timer.wake_at(&self.lease_checks, time, Arc::new(check).into());
        }
        if let Some(member) = effects.stalled {
            self.rebalance(|state, changed| {
                let stalled =
                    state.workers().filter(|w| w.member.id == member && w.covers(partition));
                changed
                    .extend(stalled.inspect(|worker| worker.stalled.store(true, Relaxed)).cloned());
            });
            self.cursors[partition as usize].finish_stall(member);
        }
        if effects.wake {
            self.readers(partition).iter().for_each(Worker::notify);
        }
        // Events come last, so that a slow subscriber does not delay the redelivery.
        effects.expired.for_each(|ExpiredLease { member: id, offset, count }| {
            let member = self.members().into_iter().find(|member| member.id == id);
            let name = member.as_ref().map(|member| &*member.name);
            trace::lease_expired(self.origin(partition), name, offset, count);
        });
    }

    /// Adds a member and returns its workers. Each of them must eventually leave.
    pub(crate) fn join(
        self: &Arc<Self>,
        name: String,
        kind: MemberKind,
        fixed: Option<Vec<u32>>,
    ) -> Result<Vec<Arc<Worker>>, Error> {
        let all = self.partitions();
        if let Some(&partition) = fixed.iter().flatten().find(|p| !all.contains(p)) {
            return Err(Error::PartitionNotFound(partition));
        }
        let partitions: Vec<_> = match (kind, &fixed) {
            (MemberKind::PushPerPartition, None) => all.map(Some).collect(),
            (MemberKind::PushPerPartition, Some(fixed)) => {
                fixed.iter().copied().map(Some).collect()
            }
            _ => vec![None],
        };
        let clock = &self.runtime.clock;
        let first_deadline = self.max_poll_interval.map(|lease| clock.now().saturating_add(lease));
        self.rebalance(|state, changed| {
            if state.closed {
                return Err(Error::Closed);
            }
            for (other, _) in &state.members {
                if other.name == name {
                    return Err(Error::MemberExists {
                        group: self.group.to_string(),
                        member: name,
                    });
                }
                let is_taken = |p: &&u32| other.fixed.as_ref().is_some_and(|f| f.contains(p));
                // In shared and key order there is no assignor, and fixed partitions may overlap.
                if let Some(partition) = self.assignor.and(fixed.iter().flatten().find(is_taken)) {
                    let reason = format!("member `{}` has partition {partition}", other.name);
                    return Err(Error::invalid("partitions", reason));
                }
            }
            state.next_id += 1;
            let member = Arc::new(Member {
                id: MemberId(state.next_id),
                name,
                group: self.group.clone(),
                kind,
                fixed,
                runtime: self.runtime.clone(),
                stopping: CancellationToken::new(),
                last_partitions: OnceLock::new(),
                unsubscribe_ends: OnceLock::new(),
                finished: CancellationToken::new(),
                interrupted: AtomicBool::new(false),
                never_collects: false.into(),
            });

            let new_worker = |partition| {
                let is_push = kind != MemberKind::Pull;
                let new_deadline = |lease| PollDeadline::new(clock.clone(), lease, is_push).into();

                Arc::new(Worker {
                    member: member.clone(),
                    partition,
                    changed: AtomicBool::new(true),
                    stalled: AtomicBool::new(false),
                    poll_deadline: self.max_poll_interval.map(new_deadline),
                    waker: ArcCell::default(),
                    thread: Default::default(),
                })
            };
            let workers: Vec<_> = partitions.into_iter().map(new_worker).collect();

            let was_alone = !state.can_move_partitions();
            state.members.push((member, workers.clone()));

            // A consumer does not renew its deadline while it is alone, so that starts now too.
            for worker in state.workers() {
                let Some((deadline, time)) = worker.poll_deadline.as_ref().zip(first_deadline)
                else {
                    continue;
                };
                if was_alone || worker.member.id == workers[0].member.id {
                    deadline.postpone(time);
                    changed.push(worker.clone());
                }
            }
            Ok(workers)
        })
    }

    /// Takes a member's partitions away and tells its workers to finish.
    pub(super) fn stop(self: &Arc<Self>, member: &Member) {
        if member.last_partitions().is_none() {
            let state = self.state.lock();
            if let Some((_, workers)) = state.members.iter().find(|(m, _)| m.id == member.id) {
                member.last_partitions.get_or_init(|| self.partitions_of(&state, workers).into());
            }
        }

        member.stopping.cancel();
        self.rebalance(|state, changed| {
            changed.extend(state.workers().filter(|w| w.member.id == member.id).cloned());
        });
    }

    /// Removes a worker of a stopped member. Returns `true` if it was the member's last.
    pub(super) fn remove(&self, worker: &Arc<Worker>) -> bool {
        let mut state = self.state.lock();
        state.members.retain_mut(|(_, workers)| {
            workers.retain(|other| !Arc::ptr_eq(other, worker));
            !workers.is_empty()
        });
        state.members.iter().all(|(member, _)| member.id != worker.member.id)
    }

    /// Records that a call that adds a member has succeeded.
    pub(super) fn confirm_join(&self) {
        self.state.lock().has_had_member = true;
    }

    /// Closes the group to new members and returns `true` if it has had a member, and now has none
    /// other than `except`.
    pub(super) fn close_if_empty(&self, except: Option<MemberId>) -> bool {
        let mut state = self.state.lock();
        if !state.has_had_member {
            return false;
        }

        let is_empty = state.members.iter().all(|(member, _)| Some(member.id) == except);
        state.closed |= is_empty;
        is_empty
    }

    /// Tells the consumers that the broker is closing.
    pub(crate) fn begin_close(&self) {
        let mut state = self.state.lock();
        state.closing = true;

        let consumers = Vec::from_iter(state.consumers().cloned());
        for worker in &consumers {
            worker.changed.store(true, Relaxed);
        }
        drop(state);

        consumers.iter().for_each(Worker::notify);
    }

    /// Returns a number for each task or thread that waits for one of the consumers.
    pub(crate) fn waiter_ids(&self) -> Vec<usize> {
        // Reading a waker can drop an earlier one, so it needs the lock to be released.
        let consumers = Vec::from_iter(self.state.lock().consumers().cloned());

        let active = consumers.iter().filter(|worker| !worker.member.stopping.is_cancelled());
        active.filter_map(|worker| worker.waiter_id()).collect()
    }

    /// Keeps an ephemeral group from being deleted when its last member leaves.
    pub(crate) fn outlive_members(&self) {
        self.state.lock().outlives_members = true;
    }

    pub(super) fn outlives_members(&self) -> bool {
        self.state.lock().outlives_members
    }

    pub(crate) fn end_drain(&self) {
        self.state.lock().has_drain_ended = true;
    }

    pub(super) fn has_drain_ended(&self) -> bool {
        self.state.lock().has_drain_ended
    }

    /// Refuses new members, and tells the consumers that their assignment is final. If the group is
    /// `deleted`, it also tells the push members.
    pub(super) fn close(self: &Arc<Self>, deleted: bool) {
        self.rebalance(|state, changed| {
            if state.deleted {
                return;
            }

            state.closed = true;
            state.deleted = deleted;
            if deleted {
                // Partitions still move between the members while those leave.
                for (member, workers) in &state.members {
                    member
                        .last_partitions
                        .get_or_init(|| self.partitions_of(state, workers).into());
                }
            }
            changed.extend(state.workers().cloned());
        });
    }

    /// Returns a worker's assignment. A stalled worker gets its partitions back by calling this.
    pub(crate) fn assignment(self: &Arc<Self>, worker: &Arc<Worker>) -> Assignment {
        let mut state = self.state.lock();
        while worker.stalled.load(Relaxed) {
            drop(state);
            self.rebalance(|_, _| worker.stalled.store(false, Relaxed));
            state = self.state.lock();
        }
        worker.changed.store(false, Relaxed);

        let is_consumer = worker.member.kind == MemberKind::Pull;
        if let Some(deadline) = worker.poll_deadline.as_ref().filter(|_| !is_consumer) {
            deadline.set_exempt(true);
        }

        // A task that finishes stops its whole member, whose other tasks may still have records. On
        // a sealed topic, tasks therefore run until `close` stops them.
        let is_closed = state.deleted || (state.closed && is_consumer);
        Assignment {
            partitions: self.partitions().filter(|&p| self.reads(&state, worker, p)).collect(),
            is_final: is_closed || worker.member.stopping.is_cancelled(),
            is_closing: state.closing || state.closed,
            has_poll_deadline: is_consumer
                && worker.poll_deadline.is_some()
                && state.can_move_partitions(),
        }
    }

    /// Returns `true` if no member can join, and all that remain have been stopped.
    pub(super) fn has_ended(&self) -> bool {
        let state = self.state.lock();
        state.closed && state.members.iter().all(|(member, _)| member.stopping.is_cancelled())
    }

    /// Returns `true` if no member can ever read a partition again.
    pub(super) fn is_abandoned(&self, partition: u32) -> bool {
        let state = self.state.lock();
        let excludes =
            |member: &Member| member.fixed.as_ref().is_some_and(|f| !f.contains(&partition));
        state.closed && state.members.iter().all(|(member, _)| excludes(member))
    }

    pub(crate) fn members(&self) -> Vec<Arc<Member>> {
        self.state.lock().members.iter().map(|(member, _)| member.clone()).collect()
    }

    pub(crate) fn workers(&self) -> Vec<Arc<Worker>> {
        self.state.lock().workers().cloned().collect()
    }

    pub(super) fn stats(&self) -> Vec<MemberStats> {
        let state = self.state.lock();
        let stats = state.members.iter().map(|(member, workers)| MemberStats {
            name: member.name.clone(),
            partitions: self.partitions_of(&state, workers),
            stalled: workers.iter().any(|worker| worker.stalled.load(Relaxed)),
        });
        stats.collect()
    }
}

/// The timer's entry for the poll deadlines of a group.
struct PollCheck(Weak<Membership>);

impl Wake for PollCheck {
    fn wake(self: Arc<Self>) {
        let Some(membership) = self.0.upgrade() else { return };
        let now = unwind::contain(|| membership.runtime.clock.now()).unwrap_or_default();

        // The rebalance schedules the next check.
        membership.rebalance(|state, changed| {
            state.has_poll_check = false;

            for (worker, deadline) in state.poll_deadlines() {
                if deadline <= now && deadline != Timestamp::MAX {
                    worker.stalled.store(true, Relaxed);
                    changed.push(worker.clone());
                }
            }
        });
    }
}

/// The timer's entry for the lease of one partition.
struct LeaseCheck {
    membership: Weak<Membership>,
    partition: u32,
}

impl Wake for LeaseCheck {
    fn wake(self: Arc<Self>) {
        if let Some(membership) = self.membership.upgrade() {
            let cursor = &membership.cursors[self.partition as usize];
            let effects = cursor.check_lease(membership.moment(self.partition));

            // A record that has left the log can be skipped now that it is no longer in flight. No
            // member may be asking, and the timer must not drop payloads, so a waiter does that.
            if effects.wake {
                membership.commit_waiters[self.partition as usize].fence_and_wake();
            }
            membership.apply(self.partition, effects);
        }
    }
}

//! What a waiting call holds up, and how the call's thread knows that.

use std::cell::Cell;
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::{Arc, Weak};

#[cfg(ringlog_loom)]
use loom::thread_local;

use super::task_scope;
use crate::delivery::window::{DeliveryId, Window};
use crate::group::membership::Worker;
use crate::group::{GroupState, GroupWorker};
use crate::types::{MemberId, Position};

/// One record of one delivery.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct HeldRecord {
    pub(crate) position: Position,
    pub(crate) id: DeliveryId,
}

impl HeldRecord {
    /// Returns `true` if the record is in `partition`, and still belongs to this delivery.
    fn is_held_in(&self, partition: u32, window: &Window) -> bool {
        self.position.partition == partition
            && window.delivery_of(self.position.offset) == Some(self.id)
    }

    /// Returns `true` if this is the record at `oldest`, and only this delivery can settle it.
    fn prevents_commit(&self, partition: u32, oldest: u64, window: &Window) -> bool {
        self.is_held_in(partition, window) && self.position.offset == oldest
    }
}

/// The concurrency of a handler that is not async. Its consumer cannot receive until it returns.
pub(crate) const BLOCKING: usize = 0;

/// One call of a consumer's handler.
#[derive(Clone, Copy)]
pub(super) struct HandlerCall {
    pub(super) record: HeldRecord,
    /// The most calls that the handler's worker runs at once, or [`BLOCKING`].
    pub(super) concurrency: usize,
}

impl HandlerCall {
    fn is_blocking(&self) -> bool {
        self.concurrency == BLOCKING
    }
}

/// A handler that this thread is running.
#[derive(Clone)]
pub(crate) struct RunningHandler {
    pub(crate) owner: GroupWorker,
    /// Present if the handler is a consumer's, except between the calls of `Consumer::run`.
    call: Option<HandlerCall>,
}

impl RunningHandler {
    /// Describes the innermost handler of this thread, which belongs to `owner`.
    pub(crate) fn innermost(owner: GroupWorker) -> Self {
        // A simulator can run a push handler inside the call of a consumer's handler.
        let call = HANDLER_CALL
            .with(Cell::get)
            .filter(|_| owner.worker.member.is_consumer());

        Self { owner, call }
    }

    /// Returns `true` if this is the handler of `Batch::process`.
    pub(crate) fn processes_batch(&self) -> bool {
        self.call.is_some_and(|call| call.is_blocking())
    }

    /// Returns the record of this call if the handler is async. A pending future suspends such a
    /// call, and none of the worker's other calls.
    pub(crate) fn async_record(&self) -> Option<HeldRecord> {
        let call = self.call.filter(|call| !call.is_blocking())?;
        Some(call.record)
    }

    /// Returns the number of `running` handlers, from the innermost on, that a pending future
    /// suspends. The next one can only block its thread on the future, and with it all the others.
    pub(crate) fn count_async(running: &[Self]) -> usize {
        let is_async = |handler: &&Self| handler.async_record().is_some();
        running.iter().take_while(is_async).count()
    }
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

    /// One call of a consumer's handler cannot settle its record. The consumer's other calls and
    /// its receipts are not affected.
    Handler {
        worker: Arc<Worker>,
        call: HandlerCall,
    },

    /// The record's dead letter cannot be finished, and the `receiver` cannot acquire records.
    DeadLetter {
        record: HeldRecord,
        receiver: Option<MemberId>,
    },
}

impl Hold {
    /// Returns what a call holds up if it blocks this thread. `running` are the thread's handlers,
    /// innermost first, and their holds are in the same order.
    pub(crate) fn of_thread(running: Vec<RunningHandler>) -> Vec<Self> {
        let mut holds = dead_letter_holds();

        for RunningHandler { owner, call } in running {
            let Some(group) = owner.group.upgrade() else {
                continue;
            };

            let worker = owner.worker;
            let kind = match call {
                Some(call) if call.is_blocking() => HoldKind::Handler { worker, call },
                _ => HoldKind::Worker(worker),
            };
            holds.push(Self { group, kind });
        }

        holds
    }

    /// Returns what a future that this thread is polling holds up while it is pending.
    #[cfg(feature = "async")]
    pub(crate) fn of_future(running: Vec<RunningHandler>) -> Vec<Self> {
        // A blocking handler does not count if it polls `Consumer::run`. That future usually is a
        // task of its own, on an executor that the handler happens to be driving.
        if RunningHandler::count_async(&running) > 0 {
            return Self::of_async_handlers(running);
        }

        // The handler only drives the executor of such a task, and need not wait for the task.
        if task_scope::is_in_other_task() {
            return Vec::new();
        }

        // A handler that is not async, or a hook, can block its thread on this future.
        Self::of_thread(running)
    }

    /// Returns what the async handlers that this thread is polling hold up while they are
    /// suspended.
    #[cfg(feature = "async")]
    pub(crate) fn of_async_handlers(mut running: Vec<RunningHandler>) -> Vec<Self> {
        if task_scope::is_in_other_task() {
            return Vec::new();
        }

        running.truncate(RunningHandler::count_async(&running));

        let mut holds = Vec::new();
        for RunningHandler { owner, call } in running {
            if let (Some(group), Some(call)) = (owner.group.upgrade(), call) {
                let worker = owner.worker;
                let kind = HoldKind::Handler { worker, call };
                holds.push(Self { group, kind });
            }
        }

        holds
    }

    /// Returns the worker whose handler has made the call, unless a dead-letter hook has.
    pub(super) fn worker(&self) -> Option<&Arc<Worker>> {
        match &self.kind {
            HoldKind::Worker(worker) | HoldKind::Handler { worker, .. } => Some(worker),
            HoldKind::DeadLetter { .. } => None,
        }
    }

    /// Returns the call of a consumer's handler, if that is all that is held up.
    pub(super) fn handler_call(&self) -> Option<HandlerCall> {
        match self.kind {
            HoldKind::Handler { call, .. } => Some(call),
            HoldKind::Worker(_) | HoldKind::DeadLetter { .. } => None,
        }
    }

    /// Returns `true` if this keeps the consumer `worker` from receiving, although other threads
    /// can still settle its receipts.
    pub(super) fn prevents_receive(&self, worker: &Worker) -> bool {
        match &self.kind {
            // A push member can have other workers, and the calling one has a hold of its own.
            HoldKind::DeadLetter { receiver, .. } => {
                worker.member.is_consumer() && *receiver == Some(worker.member.id)
            }
            HoldKind::Handler { worker: own, call } => {
                call.is_blocking() && ptr::eq(&**own, worker)
            }
            HoldKind::Worker(_) => false,
        }
    }

    /// Returns `true` if this keeps a delivery of `member` in flight, and no lease will end that.
    pub(super) fn keeps_in_flight(
        &self,
        partition: u32,
        id: DeliveryId,
        member: MemberId,
        window: &Window,
    ) -> bool {
        let is_held = match &self.kind {
            HoldKind::Worker(worker) => worker.member.id == member && worker.covers(partition),
            HoldKind::Handler { call, .. } => {
                call.record.position.partition == partition && call.record.id == id
            }
            HoldKind::DeadLetter { .. } => false,
        };

        is_held && !window.is_lease_running(id)
    }

    /// Returns `true` if this alone keeps the group from passing `oldest` in a partition.
    pub(super) fn prevents_commit(&self, partition: u32, oldest: u64, window: &Window) -> bool {
        if self.ends_with_lease(window) {
            return false;
        }

        match &self.kind {
            HoldKind::Worker(worker) => {
                worker.covers(partition) && window.commit_waits_for(worker.member.id, oldest)
            }
            HoldKind::Handler { call, .. } => {
                call.record.prevents_commit(partition, oldest, window)
            }
            HoldKind::DeadLetter { record, .. } => {
                let is_in_partition = record.position.partition == partition;

                record.prevents_commit(partition, oldest, window)
                    || (is_in_partition && self.group.commit_waits_behind(*record, oldest, window))
            }
        }
    }

    /// Returns `true` if this alone keeps every member from acquiring records of a partition.
    pub(super) fn prevents_acquire(&self, partition: u32, window: &Window) -> bool {
        if self.ends_with_lease(window) {
            return false;
        }

        match &self.kind {
            HoldKind::Worker(worker) => {
                worker.covers(partition) && window.acquire_waits_for(worker.member.id)
            }
            HoldKind::Handler { call, .. } => {
                // In partition order, a consumer makes one call at a time for each partition.
                let is_partition_order = self.group.settings.window.is_partition_order();
                is_partition_order && call.record.is_held_in(partition, window)
            }
            HoldKind::DeadLetter { .. } => false,
        }
    }

    /// Returns `true` if the window will take the held records back when their lease expires.
    fn ends_with_lease(&self, window: &Window) -> bool {
        match &self.kind {
            HoldKind::Worker(worker) => window.has_running_lease(worker.member.id),
            HoldKind::Handler { call, .. } => window.is_lease_running(call.record.id),
            HoldKind::DeadLetter { .. } => false,
        }
    }
}

thread_local! {
    /// The call of a consumer's handler that this thread is running.
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static HANDLER_CALL: Cell<Option<HandlerCall>> = Cell::new(None);
}

/// Replaces this thread's call of a consumer's handler for as long as it lives.
pub(crate) struct CallScope {
    outer: Option<HandlerCall>,
}

impl CallScope {
    /// For code that drives a consumer. A call that encloses that code belongs to another consumer.
    #[cfg(feature = "async")]
    pub(crate) fn between_calls() -> Self {
        Self::enter(None)
    }

    #[inline]
    fn enter(call: Option<HandlerCall>) -> Self {
        let outer = HANDLER_CALL.with(|slot| slot.replace(call));
        Self { outer }
    }
}

impl Drop for CallScope {
    #[inline]
    fn drop(&mut self) {
        HANDLER_CALL.with(|slot| slot.set(self.outer));
    }
}

/// Runs `handle`, which calls or polls a consumer's handler for `record`. The consumer runs up to
/// `concurrency` calls at once.
#[inline]
pub(crate) fn while_handling<R>(
    record: HeldRecord,
    concurrency: usize,
    handle: impl FnOnce() -> R,
) -> R {
    let _scope = CallScope::enter(Some(HandlerCall {
        record,
        concurrency,
    }));

    handle()
}

thread_local! {
    /// The dead letters that this thread is building, innermost first. There can be several,
    /// because a hook can fail another record.
    ///
    /// It has no destructor, so a thread can still use it while it is exiting.
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static DEAD_LETTERS: Cell<ManuallyDrop<Vec<Hold>>> = Cell::default();
}

fn replace_dead_letter_holds(holds: Vec<Hold>) -> Vec<Hold> {
    let old = DEAD_LETTERS.with(|slot| slot.replace(ManuallyDrop::new(holds)));
    ManuallyDrop::into_inner(old)
}

/// Returns the holds of the dead letters that this thread is building.
fn dead_letter_holds() -> Vec<Hold> {
    // A `Cell` cannot be borrowed, so this takes the list out and puts a copy back.
    let holds = replace_dead_letter_holds(Vec::new());
    replace_dead_letter_holds(holds.clone());

    holds
}

/// Runs `build`, which builds the dead letter of `record` and must not unwind. `receiver` is the
/// member that cannot receive meanwhile, because the thread is in its receive or in a call on its
/// batch.
pub(crate) fn while_building<R>(
    group: &GroupState,
    record: HeldRecord,
    receiver: Option<MemberId>,
    build: impl FnOnce() -> R,
) -> R {
    let mut holds = dead_letter_holds();
    if let Some(group) = group.this.upgrade() {
        let kind = HoldKind::DeadLetter { record, receiver };
        holds.insert(0, Hold { group, kind });
    }
    let outer = replace_dead_letter_holds(holds);
    let _task = task_scope::TaskScope::enter();

    let result = build();

    replace_dead_letter_holds(outer);
    result
}

/// Returns `true` if this thread is running the dead-letter hook or the payload copy of any group.
pub(crate) fn is_building_dead_letter() -> bool {
    !dead_letter_holds().is_empty()
}

/// Returns the groups for which this thread is building a dead letter.
pub(crate) fn groups_in_hook() -> Vec<Weak<GroupState>> {
    let holds = dead_letter_holds();
    holds
        .iter()
        .map(|hold| Arc::downgrade(&hold.group))
        .collect()
}

/// Returns the partitions of `group` for which this thread is building a dead letter.
pub(crate) fn partitions_in_hook(group: &GroupState) -> Vec<u32> {
    let mut partitions = Vec::new();

    for hold in dead_letter_holds() {
        if let HoldKind::DeadLetter { record, .. } = hold.kind {
            if ptr::eq(&*hold.group, group) {
                partitions.push(record.position.partition);
            }
        }
    }

    partitions
}

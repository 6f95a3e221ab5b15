//! Finding the records that the caller of a publish is processing.
//!
//! Such a caller may publish while the broker drains, and keeps its leases while it waits for
//! capacity. How it is recognized depends on its driver:
//!
//! - The library calls push handlers and the handlers of `run` and `Batch::process`, and notes
//!   their worker as the [current](super::current) one.
//! - A blocking consumer is recognized by the thread that receives its records.
//! - An async consumer is recognized by the waker of its task.
//! - The calls of `Deliveries::for_each_concurrent` have wakers of their own, so each notes its
//!   record while it is polled.
//!
//! If the group has a lease, each receive notes its thread. Otherwise the thread matters only to a
//! close, so only a receive that takes a lock notes it. The first receive during a close always
//! does.

use std::cell::Cell;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::Waker;

#[cfg(ringlog_loom)]
use loom::thread_local;

use crate::executor::Runtime;
use crate::group::deadlock::{HeldRecord, RunningHandler, is_in_other_task};
use crate::group::{GroupState, GroupWorker, SuspendedLeases, WaitingDeliveries, Worker};
use crate::sync::ArcCell;
use crate::sync::atomic::AtomicBool;
use crate::types::publish_error::PublishErrorKind;
use crate::types::refusal::{Backpressure, Closed};

/// The id that no thread has.
const NO_THREAD: usize = 0;

/// What a thread knows about the consumers that it runs.
struct ThreadState {
    /// The thread's id, or [`NO_THREAD`] until it first receives records.
    id: Cell<usize>,
    /// The address of the runtime whose close has refused a publish since the last receive.
    refused_by: Cell<Option<usize>>,
    /// The call of `for_each_concurrent` that the thread is polling.
    stream_call: Cell<Option<StreamCall>>,
}

/// A future that processes one delivery of a stream.
#[derive(Clone, Copy)]
#[cfg_attr(
    not(feature = "async"),
    allow(dead_code, reason = "only a stream creates one")
)]
struct StreamCall {
    /// The address of the stream's worker.
    worker: usize,
    record: HeldRecord,
}

impl StreamCall {
    fn current() -> Option<Self> {
        THREAD.with(|thread| thread.stream_call.get())
    }

    fn is_of(&self, worker: &Arc<Worker>) -> bool {
        self.worker == Arc::as_ptr(worker).addr()
    }
}

thread_local! {
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static THREAD: ThreadState = ThreadState {
        id: Cell::new(NO_THREAD),
        refused_by: Cell::new(None),
        stream_call: Cell::new(None),
    };
}

/// Notes that this thread is receiving records for a pull consumer.
///
/// The consumer's code runs outside the library, so only the thread can link a later publish to it.
/// A push member does not need this, because it is the [current worker](super::current) during its
/// handler's calls.
pub(super) fn note_receive(worker: &Worker) {
    static NEXT_ID: AtomicUsize = AtomicUsize::new(NO_THREAD + 1);

    THREAD.with(|thread| {
        if thread.id.get() == NO_THREAD {
            thread.id.set(NEXT_ID.fetch_add(1, Relaxed));
        }

        // An earlier refusal has nothing to do with the records that follow.
        thread.refused_by.set(None);
        worker.thread.store(thread.id.get(), Relaxed);
    });
}

/// Notes that a task has received for `worker`. The thread does not identify that task, because it
/// also runs others.
#[cfg(feature = "async")]
#[inline]
pub(super) fn note_async_receive(worker: &Worker) {
    worker.thread.store(NO_THREAD, Relaxed);
}

/// Runs `poll`, which polls the future that processes `record` for the stream of `worker`.
#[cfg(feature = "async")]
pub(super) fn while_processing<R>(
    worker: &Arc<Worker>,
    record: HeldRecord,
    poll: impl FnOnce() -> R,
) -> R {
    /// Restores the outer call, even if the future panics.
    struct Restore(Option<StreamCall>);

    impl Drop for Restore {
        fn drop(&mut self) {
            THREAD.with(|thread| thread.stream_call.set(self.0));
        }
    }

    let call = StreamCall {
        worker: Arc::as_ptr(worker).addr(),
        record,
    };
    let outer = THREAD.with(|thread| thread.stream_call.replace(Some(call)));
    let _restore = Restore(outer);

    poll()
}

/// Returns the error of a publish that fails because the broker or the caller's member is shutting
/// down. If it is the broker, this also notes the refusal for this thread.
pub(crate) fn refuse_for_shutdown(runtime: &Arc<Runtime>) -> PublishErrorKind {
    if runtime.closing.is_cancelled() {
        THREAD.with(|thread| thread.refused_by.set(Some(Arc::as_ptr(runtime).addr())));
    }

    PublishErrorKind::Closed {
        source: Closed::by_shutdown(runtime),
    }
}

/// Returns `true` if the broker's close has refused a publish since this thread last received.
pub(super) fn was_refused(runtime: &Arc<Runtime>) -> bool {
    THREAD.with(|thread| thread.refused_by.get() == Some(Arc::as_ptr(runtime).addr()))
}

/// What is known about the caller of a publish.
struct Caller<'a> {
    /// The id of its thread, or [`NO_THREAD`] if that has never received records.
    thread: usize,
    /// The waker of its task, if the publish is async.
    waker: Option<&'a Waker>,
    stream_call: Option<StreamCall>,
}

impl<'a> Caller<'a> {
    fn current(waker: Option<&'a Waker>) -> Self {
        Self {
            thread: THREAD.with(|thread| thread.id.get()),
            waker,
            stream_call: StreamCall::current(),
        }
    }

    /// Returns `false` if the caller is certainly not a consumer.
    fn may_be_consumer(&self) -> bool {
        self.thread != NO_THREAD || self.waker.is_some() || self.stream_call.is_some()
    }

    /// Returns `true` if the caller processes the records of the consumer `worker`.
    fn is_consumer(&self, worker: &Arc<Worker>) -> bool {
        if self.stream_call.is_some_and(|call| call.is_of(worker)) {
            return true;
        }

        let receiving_thread = worker.thread.load(Relaxed);
        if receiving_thread != NO_THREAD {
            return receiving_thread == self.thread;
        }

        // The consumer receives on a task.
        self.waker.is_some_and(|waker| worker.is_woken_by(waker))
    }
}

/// A pull consumer, which may have been dropped.
#[derive(Clone)]
struct WeakConsumer {
    group: Weak<GroupState>,
    worker: Weak<Worker>,
}

impl WeakConsumer {
    fn new(group: &Arc<GroupState>, worker: &Arc<Worker>) -> Self {
        Self {
            group: Arc::downgrade(group),
            worker: Arc::downgrade(worker),
        }
    }

    fn is_alive(&self) -> bool {
        self.worker.strong_count() > 0
    }
}

/// The pull consumers that a publish must recognize: those that have a lease, and all of them once
/// the broker is closing.
#[derive(Default)]
pub(crate) struct Consumers {
    list: ArcCell<Vec<WeakConsumer>>,
    /// Whether a close has begun to list the consumers. It needs no ordering of its own, because a
    /// close and a joining consumer both take the group's membership lock.
    is_closing: AtomicBool,
}

impl Consumers {
    /// Adds those of `workers` that are pull consumers.
    pub(crate) fn add(&self, group: &Arc<GroupState>, workers: &[Arc<Worker>]) {
        let consumers = workers
            .iter()
            .filter(|worker| worker.member.is_consumer())
            .map(|worker| WeakConsumer::new(group, worker))
            .collect();

        self.extend(consumers);
    }

    fn extend(&self, added: Vec<WeakConsumer>) {
        if added.is_empty() {
            return;
        }

        // A consumer does not remove itself, so this discards those that have been dropped.
        self.list.update(|old| {
            let alive = old.iter().filter(|consumer| consumer.is_alive());
            let new = alive.chain(&added).cloned().collect();

            (new, ())
        });
    }

    /// Lets publishes recognize the consumers of `groups`, and find out without a lock whether
    /// those have records in flight.
    pub(crate) fn begin_close(&self, groups: impl Iterator<Item = Arc<GroupState>>) {
        // Either the loop finds a consumer that is joining, or that consumer finds this flag.
        self.is_closing.store(true, Relaxed);

        let mut without_lease = Vec::new();
        for group in groups {
            let consumers = group.membership.consumers();
            if consumers.is_empty() {
                continue;
            }

            let members: Vec<_> = consumers.iter().map(|worker| worker.member.id).collect();
            for partition in group.partitions() {
                group.cursor(partition).begin_close(&members);
            }

            // Consumers with a lease were added when they joined.
            if group.settings.window.lease.is_none() {
                for worker in &consumers {
                    without_lease.push(WeakConsumer::new(&group, worker));
                }
            }
        }

        self.extend(without_lease);
    }

    /// Returns `true` if [`begin_close`](Self::begin_close) may have missed a consumer that the
    /// caller has just added to its group.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Relaxed)
    }

    /// Removes all consumers, because the broker has closed.
    pub(crate) fn clear(&self) {
        self.list.update(|_| (Vec::new(), ()));
    }

    /// Returns the consumers whose records the caller processes. `waker` is present if its publish
    /// is async.
    fn of_caller(&self, waker: Option<&Waker>) -> Vec<GroupWorker> {
        let caller = Caller::current(waker);
        if !caller.may_be_consumer() {
            return Vec::new();
        }

        self.list.read(|consumers| {
            let mut found = Vec::new();

            for consumer in consumers {
                let Some(worker) = consumer.worker.upgrade() else {
                    continue;
                };

                if caller.is_consumer(&worker) {
                    let group = consumer.group.clone();
                    found.push(GroupWorker { group, worker });
                }
            }

            found
        })
    }

    /// Returns `true` if the caller is a consumer that has records in flight during a close.
    pub(crate) fn caller_has_records(&self, waker: Option<&Waker>) -> bool {
        for GroupWorker { group, worker } in self.of_caller(waker) {
            let Some(group) = group.upgrade() else {
                continue;
            };

            for partition in group.partitions() {
                if group.cursor(partition).may_have_in_flight(worker.member.id) {
                    return true;
                }
            }
        }

        false
    }

    /// Suspends the leases of a caller that is about to wait for capacity in `topic`.
    ///
    /// `handlers` are those that are running, innermost first. `waker` is present if the wait is
    /// async, and `output` is the group whose output the caller is using.
    pub(crate) fn suspend_leases(
        &self,
        handlers: Vec<RunningHandler>,
        waker: Option<&Waker>,
        output: Option<Arc<GroupState>>,
        topic: &Backpressure,
    ) -> SuspendedLeases {
        let mut leases = SuspendedLeases::default();
        let mut unattributed_output = output;

        for WaitingWorker { owner, only_record } in self.waiting_workers(&handlers, waker) {
            let Some(group) = owner.group.upgrade() else {
                continue;
            };

            let deliveries = match only_record {
                Some(record) => WaitingDeliveries::One(record.position.partition, record.id),
                None => WaitingDeliveries::Of(&owner.worker),
            };
            leases.add(&group, deliveries, topic);

            let is_same_group = |output: &Arc<GroupState>| Arc::ptr_eq(output, &group);
            if unattributed_output.as_ref().is_some_and(is_same_group) {
                unattributed_output = None;
            }
        }

        // The caller uses the output of a group without being one of its members. Its record has
        // been passed to another thread or task, and could be any of the group's.
        if let Some(group) = unattributed_output {
            leases.add(&group, WaitingDeliveries::All, topic);
        }

        leases
    }

    /// Returns the workers that cannot settle records while the caller waits.
    fn waiting_workers(
        &self,
        handlers: &[RunningHandler],
        waker: Option<&Waker>,
    ) -> Vec<WaitingWorker> {
        let mut workers = Vec::new();

        // An async wait stops only its own call of an async handler. Other handlers block on it.
        let suspended = match waker {
            Some(_) => RunningHandler::count_async(handlers),
            None => 0,
        };

        // Deadlock detection does not count another task as a part of the handlers, so only their
        // leases can end a cycle through that task.
        let is_other_task = waker.is_some() && is_in_other_task();
        if !is_other_task {
            for (depth, handler) in handlers.iter().enumerate() {
                workers.push(WaitingWorker {
                    owner: handler.owner.clone(),
                    only_record: handler.async_record().filter(|_| depth < suspended),
                });
            }
        }

        // The code that calls `Batch::process` can have the records of other consumers too.
        let is_consumer_code = handlers.last().is_none_or(RunningHandler::processes_batch);
        if !is_consumer_code {
            return workers;
        }

        let can_suspend = waker.is_some() && handlers.is_empty();
        let stream_call = StreamCall::current().filter(|_| can_suspend);

        for owner in self.of_caller(waker) {
            let is_same = |known: &RunningHandler| Arc::ptr_eq(&known.owner.worker, &owner.worker);
            if handlers.iter().any(is_same) {
                continue;
            }

            let own_call = stream_call.filter(|call| call.is_of(&owner.worker));
            let only_record = own_call.map(|call| call.record);
            workers.push(WaitingWorker { owner, only_record });
        }

        workers
    }
}

/// A worker on whose behalf a call waits.
struct WaitingWorker {
    owner: GroupWorker,
    /// The record that waits, if the worker can still settle its others.
    only_record: Option<HeldRecord>,
}

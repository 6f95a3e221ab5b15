//! Finds the records that the caller of a publish is processing.
//!
//! Such a caller may publish while the broker drains, and keeps its leases while it waits for
//! capacity. The library calls push handlers and the handlers of `run`, so it knows them. A pull
//! consumer is recognized by the thread that receives its records, or by the waker of its task.
//! The calls of `Deliveries::for_each_concurrent` have their own wakers, and identify themselves.
//!
//! Each receive notes the thread if the group has a lease. Otherwise the thread matters only to a
//! close, and is noted only by a receive that takes a lock, as the first one during a close does.

use std::cell::Cell;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::Waker;

#[cfg(ringlog_loom)]
use loom::thread_local;

use crate::executor::Runtime;
use crate::group::deadlock::HeldRecord;
use crate::group::{
    Group, GroupWorker, MemberKind, SuspendedLeases, WaitingDeliveries, Worker, deadlock,
};
use crate::sync::ArcCell;
use crate::sync::atomic::AtomicBool;
use crate::types::error::PublishError;
use crate::types::refusal::{Backpressure, Closed};

/// The id that no thread has.
const NO_THREAD: usize = 0;

struct ThreadState {
    /// It is assigned when the thread first receives records.
    id: Cell<usize>,
    /// The address of the runtime whose close has refused a publish since the last receive.
    refused_by: Cell<Option<usize>>,
    /// The call of `for_each_concurrent` that the thread is polling.
    stream_call: Cell<Option<StreamCall>>,
}

/// A future that processes one delivery of a stream.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "async"), allow(dead_code, reason = "only a stream creates one"))]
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
pub(super) fn note_receive(worker: &Worker) {
    static NEXT_ID: AtomicUsize = AtomicUsize::new(NO_THREAD + 1);

    THREAD.with(|thread| {
        if thread.id.get() == NO_THREAD {
            thread.id.set(NEXT_ID.fetch_add(1, Relaxed));
        }
        thread.refused_by.set(None);
        worker.thread.store(thread.id.get(), Relaxed);
    });
}

/// Notes that a task has received for `worker`. Its thread also runs unrelated tasks.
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

    let call = StreamCall { worker: Arc::as_ptr(worker).addr(), record };
    let _restore = Restore(THREAD.with(|thread| thread.stream_call.replace(Some(call))));
    poll()
}

/// Returns the error of a publish that fails because the broker or the caller's member is shutting
/// down. If it is the broker, this also notes the refusal for this thread.
pub(crate) fn refuse_for_shutdown(runtime: &Arc<Runtime>) -> PublishError<()> {
    if runtime.closing.is_cancelled() {
        THREAD.with(|thread| thread.refused_by.set(Some(Arc::as_ptr(runtime).addr())));
    }

    PublishError::Closed { value: (), source: Closed::by_shutdown(runtime) }
}

/// Returns `true` if the broker's close has refused a publish since this thread last received.
pub(super) fn was_refused(runtime: &Arc<Runtime>) -> bool {
    THREAD.with(|thread| thread.refused_by.get() == Some(Arc::as_ptr(runtime).addr()))
}

/// A pull consumer, which may have been dropped.
#[derive(Clone)]
struct WeakConsumer {
    group: Weak<Group>,
    worker: Weak<Worker>,
}

impl WeakConsumer {
    fn new(group: &Arc<Group>, worker: &Arc<Worker>) -> Self {
        Self { group: Arc::downgrade(group), worker: Arc::downgrade(worker) }
    }
}

/// The pull consumers that a publish must recognize: those that have a lease, and all of them once
/// the broker is closing.
#[derive(Default)]
pub(crate) struct Consumers {
    list: ArcCell<Vec<WeakConsumer>>,
    /// Whether a close has begun to list the consumers. The locks of the groups order it.
    is_closing: AtomicBool,
}

impl Consumers {
    /// Adds those of `workers` that are pull consumers.
    pub(crate) fn add(&self, group: &Arc<Group>, workers: &[Arc<Worker>]) {
        let consumers = workers.iter().filter(|worker| worker.member.kind == MemberKind::Pull);
        self.extend(consumers.map(|worker| WeakConsumer::new(group, worker)).collect());
    }

    fn extend(&self, added: Vec<WeakConsumer>) {
        if added.is_empty() {
            return;
        }

        self.list.update(|old| {
            let live = old.iter().filter(|consumer| consumer.worker.strong_count() > 0);
            (live.chain(&added).cloned().collect(), ())
        });
    }

    /// Lets publishes recognize the consumers of `groups`, and find out without a lock whether
    /// those have records in flight.
    pub(crate) fn begin_close(&self, groups: impl Iterator<Item = Arc<Group>>) {
        // Either the loop finds a consumer that is joining, or that consumer finds this flag.
        self.is_closing.store(true, Relaxed);

        let mut without_lease = Vec::new();
        for group in groups {
            let mut consumers = group.membership.workers();
            consumers.retain(|worker| worker.member.kind == MemberKind::Pull);
            if consumers.is_empty() {
                continue;
            }

            let members: Vec<_> = consumers.iter().map(|worker| worker.member.id).collect();
            for partition in group.partitions() {
                group.cursor(partition).begin_close(&members);
            }

            // The others were added when they joined.
            if group.settings.window.lease.is_none() {
                without_lease.extend(consumers.iter().map(|w| WeakConsumer::new(&group, w)));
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

    /// Returns the consumers that receive on this thread, or on the task of `waker`.
    fn of_caller(&self, waker: Option<&Waker>) -> Vec<GroupWorker> {
        let thread = THREAD.with(|thread| thread.id.get());
        let call = StreamCall::current();
        if thread == NO_THREAD && waker.is_none() && call.is_none() {
            return Vec::new();
        }

        let is_caller = |worker: &Arc<Worker>| match worker.thread.load(Relaxed) {
            _ if call.is_some_and(|call| call.is_of(worker)) => true,
            NO_THREAD => waker.is_some_and(|waker| worker.is_woken_by(waker)),
            receiver => receiver == thread,
        };
        let if_caller = |consumer: &WeakConsumer| {
            let worker = consumer.worker.upgrade().filter(is_caller)?;
            Some(GroupWorker { group: consumer.group.clone(), worker })
        };
        self.list.read(|consumers| consumers.iter().filter_map(if_caller).collect())
    }

    /// Returns `true` if the caller is a consumer that has records in flight during a close.
    pub(crate) fn caller_has_records(&self, waker: Option<&Waker>) -> bool {
        self.of_caller(waker).iter().any(|GroupWorker { group, worker }| {
            let Some(group) = group.upgrade() else { return false };
            group.partitions().any(|p| group.cursor(p).may_have_in_flight(worker.member.id))
        })
    }

    /// Suspends the leases of a caller that is about to wait for capacity in `topic`.
    ///
    /// `handler` is the worker whose handler is running, `waker` is present if the wait is async,
    /// and `output` is the group whose output the caller is using.
    pub(crate) fn suspend_leases(
        &self,
        handler: Option<GroupWorker>,
        waker: Option<&Waker>,
        output: Option<Arc<Group>>,
        topic: &Backpressure,
    ) -> SuspendedLeases {
        // A blocking wait stops every call of a task, and an async one stops only its own.
        let polled = waker.and_then(|_| deadlock::polled_record());
        let stream_call = waker.and_then(|_| StreamCall::current());
        let workers = handler.map_or_else(|| self.of_caller(waker), |worker| vec![worker]);

        let mut leases = SuspendedLeases::default();
        let mut unattributed_output = output;
        for GroupWorker { group, worker } in &workers {
            let Some(group) = group.upgrade() else { continue };
            let own_call = stream_call.filter(|call| call.is_of(worker));
            let deliveries = match own_call.map(|call| call.record).or(polled) {
                Some(record) => WaitingDeliveries::One(record.position.partition, record.id),
                None => WaitingDeliveries::Of(worker),
            };
            leases.add(&group, deliveries, topic);
            unattributed_output.take_if(|output| Arc::ptr_eq(output, &group));
        }

        // The record has been passed to another thread or task, so it could be any of the group's.
        if let Some(group) = unattributed_output {
            leases.add(&group, WaitingDeliveries::All, topic);
        }
        leases
    }
}

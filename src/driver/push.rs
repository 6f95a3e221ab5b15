//! The push driver: a task that fetches batches and calls a handler.

use std::cell::Cell;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Waker;

use super::batch::Batch;
use super::fetch::{Fetcher, NoRecords};
use super::record::Record;
use crate::executor::{Alarm, Job, Runtime, Scheduler, Step, Turn};
use crate::group::{Action, GroupState, GroupWorker, Member, Worker};
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind;
use crate::trace::{self, Origin};
use crate::types::failure::Failure;
use crate::wait::Sleep;

/// A worker, or none. It has no destructor, so using it in a thread-local variable needs no checks.
type Slot = Cell<ManuallyDrop<Option<Arc<GroupWorker>>>>;

#[cfg(not(ringlog_loom))]
thread_local! {
    /// The worker whose handler is running on this thread.
    static CURRENT: Slot = const { Cell::new(ManuallyDrop::new(None)) };
}
#[cfg(ringlog_loom)]
loom::thread_local! {
    static CURRENT: Slot = Cell::default();
}

#[inline(always)]
fn replace_current(worker: Option<Arc<GroupWorker>>) -> Option<Arc<GroupWorker>> {
    ManuallyDrop::into_inner(CURRENT.with(|current| current.replace(ManuallyDrop::new(worker))))
}

/// Returns the worker of any broker whose handler is running on the calling thread, if any.
pub(crate) fn running_worker() -> Option<GroupWorker> {
    let worker = replace_current(None);
    let copy = worker.as_deref().cloned();

    replace_current(worker);
    copy
}

/// Returns the worker of this broker whose handler is running on the calling thread, if any.
pub(crate) fn current_worker(runtime: &Arc<Runtime>) -> Option<Arc<Worker>> {
    let worker = running_worker()?.worker;
    Arc::ptr_eq(&worker.member.runtime, runtime).then_some(worker)
}

/// Returns the member of the [current worker](current_worker).
pub(crate) fn current_member(runtime: &Arc<Runtime>) -> Option<Arc<Member>> {
    current_worker(runtime).map(|worker| worker.member.clone())
}

/// Makes a worker the current one for as long as it lives.
pub(super) struct Scope<'a>(&'a mut Option<Arc<GroupWorker>>);

impl<'a> Scope<'a> {
    #[inline(always)]
    pub(super) fn enter(worker: &'a mut Option<Arc<GroupWorker>>) -> Self {
        *worker = replace_current(worker.take());
        Self(worker)
    }
}

impl Drop for Scope<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.0 = replace_current(self.0.take());
    }
}

/// Calls a handler, and turns a panic into a failure.
#[inline(always)]
pub(crate) fn call<R>(handler: impl FnOnce() -> Result<R, Failure>) -> Result<R, Failure> {
    catch_unwind(AssertUnwindSafe(handler)).unwrap_or_else(|payload| {
        let failure = Failure::from_panic(&*payload);
        unwind::drop_panic(payload);
        Err(failure)
    })
}

/// Returns the fields for the span of a handler call with `count` records.
pub(super) fn describe<'a, T>(
    member: &'a Member,
    first: Record<'a, T>,
    count: usize,
) -> trace::Call<'a> {
    let origin = Origin {
        topic: first.topic,
        group: &member.group,
        partition: first.partition(),
    };
    let (offset, attempt) = (first.offset(), first.attempt);
    trace::Call {
        origin,
        member: &member.name,
        offset,
        count,
        attempt,
    }
}

/// Polls a handler's future, and turns a panic into a failure.
#[cfg(feature = "async")]
pub(crate) fn poll_call(
    future: std::pin::Pin<&mut impl Future<Output = Result<(), Failure>>>,
    cx: &mut std::task::Context<'_>,
) -> std::task::Poll<Result<(), Failure>> {
    call(|| Ok(future.poll(cx))).unwrap_or_else(|panic| Err(panic).into())
}

/// Processes and settles a batch.
pub(crate) trait Handler<T>: Send + 'static {
    /// Whether the handler is called once for each record.
    const PER_RECORD: bool;

    /// `on_failure` decides what happens to records for which the handler fails. On a pool, the
    /// records that remain when the `turn` is over are released.
    fn handle(
        &mut self,
        batch: Batch<'_, T>,
        member: &Member,
        turn: Option<&mut Turn<'_>>,
        on_failure: impl Fn(Failure) -> Action,
    );
}

pub(crate) struct PerRecord<F>(pub(crate) F);

impl<T: 'static, F> Handler<T> for PerRecord<F>
where
    F: FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
{
    const PER_RECORD: bool = true;

    #[inline(always)]
    fn handle(
        &mut self,
        batch: Batch<'_, T>,
        member: &Member,
        turn: Option<&mut Turn<'_>>,
        on_failure: impl Fn(Failure) -> Action,
    ) {
        // Even a disabled span in the loop would nearly double the cost of each record.
        if turn.is_some() || trace::Span::may_be_enabled() {
            return handle_with_checks(&mut self.0, batch, member, turn, on_failure);
        }
        batch.settle_each(|record| {
            call(|| (self.0)(record)).map_or_else(&on_failure, |()| Action::Ack)
        });
    }
}

/// The per-record loop for a handler that runs in spans or on a pool.
#[cold]
#[inline(never)]
fn handle_with_checks<T: 'static>(
    handler: &mut dyn FnMut(Record<'_, T>) -> Result<(), Failure>,
    batch: Batch<'_, T>,
    member: &Member,
    mut turn: Option<&mut Turn<'_>>,
    on_failure: impl Fn(Failure) -> Action,
) {
    let first = batch.offsets().start;
    let has_spans = trace::Span::may_be_enabled();

    batch.settle_each(|record| {
        if let Some(turn) = &mut turn {
            // The first record is always handled, so that every batch makes progress.
            if record.offset() != first && !turn.may_continue(&*member.runtime.clock) {
                return Action::Release;
            }
        }

        let result = if has_spans {
            let span = trace::Span::new(|| describe(member, record, 1));
            span.in_scope(|| call(|| handler(record)))
        } else {
            call(|| handler(record))
        };
        result.map_or_else(&on_failure, |()| Action::Ack)
    });
}

pub(crate) struct PerBatch<F>(pub(crate) F);

impl<T: 'static, F> Handler<T> for PerBatch<F>
where
    F: FnMut(&Batch<'_, T>) -> Result<(), Failure> + Send + 'static,
{
    const PER_RECORD: bool = false;

    #[inline(always)]
    fn handle(
        &mut self,
        batch: Batch<'_, T>,
        member: &Member,
        turn: Option<&mut Turn<'_>>,
        on_failure: impl Fn(Failure) -> Action,
    ) {
        let timed_turn = turn.map(|turn| (turn, member.runtime.clock.now()));

        let first = || batch.iter().next().expect("a batch has a record");
        let span = trace::Span::new(|| describe(member, first(), batch.len()));
        // If the batch is fenced, the group has already decided what happens to its records.
        let _ = match span.in_scope(|| call(|| (self.0)(&batch))) {
            Ok(()) => batch.ack(),
            Err(failure) => batch.settle_rest(on_failure(failure)),
        };

        if let Some((turn, start)) = timed_turn {
            turn.end_batch_call(start, &*member.runtime.clock);
        }
    }
}

/// Nacks a failure, unless the handler failed because its member or the broker is stopping. Then
/// the record is not to blame, so it is released and the member stops.
#[cold]
pub(super) fn action_for(failure: Failure, group: &GroupState, member: &Member) -> Action {
    if !member.interrupted.load(Relaxed) {
        return Action::Fail(failure);
    }
    unwind::drop_contained(failure);
    group.stop_member(member);
    Action::Release
}

/// Returns the step of a job that has more to do, but lets the other tasks of its thread run first.
#[cold]
fn yield_step(waker: Option<&Waker>) -> Step {
    let Some(waker) = waker else {
        return Step::Progress;
    };

    waker.wake_by_ref();
    Step::Idle(Sleep::UNTIL_WOKEN)
}

pub(crate) struct PushJob<T, H> {
    /// `None` only while the job is being dropped.
    handler: Option<H>,
    fetcher: Fetcher,
    group: Arc<GroupState>,
    member: Arc<Member>,
    /// The worker, to be swapped with the current one without changing a reference count.
    scope: Option<Arc<GroupWorker>>,
    payload: PhantomData<fn(&T)>,
}

impl<T: 'static, H: Handler<T>> PushJob<T, H> {
    pub(crate) fn new(mut fetcher: Fetcher, handler: H, prefetch: Option<usize>) -> Self {
        let (settings, log) = (&fetcher.group.settings, fetcher.group.log(0));
        fetcher.prefetch = match prefetch.or(settings.prefetch) {
            Some(prefetch) => Some(prefetch as u64),
            None if !H::PER_RECORD => Some(u64::MAX),
            // Prefetched records would stay in memory after the byte limit has removed them.
            None if log.is_lossy() && log.config().max_bytes.is_some() => Some(1),
            // A prefetched record would use up its lease, escape the overflow policy, or wait while
            // another member is idle.
            None => (settings.window.lease.is_some() || !settings.window.is_plain()).then_some(1),
        };
        let (group, member) = (fetcher.group.clone(), fetcher.member().clone());
        let scope = Some(fetcher.group_worker());
        Self {
            handler: Some(handler),
            fetcher,
            group,
            member,
            scope,
            payload: PhantomData,
        }
    }

    /// Delivers at most one batch. Inlining removes the checks of `turn` from `poll`.
    #[inline(always)]
    fn deliver(&mut self, waker: Option<&Waker>, turn: Option<&mut Turn<'_>>) -> Step {
        let Some(handler) = &mut self.handler else {
            return Step::Done;
        };
        // Fetching can run a dead-letter hook, which must not wait for its own member either.
        let _scope = Scope::enter(&mut self.scope);
        let index = match self.fetcher.fetch(u64::MAX, waker) {
            Ok(index) => index,
            Err(NoRecords::Empty(sleep)) => return Step::Idle(sleep),
            Err(NoRecords::Unfinished) => return yield_step(waker),
            Err(_) => return Step::Done,
        };
        let batch = Batch::new(&mut self.fetcher.partitions[index]);
        let on_failure = |failure| action_for(failure, &self.group, &self.member);
        handler.handle(batch, &self.member, turn, on_failure);
        Step::Progress
    }
}

impl<T: 'static, H: Handler<T>> Job for PushJob<T, H> {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        self.deliver(waker, None)
    }

    fn poll_in_turn(&mut self, waker: &Waker, turn: &mut Turn<'_>) -> Step {
        self.deliver(Some(waker), Some(turn))
    }

    fn trails_publisher(&self) -> bool {
        self.fetcher.trails_publisher(u64::MAX)
    }

    fn set_alarm(&self, alarm: &mut Alarm, sleep: Sleep, waker: &Waker) {
        self.member.runtime.set_alarm(alarm, sleep, waker);
    }

    fn set_scheduler(&mut self, scheduler: &Arc<Scheduler>) {
        self.fetcher.scheduler = Some(scheduler.clone());
    }
}

impl<T, H> Drop for PushJob<T, H> {
    fn drop(&mut self) {
        // Drop the handler before the member leaves, so that it is gone when `stop` returns.
        let _scope = Scope::enter(&mut self.scope);
        unwind::drop_contained(self.handler.take());
    }
}

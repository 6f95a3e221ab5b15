//! The push driver: a task that fetches batches and calls a handler.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Waker;

use super::batch::Batch;
use super::fetch::{Fetcher, NoRecords};
use super::record::Record;
use crate::executor::{Job, Runtime, Step};
use crate::group::Member;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind;
use crate::types::failure::Failure;

/// The default prefetch of a per-record handler that has several partitions. It bounds the number
/// of calls for which one partition waits behind another.
const FAIR_PREFETCH: u64 = 8;

#[cfg(not(ringlog_loom))]
thread_local! {
    /// The member whose handler is running on this thread.
    static CURRENT: RefCell<Option<Arc<Member>>> = const { RefCell::new(None) };
}
#[cfg(ringlog_loom)]
loom::thread_local! {
    static CURRENT: RefCell<Option<Arc<Member>>> = RefCell::new(None);
}

/// Returns the member of this broker whose handler is running on the calling thread, if any.
pub(crate) fn current_member(runtime: &Arc<Runtime>) -> Option<Arc<Member>> {
    let member = CURRENT.try_with(|current| current.borrow().clone()).ok().flatten();
    member.filter(|member| Arc::ptr_eq(&member.runtime, runtime))
}

/// Makes a member the current one for as long as it lives.
struct Scope<'a>(&'a mut Option<Arc<Member>>);

impl<'a> Scope<'a> {
    #[inline(always)]
    fn enter(member: &'a mut Option<Arc<Member>>) -> Self {
        let mut scope = Self(member);
        scope.swap();
        scope
    }

    #[inline(always)]
    fn swap(&mut self) {
        let _ = CURRENT.try_with(|current| mem::swap(&mut *current.borrow_mut(), self.0));
    }
}

impl Drop for Scope<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        self.swap();
    }
}

/// Calls a handler, and turns a panic into a failure.
#[inline(always)]
pub(crate) fn call(handler: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    catch_unwind(AssertUnwindSafe(handler)).unwrap_or_else(|payload| {
        let failure = Failure::from_panic(&*payload);
        unwind::drop_panic(payload);
        Err(failure)
    })
}

/// Processes and settles a batch.
pub(crate) trait Handler<T>: Send + 'static {
    /// Whether the handler is called once for each record.
    const PER_RECORD: bool;

    /// If the handler fails and `is_interrupted` is true, this releases the records instead of
    /// nacking them, and returns the failure.
    fn handle(&mut self, batch: Batch<'_, T>, is_interrupted: impl Fn() -> bool)
    -> Option<Failure>;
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
        is_interrupted: impl Fn() -> bool,
    ) -> Option<Failure> {
        let mut unsettled = None;
        for record in &batch {
            let offset = record.offset();
            let result = call(|| (self.0)(record));
            if result.is_err() && is_interrupted() {
                unsettled = result.err();
                break;
            }
            // A seek, pause, rebalance or stop revokes the fast path, so the ack also notices those.
            if !matches!(batch.settle_range(offset..offset + 1, result), Ok(true)) {
                break;
            }
        }
        let _ = batch.release();
        unsettled
    }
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
        is_interrupted: impl Fn() -> bool,
    ) -> Option<Failure> {
        // If the batch is fenced, the group has already decided what happens to its records.
        let _ = match call(|| (self.0)(&batch)) {
            Ok(()) => batch.ack(),
            Err(failure) if is_interrupted() => {
                let _ = batch.release();
                return Some(failure);
            }
            Err(failure) => batch.nack(failure),
        };
        None
    }
}

pub(crate) struct PushJob<T, H> {
    /// `None` only while the job is being dropped.
    handler: Option<H>,
    fetcher: Fetcher,
    prefetch: Option<u64>,
    member: Arc<Member>,
    /// The member again, to be swapped with the current one without changing a reference count.
    scope: Option<Arc<Member>>,
    payload: PhantomData<fn(&T)>,
}

impl<T: 'static, H: Handler<T>> PushJob<T, H> {
    pub(crate) fn new(fetcher: Fetcher, handler: H, prefetch: Option<usize>) -> Self {
        let settings = &fetcher.group.settings;
        let prefetch = match prefetch.or(settings.prefetch) {
            Some(prefetch) => Some(prefetch as u64),
            None if !H::PER_RECORD => Some(u64::MAX),
            // The lease of a prefetched record would run while it waits for its turn.
            None => settings.window.lease.map(|_| 1),
        };
        let member = fetcher.member().clone();
        let scope = Some(member.clone());
        Self { handler: Some(handler), fetcher, prefetch, member, scope, payload: PhantomData }
    }
}

impl<T: 'static, H: Handler<T>> Job for PushJob<T, H> {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        let Some(handler) = &mut self.handler else { return Step::Done };
        // Fetching can run the dead-letter hook, which may publish during close as a handler may.
        let _scope = Scope::enter(&mut self.scope);
        let default = if self.fetcher.has_one_partition() { u64::MAX } else { FAIR_PREFETCH };
        let fetched = match self.fetcher.fetch(self.prefetch.unwrap_or(default), waker) {
            Ok(fetched) => fetched,
            Err(NoRecords::Empty(sleep)) => return Step::Idle(sleep),
            Err(_) => return Step::Done,
        };
        let batch = Batch::new(&mut self.fetcher, fetched);
        if let Some(failure) = handler.handle(batch, || self.member.interrupted.load(Relaxed)) {
            unwind::drop_contained(failure);
            self.fetcher.group.stop_member(&self.member);
        }
        Step::Progress
    }
}

impl<T, H> Drop for PushJob<T, H> {
    fn drop(&mut self) {
        // Drop the handler before the member leaves, so that it is gone when `stop` returns.
        let _scope = Scope::enter(&mut self.scope);
        unwind::drop_contained(self.handler.take());
    }
}

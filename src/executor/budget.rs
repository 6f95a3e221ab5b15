//! When an async call that could complete at once lets other tasks run first.
//!
//! Without this, a loop of such calls would keep every other task of its thread from running, and with them
//! the timers of the runtime. The calls of a thread therefore share a budget. Once that is spent, a call yields
//! before it has any effect. Polling that call again renews the budget.
//!
//! Until then the next calls yield too, because a `select!` yields only if all of its branches do. It can also
//! drop a call that has yielded, so the budget is renewed after a few such calls in any case.
//!
//! A consumer follows the same rule with a count of its own, which also limits the length of its batches.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem;
use std::task::{Poll, Waker};

/// The calls that complete between two yields. Tokio's channels have the same budget.
pub(crate) const CALLS_PER_YIELD: u32 = 128;

/// Publishing is cheaper than other calls, so it counts in these smaller units.
const RECORDS_PER_YIELD: u64 = 1024;
const RECORDS_PER_CALL: u64 = RECORDS_PER_YIELD / CALLS_PER_YIELD as u64;

/// The most calls that yield in a row.
const MAX_YIELDS: u32 = 16;

thread_local! {
    /// What this thread has spent since its budget was renewed, in published records.
    static SPENT: Cell<u64> = const { Cell::new(0) };
    /// The number of calls that have yielded since then.
    static YIELDS: Cell<u32> = const { Cell::new(0) };
}

/// One caller's use of its thread's budget.
#[derive(Default)]
pub(crate) struct Spender {
    has_yielded: bool,
}

impl Spender {
    /// Yields if the budget is spent, and otherwise charges it for publishing this many `records`.
    #[inline]
    pub(crate) fn poll_spend(&mut self, waker: &Waker, records: u64) -> Poll<()> {
        // The threads of a model would share the budget, and pass it on to the next execution.
        if cfg!(ringlog_loom) {
            return Poll::Ready(());
        }

        let spent = SPENT.get();
        if spent >= RECORDS_PER_YIELD {
            return self.yield_or_renew(waker, records);
        }

        SPENT.set(spent + records);
        Poll::Ready(())
    }

    #[cold]
    fn yield_or_renew(&mut self, waker: &Waker, records: u64) -> Poll<()> {
        if mem::take(&mut self.has_yielded) || YIELDS.get() == MAX_YIELDS {
            YIELDS.set(0);
            SPENT.set(records);
            return Poll::Ready(());
        }

        self.has_yielded = true;
        YIELDS.update(|yields| yields + 1);
        waker.wake_by_ref();
        Poll::Pending
    }
}

/// Yields if the budget is spent, and charges it for publishing this many `records`.
pub(crate) async fn spend_records(records: u64) {
    let mut spender = Spender::default();

    poll_fn(|cx| spender.poll_spend(cx.waker(), records)).await;
}

/// Takes back the charge for one record, whose publish has to wait and so yields anyway.
#[inline]
pub(crate) fn refund() {
    SPENT.update(|spent| spent.saturating_sub(1));
}

/// Yields if the budget is spent, and charges it for one call.
pub(crate) async fn spend() {
    spend_records(RECORDS_PER_CALL).await;
}

//! When an async call that could complete at once lets other tasks run first.
//!
//! Without this, a loop of such calls would keep every other task of its thread from running, and with them
//! the timers of the runtime. The calls of a thread therefore share a budget. Once that is spent, the next call
//! yields before it has any effect, which renews the budget. So does a publish that has to wait.
//!
//! The budget does not belong to the future that yields. If a `select!` drops that, the next one completes.
//!
//! A consumer follows the same rule with a count of its own, which also limits the length of its batches.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// The calls that complete between two yields. Tokio's channels have the same budget.
pub(crate) const CALLS_PER_TURN: u32 = 128;

/// Publishing is cheaper than other calls, so it counts in these smaller units.
const RECORDS_PER_TURN: u64 = 1024;
const RECORDS_PER_CALL: u64 = RECORDS_PER_TURN / CALLS_PER_TURN as u64;

thread_local! {
    /// What this thread has spent since it last yielded, in published records.
    static SPENT: Cell<u64> = const { Cell::new(0) };
}

/// Yields if the budget is spent, and otherwise charges it for publishing this many `records`.
#[inline]
pub(crate) fn poll_publish(waker: &Waker, records: u64) -> Poll<()> {
    // The threads of a model would share the budget, and pass it on to the next execution.
    if cfg!(ringlog_loom) {
        return Poll::Ready(());
    }

    let spent = SPENT.get();
    if spent >= RECORDS_PER_TURN {
        renew();
        waker.wake_by_ref();
        return Poll::Pending;
    }

    SPENT.set(spent + records);
    Poll::Ready(())
}

/// Yields if the budget is spent, and charges it for one call.
pub(crate) async fn spend() {
    poll_fn(|cx| poll_publish(cx.waker(), RECORDS_PER_CALL)).await;
}

/// Renews the budget, because the caller is about to return `Pending`.
#[inline]
pub(crate) fn renew() {
    SPENT.set(0);
}

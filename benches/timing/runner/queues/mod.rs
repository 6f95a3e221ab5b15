//! ringlog and its peers behind one interface, each through its public API.
//!
//! Every receiver runs on a thread of the benchmark, so that all of them are placed alike.
//! ringlog's handlers run there through `Task::run`, as they do with the default executor, and the
//! disruptor is read through its event poller.

pub(crate) mod crossbeam;
pub(crate) mod disruptor;
pub(crate) mod noise_floor;
pub(crate) mod photon_ring;
pub(crate) mod ringlog;
pub(crate) mod rtrb;
pub(crate) mod tokio;

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{hint, thread};

use crossbeam_utils::{Backoff, CachePadded};
use ringlog_benches::workload::Receive;
use ringlog_benches::{Payload, WATCHDOG, payload};

use crate::runner::chain::{ChainSender, EarlierStage, Locked};
use crate::runner::handlers::{Handler, InOrder, order_key, spin_for};
use crate::runner::harness::{Receiver, Receivers, Sample, Sender, Setup};
use crate::runner::message::Message;
use crate::runner::slow_journal;

/// How a thread waits for a record or for free capacity, in a queue that cannot block.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// Checks again at once, as the disruptor's `BusySpin` does.
    Busy,
    /// Executes a spin-loop hint between two checks.
    Spin,
    /// Spins with exponential backoff, and then yields.
    Backoff,
    /// Yields at once.
    Yield,
}

impl Wait {
    /// Calls `attempt` until it returns a result.
    #[inline(always)]
    pub(crate) fn until<R>(self, mut attempt: impl FnMut() -> Option<R>) -> R {
        let backoff = Backoff::new();
        loop {
            if let Some(result) = attempt() {
                return result;
            }

            match self {
                Self::Busy => {}
                Self::Spin => hint::spin_loop(),
                Self::Backoff => backoff.snooze(),
                Self::Yield => thread::yield_now(),
            }
        }
    }
}

/// One end of a queue that cannot block, and how to wait for it.
struct Waiting<Q>(Q, Wait);

/// Tells the receiver of a queue that cannot be closed that its sender has been dropped.
struct CloseFlag(Arc<CachePadded<AtomicBool>>);

impl Drop for CloseFlag {
    fn drop(&mut self) {
        self.0.store(true, Release);
    }
}

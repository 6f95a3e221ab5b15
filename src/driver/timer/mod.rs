//! Waiting for a batch to fill, and delivering ticks.
//!
//! A timer stands in front of one reader's acquire. It holds no records, has no wait of its own, and
//! shares no state with another thread. It lets the acquire go ahead, returns an empty batch instead,
//! or names an offset and a time at which to ask again. Every driver, wait strategy and clock already
//! handles those answers, because a retry gives the same ones.
//!
//! [`linger`] and [`ticks`] decide from offsets and times alone. [`timed_acquire`](super::timed_acquire)
//! applies them to a reader.

mod linger;
mod ticks;

use crate::policy::Timing;
use crate::time::Clock;
use crate::wait::CancellationToken;
pub(super) use linger::Linger;
pub(super) use ticks::Ticks;

/// What a reader remembers for its member's [`Timing`].
#[derive(Clone)]
pub(super) struct Timer {
    pub(super) timing: Timing,
    pub(super) linger: Option<Linger>,
    pub(super) ticks: Option<Ticks>,
    /// The consumer's token. Once that is cancelled, no batch lingers and no tick is due.
    pub(super) token: Option<CancellationToken>,
}

impl Timer {
    /// Returns the timer of a member that joins now, unless it needs none.
    pub(super) fn new(timing: Timing, clock: &dyn Clock) -> Option<Box<Self>> {
        if timing == Timing::default() {
            return None;
        }

        Some(Box::new(Self {
            timing,
            linger: timing.linger.map(Linger::new),
            ticks: timing.tick.map(|period| Ticks::new(period, clock.now())),
            token: None,
        }))
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.token
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
    }
}

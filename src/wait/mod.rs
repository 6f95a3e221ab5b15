//! Blocking a thread until a condition holds.
//!
//! Every blocking call and every handler thread runs the loop in [`Wait::block_on`]: check the
//! condition, spin as the [`WaitStrategy`] says, register a waker, check again, and park.

mod cancel;
pub(crate) mod hook;
mod list;
mod parker;

use std::task::Waker;
use std::time::Duration;

pub use cancel::CancellationToken;
pub(crate) use list::{Registration, WaitList};
pub(crate) use parker::Parker;

use crate::sync::{spin_loop, yield_now};
use crate::time::{Clock, Timestamp};

/// How a thread waits when it has nothing to do.
///
/// The strategies are those of the LMAX Disruptor. They trade CPU time for latency.
///
/// With `Yield` and `Adaptive`, a member that reads one partition also spins for under a
/// microsecond after a short batch of several records. A publisher that is still writing then gets
/// ahead, so the two threads stop competing for the same cache lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WaitStrategy {
    /// Spins and never yields. This has the lowest latency and needs a core for each waiting
    /// thread. Publishers never have to wake such a thread.
    BusySpin,
    /// Spins briefly, then yields to the scheduler between checks. The thread never parks, so
    /// publishers never have to wake it.
    Yield,
    /// Spins and yields for some microseconds, then parks.
    #[default]
    Adaptive,
    /// Parks at once. This uses the least CPU time, but each wake-up costs a system call.
    Park,
}

impl WaitStrategy {
    /// The number of pauses that are spin-loop hints. Together they take about as long as one
    /// yield, which bounds the waste if the awaited thread needs this core.
    const SPINS: u32 = 32;
    /// The number of later pauses, which are yields, before `Adaptive` parks.
    const YIELDS: u32 = 8;

    /// Returns `true` if a thread keeps checking for as long as it waits.
    #[cfg(feature = "async")]
    pub(crate) fn never_parks(self) -> bool {
        !self.parks_after(u32::MAX)
    }

    /// Returns the one of two strategies that notices a change sooner.
    pub(crate) fn faster(self, other: Self) -> Self {
        let by_latency = [Self::BusySpin, Self::Yield, Self::Adaptive];
        by_latency
            .into_iter()
            .find(|&next| next == self || next == other)
            .unwrap_or(Self::Park)
    }

    /// Returns `true` if a thread should park after this many pauses.
    fn parks_after(self, pauses: u32) -> bool {
        match self {
            Self::BusySpin | Self::Yield => false,
            Self::Adaptive => pauses >= Self::SPINS + Self::YIELDS,
            Self::Park => true,
        }
    }

    /// Waits between two checks, and returns `pauses` plus the spin-loop hints or yields executed.
    ///
    /// Each check takes a cache line away from the thread that is about to write it. While `Yield`
    /// and `Adaptive` spin, they therefore lengthen the interval by a quarter of the hints so far.
    fn pause(self, pauses: u32) -> u32 {
        let spins = match self {
            Self::BusySpin => 1,
            _ if pauses < Self::SPINS => (1 + pauses / 4).min(Self::SPINS - pauses),
            _ => {
                yield_now();
                return pauses.saturating_add(1);
            }
        };
        (0..spins).for_each(|_| spin_loop());
        pauses.saturating_add(spins)
    }

    /// Pauses a consumer that is reading the cache lines that a publisher is writing, so that the
    /// publisher gets ahead and the next batch is longer.
    pub(crate) fn let_publisher_advance(self) {
        if matches!(self, Self::Yield | Self::Adaptive) {
            (0..Self::SPINS / 2).for_each(|_| spin_loop());
        }
    }
}

/// When a waiter must check its condition again even if nothing wakes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sleep {
    /// A time on the broker's clock, or [`Timestamp::MAX`] if there is none.
    pub until: Timestamp,
    /// Whether to check again after [`Sleep::RECHECK_INTERVAL`] of real time. This is set while a
    /// publish is in progress that began too early to notice the waiter.
    pub recheck: bool,
}

impl Sleep {
    /// The longest sleep while [`recheck`](Self::recheck) is set.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(1);

    pub(crate) const UNTIL_WOKEN: Self = Self::until(Timestamp::MAX);

    pub(crate) const fn until(until: Timestamp) -> Self {
        Self {
            until,
            recheck: false,
        }
    }
}

/// The reason why a wait ended before its condition held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interrupted {
    TimedOut,
    Cancelled,
}

/// A waker that a clock has kept in order to wake it. Dropping this cancels that wake-up.
struct ClockRegistration<'a> {
    clock: &'a dyn Clock,
    waker: Waker,
}

impl Drop for ClockRegistration<'_> {
    fn drop(&mut self) {
        self.clock.cancel_wake(&self.waker);
    }
}

/// The settings of one wait.
#[derive(Clone, Copy)]
pub(crate) struct Wait<'a> {
    pub(crate) clock: &'a dyn Clock,
    pub(crate) strategy: WaitStrategy,
    pub(crate) deadline: Timestamp,
    /// Cancelling any of these tokens ends the wait.
    pub(crate) tokens: [Option<&'a CancellationToken>; 3],
}

impl<'a> Wait<'a> {
    /// Returns a wait that ends after `timeout`, or never if that is [`Duration::MAX`].
    pub(crate) fn new(clock: &'a dyn Clock, strategy: WaitStrategy, timeout: Duration) -> Self {
        let deadline = match timeout {
            Duration::MAX => Timestamp::MAX,
            _ => clock.now().saturating_add(timeout),
        };
        Self {
            clock,
            strategy,
            deadline,
            tokens: [None; 3],
        }
    }

    /// Fails if the wait must end. Otherwise the tokens will wake `waker`, if there is one.
    #[inline(always)]
    pub(crate) fn check_interrupted(
        &self,
        registrations: &mut [Option<Registration>; 3],
        waker: Option<&Waker>,
    ) -> Result<(), Interrupted> {
        for (token, registration) in self.tokens.iter().zip(registrations) {
            if token.is_some_and(|token| token.check(registration, waker)) {
                return Err(Interrupted::Cancelled);
            }
        }
        if self.deadline != Timestamp::MAX && self.clock.now() >= self.deadline {
            return Err(Interrupted::TimedOut);
        }
        Ok(())
    }

    /// Does what [`block_on`](Self::block_on) does, for a check that works in steps. It returns
    /// `None` if it needs another step, which follows at once unless the wait must end.
    #[inline]
    pub(crate) fn block_on_steps<R>(
        &self,
        parker: &mut Parker,
        mut step: impl FnMut(Option<&Waker>) -> Option<Result<R, Sleep>>,
    ) -> Result<R, Interrupted> {
        self.block_on(parker, |waker| {
            loop {
                if let Some(result) = step(waker) {
                    return result.map(Ok);
                }
                if let Err(interrupted) = self.check_interrupted(&mut [const { None }; 3], None) {
                    return Ok(Err(interrupted));
                }
            }
        })?
    }

    /// Calls `check` until it succeeds.
    ///
    /// When `check` receives a waker and fails, it must have arranged for the waker to be woken
    /// when the condition may have changed.
    ///
    /// The wait also times out if the thread's [`hook`] does not allow it to block.
    pub(crate) fn block_on<R>(
        &self,
        parker: &mut Parker,
        mut check: impl FnMut(Option<&Waker>) -> Result<R, Sleep>,
    ) -> Result<R, Interrupted> {
        let mut registrations = [const { None }; 3];
        let (mut pauses, mut simulated_steps) = (0, 0);
        let mut clock_registration = None;
        loop {
            let waker = self.strategy.parks_after(pauses).then(|| parker.waker());
            let sleep = match check(waker) {
                Ok(result) => return Ok(result),
                Err(sleep) => sleep,
            };
            self.check_interrupted(&mut registrations, waker)?;
            let until = sleep.until.min(self.deadline);
            if self.clock.simulate_wait(until, &mut simulated_steps) {
                continue;
            }
            // A strategy that never parks occupies the thread just as parking does.
            if (waker.is_some() || pauses == WaitStrategy::SPINS + WaitStrategy::YIELDS)
                && !hook::may_block()
            {
                return Err(Interrupted::TimedOut);
            }
            let Some(waker) = waker else {
                pauses = self.strategy.pause(pauses);
                continue;
            };
            let timeout = (until != Timestamp::MAX).then(|| self.clock.wake_at(until, waker));
            if timeout == Some(None) && clock_registration.is_none() {
                clock_registration = Some(ClockRegistration {
                    clock: self.clock,
                    waker: waker.clone(),
                });
            }

            let recheck = sleep.recheck.then_some(Sleep::RECHECK_INTERVAL);
            // Spin again after a wake-up, so that this thread competes on equal terms with threads
            // that have not parked yet.
            if parker.park(timeout.flatten().into_iter().chain(recheck).min()) {
                pauses = 0;
            }
        }
    }
}

//! Timestamps and clocks.
//!
//! A broker reads the time for leases, backoff, retention and timeouts from a [`Clock`]. The
//! default is [`SystemClock`]. Tests use a [`ManualClock`], which moves only when the test
//! advances it.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use portable_atomic::AtomicU64;

/// A point in time, in nanoseconds since the Unix epoch.
///
/// The range ends in the year 2554. All arithmetic saturates. A timestamp converts to and from
/// [`SystemTime`], and through that to the types of date libraries.
///
/// # Examples
///
/// ```
/// use ringlog::time::Timestamp;
/// use std::time::{Duration, SystemTime};
///
/// let start = Timestamp::from_nanos(500);
/// let end = start.saturating_add(Duration::from_micros(1));
/// assert_eq!(end.as_nanos(), 1_500);
/// assert_eq!(start.saturating_duration_since(end), Duration::ZERO);
///
/// let now = SystemTime::now();
/// assert_eq!(SystemTime::from(Timestamp::from(now)), now);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Timestamp(u64);

impl Timestamp {
    /// The Unix epoch, which is the earliest timestamp.
    pub const ZERO: Self = Self(0);

    /// The latest timestamp.
    pub const MAX: Self = Self(u64::MAX);

    /// Creates a timestamp from the number of nanoseconds since the Unix epoch.
    #[inline]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the number of nanoseconds since the Unix epoch.
    #[inline]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Adds `duration`, saturating at [`Timestamp::MAX`].
    #[inline]
    #[must_use]
    pub const fn saturating_add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }

    /// Subtracts `duration`, saturating at [`Timestamp::ZERO`].
    #[inline]
    #[must_use]
    pub const fn saturating_sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_nanos(duration)))
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is the later of the two.
    #[inline]
    pub const fn saturating_duration_since(self, earlier: Timestamp) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns `true` if this deadline has been reached at `now`. `MAX` is never reached.
    pub(crate) fn is_due_at(self, now: Timestamp) -> bool {
        self != Self::MAX && self <= now
    }
}

impl From<SystemTime> for Timestamp {
    /// Converts a time of day. A time outside the range becomes `ZERO` or `MAX`.
    fn from(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);

        Self::ZERO.saturating_add(since_epoch.unwrap_or_default())
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        Self::UNIX_EPOCH + Duration::from_nanos(time.0)
    }
}

const NANOS_PER_SEC: u64 = 1_000_000_000;

#[inline]
const fn saturating_nanos(duration: Duration) -> u64 {
    duration
        .as_secs()
        .saturating_mul(NANOS_PER_SEC)
        .saturating_add(duration.subsec_nanos() as u64)
}

/// A source of time.
///
/// A clock that runs at the speed of real time only needs to implement [`now`](Clock::now).
///
/// # Examples
///
/// ```
/// use ringlog::time::{Clock, Timestamp};
/// use std::time::Instant;
///
/// /// Counts from the start of the program instead of the Unix epoch.
/// struct Uptime(Instant);
///
/// impl Clock for Uptime {
///     fn now(&self) -> Timestamp {
///         Timestamp::ZERO.saturating_add(self.0.elapsed())
///     }
/// }
/// ```
pub trait Clock: Send + Sync + 'static {
    /// Returns the current time, which should never decrease.
    fn now(&self) -> Timestamp;

    /// Returns the time of day, which steps when the system time is set.
    ///
    /// A durable topic uses it for the timestamps and the delays of its records, because those are
    /// compared with the time of a later process. The default implementation returns
    /// [`now`](Clock::now).
    fn wall_time(&self) -> Timestamp {
        self.now()
    }

    /// Prepares the caller to sleep until `deadline`.
    ///
    /// Returns how long the caller should sleep in real time, or `None` if the clock will wake
    /// `waker` itself. In both cases the caller reads [`now`](Clock::now) again after it wakes, so
    /// an early wake-up is harmless.
    ///
    /// The default implementation returns the time that remains until `deadline`.
    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        let _ = waker;
        Some(deadline.saturating_duration_since(self.now()))
    }

    /// Tells the clock that the caller no longer sleeps, after [`wake_at`](Clock::wake_at) has
    /// returned `None` for `waker`. The clock may already have woken it.
    ///
    /// The default implementation does nothing.
    fn cancel_wake(&self, waker: &Waker) {
        let _ = waker;
    }

    /// Returns `false` if the wall time is always [`now`](Clock::now). A long sleep then need not
    /// be interrupted to read it, which would slow down a test that skips ahead.
    #[doc(hidden)]
    fn can_step(&self) -> bool {
        true
    }

    /// Lets a simulated clock run tasks or advance time in place of a thread that is about to wait
    /// until `deadline`. Returns `true` if the thread should check its condition again at once.
    /// `steps` starts at zero for each wait, and is for the clock to use.
    #[doc(hidden)]
    fn simulate_wait(&self, deadline: Timestamp, steps: &mut u32) -> bool {
        let _ = (deadline, steps);
        false
    }
}

/// The default clock, which follows real time and never goes backwards.
///
/// It reads the wall clock once, when it is created, and adds the monotonic time that has elapsed
/// since. Setting the system time therefore does not affect leases or timeouts.
///
/// On Linux and macOS, the monotonic time stops while the machine sleeps, and this clock then stays
/// behind the wall clock. A record that an in-memory topic delays with `publish_at` is late by the
/// length of the sleep. The session of a remote group is measured in monotonic time too, so a
/// process that wakes can deliver records which another one has taken over, until its next
/// heartbeat or the end of its session timeout. The server refuses its commits.
///
/// # Examples
///
/// ```
/// use ringlog::time::{Clock, SystemClock};
///
/// let clock = SystemClock::new();
/// let start = clock.now();
/// assert!(clock.now() >= start);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    /// The wall time minus the monotonic time, in nanoseconds. The subtraction wraps.
    offset: u64,
}

impl SystemClock {
    /// Creates a clock that starts at the current wall time.
    pub fn new() -> Self {
        Self {
            offset: system_time().0.wrapping_sub(monotonic_nanos()),
        }
    }
}

fn system_time() -> Timestamp {
    // Miri's isolation provides a monotonic clock but no wall clock.
    if cfg!(miri) {
        return Timestamp(monotonic_nanos());
    }

    SystemTime::now().into()
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[inline]
    fn now(&self) -> Timestamp {
        Timestamp(self.offset.wrapping_add(monotonic_nanos()))
    }

    fn wall_time(&self) -> Timestamp {
        system_time()
    }
}

/// Reads the clock that `Instant` uses, without the checked arithmetic of `Instant::elapsed`.
///
/// rustix needs its `use-libc-auxv` feature here. Without it, the first call crashes under
/// Valgrind, because rustix reads the address of a vDSO that Valgrind has unmapped.
#[cfg(target_os = "linux")]
#[inline]
fn monotonic_nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * NANOS_PER_SEC + time.tv_nsec as u64
}

#[cfg(not(target_os = "linux"))]
#[inline]
fn monotonic_nanos() -> u64 {
    use std::{sync::LazyLock, time::Instant};

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    saturating_nanos(START.elapsed())
}

/// A clock for tests that moves only when it is advanced.
///
/// Clones share the same time, so a test can give one clone to the broker and keep another. If a
/// close has to give up, keep advancing the clock until it has returned, because it waits in steps.
///
/// # Examples
///
/// ```
/// use ringlog::time::{Clock, ManualClock};
/// use std::time::Duration;
///
/// let clock = ManualClock::new();
/// let clone = clock.clone();
/// clock.advance(Duration::from_secs(31));
/// assert_eq!(clone.now().as_nanos(), 31_000_000_000);
/// ```
#[derive(Clone, Default)]
pub struct ManualClock {
    shared: Arc<ManualState>,
}

#[derive(Default)]
struct ManualState {
    /// Written only while `sleepers` is locked, so `wake_at` cannot miss an advance.
    now: AtomicU64,
    sleepers: Mutex<Vec<Sleeper>>,
    sleeper_added: Condvar,
}

struct Sleeper {
    deadline: Timestamp,
    waker: Waker,
}

impl ManualClock {
    /// Creates a clock that starts at [`Timestamp::ZERO`].
    pub fn new() -> Self {
        Self::default()
    }

    /// Advances the clock by `duration` and wakes the sleepers whose deadlines it has reached.
    pub fn advance(&self, duration: Duration) {
        self.update(|now| now.saturating_add(duration));
    }

    /// Advances the clock to `time` and wakes the sleepers whose deadlines it has reached.
    ///
    /// The clock does not change if it is already past `time`.
    pub fn advance_to(&self, time: Timestamp) {
        self.update(|now| now.max(time));
    }

    /// Blocks until at least `n` wakers are registered through [`Clock::wake_at`].
    ///
    /// A test calls this before [`advance`](Self::advance) to make sure that another thread has
    /// computed its deadline. A waker stays registered until the clock reaches its deadline or
    /// its thread stops waiting.
    pub fn wait_for_sleepers(&self, n: usize) {
        let sleeper_added = &self.shared.sleeper_added;
        let guard = sleeper_added.wait_while(self.lock(), |sleepers| sleepers.len() < n);
        drop(guard);
    }

    fn update(&self, new_time: impl FnOnce(Timestamp) -> Timestamp) {
        let mut sleepers = self.lock();
        let now = new_time(self.now());

        // Release pairs with the load in `now`: a thread that reads the new time also sees what
        // the test did before it advanced the clock.
        self.shared.now.store(now.0, Ordering::Release);

        let (mut due, waiting): (Vec<_>, Vec<_>) = sleepers
            .drain(..)
            .partition(|sleeper| sleeper.deadline <= now);
        *sleepers = waiting;
        drop(sleepers);

        // Wakers are user code, so they are woken after unlocking.
        due.sort_by_key(|sleeper| sleeper.deadline);
        for sleeper in due {
            sleeper.waker.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Sleeper>> {
        self.shared
            .sleepers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        // Acquire pairs with the store in `update`.
        Timestamp(self.shared.now.load(Ordering::Acquire))
    }

    fn can_step(&self) -> bool {
        false
    }

    /// Registers `waker` and returns `None`, or returns a zero duration if `deadline` is due.
    ///
    /// A waker that is registered repeatedly is woken once, at the earliest of its deadlines.
    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        // Cloning and dropping a waker run user code. The clone is declared before the guard, so
        // an unused clone is dropped after unlocking.
        let waker = waker.clone();
        let mut sleepers = self.lock();

        if deadline <= self.now() {
            return Some(Duration::ZERO);
        }

        let registered = sleepers
            .iter_mut()
            .find(|sleeper| sleeper.waker.will_wake(&waker));
        if let Some(sleeper) = registered {
            sleeper.deadline = sleeper.deadline.min(deadline);
        } else {
            sleepers.push(Sleeper { deadline, waker });
            self.shared.sleeper_added.notify_all();
        }
        None
    }

    fn cancel_wake(&self, waker: &Waker) {
        let mut sleepers = self.lock();
        let index = sleepers
            .iter()
            .position(|sleeper| sleeper.waker.will_wake(waker));
        let removed = index.map(|index| sleepers.remove(index));

        // Dropping a waker runs user code.
        drop(sleepers);
        drop(removed);
    }
}

impl fmt::Debug for ManualClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sleepers = self.lock().len();
        f.debug_struct("ManualClock")
            .field("now", &self.now())
            .field("sleepers", &sleepers)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::task::Wake;
    use std::thread;

    use super::*;

    const fn at(nanos: u64) -> Timestamp {
        Timestamp::from_nanos(nanos)
    }

    /// A waker that reports the time of each wakeup and whether the clock was unlocked.
    struct ReportingWaker(ManualClock, mpsc::Sender<(Timestamp, bool)>);

    impl Wake for ReportingWaker {
        fn wake(self: Arc<Self>) {
            let unlocked = self.0.shared.sleepers.try_lock().is_ok();
            self.1.send((self.0.now(), unlocked)).unwrap();
        }
    }

    fn reporting_waker(clock: &ManualClock) -> (Waker, mpsc::Receiver<(Timestamp, bool)>) {
        let (sender, receiver) = mpsc::channel();
        (
            Arc::new(ReportingWaker(clock.clone(), sender)).into(),
            receiver,
        )
    }

    #[test]
    fn timestamp_arithmetic_saturates() {
        assert_eq!(at(1).saturating_add(Duration::new(2, 3)), at(2_000_000_004));
        assert_eq!(at(1).saturating_add(Duration::MAX), Timestamp::MAX);
        assert_eq!(at(5).saturating_sub(Duration::from_nanos(2)), at(3));
        assert_eq!(at(5).saturating_sub(Duration::MAX), Timestamp::ZERO);
        assert_eq!(
            at(5).saturating_duration_since(at(2)),
            Duration::from_nanos(3)
        );
        assert_eq!(at(2).saturating_duration_since(at(5)), Duration::ZERO);
    }

    // Timestamps count from the Unix epoch.
    #[test]
    #[cfg_attr(miri, ignore = "Miri has no wall clock")]
    fn system_clock_starts_at_wall_time_and_advances() {
        let clock = SystemClock::new();
        let start = clock.now();
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        assert!(Duration::from_nanos(start.as_nanos()).abs_diff(wall) < Duration::from_secs(3600));
        let next = std::iter::repeat_with(|| clock.now())
            .find(|&now| now != start)
            .unwrap();
        assert!(next > start);
    }

    #[test]
    fn default_wake_at_returns_remaining_time() {
        struct Stopped;
        impl Clock for Stopped {
            fn now(&self) -> Timestamp {
                at(10)
            }
        }
        assert_eq!(
            Stopped.wake_at(at(25), Waker::noop()),
            Some(Duration::from_nanos(15))
        );
        assert_eq!(Stopped.wake_at(at(5), Waker::noop()), Some(Duration::ZERO));
    }

    #[test]
    fn manual_clock_never_goes_backwards() {
        let clock = ManualClock::new();
        assert_eq!(clock.now(), Timestamp::ZERO);
        clock.clone().advance_to(at(10));
        clock.advance_to(at(5));
        assert_eq!(clock.now(), at(10));
        clock.advance(Duration::MAX);
        assert_eq!(clock.now(), Timestamp::MAX);
    }

    // Advancing the clock wakes a sleeper.
    #[test]
    fn advance_wakes_once_at_earliest_deadline_after_unlocking() {
        let clock = ManualClock::new();
        let (waker, wakeups) = reporting_waker(&clock);
        for deadline in [30, 10, 20] {
            assert_eq!(clock.wake_at(at(deadline), &waker), None);
        }
        for time in [9, 10, 40] {
            clock.advance_to(at(time));
        }
        assert_eq!(clock.wake_at(at(40), &waker), Some(Duration::ZERO));
        clock.advance_to(at(50));
        assert_eq!(wakeups.try_iter().collect::<Vec<_>>(), [(at(10), true)]);
    }

    #[test]
    fn wait_for_sleepers_waits_for_every_registration() {
        let clock = ManualClock::new();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let (waker, wakeups) = reporting_waker(&clock);
                    assert_eq!(clock.wake_at(at(7), &waker), None);
                    assert_eq!(wakeups.recv().unwrap().0, at(7));
                });
            }
            clock.wait_for_sleepers(2);
            clock.advance_to(at(7));
        });
    }
}

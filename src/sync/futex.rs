//! An atomic 32-bit value that a thread can sleep on.
//!
//! Linux uses the `futex` system call. Other systems park and unpark threads, and loom models the
//! system call with a mutex and a condition variable. All three have the same interface:
//!
//! - `wait(expected, timeout)` sleeps only if the value equals `expected`. It can return
//!   spuriously, so the caller must check its condition and its deadline again.
//! - `wake_one()` wakes one sleeping thread. If a thread changes the value and then calls
//!   `wake_one`, a concurrent `wait` either sees the change or is already asleep. Except in the
//!   model, it takes no lock.
//!
//! Neither call orders other memory accesses. The caller does that through the atomic value.

cfg_select! {
    ringlog_loom => {
        pub(crate) use model::Futex;
        pub use portable::Futex as PortableFutex;
    }
    all(target_os = "linux", not(miri)) => {
        pub(crate) use linux::Futex;
    }
    _ => {
        pub(crate) use portable::Futex;
    }
}

// Under Miri, rustix calls the variadic `syscall` of libc with a pointer type that Miri rejects.
#[cfg(all(target_os = "linux", not(any(ringlog_loom, miri))))]
mod linux {
    use std::ops::Deref;
    use std::sync::atomic::AtomicU32;
    use std::time::Duration;

    use rustix::thread::futex::{self, Flags, Timespec};

    #[derive(Debug)]
    pub(crate) struct Futex {
        value: AtomicU32,
    }

    impl Futex {
        pub(crate) fn new(value: u32) -> Self {
            Self {
                value: AtomicU32::new(value),
            }
        }

        /// Sleeps if the value equals `expected`, for at most `timeout`. May return spuriously.
        pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) {
            // Older 32-bit kernels accept at most `i32::MAX` seconds, which is 68 years.
            let timeout = timeout.map(|timeout| Timespec {
                tv_sec: i32::try_from(timeout.as_secs()).unwrap_or(i32::MAX).into(),
                tv_nsec: timeout.subsec_nanos() as _,
            });

            // The errors report a changed value, a timeout or a signal. The caller checks its
            // condition again in each case.
            let _ = futex::wait(&self.value, Flags::PRIVATE, expected, timeout.as_ref());
        }

        /// Wakes one thread that sleeps in `wait`, if there is one.
        pub(crate) fn wake_one(&self) {
            // The call fails only for an invalid address.
            let _ = futex::wake(&self.value, Flags::PRIVATE, 1);
        }
    }

    impl Deref for Futex {
        type Target = AtomicU32;

        #[inline]
        fn deref(&self) -> &AtomicU32 {
            &self.value
        }
    }
}

/// A futex that is built on `thread::park`. The standard library unparks a thread without a lock on
/// macOS, Windows and the BSDs.
///
/// # Protocol
///
/// 1. A sleeper adds itself to the list, executes a fence, and parks unless the value has changed.
/// 2. A waker changes the value, executes a fence, and unparks the sleepers in turn until it has
///    claimed one.
///
/// Either the sleeper sees the new value, or the waker sees the sleeper. A sleeper claims itself
/// before it returns, so no wake-up is used up by a thread that will not check the value again.
#[cfg(any(not(target_os = "linux"), ringlog_loom, miri, test))]
#[allow(
    unreachable_pub,
    missing_docs,
    missing_debug_implementations,
    reason = "public for loom"
)]
mod portable {
    use std::ops::Deref;
    use std::sync::Arc;
    use std::time::Duration;

    use crate::sync::primitives::AtomicU32;
    use crate::sync::primitives::atomic::Ordering::{Relaxed, SeqCst};
    use crate::sync::primitives::atomic::{AtomicBool, fence};
    use crate::sync::primitives::thread::{self, Thread};
    use crate::sync::snapshot::ArcCell;

    pub struct Futex {
        value: AtomicU32,
        sleepers: ArcCell<Vec<Arc<Sleeper>>>,
    }

    struct Sleeper {
        thread: Thread,
        /// Whether a wake-up has been spent on this sleeper, or it is leaving and needs none.
        is_claimed: AtomicBool,
    }

    impl Futex {
        pub fn new(value: u32) -> Self {
            Self {
                value: AtomicU32::new(value),
                sleepers: ArcCell::default(),
            }
        }

        /// Sleeps if the value equals `expected`, for at most `timeout`. May return spuriously.
        pub fn wait(&self, expected: u32, timeout: Option<Duration>) {
            let sleeper = Arc::new(Sleeper {
                thread: thread::current(),
                is_claimed: AtomicBool::new(false),
            });
            self.change_sleepers(|sleepers| sleepers.push(sleeper.clone()));

            // Pairs with the fence in `wake_one`.
            fence(SeqCst);
            if self.value.load(Relaxed) == expected {
                match timeout {
                    #[cfg(not(ringlog_loom))]
                    Some(timeout) => thread::park_timeout(timeout),
                    _ => thread::park(),
                }
            }

            // A waker that still has the old list must go on to another sleeper.
            sleeper.is_claimed.swap(true, Relaxed);
            self.change_sleepers(|sleepers| sleepers.retain(|other| !Arc::ptr_eq(other, &sleeper)));
        }

        /// Wakes one thread that sleeps in `wait`, if there is one.
        pub fn wake_one(&self) {
            // Pairs with the fence in `wait`.
            fence(SeqCst);

            self.sleepers.read(|sleepers| {
                for sleeper in sleepers {
                    let was_claimed = sleeper.is_claimed.swap(true, Relaxed);

                    // Unpark a claimed sleeper too, because the waker that has claimed it may be
                    // suspended before doing so.
                    sleeper.thread.unpark();
                    if !was_claimed {
                        return;
                    }
                }
            });
        }

        fn change_sleepers(&self, change: impl Fn(&mut Vec<Arc<Sleeper>>)) {
            self.sleepers.update(|old| {
                let mut new = old.clone();
                change(&mut new);
                (new, ())
            });
        }
    }

    impl Deref for Futex {
        type Target = AtomicU32;

        #[inline]
        fn deref(&self) -> &AtomicU32 {
            &self.value
        }
    }
}

/// The fences of the portable futex would hide missing orderings in its callers.
#[cfg(ringlog_loom)]
mod model {
    use std::ops::Deref;
    use std::sync::PoisonError;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use loom::sync::{Condvar, Mutex, atomic::AtomicU32};

    #[derive(Debug)]
    pub(crate) struct Futex {
        value: AtomicU32,
        lock: Mutex<()>,
        condvar: Condvar,
    }

    impl Futex {
        pub(crate) fn new(value: u32) -> Self {
            Self {
                value: AtomicU32::new(value),
                lock: Mutex::new(()),
                condvar: Condvar::new(),
            }
        }

        /// Sleeps if the value equals `expected`, for at most `timeout`. May return spuriously.
        pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) {
            // Loom does not model time, so a timeout expires as soon as other threads have run.
            if timeout.is_some() {
                loom::thread::yield_now();
                return;
            }

            let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);

            // Relaxed is enough: if `wake_one` locked first, the lock makes the new value visible.
            if self.value.load(Ordering::Relaxed) != expected {
                return;
            }
            drop(self.condvar.wait(guard));
        }

        /// Wakes one thread that sleeps in `wait`, if there is one.
        pub(crate) fn wake_one(&self) {
            // A thread that has read the old value holds the lock until it is asleep.
            drop(self.lock.lock());
            self.condvar.notify_one();
        }
    }

    impl Deref for Futex {
        type Target = AtomicU32;

        #[inline]
        fn deref(&self) -> &AtomicU32 {
            &self.value
        }
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    // A defect in `wait` or `wake_one` makes these tests hang.
    macro_rules! futex_tests {
        ($module:ident, $futex:ty) => {
            mod $module {
                use std::sync::atomic::Ordering;
                use std::thread;
                use std::time::Duration;

                #[test]
                fn wait_returns_if_value_differs() {
                    <$futex>::new(1).wait(0, None);
                    <$futex>::new(1).wait(0, Some(Duration::MAX));
                }

                #[test]
                fn wait_returns_after_timeout() {
                    <$futex>::new(0).wait(0, Some(Duration::ZERO));
                    <$futex>::new(0).wait(0, Some(Duration::from_micros(1)));
                }

                #[test]
                fn alternating_threads_lose_no_wakeup() {
                    let rounds = if cfg!(miri) { 20 } else { 2_000 };
                    let futex = &<$futex>::new(0);
                    thread::scope(|scope| {
                        for (first, timeout) in [(0, None), (1, Some(Duration::MAX))] {
                            scope.spawn(move || {
                                for turn in (first..rounds).step_by(2) {
                                    while futex.load(Ordering::Acquire) != turn {
                                        futex.wait(turn - 1, timeout);
                                    }
                                    futex.store(turn + 1, Ordering::Release);
                                    futex.wake_one();
                                }
                            });
                        }
                    });
                    assert_eq!(futex.load(Ordering::Relaxed), rounds);
                }
            }
        };
    }

    #[cfg(target_os = "linux")]
    futex_tests!(linux, super::super::Futex);
    futex_tests!(portable, super::super::portable::Futex);
}

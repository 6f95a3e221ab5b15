//! An atomic 32-bit value that a thread can sleep on.
//!
//! Linux uses the `futex` system call. Other systems and loom use a mutex and a condition
//! variable. Both implementations have the same interface:
//!
//! - `wait(expected, timeout)` sleeps only if the value equals `expected`. It can return
//!   spuriously, so the caller must check its condition and its deadline again.
//! - `wake_one()` wakes one sleeping thread. If a thread changes the value and then calls
//!   `wake_one`, a concurrent `wait` either sees the change or is already asleep.
//!
//! Neither call orders other memory accesses. The caller does that through the atomic value.

#[cfg(all(target_os = "linux", not(ringlog_loom)))]
pub(crate) use linux::Futex;
#[cfg(any(not(target_os = "linux"), ringlog_loom))]
pub(crate) use portable::Futex;

#[cfg(all(target_os = "linux", not(ringlog_loom)))]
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
            Self { value: AtomicU32::new(value) }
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

#[cfg(any(not(target_os = "linux"), ringlog_loom, test))]
mod portable {
    use std::ops::Deref;
    use std::sync::PoisonError;
    use std::sync::atomic::Ordering;
    #[cfg(not(ringlog_loom))]
    use std::sync::{Condvar, Mutex, atomic::AtomicU32};
    use std::time::Duration;

    #[cfg(ringlog_loom)]
    use loom::sync::{Condvar, Mutex, atomic::AtomicU32};

    #[derive(Debug)]
    pub(crate) struct Futex {
        value: AtomicU32,
        lock: Mutex<()>,
        condvar: Condvar,
    }

    impl Futex {
        pub(crate) fn new(value: u32) -> Self {
            Self { value: AtomicU32::new(value), lock: Mutex::new(()), condvar: Condvar::new() }
        }

        /// Sleeps if the value equals `expected`, for at most `timeout`. May return spuriously.
        pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) {
            // Loom does not model time, so a timeout expires as soon as other threads have run.
            #[cfg(ringlog_loom)]
            if timeout.is_some() {
                return loom::thread::yield_now();
            }

            let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
            // Relaxed is enough: if `wake_one` locked first, the lock makes the new value visible.
            if self.value.load(Ordering::Relaxed) != expected {
                return;
            }
            match timeout {
                Some(timeout) => drop(self.condvar.wait_timeout(guard, timeout)),
                None => drop(self.condvar.wait(guard)),
            }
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

//! An asymmetric memory barrier, which moves the cost of a fence to the side that runs rarely.
//!
//! # Protocol
//!
//! ```text
//! frequent side (a producer)       rare side (a consumer that is about to sleep)
//! store "published"                store "sleeping"
//! light()                          heavy()
//! load "sleeping"                  load "published"
//! ```
//!
//! At least one of the two loads sees the other side's store. Both sides must use copies of the
//! same `AsymmetricBarrier`, or follow the switch below. Two calls of `light` guarantee nothing to
//! each other.
//!
//! On Linux, `heavy` calls `membarrier(PRIVATE_EXPEDITED)`, which executes a full barrier on every
//! running thread of the process, and `light` only stops the compiler from reordering. If the
//! producer's store precedes that barrier, the consumer's load sees it. Otherwise the producer's
//! load follows the barrier and sees the consumer's store.
//!
//! In the fallback both sides execute a `SeqCst` fence. Loom and Miri always use the fallback,
//! because they cannot model the system call.
//!
//! # Switching to the fallback
//!
//! A [`FenceSwitch`] ends the use of `membarrier` for good, if the rare side turns out not to be rare:
//!
//! 1. Any thread requests the switch.
//! 2. Between two of its barriers, the frequent side, which is one thread, sees the request. It
//!    switches its own copy, and confirms that with a release store.
//! 3. The rare side executes only a fence if it has acquired the confirmation. It then sees every
//!    store before step 2, and each later store is followed by a fence. Otherwise it makes the system
//!    call, which pairs with either kind of `light`.

// Loom always uses the fallback, so it does not model the switch.
use std::hint::cold_path;
use std::sync::atomic::{AtomicBool, compiler_fence};

use super::primitives::atomic::{Ordering, fence};

/// A pair of barriers that orders a store before a later load. See the module documentation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AsymmetricBarrier {
    uses_membarrier: bool,
}

impl AsymmetricBarrier {
    /// Creates a barrier that uses `membarrier` if it is requested and available.
    ///
    /// The first request in a process registers with the kernel, which can take tens of
    /// milliseconds. If `use_membarrier` is false, the barrier never makes the system call.
    pub(crate) fn new(use_membarrier: bool) -> Self {
        Self {
            uses_membarrier: use_membarrier && membarrier::register(),
        }
    }

    /// Returns `true` if [`heavy`](Self::heavy) makes a system call.
    pub(crate) fn uses_membarrier(self) -> bool {
        self.uses_membarrier
    }

    /// Executes the barrier of the frequent side.
    #[inline]
    pub(crate) fn light(self) {
        if self.uses_membarrier {
            // Pairs with the system call in `heavy`.
            compiler_fence(Ordering::SeqCst);
        } else {
            cold_path();

            // Pairs with the fence in `heavy`.
            fence(Ordering::SeqCst);
        }
    }

    /// Executes the barrier of the rare side.
    ///
    /// # Panics
    ///
    /// Panics if the kernel denies `membarrier` after the registration succeeded, which a seccomp
    /// filter that is installed later can cause. A fence cannot replace the call at that point,
    /// because the other side does not execute one.
    pub(crate) fn heavy(self) {
        if self.uses_membarrier {
            // Pairs with the compiler fence in `light`.
            membarrier::execute();
        } else {
            // Pairs with the fence in `light`.
            fence(Ordering::SeqCst);
        }
    }
}

/// What both sides of a barrier share in order to [switch](self#switching-to-the-fallback) to fences.
#[derive(Default)]
pub(crate) struct FenceSwitch {
    is_requested: AtomicBool,
    is_confirmed: AtomicBool,
}

impl FenceSwitch {
    /// Does step 1. Returns `true` for the first request.
    pub(crate) fn request(&self) -> bool {
        // Relaxed: a side that misses the request goes on using the system call.
        !self.is_requested.swap(true, Ordering::Relaxed)
    }

    /// Does step 2, if there is a request. `barrier` is the frequent side's copy.
    #[inline]
    pub(crate) fn confirm(&self, barrier: &mut AsymmetricBarrier) {
        if self.is_requested.load(Ordering::Relaxed) && barrier.uses_membarrier {
            barrier.uses_membarrier = false;

            // Release: the rare side sees the stores that no fence has followed. Pairs with `current`.
            self.is_confirmed.store(true, Ordering::Release);
        }
    }

    /// Returns the barrier that the rare side must use now, given the `original` one (step 3).
    pub(crate) fn current(&self, original: AsymmetricBarrier) -> AsymmetricBarrier {
        // Acquire: pairs with `confirm`.
        let is_confirmed = self.is_confirmed.load(Ordering::Acquire);

        AsymmetricBarrier {
            uses_membarrier: original.uses_membarrier && !is_confirmed,
        }
    }
}

#[cfg(all(target_os = "linux", not(any(ringlog_loom, miri))))]
mod membarrier {
    use std::sync::OnceLock;

    use rustix::io::Errno;
    use rustix::thread::{MembarrierCommand, membarrier};

    /// Registers the process on the first call. Returns whether `execute` can be used.
    pub(super) fn register() -> bool {
        static REGISTERED: OnceLock<bool> = OnceLock::new();
        *REGISTERED.get_or_init(|| {
            // A sandbox can allow the registration and still deny the barrier, so try both.
            membarrier(MembarrierCommand::RegisterPrivateExpedited).is_ok()
                && membarrier(MembarrierCommand::PrivateExpedited).is_ok()
        })
    }

    pub(super) fn execute() {
        loop {
            match membarrier(MembarrierCommand::PrivateExpedited) {
                Ok(()) => return,
                // The kernel allocates a CPU mask for the call, which can fail temporarily.
                Err(Errno::NOMEM) => std::thread::yield_now(),
                Err(error) => panic!("membarrier failed after it was registered: {error}"),
            }
        }
    }
}

#[cfg(not(all(target_os = "linux", not(any(ringlog_loom, miri)))))]
mod membarrier {
    pub(super) fn register() -> bool {
        false
    }

    pub(super) fn execute() {
        unreachable!("membarrier is never registered on this target");
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::{AsymmetricBarrier, FenceSwitch};

    #[test]
    fn rare_side_switches_to_fences_only_after_the_frequent_side() {
        let original = AsymmetricBarrier {
            uses_membarrier: true,
        };
        let switch = FenceSwitch::default();
        let mut frequent = original;

        switch.confirm(&mut frequent);
        assert!(frequent.uses_membarrier);

        assert!(switch.request() && !switch.request());
        assert!(switch.current(original).uses_membarrier);

        switch.confirm(&mut frequent);
        assert!(!frequent.uses_membarrier && !switch.current(original).uses_membarrier);
    }

    #[test]
    fn disabled_membarrier_stays_unused_after_registration() {
        AsymmetricBarrier::new(true);
        assert!(!AsymmetricBarrier::new(false).uses_membarrier);
    }

    #[test]
    #[cfg(all(target_os = "linux", not(miri)))]
    fn new_registers_membarrier_if_available() {
        use rustix::thread::{MembarrierCommand, membarrier_query};

        let barrier = AsymmetricBarrier::new(true);
        assert_eq!(
            barrier.uses_membarrier,
            membarrier_query().contains_command(MembarrierCommand::PrivateExpedited)
        );

        // This panics if the process is not registered.
        barrier.heavy();
    }
}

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
//! same `AsymmetricBarrier`. Two calls of `light` guarantee nothing to each other.
//!
//! On Linux, `heavy` calls `membarrier(PRIVATE_EXPEDITED)`, which executes a full barrier on every
//! running thread of the process, and `light` only stops the compiler from reordering. If the
//! producer's store precedes that barrier, the consumer's load sees it. Otherwise the producer's
//! load follows the barrier and sees the consumer's store.
//!
//! In the fallback both sides execute a `SeqCst` fence. Loom and Miri always use the fallback,
//! because they cannot model the system call.

use std::sync::atomic::compiler_fence;

use super::hint::cold_path;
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
    use super::AsymmetricBarrier;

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

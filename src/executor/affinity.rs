//! The CPUs on which a thread may run.

use std::io;

/// Restricts the calling thread to `cpus`, which are numbered from 0, as for `taskset`.
///
/// Use it for a thread that publishes or pulls, and [`PinnedThreads`](super::PinnedThreads) for a
/// handler. A thread that a broker starts later does not inherit this affinity. It gets the one that
/// the broker's creator had at the time, so create the broker first.
///
/// # Errors
///
/// | Cause | [`ErrorKind`](io::ErrorKind) |
/// |---|---|
/// | The set is empty, or one of its CPUs is not available to the process | `InvalidInput` |
/// | The platform is not Linux | `Unsupported` |
///
/// # Examples
///
/// ```
/// if let Err(error) = ringlog::executor::pin_thread(&[0]) {
///     eprintln!("cannot run on CPU 0: {error}");
/// }
/// ```
#[doc(alias = "affinity")]
pub fn pin_thread(cpus: &[usize]) -> io::Result<()> {
    imp::pin_thread(cpus)
}

pub(crate) use imp::Affinity;

#[cfg(target_os = "linux")]
mod imp {
    use std::io::{self, ErrorKind};

    use rustix::io::Errno;
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

    /// The CPUs on which a thread could run at some time, if the kernel has reported them.
    #[derive(Clone, Copy)]
    pub(crate) struct Affinity(Option<CpuSet>);

    /// Gives the calling thread these CPUs when it is dropped.
    struct Restore(CpuSet);

    impl Drop for Restore {
        fn drop(&mut self) {
            // This fails only if none of the CPUs is available any more.
            let _ = sched_setaffinity(None, &self.0);
        }
    }

    impl Affinity {
        pub(crate) fn of_current_thread() -> Self {
            Self(sched_getaffinity(None).ok())
        }

        /// Calls `spawn` with this affinity, which the threads that it starts then inherit.
        ///
        /// A new thread cannot correct its own affinity. To do so it would need the CPU of the
        /// caller, which may be spinning there with a real-time priority.
        pub(crate) fn pass_on<R>(&self, spawn: impl FnOnce() -> R) -> R {
            let (Some(wanted), Some(own)) = (self.0, Self::of_current_thread().0) else {
                return spawn();
            };

            let has_changed = wanted != own && sched_setaffinity(None, &wanted).is_ok();
            let _restore = has_changed.then(|| Restore(own));
            spawn()
        }
    }

    pub(super) fn pin_thread(cpus: &[usize]) -> io::Result<()> {
        let invalid = |message: String| Err(io::Error::new(ErrorKind::InvalidInput, message));
        if cpus.is_empty() {
            return invalid("the CPU set is empty".to_owned());
        }

        let mut requested = CpuSet::new();
        for &cpu in cpus {
            // A larger number does not fit in the set, and is reported as unavailable below.
            if cpu < CpuSet::MAX_CPU {
                requested.set(cpu);
            }
        }

        // The kernel ignores unavailable CPUs, and fails with `EINVAL` only if none remains.
        let previous = sched_getaffinity(None)?;
        let effective = match sched_setaffinity(None, &requested) {
            Ok(()) => sched_getaffinity(None)?,
            Err(Errno::INVAL) => CpuSet::new(),
            Err(error) => return Err(error.into()),
        };

        for &cpu in cpus {
            if cpu >= CpuSet::MAX_CPU || !effective.is_set(cpu) {
                sched_setaffinity(None, &previous)?;
                return invalid(format!("CPU {cpu} is not available to this process"));
            }
        }
        Ok(())
    }
}

#[cfg(not(target_os = "linux"))]
mod imp {
    use std::io::{self, ErrorKind};

    #[derive(Clone, Copy)]
    pub(crate) struct Affinity;

    impl Affinity {
        pub(crate) fn of_current_thread() -> Self {
            Self
        }

        pub(crate) fn pass_on<R>(&self, spawn: impl FnOnce() -> R) -> R {
            spawn()
        }
    }

    pub(super) fn pin_thread(_cpus: &[usize]) -> io::Result<()> {
        Err(io::Error::new(
            ErrorKind::Unsupported,
            "thread affinity is supported only on Linux",
        ))
    }
}

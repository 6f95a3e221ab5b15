//! Threads with a CPU affinity.

use std::io::{self, ErrorKind};
use std::sync::{Arc, mpsc};

use super::spawn::Executor;
use super::task::Task;

/// An executor that starts a named thread for each task, as [`Threads`](super::Threads) does, and
/// restricts it to a set of CPUs before it runs the handler.
///
/// Subscribing fails with [`Error::Spawn`](crate::Error::Spawn), and the member leaves its group,
/// in these cases:
///
/// | Cause | [`ErrorKind`] |
/// |---|---|
/// | The set is empty, or one of its CPUs is not available to the process | `InvalidInput` |
/// | The platform is not Linux | `Unsupported` |
///
/// # Examples
///
/// ```
/// use ringlog::config::{MemberConfig, WaitStrategy};
/// use ringlog::executor::PinnedThreads;
/// use ringlog::{Broker, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let ticks = broker.create_topic("ticks", TopicConfig::<u64>::new())?;
/// let risk = ticks.group("risk", GroupConfig::latest())?;
/// let member = MemberConfig::new("worker")
///     .executor(PinnedThreads::new([1]))
///     .wait_strategy(WaitStrategy::BusySpin);
/// if let Err(error) = risk.subscribe(member, |_| Ok(())) {
///     eprintln!("cannot run on CPU 1: {error}");
/// }
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "affinity")]
pub struct PinnedThreads {
    cpus: Arc<[usize]>,
}

impl PinnedThreads {
    /// Creates an executor whose threads may each run on any of `cpus`. CPUs are numbered from 0,
    /// as for `taskset`.
    pub fn new(cpus: impl IntoIterator<Item = usize>) -> Self {
        Self {
            cpus: cpus.into_iter().collect(),
        }
    }
}

impl Executor for PinnedThreads {
    fn spawn(&self, task: Task) -> io::Result<()> {
        let cpus = self.cpus.clone();
        let (sender, receiver) = mpsc::channel();

        task.thread_builder().spawn(move || {
            if let Err(error) = set_affinity(&cpus) {
                // Return the task, so that its member has left when the caller sees the error.
                let _ = sender.send(Err((error, task)));
                return;
            }

            let _ = sender.send(Ok(()));
            task.run();
        })?;

        let started = receiver.recv().map_err(io::Error::other)?;
        started.map_err(|(error, _task)| error)
    }
}

/// Restricts the calling thread to exactly these CPUs.
#[cfg(target_os = "linux")]
fn set_affinity(cpus: &[usize]) -> io::Result<()> {
    use rustix::io::Errno;
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

    if cpus.is_empty() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "the CPU set is empty",
        ));
    }

    let mut requested = CpuSet::new();
    for &cpu in cpus {
        // A larger number does not fit in the set, and is reported as unavailable below.
        if cpu < CpuSet::MAX_CPU {
            requested.set(cpu);
        }
    }

    // The kernel ignores unavailable CPUs, and fails with `EINVAL` only if none remains.
    let effective = match sched_setaffinity(None, &requested) {
        Ok(()) => sched_getaffinity(None)?,
        Err(Errno::INVAL) => CpuSet::new(),
        Err(error) => return Err(error.into()),
    };

    for &cpu in cpus {
        if cpu >= CpuSet::MAX_CPU || !effective.is_set(cpu) {
            let message = format!("CPU {cpu} is not available to this process");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn set_affinity(_cpus: &[usize]) -> io::Result<()> {
    Err(io::Error::new(
        ErrorKind::Unsupported,
        "thread affinity is supported only on Linux",
    ))
}

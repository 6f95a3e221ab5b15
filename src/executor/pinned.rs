//! Threads with a CPU affinity.

use std::io::{self, ErrorKind};
use std::sync::{Arc, mpsc};

use super::{Executor, Task};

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
        let (cpus, (sender, receiver)) = (self.cpus.clone(), mpsc::channel());
        task.thread_builder()
            .spawn(move || match set_affinity(&cpus) {
                Ok(()) => {
                    let _ = sender.send(Ok(()));
                    task.run();
                }
                // Return the task, so that its member has left when the caller sees the error.
                Err(error) => _ = sender.send(Err((error, task))),
            })?;
        receiver
            .recv()
            .map_err(io::Error::other)?
            .map_err(|(error, _task)| error)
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
    cpus.iter()
        .filter(|&&cpu| cpu < CpuSet::MAX_CPU)
        .for_each(|&cpu| requested.set(cpu));
    // The kernel ignores unavailable CPUs, and fails with `EINVAL` only if none remains.
    let effective = match sched_setaffinity(None, &requested) {
        Ok(()) => sched_getaffinity(None)?,
        Err(Errno::INVAL) => CpuSet::new(),
        Err(error) => return Err(error.into()),
    };
    match cpus
        .iter()
        .find(|&&cpu| cpu >= CpuSet::MAX_CPU || !effective.is_set(cpu))
    {
        Some(cpu) => {
            let message = format!("CPU {cpu} is not available to this process");
            Err(io::Error::new(ErrorKind::InvalidInput, message))
        }
        None => Ok(()),
    }
}

#[cfg(not(target_os = "linux"))]
fn set_affinity(_cpus: &[usize]) -> io::Result<()> {
    Err(io::Error::new(
        ErrorKind::Unsupported,
        "thread affinity is supported only on Linux",
    ))
}

//! Threads with a CPU affinity.

use std::io;
use std::sync::Arc;

use super::affinity::pin_thread;
use super::spawn::Executor;
use super::task::Task;

/// An executor that starts a named thread for each task, as [`Threads`](super::Threads) does, and
/// restricts it to a set of CPUs before it runs the handler.
///
/// If [`pin_thread`] fails, subscribing returns its error as [`Error::Spawn`](crate::Error::Spawn),
/// and the member leaves its group.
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

        task.start_thread(move || pin_thread(&cpus))
    }
}

//! Where push handlers run.
//!
//! The broker turns each push member into a [`Task`] and gives it to an [`Executor`]. The default
//! executor, [`Threads`], starts one thread for each task. A [`Pool`] runs many tasks on a few
//! threads.
//!
//! # Examples
//!
//! An executor that prepares each thread, for example to raise its priority:
//!
//! ```
//! use ringlog::config::MemberConfig;
//! use ringlog::executor::{Executor, Task};
//! use ringlog::{Broker, GroupConfig, TopicConfig};
//!
//! struct HighPriority;
//!
//! impl Executor for HighPriority {
//!     fn spawn(&self, task: Task) -> std::io::Result<()> {
//!         task.thread_builder().spawn(|| {
//!             // Set the thread's priority here.
//!             task.run();
//!         })?;
//!         Ok(())
//!     }
//! }
//!
//! let broker = Broker::new();
//! let ticks = broker.create_topic("ticks", TopicConfig::<u64>::new())?;
//! let risk = ticks.group("risk", GroupConfig::latest())?;
//! risk.subscribe(MemberConfig::new("worker").executor(HighPriority), |_| Ok(()))?;
//! # Ok::<(), ringlog::Error>(())
//! ```

mod pinned;
mod pool;
mod relay;
#[cfg(feature = "async")]
mod task_wait;
mod timer;
#[cfg(feature = "tokio")]
pub(crate) mod tokio;
mod turn;

use std::sync::{Arc, mpsc};
use std::task::Waker;
use std::time::Duration;
use std::{fmt, io, thread};

pub use crate::wait::Sleep;
pub use pinned::PinnedThreads;
pub use pool::Pool;
pub(crate) use pool::Scheduler;
pub(crate) use relay::Waiter;
#[cfg(feature = "async")]
pub(crate) use task_wait::TaskWait;
pub(crate) use timer::{Alarm, AlarmSet};
pub(crate) use turn::Turn;

use crate::sync::yield_now;
use crate::time::Clock;
use crate::trace::{DELAY_THREAD, TIMER_THREAD};
use crate::types::error::Error;
use crate::wait::{CancellationToken, Parker, Wait, WaitStrategy};
use timer::Timer;

/// Runs tasks.
pub trait Executor: Send + Sync + 'static {
    /// Starts running `task` and returns without waiting for it.
    ///
    /// The executor either calls [`Task::run`] on a thread of its own, or calls [`Task::poll`]
    /// until that returns [`Step::Done`] and then drops the task. Dropping a task earlier removes
    /// its member from the group.
    ///
    /// # Errors
    ///
    /// The caller that subscribed receives an error as [`Error::Spawn`].
    fn spawn(&self, task: Task) -> io::Result<()>;

    /// Returns `false` if this executor cannot make an idle task wait as `strategy` says. A member
    /// that [asks for it](crate::config::MemberConfig::wait_strategy) is then rejected.
    ///
    /// The default returns `true`, because [`Task::run`] applies every strategy.
    fn supports_wait_strategy(&self, strategy: WaitStrategy) -> bool {
        let _ = strategy;
        true
    }
}

impl<E: Executor + ?Sized> Executor for Arc<E> {
    fn spawn(&self, task: Task) -> io::Result<()> {
        (**self).spawn(task)
    }
}

/// Sends each task to the channel's receiver, which must run or poll it.
impl Executor for mpsc::Sender<Task> {
    fn spawn(&self, task: Task) -> io::Result<()> {
        self.send(task)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// The default executor, which starts a named thread for each task.
#[derive(Clone, Copy, Debug, Default)]
pub struct Threads;

impl Executor for Threads {
    fn spawn(&self, task: Task) -> io::Result<()> {
        task.thread_builder().spawn(|| task.run()).map(drop)
    }
}

/// The result of [`Task::poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The task did some work and may have more.
    Progress,
    /// The task has nothing to do.
    Idle(Sleep),
    /// The task has finished.
    Done,
}

/// The work of a task.
pub(crate) trait Job: Send {
    fn poll(&mut self, waker: Option<&Waker>) -> Step;

    /// Polls the job on a pool. A job that calls a handler repeatedly stops when its turn is over.
    fn poll_in_turn(&mut self, waker: &Waker, _: &mut Turn<'_>) -> Step {
        self.poll(Some(waker))
    }

    /// Returns `true` if the last batch suggests that a publisher is writing just ahead.
    fn trails_publisher(&self) -> bool {
        false
    }

    /// Returns the size of the payloads that one of the broker's own jobs moves.
    fn payload_size(&self) -> usize {
        0
    }

    /// Returns the runtime whose timer ends the job's sleeps on a pool.
    fn runtime(&self) -> Option<&Runtime> {
        None
    }

    /// Tells the job which pool will run it, so that it can share that pool's relays.
    fn set_scheduler(&mut self, _: &Arc<Scheduler>) {}
}

/// A push member, or one partition of it, that an [`Executor`] must run.
pub struct Task {
    pub(crate) name: String,
    /// The size of the payload type, which handlers and `Clone` may put on the stack.
    pub(crate) payload_size: usize,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) strategy: WaitStrategy,
    pub(crate) job: Box<dyn Job>,
}

impl Task {
    /// Returns `group-topic-member`, or `group-topic-partition` for the task of one partition.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a thread builder with the task's name and enough stack for its payload type.
    pub fn thread_builder(&self) -> thread::Builder {
        thread_builder(self.name.clone(), self.payload_size)
    }

    /// Runs the task on the calling thread until it finishes, waiting as its
    /// [`WaitStrategy`] says.
    pub fn run(mut self) {
        let wait = Wait::new(&*self.clock, self.strategy, Duration::MAX);
        let mut parker = Parker::default();
        loop {
            let step = wait.block_on(&mut parker, |waker| match self.job.poll(waker) {
                Step::Idle(sleep) => Err(sleep),
                step => Ok(step),
            });
            if step != Ok(Step::Progress) {
                return;
            }
            if self.job.trails_publisher() {
                self.strategy.let_publisher_advance();
            }
        }
    }

    /// Delivers at most one batch. This blocks only for as long as the handler does.
    ///
    /// If a `waker` is given and the result is [`Step::Idle`], the waker is woken when the task may
    /// have work. Polling without a waker is cheaper and suits executors that spin.
    pub fn poll(&mut self, waker: Option<&Waker>) -> Step {
        self.job.poll(waker)
    }
}

/// The stack that a thread has by default.
const DEFAULT_STACK_SIZE: usize = 2 * 1024 * 1024;
/// The size of the largest payload type for which the default stack is enough.
const MAX_SMALL_PAYLOAD_SIZE: usize = 8 * 1024;
/// How many payloads a thread's stack must hold. The deepest case is a handler whose publish has to
/// clone records for a group. An unoptimized build copies a value each time that it moves it.
const PAYLOADS_ON_STACK: usize = if cfg!(debug_assertions) { 96 } else { 16 };

fn thread_builder(name: String, payload_size: usize) -> thread::Builder {
    let builder = thread::Builder::new().name(name);
    if payload_size <= MAX_SMALL_PAYLOAD_SIZE {
        return builder;
    }

    let payloads = payload_size.saturating_mul(PAYLOADS_ON_STACK);
    builder.stack_size(payloads.saturating_add(DEFAULT_STACK_SIZE))
}

/// Calls `f`, which moves payloads of this size, from a thread whose stack the library has not
/// chosen. If the payloads are large, `f` runs on a temporary thread while the caller waits.
pub(crate) fn with_stack_for<R: Send>(payload_size: usize, mut f: impl FnMut() -> R + Send) -> R {
    if payload_size <= MAX_SMALL_PAYLOAD_SIZE {
        return f();
    }

    let builder = thread_builder(DELAY_THREAD.to_owned(), payload_size);
    match thread::scope(|scope| {
        builder
            .spawn_scoped(scope, &mut f)
            .map(|thread| thread.join())
    }) {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => std::panic::resume_unwind(panic),
        // No thread can start, so the caller's own stack is the only one.
        Err(_) => f(),
    }
}

#[cfg(ringlog_loom)]
impl Task {
    /// Returns a task for a loom model. It is idle until `poll` returns `true`, and then finishes.
    pub fn from_fn(poll: impl FnMut(&Waker) -> bool + Send + 'static) -> Self {
        struct FnJob<F>(F);

        impl<F: FnMut(&Waker) -> bool + Send> Job for FnJob<F> {
            fn poll(&mut self, waker: Option<&Waker>) -> Step {
                if (self.0)(waker.unwrap()) {
                    Step::Done
                } else {
                    Step::Idle(Sleep::UNTIL_WOKEN)
                }
            }
        }

        let (clock, job) = (
            Arc::new(crate::time::ManualClock::new()),
            Box::new(FnJob(poll)),
        );
        Self {
            name: String::new(),
            payload_size: 0,
            clock,
            strategy: WaitStrategy::Park,
            job,
        }
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The clock, the executors and the timer of one broker.
pub(crate) struct Runtime {
    pub(crate) clock: Arc<dyn Clock>,
    /// Runs the push members that choose no executor.
    pub(crate) executor: Arc<dyn Executor>,
    /// Runs the broker's own jobs, which handlers must not be able to delay.
    system_executor: Arc<dyn Executor>,
    pub(crate) strategy: WaitStrategy,
    /// The seed for retry jitter.
    pub(crate) seed: u64,
    pub(crate) timer: Timer,
    /// Cancelled when the broker begins to close.
    pub(crate) closing: CancellationToken,
}

impl Runtime {
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        executor: Arc<dyn Executor>,
        system_executor: Arc<dyn Executor>,
        strategy: WaitStrategy,
        seed: u64,
    ) -> Self {
        let timer = Timer::new(clock.clone());
        let closing = CancellationToken::new();
        Self {
            clock,
            executor,
            system_executor,
            strategy,
            seed,
            timer,
            closing,
        }
    }

    /// Returns the settings for a wait with the broker's clock and strategy.
    pub(crate) fn wait(&self, timeout: Duration) -> Wait<'_> {
        Wait::new(&*self.clock, self.strategy, timeout)
    }

    /// Starts one of the broker's own jobs.
    pub(crate) fn spawn(&self, name: &str, job: impl Job + 'static) -> Result<(), Error> {
        let task = Task {
            name: name.to_owned(),
            payload_size: job.payload_size(),
            clock: self.clock.clone(),
            strategy: WaitStrategy::Park,
            job: Box::new(job),
        };
        self.system_executor
            .spawn(task)
            .map_err(|error| Error::Spawn(error.into()))
    }

    /// Starts the timer unless it is running.
    pub(crate) fn start_timer(&self) -> Result<(), Error> {
        self.timer.start(|job| self.spawn(TIMER_THREAD, job))
    }

    /// Replaces `alarm` with one that wakes `waker` at the end of `sleep`. This is how a waiter
    /// without a thread of its own sleeps.
    pub(crate) fn set_alarm(&self, alarm: &mut Alarm, sleep: Sleep, waker: &Waker) {
        if sleep == Sleep::UNTIL_WOKEN {
            *alarm = Alarm::default();
        } else if self.start_timer().is_ok() {
            self.timer.reset(alarm, sleep, waker);
        } else {
            // Without a timer, polling repeatedly is the only way not to miss the time.
            yield_now();
            waker.wake_by_ref();
        }
    }
}

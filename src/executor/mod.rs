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

mod affinity;
mod alarm;
#[cfg(feature = "async")]
pub(crate) mod budget;
mod clock;
pub(crate) mod mode;
mod offload;
mod one_shot;
mod pinned;
mod pool;
mod relay;
mod runtime;
mod scheduler;
mod spawn;
mod stack;
mod task;
#[cfg(feature = "async")]
mod task_wait;
mod timer;
#[cfg(feature = "tokio")]
pub(crate) mod tokio;
mod turn;
mod waiter;
mod watchdog;

pub use crate::wait::Sleep;
pub use affinity::pin_thread;
pub use pinned::PinnedThreads;
pub use pool::Pool;
pub use spawn::{Executor, Threads};
pub use stack::prepare_thread;
pub use task::{Step, Task};

pub(crate) use alarm::{Alarm, AlarmSet};
pub(crate) use clock::ContainedClock;
pub(crate) use offload::offload;
pub(crate) use one_shot::OneShot;
pub(crate) use runtime::Runtime;
pub(crate) use scheduler::Scheduler;
pub(crate) use stack::with_stack_for;
pub(crate) use task::Job;
#[cfg(feature = "async")]
pub(crate) use task_wait::TaskWait;
pub(crate) use turn::Turn;
pub(crate) use waiter::Waiter;

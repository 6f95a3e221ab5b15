//! An executor that runs many tasks on a few threads.
//!
//! This file has the public handle, and decides how long a task's turn lasts. The
//! [scheduler](super::scheduler) has the queue and the threads.

use std::sync::Arc;
use std::task::Waker;
use std::{fmt, io};

use super::affinity::Affinity;
use super::alarm::Alarm;
use super::scheduler::{Scheduler, Spawner, ThreadBody, TurnEnd, Work};
use super::spawn::Executor;
use super::stack::thread_builder;
use super::task::{Job, Step, Task};
use super::turn::Turn;
use crate::error::Error;
use crate::wait::{WaitStrategy, hook};

/// The size of the largest payload type for which a pool thread has enough stack.
const MAX_PAYLOAD_SIZE: usize = 1024 * 1024;
/// How many temporary threads [`Pool::new`] allows.
const DEFAULT_EXTRA_THREADS: usize = 256;
/// The polls in a turn while other tasks are waiting. With two, a task that has one batch also
/// becomes idle in the same turn.
const POLLS_PER_TURN: u32 = 2;

/// An executor that runs any number of push members on a few threads.
///
/// Members take turns in the order in which they were woken. A task never runs on two threads at
/// once, so its handler sees records in the same order as on a thread of its own. An idle member
/// uses no CPU time, whatever the broker's [`WaitStrategy`] is.
///
/// While another member waits, a turn has at most two batches. A per-record handler also gives back
/// the rest of its batch after about half a millisecond on the broker's clock, so a slow one makes
/// two or three calls in a turn. A call of a batch handler that takes that long ends the turn. A
/// call is never interrupted, so limit the [prefetch](crate::config::MemberConfig::prefetch) of a
/// batch handler that is slow for each record.
///
/// Clones refer to the same pool, and several brokers can share one. The threads are named
/// `ringlog-pool-N`. They exit when all members have stopped and all clones have been dropped,
/// including the clone in a broker, which the broker's topics and groups keep alive.
///
/// # Blocking
///
/// A handler that blocks in its own code, for example on I/O, occupies one thread. The other
/// members continue on the remaining threads.
///
/// A handler that waits in a call to this library, for example to publish to a full topic, may be
/// waiting for another member of the pool. The pool therefore replaces its thread with a temporary
/// one, up to a [limit](Self::with_max_threads). At that limit, the last thread that is not waiting
/// does not wait: its call returns as if it had timed out, so a publish fails with
/// [`PublishErrorKind::Full`](crate::PublishErrorKind::Full). A handler that returns this error
/// [uses no attempt](crate::Failure#backpressure-and-shutdown), and is called again later. A wait
/// for a disk or a server needs no member, so it blocks even the last thread.
///
/// # Payload size
///
/// The threads have enough stack for payload types of up to 1 MiB. Subscribing to a topic with a
/// larger type fails with [`Error::Spawn`]; box such a payload.
///
/// # Examples
///
/// ```
/// use ringlog::config::BrokerConfig;
/// use ringlog::executor::Pool;
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::with_config(BrokerConfig::new().executor(Pool::new(2)?));
/// let news = broker.create_topic("news", TopicConfig::<String>::new())?;
/// for reader in 0..100 {
///     news.subscribe(move |headline| Ok(println!("{reader}: {}", headline.value())))?;
/// }
/// news.publish("two threads serve a hundred readers".into())?;
/// broker.close()?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
pub struct Pool(Arc<Handle>);

/// Counts as one user of the scheduler for all clones of a [`Pool`].
struct Handle(Arc<Scheduler>);

impl Pool {
    /// Starts a pool of `threads` threads, which may add up to 256 [temporary](Self#blocking) ones.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if `threads` is 0, and [`Error::Spawn`] if the operating
    /// system cannot start a thread.
    pub fn new(threads: usize) -> Result<Self, Error> {
        Self::with_max_threads(threads, threads.saturating_add(DEFAULT_EXTRA_THREADS))
    }

    /// Starts a pool of `threads` threads that never has more than `max_threads`, including the
    /// [temporary](Self#blocking) ones.
    ///
    /// # Errors
    ///
    /// As for [`new`](Self::new). `max_threads` must not be less than `threads`.
    pub fn with_max_threads(threads: usize, max_threads: usize) -> Result<Self, Error> {
        // Any thread can cause an extra one to start, even one that is pinned.
        let affinity = Affinity::of_current_thread();
        let spawn = move |index, body| affinity.pass_on(|| spawn_thread(index, body));

        Self::start(threads, max_threads, Box::new(spawn))
    }

    /// Starts a pool that passes the body of each thread to `spawn`, so that a loom model can run
    /// it.
    #[cfg(ringlog_loom)]
    pub fn with_spawner(
        threads: usize,
        max_threads: usize,
        spawn: impl Fn(ThreadBody) + Send + Sync + 'static,
    ) -> Self {
        let spawn = move |_, body| {
            spawn(body);
            Ok(())
        };
        Self::start(threads, max_threads, Box::new(spawn)).unwrap()
    }

    fn start(size: usize, max_threads: usize, spawn: Spawner) -> Result<Self, Error> {
        Error::require(size > 0, "threads", "a pool needs at least one thread")?;
        Error::require(
            max_threads >= size,
            "max_threads",
            "must not be less than `threads`",
        )?;

        // If a thread cannot start, dropping the handle stops the earlier ones.
        let handle = Handle(Scheduler::new(size, max_threads, spawn));
        handle
            .0
            .start_threads()
            .map_err(|error| Error::Spawn(error.into()))?;

        Ok(Self(Arc::new(handle)))
    }

    fn scheduler(&self) -> &Arc<Scheduler> {
        let Handle(scheduler) = &*self.0;
        scheduler
    }
}

impl Executor for Pool {
    fn spawn(&self, task: Task) -> io::Result<()> {
        let Task {
            mut job,
            payload_size,
            ..
        } = task;
        if payload_size > MAX_PAYLOAD_SIZE {
            let message = format!(
                "the payload type has {payload_size} bytes, but a pool thread's stack allows only \
                 {MAX_PAYLOAD_SIZE}"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }

        let scheduler = self.scheduler();
        job.set_scheduler(scheduler);

        let work = JobWork {
            job,
            alarm: Alarm::default(),
        };
        scheduler.add_idle_task(Box::new(work)).wake();
        Ok(())
    }

    fn supports_wait_strategy(&self, strategy: WaitStrategy) -> bool {
        strategy == WaitStrategy::Park
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("threads", &self.scheduler().size())
            .field("max_threads", &self.scheduler().max_threads())
            .finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.remove_user();
    }
}

fn spawn_thread(index: usize, body: ThreadBody) -> io::Result<()> {
    thread_builder(format!("ringlog-pool-{index}"), MAX_PAYLOAD_SIZE).spawn(body)?;
    Ok(())
}

/// A job on a pool, with the alarm that ends its sleep.
struct JobWork {
    job: Box<dyn Job>,
    alarm: Alarm,
}

impl Work for JobWork {
    fn run_turn(&mut self, waker: &Waker, scheduler: &Scheduler) -> TurnEnd {
        let mut turn = Turn::new(scheduler);
        let mut polls = 0_u32;

        loop {
            polls = polls.saturating_add(1);
            match self.job.poll_in_turn(waker, &mut turn) {
                Step::Progress => {}
                Step::Idle(sleep) => {
                    self.job.set_alarm(&mut self.alarm, sleep, waker);
                    return TurnEnd::Idle;
                }
                Step::Done => return TurnEnd::Done,
            }

            // A thread without a hook has blocked during the poll, and another one has replaced it.
            if !hook::is_set() || turn.is_over() {
                return TurnEnd::Yield;
            }
            if polls >= POLLS_PER_TURN && scheduler.has_waiting_task() {
                return TurnEnd::Yield;
            }
        }
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::sync::mpsc;
    use std::task::Wake;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::executor::{Runtime, Threads, Waiter};
    use crate::sync::LOCKS_TAKEN;
    use crate::time::ManualClock;
    use crate::wait::{Sleep, WaitList};

    /// Returns a pool whose first `limit` threads start, and a channel that closes when they have
    /// all exited and the pool has been freed.
    fn pool(size: usize, limit: usize) -> (Result<Pool, Error>, mpsc::Receiver<()>) {
        let (alive, freed) = mpsc::channel();
        let spawn = move |index, body| {
            let _owned_by_pool = &alive;
            if index < limit {
                spawn_thread(index, body)
            } else {
                Err(io::Error::other("limit"))
            }
        };
        (Pool::start(size, usize::MAX, Box::new(spawn)), freed)
    }

    #[track_caller]
    fn assert_freed(freed: mpsc::Receiver<()>) {
        let result = freed.recv_timeout(Duration::from_secs(60));
        assert_eq!(result, Err(mpsc::RecvTimeoutError::Disconnected));
    }

    /// Runs `f` as a task and returns its result, or `None` if it panics.
    fn run<R: Send + 'static>(pool: &Pool, f: fn() -> R) -> Option<R> {
        struct Once<R>(fn() -> R, mpsc::Sender<R>);

        impl<R: Send> Work for Once<R> {
            fn run_turn(&mut self, _: &Waker, _: &Scheduler) -> TurnEnd {
                self.1.send((self.0)()).unwrap();
                TurnEnd::Done
            }
        }

        let (sender, result) = mpsc::channel();
        pool.scheduler()
            .add_idle_task(Box::new(Once(f, sender)))
            .wake();
        result.recv().ok()
    }

    fn may_block() -> bool {
        let hook = hook::replace(None).unwrap();
        hook.clone().before_block() || hook::replace(Some(hook)).is_some()
    }

    #[test]
    fn spawn_failure_stops_the_threads_that_started() {
        let (result, freed) = pool(3, 2);
        assert!(matches!(result, Err(Error::Spawn(_))));
        assert_freed(freed);
    }

    #[test]
    fn last_thread_may_not_block_if_no_thread_can_start() {
        let pool = pool(1, 1).0.unwrap();
        assert_eq!(
            [run(&pool, may_block), run(&pool, may_block)],
            [Some(false); 2]
        );
    }

    #[test]
    fn panic_in_a_task_does_not_end_the_thread() {
        let (pool, freed) = pool(1, 1);
        let pool = pool.unwrap();
        assert_eq!(
            run::<()>(&pool, || std::panic::resume_unwind(Box::new(()))),
            None
        );
        assert_eq!(run(&pool, || 1), Some(1));
        drop(pool);
        assert_freed(freed);
    }

    #[test]
    #[cfg_attr(miri, ignore = "too slow")]
    fn spare_thread_exits_after_the_keep_alive_time() {
        let pool = pool(1, 2).0.unwrap();
        assert_eq!(run(&pool, may_block), Some(true));
        let start = std::time::Instant::now();
        while pool.scheduler().thread_count() > 1 {
            assert!(start.elapsed() < Duration::from_secs(60));
            thread::yield_now();
        }
        assert_eq!(run(&pool, || 1), Some(1));
    }

    #[test]
    fn recheck_uses_real_time() {
        /// Asks for a recheck twice, and then drops its sender.
        struct Recheck(Runtime, u32, #[expect(dead_code)] mpsc::Sender<()>);

        impl Job for Recheck {
            fn poll(&mut self, _: Option<&Waker>) -> Step {
                self.1 += 1;
                let sleep = Sleep {
                    recheck: true,
                    ..Sleep::UNTIL_WOKEN
                };
                if self.1 > 2 {
                    Step::Done
                } else {
                    Step::Idle(sleep)
                }
            }

            fn set_alarm(&self, alarm: &mut Alarm, sleep: Sleep, waker: &Waker) {
                self.0.set_alarm(alarm, sleep, waker);
            }
        }

        let clock = Arc::new(ManualClock::new());
        let threads = Arc::new(Threads);
        let runtime = Runtime::new(clock, threads.clone(), threads, Default::default(), 0);

        let (sender, finished) = mpsc::channel();
        let work = JobWork {
            job: Box::new(Recheck(runtime, 0, sender)),
            alarm: Alarm::default(),
        };

        // A real job keeps its waker too.
        let pool = Pool::new(1).unwrap();
        let waker = pool.scheduler().add_idle_task(Box::new(work));
        waker.wake_by_ref();
        assert_freed(finished);
    }

    #[test]
    fn publisher_wakes_few_entries_and_takes_no_lock() {
        struct Report(mpsc::Sender<thread::ThreadId>);

        impl Wake for Report {
            fn wake(self: Arc<Self>) {
                self.0.send(thread::current().id()).unwrap();
            }
        }

        let (pool, freed) = pool(1, 1);
        let pool = pool.unwrap();
        let list = Arc::<WaitList>::default();
        let (sender, woken_by) = mpsc::channel();
        let waker = Waker::from(Arc::new(Report(sender)));
        let new_waiter = |_| Waiter::new(&list, waker.clone(), Some(pool.scheduler()));
        let mut waiters: Vec<_> = (0..100).map(new_waiter).collect();
        waiters.iter_mut().for_each(Waiter::arm);
        assert_eq!(list.len(), 17);

        let locks = LOCKS_TAKEN.get();
        list.wake();
        assert_eq!(LOCKS_TAKEN.get(), locks);
        let direct = woken_by
            .iter()
            .take(100)
            .filter(|&id| id == thread::current().id());
        assert_eq!(direct.count(), 16);

        let scheduler = pool.scheduler().clone();
        drop((waiters, pool));
        while !scheduler.is_stopped() {
            thread::yield_now();
        }
        assert!(scheduler.relays().is_empty());
        drop((scheduler, list));
        assert_freed(freed);
    }
}

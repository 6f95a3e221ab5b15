//! An executor that runs many tasks on a few threads.
//!
//! All threads take tasks from one first-in, first-out queue. A thread keeps no task for later, so
//! a handler that blocks delays only its own task.
//!
//! # Task states
//!
//! | State | Meaning |
//! |---|---|
//! | 0 | The task is idle. |
//! | `NOTIFIED` | The task is in the queue, or a waker is about to put it there. |
//! | `RUNNING` | A thread is polling the task, or the task has finished. |
//! | both | The task was woken during its turn, so that thread will queue it again. |
//!
//! Only the thread that changes the state to `NOTIFIED` alone queues the task. A task is therefore
//! in the queue at most once, and never while it runs. A waker modifies the state even if it is
//! already `NOTIFIED`, so that the next turn sees what the waker's caller has changed.
//!
//! An idle task and the waker that it has registered own each other, so only the thread that sees
//! the task finish drops it.
//!
//! # Threads
//!
//! A thread is *active* while it takes tasks from the queue. When it is about to block in a library
//! call, it stops being active, and a *spare* or new thread takes its place. After that turn it
//! fills a vacant place or becomes a spare. The last active thread never blocks in a library call
//! without a replacement.

use std::sync::{Arc, PoisonError};
use std::task::{Wake, Waker};
use std::time::Duration;
use std::{fmt, io};

use super::relay::Relays;
use super::{Alarm, Executor, Job, Step, Task, Turn};
use crate::sync::atomic::AtomicUsize;
use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use crate::sync::{BlockingQueue, Condvar, Mutex, Node, RaceDetector, unwind};
use crate::types::error::Error;
use crate::wait::WaitStrategy;
use crate::wait::hook::{self, BlockingHook};

/// The size of the largest payload type for which a pool thread has enough stack.
const MAX_PAYLOAD_SIZE: usize = 1024 * 1024;
const DEFAULT_EXTRA_THREADS: usize = 256;
/// How long a spare thread waits to be needed again before it exits.
const KEEP_ALIVE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 5_000 });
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
/// [`PublishError::Full`](crate::PublishError::Full). A handler that returns this error
/// [uses no attempt](crate::Failure#backpressure-and-shutdown), and is called again later.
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
/// broker.close();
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
        Self::start(threads, max_threads, Box::new(spawn_thread))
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
        let handle = Handle(Arc::new(Scheduler {
            queue: BlockingQueue::new(),
            users: AtomicUsize::new(1),
            relays: Relays::default(),
            threads: Mutex::default(),
            vacancy: Condvar::new(),
            size,
            max_threads,
            spawn,
        }));
        (0..size)
            .try_for_each(|_| handle.0.add_thread(&mut handle.0.threads.lock()))
            .map_err(|error| Error::Spawn(error.into()))?;
        Ok(Self(Arc::new(handle)))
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
        let scheduler = &self.0.0;
        job.set_scheduler(scheduler);
        scheduler.add_idle_task(job).wake();
        Ok(())
    }

    fn supports_wait_strategy(&self, strategy: WaitStrategy) -> bool {
        strategy == WaitStrategy::Park
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("threads", &self.0.0.size)
            .field("max_threads", &self.0.0.max_threads)
            .finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.remove_user();
    }
}

type ThreadBody = Box<dyn FnOnce() + Send>;
type Spawner = Box<dyn Fn(usize, ThreadBody) -> io::Result<()> + Send + Sync>;

fn spawn_thread(index: usize, body: ThreadBody) -> io::Result<()> {
    super::thread_builder(format!("ringlog-pool-{index}"), MAX_PAYLOAD_SIZE)
        .spawn(body)
        .map(drop)
}

/// The state that a pool's handles, threads and tasks share.
pub(crate) struct Scheduler {
    queue: BlockingQueue<PoolTask>,
    /// The number of unfinished tasks, plus one while a [`Pool`] exists.
    users: AtomicUsize,
    pub(super) relays: Relays,
    threads: Mutex<ThreadCounts>,
    /// Notified when a spare thread can become active or must exit.
    vacancy: Condvar,
    /// The number of active threads that the pool aims for.
    size: usize,
    max_threads: usize,
    spawn: Spawner,
}

#[derive(Default)]
struct ThreadCounts {
    active: usize,
    spare: usize,
    /// The active and the spare threads, and those that have blocked in their current turn.
    total: usize,
    /// The number of threads that have ever started.
    started: usize,
    stopped: bool,
}

impl Scheduler {
    /// Adds a task that is first polled when the returned waker is woken. The caller must own a
    /// [`Pool`] or be one of its tasks, so that the threads have not been stopped.
    pub(super) fn add_idle_task(self: &Arc<Self>, job: Box<dyn Job>) -> Waker {
        self.users.fetch_add(1, Relaxed);
        Waker::from(Node::new(PoolTask {
            state: AtomicUsize::new(0),
            work: Mutex::new(Some(Work {
                job,
                alarm: Alarm::default(),
            })),
            handover: RaceDetector::default(),
            scheduler: self.clone(),
        }))
    }

    /// Returns `true` if a task is waiting for a thread.
    pub(super) fn has_waiting_task(&self) -> bool {
        self.queue.has_backlog()
    }

    fn remove_user(&self) {
        if self.users.fetch_sub(1, Relaxed) == 1 {
            self.threads.lock().stopped = true;
            self.vacancy.notify_all();
            self.queue.stop_one();
        }
    }

    fn add_thread(self: &Arc<Self>, threads: &mut ThreadCounts) -> io::Result<()> {
        let scheduler = self.clone();
        (self.spawn)(threads.started, Box::new(|| scheduler.run_thread()))?;
        threads.started = threads.started.wrapping_add(1);
        threads.active += 1;
        threads.total += 1;
        Ok(())
    }

    fn run_thread(self: Arc<Self>) {
        hook::replace(Some(self.clone()));
        while let Some(task) = self.queue.pop() {
            task.run_turn();
            if !hook::is_set() {
                if !self.wait_for_vacancy() {
                    return;
                }
                hook::replace(Some(self.clone()));
            }
        }
        hook::replace(None);
        // Pass the request to exit on to the next thread.
        self.queue.stop_one();
    }

    /// Makes a thread that has blocked active again. Returns `false` if it must exit instead.
    fn wait_for_vacancy(&self) -> bool {
        let mut threads = self.threads.lock();
        let mut timed_out = false;
        while threads.active >= self.size {
            if timed_out || threads.stopped {
                threads.total -= 1;
                return false;
            }
            threads.spare += 1;
            let waited = self.vacancy.wait_timeout(threads, KEEP_ALIVE);
            let (guard, result) = waited.unwrap_or_else(PoisonError::into_inner);
            (threads, timed_out) = (guard, result.timed_out());
            threads.spare -= 1;
        }
        threads.active += 1;
        true
    }
}

impl BlockingHook for Scheduler {
    fn before_block(self: Arc<Self>) -> bool {
        let mut threads = self.threads.lock();
        threads.active -= 1;
        if threads.active + threads.spare >= self.size {
            self.vacancy.notify_one();
        } else if threads.total < self.max_threads {
            // A failure has the same effect as reaching the limit.
            let _ = self.add_thread(&mut threads);
        }
        let is_last = threads.active + threads.spare == 0;
        threads.active += usize::from(is_last);
        !is_last
    }
}

const NOTIFIED: usize = 1;
const RUNNING: usize = 2;

struct PoolTask {
    state: AtomicUsize,
    /// `None` during a turn and after the last one. The lock is never contended.
    work: Mutex<Option<Work>>,
    /// Checks that a turn, the push that follows it and the next turn happen in that order.
    handover: RaceDetector,
    scheduler: Arc<Scheduler>,
}

struct Work {
    job: Box<dyn Job>,
    alarm: Alarm,
}

#[derive(PartialEq)]
enum TurnEnd {
    Idle,
    Yield,
    Done,
}

impl Node<PoolTask> {
    fn run_turn(self: Arc<Self>) {
        // Acquire: this turn sees the previous turn, and the changes that the task was woken for.
        // Pairs with the end of this function and with `wake_by_ref`.
        self.state.swap(RUNNING, Acquire);
        self.handover.write();
        let mut work = self
            .work
            .lock()
            .take()
            .expect("a queued task is not running or finished");
        let waker = Waker::from(self.clone());
        let end = unwind::contain(|| work.poll(&waker, &self.scheduler)).unwrap_or(TurnEnd::Done);
        if end == TurnEnd::Done {
            unwind::drop_contained(work);
            return self.scheduler.remove_user();
        }
        if end == TurnEnd::Yield {
            waker.wake_by_ref();
        }
        *self.work.lock() = Some(work);
        self.handover.write();
        // Release: the next turn finds the work. Pairs with the start of this function, and with
        // `wake_by_ref`.
        if self.state.fetch_and(!RUNNING, Release) & NOTIFIED != 0 {
            self.scheduler.queue.push(self.clone());
        }
    }
}

impl Wake for Node<PoolTask> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Release: the next turn sees what this thread has changed. Pairs with `run_turn`.
        // Acquire: the task has left the queue before it is pushed again. Pairs with the end of
        // `run_turn`.
        if self.state.fetch_or(NOTIFIED, AcqRel) == 0 {
            self.handover.write();
            self.scheduler.queue.push(self.clone());
        }
    }
}

impl Work {
    fn poll(&mut self, waker: &Waker, scheduler: &Scheduler) -> TurnEnd {
        let mut turn = Turn::new(scheduler);
        let mut polls = 0_u32;

        loop {
            polls = polls.saturating_add(1);
            match self.job.poll_in_turn(waker, &mut turn) {
                Step::Done => return TurnEnd::Done,
                Step::Idle(sleep) => {
                    if let Some(runtime) = self.job.runtime() {
                        runtime.set_alarm(&mut self.alarm, sleep, waker);
                    }
                    return TurnEnd::Idle;
                }
                // This thread has blocked during the poll, and another one has replaced it.
                Step::Progress if !hook::is_set() => return TurnEnd::Yield,
                Step::Progress if turn.is_over() => return TurnEnd::Yield,
                Step::Progress if polls >= POLLS_PER_TURN && scheduler.has_waiting_task() => {
                    return TurnEnd::Yield;
                }
                Step::Progress => {}
            }
        }
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::executor::{Runtime, Sleep, Threads, Waiter};
    use crate::sync::LOCKS_TAKEN;
    use crate::time::ManualClock;
    use crate::wait::WaitList;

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

        impl<R: Send> Job for Once<R> {
            fn poll(&mut self, _: Option<&Waker>) -> Step {
                self.1.send((self.0)()).unwrap();
                Step::Done
            }
        }

        let (sender, result) = mpsc::channel();
        pool.0.0.add_idle_task(Box::new(Once(f, sender))).wake();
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
        while pool.0.0.threads.lock().total > 1 {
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

            fn runtime(&self) -> Option<&Runtime> {
                Some(&self.0)
            }
        }

        let (clock, threads) = (Arc::new(ManualClock::new()), Arc::new(Threads));
        let runtime = Runtime::new(clock, threads.clone(), threads, Default::default(), 0);
        let (pool, (sender, finished)) = (Pool::new(1).unwrap(), mpsc::channel());
        // A real job keeps its waker too.
        let waker = pool
            .0
            .0
            .add_idle_task(Box::new(Recheck(runtime, 0, sender)));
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
        let (pool, list) = (pool.unwrap(), Arc::<WaitList>::default());
        let (sender, woken_by) = mpsc::channel();
        let waker = Waker::from(Arc::new(Report(sender)));
        let new_waiter = |_| Waiter::new(&list, waker.clone(), Some(&pool.0.0));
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

        let scheduler = pool.0.0.clone();
        drop((waiters, pool));
        while !scheduler.threads.lock().stopped {
            thread::yield_now();
        }
        assert!(scheduler.relays.lock().is_empty());
        drop((scheduler, list));
        assert_freed(freed);
    }
}

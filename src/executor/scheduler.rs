//! The queue and the threads of a pool.
//!
//! All threads take tasks from one first-in, first-out queue. A thread keeps no task for later, so
//! a handler that blocks delays only its own task.
//!
//! # Task states
//!
//! | State | Meaning |
//! |---|---|
//! | `IDLE` | The task waits to be woken. |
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

use std::io;
use std::sync::{Arc, PoisonError};
use std::task::{Wake, Waker};
use std::time::Duration;

use super::relay::Relays;
use crate::sync::atomic::AtomicUsize;
use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use crate::sync::{BlockingQueue, Condvar, Mutex, Node, RaceDetector, unwind};
use crate::wait::hook::{self, BlockingHook};

/// How long a spare thread waits to be needed again before it exits.
const KEEP_ALIVE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 5_000 });

const IDLE: usize = 0;
const NOTIFIED: usize = 1;
const RUNNING: usize = 2;

/// What a task does when it gets a thread.
pub(super) trait Work: Send {
    /// Runs one turn. `waker` schedules another one.
    fn run_turn(&mut self, waker: &Waker, scheduler: &Scheduler) -> TurnEnd;
}

/// How a turn has ended.
pub(super) enum TurnEnd {
    /// The task needs no turn until it is woken.
    Idle,
    /// The task has more to do, and goes to the back of the queue.
    Yield,
    /// The task has finished.
    Done,
}

pub(super) type ThreadBody = Box<dyn FnOnce() + Send>;

/// Starts a thread, given its number and its body.
pub(super) type Spawner = Box<dyn Fn(usize, ThreadBody) -> io::Result<()> + Send + Sync>;

/// The state that a pool's handles, threads and tasks share.
pub(crate) struct Scheduler {
    queue: BlockingQueue<PoolTask>,
    /// The number of unfinished tasks, plus one while a `Pool` exists.
    users: AtomicUsize,
    relays: Arc<Relays>,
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
    /// Creates a scheduler without threads. The caller is its first user.
    pub(super) fn new(size: usize, max_threads: usize, spawn: Spawner) -> Arc<Self> {
        Arc::new(Self {
            queue: BlockingQueue::new(),
            users: AtomicUsize::new(1),
            relays: Arc::default(),
            threads: Mutex::default(),
            vacancy: Condvar::new(),
            size,
            max_threads,
            spawn,
        })
    }

    /// Starts the permanent threads. After an error, those that have started keep running.
    pub(super) fn start_threads(self: &Arc<Self>) -> io::Result<()> {
        for _ in 0..self.size {
            self.add_thread(&mut self.threads.lock())?;
        }
        Ok(())
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn max_threads(&self) -> usize {
        self.max_threads
    }

    pub(super) fn relays(&self) -> &Arc<Relays> {
        &self.relays
    }

    /// Adds a task that gets its first turn when the returned waker is woken. The caller must own a
    /// `Pool` or be one of its tasks, so that the threads have not been stopped.
    pub(super) fn add_idle_task(self: &Arc<Self>, work: Box<dyn Work>) -> Waker {
        let users = self.users.fetch_add(1, Relaxed);
        debug_assert!(users > 0, "the threads have been stopped");

        Waker::from(Node::new(PoolTask {
            state: AtomicUsize::new(IDLE),
            work: Mutex::new(Some(work)),
            handover: RaceDetector::default(),
            scheduler: self.clone(),
        }))
    }

    /// Returns `true` if a task is waiting for a thread.
    #[inline]
    pub(super) fn has_waiting_task(&self) -> bool {
        self.queue.has_backlog()
    }

    /// Stops the threads if the caller was the last user.
    pub(super) fn remove_user(&self) {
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

            // A thread that has blocked during the turn has lost its hook, and is no longer active.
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
            threads = guard;
            timed_out = result.timed_out();
            threads.spare -= 1;
        }

        threads.active += 1;
        true
    }
}

#[cfg(all(test, not(ringlog_loom)))]
impl Scheduler {
    pub(super) fn thread_count(&self) -> usize {
        self.threads.lock().total
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.threads.lock().stopped
    }
}

impl BlockingHook for Scheduler {
    fn before_block(self: Arc<Self>) -> bool {
        let mut threads = self.threads.lock();
        threads.active -= 1;

        // Fill this thread's place with a spare thread, or else with a new one.
        if threads.active + threads.spare >= self.size {
            self.vacancy.notify_one();
        } else if threads.total < self.max_threads {
            // A failure has the same effect as reaching the limit.
            let _ = self.add_thread(&mut threads);
        }

        if threads.active + threads.spare == 0 {
            // No thread would be left to run the task that this one may be waiting for.
            threads.active += 1;
            return false;
        }
        true
    }
}

struct PoolTask {
    state: AtomicUsize,
    /// `None` during a turn and after the last one. The lock is never contended.
    work: Mutex<Option<Box<dyn Work>>>,
    /// Lets loom check that a turn, the push that follows it and the next turn happen in that
    /// order.
    handover: RaceDetector,
    scheduler: Arc<Scheduler>,
}

impl Node<PoolTask> {
    fn run_turn(self: Arc<Self>) {
        // Acquire: this turn sees the previous turn, and the changes that the task was woken for.
        // Pairs with the end of this function and with `wake_by_ref`.
        let state = self.state.swap(RUNNING, Acquire);
        debug_assert_eq!(state, NOTIFIED, "only a notified task is in the queue");
        self.handover.write();

        let work = self.work.lock().take();
        let mut work = work.expect("a queued task is not running or finished");
        let waker = Waker::from(self.clone());

        // A task that panics has finished. It must not take the thread with it.
        let end = unwind::contain(|| work.run_turn(&waker, &self.scheduler));
        match end.unwrap_or(TurnEnd::Done) {
            TurnEnd::Idle => {}
            TurnEnd::Yield => waker.wake_by_ref(),
            TurnEnd::Done => {
                // The state stays `RUNNING`, so no waker queues the task again.
                unwind::drop_contained(work);
                self.scheduler.remove_user();
                return;
            }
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
        if self.state.fetch_or(NOTIFIED, AcqRel) == IDLE {
            self.handover.write();
            self.scheduler.queue.push(self.clone());
        }
    }
}

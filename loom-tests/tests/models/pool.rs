//! The pool's task states, its sleeping threads, its temporary threads and its relays.
//!
//! The pool's threads are actors, and they return only when the pool has shut down. Loom therefore
//! reports a lost wake-up or a missed shutdown as a deadlock.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use loom::sync::Notify;
use loom::sync::atomic::AtomicBool;
use loom::thread::JoinHandle;
use ringlog::config::MemberConfig;
use ringlog::executor::{Executor, Pool, Task};
use ringlog::{CancellationToken, Record, RecvError, preemption_point};

use crate::fixture::{Fixture, Payload, Producers, capacity};
use crate::harness::{Memory, check, race, race3, uninterrupted};

type Body = Box<dyn FnOnce() + Send>;

/// Keeps a pool's first threads for the model to run as actors, and starts later ones at once.
#[derive(Default)]
struct Threads {
    first: Mutex<Vec<Body>>,
    temporary: Mutex<Vec<JoinHandle<()>>>,
}

impl Threads {
    fn pool(size: usize, max_threads: usize) -> (Pool, Arc<Self>) {
        let (threads, started) = (Arc::new(Self::default()), AtomicUsize::new(0));
        let shared = threads.clone();
        let pool = Pool::with_spawner(size, max_threads, move |body| {
            if started.fetch_add(1, Relaxed) < size {
                return shared.first.lock().unwrap().push(body);
            }
            let thread = loom::thread::spawn(body);
            shared.temporary.lock().unwrap().push(thread);
        });
        (pool, threads)
    }

    fn take(&self) -> Body {
        self.first.lock().unwrap().pop().unwrap()
    }

    /// Waits for the temporary threads, and returns their number.
    fn join_temporary(&self) -> usize {
        let next = || self.temporary.lock().unwrap().pop();
        std::iter::from_fn(next)
            .map(|thread| thread.join().unwrap())
            .count()
    }
}

/// A task that finishes once it sees all of its flags set. The flags are relaxed, so it depends on
/// the pool to make them visible.
struct Probe {
    flags: Vec<AtomicBool>,
    waker: Mutex<Option<Waker>>,
    polls: AtomicUsize,
    state: Memory,
}

impl Probe {
    fn spawn(pool: &Pool, flags: usize) -> Arc<Self> {
        let flags = (0..flags).map(|_| AtomicBool::new(false)).collect();
        let (waker, polls, state) = Default::default();
        let probe = Arc::new(Self {
            flags,
            waker,
            polls,
            state,
        });
        let shared = probe.clone();
        pool.spawn(Task::from_fn(move |waker| shared.poll(waker)))
            .unwrap();
        probe
    }

    fn poll(&self, waker: &Waker) -> bool {
        self.polls.fetch_add(1, Relaxed);
        self.state.write();
        let is_first = self.waker.lock().unwrap().replace(waker.clone()).is_none();
        preemption_point();
        // The first poll reads with a read-modify-write, which sees a flag that was set before
        // there was a waker.
        let is_set = |flag: &AtomicBool| match is_first {
            true => flag.fetch_or(false, Relaxed),
            false => flag.load(Relaxed),
        };
        let is_done = self.flags.iter().filter(|flag| is_set(flag)).count() == self.flags.len();
        self.state.write();
        is_done
    }

    fn set_and_wake(&self, flag: usize) {
        self.flags[flag].swap(true, Relaxed);
        let waker = self.waker.lock().unwrap().clone();
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The second wake-up can find the task running, queued, idle or finished.
#[test]
fn wake_against_run() {
    check(3, [1, 2, 3], || {
        let (pool, threads) = Threads::pool(1, 1);
        let probe = Probe::spawn(&pool, 2);
        drop(pool);
        race(threads.take(), || {
            [0, 1].map(|flag| probe.set_and_wake(flag))
        });
        probe.polls.load(Relaxed)
    });
}

#[test]
fn two_wakers_queue_a_task_once() {
    check(2, [1, 2, 3], || {
        let (pool, threads) = Threads::pool(1, 1);
        let probe = Probe::spawn(&pool, 2);
        drop(pool);
        race3(
            threads.take(),
            || probe.set_and_wake(0),
            || probe.set_and_wake(1),
        );
        probe.polls.load(Relaxed)
    });
}

/// C-30: a task that moves to another thread never runs on both.
#[test]
fn task_moves_between_threads() {
    check(2, [1, 2], || {
        let (pool, threads) = Threads::pool(2, 2);
        let probe = Probe::spawn(&pool, 1);
        drop(pool);
        race3(threads.take(), threads.take(), || probe.set_and_wake(0));
        probe.polls.load(Relaxed)
    });
}

/// The first task blocks until the second has run, so each must wake a thread of its own. The last
/// user of the pool is either a task or the handle.
#[test]
fn spawn_against_sleeping_threads_and_shutdown() {
    check(1, [false, true], || {
        let (pool, threads) = Threads::pool(2, 2);
        let (notify, finished) = (Arc::new(Notify::new()), Arc::<AtomicUsize>::default());
        let spawn = || {
            for action in [Notify::wait, Notify::notify] {
                let (notify, finished) = (notify.clone(), finished.clone());
                let poll = move |_: &Waker| {
                    action(&notify);
                    finished.fetch_add(1, Relaxed);
                    true
                };
                pool.spawn(Task::from_fn(poll)).unwrap();
            }
            preemption_point();
            let tasks_finished_first = finished.load(Relaxed) == 2;
            drop(pool);
            tasks_finished_first
        };
        let (.., tasks_finished_first) = race3(threads.take(), threads.take(), spawn);
        assert_eq!(finished.load(Relaxed), 2);
        tasks_finished_first
    });
}

/// Twice, a task waits in a library call for the next task. Returns the number of waits that the
/// pool refused, and the number of temporary threads.
fn wait_for_next_task(max_threads: usize) -> (usize, usize) {
    let fixture = Fixture::new(capacity(1));
    let (pool, threads) = Threads::pool(1, max_threads);
    let refused = Arc::<AtomicUsize>::default();
    for name in ["first", "second"] {
        let (token, refused) = (CancellationToken::new(), refused.clone());
        let mut consumer = fixture.consumer(name).1.with_cancellation(token.clone());
        let wait = move |_: &Waker| {
            let is_refused = consumer.recv(1).unwrap_err() == RecvError::TimedOut;
            refused.fetch_add(is_refused.into(), Relaxed);
            true
        };
        let cancel = move |_: &Waker| {
            token.cancel();
            true
        };
        pool.spawn(Task::from_fn(wait)).unwrap();
        pool.spawn(Task::from_fn(cancel)).unwrap();
    }
    race(threads.take(), || drop(pool));
    let temporary = threads.join_temporary();
    (refused.load(Relaxed), temporary)
}

/// The second wait reuses the first thread if that has become a spare.
#[test]
fn blocked_thread_is_replaced() {
    check(1, [(0, 1), (0, 2)], || wait_for_next_task(3));
}

#[test]
fn last_thread_does_not_block_at_the_limit() {
    check(1, [(0, 1), (1, 1)], || wait_for_next_task(2));
}

/// Subscribes members that leave after `records` records. Returns how many records they had
/// received when the last publish returned.
fn relay_against_publish(producers: Producers, members: usize, records: u64) -> usize {
    let fixture = Fixture::with_producers(producers, capacity(2));
    // Without a timer, the pool polls again instead of sleeping for a recheck.
    fixture.refuse_tasks();
    let (pool, threads) = Threads::pool(1, 1);
    let received = Arc::<AtomicUsize>::default();
    for index in 0..members {
        let (group, received) = (fixture.group(&index.to_string()), received.clone());
        let (member, handle) = (
            MemberConfig::new("first").executor(pool.clone()),
            group.clone(),
        );
        let handler = move |record: Record<'_, Payload>| {
            received.fetch_add(1, Relaxed);
            if record.value().id() + 1 == records {
                uninterrupted(|| handle.delete().unwrap());
            }
            Ok(())
        };
        group.subscribe(member, handler).unwrap();
    }
    drop(pool);
    let publish = || {
        (0..records).for_each(|id| _ = fixture.publish(id));
        received.load(Relaxed)
    };
    let ((), early) = race(threads.take(), publish);
    assert_eq!(received.load(Relaxed), members * records as usize);
    early
}

/// The second round arms the relay while the publisher may still be disarming it.
#[test]
fn relay_against_multi_producer() {
    check(2, [0, 1, 2], || {
        relay_against_publish(Producers::Multi, 1, 2)
    });
}

#[test]
fn relay_against_single_producer() {
    check(2, [0, 1, 2], || {
        relay_against_publish(Producers::Single, 1, 2)
    });
}

#[test]
fn two_members_share_a_relay() {
    check(2, [0, 1, 2], || {
        relay_against_publish(Producers::Multi, 2, 1)
    });
}

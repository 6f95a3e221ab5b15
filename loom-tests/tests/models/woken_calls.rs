//! The task of `Consumer::run` against the threads that wake its calls.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use loom::sync::atomic::AtomicU32;
use loom::sync::atomic::Ordering::Relaxed;
use ringlog::{DeliveryOrder, Error, Group, StartAt};

use crate::fixture::{Fixture, Payload, capacity, start_at};
use crate::futures::AsyncTask;
use crate::harness::{check, race, race3};

/// What one call waits for. It is relaxed, so only the call's waker orders it before the next poll.
#[derive(Default)]
struct Signal {
    count: AtomicU32,
    /// The waker of the call's first poll.
    waker: Mutex<Option<Waker>>,
}

impl Signal {
    fn raise(&self) {
        self.count.fetch_add(1, Relaxed);

        let waker = self.waker.lock().unwrap().clone();
        waker.expect("the call has begun").wake();
    }

    async fn wait_for(&self, count: u32) {
        let poll = |waker: &Waker| {
            self.waker
                .lock()
                .unwrap()
                .get_or_insert_with(|| waker.clone());

            if self.count.load(Relaxed) == count {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        };
        poll_fn(|cx| poll(cx.waker())).await;
    }
}

/// A task with `N` calls that are waiting, and no room for another.
struct Calls<const N: usize> {
    task: AsyncTask<'static, Result<(), Error>>,
    signals: Arc<[Signal; N]>,
    group: Group<Payload>,
}

impl<const N: usize> Calls<N> {
    /// Each call ends when its signal has been raised `count` times.
    fn new(fixture: &Fixture, count: u32) -> Self {
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let (group, consumer) = fixture.consumer_with("group", config);
        fixture.publish_batch(0..N as u64);

        let signals = Arc::new([(); N].map(|()| Signal::default()));
        let own_signals = signals.clone();
        let run = consumer.run(N, move |record| {
            let (signals, index) = (own_signals.clone(), record.offset() as usize);

            async move {
                signals[index].wait_for(count).await;
                Ok(())
            }
        });

        Self {
            task: AsyncTask::pending(run),
            signals,
            group,
        }
    }

    /// Runs the task if it has been woken, and returns the number of calls that had ended before that.
    fn finish(mut self) -> u64 {
        let early = self.group.stats().counters.acked;

        self.task.run();
        assert_eq!(
            self.group.stats().counters.acked,
            N as u64,
            "a wake-up was lost"
        );
        early
    }
}

#[test]
fn task_against_two_wakers() {
    check(1, [0, 1, 2], || {
        let fixture = Fixture::new(capacity(2));
        let mut calls = Calls::<2>::new(&fixture, 1);
        let [first, second] = &*calls.signals;

        race3(|| calls.task.run(), || first.raise(), || second.raise());
        calls.finish()
    });
}

/// The second wake-up finds the flag set, or pushes the slot again while the task is polling it.
#[test]
fn task_against_two_wake_ups_of_one_call() {
    check(3, [0, 1], || {
        let fixture = Fixture::new(capacity(2));
        let mut calls = Calls::<1>::new(&fixture, 2);
        let [signal] = &*calls.signals;

        let raise_twice = || {
            signal.raise();
            signal.raise();
        };
        race(|| calls.task.run(), raise_twice);
        calls.finish()
    });
}

/// The task takes a stack of two slots, while the upper one is woken again.
#[test]
fn task_against_a_push_of_a_slot_that_it_has_collected() {
    check(2, [0, 1, 2], || {
        let fixture = Fixture::new(capacity(2));
        let mut calls = Calls::<2>::new(&fixture, 2);
        let [first, second] = &*calls.signals;

        first.raise();
        second.raise();

        let raise_again = || {
            first.raise();
            second.raise();
        };
        race(|| calls.task.run(), raise_again);
        calls.finish()
    });
}

/// The task is polled with a new waker while it is asleep, and the wake-up must reach that one.
#[test]
fn new_waker_against_a_wake_up() {
    check(3, [0, 1], || {
        let fixture = Fixture::new(capacity(2));
        let mut calls = Calls::<1>::new(&fixture, 1);
        calls.task = calls.task.with_new_waker();

        race(|| calls.task.run(), || calls.signals[0].raise());
        calls.finish()
    });
}

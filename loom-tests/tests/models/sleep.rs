//! A consumer that goes to sleep against the events that must wake it. Loom reports a lost wake-up
//! as a deadlock.
//!
//! A consumer that finds a publish in progress sleeps with a timeout, which under loom only yields.
//! The `idle_task` models never sleep, so they show that this does not hide a lost wake-up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use ringlog::executor::Step;
use ringlog::{CancellationToken, RecvError, StartAt};

use crate::fixture::{Fixture, Producers, capacity, consume, consume_all, run_until_idle};
use crate::harness::{Memory, check, race, race3};

/// The second round arms the registration while the publisher may still be disarming it.
fn sleep_against_publish(preemptions: usize, producers: Producers) {
    check(preemptions, [[vec![0], vec![1]]], move || {
        let fixture = Fixture::for_fast_path(producers, 2);
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.open_fast_path([&mut consumer]);

        let receive = || [(); 2].map(|()| consume(consumer.recv(1).unwrap()));
        race(receive, || [fixture.publish(0), fixture.publish(1)]).0
    });
}

#[test]
fn sleep_against_multi_producer() {
    sleep_against_publish(1, Producers::Multi);
}

#[test]
fn sleep_against_single_producer() {
    sleep_against_publish(2, Producers::Single);
}

#[test]
fn sleep_against_reserving_producer() {
    sleep_against_publish(2, Producers::Reserving);
}

/// A consumer that a publisher has woken finds the record at once, without sleeping for a recheck.
#[test]
fn woken_consumer_does_not_sleep_again() {
    check(2, [None, Some(1)], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        let publish = || {
            let is_sleeping = fixture.sleeps() > 0;
            fixture.publish(0);
            is_sleeping
        };
        let (_, was_sleeping) = race(|| consume(consumer.recv(1).unwrap()), publish);
        was_sleeping.then(|| fixture.sleeps())
    });
}

fn two_sleepers_against_publish(producers: Producers) {
    check(1, [(vec![0], vec![0])], move || {
        let fixture = Fixture::for_fast_path(producers, 1);
        let (_first, mut first) = fixture.consumer("first");
        let (_second, mut second) = fixture.consumer("second");
        fixture.open_fast_path([&mut first, &mut second]);

        let (first, second, _) = race3(
            || consume(first.recv(1).unwrap()),
            || consume(second.recv(1).unwrap()),
            || fixture.publish(0),
        );
        (first, second)
    });
}

#[test]
fn two_sleepers_against_multi_producer() {
    two_sleepers_against_publish(Producers::Multi);
}

#[test]
fn two_sleepers_against_single_producer() {
    two_sleepers_against_publish(Producers::Single);
}

#[test]
fn two_sleepers_against_reserving_producer() {
    two_sleepers_against_publish(Producers::Reserving);
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A task that is idle and asks for no recheck must be woken.
fn idle_task_against_publish(producers: Producers) {
    check(3, ["delivered", "recheck", "woken"], move || {
        let fixture = Fixture::for_fast_path(producers, 1);
        let _subscription = fixture
            .group("group")
            .subscribe("first", |_| Ok(()))
            .unwrap();
        let mut task = fixture.take_task();
        fixture.open_fast_path([]);
        run_until_idle(&mut task);

        let woken = Arc::new(Flag::default());
        let waker = Waker::from(woken.clone());
        match race(|| task.poll(Some(&waker)), || fixture.publish(0)).0 {
            Step::Progress => "delivered",
            Step::Idle(sleep) if sleep.recheck => "recheck",
            Step::Idle(_) if woken.0.load(Ordering::Relaxed) => "woken",
            _ => "lost",
        }
    });
}

#[test]
fn idle_task_against_multi_producer() {
    idle_task_against_publish(Producers::Multi);
}

#[test]
fn idle_task_against_single_producer() {
    idle_task_against_publish(Producers::Single);
}

#[test]
fn idle_task_against_reserving_producer() {
    idle_task_against_publish(Producers::Reserving);
}

#[test]
fn sleep_against_resume() {
    check(3, [vec![0]], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        group.pause();
        fixture.publish(0);
        race(|| consume(consumer.recv(1).unwrap()), || group.resume()).0
    });
}

#[test]
fn sleep_against_backward_seek() {
    check(3, [vec![0]], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        consume_all(&mut consumer);
        race(
            || consume(consumer.recv(1).unwrap()),
            || group.seek(0, StartAt::Earliest).unwrap(),
        )
        .0
    });
}

/// The second member has no partition until the first one leaves.
#[test]
fn sleep_against_rebalance() {
    check(2, [vec![0]], || {
        let fixture = Fixture::new(capacity(1));
        let (group, first) = fixture.consumer("group");
        let mut second = group.consumer("second").unwrap();
        fixture.publish(0);
        assert_eq!(consume_all(&mut second), [0_u64; 0]);
        race(|| consume(second.recv(1).unwrap()), || drop(first)).0
    });
}

/// The new member registers with the log while the publisher walks the list of waiters.
#[test]
fn join_and_sleep_against_publish() {
    check(2, [vec![0]], || {
        let fixture = Fixture::new(capacity(1));
        let group = fixture.group("group");
        let mut consumer = None;
        let join = || {
            consume(
                consumer
                    .insert(group.consumer("first").unwrap())
                    .recv(1)
                    .unwrap(),
            )
        };
        race(join, || fixture.publish(0)).0
    });
}

#[test]
fn sleep_against_cancellation() {
    check(3, [true], || {
        let fixture = Fixture::new(capacity(1));
        let (token, memory) = (CancellationToken::new(), Memory::default());
        let mut consumer = fixture.consumer("group").1.with_cancellation(token.clone());
        let receive = || {
            let error = consumer.recv(1).unwrap_err();
            memory.read();
            error == RecvError::Cancelled
        };
        let cancel = || {
            memory.write();
            token.cancel();
        };
        race(receive, cancel).0
    });
}

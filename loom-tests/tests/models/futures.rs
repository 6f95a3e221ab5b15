//! Futures against the events that must wake them.
//!
//! An actor polls its future for as long as the future's waker has been woken, as an executor does.
//! When all actors have ended, the main thread continues under the same rule. A future that is
//! still pending then has lost a wake-up.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{iter, thread};

use Completion::{Ready, Rechecked, Woken};
use loom::sync::atomic::AtomicBool;
use loom::sync::atomic::Ordering::{Acquire, Release};
use ringlog::PublishErrorKind::{Cancelled, Closed};
use ringlog::executor::{Sleep, Step, Task};
use ringlog::{
    CancellationToken, Consumer, DeliveryOrder, Group, PublishError, RecvError, StartAt,
};

use crate::fixture::{
    Fixture, Payload, Producers, capacity, consume, consume_all, report_of, run_until_idle,
    start_at,
};
use crate::harness::{Memory, check, race, race3, uninterrupted};

/// A waker that gives the one guarantee that executors give: a poll sees what preceded its wake-up.
struct Scheduled(AtomicBool);

impl Wake for Scheduled {
    fn wake(self: Arc<Self>) {
        self.0.swap(true, Release);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Completion {
    /// The first poll with the latest waker completed the future.
    Ready,
    /// Another actor woke the future.
    Woken,
    /// The broker's timer woke the future, which had found a publish in progress.
    Rechecked,
}

pub(crate) struct AsyncTask<'a, T> {
    future: Pin<Box<dyn Future<Output = T> + Send + 'a>>,
    output: Poll<T>,
    scheduled: Arc<Scheduled>,
    completion: Completion,
}

impl<'a, T> AsyncTask<'a, T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'a) -> Self {
        let scheduled = Arc::new(Scheduled(AtomicBool::new(true)));
        Self {
            future: Box::pin(future),
            output: Poll::Pending,
            scheduled,
            completion: Ready,
        }
    }

    /// Returns a task that has been polled and is waiting for a wake-up.
    pub(crate) fn pending(future: impl Future<Output = T> + Send + 'a) -> Self {
        let mut task = Self::new(future);
        assert!(!task.run(), "the future must wait");
        task
    }

    /// Moves the future to a new task. Waking the earlier waker has no effect from now on.
    pub(crate) fn with_new_waker(self) -> Self {
        Self {
            scheduled: Arc::new(Scheduled(AtomicBool::new(true))),
            completion: Ready,
            ..self
        }
    }

    /// Polls the future while it is scheduled, and returns `true` if it has completed.
    pub(crate) fn run(&mut self) -> bool {
        while self.output.is_pending() && self.scheduled.0.swap(false, Acquire) {
            let waker = Waker::from(self.scheduled.clone());
            self.output = self.future.as_mut().poll(&mut Context::from_waker(&waker));
            if self.output.is_pending() {
                self.completion = self.completion.max(Woken);
            }
        }
        self.output.is_ready()
    }

    /// Completes the future after all actors have ended.
    pub(crate) fn finish(mut self, fixture: &Fixture) -> (Completion, T) {
        // The watchdog would make up for a lost wake-up, so it does not run.
        let mut tasks = iter::from_fn(|| fixture.try_take_task());
        if !self.run()
            && let Some(mut timer) = tasks.find(|task| task.name() != "ringlog-watch")
        {
            // Rechecks are due in real time. Waiting for them keeps the execution deterministic.
            thread::sleep(Sleep::RECHECK_INTERVAL);
            run_until_idle(&mut timer);
            self.completion = Rechecked;
            self.run();
        }
        let Poll::Ready(output) = self.output else {
            panic!("the future lost a wake-up")
        };
        (self.completion, output)
    }
}

/// The watchdog's task, which runs only when it has been woken or has asked for a recheck.
pub(crate) struct Watchdog {
    task: Task,
    scheduled: Arc<Scheduled>,
    pub(crate) wants_recheck: bool,
}

impl Watchdog {
    /// Takes the task, which must be the first that the broker has started.
    pub(crate) fn take(fixture: &Fixture) -> Self {
        Self {
            task: fixture.take_task(),
            scheduled: Arc::new(Scheduled(AtomicBool::new(true))),
            wants_recheck: false,
        }
    }

    /// Polls the task once if it is due, and returns whether it was.
    pub(crate) fn step(&mut self) -> bool {
        if !self.scheduled.0.swap(false, Acquire) && !self.wants_recheck {
            return false;
        }

        let waker = Waker::from(self.scheduled.clone());
        let step = self.task.poll(Some(&waker));
        self.wants_recheck = matches!(step, Step::Idle(sleep) if sleep.recheck);
        true
    }

    pub(crate) fn run_until_idle(&mut self) {
        while self.step() {}
    }
}

/// Runs a task against `event`, and completes it.
fn run_against<T: Send>(
    fixture: &Fixture,
    mut task: AsyncTask<'_, T>,
    event: impl FnOnce() + Send,
) -> (Completion, T) {
    race(|| task.run(), event);
    task.finish(fixture)
}

/// Returns the outcomes of a future that returns `output` with or without having waited.
fn ready_or_woken<T: Clone>(output: T) -> [(Completion, T); 2] {
    [(Ready, output.clone()), (Woken, output)]
}

/// Returns the outcomes of a future that can also find a publish in progress.
fn any_completion<T: Clone>(output: T) -> [(Completion, T); 3] {
    [Ready, Woken, Rechecked].map(|completion| (completion, output.clone()))
}

/// Receives and acknowledges one record, and returns its id.
async fn receive(consumer: &mut Consumer<Payload>) -> Result<u64, String> {
    let result = consumer.recv_async(1).await;
    result
        .map(|batch| consume(batch)[0])
        .map_err(|error| error.to_string())
}

/// Returns a topic that is full with record 0, and the consumer that can free it.
fn full_topic(producers: Producers) -> (Fixture, Group<Payload>, Consumer<Payload>) {
    let fixture = Fixture::with_producers(producers, capacity(1));
    let (group, consumer) = fixture.consumer("group");
    fixture.publish(0);
    (fixture, group, consumer)
}

fn recv_against_publish(producers: Producers) {
    check(3, any_completion(Ok(0)), move || {
        let fixture = Fixture::for_fast_path(producers, 1);
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.open_fast_path([&mut consumer]);

        run_against(&fixture, AsyncTask::new(receive(&mut consumer)), || {
            _ = fixture.publish(0)
        })
    });
}

#[test]
fn recv_against_multi_producer() {
    recv_against_publish(Producers::Multi);
}

#[test]
fn recv_against_single_producer() {
    recv_against_publish(Producers::Single);
}

#[test]
fn recv_against_reserving_producer() {
    recv_against_publish(Producers::Reserving);
}

/// The second future arms the registration while the publisher may still be disarming it.
#[test]
fn two_recvs_against_two_publishes() {
    check(2, any_completion([Ok(0), Ok(1)]), || {
        let fixture = Fixture::with_producers(Producers::Single, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        let twice = async { [receive(&mut consumer).await, receive(&mut consumer).await] };
        run_against(&fixture, AsyncTask::new(twice), || {
            _ = [0, 1].map(|id| fixture.publish(id))
        })
    });
}

/// Runs `wait` against the ack of the only record of a full topic. When `wait` completes, its task
/// must see what the consumer did before the ack.
fn wait_against_ack<T: Send>(
    fixture: &Fixture,
    consumer: &mut Consumer<Payload>,
    wait: impl Future<Output = T> + Send,
) -> (Completion, T) {
    let (batch, memory) = (consumer.try_recv(1).unwrap(), Memory::default());
    let task = AsyncTask::new(async { (wait.await, memory.read()).0 });
    run_against(fixture, task, || {
        memory.write();
        batch.ack().unwrap();
    })
}

#[test]
fn multi_producer_against_ack() {
    check(3, ready_or_woken(1), || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let publish = fixture.topic.publish_async(fixture.payload(1));
        wait_against_ack(&fixture, &mut consumer, async {
            publish.await.unwrap().offset
        })
    });
}

#[test]
fn single_producer_against_ack() {
    check(3, ready_or_woken(1), || {
        let (mut fixture, _group, mut consumer) = full_topic(Producers::Single);
        let mut producer = fixture.take_producer();
        let publish = producer.publish_async(fixture.payload(1));
        wait_against_ack(&fixture, &mut consumer, async {
            publish.await.unwrap().offset
        })
    });
}

#[test]
fn drain_against_ack() {
    check(3, ready_or_woken(true), || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let drain = fixture.broker.drain_async(Duration::MAX);
        wait_against_ack(&fixture, &mut consumer, async { drain.await.is_ok() })
    });
}

#[test]
fn close_against_ack() {
    check(2, ready_or_woken(true), || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        // This future is large, and a loom thread has a stack of only 32 KiB.
        let close = Box::pin(fixture.broker.close_timeout_async(Duration::MAX));
        wait_against_ack(&fixture, &mut consumer, async {
            report_of(close.await).is_drained()
        })
    });
}

#[test]
fn recv_against_cancellation() {
    check(
        3,
        ready_or_woken(Err(RecvError::Cancelled.to_string())),
        || {
            let (fixture, token) = (Fixture::new(capacity(1)), CancellationToken::new());
            let mut consumer = fixture.consumer("group").1.with_cancellation(token.clone());
            run_against(&fixture, AsyncTask::new(receive(&mut consumer)), || {
                token.cancel()
            })
        },
    );
}

/// A record that was published before the cancellation is still delivered.
#[test]
fn recv_against_publish_and_then_cancellation() {
    check(2, ready_or_woken(Ok(0)), || {
        let (fixture, token) = (Fixture::new(capacity(1)), CancellationToken::new());
        let mut consumer = fixture.consumer("group").1.with_cancellation(token.clone());
        run_against(&fixture, AsyncTask::new(receive(&mut consumer)), || {
            fixture.publish(0);
            token.cancel();
        })
    });
}

#[test]
fn publish_against_cancellation() {
    check(3, ready_or_woken(true), || {
        let (fixture, _group, _consumer) = full_topic(Producers::Multi);
        let token = CancellationToken::new();
        let topic = fixture.topic.clone().with_cancellation(token.clone());
        let task = AsyncTask::new(topic.publish_async(fixture.payload(1)));
        let (completion, result) = run_against(&fixture, task, || token.cancel());
        (
            completion,
            matches!(
                result,
                Err(PublishError {
                    kind: Cancelled { .. },
                    ..
                })
            ),
        )
    });
}

#[test]
fn recv_against_close() {
    check(
        2,
        ready_or_woken(Err(RecvError::Closed.to_string())),
        || {
            let fixture = Fixture::new(capacity(1));
            let (_group, mut consumer) = fixture.consumer("group");
            let task = AsyncTask::new(receive(&mut consumer));
            run_against(&fixture, task, || drop(fixture.broker.close()))
        },
    );
}

#[test]
fn publish_against_close() {
    check(2, ready_or_woken(true), || {
        let (fixture, _group, _consumer) = full_topic(Producers::Multi);
        let task = AsyncTask::new(fixture.topic.publish_async(fixture.payload(1)));
        let (completion, result) = run_against(&fixture, task, || drop(fixture.broker.close()));
        (
            completion,
            matches!(
                result,
                Err(PublishError {
                    kind: Closed { .. },
                    ..
                })
            ),
        )
    });
}

#[test]
fn recv_with_new_waker_against_publish() {
    check(2, any_completion(Ok(0)), || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        let task = AsyncTask::pending(receive(&mut consumer)).with_new_waker();
        run_against(&fixture, task, || _ = fixture.publish(0))
    });
}

#[test]
fn recv_with_new_waker_against_cancellation() {
    check(
        3,
        ready_or_woken(Err(RecvError::Cancelled.to_string())),
        || {
            let (fixture, token) = (Fixture::new(capacity(1)), CancellationToken::new());
            let mut consumer = fixture.consumer("group").1.with_cancellation(token.clone());
            let task = AsyncTask::pending(receive(&mut consumer)).with_new_waker();
            run_against(&fixture, task, || token.cancel())
        },
    );
}

#[test]
fn publish_with_new_waker_against_ack() {
    check(3, ready_or_woken(1), || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let batch = consumer.try_recv(1).unwrap();
        let task = AsyncTask::pending(fixture.topic.publish_async(fixture.payload(1)));
        let (completion, result) =
            run_against(&fixture, task.with_new_waker(), || batch.ack().unwrap());
        (completion, result.unwrap().offset)
    });
}

/// One ack frees one slot. The publish that is dropped must not take the wake-up with it.
#[test]
fn dropped_publish_leaves_the_wake_up_to_another() {
    check(2, ready_or_woken(vec![2]), || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let batch = consumer.try_recv(1).unwrap();
        let dropped = AsyncTask::pending(fixture.topic.publish_async(fixture.payload(1)));
        let mut other = AsyncTask::new(fixture.topic.publish_async(fixture.payload(2)));
        race3(
            || drop(dropped),
            || other.run(),
            || uninterrupted(|| batch.ack().unwrap()),
        );
        (other.finish(&fixture).0, consume_all(&mut consumer))
    });
}

/// Either member can be woken for the one record. The member whose future is dropped stays in the
/// group, but does not ask again.
#[test]
fn dropped_recv_leaves_the_wake_up_to_another_member() {
    check(2, ready_or_woken(Ok(0)), || {
        let fixture = Fixture::new(capacity(1));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let (group, mut first) = fixture.consumer_with("group", config);
        let mut second = group.consumer("second").unwrap();
        let dropped = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::new(receive(&mut second));
        race3(
            || drop(dropped),
            || other.run(),
            || uninterrupted(|| fixture.publish(0)),
        );
        other.finish(&fixture)
    });
}

/// As above, but the record becomes available again under the window's lock.
#[test]
fn dropped_recv_leaves_a_nacked_record_to_another_member() {
    check(2, ready_or_woken(Ok(0)), || {
        let fixture = Fixture::new(capacity(1));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let (group, mut failing) = fixture.consumer_with("group", config);
        let [mut first, mut second] = ["a", "b"].map(|name| group.consumer(name).unwrap());
        fixture.publish(0);
        let receipt = failing.try_recv(1).unwrap().detach();
        let dropped = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::new(receive(&mut second));
        race3(
            || drop(dropped),
            || other.run(),
            || receipt.nack("failed").unwrap(),
        );
        other.finish(&fixture)
    });
}

/// The outcomes are the id that the caller got back, and the ids that the topic has stored.
#[test]
fn abandoned_publish_stores_or_returns_its_value() {
    check(3, [(None, vec![1]), (Some(1), vec![])], || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let batch = consumer.try_recv(1).unwrap();
        let mut publish = fixture.topic.publish_async(fixture.payload(1));
        let abandon = || {
            AsyncTask::new(&mut publish).run();
            publish.into_value().map(|value| value.id())
        };
        (
            race(abandon, || batch.ack().unwrap()).0,
            consume_all(&mut consumer),
        )
    });
}

#[test]
fn cancelled_publish_stores_or_returns_its_value() {
    check(2, [(None, vec![1]), (Some(1), vec![])], || {
        let (fixture, _group, mut consumer) = full_topic(Producers::Multi);
        let (batch, token) = (consumer.try_recv(1).unwrap(), CancellationToken::new());
        let topic = fixture.topic.clone().with_cancellation(token.clone());
        let mut task = AsyncTask::new(topic.publish_async(fixture.payload(1)));
        race3(|| task.run(), || token.cancel(), || batch.ack().unwrap());
        let returned = match task.finish(&fixture).1 {
            Ok(_) => None,
            Err(PublishError {
                value,
                kind: Cancelled { .. },
            }) => Some(value.id()),
            Err(error) => panic!("{error}"),
        };
        (returned, consume_all(&mut consumer))
    });
}

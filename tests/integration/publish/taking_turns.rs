//! Publishers of every kind take turns at a full partition, so that none starves.
//!
//! The tests run the tasks themselves. The watchdog runs only when a test runs it, so it cannot make up for a
//! lost turn.

use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{assert_matches, thread};

use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use futures::{FutureExt, SinkExt};
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::future::Publish;
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, CancellationToken, Consumer, Error, GroupConfig, PublishErrorKind, Topic, TopicConfig,
};

use crate::support::{TestResult, consume, secs, wait_until};

const TASKS: u64 = 1000;

/// The value of the records that fill a topic at first.
const FILLER: u64 = u64::MAX;

/// Returns a full topic with the default timeout of 30 seconds, and the consumer that can free it.
fn full_topic(broker: &Broker, capacity: usize) -> Result<(Topic<u64>, Consumer<u64>), Error> {
    let topic = broker.create_topic("t", TopicConfig::new().capacity(capacity))?;
    let consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

    topic.publish_batch(&mut vec![FILLER; capacity])?;
    Ok((topic, consumer))
}

/// Acknowledges up to `max` records, and returns their values without the fillers.
fn free(consumer: &mut Consumer<u64>, max: usize) -> Vec<u64> {
    let batch = consumer.try_recv(max).expect("the topic is not empty");
    let mut values = Vec::from_iter(batch.iter().map(|record| *record));
    batch.ack().unwrap();

    values.retain(|&value| value != FILLER);
    values
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    future.poll_unpin(&mut Context::from_waker(Waker::noop()))
}

/// Returns a publish that has been polled, and waits.
fn waiting(topic: &Topic<u64>, value: u64) -> Publish<'_, u64> {
    // Only a yield can come before the wait, and a second poll does not get ahead of anyone.
    let mut publish = topic.publish_async(value);
    for _ in 0..2 {
        assert!(poll(&mut publish).is_pending(), "{value} did not wait");
    }
    publish
}

/// Spawns a task that publishes its `id` again and again.
fn spawn_loop(pool: &LocalPool, topic: Topic<u64>, id: u64) {
    let task = async move { while topic.publish_async(id).await.is_ok() {} };

    pool.spawner().spawn_local(task).unwrap();
}

#[test]
fn thousand_plain_publishers_handlers_outputs_and_publishers_with_tokens_get_equal_shares()
-> TestResult {
    const ROUNDS: usize = 4;

    for slots in [1, 3, 64] {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let (topic, mut consumer) = full_topic(broker, 64)?;
        let source = broker.create_topic("source", TopicConfig::<u64>::new())?;

        let mut pool = LocalPool::new();
        for id in 0..TASKS {
            let group = || source.group(&format!("g{id}"), GroupConfig::earliest());
            let topic = topic.clone();

            match id % 4 {
                0 => spawn_loop(&pool, topic, id),
                1 => spawn_loop(&pool, topic.with_cancellation(CancellationToken::new()), id),
                2 => spawn_loop(&pool, group()?.output(&topic)?, id),
                _ => {
                    let run = group()?.consumer("m")?.run(1, move |_| {
                        let topic = topic.clone();
                        async move { Ok(topic.publish_async(id).await.map(drop)?) }
                    });
                    pool.spawner().spawn_local(run.map(drop)).unwrap();
                }
            }
        }

        source.publish_batch(&mut vec![0; 4 * ROUNDS])?;

        let mut received = Vec::new();
        while received.len() < ROUNDS * TASKS as usize {
            pool.run_until_stalled();
            received.extend(free(&mut consumer, slots));
        }

        let mut shares = vec![0_usize; TASKS as usize];
        for id in received {
            shares[id as usize] += 1;
        }
        for (id, share) in shares.into_iter().enumerate() {
            assert!(share.abs_diff(ROUNDS) <= 1, "task {id} has {share} records");
        }
    }
    Ok(())
}

/// A clock at which the watchdog stops for as long as `gate` is locked. On a slow machine, it would otherwise
/// end the turns of publishers that are about to run.
#[derive(Clone, Default)]
struct GatedClock {
    clock: ManualClock,
    gate: Arc<Mutex<()>>,
}

impl Clock for GatedClock {
    fn now(&self) -> Timestamp {
        if thread::current().name() == Some("ringlog-watch") {
            drop(self.gate.lock());
        }
        self.clock.now()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.clock.wake_at(deadline, waker)
    }

    fn cancel_wake(&self, waker: &Waker) {
        self.clock.cancel_wake(waker);
    }
}

#[test]
fn thread_and_thousand_tasks_take_turns() -> TestResult {
    for strategy in [WaitStrategy::Park, WaitStrategy::BusySpin] {
        let gated = GatedClock::default();
        let config = BrokerConfig::new().clock(gated.clone());
        let broker = Broker::with_config(config.wait_strategy(strategy));
        let GatedClock { clock, gate } = gated;
        let _stopped_watchdog = gate.lock();

        // The tasks have no deadline, so only the thread sleeps on the clock.
        let config = TopicConfig::new()
            .capacity(1)
            .block_when_full(Duration::MAX);
        let topic = broker.create_topic("t", config)?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        topic.publish(FILLER)?;

        let mut pool = LocalPool::new();
        for id in 0..TASKS {
            spawn_loop(&pool, topic.clone(), id);
        }
        pool.run_until_stalled();

        // The thread arrives while a slot is free for the first task, and then publishes without end.
        free(&mut consumer, 1);
        let handle = topic.clone();
        let thread = thread::spawn(move || while handle.publish_timeout(TASKS, secs(1)).is_ok() {});
        clock.wait_for_sleepers(1);

        for expected in (0..3).flat_map(|_| 0..=TASKS) {
            wait_until(|| {
                pool.run_until_stalled();
                let log = &topic.stats().partitions[0];

                // The publisher of the record has begun its next wait.
                log.backlog == 1 && log.blocked == TASKS + log.end
            });

            // The thread registers with the clock once it is in the queue.
            clock.wait_for_sleepers(1);
            assert_eq!(free(&mut consumer, 1), [expected]);
        }

        broker.delete_topic("t")?;
        wait_until(|| {
            pool.run_until_stalled();
            thread.is_finished()
        });
    }
    Ok(())
}

#[test]
fn publish_that_is_new_or_polled_again_leaves_a_free_slot_to_the_one_before_it() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), 1)?;
    let mut first = waiting(&topic, 0);

    free(&mut consumer, 1);
    let mut second = waiting(&topic, 1);
    assert!(poll(&mut second).is_pending());

    assert_matches!(poll(&mut first), Poll::Ready(Ok(_)));
    assert_eq!(free(&mut consumer, 1), [0]);
    assert_matches!(poll(&mut second), Poll::Ready(Ok(_)));
    Ok(())
}

#[test]
fn sink_leaves_a_free_slot_to_the_publish_before_it() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), 1)?;
    let mut first = waiting(&topic, 1);
    let mut sink = topic.clone().into_sink();

    free(&mut consumer, 1);
    let mut second = sink.send(2);
    assert!(poll(&mut second).is_pending());

    assert_matches!(poll(&mut first), Poll::Ready(Ok(_)));
    assert_eq!(free(&mut consumer, 1), [1]);
    assert_matches!(poll(&mut second), Poll::Ready(Ok(())));
    assert_eq!(free(&mut consumer, 1), [2]);
    Ok(())
}

#[test]
fn new_publish_does_not_wait_if_there_is_room_for_all() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), 3)?;
    let _suspended = [0, 1].map(|value| waiting(&topic, value));

    consume(&mut consumer);
    assert_matches!(poll(&mut topic.publish_async(2)), Poll::Ready(Ok(_)));
    drop(waiting(&topic, 3));
    Ok(())
}

#[test]
fn future_that_is_never_polled_again_delays_new_publishes_only_once() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), 1)?;
    let _suspended = waiting(&topic, 0);
    free(&mut consumer, 1);

    // The watchdog needs two inspections.
    let mut delayed = waiting(&topic, 1);
    let mut steps = 0;
    while poll(&mut delayed).is_pending() {
        steps += 1;
        assert!(steps <= 4 && simulator.step(), "the publish is stuck");
    }

    for value in 2..10 {
        assert_eq!(free(&mut consumer, 1), [value - 1]);
        assert_matches!(poll(&mut topic.publish_async(value)), Poll::Ready(Ok(_)));
    }
    Ok(())
}

#[test]
fn publish_that_cannot_wait_its_turn_takes_a_free_slot() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), 1)?;
    let _suspended = waiting(&topic, 0);
    let token = CancellationToken::new();
    let with_token = topic.clone().with_cancellation(token.clone());

    free(&mut consumer, 1);
    topic.try_publish(1)?;

    free(&mut consumer, 1);
    let mut cancelled = waiting(&with_token, 2);
    token.cancel();
    assert_matches!(poll(&mut cancelled), Poll::Ready(Ok(_)));

    free(&mut consumer, 1);
    with_token.publish(3)?;
    assert_eq!(consume(&mut consumer), [3]);
    Ok(())
}

#[test]
fn each_task_times_out_at_its_own_deadline_and_gets_its_value_back() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, _consumer) = full_topic(simulator.broker(), 1)?;
    let mut pool = LocalPool::new();
    let (failures, failed) = mpsc::channel();

    // The alarm is set for a publish that has left by then.
    drop(waiting(&topic, 9));

    for value in 0..5 {
        simulator.advance(secs(1));

        let (topic, failures) = (topic.clone(), failures.clone());
        pool.spawner()
            .spawn_local(async move {
                let error = topic.publish_async(value).await.unwrap_err();
                assert_matches!(error.kind, PublishErrorKind::Full { .. });
                failures.send(error.value).unwrap();
            })
            .unwrap();
        pool.run_until_stalled();
    }

    let mut failures_after = |time| {
        simulator.advance(time);
        pool.run_until_stalled();
        Vec::from_iter(failed.try_iter())
    };
    let moment = Duration::from_nanos(1);

    assert!(failures_after(secs(25)).is_empty());
    for value in 0..5 {
        assert!(failures_after(secs(1) - moment).is_empty());
        assert_eq!(failures_after(moment), [value]);
    }
    Ok(())
}

#[test]
fn start_of_a_close_fails_every_waiting_task() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, _consumer) = full_topic(simulator.broker(), 1)?;
    let mut pool = LocalPool::new();
    let (failures, failed) = mpsc::channel();

    for value in 0..TASKS {
        let (topic, failures) = (topic.clone(), failures.clone());
        pool.spawner()
            .spawn_local(async move {
                let error = topic.publish_async(value).await.unwrap_err();
                assert_matches!(error.kind, PublishErrorKind::Closed { .. });
                failures.send(error.value).unwrap();
            })
            .unwrap();
    }
    pool.run_until_stalled();

    let mut close = Box::pin(simulator.broker().close_timeout_async(secs(60)));
    assert!(poll(&mut close).is_pending());

    pool.run_until_stalled();
    assert_eq!(failed.try_iter().count() as u64, TASKS);
    Ok(())
}

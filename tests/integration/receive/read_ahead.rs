//! Per-record handlers that read ahead in the log, and acquire each record when its call starts.
//!
//! The key of a value is its last decimal digit. A call "hangs" while its handler runs the other
//! members, so that the tests need no threads.

use std::sync::{Arc, mpsc};
use std::task::Waker;
use std::thread;

use futures::FutureExt;
use ringlog::config::presets::lease;
use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::executor::{Step, Task};
use ringlog::testing::Simulator;
use ringlog::{Broker, DeliveryOrder, Failure, Group, GroupConfig, Record, RetryPolicy, StartAt};
use ringlog::{Topic, TopicConfig};

use crate::support::*;

const RECORDS: u64 = 30;

/// Runs `test` in shared and key order, with each way of retaining records. Under `Unacked` no
/// handler reads ahead, which must not change the result.
fn each_queue(test: impl Fn(DeliveryOrder, &Topic<u64>, &Group<u64>) -> TestResult) {
    each_queue_with(RetentionPolicy::Recent, &test);
    each_queue_with(RetentionPolicy::Unacked, &test);
}

/// Runs `test` in shared and key order.
fn each_queue_with(
    retention: RetentionPolicy,
    test: impl Fn(DeliveryOrder, &Topic<u64>, &Group<u64>) -> TestResult,
) {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        println!("{order:?} order, {retention:?} retention");

        let broker = Broker::new();
        let config = TopicConfig::<u64>::new().key_with(|value| value % 10);
        let topic = broker
            .create_topic("t", config.retention(retention))
            .unwrap();

        let config = GroupConfig::earliest().retry(RetryPolicy::default());
        let group = topic.group("g", config.order(order));
        test(order, &topic, &group.unwrap()).unwrap();
    }
}

/// A push member that the test runs, and the values for which its handler has been called.
struct Worker {
    task: Task,
    waker: Arc<CountingWaker>,
    calls: mpsc::Receiver<u64>,
}

impl Worker {
    fn join(
        group: &Group<u64>,
        name: &str,
        handler: impl FnMut(Record<'_, u64>) -> Result<(), Failure> + Send + 'static,
    ) -> Self {
        Self::join_as(group, MemberConfig::new(name), handler)
    }

    fn join_as(
        group: &Group<u64>,
        member: MemberConfig,
        mut handler: impl FnMut(Record<'_, u64>) -> Result<(), Failure> + Send + 'static,
    ) -> Self {
        let (executor, tasks) = mpsc::channel();
        let (sender, calls) = mpsc::channel();

        let subscription = group.subscribe(member.executor(executor), move |record| {
            sender.send(*record)?;
            handler(record)
        });
        subscription.unwrap();

        Self {
            task: tasks.recv().unwrap(),
            waker: Arc::default(),
            calls,
        }
    }

    /// Polls the task once, and returns the values that it has handled.
    fn poll(&mut self) -> Vec<u64> {
        self.task.poll(Some(&Waker::from(self.waker.clone())));
        self.calls.try_iter().collect()
    }

    /// Polls the task until it sleeps, and returns the values that it has handled.
    fn run(&mut self) -> Vec<u64> {
        let waker = Waker::from(self.waker.clone());
        while self.task.poll(Some(&waker)) == Step::Progress {}

        self.calls.try_iter().collect()
    }
}

fn publish_all(topic: &Topic<u64>) {
    topic
        .publish_batch(&mut Vec::from_iter(0..RECORDS))
        .unwrap();
}

#[test]
fn one_poll_handles_a_backlog_with_one_record_in_flight() {
    each_queue_with(RetentionPolicy::Recent, |_, topic, group| {
        let own = group.clone();
        let mut worker = Worker::join(group, "m", move |record| {
            let partition = &own.stats().partitions[0];
            assert_eq!((partition.committed, partition.in_flight), (*record, 1));
            Ok(())
        });

        publish_all(topic);
        assert_eq!(worker.poll(), Vec::from_iter(0..RECORDS));
        assert_eq!(group.stats().counters.acked, RECORDS);
        Ok(())
    });
}

#[test]
fn one_poll_handles_the_backlog_of_a_topic_that_has_ended() {
    each_queue_with(RetentionPolicy::Recent, |_, topic, group| {
        let mut worker = Worker::join(group, "m", |_| Ok(()));
        publish_all(topic);
        topic.finish();

        assert_eq!(worker.poll(), Vec::from_iter(0..RECORDS));
        Ok(())
    });
}

#[test]
fn call_that_hangs_holds_back_only_its_record_or_key() {
    for is_asleep in [false, true] {
        each_queue(|order, topic, group| {
            // The other member either sleeps when the records arrive, or joins during the call.
            let mut other = is_asleep.then(|| Worker::join(group, "other", |_| Ok(())));
            if let Some(other) = &mut other {
                assert!(other.run().is_empty());
                other.waker.take();
            }

            let (sender, taken) = mpsc::channel();
            let own = group.clone();
            let mut hanging = Worker::join(group, "hanging", move |record| {
                if *record == 3 {
                    let was_woken = other.as_ref().is_none_or(|other| other.waker.take());
                    let join = || Worker::join(&own, "other", |_| Ok(()));
                    sender.send((was_woken, other.get_or_insert_with(join).run()))?;
                }
                Ok(())
            });
            assert!(hanging.run().is_empty());

            publish_all(topic);
            let handled = hanging.run();

            let is_held_back = |value: &u64| order == DeliveryOrder::Key && value % 10 == 3;
            let (held_back, free): (Vec<_>, Vec<_>) = (4..RECORDS).partition(is_held_back);
            assert_eq!(taken.try_recv().unwrap(), (true, free));
            assert_eq!(handled, Vec::from_iter((0..=3).chain(held_back)));
            assert_eq!(group.lag()?, 0);
            Ok(())
        });
    }
}

#[test]
fn handler_continues_after_the_records_that_another_member_has_taken() {
    each_queue_with(RetentionPolicy::Recent, |_, topic, group| {
        let mut consumer = group.consumer("other")?;
        let mut worker = Worker::join(group, "m", move |record| {
            if *record == 3 {
                consumer.try_recv(5)?.ack()?;
            }
            Ok(())
        });

        publish_all(topic);
        assert_eq!(worker.poll(), Vec::from_iter((0..=3).chain(9..RECORDS)));
        assert_eq!(group.lag()?, 0);
        Ok(())
    });
}

#[test]
fn later_stage_skips_a_dead_letter_that_an_advancing_handler_commits() {
    each_queue_with(RetentionPolicy::Recent, |_, topic, group| {
        let stage = topic.group("stage", GroupConfig::earliest().after([group.name()]))?;
        let mut stage = stage.consumer("m")?;
        let mut consumer = group.consumer("other")?;

        let (sender, received) = mpsc::channel();
        let mut worker = Worker::join(group, "m", move |record| {
            match *record {
                0 => consumer.try_recv(1)?.nack(Failure::reject("invalid"))?,
                2 => sender.send(consume(&mut stage))?,
                _ => {}
            }
            Ok(())
        });

        publish_all(topic);
        worker.poll();
        assert_eq!(received.try_recv().unwrap(), [0]);
        Ok(())
    });
}

#[test]
fn pause_or_seek_during_a_call_ends_the_reading_ahead() {
    let actions: [fn(&Group<u64>); 2] = [Group::pause, |group| {
        group.seek(0, StartAt::Latest).unwrap();
    }];

    for action in actions {
        each_queue(|_, topic, group| {
            let own = group.clone();
            let mut worker = Worker::join(group, "m", move |record| {
                if *record == 3 {
                    action(&own);
                }
                Ok(())
            });

            publish_all(topic);
            assert_eq!(worker.run(), [0, 1, 2, 3]);
            Ok(())
        });
    }
}

/// Runs a handler whose first attempt takes `seconds_for(value)`, with a lease of 30 seconds and
/// each kind of prefetch. Checks that only the values in `expected` are retried.
fn assert_retried_with_any_prefetch(seconds_for: fn(u64) -> u64, expected: &[u64]) {
    each_order(|order| {
        let with_lease = || GroupConfig::earliest().lease(secs(30));

        for (config, member) in [
            (with_lease(), MemberConfig::new("m")),
            (with_lease(), MemberConfig::new("m").prefetch(1)),
            (lease::group(), MemberConfig::new("m")),
        ] {
            let simulator = Arc::new(Simulator::new(0));
            let topic = keyed_topic(simulator.broker());
            let config = config.order(order).retry(RetryPolicy::immediate(3));
            let group = topic.group("g", config)?;

            // The test runs the member, so that its handler can let the simulator's timer run.
            let (sender, retried) = mpsc::channel();
            let timer = simulator.clone();
            let mut worker = Worker::join_as(&group, member, move |record| {
                match record.attempt() {
                    1 => timer.advance(secs(seconds_for(*record))),
                    _ => sender.send(*record)?,
                }
                Ok(())
            });

            publish_all(&topic);
            worker.run();
            assert_eq!(Vec::from_iter(retried.try_iter()), expected);
            assert_eq!(group.stats().counters.acked, RECORDS);
        }
        Ok(())
    });
}

#[test]
fn each_call_has_the_whole_lease() {
    assert_retried_with_any_prefetch(|_| 29, &[]);
}

#[test]
fn expiry_uses_an_attempt_of_only_the_running_call() {
    assert_retried_with_any_prefetch(|value| if value == 3 { 30 } else { 1 }, &[3]);
}

#[test]
fn suspension_of_a_lease_does_not_pass_to_the_next_record() -> TestResult {
    let simulator = Arc::new(Simulator::new(0));
    let topic = keyed_topic(simulator.broker());
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .lease(secs(10));
    let group = topic.group("g", config)?;

    let config = TopicConfig::new().capacity(1);
    let full = simulator.broker().create_topic("full", config)?;
    let _sink = full.group("sink", GroupConfig::earliest())?;
    full.publish(0_u64)?;

    let output = group.output(&full)?;
    let mut publish = Box::pin(async move { output.publish_async(1).await });
    let timer = simulator.clone();
    let mut worker = Worker::join(&group, "m", move |record| {
        if *record == 0 {
            // On another thread the publish could be for any record, so it suspends all leases.
            let begin_wait = || (&mut publish).now_or_never().is_none();
            assert!(thread::scope(|scope| scope
                .spawn(begin_wait)
                .join()
                .unwrap()));
        } else {
            timer.advance(secs(10));
        }
        Ok(())
    });

    topic.publish_batch(&mut vec![0, 1])?;
    assert_eq!(worker.run(), [0, 1]);

    let counters = group.stats().counters;
    assert_eq!((counters.acked, counters.retried), (1, 1));
    Ok(())
}

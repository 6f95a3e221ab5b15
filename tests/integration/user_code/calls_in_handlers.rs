//! What a handler gets when it publishes to its own topic, unsubscribes or closes the broker.

use std::sync::{Arc, Barrier, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::PublishErrorKind::{Full, WouldDeadlock};
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, Error, Failure, Group, GroupConfig, Overflow, Position, PublishError, PublishErrorKind,
    RetryPolicy, Subscription, Topic, TopicConfig,
};

use crate::support::fixtures::{HandleOwner, with_watchdog};
use crate::support::*;

type PublishResult = Result<Position, PublishError<u64>>;

/// Returns the settings of a topic whose publishers wait without a time limit.
fn unlimited(capacity: usize) -> TopicConfig<u64> {
    TopicConfig::<u64>::new()
        .capacity(capacity)
        .key_with(|value| *value)
        .block_when_full(Duration::MAX)
}

fn is_deadlock(result: &PublishResult) -> bool {
    matches!(
        result,
        Err(PublishError {
            value: 1,
            kind: WouldDeadlock { .. }
        })
    )
}

/// Returns the settings of a group that dead-letters a record at its first failure.
fn strict() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::immediate(1))
}

fn acked_and_dead(group: &Group<u64>) -> (u64, u64) {
    let counters = group.stats().counters;
    (counters.acked, counters.dead_lettered)
}

type PublishForm = fn(&Topic<u64>) -> Result<(), PublishErrorKind>;

/// Every way to publish the value 1 at once.
const PUBLISH_FORMS: [PublishForm; 7] = [
    |topic| kind_of(topic.publish(1)),
    |topic| kind_of(topic.try_publish(1)),
    |topic| kind_of(topic.publish_timeout(1, secs(5))),
    |topic| kind_of(topic.publish_to(0, 1)),
    |topic| kind_of(topic.publish_batch(&mut vec![1])),
    |topic| kind_of(block_on(topic.publish_async(1))),
    |topic| kind_of(block_on(topic.publish_batch_async(&mut vec![1]))),
];

fn kind_of<R, T>(result: Result<R, PublishError<T>>) -> Result<(), PublishErrorKind> {
    result.map(drop).map_err(|error| error.kind)
}

/// Checks that the group's only dead letter comes from `WouldDeadlock`, after two attempts.
#[track_caller]
fn assert_died_of_deadlock(group: &Group<u64>) {
    let dead_letters = group.dead_letters(None, usize::MAX).unwrap();
    let [dead_letter] = &dead_letters[..] else {
        panic!("expected one dead letter, found {dead_letters:?}");
    };

    let message = dead_letter.error().to_string();
    assert!(
        message.contains("would deadlock") && message.contains("`g`"),
        "{message}"
    );
    assert_eq!(dead_letter.attempts(), 2);
}

// C-23
#[test]
fn every_form_of_publish_to_the_own_full_topic_gets_would_deadlock_and_uses_an_attempt() {
    with_watchdog(WATCHDOG, || {
        for order in ORDERS {
            for (index, publish) in PUBLISH_FORMS.into_iter().enumerate() {
                println!("{order:?} order, form {index}");
                let simulator = Simulator::new(0);
                let topic = simulator.broker().create_topic("t", unlimited(1))?;
                let config = GroupConfig::earliest()
                    .order(order)
                    .retry(RetryPolicy::immediate(2));

                let group = topic.group("g", config)?;
                topic.publish(0)?;

                let own = topic.clone();
                group.subscribe("m", move |record| {
                    // A retry queue makes room by copying the record, so one publish may not be enough.
                    if *record == 0 {
                        for _ in 0..3 {
                            publish(&own)?;
                        }
                    }
                    Ok(())
                })?;
                simulator.run_until_idle();

                assert_died_of_deadlock(&group);
                assert_eq!(topic.stats().partitions[0].blocked, 0);
            }
        }
        Ok(())
    });
}

// C-23
#[test]
fn closures_of_run_and_for_each_get_would_deadlock() {
    with_watchdog(WATCHDOG, || {
        for uses_run in [false, true] {
            let broker = threaded_broker();
            let topic = broker.create_topic("t", unlimited(1))?;
            let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
            let group = topic.group("g", config)?;
            let consumer = group.consumer("m")?;
            topic.publish(0)?;

            if uses_run {
                let run = consumer.run(4, async |_| Ok(topic.publish_async(1).await.map(drop)?));
                let (result, _) = block_on(futures::future::join(run, broker.close_async()));
                result?;
            } else {
                let token = ringlog::CancellationToken::new();
                consumer
                    .with_cancellation(token.clone())
                    .for_each(|record| {
                        let result = topic.publish(1);
                        if record.attempt() == 2 {
                            token.cancel();
                        }
                        Ok(result.map(drop)?)
                    })?;
            }

            assert_died_of_deadlock(&group);
        }
        Ok(())
    });
}

#[test]
fn producer_in_a_handler_of_its_topic_gets_would_deadlock() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut producer) = simulator
        .broker()
        .create_single_producer("t", unlimited(1).factory(|| 0))?;
    let group = topic.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::immediate(2)),
    )?;
    producer.publish(0)?;

    group.subscribe("m", move |record| {
        if record.attempt() == 1 {
            producer.try_publish(1)?;
        } else {
            publish_slot(producer.reserve()?, 1)?;
        }
        Ok(())
    })?;
    simulator.run_until_idle();

    assert_died_of_deadlock(&group);
    Ok(())
}

#[test]
fn own_topic_that_another_group_has_filled_gives_would_deadlock() -> TestResult {
    let limits = [
        (unlimited(2), GroupConfig::earliest()),
        (
            TopicConfig::new(),
            GroupConfig::earliest().overflow(Overflow::Block(2)),
        ),
    ];

    for (topic, slow) in limits {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic)?;
        let _slow = topic.consumer(slow)?;
        let group = topic.group(
            "g",
            GroupConfig::earliest().retry(RetryPolicy::immediate(2)),
        )?;
        topic.publish_batch(&mut vec![0, 1])?;

        group.subscribe("m", move |record| {
            if *record == 1 {
                topic.publish(2)?;
            }
            Ok(())
        })?;
        simulator.run_until_idle();

        assert_died_of_deadlock(&group);
    }
    Ok(())
}

#[test]
fn handler_waits_for_the_storage_of_its_own_durable_topic() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let config = BrokerConfig::new().close_idle_timeout(WATCHDOG);
    let broker = Broker::open_with_config(disk.storage(), config)?;
    let topic = broker.create_topic("t", unlimited(1).durable())?;
    let group = topic.group("g", strict())?;
    topic.publish(0)?;

    group.subscribe("m", move |record| {
        if *record == 0 {
            topic.publish_batch(&mut (1..20).collect())?;
        }
        Ok(())
    })?;
    broker.drain(WATCHDOG)?;

    assert_eq!(acked_and_dead(&group), (20, 0));
    Ok(())
}

#[test]
fn handler_that_waits_for_storage_gets_would_deadlock_if_its_group_fills_meanwhile() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let simulator = Simulator::open(0, disk.storage(), BrokerConfig::new())?;
    let topic = simulator
        .broker()
        .create_topic("t", unlimited(2).durable())?;
    let config = strict()
        .filter(|value| *value != 9)
        .overflow(Overflow::Block(1));
    let group = topic.group("g", config)?;
    topic.publish(0)?;
    simulator.run_until_idle();

    // The filtered records use none of the group's capacity, and fill the ring until they are stored.
    let (sender, results) = mpsc::channel();
    let mut run = Box::pin(group.consumer("m")?.run(1, async |_| {
        while topic.try_publish(9).is_ok() {}
        Ok(sender.send(topic.publish_async(1).await)?)
    }));
    assert!(run.as_mut().now_or_never().is_none());
    assert!(results.try_recv().is_err());

    simulator.run_until_idle();
    topic.try_publish(2)?;
    assert!(run.as_mut().now_or_never().is_none());

    let result = results.try_recv().unwrap();
    assert!(is_deadlock(&result), "{result:?}");
    Ok(())
}

#[test]
fn cycle_of_two_full_topics_stalls_and_the_error_names_the_group() -> TestResult {
    let simulator = Simulator::new(0);
    let first = simulator.broker().create_topic("first", unlimited(1))?;
    let second = simulator.broker().create_topic("second", unlimited(1))?;

    let mut groups = Vec::new();
    for (name, from, to) in [("a", &first, &second), ("b", &second, &first)] {
        let group = from.group(name, strict())?;
        let to = to.clone();
        group.subscribe("m", move |_| Ok(to.try_publish(1).map(drop)?))?;
        from.publish(0)?;
        groups.push(group);
    }
    simulator.advance(secs(10));

    for group in &groups {
        assert_eq!(acked_and_dead(group), (0, 0));
        assert!(group.diagnose(0)?.was_deferred);
    }
    let kind = first.try_publish(2).unwrap_err().kind;
    assert!(
        matches!(&kind, Full { gating_group: Some(name), .. } if &**name == "a"),
        "{kind}"
    );
    Ok(())
}

#[test]
fn own_topic_at_the_limit_of_the_group_or_its_stage_uses_an_attempt() -> TestResult {
    let stage = GroupConfig::earliest().after(["forward"]);
    let limits = [
        (TopicConfig::new().capacity(2), strict(), stage.clone()),
        (
            TopicConfig::new(),
            strict().overflow(Overflow::Block(2)),
            stage.clone(),
        ),
        (
            TopicConfig::new(),
            strict(),
            stage.overflow(Overflow::Block(2)),
        ),
    ];

    for (topic, group, stage) in limits {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic)?;
        let group = topic.group("forward", group)?;
        topic.group("stage", stage)?.subscribe("m", |_| Ok(()))?;
        topic.publish(0)?;

        group.subscribe("m", move |record| {
            if *record == 0 {
                // This is more than the limit allows.
                for value in 1..=3 {
                    topic.try_publish(value)?;
                }
            }
            Ok(())
        })?;

        simulator.broker().drain(secs(5))?;
        assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 1);
    }
    Ok(())
}

#[test]
fn own_full_delay_queue_uses_an_attempt_only_if_a_due_record_does_not_fit() -> TestResult {
    for (room, expected) in [(100, (3, 0)), (1, (1, 1))] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().capacity(room).delay_capacity(1))?;
        let group = topic.group("forward", strict())?;
        topic.publish(0)?;
        topic.publish_after(1, secs(1))?;

        group.subscribe("m", move |record| {
            if *record == 0 {
                topic.publish_after(2, secs(1))?;
            }
            Ok(())
        })?;

        simulator.broker().drain(secs(5))?;
        assert_eq!(acked_and_dead(&group), expected);
    }
    Ok(())
}

/// The results of a hook's publishes.
struct HookResults {
    receiver: mpsc::Receiver<PublishResult>,
    _target: HandleOwner<Topic<u64>>,
}

impl HookResults {
    fn try_recv(&self) -> Result<PublishResult, mpsc::TryRecvError> {
        self.receiver.try_recv()
    }
}

/// Adds a dead-letter hook that publishes 1 to `target`, and returns a receiver of its results.
fn with_publishing_hook(
    config: GroupConfig<u64>,
    target: &Topic<u64>,
) -> (GroupConfig<u64>, HookResults) {
    let owner = HandleOwner::new(target);
    let target = owner.getter();
    let (sender, receiver) = mpsc::channel();

    let config = config.on_dead_letter(move |_| _ = sender.send(target().publish(1)));
    (
        config,
        HookResults {
            receiver,
            _target: owner,
        },
    )
}

#[test]
fn hook_that_publishes_to_its_own_full_topic_gets_would_deadlock() {
    each_driver_with(&ORDERS, &[1], |f| {
        let topic = f.topic(TopicConfig::new());
        let result = Arc::new(OnceLock::new());
        let config = GroupConfig::earliest().on_dead_letter({
            let topic = topic.clone();
            let result = result.clone();
            move |_| _ = result.get_or_init(|| topic.publish(1))
        });

        let group = f.group(&topic, "g", config)?;
        for name in ["first", "second"] {
            f.join_with(&group, name, |_| Err(Failure::reject("malformed")));
        }
        f.publish(&topic, [0]);
        f.run();

        assert!(result.get().is_some_and(is_deadlock), "{result:?}");
        group.delete()?;
        Ok(())
    });
}

#[test]
fn hook_of_an_expired_lease_that_publishes_to_its_own_full_topic_gets_would_deadlock() -> TestResult
{
    for order in ORDERS {
        for has_push_member in [false, true] {
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", unlimited(1).block_when_full(secs(60)))?;
            let config = GroupConfig::latest()
                .order(order)
                .retry(RetryPolicy::immediate(1));
            let (config, results) = with_publishing_hook(config.lease(secs(1)), &topic);
            let group = topic.group("g", config)?;

            let mut consumer = group.consumer("hung")?;
            topic.publish(0)?;
            let _receipt = consumer.try_recv(1)?.detach();
            if has_push_member {
                group.subscribe("push", |_| Ok(()))?;
            }
            simulator.advance(secs(1));
            if !has_push_member {
                assert!(consumer.try_recv(1).is_err());
            }

            let result = results.try_recv().unwrap();
            assert!(is_deadlock(&result), "{order:?} order: {result:?}");
        }
    }
    Ok(())
}

#[test]
fn consumer_waits_for_its_own_batch_because_another_thread_can_settle_it() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topic = broker.create_topic("t", unlimited(1))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        topic.publish(0)?;
        let batch = consumer.try_recv(1)?;
        thread::scope(|scope| {
            scope.spawn(|| {
                wait_until(|| topic.stats().partitions[0].blocked == 1);
                batch.ack().unwrap();
            });
            assert_eq!(topic.publish(1), Ok(at(0, 1)));
        });
        Ok(consumer.try_recv(1)?.ack()?)
    });
}

fn create_topics(broker: &Broker, count: usize, config: &TopicConfig<u64>) -> Vec<Topic<u64>> {
    let create = |index| {
        broker
            .create_topic(&format!("t{index}"), config.clone())
            .unwrap()
    };
    (0..count).map(create).collect()
}

#[test]
fn handlers_that_unsubscribe_each_other_both_return() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topics = create_topics(&broker, 2, &unlimited(8));
        let subscriptions = Arc::new(OnceLock::<Vec<Subscription>>::new());
        let barrier = Arc::new(Barrier::new(2));
        let (sender, results) = mpsc::channel();

        let mut all = Vec::new();
        for (index, topic) in topics.iter().enumerate() {
            let subscriptions = subscriptions.clone();
            let barrier = barrier.clone();
            let sender = sender.clone();

            all.push(topic.subscribe(move |_| {
                barrier.wait();
                let other = &subscriptions.get().unwrap()[1 - index];
                Ok(sender.send(other.unsubscribe(Duration::MAX))?)
            })?);
        }
        subscriptions.get_or_init(|| all);
        topics
            .iter()
            .try_for_each(|topic| topic.publish(0).map(drop))?;

        // The handler that returns first has left the other one's record in flight.
        let first = results.recv().unwrap();
        assert!(
            matches!(first, Err(Error::Incomplete { unacked: 1, .. })),
            "{first:?}"
        );

        let second = results.recv().unwrap();
        assert!(
            matches!(second, Ok(()) | Err(Error::Incomplete { unacked: 1, .. })),
            "{second:?}"
        );
        Ok(())
    });
}

#[test]
fn unsubscribe_in_a_handler_stops_another_member_without_waiting() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(8));
    let paused = topics[0].group("paused", GroupConfig::earliest())?;
    paused.pause();
    let subscription = paused.subscribe("m", |_| Ok(()))?;

    let (sender, results) = mpsc::channel();
    topics[1].subscribe(move |_| Ok(sender.send(subscription.unsubscribe(secs(60)))?))?;
    topics[0].publish(0)?;
    topics[1].publish(0)?;

    let start = simulator.now();
    simulator.run_until_idle();

    let result = results.try_recv().unwrap();
    assert!(
        matches!(result, Err(Error::Incomplete { unacked: 1, .. })),
        "{result:?}"
    );
    assert_eq!(simulator.now(), start);
    assert!(paused.stats().members.is_empty());
    Ok(())
}

#[test]
fn close_in_a_handler_skips_its_group_and_its_stages_and_drains_the_others() -> TestResult {
    for order in ORDERS {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", unlimited(8))?;
        let config = GroupConfig::earliest().retry(RetryPolicy::default());
        let own = topic.group("own", config.order(order))?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["own"]))?;
        let other = topic.group("other", GroupConfig::earliest())?;
        stage.subscribe("m", |_| Ok(()))?;

        let broker = simulator.broker().clone();
        let (sender, reports) = mpsc::channel();
        let late = other.clone();
        own.subscribe("m", move |_| {
            late.subscribe("m", |_| Ok(()))?;
            Ok(sender.send(broker.close_timeout(Duration::MAX).into_report())?)
        })?;
        topic.publish(0)?;

        let start = simulator.now();
        simulator.run_until_idle();

        assert_eq!(reports.try_recv().unwrap().unacked(), 2);
        assert_eq!(other.stats().counters.acked, 1);
        assert_eq!(simulator.now(), start);
    }
    Ok(())
}

#[test]
fn close_in_a_handler_waits_for_at_most_30_seconds() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", unlimited(8))?;
    let _idle = topic.consumer(GroupConfig::earliest())?;

    let broker = simulator.broker().clone();
    let (sender, reports) = mpsc::channel();
    topic
        .subscribe(move |_| Ok(sender.send(broker.close_timeout(Duration::MAX).into_report())?))?;
    topic.publish(0)?;

    let start = simulator.now();
    simulator.run_until_idle();

    assert!(!reports.try_recv().unwrap().is_drained());
    assert_eq!(simulator.now(), start.saturating_add(secs(30)));
    Ok(())
}

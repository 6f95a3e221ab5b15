//! Ephemeral groups, unsubscribing, and topics that are created on first use.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::task::{Wake, Waker};

use futures::FutureExt;
use ringlog::Overflow::{Block, DropNewest, DropOldest};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::executor::{Executor, Task};
use ringlog::testing::{BlockingHandler, FlakyHandler, RecordingHandler, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, RetryPolicy, Subscription, Topic,
    TopicConfig,
};

use crate::support::tasks::{LOCAL_POOL, complete};
use crate::support::*;

/// Runs `test` with every order and overflow policy. The topic has a capacity of 4.
fn each_config(test: impl Fn(&Simulator, &Topic<u64>, GroupConfig<u64>) -> TestResult) {
    for order in [
        DeliveryOrder::Partition,
        DeliveryOrder::Shared,
        DeliveryOrder::Key,
    ] {
        for overflow in [
            None,
            Some(Block(3)),
            Some(DropOldest(3)),
            Some(DropNewest(3)),
        ] {
            println!("{order:?}, {overflow:?}");
            let simulator = Simulator::new(0);
            let config = TopicConfig::new()
                .capacity(4)
                .key_with(|&value: &u64| value);
            let topic = simulator.broker().create_topic("t", config).unwrap();
            let config = GroupConfig::latest()
                .order(order)
                .retry(RetryPolicy::fixed(2, secs(5)));
            test(
                &simulator,
                &topic,
                overflow.into_iter().fold(config, GroupConfig::overflow),
            )
            .unwrap();
        }
    }
}

// C-19, C-X3
#[test]
fn unsubscribe_delivers_the_queued_records_and_nothing_newer() {
    each_config(|simulator, topic, config| {
        let (sender, received) = mpsc::channel();
        let publisher = topic.clone();
        let subscription = topic.subscribe_with_config(config, move |record| {
            // The handler first runs inside `unsubscribe`.
            if *record == 0 {
                publisher.try_publish(9)?;
            }
            Ok(sender.send(*record)?)
        })?;
        topic.publish_batch(&mut vec![0, 1, 2])?;
        subscription.unsubscribe(secs(1))?;
        assert_eq!(Vec::from_iter(received.try_iter()), [0, 1, 2]);
        assert_eq!(received.try_recv(), Err(mpsc::TryRecvError::Disconnected));
        assert_eq!(
            (topic.stats().partitions[0].end, topic.group_names()),
            (4, vec![])
        );

        topic.publish_batch(&mut vec![9; 10])?;
        simulator.run_until_idle();
        let stats = subscription.stats();
        assert_eq!(
            (stats.counters.acked, stats.counters.dropped, stats.unacked),
            (3, 0, 0)
        );
        subscription.unsubscribe(secs(0))
    });
}

// C-19
#[test]
fn unsubscribe_waits_for_the_retries_that_are_due_before_its_timeout() {
    for (timeout, unacked) in [(secs(6), 0), (secs(4), 1)] {
        each_config(|simulator, topic, config| {
            let flaky = FlakyHandler::new(1);
            let subscription = topic.subscribe_with_config(config, flaky.handler())?;
            topic.publish(0)?;
            let result = subscription.unsubscribe(timeout);
            assert_eq!(
                matches!(result, Err(Error::Incomplete { unacked: 1, .. })),
                unacked > 0,
                "{result:?}"
            );
            simulator.advance(secs(60));
            assert_eq!(
                (subscription.stats().unacked, topic.group_names()),
                (unacked, vec![])
            );
            assert_eq!(flaky.payloads().len() as u64, 1 - unacked);
            Ok(())
        });
    }
}

/// Records that are published during the drain must not push the queued ones out.
// C-19
#[test]
fn lossy_subscription_drops_nothing_for_records_published_after_unsubscribe() -> TestResult {
    for overflow in [DropOldest(3), DropNewest(3)] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().capacity(16))?;
        let (recorder, publisher) = (RecordingHandler::new(), topic.clone());
        let mut handler = recorder.handler();
        let config = GroupConfig::latest().overflow(overflow);
        let subscription = topic.subscribe_with_config(config, move |record| {
            publisher.publish_batch(&mut vec![9; 4])?;
            handler(record)
        })?;
        topic.publish_batch(&mut vec![0, 1, 2])?;
        subscription.unsubscribe(secs(1))?;
        assert_eq!(recorder.payloads(), [0, 1, 2]);
        assert_eq!(subscription.stats().counters.dropped, 0);
    }
    Ok(())
}

#[test]
fn unsubscribe_succeeds_if_the_queued_records_have_expired() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().max_age(secs(10)))?;
    let config = GroupConfig::latest().retry(RetryPolicy::fixed(2, secs(3600)));
    let subscription = topic.subscribe_with_config(config, |_| Err("failed".into()))?;
    topic.publish(0)?;
    subscription.unsubscribe(secs(60))?;
    assert_eq!(subscription.stats().counters.expired, 1);
    Ok(())
}

#[test]
fn handler_can_end_its_own_subscription() {
    each_config(|simulator, topic, config| {
        let (own, results) = (
            Arc::new(OnceLock::<Subscription>::new()),
            Arc::new(Mutex::new(vec![])),
        );
        let shared = (own.clone(), results.clone());
        let subscription = topic.subscribe_with_config(config, move |_| {
            let result = shared.0.get().unwrap().unsubscribe(secs(60));
            shared.1.lock().unwrap().push(matches!(
                result,
                Err(ringlog::Error::Incomplete { unacked: 3, .. })
            ));
            Ok(())
        })?;
        own.set(subscription.clone()).unwrap();
        topic.publish_batch(&mut vec![0, 1, 2])?;
        simulator.run_until_idle();
        assert_eq!(
            (results.lock().unwrap().clone(), topic.group_names()),
            (vec![true], vec![])
        );
        assert_eq!(
            (
                subscription.stats().counters.acked,
                subscription.stats().unacked
            ),
            (1, 2)
        );
        Ok(())
    });
}

#[test]
fn ephemeral_group_is_deleted_when_its_last_member_leaves() {
    each_driver_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = topic.group("g", GroupConfig::latest().ephemeral())?;
        let members = [f.join(&group, "a"), f.join(&group, "b")];
        group.pause();
        f.publish(&topic, 0..f.capacity);
        for member in members {
            assert!(topic.find_group("g").is_ok() && topic.try_publish(0).is_err());
            member.leave();
            f.run();
        }
        assert!(topic.find_group("g").is_err() && topic.try_publish(0).is_ok());
        assert!(matches!(group.consumer("late"), Err(Error::Closed)));

        let successor = f.join(&topic.group("g", GroupConfig::latest().ephemeral())?, "a");
        group.delete().unwrap();
        f.publish(&topic, [7]);
        f.run();
        assert_eq!(successor.values(), [7]);
        Ok(())
    });
}

#[test]
fn name_of_an_ephemeral_group_is_free_after_unsubscribe_times_out() -> TestResult {
    let broker = threaded_broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let declare = || topic.group("g", GroupConfig::latest().ephemeral());

    let stuck = BlockingHandler::new();
    let old = declare()?.subscribe("m", stuck.handler())?;
    topic.publish(0)?;
    assert!(stuck.wait_for(1, WATCHDOG));
    assert!(old.unsubscribe(secs(0)).is_err());

    let mut successor = declare()?.consumer("m")?;

    // The end of the old member must not delete the new group.
    stuck.release();
    old.stop();
    topic.publish(1)?;
    assert_eq!(consume(&mut successor), [1]);
    Ok(())
}

#[test]
fn unsubscribe_of_one_member_does_not_end_an_ephemeral_group_with_others() {
    each_config(|simulator, topic, config| {
        let (group, recorder) = (
            topic.group("g", config.ephemeral())?,
            RecordingHandler::new(),
        );
        let first = group.subscribe("first", recorder.handler())?;
        group.subscribe("second", recorder.handler())?;
        topic.publish(0)?;
        first.unsubscribe(secs(1))?;
        topic.publish(1)?;
        simulator.run_until_idle();
        assert_eq!(recorder.payloads(), [0, 1]);
        Ok(())
    });
}

#[test]
fn member_that_fails_to_join_does_not_delete_an_ephemeral_group() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let group = topic.group("g", GroupConfig::latest().ephemeral())?;
    assert!(
        group
            .consumer(MemberConfig::new("m").partitions([1]))
            .is_err()
    );
    group.consumer("m").map(drop)
}

#[test]
fn member_that_fails_to_start_does_not_delete_an_ephemeral_group() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().partitions(2))?;
    let group = topic.group("g", GroupConfig::latest().ephemeral())?;
    topic.publish(7)?;

    let stopped_executor = mpsc::channel().0;
    let result = group.subscribe(
        MemberConfig::new("m").executor(stopped_executor),
        |_| Ok(()),
    );
    assert!(matches!(result, Err(Error::Spawn(_))));
    assert_eq!(topic.group_names(), ["g"]);

    let recorder = RecordingHandler::new();
    let factory = |partition| {
        if partition == 0 {
            recorder.handler()
        } else {
            panic!()
        }
    };
    assert!(
        catch_unwind(AssertUnwindSafe(
            || group.subscribe_per_partition("m", factory)
        ))
        .is_err()
    );
    simulator.run_until_idle();

    assert_eq!(consume(&mut group.consumer("m")?), [7]);
    assert_eq!(topic.group_names(), [""; 0]);
    Ok(())
}

#[test]
fn ephemeral_group_is_deleted_if_its_member_leaves_before_subscribe_returns() -> TestResult {
    struct DropsTasks;

    impl Executor for DropsTasks {
        fn spawn(&self, _: Task) -> std::io::Result<()> {
            Ok(())
        }
    }

    let broker = Broker::with_config(BrokerConfig::new().executor(DropsTasks));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    topic.subscribe(|_| Ok(()))?;
    assert_eq!(topic.group_names(), [""; 0]);
    Ok(())
}

#[test]
fn failed_subscription_leaves_no_group_behind() -> TestResult {
    let stopped_executor = mpsc::channel().0;
    let broker = ringlog::Broker::with_config(BrokerConfig::new().executor(stopped_executor));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().capacity(4))?;
    let subscribe = |n| {
        topic
            .subscribe_with_config(GroupConfig::latest().overflow(Block(n)), |_| Ok(()))
            .err()
    };
    assert!(matches!(subscribe(4), Some(Error::InvalidConfig { .. })));
    assert!(matches!(subscribe(3), Some(Error::Spawn(_))));
    assert_eq!(topic.group_names(), [""; 0]);
    let _ = broker.close();
    assert!(matches!(subscribe(3), Some(Error::Closed)));
    Ok(())
}

// C-21
#[test]
fn subscription_never_joins_a_group_that_has_its_generated_name() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let named = topic.group("s2", GroupConfig::latest())?;
    let subscribe = || topic.subscribe_with_config(GroupConfig::latest(), |_| Ok(()));
    let subscriptions = [subscribe()?, subscribe()?, subscribe()?];
    assert_eq!(
        [subscriptions[0].name(), subscriptions[2].name()],
        ["s1", "s3"]
    );
    assert_eq!(
        (topic.group_names().len(), named.stats().members.len()),
        (4, 0)
    );
    Ok(())
}

// C-27
#[test]
fn close_report_includes_the_groups_of_subscriptions() {
    each_config(|simulator, topic, config| {
        topic.subscribe_with_config(config, |_| Err("failed".into()))?;
        topic.publish(0)?;
        let report = simulator.broker().close_timeout(secs(1)).into_report();
        assert!(
            report
                .groups
                .iter()
                .map(|group| (&*group.name, group.unacked))
                .eq([("s1", 1)])
        );
        Ok(())
    });
}

// C-29
#[test]
fn subscription_in_shared_order_continues_while_a_record_waits_for_its_retry() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Shared)
        .overflow(Block(8));
    let (sender, received) = mpsc::channel();
    topic.subscribe_with_config(config, move |record| match (*record, record.attempt()) {
        (0, 1) => Err("failed".into()),
        (value, _) => Ok(sender.send(value)?),
    })?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    simulator.broker().close()?;
    assert_eq!(Vec::from_iter(received.try_iter()), [1, 2, 0]);
    Ok(())
}

// C-4
#[test]
fn auto_creation_uses_the_template_only_for_a_missing_topic() -> TestResult {
    let template = TopicConfig::new().partitions(3).capacity(5);
    let simulator = Simulator::with_config(0, BrokerConfig::new().auto_create(template));
    let broker = simulator.broker();
    let created = broker.topic::<u64>("created")?;
    assert_eq!(
        (created.partitions(), created.stats().partitions[0].capacity),
        (3, 5)
    );
    assert_eq!(
        broker.topic::<u64>("created")?.epoch(at(0, 0)),
        created.epoch(at(0, 0))
    );
    assert!(matches!(
        broker.topic::<u8>("created"),
        Err(Error::WrongType { .. })
    ));
    assert!(matches!(
        broker.topic::<u8>(""),
        Err(Error::InvalidConfig { .. })
    ));

    broker.create_topic("explicit", TopicConfig::<u8>::new())?;
    assert_eq!(broker.topic::<u8>("explicit")?.partitions(), 1);
    broker.delete_topic("created")?;
    assert_ne!(
        broker.topic::<u8>("created")?.epoch(at(0, 0)),
        created.epoch(at(0, 0))
    );
    broker.close()?;
    assert!(matches!(broker.topic::<u8>("late"), Err(Error::Closed)));
    Ok(())
}

// C-19
#[test]
fn unsubscribe_delivers_records_that_are_accepted_while_it_begins() -> TestResult {
    /// Publishes to partition 1 when sealing partition 0 wakes the member.
    struct PublishOnWake(Mutex<Option<Topic<u64>>>);

    impl Wake for PublishOnWake {
        fn wake(self: Arc<Self>) {
            let Some(topic) = self.0.lock().unwrap().take() else {
                return;
            };
            (0..2).for_each(|value| _ = topic.publish_to(1, value).unwrap());
            // Reading the stats makes the group accept the records.
            topic.stats();
        }
    }

    let (clock, (executor, tasks)) = (ManualClock::new(), mpsc::channel());
    let config = BrokerConfig::new().clock(clock.clone()).executor(executor);
    let broker = Broker::with_config(config);
    let topic = broker.create_topic("t", TopicConfig::new().partitions(2))?;
    let config = GroupConfig::latest().overflow(DropNewest(2));
    let subscription = topic.subscribe_with_config(config, |_| Ok(()))?;
    let mut task: Task = tasks.recv().unwrap();
    task.poll(Some(&Waker::from(Arc::new(PublishOnWake(
        Some(topic).into(),
    )))));

    std::thread::scope(|scope| {
        let unsubscribing = scope.spawn(|| subscription.unsubscribe(WATCHDOG));
        clock.wait_for_sleepers(1);
        task.run();
        unsubscribing.join().unwrap()
    })?;
    let stats = subscription.stats();
    assert_eq!((stats.counters.acked, stats.unacked), (2, 0));
    Ok(())
}

#[test]
fn unsubscribe_async_suspends_until_the_queued_records_are_settled() {
    each_config(|simulator, topic, config| {
        let subscription = topic.subscribe_with_config(config, |record| match *record {
            1 => Err(Failure::reject("odd")),
            _ => Ok(()),
        })?;
        topic.publish_batch(&mut vec![0, 1, 2])?;

        // A call that blocked would run the member itself.
        let own = subscription.clone();
        let mut unsubscribe = async move { own.unsubscribe_async(secs(1)).await }.boxed();
        assert!((&mut unsubscribe).now_or_never().is_none());
        assert_eq!(subscription.stats().counters.acked, 0);

        complete(LOCAL_POOL, unsubscribe, |idle_calls| {
            assert_eq!(idle_calls, 0, "the task has not been woken");
            simulator.run_until_idle();
        })?;
        assert_eq!(subscription.stats().counters.acked, 2);

        let dead_letters = subscription
            .dead_letters_async(None, usize::MAX)
            .now_or_never()
            .unwrap()?;
        assert_eq!(dead_letters.len(), 1);
        Ok(())
    });
}

#[test]
fn dropping_the_future_of_unsubscribe_async_stops_the_member() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", GroupConfig::earliest())?;
    let subscription = group.subscribe("m", |_| Ok(()))?;
    topic.publish(0)?;

    assert!(
        subscription
            .unsubscribe_async(secs(1))
            .now_or_never()
            .is_none()
    );

    simulator.run_until_idle();
    assert_eq!(group.lag()?, 1);
    Ok(())
}

#[test]
fn stop_async_is_woken_when_the_handler_has_been_dropped() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let (sender, received) = mpsc::channel();
    let subscription = topic.subscribe(move |record| Ok(sender.send(*record)?))?;

    let stop = async move { subscription.stop_async().await };
    let mut has_waited = false;
    complete(LOCAL_POOL, stop, |idle_calls| {
        assert_eq!(idle_calls, 0, "the task has not been woken");
        has_waited = true;
        simulator.run_until_idle();
    });

    assert!(has_waited);
    assert_eq!(received.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    Ok(())
}

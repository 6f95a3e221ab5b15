//! Draining and closing a broker.

use std::assert_matches;
use std::pin::pin;
use std::sync::{Arc, Barrier, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::FutureExt;
use ringlog::PublishErrorKind::Closed;
use ringlog::config::presets::handbook;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::stats::BrokerState;
use ringlog::testing::{BlockingHandler, FlakyHandler, RecordingHandler, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, Error, GroupConfig, PublishError, RecvError, RetryPolicy, Topic, TopicConfig,
};

use crate::support::fixtures::{HandleOwner, JoinableThreads, with_watchdog};
use crate::support::*;

//
#[test]
fn drain_returns_at_the_last_commit_or_at_its_timeout() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let retry = RetryPolicy::fixed(2, Duration::from_nanos(1_500_000_001));
    let group = topic.group("g", GroupConfig::earliest().retry(retry))?;
    group.subscribe("m", FlakyHandler::new(1).handler())?;
    topic.subscribe(|_| Ok(()))?;
    topic.publish(0)?;

    assert!(matches!(
        simulator.broker().drain(secs(1)),
        Err(Error::TimedOut)
    ));
    assert_eq!(
        (simulator.now().as_nanos(), group.lag().unwrap()),
        (1_000_000_000, 1)
    );
    simulator.broker().drain(secs(1)).unwrap();
    assert_eq!(
        (simulator.now().as_nanos(), group.lag().unwrap()),
        (1_500_000_001, 0)
    );
    Ok(())
}

//
#[test]
fn async_drain_and_close_wait_for_the_last_retry_of_every_driver() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let retry = RetryPolicy::fixed(2, millis(3));
        let group = f.group(&topic, "g", GroupConfig::earliest().retry(retry))?;
        let member = f.join_with(&group, "m", |record| match record.attempt() {
            1 => Err("unavailable".into()),
            _ => Ok(()),
        });
        let drain = |timeout| {
            let broker = f.simulator.broker().clone();
            let is_drained = f
                .complete(async move { broker.drain_async(timeout).await })
                .is_ok();
            (is_drained, f.simulator.now().as_nanos() / 1_000_000)
        };
        f.publish(&topic, [0]);
        assert_eq!((drain(millis(2)), group.lag().unwrap()), ((false, 2), 1));
        assert_eq!((drain(secs(1)), group.lag().unwrap()), ((true, 3), 0));

        f.publish(&topic, [1]);
        let broker = f.simulator.broker().clone();
        assert!(
            f.complete(async move { broker.close_async().await })
                .report()
                .is_drained()
        );
        assert_eq!(member.calls(), [(0, 1), (0, 2), (1, 1), (1, 2)]);
        // An async member ends by itself. A pull member stays until its owner drops it.
        f.run();
        let is_pull = matches!(f.driver, Driver::Pull | Driver::PullReceipts);
        assert_eq!(group.stats().members.len(), usize::from(is_pull));
        Ok(())
    });
}

#[test]
fn waiting_consumer_of_a_paused_group_is_woken_and_ends_when_the_close_returns() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    group.pause();
    topic.publish(0)?;

    let mut close = pin!(simulator.broker().close_timeout_async(secs(1)));
    assert!(close.as_mut().now_or_never().is_none());
    let waker = Arc::<CountingWaker>::default();
    assert!(waker.poll(&mut consumer).is_pending());
    waker.take();

    simulator.advance(secs(1));
    assert_eq!(close.now_or_never().unwrap().report().unacked(), 1);
    assert!(waker.take());
    assert_matches!(
        consumer.try_recv(1),
        Err(RecvError::Incomplete { unacked: 1, .. })
    );
    Ok(())
}

// A-T17, X17
#[test]
fn close_delivers_accepted_records_and_refuses_new_work() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let topic = broker.create_topic(
            "t",
            handbook::topic::<u64>()
                .key_with(|value| *value)
                .partitions(2),
        )?;
        let (group, recorder) = (
            topic.group("g", handbook::group().order(order))?,
            RecordingHandler::new(),
        );
        group.subscribe_per_partition("m", |_| recorder.handler())?;
        topic.publish_batch(&mut (0..100).collect())?;
        assert_eq!(broker.state(), BrokerState::Running);

        assert!(broker.close().report().is_drained());
        assert_eq!(
            (recorder.len(), broker.state()),
            (100, BrokerState::Stopped)
        );
        assert!(group.stats().members.is_empty());
        assert!(matches!(
            topic.publish(7),
            Err(PublishError {
                value: 7,
                kind: Closed { .. }
            })
        ));
        assert!(matches!(
            broker.create_topic("u", TopicConfig::<u8>::new().key_with(|value| *value)),
            Err(Error::Closed)
        ));
        assert!(matches!(
            topic.group("h", handbook::group().order(order)),
            Err(Error::Closed)
        ));
        assert!(matches!(
            group.subscribe("n", |_| Ok(())),
            Err(Error::Closed)
        ));
        assert!(matches!(
            broker.topic::<i32>("unknown"),
            Err(Error::TopicNotFound(_))
        ));
        Ok(())
    });
}

// X28
#[test]
fn close_stops_after_two_seconds_without_an_ack_and_reports_each_group() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::fixed(100, secs(1)));
    topic
        .group("failing", config.clone())?
        .subscribe("m", |_| Err("unavailable".into()))?;
    topic.group("healthy", config)?.subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    simulator.run_until_idle();

    // The second call returns the same report without waiting again.
    for _ in 0..2 {
        let report = simulator.broker().close().into_report();
        let rows = report
            .groups
            .iter()
            .map(|g| (&*g.name, g.counters.acked, g.unacked));
        assert_eq!(Vec::from_iter(rows), [("failing", 0, 3), ("healthy", 3, 0)]);
        assert_eq!(
            (report.is_drained(), simulator.now().as_nanos()),
            (false, 2_000_000_000)
        );
    }
    Ok(())
}

// X28
#[test]
fn close_without_a_limit_waits_for_a_long_backoff() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = GroupConfig::earliest()
            .order(order)
            .retry(RetryPolicy::fixed(2, secs(3600)));
        topic
            .group("g", config)?
            .subscribe("m", FlakyHandler::new(1).handler())?;
        topic.publish(0)?;
        assert!(
            simulator
                .broker()
                .close_timeout(Duration::MAX)
                .report()
                .is_drained()
        );
        Ok(())
    });
}

//
#[test]
fn consumer_reads_its_backlog_after_close() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let mut consumer = topic
            .group("g", GroupConfig::earliest().order(order))?
            .consumer("m")?;
        topic.publish_batch(&mut vec![0, 1])?;
        assert_eq!(simulator.broker().close().report().unacked(), 2);
        assert_eq!(consume(&mut consumer), [0, 1]);
        assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Closed);
        Ok(())
    });
}

// B-E2
#[test]
fn dead_letter_hook_of_a_consumer_publishes_during_close() -> TestResult {
    let broker = threaded_broker();
    let orders = broker.create_topic("orders", TopicConfig::<u64>::new())?;
    let failed = broker.create_topic("failed", TopicConfig::<u64>::new())?;
    let hook_topic = failed.clone();
    let config = GroupConfig::earliest().on_dead_letter(move |dead_letter| {
        hook_topic.publish(dead_letter.position().offset).unwrap();
    });
    let mut consumer = orders.group("g", config)?.consumer("m")?;
    orders.publish(7)?;
    std::thread::scope(|scope| {
        scope.spawn(|| broker.close());
        wait_until(|| broker.state() == BrokerState::Draining);
        assert!(matches!(
            failed.publish(1),
            Err(PublishError {
                kind: Closed { .. },
                ..
            })
        ));
        consumer
            .recv(1)
            .unwrap()
            .nack(ringlog::Failure::reject("bad"))
            .unwrap();
    });
    assert_eq!(failed.stats().partitions[0].end, 1);
    Ok(())
}

#[test]
fn drain_or_close_in_a_dead_letter_hook_does_not_wait_for_its_record() {
    let calls: [fn(&Broker) -> bool; 2] = [
        |broker| broker.drain(secs(60)).is_ok(),
        |broker| broker.close().report().is_drained(),
    ];

    for call in calls {
        each_driver_and_order(|f| {
            let topic = f.topic(TopicConfig::new());
            let owner = HandleOwner::new(f.simulator.broker());
            let broker = owner.getter();
            let (sender, results) = mpsc::channel();
            let hook = move |_| sender.send(call(&broker())).unwrap();
            let group = f.group(&topic, "g", GroupConfig::earliest().on_dead_letter(hook))?;
            f.join_with(&group, "m", |_| Err(ringlog::Failure::reject("malformed")));

            topic.publish(0)?;
            f.run();

            assert_eq!(
                (results.try_recv(), f.simulator.now().as_nanos()),
                (Ok(false), 0)
            );
            assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 1);
            Ok(())
        });
    }
}

#[test]
fn close_in_a_dead_letter_hook_does_not_wait_for_a_close_that_waits_for_the_hook() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(Duration::MAX));
        let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
        let owner = HandleOwner::new(&broker);
        let own = owner.getter();
        let config = GroupConfig::earliest().on_dead_letter(move |_| _ = own().close());
        let mut consumer = topic.group("g", config)?.consumer("m")?;
        topic.publish(0)?;

        let own = broker.clone();
        let first_close = std::thread::spawn(move || own.close().into_report());
        wait_until(|| broker.state() == BrokerState::Draining);
        consumer
            .recv(1)?
            .nack(ringlog::Failure::reject("malformed"))?;

        assert!(first_close.join().unwrap().is_drained());
        Ok(())
    });
}

// R4
#[test]
fn close_report_names_every_loss() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().retention(RetentionPolicy::Recent);
    let topic = simulator.broker().create_topic("t", config.capacity(2))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    let group = topic.group("g", GroupConfig::earliest().dead_letter_capacity(0))?;
    group
        .consumer("m")?
        .recv(1)?
        .nack(ringlog::Failure::reject("bad"))?;
    assert_eq!(
        simulator.broker().close().report().to_string(),
        "closed with 1 unacknowledged record\n\
         t/g: 0 acked, 1 dead-lettered, 1 evicted from the dead-letter queue, 1 unacked\n\
         t: 1 dropped from the log unacknowledged"
    );
    Ok(())
}

//
#[test]
fn consumer_keeps_its_backlog_when_another_leaves_after_close() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().partitions(3))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let [mut first, mut second, mut third] = ["a", "b", "c"].map(|m| group.consumer(m).unwrap());
    let partition = group.stats().members[1].partitions[0];
    topic.publish_to(partition, 7)?;
    assert_eq!(simulator.broker().close().report().unacked(), 1);

    // A rebalance must not move the backlog to a consumer that has already received `Closed`.
    assert_eq!(first.try_recv(1).unwrap_err(), RecvError::Closed);
    assert_eq!(third.try_recv(1).unwrap_err(), RecvError::Closed);
    drop(first);
    assert_eq!(consume(&mut second), [7]);
    Ok(())
}

//
#[test]
fn finished_partition_does_not_stop_its_member_during_close() -> TestResult {
    struct PublishOnWake(Topic<u64>);

    impl Wake for PublishOnWake {
        fn wake(self: Arc<Self>) {
            let _ = self.0.publish_to(1, 7);
        }
    }

    let simulator = Simulator::new(0);
    let broker = simulator.broker();

    // A close seals the topics in name order.
    let source = broker.create_topic("first", TopicConfig::<u64>::new())?;
    let sink = broker.create_topic("second", TopicConfig::new().partitions(2))?;
    let retry = RetryPolicy::fixed(2, millis(1));
    let group = sink.group("g", GroupConfig::earliest().retry(retry))?;
    group.subscribe_per_partition("m", |_| FlakyHandler::new(1).handler())?;

    // Sealing the source wakes the stage, which publishes after the first drain has ended.
    let stage = source.group("stage", GroupConfig::earliest())?;
    let waker = Waker::from(Arc::new(PublishOnWake(stage.output(&sink)?)));
    let mut consumer = stage.consumer("m")?;
    assert!(
        consumer
            .poll_ready(&mut Context::from_waker(&waker))
            .is_pending()
    );

    let report = broker.close().into_report();
    assert!(sink.stats().partitions[1].end > 0);
    assert!(report.is_drained(), "{report:?}");
    Ok(())
}

// X17
#[test]
fn drain_and_close_follow_a_record_that_handlers_pass_between_topics() -> TestResult {
    for (seed, close) in (0..8).zip([false, true].into_iter().cycle()) {
        let simulator = Simulator::new(seed);
        let broker = simulator.broker();
        let [a, b] =
            ["a", "b"].map(|name| broker.create_topic(name, TopicConfig::<u8>::new()).unwrap());
        for (from, to) in [(&a, b.clone()), (&b, a.clone())] {
            from.subscribe(move |hops| match *hops {
                0 => Ok(()),
                hops => Ok(to.publish(hops - 1).map(drop)?),
            })?;
        }
        a.publish(20)?;
        assert!(if close {
            broker.close().report().is_drained()
        } else {
            broker.drain(secs(1)).is_ok()
        });
        assert_eq!(
            [a, b].map(|topic| topic.stats().partitions[0].end),
            [11, 10]
        );
    }
    Ok(())
}

//
#[test]
fn drain_in_a_handler_does_not_wait_for_that_handler() -> TestResult {
    let simulator = Simulator::new(0);
    let (broker, (sender, results)) = (simulator.broker().clone(), mpsc::channel());
    let topic = broker.create_topic("t", TopicConfig::new())?;
    topic.subscribe(move |_| Ok(sender.send(broker.drain(secs(60)).is_ok())?))?;
    topic.publish(0)?;
    simulator.run_until_idle();
    assert_eq!(
        (results.try_recv(), simulator.now().as_nanos()),
        (Ok(false), 0)
    );
    Ok(())
}

// X28
#[test]
fn consumer_continues_after_the_drop_of_the_broker_has_given_up_on_it() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(millis(1)));
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        topic.publish_batch(&mut vec![0, 1])?;
        let receipt = consumer.recv(1)?.detach();
        drop((broker, topic));
        assert_eq!(consume(&mut consumer), [1]);

        // The record could still fail, and would then be delivered again.
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
        receipt.ack()?;
        assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Closed);
        Ok(())
    });
}

//
#[test]
fn members_that_join_during_a_close_or_a_deletion_are_refused_or_stopped() {
    with_watchdog(WATCHDOG, || {
        for round in 0..20 {
            let (broker, threads) = (threaded_broker(), JoinableThreads::default());
            let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
            let join = |name: u32| {
                let group = topic.group(&name.to_string(), GroupConfig::earliest())?;
                group.subscribe(threads.member("m"), |_| Ok(()))
            };
            std::thread::scope(|scope| {
                let joiner = scope.spawn(|| (0..50).find_map(|name| join(name).err()));
                wait_until(|| topic.group_names().len() > round / 2);
                match round % 2 {
                    0 => assert_eq!(broker.close().report().running_members, [""; 0]),
                    _ => broker.delete_topic("t").unwrap(),
                }
                assert!(matches!(joiner.join().unwrap(), None | Some(Error::Closed)));
            });
            threads.join();
        }
        Ok(())
    });
}

#[test]
fn close_that_times_out_reports_only_the_members_that_are_busy() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let stuck = BlockingHandler::new();
    let group = topic.group("stuck", GroupConfig::earliest())?;
    group.subscribe("m", stuck.handler())?;
    topic.publish(1_u64)?;
    assert!(stuck.wait_for(1, WATCHDOG));

    // This task is not polled, so it stands for a thread that has not been scheduled yet.
    let (executor, _tasks) = mpsc::channel();
    let group = topic.group("idle", GroupConfig::latest())?;
    group.subscribe(MemberConfig::new("m").executor(executor), |_| Ok(()))?;

    let report = broker.close_timeout(Duration::ZERO).into_report();
    stuck.release();
    assert_eq!(report.running_members, ["t/stuck/m"]);
    Ok(())
}

#[test]
fn close_that_times_out_reports_a_member_whose_filter_blocks() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let barrier = Arc::new(Barrier::new(2));
    let in_filter = barrier.clone();
    let config = GroupConfig::earliest().filter(move |_| {
        in_filter.wait();
        in_filter.wait();
        true
    });
    topic.group("g", config)?.subscribe("m", |_| Ok(()))?;
    topic.publish(1)?;
    barrier.wait();

    let report = broker.close_timeout(Duration::ZERO).into_report();
    barrier.wait();
    assert_eq!(report.running_members, ["t/g/m"]);
    Ok(())
}

#[test]
fn consumer_still_waits_for_its_retries_after_the_broker_is_dropped() -> TestResult {
    let clock = ManualClock::new();
    let config = BrokerConfig::new().close_idle_timeout(millis(1));
    let broker = Broker::with_config(config.clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    topic.publish_batch(&mut vec![0, 1])?;
    drop(broker);

    // No report would show these records if the consumer were closed now.
    consumer.recv(1)?.nack("busy")?;
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);

    clock.advance(secs(1));
    assert_eq!(consume(&mut consumer), [0, 1]);
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
    Ok(())
}

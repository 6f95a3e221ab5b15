//! Ending a topic with `finish`, or by dropping its producer.

use std::sync::{Arc, mpsc};
use std::thread;

use futures::{FutureExt, StreamExt};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow,
    PublishErrorKind, Record, RecvError, RetryPolicy, Topic, TopicConfig,
};

use crate::support::fixtures::with_watchdog;
use crate::support::local_backends::{BACKENDS, Backend, each_backend_and_driver};
use crate::support::{
    CAPACITIES, CloseResultExt, CountingWaker, Driver, Fixture, ORDERS, TestResult, WATCHDOG,
    consume, dead_letter_ids, each_order, millis, secs,
};

fn retrying() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::fixed(2, millis(3)))
}

fn fail_first_attempt(record: Record<'_, u64>) -> Result<(), Failure> {
    match record.attempt() {
        1 => Err("unavailable".into()),
        _ => Ok(()),
    }
}

fn fail_at_one(record: Record<'_, u64>) -> Result<(), Failure> {
    match *record {
        1 => Err("damaged".into()),
        _ => Ok(()),
    }
}

/// Publishes as many values to each partition as it has room for, but at most five. Returns their
/// total number.
fn fill(fixture: &Fixture, topic: &Topic<u64>) -> u64 {
    let count = 2 * fixture.capacity.min(5);
    for value in 0..count {
        topic.publish_to(value as u32 % 2, value).unwrap();
    }
    count
}

/// Checks that every member of `group` has ended.
#[track_caller]
fn assert_members_ended(fixture: &Fixture, group: &Group<u64>) {
    // A pull member stays until its owner drops it. `receives_return_closed...` covers it.
    if !matches!(fixture.driver, Driver::Pull | Driver::PullReceipts) {
        assert_eq!(group.stats().members, []);
    }
}

#[test]
fn members_get_their_backlog_with_retries_and_then_end() {
    each_backend_and_driver(&ORDERS, &CAPACITIES, |fixture, topic, _| {
        let group = fixture.group(topic, "g", retrying())?;
        for name in ["a", "b", "c"] {
            fixture.join_with(&group, name, fail_first_attempt);
        }

        let count = fill(fixture, topic);
        topic.finish();

        fixture.advance(2);
        assert_ne!(group.stats().members, [], "the retries are not due");

        fixture.advance(20);
        assert_eq!(group.stats().counters.acked, count);
        assert_members_ended(fixture, &group);
        fixture.close_now()?;
        Ok(())
    });
}

#[test]
fn idle_members_are_woken_by_the_end() {
    each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, _| {
        let group = fixture.group(topic, "g", retrying())?;
        for name in ["a", "b", "c"] {
            fixture.join(&group, name);
        }
        fixture.run();

        topic.finish();
        fixture.run();
        assert_members_ended(fixture, &group);
        Ok(())
    });
}

#[test]
fn groups_and_members_that_join_after_the_end_get_their_backlog() {
    each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, _| {
        let early = fixture.group(topic, "early", retrying())?;
        let count = fill(fixture, topic);
        topic.finish();
        fixture.run();

        let late = fixture.group(topic, "late", retrying())?;
        for group in [early, late] {
            fixture.join(&group, "a");
            fixture.join(&group, "b");
            fixture.advance(2);

            assert_eq!(group.stats().counters.acked, count);
            assert_members_ended(fixture, &group);
        }
        Ok(())
    });
}

#[test]
fn members_that_join_after_the_end_share_the_partitions() {
    each_backend_and_driver(&[DeliveryOrder::Partition], &[1000], |fixture, topic, _| {
        let group = fixture.group(topic, "g", retrying())?;
        fill(fixture, topic);
        topic.finish();

        let members = ["a", "b"].map(|name| fixture.join(&group, name));
        fixture.advance(2);

        assert_eq!(members.map(|member| member.values().len()), [5, 5]);
        Ok(())
    });
}

#[test]
fn no_partition_moves_to_a_consumer_that_has_been_closed() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().partitions(5);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", retrying())?;
    topic.publish_to(4, 7)?;
    topic.finish();

    // With a third member, the assignor would give partition 4 to the second.
    let mut first = group.consumer("a")?;
    let mut second = group.consumer("b")?;
    assert_eq!(second.try_recv(1).unwrap_err(), RecvError::Closed);
    let _third = group.consumer("c")?;

    assert_eq!(consume(&mut first), [7]);
    Ok(())
}

#[test]
fn member_that_restarts_after_another_has_reached_the_end_gets_its_partition_back() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().partitions(2);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", retrying())?;
    topic.publish_to(1, 7)?;
    topic.finish();

    let mut finished = group.consumer("a")?;
    let crashed = group.consumer("b")?;
    assert_eq!(finished.try_recv(1).unwrap_err(), RecvError::Closed);
    drop(crashed);

    assert_eq!(consume(&mut group.consumer("b")?), [7]);
    Ok(())
}

#[test]
fn member_with_a_task_for_each_partition_finishes_its_slowest_partition() {
    each_backend_and_driver(&[DeliveryOrder::Partition], &[1000], |fixture, topic, _| {
        let group = fixture.group(topic, "g", retrying())?;
        fixture.join_with(&group, "m", fail_first_attempt);

        // The other partition is finished at once.
        topic.publish_to(1, 0)?;
        topic.finish();

        fixture.advance(10);
        assert_eq!(group.stats().counters.acked, 1);
        assert_members_ended(fixture, &group);
        Ok(())
    });
}

#[test]
fn stage_waits_for_an_upstream_group_whose_member_starts_late() {
    each_backend_and_driver(&ORDERS, &[1, 1000], |fixture, topic, _| {
        let first = fixture.group(topic, "first", retrying())?;
        let second = fixture.group(topic, "second", retrying().after(["first"]).order_only())?;
        fixture.join(&second, "m");

        let count = fill(fixture, topic);
        topic.finish();
        fixture.advance(2);
        assert_eq!(second.stats().members.len(), 1);

        fixture.join_with(&first, "m", fail_first_attempt);
        fixture.advance(20);
        assert_eq!(second.stats().counters.acked, count);
        assert_members_ended(fixture, &second);
        Ok(())
    });
}

const OVERFLOWS: [Overflow; 3] = [
    Overflow::Block(4),
    Overflow::DropOldest(4),
    Overflow::DropNewest(4),
];

#[test]
fn member_is_woken_by_a_record_that_is_stored_after_the_end() {
    each_order(|order| {
        for overflow in OVERFLOWS {
            let simulator = Backend::Disk.simulator();
            let topic = simulator
                .broker()
                .create_topic("t", Backend::Disk.config())?;
            let config = GroupConfig::latest().order(order).overflow(overflow);
            let mut consumer = topic.consumer(config.ephemeral())?;
            topic.publish(7)?;
            topic.finish();

            let waker = Arc::<CountingWaker>::default();
            assert!(waker.poll(&mut consumer).is_pending());
            waker.take();

            simulator.advance(secs(1));
            assert!(waker.take(), "{overflow:?}");
            assert_eq!(consume(&mut consumer), [7]);
            assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
        }
        Ok(())
    });
}

#[test]
fn no_member_waits_for_a_halt_before_or_after_the_end() {
    for halts_first in [true, false] {
        each_backend_and_driver(
            &[DeliveryOrder::Partition],
            &[3, 1000],
            |fixture, topic, _| {
                let engine = topic.group("engine", GroupConfig::earliest().halt_on_failure())?;
                let stage = topic.group(
                    "stage",
                    GroupConfig::earliest().after(["engine"]).order_only(),
                )?;
                fixture.join_with(&engine, "m", fail_at_one);
                let downstream = fixture.join(&stage, "m");
                let count = fill(fixture, topic);

                if halts_first {
                    fixture.advance(2);
                    assert_eq!(engine.stats().members.len(), 1);
                }
                topic.finish();
                fixture.advance(2);

                // The halt is at the first record of partition 1, which has the odd values.
                assert_eq!(downstream.values(), Vec::from_iter((0..count).step_by(2)));
                assert_members_ended(fixture, &engine);
                assert_members_ended(fixture, &stage);
                assert_eq!(fixture.close_now().report().halts().count(), 1);
                Ok(())
            },
        );
    }
}

#[test]
fn receives_return_closed_once_the_backlog_is_settled() -> TestResult {
    for backend in BACKENDS {
        for order in ORDERS {
            let simulator = backend.simulator();
            let topic = simulator.broker().create_topic("t", backend.config())?;
            let mut consumer = topic.group("g", retrying().order(order))?.consumer("m")?;
            topic.publish(7)?;
            topic.finish();

            // A record in flight can still fail, and the consumer must be there for its retry.
            let receipt = consumer.recv(1)?.detach();
            assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
            receipt.nack("unavailable")?;

            consumer.recv(1)?.ack()?;
            assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
            assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Closed);
        }
    }
    Ok(())
}

/// The ways to consume a topic that has ended. Each returns the error that it reports, if any.
type Loop = fn(Consumer<u64>, Handler) -> Result<(), Error>;
type Handler = fn(Record<'_, u64>) -> Result<(), Failure>;

const LOOPS: [(&str, Loop); 4] = [
    ("for_each", |consumer, handler| consumer.for_each(handler)),
    ("run", |consumer, handler| {
        let run = consumer.run(2, move |record| async move { handler(record.as_record()) });
        run.now_or_never().expect("no call waits")
    }),
    ("stream", |consumer, handler| {
        let mut deliveries = consumer.into_stream();
        while let Some(delivery) = deliveries.next().now_or_never().expect("no record waits") {
            let delivery = delivery?;
            let result = handler(delivery.as_record());
            delivery.settle(result)?;
        }
        Ok(())
    }),
    ("recv", |mut consumer, handler| {
        while let Ok(batch) = consumer.recv(1) {
            for record in &batch {
                batch.settle(record.offset(), handler(record))?;
            }
        }
        Ok(())
    }),
];

/// Returns a simulator, and a finished topic with the values 0 to 2.
fn finished_topic() -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    topic.finish();

    Ok((simulator, topic))
}

#[test]
fn halt_of_an_ephemeral_group_reaches_its_loop_and_the_report() -> TestResult {
    for (name, run_loop) in LOOPS {
        let (simulator, topic) = finished_topic()?;
        let consumer = topic.consumer(GroupConfig::earliest().halt_on_failure())?;

        match run_loop(consumer, fail_at_one) {
            Err(Error::Halted(halt)) => assert_eq!(halt.error, "damaged"),
            // A receive has only `Closed` to return.
            result => assert!(name == "recv" && result.is_ok(), "{name}: {result:?}"),
        }

        let report = simulator.broker().close().into_report();
        assert_eq!(report.halts().count(), 1, "{name}");
    }
    Ok(())
}

#[test]
fn dead_letters_of_an_ephemeral_group_reach_the_report() -> TestResult {
    let reject: Handler = |_| Err(Failure::reject("invalid"));

    for (name, run_loop) in LOOPS {
        let (simulator, topic) = finished_topic()?;
        run_loop(topic.consumer(GroupConfig::earliest())?, reject)?;

        let report = simulator.broker().close().into_report();
        assert_eq!(report.groups[0].dead_letters, 3, "{name}");
    }

    let (simulator, topic) = finished_topic()?;
    let subscription = topic.subscribe_with_config(GroupConfig::earliest(), reject)?;
    simulator.run_until_idle();
    assert_eq!(subscription.stats().members, []);
    assert_eq!(
        simulator.broker().close().report().groups[0].dead_letters,
        3
    );
    Ok(())
}

#[test]
fn dead_letters_of_a_member_that_is_unsubscribed_after_the_end_reach_the_report() -> TestResult {
    let (simulator, topic) = finished_topic()?;
    let reject = |_: Record<'_, u64>| Err(Failure::reject("invalid"));
    let subscription = topic.subscribe_with_config(GroupConfig::earliest(), reject)?;

    // The call stops the member before that has seen the end itself.
    subscription.unsubscribe(secs(1))?;
    assert!(simulator.broker().close().is_err());
    Ok(())
}

#[test]
fn ephemeral_group_whose_member_leaves_before_its_end_is_deleted() -> TestResult {
    let (_simulator, topic) = finished_topic()?;

    drop(topic.consumer(GroupConfig::earliest())?);
    topic
        .subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?
        .stop();

    assert_eq!(topic.group_names(), [""; 0]);
    Ok(())
}

#[test]
fn ephemeral_group_leaves_once_it_has_settled_what_a_close_has_left() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let consumer = topic.consumer(GroupConfig::earliest())?;
    topic.publish(7)?;
    topic.finish();
    assert!(!broker.close_timeout(millis(5)).report().is_drained());

    consumer.for_each(|_| Err(Failure::reject("invalid")))?;

    assert_eq!(topic.group_names(), [""; 0]);
    Ok(())
}

#[test]
fn every_kind_of_publish_is_refused_and_returns_its_value() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let broker = simulator.broker();
        let topic = broker.create_topic("t", backend.config())?;
        let source = broker.create_topic("source", backend.config())?;
        let output = source.group("g", retrying())?.output(&topic)?;
        topic.finish();
        topic.finish();

        let errors = [
            topic.publish(7).unwrap_err(),
            topic.try_publish(7).unwrap_err(),
            topic.publish_async(7).now_or_never().unwrap().unwrap_err(),
            topic.publish_after(7, secs(1)).unwrap_err(),
            output.publish(7).unwrap_err(),
        ];
        for error in errors {
            assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
            assert!(error.to_string().contains("finished"), "{error}");
            assert_eq!(error.value, 7);
        }
        assert_eq!(topic.remaining_capacity(0)?, 0);
    }
    Ok(())
}

#[test]
fn waiting_publisher_is_refused_by_the_end() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().capacity(1);
    let topic = simulator.broker().create_topic("t", config)?;
    topic.group("idle", GroupConfig::earliest())?;
    topic.publish(0)?;

    let mut publish = std::pin::pin!(topic.publish_async(1));
    assert!(publish.as_mut().now_or_never().is_none());
    topic.finish();

    let error = publish.now_or_never().unwrap().unwrap_err();
    assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
    Ok(())
}

#[test]
fn refused_publish_fails_its_record_even_during_a_close() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let sink = broker.create_topic("sink", TopicConfig::<u64>::new())?;
    sink.finish();

    let group = source.group("forward", retrying())?;
    group.subscribe("m", move |record| Ok(sink.publish(*record).map(drop)?))?;
    source.publish_batch(&mut vec![0, 1])?;

    let report = broker.close().into_report();
    assert_eq!(report.groups[0].counters.dead_lettered, 2, "{report}");
    Ok(())
}

#[test]
fn dropping_a_topic_handle_ends_nothing() -> TestResult {
    let simulator = Simulator::new(1);
    drop(
        simulator
            .broker()
            .create_topic("t", TopicConfig::<u64>::new())?,
    );

    simulator.broker().topic::<u64>("t")?.publish(0)?;
    Ok(())
}

#[test]
fn delayed_records_are_reported_and_never_published() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let mut consumer = topic.group("g", retrying())?.consumer("m")?;
    topic.publish_after(7, secs(1))?;
    topic.finish();

    simulator.advance(secs(2));
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);

    let before = simulator.now();
    let report = simulator.broker().close().into_report();
    assert_eq!(report.delayed, [("t".to_owned(), 1)]);
    assert_eq!(simulator.now(), before, "the close has nothing to wait for");
    Ok(())
}

#[test]
fn members_settle_the_records_that_were_redriven_before_the_end() {
    each_backend_and_driver(&ORDERS, &[1, 1000], |fixture, topic, _| {
        let group = fixture.group(topic, "g", retrying())?;
        let rejecting = fixture.join_with(&group, "old", |_| Err(Failure::reject("invalid")));
        let count = fill(fixture, topic);
        fixture.advance(2);
        rejecting.leave();
        fixture.run();

        assert_eq!(group.redrive(dead_letter_ids(&group))?.refused, []);
        topic.finish();

        let members = ["a", "b"].map(|name| fixture.join_with(&group, name, fail_first_attempt));
        fixture.advance(20);

        let calls: usize = members.iter().map(|member| member.calls().len()).sum();
        assert_eq!(calls as u64, 2 * count);
        assert_eq!(group.stats().dead_letters, 0);
        assert_members_ended(fixture, &group);
        Ok(())
    });
}

#[test]
fn every_loop_gets_the_records_that_were_redriven_before_the_end() -> TestResult {
    for (name, run_loop) in LOOPS {
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", retrying())?;
        let mut consumer = group.consumer("m")?;
        for value in 0..3 {
            topic.publish(value)?;
            consumer.recv(1)?.nack(Failure::reject("invalid"))?;
        }

        assert_eq!(group.redrive(dead_letter_ids(&group))?.accepted, 3);
        topic.finish();

        run_loop(consumer, |_| Ok(()))?;
        assert_eq!(group.stats().dead_letters, 0, "{name}");
    }
    Ok(())
}

#[test]
fn redrive_after_the_end_is_refused_and_keeps_the_dead_letter() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let group = topic.group("g", retrying())?;
        topic.publish(7)?;
        group
            .consumer("m")?
            .recv(1)?
            .nack(Failure::reject("invalid"))?;
        topic.finish();

        let result = group.redrive(dead_letter_ids(&group));
        assert!(matches!(result, Err(Error::Closed)), "{result:?}");
        assert_eq!(group.stats().dead_letters, 1);
    }
    Ok(())
}

#[test]
fn durable_topic_accepts_records_again_after_a_restart() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let open = || {
        let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new())?;
        let topic = simulator
            .broker()
            .create_topic("t", Backend::Disk.config())?;
        let group = topic.group("g", retrying())?;

        Ok::<_, Error>((simulator, topic, group))
    };

    let (simulator, topic, _) = open()?;
    topic.publish(0)?;
    topic.publish_after(2, secs(10))?;
    topic.finish();
    simulator.advance(secs(20));
    simulator.broker().close()?;

    let (simulator, topic, group) = open()?;
    topic.publish(1)?;
    simulator.advance(secs(20));
    assert_eq!(consume(&mut group.consumer("m")?), [0, 1, 2]);
    Ok(())
}

#[test]
fn push_member_that_ends_drops_its_producer_and_so_ends_the_next_topic() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let broker = simulator.broker();
        let config = || backend.config().capacity(4);
        let (orders, mut feed) = broker.create_single_producer("orders", config())?;
        let (fills, mut output) = broker.create_single_producer("fills", config())?;

        let engine = orders.group("engine", retrying())?;
        engine.subscribe("m", move |order| Ok(output.publish(*order).map(drop)?))?;
        let sink = fills.group("sink", retrying())?.consumer("m")?;

        feed.publish_batch(&mut vec![1, 2, 3])?;
        drop(feed);

        let mut received = Vec::new();
        sink.for_each(|fill| {
            received.push(*fill);
            Ok(())
        })?;
        assert_eq!(received, [1, 2, 3]);
        broker.close()?;
    }
    Ok(())
}

#[test]
fn pipeline_on_threads_ends_by_cascade() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::new();
        let config = || {
            TopicConfig::<u64>::new()
                .capacity(64)
                .block_when_full(WATCHDOG)
        };
        let halting = || GroupConfig::earliest().halt_on_failure();
        let (orders, mut feed) = broker.create_single_producer("orders", config())?;
        let (fills, mut output) = broker.create_single_producer("fills", config())?;

        let engine = orders.group("engine", halting())?.consumer("m")?;
        let engine = thread::spawn(move || {
            let mut book = 0;
            let result = engine.for_each(|order| {
                book += *order;
                output.publish(*order)?;
                Ok(())
            });
            result.map(|()| book)
        });

        // The channel ends when the member drops its handler.
        let (sender, received) = mpsc::channel();
        let sink = fills.group("sink", halting())?;
        sink.subscribe("m", move |fill| Ok(sender.send(*fill)?))?;

        for order in 0..20_000 {
            feed.publish(order)?;
        }
        drop(feed);

        assert_eq!(engine.join().unwrap()?, (0..20_000).sum::<u64>());
        assert!(received.iter().eq(0..20_000));
        broker.close_timeout(WATCHDOG)?;
        Ok(())
    });
}

//! Running a handler on the thread of a consumer.

use std::assert_matches;
use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::thread;

use futures::{FutureExt, StreamExt};
use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::stats::PartitionStatus;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, CancellationToken, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig,
    Position, PublishErrorKind, RetryPolicy, Topic, TopicConfig,
};

use crate::support::fixtures::with_watchdog;
use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{
    CAPACITIES, CloseResultExt, ORDERS, TestResult, WATCHDOG, at, consume, invalid_field, millis,
    secs, wait_until,
};

fn halting() -> GroupConfig<u64> {
    GroupConfig::earliest().halt_on_failure()
}

/// Returns a simulator, and a topic that has `values` in partition 0.
fn topic_with(
    config: TopicConfig<u64>,
    values: impl IntoIterator<Item = u64>,
) -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", config)?;

    for value in values {
        topic.publish_to(0, value)?;
    }
    Ok((simulator, topic))
}

#[test]
fn handles_every_record_with_retries_until_the_end() -> TestResult {
    for backend in BACKENDS {
        for order in ORDERS {
            for capacity in CAPACITIES {
                println!("{backend:?} in {order:?} order with capacity {capacity}");

                let simulator = backend.simulator();
                let config = backend.config().capacity(capacity as usize).partitions(2);
                let topic = simulator.broker().create_topic("t", config)?;

                let retry = RetryPolicy::fixed(2, millis(1));
                let group = topic.group("g", GroupConfig::earliest().order(order).retry(retry))?;

                // The delay queue publishes while the consumer is blocked.
                for value in 0..20 {
                    topic.publish_after(value, millis(value))?;
                }

                let mut handled = Vec::new();
                group.consumer("m")?.for_each(|record| {
                    if topic.stats().delayed == 0 {
                        topic.finish();
                    }

                    match (*record, record.attempt()) {
                        (3, 1) => Err("unavailable".into()),
                        (5, _) => Err(Failure::reject("invalid")),
                        (7, 1) => panic!("the handler has a bug"),
                        (value, _) => {
                            handled.push(value);
                            Ok(())
                        }
                    }
                })?;

                handled.sort_unstable();
                assert_eq!(handled, Vec::from_iter((0..20).filter(|&value| value != 5)));

                let stats = group.stats();
                assert_eq!((stats.counters.retried, stats.dead_letters), (2, 1));
                assert_eq!(stats.members, []);
            }
        }
    }
    Ok(())
}

#[test]
fn finishes_its_backlog_and_can_publish_during_a_close() -> TestResult {
    for backend in BACKENDS {
        for order in ORDERS {
            let simulator = backend.simulator();
            let broker = simulator.broker();
            let source = broker.create_topic("source", backend.config())?;
            let sink = broker.create_topic("sink", backend.config())?;
            let sunk = sink.subscribe_with_config(GroupConfig::latest().ephemeral(), |_| Ok(()))?;

            let group = source.group("g", GroupConfig::earliest().order(order))?;
            let consumer = group.consumer("m")?;
            source.publish_batch(&mut (0..10).collect())?;

            let mut close = pin!(broker.close_timeout_async(secs(60)));
            assert!(close.as_mut().now_or_never().is_none());

            // The consumer ends only once the close has sealed the topic, which needs a thread.
            let token = CancellationToken::new();
            consumer
                .with_cancellation(token.clone())
                .for_each(|record| {
                    sink.publish(*record)?;
                    if *record == 9 {
                        token.cancel();
                    }
                    Ok(())
                })?;

            while close.as_mut().now_or_never().is_none() {
                simulator.advance(millis(1));
            }
            assert_eq!(sunk.stats().counters.acked, 10);
        }
    }
    Ok(())
}

#[test]
fn returns_when_a_close_has_drained_it() {
    with_watchdog(WATCHDOG, || {
        for order in ORDERS {
            let broker = Broker::new();
            let topic = broker.create_topic("t", Backend::Memory.config())?;
            let group = topic.group("g", GroupConfig::earliest().order(order))?;

            let consumer = group.consumer("m")?;
            let worker = thread::spawn(move || consumer.for_each(|_| Ok(())));
            topic.publish_batch(&mut (0..1000).collect())?;

            broker.close_timeout(WATCHDOG)?;
            worker.join().unwrap()?;
            assert_eq!(group.stats().counters.acked, 1000);
        }
        Ok(())
    });
}

#[test]
fn reports_the_records_that_a_close_or_a_deletion_has_left() -> TestResult {
    let (simulator, topic) = topic_with(TopicConfig::new(), 0..3)?;
    let deleted = topic.group("deleted", GroupConfig::earliest())?;
    let paused = topic.group("paused", GroupConfig::earliest())?;
    let consumers = [deleted.consumer("m")?, paused.consumer("m")?];

    deleted.delete()?;
    paused.pause();
    assert_eq!(simulator.broker().close().report().unacked(), 3);

    for consumer in consumers {
        let result = consumer.for_each(|_| Ok(()));
        assert!(
            matches!(result, Err(Error::Incomplete { unacked: 3, .. })),
            "{result:?}"
        );
    }
    Ok(())
}

/// Runs a consumer that has no record to handle, and does not have to wait for its end.
type RunToEnd = fn(Consumer<u64>) -> Result<(), Error>;

/// `for_each`, and the drivers that have the same result after a close.
const DRIVERS: [RunToEnd; 3] = [
    |consumer| consumer.for_each(|_| Ok(())),
    |consumer| consumer.run(1, async |_| Ok(())).now_or_never().unwrap(),
    |consumer| {
        let mut deliveries = consumer.into_stream();
        let last = deliveries.next().now_or_never().unwrap();
        assert!(last.transpose()?.is_none());
        Ok(())
    },
];

/// Calls `test` for each order and driver, with a durable topic whose only record waits for a retry.
/// It closes the broker, and the driver must then report that record as incomplete.
fn check_close_during_retry(
    config: GroupConfig<u64>,
    test: impl Fn(&Broker, &Topic<u64>, &Group<u64>) -> TestResult,
) -> TestResult {
    for order in ORDERS {
        for (index, run_to_end) in DRIVERS.into_iter().enumerate() {
            let simulator = Backend::Disk.simulator();
            let topic = simulator
                .broker()
                .create_topic("t", Backend::Disk.config())?;
            let retry = RetryPolicy::fixed(2, secs(3600));
            let group = topic.group("g", config.clone().order(order).retry(retry))?;

            let mut consumer = group.consumer("m")?;
            topic.publish(0)?;
            consumer.recv(1)?.nack("unavailable")?;
            test(simulator.broker(), &topic, &group)?;

            assert_matches!(
                run_to_end(consumer),
                Err(Error::Incomplete { unacked: 1, .. }),
                "driver {index} in {order:?} order"
            );
        }
    }
    Ok(())
}

#[test]
fn stored_backlog_is_an_error_after_a_close() -> TestResult {
    check_close_during_retry(GroupConfig::earliest(), |broker, _, _| {
        broker.close()?;
        Ok(())
    })
}

#[test]
fn stored_backlog_of_an_ended_topic_is_an_error() -> TestResult {
    check_close_during_retry(GroupConfig::earliest(), |broker, topic, _| {
        topic.finish();
        let _ = broker.close();
        Ok(())
    })
}

#[test]
fn stored_backlog_of_a_deleted_group_is_an_error() -> TestResult {
    check_close_during_retry(GroupConfig::earliest(), |broker, _, group| {
        group.delete()?;
        let _ = broker.close();
        Ok(())
    })
}

#[test]
fn backlog_of_an_unstored_group_of_a_durable_topic_is_an_error() -> TestResult {
    let config = GroupConfig::earliest().ephemeral();

    check_close_during_retry(config, |broker, _, _| {
        let _ = broker.close();
        Ok(())
    })
}

#[test]
fn cancellation_stops_it_before_the_next_record() -> TestResult {
    for order in ORDERS {
        let (_simulator, topic) = topic_with(Backend::Memory.config(), 0..10)?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let token = CancellationToken::new();
        let consumer = group.consumer("m")?.with_cancellation(token.clone());

        consumer.for_each(|record| {
            if *record == 2 {
                token.cancel();
            }
            Ok(())
        })?;

        let stats = group.stats();
        assert_eq!((stats.counters.acked, stats.counters.retried), (3, 0));
        assert_eq!(stats.queued, 7);
    }
    Ok(())
}

#[test]
fn continues_where_earlier_receives_have_stopped() -> TestResult {
    let (_simulator, topic) = topic_with(TopicConfig::new(), 0..10)?;
    let mut consumer = topic.group("g", halting())?.consumer("m")?;
    consumer.recv(2)?.ack()?;
    consumer.recv(2)?.ack()?;
    topic.finish();

    // The handler is neither `Send` nor `'static`.
    let sum = Rc::new(Cell::new(0));
    consumer.for_each(|record| {
        sum.set(sum.get() + *record);
        Ok(())
    })?;
    assert_eq!(sum.get(), (4..10).sum::<u64>());
    Ok(())
}

#[test]
fn halt_returns_at_once_and_a_new_consumer_continues_after_a_repair() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let group = topic.group("g", halting())?;
        topic.publish_batch(&mut (0..5).collect())?;

        let mut book = Vec::new();
        let mut apply = |record: ringlog::Record<'_, u64>| {
            if *record == 2 {
                return Err("damaged".into());
            }
            book.push(*record);
            Ok(())
        };

        let Err(Error::Halted(halt)) = group.consumer("m")?.for_each(&mut apply) else {
            panic!("the group has halted");
        };
        assert_eq!((halt.position, &*halt.error), (at(0, 2), "damaged"));

        group.dead_letter_now(halt.position)?;
        topic.finish();
        group.consumer("m")?.for_each(&mut apply)?;
        assert_eq!(book, [0, 1, 3, 4]);
    }
    Ok(())
}

#[test]
fn halt_of_one_partition_leaves_the_others_running() -> TestResult {
    let (_simulator, topic) = topic_with(TopicConfig::new().partitions(2), [1])?;
    let group = topic.group("g", halting())?;

    // These arrive after partition 0 has halted. Only odd values fail.
    let feed = topic.group("feed", GroupConfig::earliest())?;
    let output = topic.clone();
    let subscription = feed.subscribe("m", move |record| {
        match *record {
            1 => output.publish_to(1, 2)?,
            2 => output.publish_to(1, 3)?,
            _ => return Ok(()),
        };
        Ok(())
    })?;

    let mut calls = Vec::new();
    let result = group.consumer("m")?.for_each(|record| {
        calls.push(*record);
        if *record % 2 == 1 {
            return Err("damaged".into());
        }
        Ok(())
    });
    subscription.stop();

    assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
    assert_eq!(calls, [1, 2, 3]);
    Ok(())
}

#[test]
fn member_with_fixed_partitions_returns_when_those_have_halted() -> TestResult {
    let (_simulator, topic) = topic_with(TopicConfig::new().partitions(2), [0])?;
    let member = MemberConfig::new("m").partitions([0]);
    let consumer = topic.group("g", halting())?.consumer(member)?;

    let result = consumer.for_each(|_| Err("damaged".into()));
    assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
    Ok(())
}

#[test]
fn halted_ephemeral_group_stays_so_that_the_feed_fails() -> TestResult {
    let (simulator, topic) = topic_with(TopicConfig::new().capacity(2), 0..2)?;
    let result = topic
        .consumer(halting())?
        .for_each(|_| Err("damaged".into()));
    assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");

    let error = topic.publish(2).unwrap_err();
    let PublishErrorKind::Full { reason, .. } = error.kind else {
        panic!("{error}");
    };
    assert_eq!(reason, Some(PartitionStatus::Halted));
    assert_eq!(simulator.now().as_nanos(), 0, "the publish has not waited");
    Ok(())
}

#[test]
fn halt_of_an_engine_on_a_thread_returns_its_book_and_fails_the_feed() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::new();
        let config = TopicConfig::<u64>::new()
            .capacity(8)
            .block_when_full(2 * WATCHDOG);
        let (orders, mut feed) = broker.create_single_producer("orders", config)?;

        let consumer = orders.group("engine", halting())?.consumer("m")?;
        let engine = thread::spawn(move || {
            let mut book = Vec::new();
            let result = consumer.for_each(|order| {
                if *order == 100 {
                    return Err("damaged".into());
                }
                book.push(*order);
                Ok(())
            });
            (result, book)
        });

        let error = (0..).find_map(|order| feed.publish(order).err()).unwrap();
        assert_eq!(error.value, 108);
        assert!(error.to_string().contains("halted"), "{error}");

        // The feed still has its producer, so only the halt can have ended the engine.
        let (result, book) = engine.join().unwrap();
        assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
        assert!(book.into_iter().eq(0..100));
        Ok(())
    });
}

/// Adds a group `journal`, whose handler halts it at the value `bad`.
fn journal_that_fails_at(topic: &Topic<u64>, bad: u64) -> Result<Group<u64>, Error> {
    let journal = topic.group("journal", halting())?;

    journal.subscribe("m", move |record| {
        if *record == bad {
            return Err("the disk is full".into());
        }
        Ok(())
    })?;
    Ok(journal)
}

/// Returns the values that `for_each` handles, and the position of the journal's halt that ends it.
#[track_caller]
fn run_to_journal_halt(consumer: Consumer<u64>) -> (Vec<u64>, Position) {
    let mut handled = Vec::new();
    let result = consumer.for_each(|record| {
        handled.push(*record);
        Ok(())
    });

    let Err(Error::Halted(halt)) = result else {
        panic!("expected a halt, found {result:?}");
    };
    assert_eq!(
        (&*halt.group, &*halt.error),
        ("journal", "the disk is full")
    );
    (handled, halt.position)
}

#[test]
fn upstream_halt_at_any_depth_ends_it_while_the_feed_is_idle() -> TestResult {
    for backend in BACKENDS {
        for order in ORDERS {
            for capacity in CAPACITIES {
                for depth in 1..=3 {
                    println!("{backend:?}, {order:?} order, capacity {capacity}, depth {depth}");
                    check_upstream_halt(backend, order, capacity, depth)?;
                }
            }
        }
    }
    Ok(())
}

fn check_upstream_halt(
    backend: Backend,
    order: DeliveryOrder,
    capacity: u64,
    depth: u32,
) -> TestResult {
    let simulator = backend.simulator();
    let config = backend.config().capacity(capacity as usize);
    let topic = simulator.broker().create_topic("t", config)?;

    let bad = capacity.min(5) - 1;
    journal_that_fails_at(&topic, bad)?;
    topic
        .group("pricer", halting())?
        .subscribe("m", |_| Ok(()))?;

    // The stages in between pass the halt on, although they cannot halt themselves.
    let mut previous = String::from("journal");
    for level in 1..depth {
        let name = format!("stage{level}");
        let stage = topic.group(
            &name,
            GroupConfig::earliest().after([&*previous]).order_only(),
        )?;
        stage.subscribe("m", |_| Ok(()))?;
        previous = name;
    }

    let config = GroupConfig::earliest()
        .after(["pricer", &*previous])
        .order_only();
    let consumer = topic.group("engine", config.order(order))?.consumer("m")?;
    topic.publish_batch(&mut (0..=bad).collect())?;

    // The simulator runs the other groups only when the consumer is waiting.
    let expected = (Vec::from_iter(0..bad), at(0, bad));
    assert_eq!(run_to_journal_halt(consumer), expected);
    Ok(())
}

#[test]
fn upstream_halt_ends_it_only_when_all_partitions_have_one() -> TestResult {
    // A consumer with many partitions does not visit the idle ones.
    for partitions in [2, 100] {
        let (_simulator, topic) = topic_with(
            TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .partitions(partitions),
            [0],
        )?;
        journal_that_fails_at(&topic, 0)?;
        let engine = topic.group("engine", halting().after(["journal"]).order_only())?;

        let fixed = engine.consumer(MemberConfig::new("fixed").partitions([0]))?;
        assert_eq!(run_to_journal_halt(fixed), (vec![], at(0, 0)));

        // Each record halts its partition behind it, and makes one more record for the next.
        topic.publish_to(1, 1)?;
        let mut last = 0;
        let result = engine.consumer("m")?.for_each(|record| {
            last = *record as u32;
            topic.publish_to(last, 0)?;
            if last + 1 < partitions {
                topic.publish_to(last + 1, *record + 1)?;
            }
            Ok(())
        });

        assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
        assert_eq!(last, partitions - 1);
    }
    Ok(())
}

#[test]
fn upstream_halt_lets_it_finish_earlier_retries() -> TestResult {
    for order in ORDERS {
        let (_simulator, topic) = topic_with(
            Backend::Memory.config().retention(RetentionPolicy::Recent),
            0..3,
        )?;
        journal_that_fails_at(&topic, 2)?;

        let config = GroupConfig::earliest()
            .after(["journal"])
            .order_only()
            .order(order);
        let engine = topic.group("engine", config.retry(RetryPolicy::fixed(2, secs(1))))?;
        let mut consumer = engine.consumer("m")?;
        consumer.recv(1)?.nack("unavailable")?;

        let (mut handled, _) = run_to_journal_halt(consumer);
        handled.sort_unstable();
        assert_eq!(handled, [0, 1]);
    }
    Ok(())
}

#[test]
fn upstream_halt_can_be_repaired_for_a_new_consumer() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let journal = journal_that_fails_at(&topic, 9)?;
        let engine = topic.group("engine", halting().after(["journal"]).order_only())?;
        topic.publish_batch(&mut vec![0, 9, 2, 9])?;

        assert_eq!(
            run_to_journal_halt(engine.consumer("m")?),
            (vec![0], at(0, 1))
        );
        assert_eq!(
            run_to_journal_halt(engine.consumer("m")?),
            (vec![], at(0, 1))
        );

        journal.dead_letter_now(at(0, 1))?;
        assert_eq!(
            run_to_journal_halt(engine.consumer("m")?),
            (vec![2], at(0, 3))
        );

        journal.dead_letter_now(at(0, 3))?;
        topic.finish();
        engine.consumer("m")?.for_each(|_| Ok(()))?;
    }
    Ok(())
}

#[test]
fn upstream_halt_ends_every_call_in_a_group() {
    with_watchdog(WATCHDOG, || {
        for order in ORDERS {
            let broker = Broker::new();
            let topic = broker.create_topic("t", Backend::Memory.config().partitions(2))?;
            journal_that_fails_at(&topic, 0)?;

            // In partition order, two of the members have no partition.
            let config = GroupConfig::earliest()
                .after(["journal"])
                .order_only()
                .order(order);
            let engine = topic.group("engine", config)?;
            let workers = ["a", "b", "c", "d"].map(|name| {
                let consumer = engine.consumer(name).unwrap();
                thread::spawn(move || run_to_journal_halt(consumer))
            });

            topic.publish_batch(&mut (1..=100).collect())?;
            wait_until(|| engine.stats().counters.acked == 100);
            topic.publish_to(0, 0)?;
            topic.publish_to(1, 0)?;

            let handled = workers.map(|worker| worker.join().unwrap().0);
            assert_eq!(handled.concat().len(), 100);
            assert_eq!(broker.close().report().halts().count(), 2);
        }
        Ok(())
    });
}

#[test]
fn run_and_streams_end_at_an_upstream_halt_and_new_ones_go_on_after_a_repair() -> TestResult {
    let (simulator, topic) =
        topic_with(TopicConfig::new().retention(RetentionPolicy::Recent), 0..2)?;
    let journal = journal_that_fails_at(&topic, 0)?;
    let stage = || topic.consumer(halting().after(["journal"]).order_only());
    let run = stage()?.run(1, async |_| Ok(()));
    let mut stream = stage()?.into_stream();

    simulator.run_until_idle();
    assert_matches!(run.now_or_never(), Some(Err(Error::Halted(_))));
    assert_matches!(
        stream.next().now_or_never(),
        Some(Some(Err(Error::Halted(_))))
    );

    journal.dead_letter_now(at(0, 0))?;
    assert_matches!(stream.next().now_or_never(), Some(None));

    let run = stage()?.run(1, async |_| Ok(()));
    let mut stream = stage()?.into_stream();
    topic.finish();
    simulator.run_until_idle();

    let delivery = stream.next().now_or_never().flatten().unwrap()?;
    assert_eq!(*delivery.value(), 1);
    delivery.ack()?;
    futures::executor::block_on(run)?;
    Ok(())
}

/// Returns a simulator, and a topic of `backend` whose `values` can all be delivered.
fn backlog_on(backend: Backend, values: Range<u64>) -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = backend.simulator();
    let topic = simulator
        .broker()
        .create_topic("t", backend.config().retention(RetentionPolicy::Recent))?;

    topic.publish_batch(&mut values.collect())?;
    simulator.run_until_idle();
    Ok((simulator, topic))
}

#[test]
fn batch_handler_gets_at_most_max_records_until_the_end() -> TestResult {
    for backend in BACKENDS {
        for order in ORDERS {
            let (_simulator, topic) = backlog_on(backend, 0..10)?;
            let group = topic.group("g", GroupConfig::earliest().order(order))?;
            topic.finish();

            let mut batches = Vec::new();
            group.consumer("m")?.for_each_batch(4, |batch| {
                batches.push(batch.offsets());
                Ok(())
            })?;

            assert_eq!(batches, [0..4, 4..8, 8..10]);
            assert_eq!(group.lag()?, 0);
        }
    }
    Ok(())
}

#[test]
fn batch_handler_returns_its_own_halt_while_the_feed_is_idle() -> TestResult {
    for backend in BACKENDS {
        for panics in [false, true] {
            let (_simulator, topic) = backlog_on(backend, 0..10)?;
            let writer = topic.group("writer", GroupConfig::stage())?;

            let result = writer.consumer("m")?.for_each_batch(4, |batch| {
                if batch.offsets().start == 0 {
                    return Ok(());
                }

                batch.settle(4, Ok(()))?;
                assert!(!panics, "the disk is full");
                Err("the disk is full".into())
            });

            let Err(Error::Halted(halt)) = result else {
                panic!("expected a halt, found {result:?}");
            };
            assert_eq!(halt.position, at(0, 5));
            assert!(halt.error.contains("the disk is full"), "{halt}");
        }
    }
    Ok(())
}

#[test]
fn batch_handler_returns_an_upstream_halt_while_the_feed_is_idle() -> TestResult {
    for backend in BACKENDS {
        let (_simulator, topic) = backlog_on(backend, 0..10)?;
        journal_that_fails_at(&topic, 6)?;
        let writer = topic.group(
            "writer",
            GroupConfig::stage().after(["journal"]).order_only(),
        )?;

        let mut written = Vec::new();
        let result = writer.consumer("m")?.for_each_batch(4, |batch| {
            written.extend(batch.iter().map(|record| *record));
            Ok(())
        });

        let Err(Error::Halted(halt)) = result else {
            panic!("expected a halt, found {result:?}");
        };
        assert_eq!((&*halt.group, halt.position), ("journal", at(0, 6)));
        assert_eq!(written, Vec::from_iter(0..6));
    }
    Ok(())
}

#[test]
fn cancellation_ends_a_batch_handler_between_two_batches() -> TestResult {
    for backend in BACKENDS {
        let (_simulator, topic) = backlog_on(backend, 0..10)?;
        let group = topic.group("g", GroupConfig::stage())?;
        let token = CancellationToken::new();
        let consumer = group.consumer("m")?.with_cancellation(token.clone());

        consumer.for_each_batch(4, |_| {
            token.cancel();
            Ok(())
        })?;

        assert_eq!(group.stats().counters.acked, 4);
    }
    Ok(())
}

#[test]
fn batch_size_of_zero_is_rejected() -> TestResult {
    let (_simulator, topic) = backlog_on(Backend::Memory, 0..1)?;
    let group = topic.group("g", GroupConfig::stage())?;

    let result = group.consumer("m")?.for_each_batch(0, |_| Ok(()));
    assert_eq!(invalid_field(result), "max");
    assert_eq!(group.lag()?, 1);
    Ok(())
}

#[test]
fn batch_that_is_published_after_a_cancellation_is_not_handled() -> TestResult {
    let (simulator, topic) = topic_with(TopicConfig::new(), [])?;
    let group = topic.group("g", GroupConfig::stage())?;
    let token = CancellationToken::new();
    let consumer = group.consumer("m")?.with_cancellation(token.clone());

    // The simulator runs this handler only when the consumer is waiting for records.
    let trigger = simulator
        .broker()
        .create_topic("trigger", TopicConfig::new())?;
    trigger.subscribe(move |value| {
        token.cancel();
        topic.publish(*value)?;
        Ok(())
    })?;
    trigger.publish(7)?;

    consumer.for_each_batch(4, |_| panic!("the consumer is cancelled"))?;
    assert_eq!(consume(&mut group.consumer("successor")?), [7]);
    Ok(())
}

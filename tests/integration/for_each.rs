//! Running a handler on the thread of a consumer.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::thread;

use futures::FutureExt;
use ringlog::config::MemberConfig;
use ringlog::stats::PartitionStatus;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, CancellationToken, Error, Failure, GroupConfig, PublishErrorKind, RetryPolicy, Topic,
    TopicConfig,
};

use crate::fixtures::with_watchdog;
use crate::local_backends::{BACKENDS, Backend};
use crate::support::{CAPACITIES, ORDERS, TestResult, WATCHDOG, at, millis, secs};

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
            let sunk = sink.subscribe(|_| Ok(()))?;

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

            broker.close_timeout(WATCHDOG).into_result()?;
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
    assert_eq!(simulator.broker().close().unacked(), 3);

    for consumer in consumers {
        let result = consumer.for_each(|_| Ok(()));
        assert!(
            matches!(result, Err(Error::Incomplete { unacked: 3 })),
            "{result:?}"
        );
    }
    Ok(())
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
        let config = TopicConfig::<u64>::new().capacity(8).block(2 * WATCHDOG);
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

//! The mailbox preset on real threads: one queue and one worker for each subscription.

use std::collections::HashSet;
use std::sync::{Barrier, mpsc};
use std::thread;

use ringlog::Overflow::{self, Block, DropNewest, DropOldest};
use ringlog::PublishErrorKind::{Closed, Full};
use ringlog::config::presets::mailbox;
use ringlog::testing::{BlockingHandler, FlakyHandler, RecordingHandler, Simulator};
use ringlog::{Broker, Error, Failure, GroupConfig, PublishError, Record, RetryPolicy};
use ringlog::{Subscription, Topic};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

/// Runs `test` with a new broker and its topic `orders`. The preset never times out by itself.
fn with_orders(test: impl FnOnce(&Broker, &Topic<u64>) -> TestResult + Send + 'static) {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::with_config(mailbox::broker());
        test(&broker, &broker.topic("orders")?)
    });
}

fn config(overflow: Overflow) -> GroupConfig<u64> {
    mailbox::group(overflow).retry(RetryPolicy::immediate(3))
}

fn subscribe(
    topic: &Topic<u64>,
    handler: impl FnMut(Record<'_, u64>) -> Result<(), Failure> + Send + 'static,
) -> Result<Subscription, Error> {
    topic.subscribe_with_config(config(Block(1000)), handler)
}

fn record(topic: &Topic<u64>) -> Result<RecordingHandler<u64>, Error> {
    let recorder = RecordingHandler::new();
    subscribe(topic, recorder.handler())?;
    Ok(recorder)
}

fn publish(topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) -> TestResult {
    Ok(values
        .into_iter()
        .try_for_each(|value| topic.publish(value).map(drop))?)
}

/// A subscription whose handler is stuck in the record with the value 1.
struct Stuck {
    subscription: Subscription,
    handler: BlockingHandler<u64>,
}

impl Stuck {
    fn new(topic: &Topic<u64>, overflow: Overflow) -> Result<Self, Error> {
        let handler = BlockingHandler::new();
        let subscription = topic.subscribe_with_config(config(overflow), handler.handler())?;
        topic.publish(1)?;
        assert!(handler.wait_for(1, WATCHDOG));
        Ok(Self {
            subscription,
            handler,
        })
    }

    /// Releases the handler, unsubscribes, and returns the values that the handler received.
    fn finish(&self) -> Vec<u64> {
        self.handler.release();
        self.subscription.unsubscribe(WATCHDOG).unwrap();
        self.handler.payloads()
    }
}

fn wait_for_blocked(topic: &Topic<u64>, publishers: u64) {
    wait_until(|| topic.stats().partitions[0].blocked == publishers);
}

// B-E6, C-5, C-20, C-T1
#[test]
fn every_subscriber_gets_every_record_in_order() {
    with_orders(|broker, orders| {
        let recorders = [record(orders)?, record(orders)?];
        publish(orders, 0..100)?;
        broker.close().unwrap();
        for recorder in recorders {
            assert_eq!(recorder.payloads(), Vec::from_iter(0..100));
            assert_eq!(
                recorder.positions(),
                Vec::from_iter((0..100).map(|offset| at(0, offset)))
            );
        }
        Ok(())
    });
}

// C-5, C-T2
#[test]
fn only_the_subscribers_of_a_topic_get_its_records() {
    with_orders(|broker, orders| {
        let prices = broker.topic("prices")?;
        let (sender, received) = mpsc::channel();
        subscribe(orders, move |r| {
            Ok(sender.send((r.topic().to_owned(), r.offset(), *r))?)
        })?;
        let other = record(&prices)?;
        assert_eq!(broker.topic("unrelated")?.publish(9)?, at(0, 0));
        orders.publish(1)?;
        broker.close().unwrap();
        assert_eq!(Vec::from_iter(received), [("orders".to_owned(), 0, 1)]);
        assert!(other.is_empty());
        Ok(())
    });
}

// C-1, C-T3, C-T11
#[test]
fn stuck_subscriber_does_not_delay_the_others() {
    with_orders(|_, orders| {
        let fast = record(orders)?;
        let stuck = Stuck::new(orders, Block(1000))?;
        publish(orders, 2..=10)?;
        assert!(fast.wait_for(10, WATCHDOG));
        assert_eq!(stuck.subscription.stats().counters.acked, 0);
        assert_eq!(stuck.finish(), fast.payloads());
        Ok(())
    });
}

// C-18, C-25, C-T4, C-X4
#[test]
fn record_that_always_fails_becomes_a_dead_letter_of_its_subscription_only() {
    with_orders(|broker, orders| {
        let (healthy, parsed) = (record(orders)?, RecordingHandler::new());
        let mut parse = parsed.handler();
        let failing = subscribe(orders, move |record| match *record {
            13 => Err("cannot parse".into()),
            _ => parse(record),
        })?;
        let panicking = subscribe(orders, |_| panic!("the handler fails"))?;
        publish(orders, [1, 13, 2])?;
        let _ = broker.close();
        assert_eq!(
            (parsed.payloads(), healthy.payloads()),
            (vec![1, 2], vec![1, 13, 2])
        );
        assert_eq!(panicking.dead_letters(None, usize::MAX).unwrap().len(), 3);

        // The first call returns a copy, so the second finds the dead letter again.
        for dead_letters in [
            failing.dead_letters(None, usize::MAX).unwrap(),
            failing.dead_letters(None, usize::MAX).unwrap(),
        ] {
            let [dead] = &dead_letters[..] else {
                panic!("expected one dead letter")
            };
            assert_eq!(
                dead.payload().and_then(|payload| payload.downcast_ref()),
                Some(&13_u64)
            );
            assert_eq!(dead.error().to_string(), "cannot parse");
            assert_eq!((dead.group(), dead.attempts()), (failing.name(), 3));
        }
        Ok(())
    });
}

// C-24, C-T5
#[test]
fn brief_failure_is_retried() {
    with_orders(|broker, orders| {
        let flaky = FlakyHandler::new(1);
        let subscription = subscribe(orders, flaky.handler())?;
        orders.publish(1)?;
        broker.close().unwrap();
        assert_eq!((flaky.payloads(), flaky.attempts(&1)), (vec![1], 2));
        assert!(
            subscription
                .dead_letters(None, usize::MAX)
                .unwrap()
                .is_empty()
        );
        Ok(())
    });
}

// C-12, C-13, C-T6, C-T7, C-X6
#[test]
fn drop_oldest_keeps_the_latest_records_and_drop_newest_keeps_the_backlog() {
    for (overflow, expected) in [(DropOldest(2), [1, 3, 4]), (DropNewest(2), [1, 2, 3])] {
        with_orders(move |_, orders| {
            let stuck = Stuck::new(orders, overflow)?;
            publish(orders, 2..=4)?;
            assert_eq!(stuck.finish(), expected);
            assert_eq!(stuck.subscription.stats().counters.dropped, 1);
            Ok(())
        });
    }
}

// C-9, C-14, C-T8
#[test]
fn block_makes_the_publishers_of_its_own_topic_wait() {
    with_orders(|broker, orders| {
        let stuck = Stuck::new(orders, Block(1))?;
        orders.publish(2)?;
        thread::scope(|scope| {
            let publisher = scope.spawn(|| orders.publish(3));
            wait_for_blocked(orders, 1);
            let prices = broker.topic("prices")?;
            let recorder = record(&prices)?;
            prices.publish(9)?;
            assert!(recorder.wait_for(1, WATCHDOG));

            assert!(!publisher.is_finished());
            stuck.handler.release();
            assert_eq!(publisher.join().unwrap()?, at(0, 2));
            assert_eq!(stuck.finish(), [1, 2, 3]);
            Ok(())
        })
    });
}

// C-14, C-35
#[test]
fn publish_that_times_out_takes_no_offset_and_stops_no_other_publisher() {
    with_orders(|_, orders| {
        let stuck = Stuck::new(orders, Block(1))?;
        orders.publish(2)?;
        thread::scope(|scope| {
            let patient = scope.spawn(|| orders.publish(3));
            wait_for_blocked(orders, 1);
            let error = orders.publish_timeout(9, millis(1)).unwrap_err();
            assert!(
                matches!(
                    error,
                    PublishError {
                        value: 9,
                        kind: Full { capacity: 1, .. }
                    }
                ),
                "{error}"
            );
            stuck.handler.release();
            assert_eq!(patient.join().unwrap()?, at(0, 2));
            assert_eq!(stuck.finish(), [1, 2, 3]);
            Ok(())
        })
    });
}

// C-36
#[test]
fn each_freed_slot_admits_one_waiting_publisher() {
    with_orders(|_, orders| {
        let mut consumer = orders.group("g", config(Block(1)))?.consumer("m")?;
        orders.publish(0)?;
        thread::scope(|scope| {
            for value in 1..=3 {
                scope.spawn(move || orders.publish(value).unwrap());
            }
            wait_for_blocked(orders, 3);
            let end = || orders.stats().partitions[0].end;
            for admitted in 1..=3 {
                assert_eq!(end(), admitted);
                let batch = consumer.recv(1)?;
                wait_until(|| end() > admitted);
                batch.ack()?;
            }
            assert_eq!((end(), consume(&mut consumer).len()), (4, 1));
            Ok(())
        })
    });
}

/// A publish that waits has no offset yet, so it follows everything that a new subscriber missed.
// C-15, C-16, C-33, C-X2
#[test]
fn blocked_publish_delays_neither_subscribe_nor_unsubscribe() {
    with_orders(|broker, orders| {
        let stuck = Stuck::new(orders, Block(1))?;
        orders.publish(2)?;
        let late = thread::scope(|scope| {
            let publisher = scope.spawn(|| orders.publish(3));
            wait_for_blocked(orders, 1);
            let (late, visitor) = (record(orders)?, RecordingHandler::new());
            subscribe(orders, visitor.handler())?.unsubscribe(WATCHDOG)?;

            // The publisher continues while the handler is still stuck and its queue is full.
            let leaver = scope.spawn(|| stuck.subscription.unsubscribe(WATCHDOG));
            assert_eq!(publisher.join().unwrap()?, at(0, 2));
            assert!(!leaver.is_finished() && visitor.is_empty());
            stuck.handler.release();
            leaver.join().unwrap().map(|()| late)
        })?;
        orders.publish(4)?;
        let _ = broker.close();
        assert_eq!(
            (stuck.handler.payloads(), late.payloads()),
            (vec![1, 2], vec![3, 4])
        );
        Ok(())
    });
}

// C-33
#[test]
fn close_fails_a_blocked_publish_and_delivers_the_accepted_records() {
    with_orders(|broker, orders| {
        let stuck = Stuck::new(orders, Block(1))?;
        orders.publish(2)?;
        thread::scope(|scope| {
            let publisher = scope.spawn(|| orders.publish(3));
            wait_for_blocked(orders, 1);
            let closer = scope.spawn(|| broker.close().into_report());
            assert!(matches!(
                publisher.join().unwrap(),
                Err(PublishError {
                    value: 3,
                    kind: Closed { .. }
                })
            ));
            stuck.handler.release();
            assert!(closer.join().unwrap().is_drained());
        });
        assert_eq!(stuck.handler.payloads(), [1, 2]);
        Ok(())
    });
}

// C-T9
#[test]
fn unsubscribing_stops_delivery() {
    with_orders(|broker, orders| {
        let recorder = RecordingHandler::new();
        let subscription = subscribe(orders, recorder.handler())?;
        orders.publish(1)?;
        subscription.unsubscribe(WATCHDOG)?;
        orders.publish(2)?;
        let _ = broker.close();
        assert_eq!(recorder.payloads(), [1]);
        Ok(())
    });
}

// C-2, C-9, C-T10
#[test]
fn concurrent_publishers_produce_one_order_for_all_subscribers() {
    for capacity in [1000, 1] {
        with_orders(move |broker, orders| {
            let recorders = [RecordingHandler::new(), RecordingHandler::new()];
            for recorder in &recorders {
                let mut handler = recorder.handler();
                orders.subscribe_with_config(config(Block(capacity)), move |record| {
                    // On a busy machine, each yield can cost a whole time slice.
                    if *record % 16 == 0 {
                        thread::yield_now();
                    }
                    handler(record)
                })?;
            }
            thread::scope(|scope| {
                for first in [0, 250, 500, 750] {
                    scope.spawn(move || publish(orders, first..first + 250).unwrap());
                }
            });
            broker.close().unwrap();
            let [mut first, second] = recorders.map(|recorder| recorder.payloads());
            assert_eq!(first, second);
            // The sort is stable, so it keeps the order of each publisher's records.
            first.sort_by_key(|value| value / 250);
            assert_eq!(first, Vec::from_iter(0..1000));
            Ok(())
        });
    }
}

// C-7, C-8
#[test]
fn each_subscription_runs_on_one_thread_of_its_own() {
    with_orders(|broker, orders| {
        let (sender, calls) = mpsc::channel();
        for index in 0..2 {
            let sender = sender.clone();
            subscribe(orders, move |_| {
                Ok(sender.send((index, thread::current().id()))?)
            })?;
        }
        publish(orders, 0..50)?;
        broker.close().unwrap();
        let calls = HashSet::<_>::from_iter(calls.try_iter());
        let threads = HashSet::<_>::from_iter(calls.iter().map(|&(_, thread)| thread));
        assert_eq!((calls.len(), threads.len()), (2, 2));
        assert!(!threads.contains(&thread::current().id()));
        Ok(())
    });
}

// C-6, C-22, C-X1
#[test]
fn record_without_subscribers_takes_an_offset_and_is_kept_nowhere() {
    with_orders(|broker, orders| {
        assert_eq!(
            (orders.publish(1)?, orders.publish(2)?),
            (at(0, 0), at(0, 1))
        );
        assert_eq!(orders.stats().partitions[0].start, 2);
        let (early, stuck) = (record(orders)?, Stuck::new(orders, Block(9))?);
        let late = record(orders)?;
        orders.publish(3)?;
        stuck.finish();
        broker.close().unwrap();
        assert_eq!(early.positions(), [at(0, 2), at(0, 3)]);
        assert_eq!(late.payloads(), [3]);
        Ok(())
    });
}

// C-26, C-E6
#[test]
fn subscription_reports_its_depth_its_drops_and_its_dead_letters() {
    with_orders(|broker, orders| {
        let stuck = BlockingHandler::new();
        let mut handler = stuck.handler();
        let subscription =
            orders.subscribe_with_config(config(DropOldest(3)), move |record| match *record {
                0 => Err("cannot parse".into()),
                _ => handler(record),
            })?;
        publish(orders, [0, 1])?;
        assert!(stuck.wait_for(1, WATCHDOG));
        publish(orders, 2..7)?;
        for stats in [
            subscription.stats(),
            broker.stats().topics[0].groups[0].clone(),
        ] {
            assert_eq!(
                (stats.queued, stats.counters.dropped, stats.dead_letters),
                (3, 2, 1)
            );
        }
        stuck.release();
        Ok(())
    });
}

/// Records exist only in memory, so a broker that replaces a lost one starts empty.
// C-24, C-27, C-X9
#[test]
fn records_queued_at_the_close_deadline_are_reported_and_do_not_survive_the_broker() {
    with_orders(|broker, orders| {
        let stuck = Stuck::new(orders, Block(9))?;
        publish(orders, 2..=4)?;
        let report = broker.close_timeout(millis(1)).into_report();
        assert_eq!((report.groups[0].queued, report.unacked()), (3, 4));
        assert_eq!(report.running_members, ["orders/s1/s1"]);
        stuck.handler.release();
        stuck.subscription.stop();
        assert_eq!(stuck.handler.payloads(), [1]);

        let restarted = Broker::with_config(mailbox::broker());
        let log = &restarted.topic::<u64>("orders")?.stats().partitions[0];
        assert_eq!((log.start, log.end), (0, 0));
        Ok(())
    });
}

// C-4
#[test]
fn threads_that_ask_for_a_missing_topic_at_once_share_one_topic() {
    with_orders(|broker, _| {
        let barrier = Barrier::new(4);
        let first_use = |round: u32| {
            barrier.wait();
            broker
                .topic::<u64>(&round.to_string())
                .unwrap()
                .publish(0)
                .unwrap();
        };
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..20).for_each(first_use));
            }
        });
        let topics = broker.stats().topics;
        assert_eq!(
            topics
                .iter()
                .filter(|topic| topic.partitions[0].end == 4)
                .count(),
            20
        );
        Ok(())
    });
}

// C-3, C-10, C-17, C-20, C-X7
#[test]
fn preset_retries_in_place_with_a_linear_backoff_and_close_waits_for_it() -> TestResult {
    let simulator = Simulator::with_config(0, mailbox::broker());
    let orders = simulator.broker().topic::<u64>("orders")?;
    let flaky = FlakyHandler::new(0).poison(|&value| value < 20);
    let subscription = orders.subscribe_with_config(mailbox::group(Block(99)), flaky.handler())?;
    publish(&orders, 0..=20)?;
    for (wait, attempts) in [
        (0, [1, 0]),
        (99, [1, 0]),
        (1, [2, 0]),
        (199, [2, 0]),
        (1, [3, 1]),
    ] {
        simulator.advance(millis(wait));
        assert_eq!([0, 1].map(|value| flaky.attempts(&value)), attempts);
    }
    // The rest takes 5.7 seconds, which is longer than other brokers wait.
    let report = simulator.broker().close().into_report();
    assert!(
        report.is_drained() && report.running_members.is_empty(),
        "{report}"
    );
    assert_eq!(
        (
            flaky.payloads(),
            subscription.dead_letters(None, usize::MAX).unwrap().len()
        ),
        (vec![20], 20)
    );
    Ok(())
}

// C-14
#[test]
fn preset_topic_has_one_partition_and_only_the_publisher_limits_its_wait() -> TestResult {
    let simulator = Simulator::with_config(0, mailbox::broker());
    let broker = simulator.broker();
    for topic in [
        broker.topic("implicit")?,
        broker.create_topic("explicit", mailbox::topic())?,
    ] {
        assert_eq!(
            (topic.partitions(), topic.stats().partitions[0].capacity),
            (1, 8192)
        );
        topic.group("idle", config(Block(1)))?;
        topic.publish(0)?;
        let deadline = simulator.now().saturating_add(secs(3600));
        assert!(matches!(
            topic.publish_timeout(1, secs(3600)),
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));
        assert_eq!(simulator.now(), deadline);
    }
    Ok(())
}

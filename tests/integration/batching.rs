//! Batches by size or time.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use futures::{FutureExt, StreamExt};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::select::Select;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Batch, CancellationToken, Error, Failure, Group, GroupConfig, Order, Overflow, RecvError,
    RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::{
    CountingWaker, TestResult, WATCHDOG, invalid_field, millis, secs, threaded_broker,
};

const WAIT: Duration = secs(10);
const NO_BATCHES: [Range<u64>; 0] = [];

fn member(size: u64) -> MemberConfig {
    MemberConfig::new("m").batch(size as usize, WAIT)
}

#[derive(Clone, Copy, Debug)]
enum Driver {
    Push,
    Pull,
    Async,
}

/// Polls a consumer with a waker, until it has no batch.
type PollConsumer = Box<dyn FnMut(&mut Context<'_>)>;

/// A simulated broker whose members have one driver and one order. Each value equals its offset.
struct Case {
    simulator: Simulator,
    driver: Driver,
    order: Order,
    batches: Arc<Mutex<Vec<Range<u64>>>>,
    /// A consumer is polled only after it has been woken, so that a lost wake-up fails the test.
    consumers: RefCell<Vec<(Arc<CountingWaker>, PollConsumer)>>,
}

fn each_case(test: impl Fn(&Case) -> TestResult) {
    for driver in [Driver::Push, Driver::Pull, Driver::Async] {
        for order in [Order::Partition, Order::Shared] {
            println!("{driver:?} in {order:?} order");

            let storage = SimulatedDisk::new(1).storage();
            let case = Case {
                simulator: Simulator::open(1, storage, BrokerConfig::new()).unwrap(),
                driver,
                order,
                batches: Arc::default(),
                consumers: RefCell::default(),
            };
            test(&case).unwrap();
        }
    }
}

impl Case {
    fn topic(&self, config: TopicConfig<u64>) -> Topic<u64> {
        let broker = self.simulator.broker();
        let name = format!("t{}", broker.stats().topics.len());

        broker.create_topic(&name, config).unwrap()
    }

    /// Creates a group with a member that acknowledges batches of `size` records.
    fn group(&self, topic: &Topic<u64>, config: GroupConfig<u64>, size: u64) -> Group<u64> {
        let group = topic.group("g", config.order(self.order)).unwrap();
        self.join(&group, member(size), |_| Ok(()));
        group
    }

    fn join(
        &self,
        group: &Group<u64>,
        member: MemberConfig,
        handler: fn(&Batch<'_, u64>) -> Result<(), Failure>,
    ) {
        let batches = self.batches.clone();
        let handler = move |batch: &Batch<'_, u64>| {
            // A panic in a push handler would only fail the batch, so a wrong one is left out.
            if batch.iter().map(|record| *record).eq(batch.offsets()) {
                batches.lock().unwrap().push(batch.offsets());
            }
            handler(batch)
        };

        if let Driver::Push = self.driver {
            group.subscribe_batch(member, handler).unwrap();
            return;
        }

        let mut consumer = group.consumer(member).unwrap();
        let process = move |batch: Batch<'_, u64>| match handler(&batch) {
            Ok(()) => batch.ack().unwrap(),
            Err(failure) => batch.nack(failure).unwrap(),
        };

        let poll: PollConsumer = if let Driver::Pull = self.driver {
            Box::new(move |cx| {
                while consumer.poll_ready(cx).is_ready() {
                    match consumer.try_recv(usize::MAX) {
                        Ok(batch) => process(batch),
                        Err(error) => return assert_eq!(error, RecvError::Closed),
                    }
                }
            })
        } else {
            let task = async move {
                while let Ok(batch) = consumer.recv_async(usize::MAX).await {
                    process(batch);
                }
            };
            let mut task = task.boxed().fuse();
            Box::new(move |cx| _ = task.poll_unpin(cx))
        };

        let waker = Arc::<CountingWaker>::default();
        Waker::from(waker.clone()).wake();
        self.consumers.borrow_mut().push((waker, poll));
    }

    /// Runs all members until they are idle, and returns the batches since the last call.
    fn run(&self) -> Vec<Range<u64>> {
        let mut is_idle = false;

        while !is_idle {
            self.simulator.run_until_idle();
            is_idle = true;

            for (waker, poll) in self.consumers.borrow_mut().iter_mut() {
                if waker.take() {
                    poll(&mut Context::from_waker(&Waker::from(waker.clone())));
                    is_idle = false;
                }
            }
        }

        self.batches.lock().unwrap().drain(..).collect()
    }

    /// Publishes the values one by one, and runs the members after each.
    fn publish(&self, topic: &Topic<u64>, values: Range<u64>) -> Vec<Range<u64>> {
        let mut batches = Vec::new();

        for value in values {
            topic.try_publish(value).unwrap();
            batches.extend(self.run());
        }
        batches
    }

    fn advance(&self, duration: Duration) -> Vec<Range<u64>> {
        self.simulator.advance(duration);
        self.run()
    }

    /// Starts `future`, and returns the batches after which it has finished, with the clock still.
    fn complete(&self, future: impl Future) -> Vec<Range<u64>> {
        let mut future = Box::pin(future);
        let mut batches = Vec::new();

        for _ in 0..10 {
            if future.as_mut().now_or_never().is_some() {
                return batches;
            }
            batches.extend(self.run());
        }
        panic!("the future has not finished after {batches:?}");
    }
}

/// Compares batches, which are given as pairs of their start and their end.
#[track_caller]
fn assert_batches<const N: usize>(batches: Vec<Range<u64>>, expected: [(u64, u64); N]) {
    assert_eq!(batches, expected.map(|(start, end)| start..end));
}

#[test]
fn full_batch_is_delivered_at_once_and_spans_pages() {
    each_case(|case| {
        for (capacity, size) in [(1, 1), (2, 2), (3, 2), (3, 3), (1000, 7), (1000, 700)] {
            for retention in [RetentionPolicy::default(), RetentionPolicy::Unacked] {
                let config = TopicConfig::new().capacity(capacity).retention(retention);
                let topic = case.topic(config);
                case.group(&topic, GroupConfig::earliest(), size);

                for start in (0..3).map(|n| n * size) {
                    let end = start + size;
                    assert_eq!(case.publish(&topic, start..end - 1), NO_BATCHES);
                    assert_batches(case.publish(&topic, end - 1..end), [(start, end)]);
                }
            }
        }
        Ok(())
    });
}

#[test]
fn wait_begins_with_the_first_record_and_uses_no_lease() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let group = case.group(&topic, GroupConfig::earliest().lease(secs(1)), 5);

        for start in [0, 3] {
            assert_eq!(case.advance(3 * WAIT), NO_BATCHES);
            assert_eq!(case.publish(&topic, start..start + 1), NO_BATCHES);
            assert_eq!(case.advance(WAIT - millis(1)), NO_BATCHES);
            assert_eq!(case.publish(&topic, start + 1..start + 3), NO_BATCHES);
            assert_eq!(group.stats().partitions[0].in_flight, 0);

            assert_batches(case.advance(millis(1)), [(start, start + 3)]);
        }

        assert_eq!(group.stats().counters.retried, 0);
        Ok(())
    });
}

#[test]
fn each_partition_has_its_own_batch_and_wait() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().partitions(3));
        case.group(&topic, GroupConfig::earliest(), 3);
        let publish = |partition, values: Range<u64>| {
            values.for_each(|value| assert!(topic.publish_to(partition, value).is_ok()));
            case.run()
        };

        assert_eq!(publish(0, 0..1), NO_BATCHES);
        assert_eq!(case.advance(WAIT / 2), NO_BATCHES);
        assert_eq!(publish(1, 0..2), NO_BATCHES);
        assert_batches(publish(2, 0..3), [(0, 3)]);

        assert_batches(case.advance(WAIT / 2), [(0, 1)]);
        assert_batches(case.advance(WAIT / 2), [(0, 2)]);
        Ok(())
    });
}

#[test]
fn several_members_deliver_each_batch_once_and_on_time() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let group = case.group(&topic, GroupConfig::earliest(), 3);
        case.join(&group, MemberConfig::new("n").batch(3, WAIT), |_| Ok(()));

        assert_batches(case.publish(&topic, 0..7), [(0, 3), (3, 6)]);
        assert_eq!(case.advance(WAIT - millis(1)), NO_BATCHES);
        assert_eq!(case.publish(&topic, 7..8), NO_BATCHES);
        assert_batches(case.advance(millis(1)), [(6, 8)]);
        Ok(())
    });
}

#[test]
fn drain_and_close_deliver_the_last_batch_at_once() {
    each_case(|case| {
        let broker = case.simulator.broker();
        let topic = case.topic(TopicConfig::new());
        case.group(
            &topic,
            GroupConfig::earliest().retry(RetryPolicy::default()),
            5,
        );

        // A drain waits for this stage first, so it must also flush the group before it.
        let config = GroupConfig::earliest().after(["g"]);
        case.join(&topic.group("a", config)?, member(4), |_| Ok(()));

        assert_eq!(case.publish(&topic, 0..2), NO_BATCHES);
        assert_batches(case.complete(broker.drain_async(WAIT)), [(0, 2), (0, 2)]);

        assert_eq!(case.publish(&topic, 2..5), NO_BATCHES);
        assert_batches(case.complete(broker.close_async()), [(2, 5), (2, 5)]);
        Ok(())
    });
}

#[test]
fn close_delivers_a_batch_while_it_waits_for_another_group() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let _idle = topic.group("a", GroupConfig::earliest())?.consumer("m")?;
        case.group(&topic, GroupConfig::earliest(), 5);
        assert_eq!(case.publish(&topic, 0..2), NO_BATCHES);

        let mut close = Box::pin(case.simulator.broker().close_async());
        assert!(close.as_mut().now_or_never().is_none());
        assert_batches(case.run(), [(0, 2)]);
        Ok(())
    });
}

#[test]
fn unsubscribe_delivers_the_last_batch_and_stop_leaves_it() -> TestResult {
    for (is_graceful, acked) in [(true, 2), (false, 0)] {
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let subscription = group.subscribe_batch(member(5), |_| Ok(()))?;
        topic.publish_batch(&mut vec![0_u64, 1])?;
        simulator.run_until_idle();

        let start = simulator.now();
        if is_graceful {
            subscription.unsubscribe(Duration::MAX)?;
        } else {
            subscription.stop();
        }

        let stats = group.stats();
        assert_eq!(
            (stats.counters.acked, stats.partitions[0].in_flight),
            (acked, 0)
        );
        assert_eq!(simulator.now(), start);
    }
    Ok(())
}

#[test]
fn pause_holds_a_due_batch_and_seek_discards_a_filling_one() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let group = case.group(&topic, GroupConfig::earliest(), 3);

        assert_eq!(case.publish(&topic, 0..2), NO_BATCHES);
        group.pause();
        assert_eq!(case.advance(WAIT), NO_BATCHES);
        group.resume();
        assert_batches(case.run(), [(0, 2)]);

        assert_eq!(case.publish(&topic, 2..4), NO_BATCHES);
        group.seek(0, StartAt::Latest)?;
        assert_eq!(case.advance(WAIT), NO_BATCHES);
        assert_batches(case.publish(&topic, 4..7), [(4, 7)]);

        group.seek(0, StartAt::Offset(1))?;
        assert_batches(case.run(), [(1, 4), (4, 7)]);
        Ok(())
    });
}

#[test]
fn retry_waits_only_for_its_backoff() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let retry = RetryPolicy::fixed(3, secs(1));
        let group = topic.group("g", GroupConfig::earliest().order(case.order).retry(retry))?;
        case.join(&group, member(2), |batch| match batch.len() {
            2 => Err("failed".into()),
            _ => Ok(()),
        });

        assert_batches(case.publish(&topic, 0..2), [(0, 2)]);
        assert_batches(case.advance(secs(1)), [(0, 1), (1, 2)]);
        Ok(())
    });
}

#[test]
fn rejected_batch_keeps_the_payloads_of_all_its_pages() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().timestamps());
        let group = topic.group("g", GroupConfig::earliest().order(case.order))?;
        case.join(&group, member(600), |_| Err(Failure::reject("invalid")));
        assert_batches(case.publish(&topic, 0..600), [(0, 600)]);

        let dead_letters = group.dead_letters(None, usize::MAX)?;
        let payloads = dead_letters
            .iter()
            .map(|dead_letter| dead_letter.payload().copied());
        assert!(payloads.eq((0..600).map(Some)));
        Ok(())
    });
}

#[test]
fn batch_is_delivered_before_the_byte_limit_blocks_publishers() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().max_bytes(6000, |_| 10));
        case.group(&topic, GroupConfig::earliest(), 1000);

        let batches = case.publish(&topic, 0..900);
        assert_batches(batches, [(0, 300), (300, 600), (600, 900)]);
        Ok(())
    });
}

#[test]
fn heavy_record_does_not_wait_for_a_batch_to_fill() {
    each_case(|case| {
        let weigh = |value: &u64| if *value == 2 { 90 } else { 10 };
        let topic = case.topic(TopicConfig::new().max_bytes(100, weigh));
        case.group(&topic, GroupConfig::earliest(), 1000);
        assert_eq!(case.publish(&topic, 0..2), NO_BATCHES);

        let mut publish = topic.publish_async(2).boxed();
        assert!((&mut publish).now_or_never().is_none());
        assert_batches(case.advance(Duration::ZERO), [(0, 2)]);
        assert!(publish.now_or_never().is_some_and(|result| result.is_ok()));
        Ok(())
    });
}

#[test]
fn heavy_delayed_record_does_not_wait_for_a_batch_to_fill() {
    each_case(|case| {
        let weigh = |value: &u64| if *value == 2 { 90 } else { 10 };
        let topic = case.topic(TopicConfig::new().max_bytes(100, weigh));
        case.group(&topic, GroupConfig::earliest(), 1000);
        assert_eq!(case.publish(&topic, 0..2), NO_BATCHES);

        topic.publish_after(2, secs(1))?;
        assert_eq!(case.advance(secs(1)).first(), Some(&(0..2)));
        Ok(())
    });
}

#[test]
fn wait_counts_from_the_oldest_record_even_if_it_was_overtaken() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().capacity(4).max_age(WAIT * 5 / 4));
        let gate = topic.group("gate", GroupConfig::earliest())?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;
        case.group(&topic, GroupConfig::latest(), 3);

        let mut late = topic.publish_async(5).boxed();
        assert!((&mut late).now_or_never().is_none());
        assert_eq!(case.advance(WAIT / 2), NO_BATCHES);

        gate.delete()?;
        topic.try_publish(4)?;
        assert!(late.now_or_never().is_some_and(|result| result.is_ok()));
        assert_eq!(case.run(), NO_BATCHES);
        assert_batches(case.advance(WAIT / 2), [(4, 6)]);
        Ok(())
    });
}

#[test]
fn replayed_records_are_due_after_a_first_batch_that_was_a_redelivery() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    topic.publish_batch(&mut vec![0_u64, 1, 2])?;
    group.consumer("first")?.try_recv(3)?.release()?;

    let mut consumer = group.consumer(member(10))?;
    consumer.try_recv(10)?.ack()?;
    group.seek_all(StartAt::Earliest)?;

    assert_eq!(consumer.recv_timeout(10, 2 * WAIT)?.offsets(), 0..3);
    Ok(())
}

#[test]
fn wait_counts_from_the_publish_if_records_can_expire() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().max_age(WAIT * 5 / 4));
        topic.publish_batch(&mut vec![0, 1])?;
        case.simulator.advance(WAIT / 2);

        case.group(&topic, GroupConfig::earliest(), 5);
        assert_eq!(case.run(), NO_BATCHES);
        assert_batches(case.advance(WAIT / 2), [(0, 2)]);
        Ok(())
    });
}

#[test]
fn batches_of_two_stages_do_not_wait_for_each_other_on_a_full_topic() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new().capacity(8));
        let first = topic.group("first", GroupConfig::earliest())?;
        first.subscribe_batch(member(5), |_| Ok(()))?;
        case.group(&topic, GroupConfig::earliest().after(["first"]), 7);

        assert_eq!(case.publish(&topic, 0..7), NO_BATCHES);
        assert_batches(case.publish(&topic, 7..8), [(0, 5)]);
        Ok(())
    });
}

#[test]
fn batch_does_not_wait_to_fill_during_a_close() {
    each_case(|case| {
        let source = case.topic(TopicConfig::new());
        let target = case.topic(TopicConfig::new());
        case.group(&target, GroupConfig::earliest(), 5);
        let group = source.group("g", GroupConfig::earliest())?;
        let output = group.output(&target)?;
        let mut consumer = group.consumer("m")?;
        source.publish(0)?;
        let _batch = consumer.try_recv(1)?;

        let mut close = Box::pin(case.simulator.broker().close_async());
        assert!(close.as_mut().now_or_never().is_none());
        assert_batches(case.publish(&output, 0..2), [(0, 1), (1, 2)]);
        Ok(())
    });
}

#[test]
fn batch_fills_under_each_overflow_policy() {
    each_case(|case| {
        for overflow in [Overflow::Block, Overflow::DropOldest, Overflow::DropNewest] {
            let topic = case.topic(TopicConfig::new().capacity(8));
            case.group(&topic, GroupConfig::latest().overflow(overflow(3)), 3);

            let batches = case.publish(&topic, 0..10);
            assert_batches(batches, [(0, 3), (3, 6), (6, 9)]);
            assert_batches(case.advance(WAIT), [(9, 10)]);
        }
        Ok(())
    });
}

#[test]
fn batch_of_a_stage_has_only_records_that_its_upstream_group_has_processed() {
    each_case(|case| {
        let topic = case.topic(TopicConfig::new());
        let mut first = topic
            .group("first", GroupConfig::earliest())?
            .consumer("m")?;
        case.group(&topic, GroupConfig::earliest().after(["first"]), 3);

        assert_eq!(case.publish(&topic, 0..8), NO_BATCHES);
        first.try_recv(2)?.ack()?;
        assert_eq!(case.run(), NO_BATCHES);
        first.try_recv(2)?.ack()?;
        assert_batches(case.run(), [(0, 3)]);

        first.try_recv(1)?.nack(Failure::reject("invalid"))?;
        first.try_recv(3)?.ack()?;
        assert_batches(case.run(), [(3, 4), (5, 8)]);
        Ok(())
    });
}

#[test]
fn batch_of_a_durable_topic_spans_storage_and_the_ring() {
    each_case(|case| {
        for capacity in [1, 3, 16] {
            let topic = case.topic(TopicConfig::new().durable().capacity(capacity));
            case.group(&topic, GroupConfig::earliest(), 40);

            assert_batches(case.publish(&topic, 0..110), [(0, 40), (40, 80)]);
            assert_batches(case.advance(WAIT), [(80, 110)]);
        }
        Ok(())
    });
}

#[test]
fn receive_waits_only_for_as_many_records_as_it_can_take() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let group = topic.group("g", GroupConfig::earliest().max_in_flight(5))?;
    let mut consumer = group.consumer(member(4))?;

    topic.publish_batch(&mut vec![0, 1, 2])?;
    assert_eq!(consumer.try_recv(9).unwrap_err(), RecvError::Empty);
    let first = consumer.try_recv(3)?.detach();

    // The receipt leaves room for two records.
    topic.publish(3)?;
    assert_eq!(consumer.try_recv(9).unwrap_err(), RecvError::Empty);
    topic.publish(4)?;
    assert_eq!(consumer.try_recv(9)?.offsets(), 3..5);

    Ok(first.ack()?)
}

#[test]
fn blocking_receive_and_select_wait_on_the_brokers_clock() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let mut consumer = topic
        .group("g", GroupConfig::earliest())?
        .consumer(member(4))?;
    let start = simulator.now();

    topic.publish(0)?;
    let early = consumer.recv_timeout(9, WAIT / 2).unwrap_err();
    assert_eq!(early, RecvError::TimedOut);
    consumer.recv(9)?.ack()?;
    assert_eq!(simulator.now(), start.saturating_add(WAIT));

    topic.publish(1)?;
    assert_eq!(Select::new().ready(&mut [&mut consumer])?, 0);
    assert_eq!(simulator.now(), start.saturating_add(2 * WAIT));
    assert_eq!(consumer.try_recv(9)?.offsets(), 1..2);
    Ok(())
}

#[test]
fn cancelled_receive_returns_the_records_that_have_arrived() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let token = CancellationToken::new();
    let consumer = topic
        .group("g", GroupConfig::earliest())?
        .consumer(member(4))?;
    let mut consumer = consumer.with_cancellation(token.clone());
    token.cancel();

    topic.publish(0)?;
    consumer.recv(9)?.ack()?;
    topic.publish(1)?;
    block_on(consumer.recv_async(9))?.ack()?;

    assert_eq!(consumer.recv(9).unwrap_err(), RecvError::Cancelled);
    Ok(())
}

#[test]
fn concurrent_publishers_and_members_produce_only_full_batches() -> TestResult {
    for order in [Order::Partition, Order::Shared] {
        let broker = threaded_broker();
        let config = TopicConfig::<u64>::new().capacity(1000).block(WATCHDOG);
        let topic = broker.create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;

        let (sender, batches) = std::sync::mpsc::channel();
        for name in ["m", "n"] {
            let sender = sender.clone();
            let member = MemberConfig::new(name).batch(300, Duration::MAX);
            group.subscribe_batch(member, move |batch| {
                let sum: u64 = batch.iter().map(|record| *record).sum();
                Ok(sender.send((batch.len(), sum))?)
            })?;
        }

        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| (0..3000).for_each(|value| assert!(topic.publish(value).is_ok())));
            }
        });

        let mut total = 0;
        for _ in 0..20 {
            let (len, sum) = batches.recv_timeout(WATCHDOG).unwrap();
            assert_eq!(len, 300);
            total += sum;
        }
        assert_eq!(total, 2999 * 3000);
    }
    Ok(())
}

/// Compares a consumer with a model of the two rules, under random publishes and steps of the clock.
#[test]
fn random_arrivals_give_the_batches_of_a_model() {
    const SIZE: u64 = 5;

    each_case(|case| {
        let topic = case.topic(TopicConfig::new().capacity(16));
        case.group(&topic, GroupConfig::earliest(), SIZE);
        let mut rng = fastrand::Rng::with_seed(1);

        // The records that wait for their batch, and the time for which the first has waited.
        let mut waiting = 0..0;
        let mut waited = Duration::ZERO;

        for _ in 0..500 {
            let batches = if rng.bool() {
                waiting.end += 1;
                case.publish(&topic, waiting.end - 1..waiting.end)
            } else {
                let time = secs(rng.u64(..5));
                if !waiting.is_empty() {
                    waited += time;
                }
                case.advance(time)
            };

            if waiting.end - waiting.start == SIZE || waited >= WAIT {
                assert_batches(batches, [(waiting.start, waiting.end)]);
                waiting.start = waiting.end;
                waited = Duration::ZERO;
            } else {
                assert_eq!(batches, NO_BATCHES);
            }
        }
        Ok(())
    });
}

#[test]
fn batches_that_could_not_fill_are_rejected() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().capacity(10).key(|value| value);
    let topic = simulator
        .broker()
        .create_topic("t", config.max_age(2 * WAIT))?;

    let plain = GroupConfig::earliest;
    let cases = [
        (plain(), member(0)),
        (plain(), member(11)),
        (plain(), member(5).prefetch(5)),
        (plain(), member(5).batch(5, 2 * WAIT)),
        (plain().max_in_flight(4), member(5)),
        (plain().overflow(Overflow::Block(4)), member(5)),
        (plain().order(Order::Key), member(5)),
        (plain().filter(|_| true), member(5)),
    ];
    for (index, (config, member)) in cases.into_iter().enumerate() {
        let group = topic.group(&format!("g{index}"), config)?;
        let subscription = group.subscribe_batch(member, |_| Ok(()));
        assert_eq!(invalid_field(subscription), "batch", "case {index}");
    }

    let group = topic.group("g", plain())?;
    assert_eq!(invalid_field(group.consumer(member(11))), "batch");
    assert_eq!(
        invalid_field(group.subscribe(member(5), |_| Ok(()))),
        "batch"
    );

    let run = group.consumer(member(5))?.run(1, async |_| Ok(()));
    assert_eq!(invalid_field(run.now_or_never().unwrap()), "batch");

    let mut stream = group.consumer(member(5))?.into_stream();
    assert!(stream.next().now_or_never().unwrap().is_none());
    assert!(matches!(stream.error(), Some(Error::InvalidConfig { .. })));
    Ok(())
}

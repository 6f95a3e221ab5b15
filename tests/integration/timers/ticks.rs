//! Empty batches at a fixed rate, and their failures.

use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::stats::PartitionStatus;
use ringlog::time::ManualClock;
use ringlog::{
    Batch, Broker, CancellationToken, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig,
    PublishErrorKind, RecvError, StartAt, Topic, TopicConfig,
};

use super::support::{NONE, TICK, each_kind_and_backend};
use crate::support::{TestResult, at, consume, millis, problems};

const ORDERS: [DeliveryOrder; 2] = [DeliveryOrder::Partition, DeliveryOrder::Shared];

fn ticking() -> MemberConfig {
    MemberConfig::new("m").tick(millis(5))
}

/// A stage whose consumer has ticks, on a clock that only the test advances.
struct Stage {
    clock: ManualClock,
    consumer: Consumer<u64>,
    group: Group<u64>,
    topic: Topic<u64>,
    broker: Broker,
}

impl Stage {
    fn new(topic: TopicConfig<u64>, group: GroupConfig<u64>) -> Result<Self, Error> {
        let clock = ManualClock::new();
        let config = BrokerConfig::new().clock(clock.clone());
        let broker = Broker::with_config(config.close_idle_timeout(millis(0)));

        let topic = broker.create_topic("t", topic)?;
        let group = topic.group("g", group)?;
        let consumer = group.consumer(ticking())?;

        Ok(Self {
            clock,
            consumer,
            group,
            topic,
            broker,
        })
    }

    fn plain() -> Result<Self, Error> {
        Self::new(TopicConfig::new(), GroupConfig::stage())
    }

    /// Lets time pass, and returns the length of the next batch, which it acknowledges.
    fn after(&mut self, milliseconds: u64) -> Result<usize, RecvError> {
        self.clock.advance(millis(milliseconds));

        let batch = self.consumer.try_recv(1)?;
        let len = batch.len();
        batch.ack().unwrap();
        Ok(len)
    }

    fn fail_next_tick(&mut self) -> TestResult {
        self.clock.advance(millis(5));

        let tick = self.consumer.try_recv(1)?;
        assert!(tick.is_empty());
        Ok(tick.nack("no heartbeat")?)
    }
}

#[test]
fn member_gets_one_tick_in_each_period_with_or_without_records() {
    each_kind_and_backend(|timed| {
        for order in ORDERS {
            let topic = timed.topic(100);
            let group = topic.group("g", GroupConfig::stage().order(order))?;
            let batches = timed.join(&group, ticking(), 4);

            timed.advance(4);
            assert_eq!(batches.take(), NONE);
            timed.advance(11);
            assert_eq!(batches.take(), [TICK; 3]);

            for value in 0..5 {
                timed.publish(&topic, [value]);
                timed.advance(1);
            }
            let expected = [vec![0], vec![1], vec![2], vec![3], vec![4], TICK];
            assert_eq!(batches.take(), expected);
            assert_eq!(group.stats().counters.acked, 5);
        }
        Ok(())
    });
}

#[test]
fn each_partition_has_its_ticks() {
    each_kind_and_backend(|timed| {
        for partitions in [2, 20] {
            let topic = timed.topic_with(|config| config.partitions(partitions));
            let (sender, ticked) = std::sync::mpsc::channel();

            let group = topic.group("g", GroupConfig::stage())?;
            timed.join_with(&group, ticking(), 4, move |tick| {
                Ok(sender.send(tick.partition())?)
            });

            for _ in 0..3 {
                timed.advance(5);

                let mut ticked = Vec::from_iter(ticked.try_iter());
                ticked.sort_unstable();
                assert_eq!(ticked, Vec::from_iter(0..partitions));
            }
            topic.finish();
        }
        Ok(())
    });
}

#[test]
fn ticks_continue_while_a_batch_lingers() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let member = ticking().linger(millis(12));
        let batches = timed.join(&topic.group("g", GroupConfig::stage())?, member, 4);

        timed.publish(&topic, [7]);
        timed.advance(15);

        assert_eq!(batches.take(), [TICK, TICK, vec![7], TICK]);
        Ok(())
    });
}

#[test]
fn late_tick_keeps_the_rate_and_missed_ticks_do_not_pile_up() -> TestResult {
    let mut stage = Stage::plain()?;

    assert_eq!(stage.after(7), Ok(0));
    assert_eq!(stage.after(2), Err(RecvError::Empty));
    assert_eq!(stage.after(1), Ok(0));

    assert_eq!(stage.after(1000), Ok(0));
    assert_eq!(stage.after(4), Err(RecvError::Empty));
    assert_eq!(stage.after(1), Ok(0));
    Ok(())
}

#[test]
fn slow_ticks_and_a_backlog_take_turns() -> TestResult {
    let mut stage = Stage::plain()?;
    stage.topic.publish_batch(&mut vec![1, 2])?;

    let lengths = [5; 6].map(|period| stage.after(period).unwrap());

    assert_eq!(lengths, [0, 1, 0, 1, 0, 0]);
    Ok(())
}

#[test]
fn slow_ticks_do_not_starve_a_lower_priority() -> TestResult {
    let config = TopicConfig::new().priorities([3, 1], |_| 1);
    let mut stage = Stage::new(config, GroupConfig::stage())?;
    stage.topic.publish(1)?;

    let received: usize = (0..20).map(|_| stage.after(5).unwrap()).sum();

    assert_eq!(received, 1);
    Ok(())
}

#[test]
fn ticks_stop_during_a_pause() {
    each_kind_and_backend(|timed| {
        let group = timed.topic(100).group("g", GroupConfig::stage())?;
        let batches = timed.join(&group, ticking(), 4);

        group.pause();
        timed.advance(20);
        group.resume();
        timed.advance(4);
        assert_eq!(batches.take(), NONE);

        timed.advance(1);
        assert_eq!(batches.take(), [TICK]);
        Ok(())
    });
}

#[test]
fn ticks_stop_at_an_upstream_halt_and_at_the_end() {
    each_kind_and_backend(|timed| {
        for halts in [true, false] {
            let topic = timed.topic(100);
            let mut first = topic.group("first", GroupConfig::stage())?.consumer("m")?;
            let config = GroupConfig::stage().after(["first"]).order_only();
            let batches = timed.join(&topic.group("second", config)?, ticking(), 4);

            timed.advance(5);
            assert_eq!(batches.take(), [TICK]);

            if halts {
                timed.publish(&topic, [1]);
                first.try_recv(1)?.nack("bad")?;
            } else {
                topic.finish();
            }
            timed.advance(20);
            assert_eq!(batches.take(), NONE);
        }
        Ok(())
    });
}

#[test]
fn due_tick_does_not_hide_an_end() -> TestResult {
    let mut stage = Stage::plain()?;
    stage.topic.finish();
    assert_eq!(stage.after(5), Err(RecvError::Closed));

    let mut stage = Stage::plain()?;
    stage.broker.close()?;
    assert_eq!(stage.after(5), Err(RecvError::Closed));

    let mut stage = Stage::plain()?;
    stage.group.delete()?;
    assert_eq!(stage.after(5), Err(RecvError::Closed));

    let stage = Stage::plain()?;
    let token = CancellationToken::new();
    let mut consumer = stage.consumer.with_cancellation(token.clone());
    stage.clock.advance(millis(5));
    token.cancel();
    assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Cancelled);
    Ok(())
}

#[test]
fn tick_that_is_dropped_released_detached_or_postponed_changes_nothing() -> TestResult {
    let mut stage = Stage::plain()?;
    stage.topic.publish(1)?;
    let receipt = stage.consumer.try_recv(1)?.detach();

    for settle in [
        |tick: Batch<'_, u64>| drop(tick),
        |tick: Batch<'_, u64>| tick.release().unwrap(),
        |tick: Batch<'_, u64>| drop(tick.detach()),
        |tick: Batch<'_, u64>| tick.nack(Failure::postpone(millis(1))).unwrap(),
    ] {
        stage.clock.advance(millis(5));

        let tick = stage.consumer.try_recv(1)?;
        assert_eq!((tick.len(), tick.iter().count(), tick.gap()), (0, 0, 0));
        settle(tick);
    }

    receipt.ack()?;
    assert_eq!(stage.group.stats().halts, []);
    assert_eq!(stage.group.lag()?, 0);
    Ok(())
}

#[test]
fn failed_tick_halts_the_stage_and_the_later_ones() {
    let failures: [fn() -> Failure; 2] =
        [|| "no heartbeat".into(), || Failure::reject("no heartbeat")];

    each_kind_and_backend(|timed| {
        for (order, fail) in ORDERS.into_iter().zip(failures) {
            let topic = timed.topic(100);
            let group = topic.group("first", GroupConfig::stage().order(order))?;
            let config = GroupConfig::stage().after(["first"]).order_only();
            let mut later = topic.group("second", config)?.consumer("m")?;

            let fail_tick = move |batch: &Batch<'_, u64>| {
                if batch.is_empty() {
                    Err(fail())
                } else {
                    Ok(())
                }
            };
            let batches = timed.join_with(&group, ticking(), 4, fail_tick);

            timed.publish(&topic, [1]);
            timed.advance(5);
            timed.publish(&topic, [2]);
            timed.advance(20);
            assert_eq!(batches.take(), [vec![1], TICK]);
            assert_eq!(consume(&mut later), [1]);

            let Err(RecvError::Halted(halt)) = later.try_recv(1) else {
                panic!("the later stage has not ended at the halt");
            };
            assert_eq!((&*halt.group, halt.position), ("first", at(0, 1)));
            assert!(
                halt.to_string()
                    .ends_with("at a tick before offset 1 of partition 0: \"no heartbeat\"")
            );
            assert_eq!(group.diagnose(0)?.status, PartitionStatus::Halted);
        }
        Ok(())
    });
}

#[test]
fn failed_tick_without_records_fails_a_drain_a_publish_and_the_close() -> TestResult {
    let mut stage = Stage::new(TopicConfig::new().capacity(1), GroupConfig::stage())?;
    stage.fail_next_tick()?;

    let drained = stage.broker.drain(millis(0));
    assert!(matches!(drained, Err(Error::Halted(_))), "{drained:?}");

    stage.topic.publish(1)?;
    let error = stage.topic.publish(2).unwrap_err();
    assert!(matches!(
        error.kind,
        PublishErrorKind::Full { halt: Some(_), .. }
    ));

    let mut stage = Stage::plain()?;
    stage.fail_next_tick()?;
    stage.topic.finish();
    assert!(matches!(stage.after(0), Err(RecvError::Halted(_))));
    assert!(problems(stage.broker.close()).contains("no heartbeat"));
    Ok(())
}

#[test]
fn retry_or_seek_repairs_a_failed_tick() -> TestResult {
    for seeks in [false, true] {
        let config = GroupConfig::stage().filter(|&value| value > 0);
        let mut stage = Stage::new(TopicConfig::new(), config)?;
        stage.fail_next_tick()?;

        let Err(RecvError::Halted(halt)) = stage.after(0) else {
            panic!("the tick has not halted its stage");
        };

        // The group passes the filtered record during the halt.
        stage.topic.publish_batch(&mut vec![0, 1])?;
        assert!(matches!(stage.after(0), Err(RecvError::Halted(_))));
        assert!(!stage.group.dead_letter_now(halt.position)?);
        assert!(!stage.group.retry_now(at(0, 2))?);

        if seeks {
            stage.group.seek(0, StartAt::Offset(1))?;
        } else {
            assert!(stage.group.retry_now(halt.position)?);
        }

        assert_eq!(stage.after(0), Ok(1));
        assert_eq!(stage.after(5), Ok(0));
        stage.broker.close()?;
    }
    Ok(())
}

#[test]
fn tick_whose_publish_is_refused_by_the_close_does_not_halt() -> TestResult {
    let mut stage = Stage::plain()?;
    let heartbeats = stage
        .broker
        .create_topic("out", TopicConfig::<u64>::new())?;

    stage.clock.advance(millis(5));
    let tick = stage.consumer.try_recv(1)?;
    stage.broker.close()?;
    tick.nack(heartbeats.publish(1).unwrap_err())?;

    assert_eq!(stage.after(0), Err(RecvError::Closed));
    Ok(())
}

#[test]
fn ticks_that_are_always_due_do_not_hide_the_end_from_a_consumer_with_a_receipt() -> TestResult {
    let mut stage = Stage::plain()?;
    stage.topic.publish(7)?;
    let receipt = stage.consumer.try_recv(1)?.detach();
    stage.topic.finish();

    assert_eq!(stage.after(6), Ok(0));
    assert_eq!(stage.after(6), Err(RecvError::Closed));
    Ok(receipt.ack()?)
}

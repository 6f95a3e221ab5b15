//! Waiting for a full batch.

use std::task::Poll;
use std::time::Duration;

use ringlog::config::MemberConfig;
use ringlog::select::Select;
use ringlog::testing::Simulator;
use ringlog::{
    Batch, CancellationToken, DeliveryOrder, Failure, GroupConfig, Overflow, RecvError, StartAt,
    TopicConfig,
};

use super::support::{Batches, NONE, each_kind_and_backend};
use crate::support::{CountingWaker, ORDERS, TestResult, consume, millis};

fn lingering() -> MemberConfig {
    MemberConfig::new("m").linger(millis(10))
}

fn plain() -> GroupConfig<u64> {
    GroupConfig::earliest()
}

#[test]
fn short_batch_waits_from_its_first_record_until_the_limit() {
    each_kind_and_backend(|timed| {
        for order in ORDERS {
            let topic = timed.topic(100);
            let batches = timed.join(&topic.group("g", plain().order(order))?, lingering(), 4);

            // An idle member starts no wait.
            timed.advance(25);
            timed.publish(&topic, [1]);
            timed.advance(9);
            timed.publish(&topic, [2]);
            assert_eq!(batches.take(), NONE, "{order:?}");

            timed.advance(1);
            assert_eq!(batches.take(), [[1, 2]], "{order:?}");

            // The next record has a wait of its own.
            timed.publish(&topic, [3]);
            timed.advance(9);
            assert_eq!(batches.take(), NONE, "{order:?}");
            timed.advance(1);
            assert_eq!(batches.take(), [[3]], "{order:?}");
        }
        Ok(())
    });
}

#[test]
fn full_batch_does_not_wait_and_the_rest_keeps_its_deadline() {
    each_kind_and_backend(|timed| {
        for order in ORDERS {
            let topic = timed.topic(100);
            let batches = timed.join(&topic.group("g", plain().order(order))?, lingering(), 4);

            timed.publish(&topic, 0..3);
            assert_eq!(batches.take(), NONE, "{order:?}");
            timed.publish(&topic, 3..9);
            assert_eq!(batches.take(), [[0, 1, 2, 3], [4, 5, 6, 7]], "{order:?}");

            timed.advance(9);
            assert_eq!(batches.take(), NONE, "{order:?}");
            timed.advance(1);
            assert_eq!(batches.take(), [[8]], "{order:?}");
        }
        Ok(())
    });
}

#[test]
fn record_that_waits_during_a_slow_batch_does_not_wait_again() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let mut consumer = topic.group("g", plain())?.consumer(lingering())?;
    topic.publish_batch(&mut vec![1, 2, 3])?;

    let full = consumer.try_recv(2)?;
    simulator.advance(millis(10));
    full.ack()?;

    assert_eq!(consumer.try_recv(2)?.offsets(), 2..3);
    Ok(())
}

#[test]
fn rest_of_a_ready_batch_does_not_wait_again_after_a_seek() -> TestResult {
    for order in ORDERS {
        let simulator = Simulator::new(1);
        let config = TopicConfig::<u64>::new().capacity(3).key(|value| value);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", plain().order(order))?;
        let mut consumer = group.consumer(lingering())?;

        topic.publish_batch(&mut vec![1, 2, 3])?;
        assert_eq!(Select::new().try_ready(&mut [&mut consumer]), Ok(0));

        group.seek(0, StartAt::Offset(1))?;
        assert_eq!(consume(&mut consumer), [2, 3], "{order:?}");

        // A later record has a wait of its own.
        topic.publish(4)?;
        assert_eq!(consumer.try_recv(3).unwrap_err(), RecvError::Empty);
    }
    Ok(())
}

#[test]
fn batch_is_full_at_the_capacity_of_its_topic() {
    each_kind_and_backend(|timed| {
        for capacity in [1, 2, 3, 1000] {
            let topic = timed.topic(capacity as usize);
            let batches = timed.join(&topic.group("g", plain())?, lingering(), usize::MAX);

            for first in [0, capacity, 2 * capacity] {
                let last = first + capacity - 1;
                timed.publish(&topic, first..last);
                assert_eq!(batches.take(), NONE);

                timed.publish(&topic, [last]);
                assert_eq!(batches.take(), [Vec::from_iter(first..=last)]);
            }
        }
        Ok(())
    });
}

#[test]
fn large_batch_in_key_order_is_not_cut_short() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(1000);
        let group = topic.group("g", plain().order(DeliveryOrder::Key))?;
        let batches = timed.join(&group, lingering(), 100);

        timed.publish(&topic, 0..99);
        timed.publish(&topic, [99]);

        assert_eq!(batches.take(), [Vec::from_iter(0..100)]);
        Ok(())
    });
}

#[test]
fn batch_is_full_at_each_limit_of_its_group() {
    each_kind_and_backend(|timed| {
        for config in [
            plain().max_in_flight(3),
            plain().overflow(Overflow::Block(3)),
        ] {
            let topic = timed.topic(100);
            let batches = timed.join(&topic.group("g", config)?, lingering(), usize::MAX);

            timed.publish(&topic, 0..2);
            assert_eq!(batches.take(), NONE);
            timed.publish(&topic, [2]);
            assert_eq!(batches.take(), [[0, 1, 2]]);
        }
        Ok(())
    });
}

#[test]
fn lingering_reader_that_drops_records_leaves_room_for_a_burst() -> TestResult {
    for overflow in [
        Some(Overflow::DropOldest(8)),
        Some(Overflow::DropNewest(8)),
        None,
    ] {
        let simulator = Simulator::new(1);
        let (topic_config, group_config) = match overflow {
            Some(overflow) => (TopicConfig::new(), GroupConfig::latest().overflow(overflow)),
            None => (
                TopicConfig::new().capacity(8).overwrite_oldest(),
                GroupConfig::latest(),
            ),
        };
        let topic = simulator.broker().create_topic("t", topic_config)?;
        let mut consumer = topic.group("g", group_config)?.consumer(lingering())?;

        // A reader without a linger would receive each burst whole.
        let mut received = 0;
        for _ in 0..10 {
            topic.publish_batch(&mut vec![0_u64; 3])?;

            if let Ok(batch) = consumer.try_recv(100) {
                assert_eq!((batch.len(), batch.gap()), (6, 0), "{overflow:?}");
                received += batch.len();
                batch.ack()?;
            }
        }
        assert_eq!(received, 30);
    }
    Ok(())
}

#[test]
fn batch_is_full_at_the_limit_of_a_later_stage() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let batches = timed.join(&topic.group("first", plain())?, lingering(), 50);

        topic.group("second", plain().after(["first"]).order_only())?;
        let blocking = plain().overflow(Overflow::Block(3));
        topic.group("third", blocking.after(["second"]).order_only())?;

        timed.publish(&topic, 0..2);
        assert_eq!(batches.take(), NONE);
        timed.publish(&topic, [2]);
        assert_eq!(batches.take(), [[0, 1, 2]]);
        Ok(())
    });
}

#[test]
fn receipts_leave_less_room_to_wait_for() -> TestResult {
    for (capacity, max_in_flight) in [(6, 100), (100, 6)] {
        let simulator = Simulator::new(1);
        let config = TopicConfig::new().capacity(capacity);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", plain().max_in_flight(max_in_flight))?;
        let mut consumer = group.consumer(lingering())?;

        topic.publish_batch(&mut vec![0; 5])?;
        let _receipt = consumer.try_recv(4)?.detach();
        assert_eq!(consumer.try_recv(4).unwrap_err(), RecvError::Empty);

        topic.publish(0)?;
        assert_eq!(consumer.try_recv(4)?.offsets(), 4..6);
    }
    Ok(())
}

#[test]
fn batches_that_a_filter_splits_share_one_wait() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let group = topic.group("g", plain().filter(|value| value % 2 == 0))?;
        let batches = timed.join(&group, lingering(), 8);

        timed.publish(&topic, [0]);
        timed.advance(9);
        timed.publish(&topic, 1..5);
        assert_eq!(batches.take(), NONE);
        timed.advance(1);
        assert_eq!(batches.take(), [[0], [2], [4]]);

        timed.publish(&topic, 6..14);
        assert_eq!(batches.take(), [[6], [8], [10], [12]]);
        Ok(())
    });
}

#[test]
fn each_partition_has_its_own_wait() {
    each_kind_and_backend(|timed| {
        // With more than eight, the member passes over the idle ones.
        for partitions in [2, 20] {
            let topic = timed.topic_with(|config| config.partitions(partitions));
            let batches = timed.join(&topic.group("g", plain())?, lingering(), 4);

            for partition in [0, 1] {
                topic.publish_to(partition, partition.into())?;
                timed.publish(&topic, []);
                timed.advance(5);
            }
            assert_eq!(batches.take(), [[0]]);

            timed.advance(5);
            assert_eq!(batches.take(), [[1]]);
        }
        Ok(())
    });
}

#[test]
fn members_in_shared_order_wait_for_one_batch() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let group = topic.group("g", plain().order(DeliveryOrder::Shared))?;
        let members = ["a", "b", "c"]
            .map(|name| timed.join(&group, MemberConfig::new(name).linger(millis(10)), 4));
        let take_all = || Vec::from_iter(members.iter().flat_map(Batches::take));

        timed.publish(&topic, 0..3);
        assert_eq!(take_all(), NONE);
        timed.publish(&topic, 3..5);
        assert_eq!(take_all(), [[0, 1, 2, 3]]);

        timed.advance(10);
        assert_eq!(take_all(), [[4]]);
        Ok(())
    });
}

#[test]
fn stage_counts_the_records_that_its_upstream_group_has_finished() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let mut first = topic.group("first", GroupConfig::stage())?.consumer("m")?;
        let config = GroupConfig::stage().after(["first"]).order_only();
        let batches = timed.join(&topic.group("second", config)?, lingering(), 4);

        timed.publish(&topic, 0..10);
        topic.finish();

        first.try_recv(3)?.ack()?;
        timed.run();
        assert_eq!(batches.take(), NONE);

        first.try_recv(3)?.ack()?;
        timed.run();
        assert_eq!(batches.take(), [[0, 1, 2, 3]]);

        // A halt leaves nothing more to wait for.
        first.try_recv(1)?.nack("bad")?;
        timed.run();
        assert_eq!(batches.take(), [[4, 5]]);
        Ok(())
    });
}

#[test]
fn retry_does_not_wait_for_a_linger() {
    each_kind_and_backend(|timed| {
        for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
            let topic = timed.topic(100);
            let group = topic.group("g", plain().order(order))?;

            let mut failure = Some(Failure::retry_after(millis(3), "busy"));
            let fail_once = move |_: &Batch<'_, u64>| failure.take().map_or(Ok(()), Err);
            let batches = timed.join_with(&group, lingering(), 4, fail_once);

            timed.publish(&topic, [1]);
            timed.advance(10);
            timed.publish(&topic, [2]);
            timed.advance(2);
            assert_eq!(batches.take(), [[1]], "{order:?}");

            timed.advance(1);
            assert_eq!(batches.take(), [[1]], "{order:?}");
            timed.advance(10);
            assert_eq!(batches.take(), [[2]], "{order:?}");
        }
        Ok(())
    });
}

#[test]
fn lingering_records_use_up_no_lease() {
    each_kind_and_backend(|timed| {
        let topic = timed.topic(100);
        let group = topic.group("g", plain().lease(millis(2)))?;
        let batches = timed.join(&group, lingering(), 4);

        timed.publish(&topic, [1]);
        timed.advance(10);

        assert_eq!(batches.take(), [[1]]);
        assert_eq!(group.stats().counters.retried, 0);
        Ok(())
    });
}

#[test]
fn end_of_the_topic_delivers_a_lingering_batch_at_once() {
    each_kind_and_backend(|timed| {
        for order in ORDERS {
            let topic = timed.topic(100);
            let batches = timed.join(&topic.group("g", plain().order(order))?, lingering(), 4);

            timed.publish(&topic, [1, 2]);
            topic.finish();
            timed.run();

            assert_eq!(batches.take(), [[1, 2]], "{order:?}");
        }
        Ok(())
    });
}

#[test]
fn close_and_unsubscribe_deliver_a_lingering_batch_at_once() -> TestResult {
    for closes in [true, false] {
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", plain())?;

        let member = MemberConfig::new("m").linger(Duration::from_hours(1));
        let subscription = group.subscribe_batch(member, |_| Ok(()))?;
        topic.publish(1)?;
        simulator.run_until_idle();
        assert_eq!(group.lag()?, 1);

        let start = simulator.now();
        if closes {
            simulator.broker().close()?;
        } else {
            subscription.unsubscribe(millis(100))?;
        }

        assert_eq!(group.stats().counters.acked, 1);
        assert_eq!(simulator.now(), start);
    }
    Ok(())
}

#[test]
fn cancelled_receive_returns_its_lingering_batch() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let mut consumer = topic.group("g", plain())?.consumer(lingering())?;

    topic.publish(1)?;
    assert_eq!(consumer.try_recv(4).unwrap_err(), RecvError::Empty);

    let token = CancellationToken::new();
    let mut consumer = consumer.with_cancellation(token.clone());
    token.cancel();

    consumer.recv(4)?.ack()?;
    assert_eq!(consumer.recv(4).unwrap_err(), RecvError::Cancelled);
    Ok(())
}

#[test]
fn deleted_group_does_not_linger_before_it_ends() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", plain())?;
    let mut consumer = group.consumer(lingering())?;

    topic.publish(1)?;
    assert_eq!(consumer.try_recv(4).unwrap_err(), RecvError::Empty);
    group.delete()?;

    let end = consumer.try_recv(4).unwrap_err();
    assert!(matches!(end, RecvError::Incomplete { unacked: 1, .. }));
    Ok(())
}

#[test]
fn readiness_agrees_with_the_last_receive() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::new(StartAt::Latest);
    let mut consumer = topic.group("g", config)?.consumer(lingering())?;
    let waker = std::sync::Arc::new(CountingWaker::default());

    topic.publish(1)?;
    assert_eq!(consumer.try_recv(2).unwrap_err(), RecvError::Empty);
    assert_eq!(waker.poll(&mut consumer), Poll::Pending);

    topic.publish(2)?;
    assert!(waker.take());
    assert_eq!(Select::new().try_ready(&mut [&mut consumer]), Ok(0));
    consumer.try_recv(2)?.ack()?;

    topic.publish(3)?;
    assert_eq!(waker.poll(&mut consumer), Poll::Pending);
    waker.take();
    simulator.advance(millis(10));

    assert!(waker.take());
    assert_eq!(waker.poll(&mut consumer), Poll::Ready(()));
    assert_eq!(consume(&mut consumer), [3]);
    Ok(())
}

//! Records that a group loses while they wait for a retry, for their key or in a copy.

use std::sync::mpsc;

use ringlog::testing::Simulator;
use ringlog::{
    DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, RetryPolicy, TopicConfig,
};

use crate::support::*;

#[test]
fn gap_below_a_reported_gap_is_reported_by_the_next_delivery_after_it() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().capacity(5))?;
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Shared)
        .overflow(Overflow::DropOldest(2));
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    topic.publish_batch(&mut vec![0, 1])?;
    let oldest = consumer.try_recv(2)?.detach();
    topic.publish_batch(&mut vec![2, 3, 4])?;
    let batch = consumer.try_recv(2)?;
    assert_eq!((batch.offsets(), batch.gap()), (3..5, 1));
    batch.ack()?;

    oldest.release()?;
    topic.publish(5)?;
    let batch = consumer.try_recv(2)?;
    assert_eq!((batch.offsets(), batch.gap()), (1..2, 1));
    Ok(())
}

/// Adds a push member that reports each value, and delays the value 0 for an hour.
fn subscribe(group: &Group<u64>) -> Result<mpsc::Receiver<u64>, Error> {
    let (sender, receiver) = mpsc::channel();
    group.subscribe("push", move |record| {
        sender.send(*record).unwrap();
        if *record == 0 {
            Err(Failure::retry_after(secs(3600), "failed"))
        } else {
            Ok(())
        }
    })?;
    Ok(receiver)
}

#[test]
fn idle_member_wakes_when_a_record_that_waits_for_its_key_is_overwritten() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .capacity(2)
        .overwrite_oldest()
        .key_with(|value| value % 10);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group(
        "g",
        GroupConfig::latest()
            .order(DeliveryOrder::Key)
            .max_in_flight(2),
    )?;
    let mut consumer = group.consumer("pull")?;
    topic.publish_batch(&mut vec![1, 11])?;
    let _held = consumer.try_recv(1)?;
    let received = subscribe(&group)?;
    simulator.run_until_idle();

    topic.publish_batch(&mut vec![2, 3])?;
    simulator.run_until_idle();
    assert_eq!(Vec::from_iter(received.try_iter()), [2, 3]);
    Ok(())
}

#[test]
fn idle_member_wakes_when_the_oldest_record_of_a_key_expires() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .max_age(secs(10))
        .key_with(|value| value % 10);
    let topic = simulator.broker().create_topic("t", config)?;
    let received = subscribe(&topic.group("g", GroupConfig::latest().order(DeliveryOrder::Key))?)?;
    topic.publish(0)?;
    simulator.advance(secs(5));
    topic.publish(10)?;
    simulator.advance(secs(6));
    assert_eq!(Vec::from_iter(received.try_iter()), [0, 10]);
    Ok(())
}

#[test]
fn overwritten_record_of_a_drop_newest_group_expires_at_its_own_age() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().capacity(2).max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;
    let received = subscribe(&group)?;
    topic.publish(0)?;
    simulator.advance(secs(5));
    topic.publish_batch(&mut vec![1, 2, 3, 4])?;
    simulator.advance(secs(6));
    assert_eq!(Vec::from_iter(received.try_iter()), [0, 1]);
    let counters = group.stats().counters;
    assert_eq!((counters.expired, counters.dropped), (1, 3));
    Ok(())
}

#[test]
fn overwritten_record_is_a_dead_letter_when_a_member_finds_its_lease_expired() -> TestResult {
    // The seed decides whether the timer or the member, whose retry is due, finds the expiry.
    for seed in 0..16 {
        let simulator = Simulator::new(seed);
        let config = TopicConfig::<u64>::new().capacity(3).overwrite_oldest();
        let topic = simulator.broker().create_topic("t", config)?;
        let config = GroupConfig::latest()
            .order(DeliveryOrder::Shared)
            .lease(secs(3600));
        let group = topic.group("g", config.retry(RetryPolicy::immediate(2)))?;
        let mut consumer = group.consumer("pull")?;
        topic.publish(7)?;
        let _held = consumer.try_recv(1)?;
        let received = subscribe(&group)?;
        topic.publish_batch(&mut vec![0, 1, 2])?;
        simulator.advance(secs(3600));
        assert_eq!(
            Vec::from_iter(received.try_iter()),
            [0, 1, 2, 0],
            "seed {seed}"
        );

        let dead_letters = group.dead_letters(None, 10)?;
        assert_eq!(
            (dead_letters[0].position(), dead_letters[0].kind()),
            (at(0, 0), "Lost")
        );
        assert_eq!(group.stats().counters.skipped, 0);
    }
    Ok(())
}

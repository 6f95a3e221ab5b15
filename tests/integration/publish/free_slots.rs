//! Reserving the next slot, and counting the free ones.

use std::io;

use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{Error, GroupConfig, Overflow, PublishErrorKind, Topic, TopicConfig};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{CAPACITIES, TestResult, consume};

#[test]
fn slot_whose_read_has_failed_is_not_published() -> TestResult {
    // The read writes to the buffer before it fails.
    let read_into = |packet: u64, buffer: &mut u64| {
        *buffer = packet;
        match packet % 3 {
            2 => Err(io::Error::other("the packet is truncated")),
            _ => Ok(()),
        }
    };

    for backend in BACKENDS {
        for capacity in CAPACITIES {
            let simulator = backend.simulator();
            let config = backend.config().capacity(capacity as usize).factory(|| 0);
            let (topic, mut feed) = simulator.broker().create_single_producer("t", config)?;
            let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

            let mut received = Vec::new();
            for packet in 0..200 {
                let mut slot = feed.reserve()?;
                if read_into(packet, &mut slot).is_ok() {
                    slot.publish()?;
                }

                simulator.run_until_idle();
                received.extend(consume(&mut consumer));
            }

            assert_eq!(received.len(), 134);
            assert!(received.iter().all(|packet| packet % 3 != 2));
        }
    }
    Ok(())
}

#[test]
fn slot_that_is_reserved_before_the_end_is_refused_after_it() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().factory(|| 0);
    let (topic, mut feed) = simulator.broker().create_single_producer("t", config)?;

    // The first publish opens the fast path.
    feed.reserve()?.publish()?;
    let slot = feed.reserve()?;
    topic.finish();

    let error = slot.publish().unwrap_err();
    assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
    assert_eq!(topic.stats().partitions[0].end, 1);
    Ok(())
}

/// Checks that exactly `remaining_capacity` records can be published, and returns that number.
#[track_caller]
fn use_remaining_capacity(topic: &Topic<u64>) -> usize {
    let remaining = topic.remaining_capacity(0).unwrap();

    for left in (0..remaining).rev() {
        topic.try_publish(0).unwrap();
        assert_eq!(topic.remaining_capacity(0).unwrap(), left);
    }
    assert!(topic.try_publish(0).is_err());
    remaining
}

#[test]
fn remaining_capacity_follows_the_slowest_group() -> TestResult {
    for capacity in CAPACITIES.map(|capacity| capacity as usize) {
        let simulator = Simulator::new(1);
        let config = TopicConfig::new().capacity(capacity);
        let topic = simulator.broker().create_topic("t", config)?;
        let mut fast = topic.consumer(GroupConfig::earliest())?;
        let mut slow = topic.consumer(GroupConfig::earliest())?;
        assert_eq!(use_remaining_capacity(&topic), capacity);

        consume(&mut fast);
        assert_eq!(use_remaining_capacity(&topic), 0);

        slow.recv(1)?.ack()?;
        assert_eq!(use_remaining_capacity(&topic), 1);
    }
    Ok(())
}

#[test]
fn remaining_capacity_follows_the_other_limits_on_records() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let broker = simulator.broker();
    let config = || TopicConfig::new().capacity(8);

    let blocked = broker.create_topic("blocked", config())?;
    blocked.group("g", GroupConfig::earliest().overflow(Overflow::Block(3)))?;
    assert_eq!(use_remaining_capacity(&blocked), 3);

    let kept = broker.create_topic("kept", config().retention(RetentionPolicy::Backlog))?;
    assert_eq!(use_remaining_capacity(&kept), 8);

    // A slot of a durable topic is free once its record is stored.
    let durable = broker.create_topic("durable", config().durable())?;
    assert_eq!(use_remaining_capacity(&durable), 8);
    durable.flush()?;
    assert_eq!(use_remaining_capacity(&durable), 8);
    Ok(())
}

#[test]
fn groups_that_drop_records_use_no_capacity() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(4))?;
    topic.group(
        "a",
        GroupConfig::earliest().overflow(Overflow::DropOldest(2)),
    )?;
    topic.group("b", GroupConfig::latest().overflow(Overflow::DropNewest(2)))?;

    for value in 0..20 {
        assert_eq!(topic.remaining_capacity(0)?, 4);
        topic.try_publish(value)?;
    }

    assert!(matches!(
        topic.remaining_capacity(1),
        Err(Error::PartitionNotFound(1))
    ));
    Ok(())
}

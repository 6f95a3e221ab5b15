//! A consumer leaves when it is done: the recipe of `Group::consumer`, run.

use super::SECOND;
use super::lab::{Lab, balanced};
use ringlog::{Consumer, Failure, Group, GroupConfig, Order, Retry, Topic, TopicConfig};

fn ends(topic: &Topic<u64>) -> Vec<u64> {
    (0..topic.partitions()).filter_map(|partition| topic.end(partition)).collect()
}

fn owes(group: &Group<u64>, consumer: &Consumer<u64>, ends: &[u64]) -> bool {
    let lanes = group.stats().lanes;
    let own = group.assignment().into_iter().filter(|dealt| &*dealt.member == consumer.name());
    own.flat_map(|dealt| dealt.partitions).any(|p| lanes[p as usize].committed < ends[p as usize])
}

// X29
#[test]
fn a_consumer_that_drains_waits_for_retries_and_receipts_and_not_for_later_records() {
    for order in [Order::Partition, Order::Shared, Order::Key] {
        let lab = Lab::new(1);
        let topic = lab.broker.create_topic("t", TopicConfig::new().key(|_: &u64| "key")).unwrap();
        let group = topic.group("g", GroupConfig::earliest().order(order).retry(Retry::constant(3, SECOND))).unwrap();
        let mut consumer = group.consumer("c").unwrap();
        topic.publish(0).unwrap();
        let ends = ends(&topic);
        consumer.try_poll(1).unwrap().nack(Failure::new("no")).unwrap();
        assert!(consumer.try_poll(1).unwrap().is_empty() && owes(&group, &consumer, &ends), "{order:?}");
        lab.clock.advance(SECOND);
        let receipt = consumer.try_poll(1).unwrap().detach();
        topic.publish(1).unwrap();
        assert!(owes(&group, &consumer, &ends), "{order:?}");
        receipt.ack().unwrap();
        assert!(!owes(&group, &consumer, &ends), "{order:?}");
        drop(consumer);
        assert_eq!((balanced(&group).acked(), group.lag()), (1, 1), "{order:?}");
    }
}

#[test]
fn a_partition_that_goes_to_another_member_is_not_drained() {
    let lab = Lab::new(1);
    let topic = lab.topic(2, 8);
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("c").unwrap();
    topic.publish_to(1, 7).unwrap();
    let ends = ends(&topic);
    assert!(owes(&group, &consumer, &ends));
    let mut other = group.consumer("other").unwrap();
    assert!(consumer.try_poll(1).unwrap().is_empty() && !owes(&group, &consumer, &ends));
    assert_eq!(other.try_poll(1).unwrap().len(), 1);
}

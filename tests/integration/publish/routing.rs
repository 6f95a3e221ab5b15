//! Choosing the partition of a record.

use ringlog::PublishErrorKind::PartitionNotFound;
use ringlog::config::presets::{Crc32, JavaString, Sticky, handbook, lease};
use ringlog::config::{MemberConfig, Partitioner, RoundRobin};
use ringlog::{Broker, GroupConfig, Topic, TopicConfig};

use crate::support::*;

/// A payload that is its own key.
type Key = Option<&'static str>;

fn keyed_topic(config: TopicConfig<Key>, partitions: u32) -> (Broker, Topic<Key>) {
    let broker = Broker::new();
    let topic = broker
        .create_topic("t", config.partitions(partitions).key(|key| key))
        .unwrap();
    (broker, topic)
}

fn route(config: TopicConfig<Key>, partitions: u32, keys: &[Key]) -> Vec<u32> {
    let (_broker, topic) = keyed_topic(config, partitions);
    keys.iter()
        .map(|&key| topic.publish(key).unwrap().partition)
        .collect()
}

// B-1, B-V13, X10
#[test]
fn presets_route_known_keys_to_known_partitions() {
    let keys = ["alice", "bob", "carol", "user-a", "user-b"].map(Some);
    assert_eq!(route(handbook::topic(), 2, &keys), [1, 0, 1, 0, 0]);
    assert_eq!(route(handbook::topic(), 4, &keys[..3]), [3, 0, 3]);
    assert_eq!(route(lease::topic(2, 8), 2, &keys), [0, 1, 1, 1, 0]);
    assert_eq!(
        route(lease::topic(2, 8).partitioner(Crc32::new()), 2, &keys),
        [1, 0, 1, 0, 0]
    );

    // With the largest number of partitions, the result shows the whole hash.
    let crc32 = |key: &str| Crc32::new().for_key(key.as_bytes(), u32::MAX).unwrap();
    let java = |key: &str| JavaString::new().for_key(key.as_bytes(), u32::MAX).unwrap();
    assert_eq!(
        ["user-a", "user-b"].map(crc32),
        [357_373_920, 2_353_284_698]
    );
    assert_eq!(
        ["user-a", "user-b"].map(java),
        [u32::MAX - 836_031_777, u32::MAX - 836_031_776]
    );
}

// A-2, A-T5, B-2, B-38
#[test]
fn key_always_goes_to_the_partition_that_partition_for_returns() -> TestResult {
    for config in [TopicConfig::new(), handbook::topic(), lease::topic(1, 64)] {
        let (_broker, topic) = keyed_topic(config, 8);
        let partition = topic.partition_for(&Some("alice")).unwrap();
        for offset in 0..50 {
            assert_eq!(topic.publish(Some("alice"))?, at(partition, offset));
        }
        assert_eq!(topic.partition_for(&None), None);
    }
    Ok(())
}

// X10
#[test]
fn default_hash_spreads_consecutive_integers() -> TestResult {
    let config = TopicConfig::<u64>::new().partitions(8).key(|key| key);
    let broker = Broker::new();
    let topic = broker.create_topic("t", config)?;
    topic.publish_batch(&mut (0..8000).collect())?;
    assert!(
        topic
            .stats()
            .partitions
            .iter()
            .all(|log| (900..1100).contains(&log.end))
    );
    Ok(())
}

// A-T20
#[test]
fn records_without_a_key_take_the_partitions_in_turn() {
    assert_eq!(
        route(handbook::topic(), 3, &[None; 7]),
        [0, 1, 2, 0, 1, 2, 0]
    );
    let config = handbook::topic().partitioner(RoundRobin::new());
    assert_eq!(route(config, 3, &[Some("alice"); 4]), [0, 1, 2, 0]);
}

// A-41, A-E10, A-T22
#[test]
fn sticky_partitioner_moves_on_after_16_records() {
    let sticky = || handbook::topic().partitioner(Sticky::new());
    assert_eq!(
        route(sticky(), 2, &[None; 48]),
        [[0; 16], [1; 16], [0; 16]].concat()
    );
    assert_eq!(route(sticky(), 2, &[Some("alice"), Some("bob")]), [1, 0]);
}

#[test]
fn unknown_partition_returns_the_value() {
    let (_broker, topic) = keyed_topic(TopicConfig::new(), 2);
    let error = topic.publish_to(2, Some("alice")).unwrap_err();
    assert!(matches!(error.kind, PartitionNotFound { partition: 2, .. }));
    assert_eq!(error.into_value(), Some("alice"));
}

//
#[test]
fn batch_routes_each_record_as_a_single_publish_does() -> TestResult {
    let keys = [
        Some("alice"),
        None,
        Some("bob"),
        None,
        None,
        Some("carol"),
        None,
    ]
    .repeat(3);
    let expected = route(handbook::topic(), 3, &keys);
    let (_broker, topic) = keyed_topic(handbook::topic(), 3);
    topic.publish_batch(&mut keys.clone())?;
    topic.publish_batch(&mut Vec::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    for partition in 0..3 {
        let mut consumer = group.consumer(MemberConfig::new("m").partitions([partition]))?;
        let routed = keys.iter().zip(&expected).filter(|&(_, &p)| p == partition);
        assert_eq!(
            consume(&mut consumer),
            Vec::from_iter(routed.map(|(&key, _)| key))
        );
    }
    Ok(())
}

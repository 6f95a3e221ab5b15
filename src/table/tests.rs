//! Tests that need the crate's count of the locks that a thread has taken.

use std::time::Duration;

use super::{Table, TableConfig};
use crate::broker::Broker;
use crate::config::TopicConfig;
use crate::sync::LOCKS_TAKEN;

#[test]
fn reading_a_table_takes_no_lock() {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new()).unwrap();
    let config = TableConfig::new(2, |value: &u64| value % 2);
    let (table, mut changes) = Table::new(&topic, "latest", config).unwrap();

    topic.publish_batch(&mut vec![1, 2, 3]).unwrap();
    broker.drain(Duration::from_secs(60)).unwrap();

    let before = LOCKS_TAKEN.get();
    assert_eq!(table.get(&1), Some(3));
    assert_eq!(changes.try_iter().count(), 2);
    assert_eq!(LOCKS_TAKEN.get(), before);
}

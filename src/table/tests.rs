//! Tests of the index, and those that need the crate's count of the locks that a thread has taken.

use std::hash::{Hash, Hasher};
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

/// A key whose hash is the same as that of many others.
#[derive(Clone, PartialEq, Eq)]
struct Colliding(u64);

impl Hash for Colliding {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0 % 3);
    }
}

#[test]
fn index_keeps_colliding_keys_apart_while_it_grows() {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new()).unwrap();
    let config = TableConfig::new(100, |value: &u64| Colliding(*value));
    let (table, _changes) = Table::new(&topic, "latest", config).unwrap();

    for len in 1..=70 {
        topic.publish(len - 1).unwrap();
        broker.drain(Duration::from_secs(60)).unwrap();

        assert_eq!([table.len(), table.iter().len()], [len as usize; 2]);
        assert!((0..len).all(|key| table.get(&Colliding(key)) == Some(key)));
        assert_eq!(table.get(&Colliding(len)), None);
    }
}

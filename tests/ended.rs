//! A group that two end at once, as who unsubscribes and the member's own thread do, is in the account once.
#![forbid(unsafe_code)]

use ringlog::{Broker, GroupConfig, Retain, TopicConfig};
use std::sync::{Arc, Barrier};
use std::thread;

/// Its destructor says when it begins, and ends when it is told to.
struct Halts(Arc<Barrier>);

impl Drop for Halts {
    fn drop(&mut self) {
        self.0.wait();
        self.0.wait();
    }
}

/// Deletes a group that has one record left, and does `meanwhile`, while another deletion is halted in the first partition.
fn deleted_twice<V>(broker: &Broker, partitions: u32, meanwhile: impl FnOnce() -> V) -> V {
    let topic = broker.create_topic("t", TopicConfig::new().partitions(partitions).retain(Retain::Unacked)).unwrap();
    let (group, halt) = (topic.group("g", GroupConfig::earliest()).unwrap(), Arc::new(Barrier::new(2)));
    topic.publish_to(0, Halts(halt.clone())).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| group.delete());
        halt.wait();
        group.delete();
        let found = meanwhile();
        halt.wait();
        found
    })
}

// C-27
#[test]
fn a_group_of_which_two_end_a_partition_each_is_counted_once() {
    let broker = Broker::new();
    deleted_twice(&broker, 2, || ());
    let ended = broker.close(None).ended;
    assert_eq!((ended.groups, ended.left), (1, 1));
}

// C-27
#[test]
fn a_group_is_counted_when_a_deletion_returns_though_another_came_first() {
    let broker = Broker::new();
    let ended = deleted_twice(&broker, 1, || broker.close(None).ended);
    assert_eq!((ended.groups, ended.left), (1, 1));
}

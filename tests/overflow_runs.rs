//! A mailbox is read in runs, and its records are taken one by one: the rest of a run waits like any other record.
#![forbid(unsafe_code)]

use ringlog::{Broker, BrokerConfig, Group, GroupConfig, Manual, ManualClock, Overflow, Record, Topic, TopicConfig};
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The seed chooses how long a run may be.
const SEEDS: Range<u64> = 0..8;

fn config() -> TopicConfig<u64> {
    TopicConfig::new().capacity(64).block(Some(Duration::ZERO))
}

/// How many of them found room.
fn publish(topic: &Topic<u64>, values: Range<u64>) -> usize {
    values.filter(|value| topic.publish(*value).is_ok()).count()
}

/// What `look` says of each record while that is in hand.
fn handled<V: Send + 'static>(group: &Group<u64>, seed: u64, look: impl Fn(u64) -> V + Send + 'static) -> Vec<V> {
    let (manual, (tell, told)) = (Manual::new(seed), mpsc::channel());
    let handle = move |record: &Record<'_, u64>| tell.send(look(**record)).unwrap();
    group.member("m").run(&manual).subscribe(handle).unwrap();
    manual.run(1_000);
    assert!(group.stats().balances() && group.delete());
    manual.run(1_000);
    told.try_iter().collect()
}

// C-11
#[test]
fn the_rest_of_a_run_is_dropped_for_what_comes() {
    for seed in SEEDS {
        let broker = Broker::new();
        let topic = broker.create_topic("t", config()).unwrap();
        let group = topic.group("g", GroupConfig::latest().overflow(Overflow::drop_oldest(4))).unwrap();
        publish(&topic, 0..4);
        let seen = handled(&group, seed, move |value| {
            if value == 1 {
                publish(&topic, 4..7);
            }
            value
        });
        assert_eq!((seen, group.stats().dropped()), (vec![0, 1, 3, 4, 5, 6], 1), "seed {seed}");
    }
}

// C-12
#[test]
fn each_record_of_a_run_makes_room_for_one() {
    for seed in SEEDS {
        let broker = Broker::new();
        let topic = broker.create_topic("t", config()).unwrap();
        let group = topic.group("g", GroupConfig::latest().overflow(Overflow::block(56))).unwrap();
        assert_eq!(publish(&topic, 0..64), 56);
        let room = handled(&group, seed, move |value| (value < 56).then(|| publish(&topic, 100..110)));
        assert_eq!(room[..56], [Some(1); 56], "seed {seed}");
    }
}

// C-32
#[test]
fn what_is_counted_as_too_old_is_not_handed_over() {
    for (seed, rule) in SEEDS.flat_map(|seed| [(seed, Overflow::drop_oldest(4)), (seed, Overflow::block(4))]) {
        let clock = Arc::new(ManualClock::new());
        let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
        let topic = broker.create_topic("t", config().max_age(Duration::from_secs(10))).unwrap();
        let group = topic.group("g", GroupConfig::latest().overflow(rule)).unwrap();
        publish(&topic, 0..4);
        let own = group.clone();
        let seen = handled(&group, seed, move |value| {
            clock.advance(Duration::from_secs(11));
            (value, own.stats().expired())
        });
        assert_eq!((seen, group.stats().expired()), (vec![(0, 3)], 3), "seed {seed}");
    }
}

// C-13
#[test]
fn while_a_gap_is_told_one_record_is_in_hand_and_the_rest_waits() {
    for seed in SEEDS {
        let (broker, (tell, told)) = (Broker::new(), mpsc::channel());
        let topic = broker.create_topic("t", config()).unwrap();
        let own = topic.clone();
        let config = GroupConfig::latest().overflow(Overflow::drop_oldest(4));
        let config = config.on_gap(move |_| tell.send(own.find_group("g").unwrap().stats().waiting()).unwrap());
        let group = topic.group("g", config).unwrap();
        publish(&topic, 0..6);
        assert_eq!(handled(&group, seed, |value| value), [2, 3, 4, 5]);
        assert_eq!(told.try_iter().collect::<Vec<_>>(), [3], "seed {seed}");
    }
}

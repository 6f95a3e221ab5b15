//! Draws the settings of a scenario.

use std::time::Duration;

use ringlog::{DeliveryOrder, Overflow, StartAt};

use super::random::{Random, when};
use crate::scenario::{Driver, GroupSettings, Linger, Records, Settings, TableSettings, TopicKind};

/// Returns settings that the library may refuse.
pub(super) fn draw(random: &mut Random) -> Settings {
    let kind = random.pick(&[
        (8, TopicKind::Plain),
        (2, TopicKind::Overwrite),
        (3, TopicKind::Unacked),
        (2, TopicKind::MaxAge),
        (3, TopicKind::Durable),
        (1, TopicKind::Prepared),
    ]);

    // A run has at most a quarter of the capacity, so only the last two capacities have runs.
    let capacity = random.pick(&[(3, 1), (5, 2), (4, 3), (4, 4), (2, 8), (2, 12)]);

    // The store of a durable topic shows only its first partition.
    let has_partitions = kind != TopicKind::Durable && random.percent(15);

    let count = random.pick(&[(4, 1), (5, 2), (1, 3)]);
    let groups = (0..count).map(|index| draw_group(random, index, count, capacity));
    let mut groups = Vec::from_iter(groups);

    // Most of these settings switch off the lock-free paths, which have the most room for races.
    if random.percent(30) {
        for group in &mut groups {
            group.order = DeliveryOrder::Partition;
            group.overflow = None;
            group.filters = false;
            group.max_in_flight = None;
        }
    }

    Settings {
        kind,
        is_recent: kind != TopicKind::Unacked && random.percent(50),
        confirms: kind == TopicKind::Durable && random.percent(60),
        is_single_producer: random.percent(30),
        capacity,
        partitions: if has_partitions { 2 } else { 1 },
        table: random.percent(8).then(|| draw_table(random, &groups)),
        groups,
        records: Records {
            seed: random.bits(),
        },
    }
}

fn draw_group(random: &mut Random, index: usize, count: usize, capacity: usize) -> GroupSettings {
    // No stage can run after a group that drops records or does not exist yet.
    let is_last = index + 1 == count;

    let limit = random.among(1..=capacity.clamp(2, 4) - 1);
    let overflow = random.pick(&[
        (12, None),
        (when(capacity > 1, 2), Some(Overflow::Block(limit))),
        (
            when(capacity > 1 && is_last, 3),
            Some(Overflow::DropOldest(limit)),
        ),
        (
            when(capacity > 1 && is_last, 2),
            Some(Overflow::DropNewest(limit)),
        ),
    ]);
    let drops_newest = matches!(overflow, Some(Overflow::DropNewest(_)));

    let order = random.pick(&[
        (6, DeliveryOrder::Partition),
        (2, DeliveryOrder::Shared),
        (2, DeliveryOrder::Key),
    ]);
    let start = if drops_newest || random.percent(20) {
        StartAt::Latest
    } else {
        StartAt::Earliest
    };

    let halts = order != DeliveryOrder::Key && random.percent(25);

    GroupSettings {
        after: Vec::from_iter((0..index).filter(|_| !drops_newest && random.percent(75))),
        order,
        overflow,
        filters: random.percent(20),
        has_lease: random.percent(20),
        halts,
        has_backoff: random.percent(30),
        max_in_flight: random.percent(15).then(|| random.among(1..=2)),
        start,
        is_late: is_last && random.percent(10),
        members: random.pick(&[(2, 1), (1, 2)]),
        drivers: [draw_driver(random, capacity), draw_driver(random, capacity)],
        prefetch: random.percent(25).then(|| random.among(1..=3)),
        linger: random.percent(15).then(|| Linger {
            limit: draw_timer(random),
            batch: random.among(2..=4),
        }),
        tick: (halts && random.percent(40)).then(|| draw_timer(random)),
    }
}

/// Returns a time that passes in one advance of the clock, or in two.
fn draw_timer(random: &mut Random) -> Duration {
    Duration::from_secs(random.pick(&[(3, 7), (1, 27)]))
}

fn draw_driver(random: &mut Random, capacity: usize) -> Driver {
    let has_runs = capacity > 4;

    random.pick(&[
        (12, Driver::Pull),
        (if has_runs { 20 } else { 3 }, Driver::Handler),
        (3, Driver::BatchHandler),
        (2, Driver::Stream),
        (3, Driver::Run),
    ])
}

fn draw_table(random: &mut Random, groups: &[GroupSettings]) -> TableSettings {
    let can_follow = |&index: &usize| !groups[index].drops() && !groups[index].is_late;
    let upstream = (0..groups.len()).filter(can_follow);

    TableSettings {
        after: Vec::from_iter(upstream.filter(|_| random.percent(25))),
        is_late: random.percent(20),
    }
}

//! Durable topics, against a plain file and another embedded log.

use std::time::Duration;

use ringlog::codec::{MessagePack, Postcard};

use super::common::{PUBLISH_BATCH, UNPINNED};
use crate::durable::{self, Neighbors};
use crate::runner::harness::{Setup, Traffic};
use crate::scenario::Metric::{Cpu, Percentile, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};
use crate::waiting_publishers;

const GROUP_COMMIT: &[&str] = &["write + fdatasync, with group commit"];
const ALONE: &[&str] = &["the same, alone"];

pub(super) fn all() -> Vec<Scenario> {
    const FILE: &[&str] = &["write + fdatasync"];

    let publishers = || {
        vec![
            Queue::new("ringlog", |setup| durable::ringlog(setup, false).0),
            Queue::new(FILE[0], durable::file),
            Queue::new("kafko", |setup| durable::kafko_publish(setup, 4096)),
            Queue::new("kafko, no index", |setup| {
                durable::kafko_publish(setup, u64::MAX)
            }),
        ]
    };
    let against_file = || compare(Time, FILE);
    let against_kafko = || compare(Time, &["kafko"]);
    let batch = Queue::new(PUBLISH_BATCH, |setup| durable::ringlog(setup, true).0);
    vec![
        scenario(
            "Durable publish, 1,000 per sync",
            Setup {
                records: 100_000,
                batch: 1000,
                ..UNPINNED
            },
            Vec::from_iter(publishers().into_iter().chain([batch])),
            [
                against_file(),
                against_file().of(PUBLISH_BATCH).at_most(2.0),
                against_kafko(),
                against_kafko().of(PUBLISH_BATCH),
            ],
        ),
        scenario(
            "Durable publish, 1 per sync",
            Setup {
                records: 300,
                ..UNPINNED
            },
            publishers(),
            [compare(Time, FILE), against_kafko()],
        ),
        scenario(
            "Durable replay after a restart",
            Setup {
                records: 20_000,
                batch: 1000,
                ..UNPINNED
            },
            [
                Queue::new("ringlog", |setup| durable::ringlog(setup, true).1),
                Queue::new("kafko", durable::kafko_replay),
            ],
            [against_kafko()],
        ),
        one_publisher(),
        eight_publishers(),
        many_publishers(),
        random_arrivals(),
        default_codec(),
        scenario(
            "Durable confirm beside a saturated topic",
            Setup {
                records: 200,
                ..UNPINNED
            },
            beside(Neighbors::Saturated),
            [compare(Time, ALONE)],
        ),
        scenario(
            "Durable confirm beside 100 idle topics",
            Setup {
                records: 300,
                ..UNPINNED
            },
            beside(Neighbors::Idle),
            [compare(Cpu, ALONE)],
        ),
    ]
}

fn senders(senders: usize, records: u64) -> Setup {
    Setup {
        senders,
        records,
        ..UNPINNED
    }
}

fn threads_and_file() -> [Queue; 2] {
    [
        Queue::new("ringlog", waiting_publishers::threads),
        Queue::new(GROUP_COMMIT[0], waiting_publishers::file),
    ]
}

fn one_publisher() -> Scenario {
    scenario(
        "Durable publish, 1 waiting publisher",
        senders(1, 300),
        threads_and_file(),
        [compare(Time, GROUP_COMMIT)],
    )
}

fn eight_publishers() -> Scenario {
    const TASKS: &str = "ringlog, tasks";

    let [threads, file] = threads_and_file();
    scenario(
        "Durable publish, 8 waiting publishers",
        senders(8, 2400),
        [threads, Queue::new(TASKS, waiting_publishers::tasks), file],
        [
            compare(Time, GROUP_COMMIT).at_most(1.6),
            compare(Time, GROUP_COMMIT).of(TASKS).at_most(1.3),
        ],
    )
}

fn many_publishers() -> Scenario {
    scenario(
        "Durable publish, 64 waiting publishers",
        senders(64, 12_800),
        threads_and_file(),
        [compare(Time, GROUP_COMMIT).at_most(1.3)],
    )
}

fn random_arrivals() -> Scenario {
    scenario(
        "Durable publish, 8 waiting publishers that arrive at random",
        Setup {
            traffic: Traffic::Sleeping(Duration::from_millis(2)),
            ..senders(8, 800)
        },
        threads_and_file(),
        [compare(Percentile(50.0), GROUP_COMMIT)],
    )
}

fn default_codec() -> Scenario {
    const POSTCARD: &[&str] = &["the same with postcard"];

    scenario(
        "Durable flights with the default codec",
        Setup {
            records: 100_000,
            ..UNPINNED
        },
        [
            Queue::new("ringlog", |setup| durable::flights(setup, MessagePack)),
            Queue::new(POSTCARD[0], |setup| durable::flights(setup, Postcard)),
        ],
        [compare(Time, POSTCARD)],
    )
}

fn beside(neighbors: Neighbors) -> [Queue; 2] {
    [
        Queue::new("ringlog", move |setup| {
            durable::confirm_beside(setup, neighbors)
        }),
        Queue::new(ALONE[0], |setup| {
            durable::confirm_beside(setup, Neighbors::None)
        }),
    ]
}

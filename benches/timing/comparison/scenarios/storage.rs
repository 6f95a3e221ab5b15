//! Durable topics, against a plain file and another embedded log.

use ringlog::codec::{MessagePack, Postcard};

use super::common::{PUBLISH_BATCH, THROUGHPUT};
use crate::durable::{self, Neighbors};
use crate::runner::harness::Setup;
use crate::scenario::Metric::{Cpu, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};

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
                ..THROUGHPUT
            },
            Vec::from_iter(publishers().into_iter().chain([batch])),
            [
                against_file(),
                against_file().of(PUBLISH_BATCH),
                against_kafko(),
                against_kafko().of(PUBLISH_BATCH),
            ],
        ),
        scenario(
            "Durable publish, 1 per sync",
            Setup {
                records: 300,
                ..THROUGHPUT
            },
            publishers(),
            [compare(Time, FILE), against_kafko()],
        ),
        scenario(
            "Durable replay after a restart",
            Setup {
                records: 20_000,
                batch: 1000,
                ..THROUGHPUT
            },
            [
                Queue::new("ringlog", |setup| durable::ringlog(setup, true).1),
                Queue::new("kafko", durable::kafko_replay),
            ],
            [against_kafko()],
        ),
        waiting_publishers(),
        default_codec(),
        scenario(
            "Durable confirm beside a saturated topic",
            Setup {
                records: 200,
                ..THROUGHPUT
            },
            beside(Neighbors::Saturated),
            [compare(Time, ALONE)],
        ),
        scenario(
            "Durable confirm beside 100 idle topics",
            Setup {
                records: 300,
                ..THROUGHPUT
            },
            beside(Neighbors::Idle),
            [compare(Cpu, ALONE)],
        ),
    ]
}

fn waiting_publishers() -> Scenario {
    const ONE: &[&str] = &["the same with one publisher"];

    scenario(
        "Durable publish, 50 waiting publishers",
        Setup {
            records: 2000,
            ..THROUGHPUT
        },
        [
            Queue::new("ringlog", |setup| durable::waiting_publishers(setup, 50)),
            Queue::new(ONE[0], |setup| durable::waiting_publishers(setup, 1)),
        ],
        [compare(Time, ONE)],
    )
}

fn default_codec() -> Scenario {
    const POSTCARD: &[&str] = &["the same with postcard"];

    scenario(
        "Durable flights with the default codec",
        Setup {
            records: 100_000,
            ..THROUGHPUT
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

//! Durable topics, against a plain file and another embedded log.

use super::common::{PUBLISH_BATCH, THROUGHPUT};
use crate::durable;
use crate::harness::Setup;
use crate::scenario::Metric::Time;
use crate::scenario::{Queue, Scenario, compare, scenario};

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
    let against_file = || compare(Time, FILE).required(3.0).goal(1.3);
    let against_kafko = || compare(Time, &["kafko"]).required(1.0).goal(0.3);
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
    ]
}

//! What it costs to drop each payload once it is handled, against `Recent` retention and a channel.

use ringlog::config::RetentionPolicy;

use super::common::{CROSSBEAM, DEFAULTS, P50, TOPIC, UNPINNED};
use crate::runner::harness::{Receivers, Sample, Setup, Traffic};
use crate::runner::message::{Message, Trade};
use crate::runner::queues;
use crate::runner::queues::ringlog::{Options, by_producer, through_topic};
use crate::scenario::Metric::{self, Time};
use crate::scenario::{Comparison, Queue, Scenario, compare, scenario};

const RECENT: &str = "ringlog, Recent";

/// [`by_producer`] or [`through_topic`].
type Run = fn(&Setup, Options) -> Sample;

pub(super) fn all() -> Vec<Scenario> {
    let three_groups = Setup {
        receivers: Receivers::FanOut(3),
        ..UNPINNED
    };
    let work_queue = Setup {
        receivers: Receivers::Competing(1),
        records: 2_000_000,
        ..DEFAULTS
    };
    let round_trip = Setup {
        traffic: Traffic::RoundTrip,
        records: 200_000,
        ..DEFAULTS
    };
    let allocating = Setup {
        records: 1_000_000,
        ..DEFAULTS
    };

    vec![
        against_recent("Trade", DEFAULTS, by_producer::<Trade>, Time, 1.1),
        against_recent("Trade, Topic", DEFAULTS, through_topic::<Trade>, Time, 1.1),
        against_recent(
            "Trade, three groups",
            three_groups,
            by_producer::<Trade>,
            Time,
            1.25,
        ),
        against_recent(
            "Trade, round trip",
            round_trip,
            by_producer::<Trade>,
            P50,
            1.05,
        ),
        against_channel::<Trade>("Trade, shared order", work_queue, by_producer::<Trade>, 1.0),
        against_channel::<Vec<u8>>("100-byte Vec", allocating, by_producer::<Vec<u8>>, 0.7),
        against_channel::<Vec<u8>>(
            "100-byte Vec, Topic",
            allocating,
            through_topic::<Vec<u8>>,
            0.7,
        ),
    ]
}

fn against_recent(name: &str, setup: Setup, run: Run, metric: Metric, limit: f64) -> Scenario {
    let comparison = Comparison {
        limit: Some(limit),
        ..compare(metric, &[RECENT])
    };

    scenario(name, setup, both_retentions(run), [comparison])
}

fn against_channel<M: Message>(name: &str, setup: Setup, run: Run, limit: f64) -> Scenario {
    let [default, recent] = both_retentions(run);
    let channel = Queue::new("crossbeam-channel", queues::crossbeam::run::<M>);

    let comparison = Comparison {
        limit: Some(limit),
        ..compare(Time, CROSSBEAM)
    };
    let comparisons = [comparison, compare(Time, CROSSBEAM).of(RECENT)];

    scenario(name, setup, [default, recent, channel], comparisons)
}

fn both_retentions(run: Run) -> [Queue; 2] {
    let recent = Options {
        retention: Some(RetentionPolicy::Recent),
        ..TOPIC
    };

    [
        Queue::new("ringlog", move |setup| run(setup, TOPIC)),
        Queue::new(RECENT, move |setup| run(setup, recent)),
    ]
}

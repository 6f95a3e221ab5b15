//! The table of latest values, with 1,000 keys and values of 64 bytes.

use super::common::{DEFAULTS, DISRUPTOR};
use crate::latest_values::{self, Reader};
use crate::runner::harness::Setup;
use crate::runner::queues::Wait;
use crate::scenario::Metric::Time;
use crate::scenario::{Queue, Scenario, compare, scenario};

const SETUP: Setup = Setup {
    records: 2_000_000,
    ..DEFAULTS
};

const WITHOUT_READER: &[&str] = &["ringlog, no reader"];

pub(super) fn all() -> Vec<Scenario> {
    vec![
        with_screen(),
        #[cfg(all(target_os = "linux", target_arch = "x86_64"))]
        with_suspended_reader(),
        with_reader_suspended_in_clone(),
    ]
}

fn ringlog(name: &'static str, reader: Reader) -> Queue {
    Queue::new(name, move |setup| latest_values::ringlog(setup, reader))
}

fn disruptor(name: &'static str, wait: Wait) -> Queue {
    Queue::new(name, move |setup| latest_values::disruptor(setup, wait))
}

fn with_screen() -> Scenario {
    scenario(
        "A reader every 16 ms",
        SETUP,
        [
            ringlog("ringlog", Reader::Screen),
            disruptor("disruptor with ArcSwap, spinning", Wait::Spin),
            disruptor("disruptor with ArcSwap, backing off", Wait::Backoff),
        ],
        [compare(Time, DISRUPTOR)],
    )
}

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
fn with_suspended_reader() -> Scenario {
    scenario(
        "A reader suspended at a random instruction",
        SETUP,
        [
            ringlog("ringlog", Reader::Suspended),
            ringlog(WITHOUT_READER[0], Reader::Absent),
        ],
        [compare(Time, WITHOUT_READER)],
    )
}

/// The worst of those instructions: the handler gets new memory for every update.
fn with_reader_suspended_in_clone() -> Scenario {
    scenario(
        "A reader suspended while it clones a value",
        SETUP,
        [
            ringlog("ringlog", Reader::SuspendedInClone),
            ringlog(WITHOUT_READER[0], Reader::Absent),
        ],
        [compare(Time, WITHOUT_READER)],
    )
}

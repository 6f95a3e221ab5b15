//! Every way of consuming ends by one rule: when nothing more can reach it, and with the reason.
//!
//! [`events::EVENTS`] is the table. This file runs each of its rows in every way, in partition order
//! and shared order, and both with a consumer that is waiting and with one that comes later.
//! `tests/integration` runs it in memory and on a disk, and `tests/jetstream` on a server.

mod events;
mod reader;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::time::{Clock, ManualClock, SystemClock};
use ringlog::{AnyTopic, Broker, DeliveryOrder, Error, Group, GroupConfig, Topic, TopicConfig};

use events::{EVENTS, Event};
use reader::{WAYS, WatchingClock, Way};

const CAPACITIES: [u64; 4] = [1, 2, 3, 1000];

/// The number of records in a case, if its topic can hold them.
const RECORDS: u64 = 5;

type Numbers = Arc<dyn AnyTopic<u64>>;

pub(crate) struct Backend<'a> {
    pub(crate) is_stored: bool,
    pub(crate) is_remote: bool,
    pub(crate) open: &'a dyn Fn(BrokerConfig) -> Result<Broker>,
    pub(crate) create_topic: fn(&Broker, &str, TopicConfig<u64>) -> Result<Numbers, Error>,
}

/// When the consumer begins to receive. It joins its group before the event in both cases.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Arrival {
    /// It is asleep when the event happens, so the event must wake it.
    Waiting,
    /// It begins after the event.
    Later,
}

#[derive(Clone, Copy, Debug)]
struct Variant {
    way: Way,
    arrival: Arrival,
    order: DeliveryOrder,
    capacity: u64,
}

/// Runs the whole table, and reports the first failure of each row.
pub(crate) fn check_every_ending(backend: &Backend<'_>) -> Result<()> {
    let mut failures = Vec::new();

    for (row, event) in EVENTS.iter().enumerate() {
        let mut variants = variants(backend, row);
        variants.retain(|variant| (event.applies)(backend, variant));

        for variant in variants {
            // The test harness shows this line if the case panics.
            println!("{}: {variant:?}", event.name);

            if let Err(error) = check(backend, event, variant) {
                failures.push(format!("{}: {variant:?}: {error}", event.name));
                break;
            }
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Returns the variants of a row. Opening storage is slow, so there they take the capacities in turn.
fn variants(backend: &Backend<'_>, row: usize) -> Vec<Variant> {
    let settings = [
        (Arrival::Waiting, DeliveryOrder::Partition),
        (Arrival::Waiting, DeliveryOrder::Shared),
        (Arrival::Later, DeliveryOrder::Partition),
        (Arrival::Later, DeliveryOrder::Shared),
    ];

    let mut variants = Vec::new();
    for (column, way) in WAYS.into_iter().enumerate() {
        for (index, (arrival, order)) in settings.into_iter().enumerate() {
            let turn = (row + column + index) % CAPACITIES.len();
            let capacities = if backend.is_stored {
                &CAPACITIES[turn..=turn]
            } else {
                &CAPACITIES
            };

            variants.extend(capacities.iter().map(|&capacity| Variant {
                way,
                arrival,
                order,
                capacity,
            }));
        }
    }
    variants
}

fn check(backend: &Backend<'_>, event: &Event, variant: Variant) -> Result<()> {
    let case = Case::new(backend, variant, event.partitions)?;
    let result = (event.run)(&case);

    case.close_now();
    result
}

/// A broker with one topic, in which each record's value is the number of those before it.
struct Case {
    variant: Variant,
    broker: Broker,
    topic: Numbers,
    /// The number of records that fit while no consumer runs.
    records: u64,
    /// The clock of a local broker. It stands still, so that no timeout can hide a lost wake-up.
    clock: ManualClock,
}

impl Case {
    fn new(backend: &Backend<'_>, variant: Variant, partitions: u32) -> Result<Self> {
        static TOPICS: AtomicU32 = AtomicU32::new(0);

        let clock = ManualClock::new();
        let time: Box<dyn Clock> = if backend.is_remote {
            Box::new(SystemClock::new())
        } else {
            Box::new(clock.clone())
        };
        let config = BrokerConfig::new().clock(WatchingClock(time));
        let broker = (backend.open)(config.wait_strategy(WaitStrategy::Park))?;

        let name = format!("t{}", TOPICS.fetch_add(1, Relaxed));
        let config = TopicConfig::new()
            .partitions(partitions)
            .capacity(variant.capacity as usize);
        let topic = (backend.create_topic)(&broker, &name, config)?;

        let records = if backend.is_stored {
            RECORDS
        } else {
            RECORDS.min(variant.capacity)
        };

        Ok(Self {
            variant,
            broker,
            topic,
            records,
            clock,
        })
    }

    /// Declares a group with this case's order.
    fn group(&self, name: &str, config: GroupConfig<u64>) -> Result<Group<u64>, Error> {
        self.topic
            .declare_group(name, config.order(self.variant.order))
    }

    fn publish_all(&self) -> Result<()> {
        for value in 0..self.records {
            self.topic.publish_confirmed(value)?;
        }
        Ok(())
    }

    fn local_topic(&self) -> Result<Topic<u64>, Error> {
        self.broker.topic(self.topic.name())
    }

    /// Closes the broker without waiting for its groups.
    fn close_now(&self) {
        // The table checks what the consumer is told, and other tests check the report.
        let _ = self.broker.close_timeout(Duration::ZERO);
    }
}

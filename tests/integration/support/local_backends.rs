//! Runs one test body on a topic in memory and on a durable one.

use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{DeliveryOrder, Topic, TopicConfig};

use crate::support::{Fixture, TestResult, each_driver_on};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Memory,
    Disk,
}

pub(crate) const BACKENDS: [Backend; 2] = [Backend::Memory, Backend::Disk];

impl Backend {
    pub(crate) fn simulator(self) -> Simulator {
        match self {
            Self::Memory => Simulator::new(1),
            Self::Disk => simulator_with_disk(1),
        }
    }

    /// Returns the settings of a topic in which each value is its own key. On both backends, a
    /// publish runs no task of the simulator.
    pub(crate) fn config(self) -> TopicConfig<u64> {
        let config = TopicConfig::<u64>::new().key_with(|value| *value);

        match self {
            Self::Memory => config,
            Self::Disk => config.durable().manual_confirm(),
        }
    }
}

fn simulator_with_disk(seed: u64) -> Simulator {
    let storage = SimulatedDisk::new(seed).storage();

    Simulator::open(seed, storage, BrokerConfig::new()).unwrap()
}

/// Runs `test` on both backends, with every driver and every combination of `orders` and
/// `capacities`. Its topic has two partitions.
pub(crate) fn each_backend_and_driver(
    orders: &[DeliveryOrder],
    capacities: &[u64],
    test: impl Fn(&Fixture, &Topic<u64>, Backend) -> TestResult,
) {
    let config = || TopicConfig::new().partitions(2);

    each_driver_on(Simulator::new, orders, capacities, |fixture| {
        test(fixture, &fixture.topic(config()), Backend::Memory)
    });

    each_driver_on(simulator_with_disk, orders, capacities, |fixture| {
        let topic = fixture.durable_topic(config().durable().manual_confirm());
        test(fixture, &topic, Backend::Disk)
    });
}

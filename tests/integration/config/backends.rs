//! The local backends have the features that `docs/guides/backends.md` lists.

#[path = "../../features/mod.rs"]
mod features;

use std::sync::Arc;

use anyhow::Result;
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};

use features::{Backend, check_column, check_combinations};

fn in_memory(simulator: &Simulator, check: impl Fn(Backend<'_>) -> Result<()>) -> Result<()> {
    check(Backend {
        column: "In memory",
        broker: simulator.broker(),
        configure: |config| config,
        create_topic: |broker, name, config| Ok(Arc::new(broker.create_topic(name, config)?)),
        let_pass: &|duration| simulator.advance(duration),
    })
}

fn on_disk(check: fn(&Backend<'_>) -> Result<()>) -> Result<()> {
    let simulator = Simulator::open(1, SimulatedDisk::new(1).storage(), BrokerConfig::new())?;
    in_memory(&simulator, |local| {
        check(&Backend {
            column: "Durable",
            configure: |config| config.durable(),
            ..local
        })
    })
}

#[test]
fn in_memory_topics_have_the_listed_features() -> Result<()> {
    in_memory(&Simulator::new(1), |backend| check_column(&backend))
}

#[test]
fn in_memory_topics_reject_only_the_listed_combinations() -> Result<()> {
    in_memory(&Simulator::new(1), |backend| check_combinations(&backend))
}

#[test]
fn durable_topics_have_the_listed_features() -> Result<()> {
    on_disk(check_column)
}

#[test]
fn durable_topics_reject_only_the_listed_combinations() -> Result<()> {
    on_disk(check_combinations)
}

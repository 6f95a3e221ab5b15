//! The scenarios, in sections. Each name starts with its section, so a filter can select one.

mod backpressure;
mod common;
mod defaults;
mod disruptor;
mod growth;
mod market;
mod other;
mod payloads;
#[cfg(feature = "jetstream")]
mod remote;
mod retries;
mod single_records;
mod stages;
mod storage;
mod table;

use crate::scenario::Scenario;

pub(crate) fn all() -> Vec<Scenario> {
    let sections = [
        ("Defaults", defaults::all()),
        ("Single records", single_records::all()),
        ("Payloads", payloads::all()),
        ("Growth", growth::all()),
        ("Backpressure", backpressure::all()),
        ("Retries", retries::all()),
        ("Disruptor, capacity 1,024", disruptor::all(1_024)),
        ("Disruptor, capacity 8,192", disruptor::all(8_192)),
        ("Disruptor, capacity 65,536", disruptor::all(65_536)),
        ("Market", market::all()),
        ("Stages", stages::all()),
        ("Table", table::all()),
        ("Other", other::all()),
        ("Storage", storage::all()),
        #[cfg(feature = "jetstream")]
        ("Storage", remote::all()),
    ];

    let mut all = Vec::new();
    for (section, scenarios) in sections {
        for mut scenario in scenarios {
            scenario.name = format!("{section}: {}", scenario.name);
            all.push(scenario);
        }
    }
    all
}

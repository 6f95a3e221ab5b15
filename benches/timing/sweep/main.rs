//! Times each feature at a usual size and at ten times that, beside what a user would otherwise
//! write, and prints the worst rows first.
//!
//! Run it with `scripts/bench Sweep [FILTER...]`. Most scenarios run on one thread, so they show
//! the work for an item, and not the traffic between cores. The peers do less than ringlog: none of
//! them acknowledges, retries or counts a record. Under `cargo test`, each scenario only checks its
//! results.

mod control;
mod failures;
mod peers;
mod receiving;
mod scenarios;
mod sockets;
mod support;
mod tasks;
mod topics;

use std::env;

use ringlog_benches::progress_bar;
use ringlog_benches::results::{Row, Summary};
use scenarios::{SCENARIOS, Scenario};

const ROUNDS: usize = 7;
/// The larger size is this many times the usual one.
const SCALE: u64 = 10;
/// The highest acceptable growth, unless that of the peer is higher too.
const MAX_GROWTH: f64 = 2.0;
/// The largest size with which `cargo test` runs a scenario.
const TEST_SIZE: u64 = 16;

/// The results of one scenario.
struct Measured {
    scenario: &'static Scenario,
    usual: Row,
    large: Row,
    /// The cost of an item at the larger size, divided by that at the usual one.
    growth: f64,
    peer_growth: f64,
}

impl Measured {
    fn grows(&self) -> bool {
        self.growth > MAX_GROWTH && self.peer_growth <= MAX_GROWTH
    }

    fn worst_ratio(&self) -> f64 {
        self.usual.ratio.median.max(self.large.ratio.median)
    }
}

fn main() {
    let (flags, filters): (Vec<_>, Vec<_>) = env::args().skip(1).partition(|a| a.starts_with('-'));
    let is_selected =
        |s: &&Scenario| filters.is_empty() || filters.iter().any(|f| s.name.contains(f));
    let scenarios = Vec::from_iter(SCENARIOS.iter().filter(is_selected));

    if !flags.iter().any(|flag| flag == "--bench") {
        for scenario in scenarios {
            (scenario.ours)(scenario.size.min(TEST_SIZE));
            (scenario.peer.run)(scenario.size.min(TEST_SIZE));
            println!("{}: verified", scenario.name);
        }
        return;
    }

    let progress = progress_bar(scenarios.len() as u64);
    let mut results = Vec::new();
    for scenario in progress.wrap_iter(scenarios.into_iter()) {
        progress.set_message(scenario.name);
        results.push(measure(scenario));
    }

    results.sort_by(|a, b| {
        let by_growth = b.grows().cmp(&a.grows());
        by_growth.then(b.worst_ratio().total_cmp(&a.worst_ratio()))
    });
    print(&results);
}

fn measure(scenario: &'static Scenario) -> Measured {
    let Scenario {
        name,
        size,
        ours,
        peer,
    } = *scenario;
    let (mut usual, mut large) = (Vec::new(), Vec::new());

    for _ in 0..ROUNDS {
        usual.push((ours(size), (peer.run)(size)));
        large.push((ours(SCALE * size), (peer.run)(SCALE * size)));
    }

    let rounds = || usual.iter().zip(&large);
    Measured {
        scenario,
        usual: Row::new(name, peer.name, "ns", &usual),
        large: Row::new(name, peer.name, "ns", &large),
        growth: Summary::of(rounds().map(|(usual, large)| large.0 / usual.0)).median,
        peer_growth: Summary::of(rounds().map(|(usual, large)| large.1 / usual.1)).median,
    }
}

/// Prints a Markdown table. The rows whose cost grows come first, and their growth is bold.
fn print(results: &[Measured]) {
    println!("| Scenario | N | Peer | ns | Ratio | Ratio at 10 N | Growth | Peer's growth |");
    println!("|---|--:|---|--:|--:|--:|--:|--:|");

    for result in results {
        let Scenario {
            name, size, peer, ..
        } = result.scenario;
        let bold = if result.grows() { "**" } else { "" };

        println!(
            "| {name} | {size} | {} | {:.0} | {:.1} | {:.1} | {bold}{:.1}{bold} | {:.1} |",
            peer.name,
            result.usual.ours,
            result.usual.ratio.median,
            result.large.ratio.median,
            result.growth,
            result.peer_growth,
        );
    }
}

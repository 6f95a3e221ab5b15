//! Compares ringlog with other crates in one run.
//!
//! Run it on an idle machine with `scripts/bench [FILTER...]`, which selects the scenarios whose
//! name contains any filter. Under `cargo test` it runs each queue briefly, to check the results
//! only. The JetStream scenarios need the `jetstream` feature and a server.
//!
//! Absolute times vary between machines and from minute to minute, so each round runs every queue
//! of a scenario, in alternating order, and ratios are taken within a round. If the two threads of a
//! scenario are pinned, the rounds with [near and far cores](distance) are reported apart.

mod distance;
mod durable;
mod fan_out;
#[cfg(feature = "jetstream")]
mod jetstream;
mod latest_values;
mod pipeline;
#[path = "../runner/mod.rs"]
mod runner;
mod scenario;
mod scenarios;
mod single_records;
mod subscriptions;
mod tasks;
mod waiters;
mod waiting_publishers;

use std::env;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use distance::{Distance, round_trip_of_cache_line};
use indicatif::ProgressBar;
use ringlog_benches::progress_bar;
use ringlog_benches::results::{Axes, Chart, Results, Row, Summary};
use runner::harness::{Placement, Sample, Setup, Traffic};
use scenario::{Comparison, Metric, Queue, Scenario};

/// The number of rounds, unless `RINGLOG_BENCH_ROUNDS` is set.
const ROUNDS: usize = 15;
/// The most rounds for a scenario that compares nothing.
const MAX_ROUNDS_WITHOUT_PEERS: usize = 5;
/// A round is slow if its median latency exceeds this many nanoseconds.
const SLOW_MEDIAN: u64 = 10_000;
/// A round trip is slow if it takes more than this many nanoseconds. Between two spinning threads,
/// that usually means that the machine has interrupted one of them.
const SLOW_TRIP: u64 = 5_000;

fn main() -> Result<()> {
    let (flags, filters): (Vec<_>, Vec<_>) = env::args().skip(1).partition(|a| a.starts_with('-'));
    let mut scenarios = scenarios::all();
    scenarios.retain(|s| filters.is_empty() || filters.iter().any(|f| s.name.contains(f)));

    if !flags.iter().any(|flag| flag == "--bench") {
        scenarios.into_iter().for_each(|scenario| check(&scenario));
        return Ok(());
    }
    ensure!(
        !scenarios.is_empty(),
        "none of the scenarios to run has a name that contains any of {filters:?}"
    );
    ensure!(
        runner::harness::cores().len() >= 2,
        "the spinning scenarios need two cores"
    );

    let rounds = env::var("RINGLOG_BENCH_ROUNDS").map_or(Ok(ROUNDS), |rounds| rounds.parse());
    let rounds = rounds.ok().filter(|&rounds| rounds > 0);
    let rounds = rounds.context("RINGLOG_BENCH_ROUNDS must be a positive number")?;
    let rounds = |scenario: &Scenario| match scenario.comparisons[..] {
        [] => rounds.min(MAX_ROUNDS_WITHOUT_PEERS),
        _ => rounds,
    };
    let runs = scenarios
        .iter()
        .map(|s| s.queues.len() * rounds(s))
        .sum::<usize>();
    let progress = progress_bar(runs as u64);
    let mut results = Results::default();
    let mut slow_rounds = String::new();
    let mut slow_trips = String::new();
    let mut throughputs = String::new();
    let mut distance_lines = String::new();
    // Dropping a scenario stops its servers, which would otherwise disturb the later ones.
    for scenario in scenarios {
        progress.set_message(scenario.name.clone());
        let Rounds { samples, distances } = measure(&scenario, rounds(&scenario), &progress);
        if scenario.comparisons.is_empty() {
            throughputs.extend(throughput_lines(&scenario, &samples));
        } else {
            results.rows.extend(rows(&scenario, &samples, &distances));
            distance_lines.extend(distance_line(&scenario, &distances));
            results.charts.extend(chart(&scenario, &samples));
            slow_rounds.extend(slow_round_lines(&scenario, &samples));
            slow_trips.extend(slow_trip_lines(&scenario, &samples));
        }
    }
    progress.finish_and_clear();

    println!("{results}");
    if !distance_lines.is_empty() {
        println!("The rounds by the round trip of a cache line between the two cores:\n");
        println!("| Scenario | Near | Far | Mixed |\n|---|--:|--:|--:|\n{distance_lines}");
    }
    if !slow_rounds.is_empty() {
        println!("Rounds with a median above {} µs:\n", SLOW_MEDIAN / 1000);
        println!("| Scenario | Peer | ringlog | Peer |\n|---|---|--:|--:|\n{slow_rounds}");
    }
    if !slow_trips.is_empty() {
        println!("Round trips that took over {} µs:\n", SLOW_TRIP / 1000);
        println!("| Scenario | Queue | Share |\n|---|---|--:|\n{slow_trips}");
    }
    if !throughputs.is_empty() {
        println!("| Scenario | Load | Records/s | Range |\n|---|---|--:|--:|\n{throughputs}");
    }
    results.save("comparison")
}

/// Runs each queue of a scenario with few records, and checks the names in its comparisons.
fn check(scenario: &Scenario) {
    let setup = Setup {
        records: (scenario.setup.records / 1000).max(4),
        ..scenario.setup
    };
    let samples = Vec::from_iter(scenario.queues.iter().map(|queue| vec![queue.run(&setup)]));
    scenario
        .comparisons
        .iter()
        .for_each(|comparison| drop(row(scenario, comparison, &samples)));
    println!("{}: verified", scenario.name);
}

struct Rounds {
    /// The samples of each queue, one for each round.
    samples: Vec<Vec<Sample>>,
    /// For each round, the round trip of a cache line, unless the [`Distance`] has changed during it. This
    /// is empty unless the threads are pinned to two cores.
    distances: Vec<Option<Duration>>,
}

fn measure(scenario: &Scenario, rounds: usize, progress: &ProgressBar) -> Rounds {
    let is_pinned = scenario.setup.placement == Placement::TwoCores;
    let measure_distance = || is_pinned.then(round_trip_of_cache_line);

    let mut samples = Vec::from_iter(scenario.queues.iter().map(|_| Vec::new()));
    let mut distances = Vec::new();
    let mut order = Vec::from_iter(scenario.queues.iter().enumerate());

    for _ in 0..rounds {
        let first = measure_distance();
        let mut has_moved = false;

        for &(index, queue) in &order {
            samples[index].push(queue.run(&scenario.setup));
            has_moved |= measure_distance().map(Distance::of) != first.map(Distance::of);
            progress.inc(1);
        }
        order.reverse();

        distances.extend(first.map(|first| (!has_moved).then_some(first)));
    }
    Rounds { samples, distances }
}

/// Returns the rows of each comparison: one for each distance that a round has had, or else one for all
/// rounds.
fn rows(scenario: &Scenario, samples: &[Vec<Sample>], distances: &[Option<Duration>]) -> Vec<Row> {
    let samples_at = |distance| {
        let of_queue = |samples: &Vec<Sample>| {
            let rounds = samples.iter().zip(distances);
            let rounds = rounds.filter(|(_, trip)| trip.map(Distance::of) == Some(distance));

            Vec::from_iter(rounds.map(|(sample, _)| sample.clone()))
        };
        (distance, Vec::from_iter(samples.iter().map(of_queue)))
    };

    let mut parts = Vec::from([Distance::Near, Distance::Far].map(samples_at));
    parts.retain(|(_, samples)| !samples[0].is_empty());

    let mut rows = Vec::new();
    for comparison in &scenario.comparisons {
        if parts.is_empty() {
            rows.push(row(scenario, comparison, samples));
        }

        for (distance, samples) in &parts {
            let mut row = row(scenario, comparison, samples);
            row.name += &format!(", {distance}");
            rows.push(row);
        }
    }
    rows
}

/// Returns a line of a Markdown table with the number of rounds at each distance, and their median round
/// trip.
fn distance_line(scenario: &Scenario, distances: &[Option<Duration>]) -> Option<String> {
    let cell = |distance| {
        let mut trips = Vec::from_iter(distances.iter().flatten());
        trips.retain(|&&trip| Distance::of(trip) == distance);
        trips.sort();

        match trips.get(trips.len() / 2) {
            Some(median) => format!("{} at {} ns", trips.len(), median.as_nanos()),
            None => "0".into(),
        }
    };

    let [near, far] = [Distance::Near, Distance::Far].map(cell);
    let mixed = distances.iter().filter(|trip| trip.is_none()).count();

    (!distances.is_empty()).then(|| format!("| {} | {near} | {far} | {mixed} |\n", scenario.name))
}

fn value(metric: Metric, sample: &Sample) -> f64 {
    match metric {
        Metric::Time => sample.time,
        Metric::TimePerDelivery => sample.time / sample.delivered,
        Metric::Cpu => sample.cpu,
        Metric::Percentile(p) => sample.latencies.value_at_percentile(p) as f64,
        Metric::Mean => sample.latencies.mean(),
    }
}

/// The samples that a comparison compares.
struct Sides<'a> {
    ours: &'a [Sample],
    peer: &'static str,
    theirs: &'a [Sample],
}

fn sides<'a>(
    scenario: &Scenario,
    comparison: &Comparison,
    samples: &'a [Vec<Sample>],
) -> Sides<'a> {
    let queues = || scenario.queues.iter().map(|queue| queue.name).zip(samples);
    let (_, ours) = queues()
        .find(|(name, _)| *name == comparison.ours)
        .expect("ringlog is measured");

    // A peer that runs with several settings competes with its best one.
    let median = |samples: &[Sample]| {
        Summary::of(
            samples
                .iter()
                .map(|sample| value(comparison.metric, sample)),
        )
        .median
    };
    let (peer, theirs) = queues()
        .filter(|(name, _)| comparison.is_peer(name))
        .min_by(|(_, a), (_, b)| median(a).total_cmp(&median(b)))
        .expect("the peer is measured");

    Sides { ours, peer, theirs }
}

fn row(scenario: &Scenario, comparison: &Comparison, samples: &[Vec<Sample>]) -> Row {
    let variant = comparison.ours.strip_prefix("ringlog").unwrap_or_default();
    let name = match comparison.metric {
        Metric::Cpu if scenario.comparisons.len() > 1 => {
            format!("{}{variant}, CPU time", scenario.name)
        }
        Metric::Time | Metric::Cpu => format!("{}{variant}", scenario.name),
        Metric::TimePerDelivery => format!("{}{variant}, per delivered record", scenario.name),
        Metric::Percentile(p) => format!("{}{variant}, p{p}", scenario.name),
        Metric::Mean => format!("{}{variant}, mean", scenario.name),
    };

    let Sides { ours, peer, theirs } = sides(scenario, comparison, samples);
    let value = |sample| value(comparison.metric, sample);
    let rounds = Vec::from_iter(ours.iter().map(value).zip(theirs.iter().map(value)));
    Row {
        limit: comparison.limit,
        ..Row::new(&name, peer, "ns", &rounds)
    }
}

/// Returns a line of a Markdown table for each comparison of mean latencies, with the number of
/// slow rounds of both sides. ringlog's is bold if it has more than the peer.
fn slow_round_lines(scenario: &Scenario, samples: &[Vec<Sample>]) -> Vec<String> {
    let count = |samples: &[Sample]| {
        let medians = samples.iter().map(|s| s.latencies.value_at_quantile(0.5));
        medians.filter(|&median| median > SLOW_MEDIAN).count()
    };

    let line = |comparison| {
        let Sides { ours, peer, theirs } = sides(scenario, comparison, samples);
        let rounds = ours.len();
        let [ours, theirs] = [ours, theirs].map(count);
        let bold = if ours > theirs { "**" } else { "" };
        format!(
            "| {} | {peer} | {bold}{ours}{bold} of {rounds} | {theirs} of {rounds} |\n",
            scenario.name
        )
    };

    let comparisons = scenario.comparisons.iter();
    let means = comparisons.filter(|comparison| matches!(comparison.metric, Metric::Mean));
    means.map(line).collect()
}

/// Returns a line of a Markdown table for each queue, with the median share of its round trips that
/// were slow. A percentile near that share measures the machine more than the queue.
fn slow_trip_lines(scenario: &Scenario, samples: &[Vec<Sample>]) -> Vec<String> {
    if !matches!(
        scenario.setup.traffic,
        Traffic::RoundTrip | Traffic::ThroughStages
    ) {
        return Vec::new();
    }

    let percentage = |sample: &Sample| 100.0 * (1.0 - sample.latencies.quantile_below(SLOW_TRIP));
    let line = |(queue, samples): (&Queue, &Vec<Sample>)| {
        let share = Summary::of(samples.iter().map(percentage)).median;
        format!("| {} | {} | {share:.3}% |\n", scenario.name, queue.name)
    };
    scenario.queues.iter().zip(samples).map(line).collect()
}

/// Returns a line of a Markdown table for each queue, with its records per second.
fn throughput_lines(scenario: &Scenario, samples: &[Vec<Sample>]) -> Vec<String> {
    let line = |(queue, samples): (&Queue, &Vec<Sample>)| {
        let Summary { min, median, max } = Summary::of(samples.iter().map(|s| 1e9 / s.time));
        format!(
            "| {} | {} | {median:.0} | {min:.0}-{max:.0} |\n",
            scenario.name, queue.name
        )
    };
    scenario.queues.iter().zip(samples).map(line).collect()
}

fn chart(scenario: &Scenario, samples: &[Vec<Sample>]) -> Option<Chart> {
    let (axes, points): (_, fn(&[Sample]) -> _) = match scenario.setup.traffic {
        Traffic::Throughput | Traffic::Backlog => (Axes::Throughput, rates),
        _ if matches!(scenario.comparisons[0].metric, Metric::Cpu) => return None,
        _ => (Axes::Percentiles, percentiles),
    };
    let series = scenario
        .queues
        .iter()
        .zip(samples)
        .map(|(q, s)| (q.name.into(), points(s)));
    Some(Chart {
        title: scenario.name.clone(),
        series: series.collect(),
        axes,
    })
}

fn rates(samples: &[Sample]) -> Vec<(f64, f64)> {
    (0..)
        .zip(samples)
        .map(|(round, sample)| (f64::from(round), 1e3 / sample.time))
        .collect()
}

/// Returns the median of the rounds' latencies at ten quantiles for each nine, up to p99.99 or as
/// far as a round has measurements.
fn percentiles(samples: &[Sample]) -> Vec<(f64, f64)> {
    let median = |quantile| {
        Summary::of(
            samples
                .iter()
                .map(|s| s.latencies.value_at_quantile(quantile) as f64),
        )
        .median
    };
    (0..=40)
        .map(|step| 10_f64.powf(f64::from(step) / -10.0))
        .take_while(|tail| tail * samples[0].latencies.len() as f64 >= 1.0)
        .map(|tail| (1.0 - tail, median(1.0 - tail)))
        .collect()
}

//! The results of a benchmark, as they are printed, saved as JSON and read back for plotting.

use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// Everything that one benchmark program has measured.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Results {
    /// The comparisons with other crates.
    pub rows: Vec<Row>,
    /// The measurements that are meant to be plotted.
    pub charts: Vec<Chart>,
}

/// A comparison of ringlog with a peer. For every quantity, lower is better.
#[derive(Debug, Serialize, Deserialize)]
pub struct Row {
    /// What was measured. It may start with a section and a colon.
    pub name: String,
    /// What ringlog was compared with.
    pub peer: String,
    /// The unit of `ours` and `theirs`.
    pub unit: String,
    /// ringlog's median.
    pub ours: f64,
    /// The peer's median.
    pub theirs: f64,
    /// The ratio of ringlog to the peer within each round.
    pub ratio: Summary,
}

impl Row {
    /// Creates a row from ringlog's and the peer's result in each round.
    pub fn new(name: &str, peer: &str, unit: &str, rounds: &[(f64, f64)]) -> Self {
        Self {
            name: name.into(),
            peer: peer.into(),
            unit: unit.into(),
            ours: Summary::of(rounds.iter().map(|round| round.0)).median,
            theirs: Summary::of(rounds.iter().map(|round| round.1)).median,
            ratio: Summary::of(rounds.iter().map(|(ours, theirs)| ours / theirs)),
        }
    }

    fn section(&self) -> Option<&str> {
        self.name.split_once(": ").map(|(section, _)| section)
    }
}

/// The median and the range of some values.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Summary {
    pub min: f64,
    pub median: f64,
    pub max: f64,
}

impl Summary {
    /// Summarizes one or more values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        Self {
            min: values[0],
            median: values[values.len() / 2],
            max: values[values.len() - 1],
        }
    }
}

/// Several named series of measurements.
#[derive(Debug, Serialize, Deserialize)]
pub struct Chart {
    /// The scenario that was measured.
    pub title: String,
    /// The name of each series, and its points.
    pub series: Vec<(String, Vec<(f64, f64)>)>,
    /// What the points mean.
    pub axes: Axes,
}

/// The meaning of the points of a [`Chart`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Axes {
    /// A quantile from 0 to 0.9999, and the latency at that quantile in nanoseconds.
    Percentiles,
    /// The number of a round, and its throughput in millions of records per second.
    Throughput,
    /// A count of the named things, and the cost in nanoseconds per the named operation.
    Scaling {
        /// What is counted, such as "groups".
        count: String,
        /// What the cost is divided by, such as "record".
        per: String,
    },
}

impl Results {
    /// Returns the directory for results and plots: `$RINGLOG_BENCH_DIR`, or `target/bench`.
    pub fn directory() -> PathBuf {
        let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/bench");
        env::var_os("RINGLOG_BENCH_DIR").map_or_else(default, PathBuf::from)
    }

    /// Writes the results to `name.json` in the [directory](Self::directory).
    pub fn save(&self, name: &str) -> Result<()> {
        let path = Self::directory().join(name).with_extension("json");
        fs::create_dir_all(Self::directory())
            .and_then(|()| fs::write(&path, serde_json::to_string_pretty(self)?))
            .with_context(|| format!("failed to write {}", path.display()))
    }
}

/// Formats the rows as Markdown, with a table for each section.
impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.rows.chunk_by(|a, b| a.section() == b.section()) {
            if let Some(section) = rows[0].section() {
                writeln!(f, "{section}:\n")?;
            }

            writeln!(f, "| Scenario | Peer | ringlog | Peer | Ratio |")?;
            writeln!(f, "|---|---|--:|--:|--:|")?;
            for row in rows {
                writeln!(f, "{row}")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Formats a line of a Markdown table, without the section.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self
            .name
            .split_once(": ")
            .map_or(&*self.name, |(_, name)| name);
        let [ours, theirs] = [self.ours, self.theirs].map(|time| format_time(time, &self.unit));
        write!(f, "| {name} | {} | {ours} | {theirs} |", self.peer)?;

        let Summary { min, median, max } = self.ratio;
        write!(f, " {median:.2} ({min:.2}–{max:.2}) |")
    }
}

/// Formats a time with three digits, in a larger unit if necessary.
fn format_time(time: f64, unit: &str) -> String {
    let larger_unit = match unit {
        "ns" => Some("µs"),
        "µs" => Some("ms"),
        "ms" => Some("s"),
        _ => None,
    };

    match (time, larger_unit) {
        (1000.0.., Some(larger_unit)) => format_time(time / 1000.0, larger_unit),
        (100.0.., _) => format!("{time:.0} {unit}"),
        (10.0.., _) => format!("{time:.1} {unit}"),
        _ => format!("{time:.2} {unit}"),
    }
}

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
    /// The confidence interval of the median ratio, if there were enough rounds for one.
    pub interval: Option<Interval>,
    /// What the interval shows.
    pub verdict: Option<Verdict>,
    /// The highest acceptable median ratio, if the scenario has one.
    pub limit: Option<f64>,
}

impl Row {
    /// Creates a row from ringlog's and the peer's result in each round.
    pub fn new(name: &str, peer: &str, unit: &str, rounds: &[(f64, f64)]) -> Self {
        let ratios = rounds.iter().map(|(ours, theirs)| ours / theirs);
        let interval = Interval::of_median(ratios.clone());

        Self {
            name: name.into(),
            peer: peer.into(),
            unit: unit.into(),
            ours: Summary::of(rounds.iter().map(|round| round.0)).median,
            theirs: Summary::of(rounds.iter().map(|round| round.1)).median,
            ratio: Summary::of(ratios),
            interval,
            verdict: interval.map(Verdict::of),
            limit: None,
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

        let lower_middle = values[(values.len() - 1) / 2];
        let upper_middle = values[values.len() / 2];
        Self {
            min: values[0],
            median: lower_middle.midpoint(upper_middle),
            max: values[values.len() - 1],
        }
    }
}

/// A confidence interval, which includes its bounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Interval {
    pub low: f64,
    pub high: f64,
}

impl Interval {
    /// The highest probability with which the true median may be below the interval, or above it.
    const MAX_TAIL: f64 = 0.025;

    /// Returns an interval that contains the true median with a confidence of at least 95%, or
    /// `None` for fewer than six values. For 15 values, it is the 4th to the 12th.
    fn of_median(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        let count = values.len();

        // The number of values below the true median has a binomial distribution with p = 1/2.
        // Its terms are kept as logarithms, because the first ones underflow for a large count.
        let mut log_probability = -(count as f64);
        let mut tail = 0.0;
        let mut interval = None;

        for below in 0..count {
            tail += log_probability.exp2();
            if tail > Self::MAX_TAIL {
                break;
            }

            interval = Some(Self {
                low: values[below],
                high: values[count - 1 - below],
            });
            log_probability += ((count - below) as f64 / (below + 1) as f64).log2();
        }
        interval
    }
}

/// How ringlog compares with a peer, according to the confidence interval of their ratio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The interval is below 1.
    Faster,
    /// The interval is above 1.
    Slower,
    /// The interval includes 1, and is within 0.85 to 1.15.
    Tie,
    /// The interval includes 1, but is too wide for a tie.
    Inconclusive,
}

impl Verdict {
    fn of(Interval { low, high }: Interval) -> Self {
        if high < 1.0 {
            Self::Faster
        } else if low > 1.0 {
            Self::Slower
        } else if low >= 0.85 && high <= 1.15 {
            Self::Tie
        } else {
            Self::Inconclusive
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Faster => "faster",
            Self::Slower => "slower",
            Self::Tie => "tie",
            Self::Inconclusive => "inconclusive",
        })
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

            writeln!(
                f,
                "| Scenario | Peer | ringlog | Peer | Ratio (interval) | Verdict |"
            )?;
            writeln!(f, "|---|---|--:|--:|--:|---|")?;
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
        match self.interval {
            Some(Interval { low, high }) => write!(f, " {median:.2} ({low:.2}–{high:.2}) |")?,
            None => write!(f, " {median:.2} (range {min:.2}–{max:.2}) |")?,
        }

        if let Some(verdict) = self.verdict {
            write!(f, " {verdict}")?;

            match self.limit {
                Some(limit) if median <= limit => write!(f, ", meets its limit of {limit}")?,
                Some(limit) => write!(f, ", **misses** its limit of {limit}")?,
                None => {}
            }
        }
        write!(f, " |")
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

#[cfg(test)]
mod tests {
    use super::*;

    fn row(ratios: &[f64]) -> Row {
        let rounds = Vec::from_iter(ratios.iter().map(|&ratio| (ratio, 1.0)));
        Row::new("name", "peer", "ns", &rounds)
    }

    #[test]
    fn interval_has_the_ranks_of_the_sign_test() {
        let cases = [
            (6, 1.0, 6.0),
            (8, 1.0, 8.0),
            (9, 2.0, 8.0),
            (15, 4.0, 12.0),
            (100, 40.0, 61.0),
            (2000, 956.0, 1045.0),
        ];

        for (count, low, high) in cases {
            let ranks = (1..=count).rev().map(f64::from);
            assert_eq!(Interval::of_median(ranks), Some(Interval { low, high }));
        }
    }

    #[test]
    fn verdict_follows_the_bounds_of_the_interval() {
        let cases = [
            (0.9, 0.99, Verdict::Faster),
            (1.01, 1.1, Verdict::Slower),
            (0.85, 1.0, Verdict::Tie),
            (1.0, 1.15, Verdict::Tie),
            (0.84, 1.0, Verdict::Inconclusive),
            (1.0, 1.16, Verdict::Inconclusive),
        ];

        for (low, high, verdict) in cases {
            assert_eq!(Verdict::of(Interval { low, high }), verdict);
        }
    }

    #[test]
    fn one_fast_round_does_not_make_a_tie() {
        let mut ratios = [1.48; 15];
        ratios[7] = 0.93;

        let line = row(&ratios).to_string();
        assert!(line.ends_with("| 1.48 (1.48–1.48) | slower |"), "{line}");
    }

    #[test]
    fn limit_applies_to_the_median() {
        let mut row = row(&[1.1, 1.2, 1.3, 1.4, 1.5, 1.6, 1.7]);

        row.limit = Some(1.4);
        assert!(row.to_string().contains("meets its limit of 1.4"));

        row.limit = Some(1.39);
        assert!(row.to_string().contains("**misses** its limit of 1.39"));
    }

    #[test]
    fn too_few_rounds_give_the_range_and_no_verdict() {
        for count in 1..=5 {
            assert_eq!(row(&vec![2.0; count]).verdict, None);
        }

        let line = row(&[2.0, 5.0, 3.0, 4.0]).to_string();
        assert!(line.ends_with("| 3.50 (range 2.00–5.00) | |"), "{line}");
    }
}

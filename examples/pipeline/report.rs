//! Checks the results of a run and formats the report.

use std::collections::BTreeMap;
use std::time::Duration;

use flights::{InputStats, input};
use hdrhistogram::Histogram;

use crate::jobs::{Audit, Delays, Notices, Order, Routes};
use crate::text::{count, count_of, rate};
use crate::{Args, replay};

const MAX_CARRIERS: usize = 20;
const MAX_ROUTES: usize = 10;
const MAX_AIRPORTS: usize = 5;
const BAR_WIDTH: usize = 28;

/// The results of a run.
#[derive(Default)]
pub(crate) struct Summary {
    /// The number of records in the topic, including the `recovered` ones.
    pub(crate) published: u64,
    /// The number of records that earlier runs had stored.
    pub(crate) recovered: u64,
    pub(crate) elapsed: Duration,
    /// Whether the broker had no unacknowledged records when it closed.
    pub(crate) drained: bool,
    pub(crate) backpressure: Backpressure,
    pub(crate) groups: Vec<GroupSummary>,
    pub(crate) delays: Delays,
    pub(crate) routes: Routes,
    pub(crate) notices: Notices,
    pub(crate) order: Order,
    pub(crate) audit: Audit,
}

impl Summary {
    pub(crate) fn checks_passed(&self) -> bool {
        self.drained
            && self.order_passed()
            && self.audit_passed()
            && self
                .groups
                .iter()
                .all(|group| group.is_consistent(self.published))
    }

    fn order_passed(&self) -> bool {
        let order = &self.order;
        order.out_of_order == 0 && order.in_order + order.without_key == self.published
    }

    fn audit_passed(&self) -> bool {
        self.audit.received == self.published && self.audit.duplicated == 0
    }
}

/// The final stats of one group.
pub(crate) struct GroupSummary {
    pub(crate) name: &'static str,
    pub(crate) acked: u64,
    pub(crate) retried: u64,
    pub(crate) dead_lettered: u64,
    pub(crate) skipped: u64,
    pub(crate) lag: u64,
    pub(crate) latest_dead_letter: Option<String>,
    /// The number of successes that the handler counted, independently of the broker.
    pub(crate) succeeded: u64,
    pub(crate) latency: Histogram<u64>,
}

impl GroupSummary {
    /// Returns `true` if every record was settled and the broker's count matches the handler's.
    fn is_consistent(&self, published: u64) -> bool {
        self.acked + self.dead_lettered == published
            && (self.skipped, self.lag) == (0, 0)
            && self.acked == self.succeeded
    }
}

/// How often and how long the publisher waited for capacity.
#[derive(Default)]
pub(crate) struct Backpressure {
    waits: u64,
    time: Duration,
    waits_by_group: BTreeMap<String, u64>,
}

impl Backpressure {
    pub(crate) fn record(&mut self, time: Duration, gating_group: Option<&str>) {
        self.waits += 1;
        self.time += time;
        if let Some(group) = gating_group {
            *self.waits_by_group.entry(group.to_owned()).or_default() += 1;
        }
    }
}

/// Returns the report for `--quiet`.
pub(crate) fn one_line(stats: InputStats, summary: &Summary) -> String {
    format!(
        "{}; {} records/s in {:.1?}; {} retried, {} dead-lettered; {}",
        row_counts(stats),
        rate(summary.published, summary.elapsed),
        summary.elapsed,
        count(summary.groups.iter().map(|group| group.retried).sum()),
        count(summary.groups.iter().map(|group| group.dead_lettered).sum()),
        if summary.checks_passed() {
            skipped_rows(stats).unwrap_or_else(|| "all checks passed".to_owned())
        } else {
            "A CHECK FAILED".to_owned()
        },
    )
}

/// Returns a warning if rows were skipped. The checks cover only the rows that were published.
fn skipped_rows(stats: InputStats) -> Option<String> {
    let rows = count_of(stats.malformed, "malformed row");
    (stats.malformed > 0).then(|| format!("INCOMPLETE: skipped {rows}"))
}

/// Returns the lines of the full report. Only the latencies come from `replayed`.
pub(crate) fn full(
    args: &Args,
    stats: InputStats,
    summary: &Summary,
    replayed: &Summary,
) -> Vec<String> {
    let mut sections = vec![
        overview(args, stats, summary),
        groups(summary),
        latencies(replayed),
        delays(summary),
        routes(summary),
        backpressure(summary),
        checks(summary),
    ];
    sections.extend(skipped_rows(stats).map(|warning| vec![warning]));

    sections.join(&String::new())
}

fn row_counts(stats: InputStats) -> String {
    format!(
        "{}, {} cancelled, {} without a tail number, {} malformed",
        count_of(stats.rows, "row"),
        count(stats.cancelled),
        count(stats.without_tail_number),
        count(stats.malformed),
    )
}

fn overview(args: &Args, stats: InputStats, summary: &Summary) -> Vec<String> {
    let date = |[year, month, day]: [u16; 3]| format!("{year:04}-{month:02}-{day:02}");
    let dates = stats
        .dates
        .map(|(first, last)| format!(", {} to {}", date(first), date(last)));
    let mut lines = vec![
        format!("Departures from New York{}", dates.unwrap_or_default()),
        format!("  input    {}", input::name(args.file.as_deref())),
        format!("  read     {}", row_counts(stats)),
        format!(
            "  topic    `departures`, {} of {}, keyed by {}",
            count_of(args.partitions.into(), "partition"),
            count_of(args.capacity.into(), "record"),
            args.key,
        ),
        format!(
            "  elapsed  {:.1?} at full speed, {} records/s, {} deliveries/s",
            summary.elapsed,
            rate(summary.published, summary.elapsed),
            rate(
                summary.published * summary.groups.len() as u64,
                summary.elapsed
            ),
        ),
    ];
    if let Some(directory) = &args.data_dir {
        let recovered = count_of(summary.recovered, "row");
        lines.push(format!(
            "  storage  {}, {recovered} from earlier runs",
            directory.display()
        ));
    }
    lines
}

fn groups(summary: &Summary) -> Vec<String> {
    let mut lines = vec![
        "Groups".to_owned(),
        "               acked  retried  dead letters".to_owned(),
    ];
    for group in &summary.groups {
        let [acked, retried, dead_lettered] =
            [group.acked, group.retried, group.dead_lettered].map(count);
        lines.push(format!(
            "  {:<8} {acked:>9} {retried:>8} {dead_lettered:>13}",
            group.name,
        ));
    }
    for group in &summary.groups {
        if let Some(description) = &group.latest_dead_letter {
            lines.push(format!(
                "  latest dead letter of {}: {description}",
                group.name
            ));
        }
    }
    lines
}

fn latencies(replayed: &Summary) -> Vec<String> {
    let mut lines = vec![
        format!(
            "Latency at {} records/s (a replay of the first {}, in memory)",
            count(replay::RATE.into()),
            count_of(replayed.published, "row"),
        ),
        "  from a record's scheduled publish time to the start of its first handler call,"
            .to_owned(),
        "  which includes waking a sleeping thread and waiting for a free core".to_owned(),
        "                 p50      p90      p99      max".to_owned(),
    ];
    for group in &replayed.groups {
        let [p50, p90, p99, max] = [0.5, 0.9, 0.99, 1.0]
            .map(|quantile| Duration::from_nanos(group.latency.value_at_quantile(quantile)));
        lines.push(format!(
            "  {:<8} {p50:>9.1?} {p90:>8.1?} {p99:>8.1?} {max:>8.1?}",
            group.name,
        ));
    }
    lines
}

fn delays(summary: &Summary) -> Vec<String> {
    let mut lines = vec!["Mean delay by carrier (minutes, departed flights)".to_owned()];
    let ranking = summary.delays.ranking();
    for &(carrier, mean, flights) in ranking.iter().take(MAX_CARRIERS) {
        let (name, bar) = (carrier_name(&carrier), bar(mean, ranking[0].1));
        lines.push(format!(
            "  {carrier:<3} {name:<21} {mean:>6.1}  {bar} {:>14}",
            count(flights)
        ));
    }
    lines.extend(omitted(ranking.len(), MAX_CARRIERS, "more carrier"));
    lines
}

fn routes(summary: &Summary) -> Vec<String> {
    let mut lines = vec!["Busiest routes (scheduled flights)".to_owned()];
    let ranking = summary.routes.ranking();
    for (rank, &((origin, destination), flights)) in (1..=MAX_ROUTES).zip(&ranking) {
        let route = format!("{origin} → {destination}");
        let bar = bar(flights as f64, ranking[0].1 as f64);
        lines.push(format!(
            "  {rank:>2}  {route:<28}  {bar} {:>14}",
            count(flights)
        ));
    }
    lines.extend(omitted(ranking.len(), MAX_ROUTES, "more route"));
    let sent = &summary.notices.sent;
    for (airport, &notices) in sent.iter().take(MAX_AIRPORTS) {
        let flights = count_of(notices, "flight");
        lines.push(format!(
            "  {flights} from {airport} departed an hour or more late"
        ));
    }
    lines.extend(omitted(sent.len(), MAX_AIRPORTS, "more airport"));
    lines
}

fn backpressure(summary: &Summary) -> Vec<String> {
    let Backpressure {
        waits,
        time,
        waits_by_group,
    } = &summary.backpressure;
    let mut lines = vec![
        "Backpressure".to_owned(),
        format!(
            "  {} of {} waited for capacity, {time:.1?} in total ({:.0}% of the run)",
            count(*waits),
            count_of(summary.published, "record"),
            100.0 * time.div_duration_f64(summary.elapsed),
        ),
    ];
    let mut groups: Vec<_> = waits_by_group.iter().collect();
    groups.sort_by_key(|&(_, waits)| std::cmp::Reverse(waits));
    for (name, &waits) in groups {
        lines.push(format!(
            "  {name:<8} was the gating group {}",
            count_of(waits, "time")
        ));
    }
    lines
}

fn checks(summary: &Summary) -> Vec<String> {
    let Summary {
        published,
        order,
        audit,
        ..
    } = summary;
    let result = |passed| if passed { "ok  " } else { "FAIL" };
    let mut lines = vec![
        "Checks".to_owned(),
        format!(
            "  {}  order: {} of {} in order, {} out of order, {} without a key",
            result(summary.order_passed()),
            count_of(order.in_order, "row"),
            count_of(order.last_rows.len() as u64, "key"),
            count(order.out_of_order),
            count(order.without_key),
        ),
        format!(
            "  {}  audit: {} received, {} missing, {} duplicated",
            result(summary.audit_passed()),
            count_of(audit.received, "row"),
            count(published.saturating_sub(audit.received)),
            count(audit.duplicated),
        ),
        format!(
            "  {}  close: all groups are drained",
            result(summary.drained)
        ),
        "        stats    published =     acked + dead letters +  skipped +      lag".to_owned(),
    ];
    for group in &summary.groups {
        let result = result(group.is_consistent(*published));
        let [published, acked, dead_lettered, skipped, lag] = [
            *published,
            group.acked,
            group.dead_lettered,
            group.skipped,
            group.lag,
        ]
        .map(count);
        lines.push(format!(
            "  {result}  {:<8} {published:>9} = {acked:>9} + {dead_lettered:>12} + \
             {skipped:>8} + {lag:>8}",
            group.name,
        ));
    }
    lines
}

/// Returns a bar of `BAR_WIDTH` columns, which is full at `max` and empty for a negative value.
fn bar(value: f64, max: f64) -> String {
    let fraction = if value > 0.0 { value / max } else { 0.0 };
    format!(
        "{:BAR_WIDTH$}",
        "█".repeat((fraction * BAR_WIDTH as f64).round() as usize)
    )
}

/// Returns the last line of a list that was truncated to `limit` entries.
fn omitted(len: usize, limit: usize, noun: &str) -> Option<String> {
    (len > limit).then(|| format!("      and {}", count_of((len - limit) as u64, noun)))
}

fn carrier_name(code: &str) -> &'static str {
    match code {
        "9E" => "Endeavor Air",
        "AA" => "American Airlines",
        "AS" => "Alaska Airlines",
        "B6" => "JetBlue Airways",
        "DL" => "Delta Air Lines",
        "EV" => "ExpressJet Airlines",
        "F9" => "Frontier Airlines",
        "FL" => "AirTran Airways",
        "HA" => "Hawaiian Airlines",
        "MQ" => "Envoy Air",
        "OO" => "SkyWest Airlines",
        "UA" => "United Air Lines",
        "US" => "US Airways",
        "VX" => "Virgin America",
        "WN" => "Southwest Airlines",
        "YV" => "Mesa Airlines",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::Job;
    use flights::{Code, Departure};

    /// Returns the summary of a run that published three rows and delivered `rows` with one key.
    fn summary_after(rows: &[u64]) -> Summary {
        let mut summary = Summary {
            published: 3,
            drained: true,
            ..Summary::default()
        };
        for &row in rows {
            let departure = Departure {
                row,
                line: row + 1,
                key: Some("N1".to_owned()),
                carrier: Code::new(),
                origin: Code::new(),
                destination: Code::new(),
                delay: None,
                due: None,
            };
            summary.order.handle(&departure, 1).unwrap();
            summary.audit.handle(&departure, 1).unwrap();
        }
        summary
    }

    #[test]
    fn checks_detect_reordered_missing_and_duplicated_rows() {
        assert!(summary_after(&[1, 2, 3]).checks_passed());
        let cases: [(&[u64], &str); 3] = [
            (
                &[1, 3, 2],
                "FAIL  order: 2 rows of 1 key in order, 1 out of order",
            ),
            (
                &[1, 3],
                "FAIL  audit: 2 rows received, 1 missing, 0 duplicated",
            ),
            (
                &[1, 2, 2, 3],
                "FAIL  audit: 3 rows received, 0 missing, 1 duplicated",
            ),
        ];
        for (rows, expected) in cases {
            let summary = summary_after(rows);
            assert!(!summary.checks_passed(), "{rows:?}");
            let report = checks(&summary).join("\n");
            assert!(report.contains(expected), "{report}");
        }
    }

    #[test]
    fn checks_detect_inconsistent_stats() {
        let passes = |[acked, dead_lettered, skipped, lag, succeeded]: [u64; 5], drained| {
            let group = GroupSummary {
                name: "group",
                acked,
                retried: 0,
                dead_lettered,
                skipped,
                lag,
                latest_dead_letter: None,
                succeeded,
                latency: Histogram::new(1).unwrap(),
            };
            Summary {
                groups: vec![group],
                drained,
                ..summary_after(&[1, 2, 3])
            }
            .checks_passed()
        };
        assert!(passes([2, 1, 0, 0, 2], true));
        assert!(!passes([2, 1, 0, 0, 2], false));
        for stats in [
            [2, 0, 0, 0, 2],
            [2, 1, 1, 0, 2],
            [2, 1, 0, 1, 2],
            [2, 1, 0, 0, 3],
        ] {
            assert!(!passes(stats, true), "{stats:?}");
        }
    }
}

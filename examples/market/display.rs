//! Shows a live table on a terminal, or one line per second in a pipe, and then the summary.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use anyhow::Result;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use num_format::{Locale, ToFormattedString};

use crate::book::{Order, SYMBOLS};
use crate::{Args, Market, Sent, Stage};

const HEADER: &str = "stage          orders   orders/s        p50        p99      p99.9        max";

pub(crate) struct Display {
    bar: ProgressBar,
    start: Instant,
    /// The time of the previous update, and the number of orders of each stage at that time.
    previous: (Duration, [u64; 4]),
}

impl Display {
    pub(crate) fn new(args: &Args) -> Result<Self> {
        let (rate, seconds) = (count(args.rate.into()), args.seconds);
        writeln!(
            io::stdout(),
            "Sending {rate} orders per second for {seconds} s.\n"
        )?;
        let style = ProgressStyle::with_template("{msg}\n\n{bar:76}")?.progress_chars("━─");
        let millis = u64::from(seconds) * 1000;
        let bar = ProgressBar::with_draw_target(Some(millis), ProgressDrawTarget::stdout());
        Ok(Self {
            bar: bar.with_style(style),
            start: Instant::now(),
            previous: Default::default(),
        })
    }

    /// Shows the rates since the previous update and the latencies since the start.
    pub(crate) fn update(&mut self, market: &Market) -> Result<()> {
        let (now, (then, before)) = (self.start.elapsed(), self.previous);
        let terminal = io::stdout().is_terminal();
        if !terminal && now.as_secs() == then.as_secs() {
            return Ok(());
        }
        let rows = rows(market);
        self.previous = (now, rows.each_ref().map(|row| row.orders));
        let rates = std::array::from_fn(|i| rate(rows[i].orders - before[i], now - then));
        if terminal {
            self.bar.set_message(table(market, &rows, rates));
            self.bar.set_position(now.as_millis() as u64);
        } else {
            let cells = rows
                .iter()
                .zip(rates)
                .map(|(row, rate)| format!("{} {rate}/s", row.name));
            let line = cells.collect::<Vec<_>>().join("   ");
            writeln!(io::stdout(), "{:>2} s   {line}", now.as_secs())?;
        }
        Ok(())
    }

    /// Replaces the live table with a summary of the whole run.
    pub(crate) fn finish(self, market: &Market, sent: &Sent) -> Result<()> {
        self.bar.finish_and_clear();
        let rows = rows(market);
        let rates = rows
            .each_ref()
            .map(|row| rate(row.orders, self.start.elapsed()));
        let screen = market.screen.group.stats().counters;
        writeln!(
            io::stdout(),
            "{}{}\n\n\
             The feed sent {} orders. Latency is measured from the time each was due.\n\
             Risk rejected {} orders, and matching skipped {}.\n\
             The screen dropped {} orders.",
            if io::stdout().is_terminal() { "" } else { "\n" },
            table(market, &rows, rates),
            count(sent.orders),
            count(market.risk.group.stats().counters.dead_lettered),
            count(market.matching.group.stats().counters.withheld),
            count(screen.dropped),
        )?;
        Ok(())
    }
}

/// A snapshot of one stage.
struct Row {
    name: String,
    orders: u64,
    percentiles: [u64; 4],
}

fn rows(market: &Market) -> [Row; 4] {
    fn row<S>(stage: &Stage<S>) -> Row {
        let latency = stage.latency.lock().unwrap();
        let percentiles = [50.0, 99.0, 99.9, 100.0].map(|p| latency.value_at_percentile(p));
        Row {
            name: stage.group.name().to_owned(),
            orders: latency.len(),
            percentiles,
        }
    }
    [
        row(&market.journal),
        row(&market.risk),
        row(&market.matching),
        row(&market.screen),
    ]
}

/// Formats one line for each stage and one line for each symbol.
fn table(market: &Market, rows: &[Row; 4], rates: [String; 4]) -> String {
    let mut lines = vec![HEADER.to_owned()];
    for (row, rate) in rows.iter().zip(rates) {
        let latencies = row
            .percentiles
            .map(|nanos| format!("{:>11}", duration(nanos)))
            .concat();
        lines.push(format!(
            "{:<10}{:>11}{rate:>11}{latencies}",
            row.name,
            count(row.orders)
        ));
    }
    lines.push("\nsymbol  shares traded   latest order on the screen".to_owned());
    let traded = market
        .matching
        .state
        .lock()
        .unwrap()
        .each_ref()
        .map(|book| book.traded());
    for &Order {
        symbol,
        side,
        shares,
        cents,
        ..
    } in market.screen.state.lock().unwrap().iter().flatten()
    {
        let (name, traded, side) = (SYMBOLS[symbol], count(traded[symbol]), format!("{side:?}"));
        let (shares, dollars) = (count(shares), cents as f64 / 100.0);
        lines.push(format!(
            "{name:<6}{traded:>15}   {side:<4}{shares:>7} at {dollars:>6.2}"
        ));
    }
    lines.join("\n")
}

fn count(value: u64) -> String {
    value.to_formatted_string(&Locale::en)
}

fn rate(orders: u64, elapsed: Duration) -> String {
    count((orders as f64 / elapsed.as_secs_f64()).round() as u64)
}

fn duration(nanos: u64) -> String {
    format!("{:.1?}", Duration::from_nanos(nanos))
}

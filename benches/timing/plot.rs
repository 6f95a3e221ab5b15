//! Draws the results that the benchmarks have saved as SVG plots, in the same directory.
//!
//! `scripts/bench` runs it. To run it alone, use `cargo run -p ringlog-benches --bin plot`.

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use plotters::coord::Shift;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, ValueFormatter};
use plotters::element::DashedPathElement;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use ringlog_benches::results::{Axes, Chart, Results, Summary};

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const PANEL_WIDTH: i32 = 550;
const LINE_PANEL_HEIGHT: i32 = 390;
const MARGIN: i32 = 16;
/// The height of a title, of a line of a legend, and of a bar with its spacing.
const LINE: i32 = 22;
const TEXT: RGBColor = RGBColor(0x22, 0x22, 0x22);
const GREY: RGBColor = RGBColor(0x99, 0x99, 0x99);

/// The scenarios in `latency.svg`, which the documentation shows.
const LATENCY_CHARTS: [&str; 2] = [
    "Disruptor, capacity 1,024: Round trip, spinning",
    "Disruptor, capacity 1,024: One way at 1 M records/s, spinning",
];

fn main() -> Result<()> {
    let directory = Results::directory();
    let charts = load(&directory)?;
    let directory = directory.canonicalize()?;

    let select = |is_selected: fn(&Axes) -> bool| {
        Vec::from_iter(charts.iter().filter(|chart| is_selected(&chart.axes)))
    };
    let percentiles = select(|axes| *axes == Axes::Percentiles);
    let mut latency = percentiles.clone();
    latency.retain(|chart| LATENCY_CHARTS.contains(&chart.title.as_str()));

    let plots = [
        ("latency.svg", &latency),
        ("percentiles.svg", &percentiles),
        ("throughput.svg", &select(|axes| *axes == Axes::Throughput)),
        (
            "scaling.svg",
            &select(|axes| matches!(axes, Axes::Scaling { .. })),
        ),
    ];
    for (name, charts) in plots {
        write(&directory.join(name), charts)?;
    }
    Ok(())
}

/// Draws a plot, or removes the one from an earlier run if there is nothing to draw.
fn write(path: &Path, charts: &[&Chart]) -> Result<()> {
    if !charts.is_empty() {
        draw(path, charts).with_context(|| format!("failed to draw {}", path.display()))?;
        println!("wrote {}", path.display());
    } else if path.exists() {
        fs::remove_file(path)?;
        println!(
            "removed {}, because the results no longer cover it",
            path.display()
        );
    }
    Ok(())
}

/// Returns the charts of all JSON files in `directory`, in the order of the files' names.
fn load(directory: &Path) -> Result<Vec<Chart>> {
    let missing = || {
        format!(
            "no results to plot in {}; run scripts/bench",
            directory.display()
        )
    };
    let entries = fs::read_dir(directory).with_context(missing)?;
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "json")
    });
    ensure!(!paths.is_empty(), missing());
    paths.sort();

    let mut charts = Vec::new();
    for path in paths {
        let context = || format!("failed to read {}", path.display());
        let json = fs::read(&path).with_context(context)?;
        let results: Results = serde_json::from_slice(&json).with_context(context)?;
        charts.extend(results.charts);
    }

    charts
        .iter_mut()
        .for_each(|chart| chart.series.retain(|(_, points)| !points.is_empty()));
    charts.retain(|chart| !chart.series.is_empty());
    Ok(charts)
}

/// Draws one panel for each chart, in two columns.
fn draw(path: &Path, charts: &[&Chart]) -> Result<()> {
    let height = |chart: &&Chart| match chart.axes {
        Axes::Throughput => (chart.series.len() as i32 + 1) * LINE + MARGIN,
        _ => LINE_PANEL_HEIGHT,
    };
    let row_height = |row: &[&Chart]| row.iter().map(height).fold(0, i32::max);
    let note = (charts[0].axes == Axes::Throughput).then_some(
        "Millions of records per second: median and range. Higher is better. Scales differ.",
    );
    let top = note.map_or(0, |_| LINE + MARGIN / 2);
    let width = PANEL_WIDTH * charts.len().min(2) as i32;
    let total_height = top + charts.chunks(2).map(row_height).sum::<i32>() + MARGIN;
    let root = SVGBackend::new(path, (width as u32, total_height as u32)).into_drawing_area();
    root.fill(&WHITE)?;
    if let Some(note) = note {
        root.draw_text(note, &font(HPos::Left), (MARGIN, LINE))?;
    }
    let mut y = top;
    for row in charts.chunks(2) {
        for (chart, x) in row.iter().zip([0, PANEL_WIDTH]) {
            let panel = root.clone().shrink((x, y), (PANEL_WIDTH, height(chart)));
            let title = ("sans-serif", 18, FontStyle::Bold).into_font().color(&TEXT);
            panel.draw_text(&chart.title, &title, (MARGIN, MARGIN))?;
            let body = panel.margin(MARGIN + LINE, 0, MARGIN, MARGIN);
            let points = || chart.series.iter().flat_map(|(_, points)| points);
            let costs = Axis::nanoseconds(Summary::of(points().map(|point| point.1)));
            match &chart.axes {
                Axes::Throughput => draw_bars(&body, chart)?,
                Axes::Percentiles => draw_lines(
                    &body,
                    chart,
                    (Axis::quantiles(), "percentile"),
                    (costs, "latency"),
                )?,
                Axes::Scaling { count, per } => {
                    let counts = Axis::counts(points().map(|point| point.0).collect());
                    draw_lines(
                        &body,
                        chart,
                        (counts, count),
                        (costs, &format!("time per {per}")),
                    )?
                }
            }
        }
        y += row_height(row);
    }
    Ok(root.present()?)
}

fn font(alignment: HPos) -> TextStyle<'static> {
    ("sans-serif", 16)
        .into_font()
        .color(&TEXT)
        .pos(Pos::new(alignment, VPos::Center))
}

/// Returns the colour of a series' crate. The colours are from the colour-blind-safe palette of
/// Okabe and Ito.
fn color(series: &str) -> RGBColor {
    let colors = [
        ("ringlog", RGBColor(0xd5, 0x5e, 0x00)),
        ("disruptor", RGBColor(0x00, 0x72, 0xb2)),
        ("rtrb", RGBColor(0x00, 0x9e, 0x73)),
        ("photon-ring", RGBColor(0xcc, 0x79, 0xa7)),
        ("crossbeam", RGBColor(0x56, 0xb4, 0xe9)),
        ("flume", RGBColor(0xe6, 0x9f, 0x00)),
        ("tokio", RGBColor(0x55, 0x55, 0x55)),
    ];
    colors
        .iter()
        .find(|(name, _)| series.starts_with(name))
        .map_or(GREY, |(_, color)| *color)
}

fn is_ringlog(series: &str) -> bool {
    series.starts_with("ringlog")
}

/// Draws a bar for the median of each series, and a whisker for its range.
fn draw_bars(area: &Area, chart: &Chart) -> Result<()> {
    const NAMES_WIDTH: i32 = 250;
    const BARS_WIDTH: f64 = 220.0;
    let rates = |points: &[(f64, f64)]| Summary::of(points.iter().map(|point| point.1));
    let highest = chart
        .series
        .iter()
        .map(|(_, points)| rates(points).max)
        .fold(0.0, f64::max);
    let x = |rate: f64| NAMES_WIDTH + (rate / highest * BARS_WIDTH).round() as i32;
    for ((name, points), index) in chart.series.iter().zip(0..) {
        let (Summary { min, median, max }, y) = (rates(points), index * LINE + LINE / 2);
        let text = |text: &str, alignment, x| {
            let mut style = font(alignment);
            if is_ringlog(name) {
                style.font = style.font.style(FontStyle::Bold);
            }
            area.draw_text(text, &style, (x, y))
        };
        let fill = color(name).filled();
        area.draw(&Rectangle::new([(x(0.0), y - 8), (x(median), y + 8)], fill))?;
        area.draw(&ErrorBar::new_horizontal(
            y,
            x(min),
            x(median),
            x(max),
            TEXT.filled(),
            6,
        ))?;
        text(name, HPos::Right, NAMES_WIDTH - 8)?;
        let digits = match median {
            ..0.01 => 5,
            ..1.0 => 3,
            ..100.0 => 1,
            _ => 0,
        };
        text(&format!("{median:.digits$}"), HPos::Left, x(max) + 6)?;
    }
    Ok(())
}

/// Draws a line for each series, below a legend. Each axis comes with its description.
fn draw_lines(area: &Area, chart: &Chart, x: (Axis, &str), y: (Axis, &str)) -> Result<()> {
    let columns = if chart.series.iter().any(|(name, _)| name.len() > 20) {
        2
    } else {
        3
    };
    let legend_lines = chart.series.len().div_ceil(columns) as i32;
    let mut plot = ChartBuilder::on(area)
        .margin_top(legend_lines * LINE + MARGIN / 2)
        .margin_right(MARGIN)
        .x_label_area_size(44)
        .y_label_area_size(78)
        .build_cartesian_2d(x.0, y.0)?;
    plot.configure_mesh()
        .x_desc(x.1)
        .y_desc(y.1)
        .label_style(font(HPos::Center))
        .axis_style(GREY)
        .bold_line_style(GREY.mix(0.25))
        .light_line_style(TRANSPARENT)
        .draw()?;
    // The first series is ringlog's. Drawing it last keeps it on top.
    for (index, (name, points)) in chart.series.iter().enumerate().rev() {
        let style = color(name).stroke_width(if is_ringlog(name) { 3 } else { 2 });
        // Dashes distinguish the noise floor, and further series of the same crate.
        let earlier = chart.series[..index]
            .iter()
            .filter(|other| color(&other.0) == color(name));
        let dash =
            [None, Some(8), Some(3)][(earlier.count() + usize::from(color(name) == GREY)) % 3];
        let line = |area: &Area, pixels: Vec<(i32, i32)>| match dash {
            Some(dash) => area.draw(&DashedPathElement::new(pixels, dash, 4, style)),
            None => area.draw(&PathElement::new(pixels, style)),
        };
        let (left, top) = area.get_base_pixel();
        let pixels = points.iter().map(|point| plot.backend_coord(point));
        let pixels = Vec::from_iter(pixels.map(|(x, y)| (x - left, y - top)));
        if chart.axes != Axes::Percentiles {
            pixels
                .iter()
                .try_for_each(|&at| area.draw(&Circle::new(at, 4, style.filled())))?;
        }
        line(area, pixels)?;

        let x = (index % columns) as i32 * (PANEL_WIDTH - 2 * MARGIN) / columns as i32;
        let y = (index / columns) as i32 * LINE + LINE / 2;
        line(area, vec![(x, y), (x + 22, y)])?;
        area.draw_text(name, &font(HPos::Left), (x + 28, y))?;
    }
    Ok(())
}

/// A nonlinear axis that extends from its first tick to its last.
struct Axis {
    ticks: Vec<f64>,
    scale: fn(f64) -> f64,
    label: fn(f64) -> String,
}

impl Axis {
    /// As in HdrHistogram's plots, each further nine takes the same width.
    fn quantiles() -> Self {
        Self {
            ticks: vec![0.0, 0.5, 0.9, 0.99, 0.999, 0.9999],
            scale: |quantile| -(1.0 - quantile).log10(),
            label: |q| {
                if q == 0.0 {
                    String::new()
                } else {
                    format!("p{}", (q * 1e4).round() / 1e2)
                }
            },
        }
    }

    fn counts(mut ticks: Vec<f64>) -> Self {
        ticks.sort_by(f64::total_cmp);
        ticks.dedup();
        let label = |n| match n as u64 {
            n @ ..1000 => n.to_string(),
            n => format!("{},{:03}", n / 1000, n % 1000),
        };
        Self {
            ticks,
            scale: f64::log10,
            label,
        }
    }

    fn nanoseconds(Summary { min, max, .. }: Summary) -> Self {
        let steps: &[f64] = if max / min > 300.0 {
            &[1.0]
        } else {
            &[1.0, 2.0, 5.0]
        };
        let ticks =
            (0..12).flat_map(|power| steps.iter().map(move |step| step * 10f64.powi(power)));
        let mut ticks = Vec::from_iter(ticks);
        ticks.drain(..ticks.partition_point(|&tick| tick <= min).saturating_sub(1));
        ticks.truncate(ticks.partition_point(|&tick| tick < max).max(1) + 1);
        let label = |time: f64| match time {
            ..1e3 => format!("{time} ns"),
            ..1e6 => format!("{} µs", time / 1e3),
            ..1e9 => format!("{} ms", time / 1e6),
            _ => format!("{} s", time / 1e9),
        };
        Self {
            ticks,
            scale: f64::log10,
            label,
        }
    }
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (first, last): (i32, i32)) -> i32 {
        let Range { start, end } = self.range();
        let [start, end, value] = [start, end, value.clamp(start, end)].map(self.scale);
        first + ((value - start) / (end - start) * f64::from(last - first)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        self.ticks.clone()
    }

    fn range(&self) -> Range<f64> {
        self.ticks[0]..self.ticks[self.ticks.len() - 1]
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        (self.label)(*value)
    }
}

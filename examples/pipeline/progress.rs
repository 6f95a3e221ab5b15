//! Draws progress bars on stderr: one for the input and one for the lag of each group.

use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::text::{count, rate};

const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// A snapshot of one group's progress.
pub(crate) struct GroupProgress {
    pub(crate) name: &'static str,
    pub(crate) processed: u64,
    pub(crate) lag: u64,
}

/// The progress bars. Dropping this value removes them from the terminal.
pub(crate) struct Progress {
    bars: MultiProgress,
    input: ProgressBar,
    rows: AtomicU64,
}

impl Progress {
    /// Creates the bars for an input of `size` bytes. They are drawn only on a terminal.
    pub(crate) fn new(size: Option<u64>, enabled: bool) -> Self {
        let target = if enabled {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let bars = MultiProgress::with_draw_target(target);
        let template = match size {
            Some(_) => "  read       {bar:26} {percent:>3}% {msg}",
            None => "  read       {spinner} {binary_bytes:29} {msg}",
        };
        let input = bars.add(bar(size, template));
        Self {
            bars,
            input,
            rows: AtomicU64::new(0),
        }
    }

    /// Wraps `reader` so that reading from it advances the input bar.
    pub(crate) fn track<R: Read>(&self, reader: R) -> indicatif::ProgressBarIter<R> {
        self.input.wrap_read(reader)
    }

    pub(crate) fn set_rows(&self, rows: u64) {
        self.rows.store(rows, Ordering::Relaxed);
    }

    /// Hides the bars while `print` writes to the terminal.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.bars.suspend(print);
    }

    /// Runs `work` while another thread periodically calls `sample` and updates the bars.
    pub(crate) fn show_while<T, const N: usize>(
        &self,
        max_lag: u64,
        sample: impl Fn() -> [GroupProgress; N] + Send,
        work: impl FnOnce() -> T,
    ) -> T {
        if self.bars.is_hidden() {
            return work();
        }
        thread::scope(|scope| {
            // Dropping the sender stops the thread, even if `work` panics.
            let (_running, stopped) = mpsc::channel::<()>();
            scope.spawn(move || {
                let start = Instant::now();
                let template = "  {prefix:<10} {bar:26}      {msg}";
                let bars = sample().map(|group| {
                    self.bars
                        .add(bar(Some(max_lag), template).with_prefix(group.name))
                });
                while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let message = |value, unit, total| {
                        let rate = rate(total, start.elapsed());
                        format!("{:>9} {unit:<6} {rate:>11}/s", count(value))
                    };
                    let rows = self.rows.load(Ordering::Relaxed);
                    self.input.set_message(message(rows, "rows", rows));
                    for (bar, group) in bars.iter().zip(sample()) {
                        bar.set_position(group.lag);
                        bar.set_message(message(group.lag, "behind", group.processed));
                    }
                }
            });
            work()
        })
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.input.finish_and_clear();
    }
}

fn bar(length: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::with_draw_target(length, ProgressDrawTarget::hidden())
        .with_style(style.progress_chars("█▉▊▋▌▍▎▏ "))
}

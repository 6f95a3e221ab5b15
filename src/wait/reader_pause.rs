//! When a reader that is right behind its publisher pauses, and for how long.
//!
//! Such a reader keeps taking the cache lines that the publisher is writing, which can make each
//! publish several times as slow. A pause cures that. But if the publisher is waiting for a reply, or
//! publishes at a rate of its own, a pause only adds latency. A reader therefore measures its effect:
//!
//! 1. It notes how fast records arrive during [`SAMPLE_LEN`] short batches, without pausing.
//! 2. It pauses for one [`STEP`], and counts the records that are published meanwhile.
//! 3. If the publisher was not clearly faster, the reader makes no pauses, and waits four times as
//!    long as before until it measures again.
//! 4. Otherwise it finds out for how many more steps the publisher goes on, which also depends on
//!    the capacity. It pauses for half of that time after each of the next [`PAUSES`] short batches.

use std::mem;
use std::time::{Duration, Instant};

use crate::sync::spin_loop;

/// The shortest pause. It is a time, because a spin-loop hint takes between a few and over a
/// hundred cycles.
const STEP: Duration = Duration::from_micros(1);
/// The most steps of a measurement.
const MAX_STEPS: u16 = 8;
/// A publisher with fewer records in a step has stopped, or gains little from a pause.
const MIN_RECORDS: u64 = 4;
/// How many times as fast a pause must make the publisher.
const MIN_GAIN: f64 = 1.25;

const SAMPLE_LEN: u16 = 16;
const PAUSES: u16 = 128;
/// The most short batches between two measurements.
const MAX_INTERVAL: u16 = 4096;

/// What a reader can observe and do. The tests simulate it.
trait Observer {
    fn now(&self) -> Instant;

    /// Spins for at least `duration`, and returns the time that this has taken.
    fn spin_for(&mut self, duration: Duration) -> Duration;

    /// Returns the offset of the publisher's next record.
    fn log_end(&self) -> u64;
}

/// Spins for at least `duration`, and returns the time that this has taken.
pub(crate) fn spin_for(duration: Duration) -> Duration {
    let start = Instant::now();

    loop {
        spin_loop();
        let elapsed = start.elapsed();
        if elapsed >= duration {
            return elapsed;
        }
    }
}

/// The real time, and a function that returns the end of the log.
struct RealObserver<F>(F);

impl<F: Fn() -> u64> Observer for RealObserver<F> {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn spin_for(&mut self, duration: Duration) -> Duration {
        spin_for(duration)
    }

    fn log_end(&self) -> u64 {
        self.0()
    }
}

/// What a reader has learned about its publisher. Every subscription has one, so its fields are small.
pub(crate) struct ReaderPause {
    /// The short batches until the next measurement. The last [`SAMPLE_LEN`] of them have no pause.
    remaining: u16,
    /// The value that the last measurement gave `remaining`, or zero if it found that pauses help.
    interval: u16,
    /// The length of a pause, or zero if pauses do not help.
    steps: u16,
    /// The time and the reader's offset at the start of the sample.
    sample: Option<(Instant, u64)>,
}

impl Default for ReaderPause {
    fn default() -> Self {
        Self {
            remaining: SAMPLE_LEN,
            interval: SAMPLE_LEN,
            steps: 0,
            sample: None,
        }
    }
}

impl ReaderPause {
    /// Pauses if that helps the publisher. The reader has just finished a short batch that ends at
    /// `offset`, and `log_end` returns the offset of the publisher's next record.
    pub(crate) fn after_short_batch(&mut self, offset: u64, log_end: impl Fn() -> u64) {
        // A loom model has no real time.
        if !cfg!(ringlog_loom) {
            self.pause_or_measure(offset, &mut RealObserver(log_end));
        }
    }

    fn pause_or_measure(&mut self, offset: u64, observer: &mut impl Observer) {
        if self.remaining == 0 {
            return self.measure(offset, observer);
        }

        if self.remaining == SAMPLE_LEN {
            self.sample = Some((observer.now(), offset));
        } else if self.remaining > SAMPLE_LEN && self.steps > 0 {
            observer.spin_for(STEP * self.steps.into());
        }
        self.remaining -= 1;
    }

    /// Ends the sample, and does steps 2 to 4.
    #[cold]
    fn measure(&mut self, offset: u64, observer: &mut impl Observer) {
        let (start, first) = self.sample.take().expect("a sample precedes this");
        let sample_time = observer.now() - start;
        let rate_before = offset.saturating_sub(first) as f64 / sample_time.as_secs_f64();

        // The publisher first gets clear of the reader, or finishes a short burst.
        observer.spin_for(STEP / 4);

        let mut end = observer.log_end();
        let mut rate_in_step = || {
            let elapsed = observer.spin_for(STEP);
            let before = mem::replace(&mut end, observer.log_end());
            let records = end.saturating_sub(before);

            (records >= MIN_RECORDS).then(|| records as f64 / elapsed.as_secs_f64())
        };

        if rate_in_step().is_some_and(|rate| rate > MIN_GAIN * rate_before) {
            let later_steps = (1..MAX_STEPS).map_while(|_| rate_in_step()).count() as u16;

            self.steps = 1 + later_steps / 2;
            self.interval = 0;
            self.remaining = SAMPLE_LEN + PAUSES;
        } else {
            self.steps = 0;
            self.interval = (4 * self.interval).clamp(SAMPLE_LEN, MAX_INTERVAL);
            self.remaining = self.interval;
        }
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::*;

    /// A reader that takes a microsecond for each batch, and its publisher.
    struct Simulation {
        /// The records in a microsecond while the reader reads.
        rate_while_read: u64,
        /// The same while the reader pauses.
        rate_alone: u64,
        /// The most records by which the publisher can be ahead.
        capacity: u64,

        now: Instant,
        offset: u64,
        end: u64,
        paused: Duration,
    }

    impl Observer for Simulation {
        fn now(&self) -> Instant {
            self.now
        }

        fn spin_for(&mut self, duration: Duration) -> Duration {
            let published = self.rate_alone * duration.as_nanos() as u64 / 1000;

            self.end = (self.end + published).min(self.offset + self.capacity);
            self.now += duration;
            self.paused += duration;
            duration
        }

        fn log_end(&self) -> u64 {
            self.end
        }
    }

    impl Simulation {
        fn new(rate_while_read: u64, rate_alone: u64, capacity: u64) -> Self {
            Self {
                rate_while_read,
                rate_alone,
                capacity,
                now: Instant::now(),
                offset: 0,
                end: 0,
                paused: Duration::ZERO,
            }
        }

        /// Returns the time for which the reader pauses after each of its next batches.
        fn pauses(&mut self, pause: &mut ReaderPause, batches: u16) -> Vec<Duration> {
            let read_batch = |_| {
                self.now += Duration::from_micros(1);
                self.end += self.rate_while_read;
                self.offset = self.end;

                pause.pause_or_measure(self.offset, self);
                self.offset = self.end;
                mem::take(&mut self.paused)
            };

            (0..batches).map(read_batch).collect()
        }
    }

    fn count_pauses(pauses: &[Duration]) -> usize {
        pauses.iter().filter(|pause| !pause.is_zero()).count()
    }

    #[test]
    fn pauses_for_half_of_the_time_in_which_a_slowed_publisher_fills_the_ring() {
        for (capacity, steps) in [(300, 1), (1000, 3), (100_000, 4)] {
            let pauses = Simulation::new(50, 200, capacity).pauses(&mut Default::default(), 145);

            assert_eq!(count_pauses(&pauses[..16]), 0);
            assert_eq!(pauses[17..], [STEP * steps; 128], "capacity {capacity}");
        }
    }

    #[test]
    fn only_measures_and_does_so_rarely_if_a_pause_does_not_help() {
        let waits_for_reply = Simulation::new(8, 0, 8192);
        let has_own_rate = Simulation::new(50, 60, 8192);
        let is_slow = Simulation::new(2, 3, 8192);

        for mut simulation in [waits_for_reply, has_own_rate, is_slow] {
            let pauses = simulation.pauses(&mut ReaderPause::default(), 10_000);

            // The intervals have 16, 64, 256, 1,024 and twice 4,096 batches.
            assert_eq!(count_pauses(&pauses), 6);
            assert_eq!(pauses.iter().max(), Some(&(STEP + STEP / 4)));
        }
    }

    #[test]
    fn follows_a_publisher_that_changes_in_either_direction() {
        let mut pause = ReaderPause::default();
        let mut simulation = Simulation::new(50, 200, 8192);
        simulation.pauses(&mut pause, 1000);

        simulation.rate_alone = 0;
        simulation.pauses(&mut pause, SAMPLE_LEN + PAUSES + 1);
        assert!(count_pauses(&simulation.pauses(&mut pause, 10_000)) <= 6);

        simulation.rate_alone = 200;
        simulation.pauses(&mut pause, MAX_INTERVAL + 1);
        assert!(count_pauses(&simulation.pauses(&mut pause, 1000)) > 850);
    }
}

//! Estimating when a record was published, for a topic without timestamps.

use crate::time::Timestamp;

/// The most samples that the reporter keeps for a partition.
const MAX_SAMPLES: usize = 64;

/// The ends of a partition's log at earlier reports, in order.
#[derive(Default)]
pub(super) struct Samples(Vec<Sample>);

/// States that the records below `end` were published by `time`.
struct Sample {
    end: u64,
    time: Timestamp,
    /// Whether a group's age has been computed from this sample since the last one was added.
    is_used: bool,
}

impl Samples {
    /// Notes that the log ends at `end` at `time`.
    pub(super) fn push(&mut self, end: u64, time: Timestamp) {
        if self.0.last().is_some_and(|last| last.end >= end) {
            return;
        }

        self.0.push(Sample {
            end,
            time,
            is_used: false,
        });
        if self.0.len() > MAX_SAMPLES {
            self.remove_least_useful(time);
        }

        for sample in &mut self.0 {
            sample.is_used = false;
        }
    }

    /// Removes a sample other than the first and the last. Its records pass to the next sample, so
    /// ages remain lower bounds.
    fn remove_least_useful(&mut self, now: Timestamp) {
        // Prefer a sample that is not in use, so that the age of a stalled group does not decrease.
        let cost = |&index: &usize| (self.0[index].is_used, self.relative_error(index, now));
        let cheapest = (1..self.0.len() - 1).min_by_key(cost);

        self.0
            .remove(cheapest.expect("there are more than two samples"));
    }

    /// Returns the greatest relative error in an age at `now` if the sample at `index` is removed,
    /// as a fixed-point number with 32 fractional bits.
    fn relative_error(&self, index: usize, now: Timestamp) -> u128 {
        let before = self.0[index - 1].time;
        let after = self.0[index + 1].time;

        let error = after.saturating_duration_since(before).as_nanos();
        let age = now.saturating_duration_since(before).as_nanos();
        (error << 32) / age.max(1)
    }

    /// Returns the earliest time by which a record is known to have been published.
    pub(super) fn first_seen(&mut self, offset: u64) -> Option<Timestamp> {
        let index = self.0.partition_point(|sample| sample.end <= offset);
        let sample = self.0.get_mut(index)?;
        sample.is_used = true;
        Some(sample.time)
    }
}

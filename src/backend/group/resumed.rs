//! A stored group without a broker.
//!
//! Its state is not interpreted here a second time. It is given to a [`Progress`], as it is when a
//! broker declares the group, and that answers the questions.

#[cfg(feature = "admin")]
use std::collections::HashMap;
use std::sync::Arc;

#[cfg(feature = "admin")]
use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::checkpoint::Resumed;
use crate::delivery::config::WindowConfig;
use crate::delivery::progress::Progress;
#[cfg(feature = "admin")]
use crate::policy::seek_plan::PartitionSeek;
use crate::position::LogStart;
#[cfg(feature = "admin")]
use crate::position::Position;
#[cfg(feature = "admin")]
use crate::stats::Retry;

/// The state in which a group would resume one partition.
pub(crate) struct ResumedPartition {
    index: u32,
    /// In partition order, a failed record waits in the window instead.
    has_retry_queue: bool,
    progress: Progress,
}

impl ResumedPartition {
    /// Resumes at `committed`, which must not be beyond the end of the log.
    pub(crate) fn new(
        index: u32,
        config: Arc<WindowConfig>,
        committed: u64,
        resumed: Resumed,
        log_start: LogStart,
    ) -> Self {
        let has_retry_queue = !config.is_partition_order();

        let mut progress = Progress::new(config, committed);
        progress.resume(resumed, log_start);

        Self {
            index,
            has_retry_queue,
            progress,
        }
    }

    /// Panics if the group's counts contradict each other or its checkpoint.
    #[cfg(feature = "testing")]
    pub(crate) fn assert_consistent(&self, log_end: u64) {
        let stats = self.progress.stats(log_end, crate::time::Timestamp::ZERO);
        assert!(stats.end == log_end && stats.unacked <= stats.lag);

        let checkpoint = self.progress.checkpoint();
        assert_eq!(checkpoint.settled, stats.lag - stats.unacked);
    }
}

#[cfg(feature = "admin")]
impl ResumedPartition {
    pub(crate) fn plan_seek(&self, offset: u64) -> PartitionSeek {
        self.progress.plan_seek(self.index, offset, offset)
    }

    /// Seeks as a broker would, and returns the checkpoint that it would then store.
    pub(crate) fn seek(mut self, offset: u64) -> Checkpoint {
        self.progress.seek(offset, false);

        // No record is waiting, and none is settled above the offset.
        let checkpoint = self.progress.checkpoint();
        debug_assert!(self.progress.window.waiting() == 0 && checkpoint.settled == 0);
        checkpoint
    }

    pub(crate) fn committed(&self) -> u64 {
        self.progress.window.committed()
    }

    pub(crate) fn unsettled_below(&self, end: u64) -> u64 {
        let unsettled = self.progress.needed_records(end);

        unsettled.iter().map(|run| run.end - run.start).sum()
    }

    /// Returns the number of records in the retry queue.
    pub(crate) fn waiting(&self) -> u64 {
        if !self.has_retry_queue {
            return 0;
        }
        self.progress.window.waiting()
    }

    pub(crate) fn retries(&self, offset: u64, limit: usize) -> Vec<Retry> {
        let partition = self.index;

        self.progress
            .window
            .retries(Position { partition, offset }, limit)
    }

    /// Returns the oldest record of each delayed key, and the number of the key's records.
    pub(crate) fn delayed_keys(&self) -> Vec<(Retry, u64)> {
        let window = &self.progress.window;

        // The records come from a checkpoint, so the retry queue has not indexed them by key.
        let mut keys = HashMap::new();
        for offset in window.retry_queue_offsets(0) {
            if let Some(key) = window.waiting_record(offset).and_then(|record| record.key) {
                let (_, count) = keys.entry(key).or_insert((offset, 0));
                *count += 1;
            }
        }

        window.describe_keys(self.index, &Vec::from_iter(keys.into_values()))
    }
}

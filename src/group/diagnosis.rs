//! A group's stats, and explanations of what it is waiting for.
//!
//! Each of these first skips what the log has lost, so that it reports no record that is gone.

use std::ops::Range;
use std::sync::Arc;

use super::state::{GroupState, PartitionView};
use crate::delivery::window::Window;
use crate::error::Error;
use crate::policy::WhenFull;
use crate::position::Position;
use crate::stats::{
    Counters, DeliveryState, Diagnosis, GroupPartitionStats, GroupStats, PartitionStatus,
    RetryBlocking,
};

/// The most waiting records that a diagnosis describes.
const MAX_NEXT_RETRIES: usize = 5;

impl GroupState {
    pub(crate) fn delivery_state(&self, position: Position) -> Result<DeliveryState, Error> {
        let Position { partition, offset } = position;
        self.check_partition(partition)?;

        let view = self.partition(partition);
        let end = view.trim();
        if offset >= end {
            let (start, _) = view.log().bounds();
            let valid = start.offset..=end;
            return Err(Error::OffsetOutOfRange { offset, valid });
        }

        let cursor = view.cursor();
        let state = cursor.inspect(|progress| progress.delivery_state(offset));

        // The window does not remember which of its finished records were dead-lettered.
        let is_finished = matches!(state, DeliveryState::Acked | DeliveryState::Passed);
        if is_finished && self.dead_letters.has_position(position) {
            return Ok(DeliveryState::DeadLettered);
        }
        Ok(state)
    }

    pub(crate) fn diagnose(&self, partition: u32) -> Result<Diagnosis, Error> {
        self.check_partition(partition)?;

        let view = self.partition(partition);
        let end = view.trim();
        let now = self.runtime().clock.now();

        let (mut diagnosis, member_id) = view.cursor().inspect(|progress| {
            let (mut diagnosis, member_id) = progress.diagnose(end, now);

            diagnosis.next_retries = progress.window.next_retries(partition, MAX_NEXT_RETRIES);
            diagnosis.retry_blocking = self.retry_blocking(&progress.window, diagnosis.status);
            (diagnosis, member_id)
        });

        // The window knows nothing about storage or upstream groups.
        let has_stopped = view.storage_error().is_some();
        diagnosis.storage_error = view.storage_error_to_report();
        if has_stopped {
            diagnosis.status = PartitionStatus::StorageFailed;
        } else if diagnosis.status == PartitionStatus::Pending {
            diagnosis.status = view.upstream().pending_status(diagnosis.offset);
        }

        let has_failed = |upstream: &Arc<Self>| {
            let cursor = upstream.partition(partition).cursor();
            cursor.inspect(|progress| progress.window.failed_attempts(diagnosis.offset) > 0)
        };
        let waits_for_upstream = diagnosis.status == PartitionStatus::WaitingForUpstream;
        if waits_for_upstream && self.settings.upstream.iter().any(has_failed) {
            diagnosis.retry_blocking = Some(RetryBlocking::Upstream);
        }

        diagnosis.waits_for_receipts = view.waits_for_receipts();

        let members = self.membership.members();
        let member = members.iter().find(|member| Some(member.id) == member_id);
        diagnosis.member = member.map(|member| member.name.clone());

        Ok(diagnosis)
    }

    /// Returns why the group's own waiting records delay others, if they do.
    fn retry_blocking(&self, window: &Window, status: PartitionStatus) -> Option<RetryBlocking> {
        let config = &self.settings.window;
        if !config.uses_retry_queue() {
            let is_waiting = status == PartitionStatus::RetryScheduled;
            return is_waiting.then_some(RetryBlocking::PartitionOrder);
        }

        // In these cases no publisher waits for the record's slot.
        let view = self.partition(0);
        let overwrites = view.log().config().when_full == WhenFull::OverwriteOldest;
        if config.drops_records() || overwrites || view.source().is_storage() {
            return None;
        }

        window
            .has_retry_without_copy()
            .then_some(RetryBlocking::NoClone)
    }

    pub(crate) fn stats(&self) -> GroupStats {
        let partitions: Vec<_> = self.views().map(|p| p.stats()).collect();
        let (dead_letters, dead_letters_evicted) = self.dead_letters.counts();

        let mut counters = Counters::default();
        for partition in &partitions {
            counters += partition.counters;
        }

        GroupStats {
            topic: self.topic.name.to_string(),
            name: self.name.to_string(),
            counters,
            lag: partitions.iter().map(|p| p.lag).sum(),
            unacked: partitions.iter().map(|p| p.unacked).sum(),
            queued: partitions.iter().map(|p| p.unacked - p.in_flight).sum(),
            dead_letters,
            dead_letters_evicted,
            paused: self.is_paused(),
            halts: self.views().filter_map(|p| p.halt()).collect(),
            members: self.membership.stats(),
            partitions,
        }
    }
}

impl PartitionView<'_> {
    pub(crate) fn stats(self) -> GroupPartitionStats {
        let end = self.trim();
        let now = self.group.runtime().clock.now();

        self.cursor().inspect(|progress| progress.stats(end, now))
    }

    /// Returns the offsets that the lag counts.
    pub(crate) fn backlog(self) -> Range<u64> {
        let end = self.trim();

        self.cursor().inspect(|progress| progress.backlog(end))
    }

    /// Returns the timestamp of a record, or of a later one if it has been overwritten.
    #[cfg(feature = "metrics")]
    pub(crate) fn timestamp(self, offset: u64) -> Option<crate::time::Timestamp> {
        let cursor = self.cursor();
        if offset < cursor.sequence().offset() {
            return cursor.inspect(|progress| progress.window.copy_of(offset)?.timestamp);
        }

        self.source().timestamp(self.log(), offset)
    }
}

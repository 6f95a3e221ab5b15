//! A group's stats, and explanations of what it is waiting for.
//!
//! Each of these first skips what the log has lost, so that it reports no record that is gone.

use super::state::GroupState;
use crate::sync::atomic::Ordering::Relaxed;
use crate::types::Position;
use crate::types::error::Error;
use crate::types::stats::{
    Counters, DeliveryState, Diagnosis, GroupPartitionStats, GroupStats, PartitionStatus,
};

impl GroupState {
    pub(crate) fn delivery_state(&self, position: Position) -> Result<DeliveryState, Error> {
        let Position { partition, offset } = position;
        self.check_partition(partition)?;

        let end = self.trim(partition);
        if offset >= end {
            let (start, _) = self.log(partition).bounds();
            let valid = start.offset..=end;
            return Err(Error::OffsetOutOfRange { offset, valid });
        }

        let cursor = self.cursor(partition);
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

        let end = self.trim(partition);
        let cursor = self.cursor(partition);
        let (mut diagnosis, member_id) = cursor.inspect(|progress| progress.diagnose(end));

        // The window knows nothing about storage or upstream groups.
        diagnosis.storage_error = self.storage_error(partition);
        if diagnosis.storage_error.is_some() {
            diagnosis.status = PartitionStatus::StorageFailed;
        } else if diagnosis.status == PartitionStatus::Pending {
            diagnosis.status = self.upstream(partition).pending_status(diagnosis.offset);
        }

        let members = self.membership.members();
        let member = members.iter().find(|member| Some(member.id) == member_id);
        diagnosis.member = member.map(|member| member.name.clone());

        Ok(diagnosis)
    }

    pub(crate) fn partition_stats(&self, partition: u32) -> GroupPartitionStats {
        let end = self.trim(partition);
        let now = self.runtime().clock.now();

        self.cursor(partition)
            .inspect(|progress| progress.stats(end, now))
    }

    /// Returns the timestamp of a record, or of a later one if it has been overwritten.
    #[cfg(feature = "metrics")]
    pub(crate) fn timestamp(&self, partition: u32, offset: u64) -> Option<crate::time::Timestamp> {
        self.source(partition)
            .timestamp(self.log(partition), offset)
    }

    pub(crate) fn stats(&self) -> GroupStats {
        let partitions: Vec<_> = self.partitions().map(|p| self.partition_stats(p)).collect();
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
            paused: self.paused.load(Relaxed),
            members: self.membership.stats(),
            partitions,
        }
    }
}

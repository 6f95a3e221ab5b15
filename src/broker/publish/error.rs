//! Expanding an [`ErrorCode`] into the error that the caller gets.

use std::sync::Arc;
use std::time::Duration;

use super::error_code::ErrorCode;
use super::publisher::Publisher;
use crate::driver::caller;
use crate::driver::current::running_handlers;
use crate::group::deadlock::Hold;
use crate::log::Limit;
use crate::types::publish_error::PublishErrorKind;
use crate::types::refusal::{Backpressure, Closed, Shortage};

impl Publisher {
    /// Describes the failure of a publish that had this `weight` and this `timeout`.
    #[cold]
    pub(in crate::broker) fn error(
        &self,
        code: ErrorCode,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
    ) -> PublishErrorKind {
        match code {
            ErrorCode::Full(limit) => self.full(partition, limit, weight, timeout),
            ErrorCode::TooLarge => self.too_large(weight),
            ErrorCode::WouldDeadlock => self.would_deadlock(partition),
            ErrorCode::DelayQueueFull => self.delay_queue_full(),
            ErrorCode::Closed => self.closed(),
            ErrorCode::Cancelled => PublishErrorKind::Cancelled {
                source: Backpressure::new(&self.state),
            },
            ErrorCode::PartitionNotFound => PublishErrorKind::PartitionNotFound { partition },
            ErrorCode::OutOfMemory => PublishErrorKind::OutOfMemory,
            ErrorCode::Spawn => PublishErrorKind::Spawn,
            ErrorCode::SingleProducer => PublishErrorKind::SingleProducer,
        }
    }

    fn full(
        &self,
        partition: u32,
        limit: Limit,
        weight: Option<u64>,
        timeout: Duration,
    ) -> PublishErrorKind {
        let log = &self.logs[partition as usize];
        let gating = log.gating_group(limit);

        let is_byte_limit = limit == Limit::Bytes;
        let capacity = match (log.config().max_bytes, &gating) {
            (Some(max_bytes), _) if is_byte_limit => max_bytes,
            (_, Some(group)) => group.capacity,
            (_, None) => log.ring().capacity(),
        };

        PublishErrorKind::Full {
            topic: self.state.topic.name.clone(),
            partition,
            is_byte_limit,
            capacity,
            timeout: self.max_wait(log, timeout),
            reason: gating.as_ref().map(|group| group.status),
            gating_group: gating.and_then(|group| group.name),
            source: self.backpressure(Shortage::Log { partition, weight }),
        }
    }

    /// Returns the source of an error. During a close, the caller's group needs the `shortage` to
    /// decide whether to defer the caller's record. That takes locks, so it cannot be decided here.
    fn backpressure(&self, shortage: Shortage) -> Backpressure {
        if self.closing.is_cancelled() {
            Backpressure::with_shortage(&self.state, shortage)
        } else {
            Backpressure::new(&self.state)
        }
    }

    fn too_large(&self, weight: Option<u64>) -> PublishErrorKind {
        let sizes = weight.zip(self.logs[0].config().max_bytes);
        let (weight, max_bytes) = sizes.expect("the topic has a byte limit");

        PublishErrorKind::TooLarge { weight, max_bytes }
    }

    fn would_deadlock(&self, partition: u32) -> PublishErrorKind {
        let holds = Hold::of_thread(running_handlers());

        // Among nested handlers, one that reads this topic is the likely cause. There is no hold
        // only if the group has been deleted since the check.
        let reads_topic = |hold: &&Hold| Arc::ptr_eq(&hold.group.topic, &self.state.topic);
        let hold = holds.iter().find(reads_topic).or(holds.first());
        let group = hold.map(|hold| hold.group.name.clone());

        PublishErrorKind::WouldDeadlock {
            topic: self.state.topic.name.clone(),
            partition,
            group: group.unwrap_or_default(),
        }
    }

    fn delay_queue_full(&self) -> PublishErrorKind {
        // Until one of its records is due, the queue waits for the clock and for no group.
        let source = if self.state.has_due_delayed_record() {
            self.backpressure(Shortage::DelayQueue)
        } else {
            Backpressure::UNKNOWN_TOPIC
        };

        PublishErrorKind::DelayQueueFull {
            topic: self.state.topic.name.clone(),
            capacity: self.state.delay_capacity as u64,
            is_byte_limit: false,
            source,
        }
    }

    /// Describes the limit on the bytes of the delayed records that are not stored yet.
    pub(super) fn unstored_delays_full(&self, capacity: u64) -> PublishErrorKind {
        PublishErrorKind::DelayQueueFull {
            topic: self.state.topic.name.clone(),
            capacity,
            is_byte_limit: true,
            // The records wait for the disk, and for no group.
            source: Backpressure::UNKNOWN_TOPIC,
        }
    }

    /// Returns the reason why the topic accepts no more records.
    fn closed(&self) -> PublishErrorKind {
        if let Some(error) = self.logs[0].storage_failure() {
            let error = error.clone();
            return PublishErrorKind::Storage { error };
        }

        if self.state.deletion.get().is_some() {
            let source = Closed::TOPIC_DELETED;
            return PublishErrorKind::Closed { source };
        }

        caller::refuse_for_shutdown(self.runtime())
    }
}

//! A single producer's publish that writes its value in the slot.
//!
//! It has three steps: wait for a slot, let the caller fill it, and publish it. Only the second
//! sees the caller's closure, and it is inlined, so that what the closure captures can stay in
//! registers; see [`Publisher::publish`]. No other publisher can take the slot in between, but a
//! join, a seek or a close can make the third step wait or fail.

use std::time::Duration;

use super::publisher::Publisher;
use super::writer::{PartitionWriters, Writer};
use crate::log::Pending;
use crate::ring::{NextSlot, SingleWriter};
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::publish_error::{PublishError, PublishErrorKind};

impl Publisher {
    // Inlined for the reason that the module's documentation gives.
    #[inline(always)]
    pub(in crate::broker) fn publish_in_place<T: 'static>(
        &self,
        writers: &mut PartitionWriters<T>,
        partition: u32,
        timeout: Duration,
        fill: impl FnOnce(&mut T),
    ) -> Result<Position, PublishError<()>> {
        let is_open = !self.closing.is_cancelled();
        let writer = writers.get_mut(partition).filter(|_| is_open);

        let mut slot = match writer.and_then(|writer| writer.ring.fast_slot()) {
            Some(slot) => slot,
            None => {
                self.wait_for_slot(writers, partition, timeout)?;
                writers.of(partition).ring.reserved_slot()
            }
        };

        fill(slot.value());

        let offset = match slot.publish_fast() {
            Ok(offset) => {
                writers.of(partition).consumers.wake();
                offset
            }
            Err(_) => self.publish_filled(writers, partition, timeout)?,
        };
        Ok(Position { partition, offset })
    }

    /// Waits until the partition's writer has a slot.
    #[cold]
    fn wait_for_slot<T: 'static>(
        &self,
        writers: &mut PartitionWriters<T>,
        partition: u32,
        timeout: Duration,
    ) -> Result<(), PublishError<()>> {
        if !self.state.topic.is_prepared() {
            return Err(PublishErrorKind::NoFactory.with_value(()));
        }

        let to_error = |code| self.error(code, partition, None, timeout).with_value(());
        let log = self.open_log(true, partition).map_err(to_error)?;

        let writer = &mut writers.of(partition).ring;
        if writer.reserve().is_some() {
            return Ok(());
        }

        // Records that have become too old may make room.
        let timestamp = log.before_append();

        self.push_or_wait(
            partition,
            None,
            timeout,
            timestamp,
            &mut Reservation(writer),
        )
        .map_err(to_error)?;
        Ok(())
    }

    /// Publishes the value that is in the writer's next slot. A prepared topic has no weights.
    #[cold]
    fn publish_filled<T: 'static>(
        &self,
        writers: &mut PartitionWriters<T>,
        partition: u32,
        timeout: Duration,
    ) -> Result<u64, PublishError<()>> {
        let mut slot = writers.of(partition).ring.reserved_slot();
        self.check_value(slot.value())
            .map_err(|kind| kind.with_value(()))?;

        let log = &self.logs[partition as usize];
        let timestamp = log.before_append();
        let offset = self
            .push_or_wait(partition, None, timeout, timestamp, &mut Some(slot))
            .map_err(|code| self.error(code, partition, None, timeout).with_value(()))?;

        log.wake_consumers();
        writers.prepare((partition, log));
        Ok(offset)
    }
}

/// A push that succeeds when the writer has a slot, and publishes nothing.
struct Reservation<'a, T>(&'a mut SingleWriter<T>);

impl<T: 'static> Pending for Reservation<'_, T> {
    fn push(&mut self, _: Option<Timestamp>) -> Option<u64> {
        self.0.reserve()?;
        Some(self.0.tail())
    }
}

/// A slot that is taken when it is published.
impl<T: 'static> Pending for Option<NextSlot<'_, T>> {
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        match self.take()?.publish(timestamp) {
            Ok(offset) => Some(offset),
            Err(slot) => {
                *self = Some(slot);
                None
            }
        }
    }
}

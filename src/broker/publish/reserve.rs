//! A single producer's publish that reserves the next slot, and writes its value there.
//!
//! It has three steps: wait for a slot, let the caller fill it, and publish it. The common case of
//! each is inlined, so that the [`ReservedSlot`] stays in registers; see [`Publisher::publish`]. No
//! other publisher can take the slot in between, but a join, a seek or a close can make the third
//! step wait or fail.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::durable::Appended;
use super::publisher::Publisher;
use super::writer::{PartitionWriter, PartitionWriters};
use crate::error::{PublishError, PublishErrorKind};
use crate::executor::mode::{Mode, complete};
use crate::log::{AfterPush, Pending};
use crate::position::Position;
use crate::ring::{NextSlot, SingleWriter};
use crate::time::Timestamp;
use crate::wait::WaitList;

/// The next slot of a partition, from [`Producer::reserve`](crate::Producer::reserve). It
/// dereferences to the slot's old value.
///
/// **Dropping it publishes nothing**, so filling the slot can fail or panic. The next reservation
/// in that partition returns the same slot, with whatever was written to it.
#[must_use = "nothing is published until `publish` is called"]
pub struct ReservedSlot<'a, T> {
    slot: NextSlot<'a, T>,
    consumers: &'a WaitList,
    publisher: &'a Publisher,
    partition: u32,
    timeout: Duration,
}

impl<T: 'static> ReservedSlot<'_, T> {
    /// Publishes the slot's value, and returns its position. On a durable topic, this
    /// [waits for the disk](crate::Topic#waiting-for-the-disk), even if the slot is from
    /// `try_reserve`.
    ///
    /// # Errors
    ///
    /// Returns an error of [`Topic::publish`](crate::Topic::publish). In memory that is rare,
    /// because the slot was free: the call waits or fails only if the topic has since got a new
    /// group, has had a seek or has stopped accepting records.
    // Inlined for the reason that the module's documentation gives.
    #[inline(always)]
    pub fn publish(self) -> Result<Position, PublishError<()>> {
        let partition = self.partition;

        let offset = match self.slot.publish_fast() {
            Ok(offset) => {
                self.consumers.wake();
                offset
            }
            Err(slot) => {
                self.publisher
                    .publish_filled(slot.into_writer(), partition, self.timeout)?
            }
        };
        Ok(Position { partition, offset })
    }
}

impl<T: 'static> Deref for ReservedSlot<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.slot.get()
    }
}

impl<T: 'static> DerefMut for ReservedSlot<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.slot.value()
    }
}

impl<T> fmt::Debug for ReservedSlot<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReservedSlot").finish_non_exhaustive()
    }
}

impl Publisher {
    /// Waits for at most `timeout` until a partition has a free slot, and returns that slot.
    // Inlined for the reason that the module's documentation gives.
    #[inline(always)]
    pub(in crate::broker) fn reserve<'a, T: 'static>(
        &'a self,
        writers: &'a mut PartitionWriters<T>,
        partition: u32,
        timeout: Duration,
    ) -> Result<ReservedSlot<'a, T>, PublishError<()>> {
        let Some(PartitionWriter { ring, consumers }) = writers.get_mut(partition) else {
            return Err(PublishErrorKind::PartitionNotFound { partition }.with_value(()));
        };

        // During a close, the slow path decides whether the caller may still publish.
        let fast = if self.closing.is_cancelled() {
            Err(ring)
        } else {
            ring.fast_slot()
        };
        let slot = match fast {
            Ok(slot) => slot,
            Err(ring) => {
                self.wait_for_slot(ring, partition, timeout)?;
                ring.reserved_slot()
            }
        };

        Ok(ReservedSlot {
            slot,
            consumers,
            publisher: self,
            partition,
            timeout,
        })
    }

    /// Waits until the partition's writer has a slot.
    #[cold]
    pub(super) fn wait_for_slot<T: 'static>(
        &self,
        writer: &mut SingleWriter<T>,
        partition: u32,
        timeout: Duration,
    ) -> Result<(), PublishError<()>> {
        if !self.state.topic.is_prepared() {
            return Err(PublishErrorKind::NoFactory.with_value(()));
        }

        let to_error = |code| self.error(code, partition, timeout).with_value(());
        let log = self.open_log(true, partition).map_err(to_error)?;

        if writer.reserve().is_some() {
            return Ok(());
        }

        // Records that have become too old may make room.
        let timestamp = log.before_append();

        self.push_or_wait(partition, timeout, timestamp, &mut Reservation(writer))
            .map_err(to_error)?;
        Ok(())
    }

    /// Publishes the value that is in the writer's next slot.
    #[cold]
    fn publish_filled<T: 'static>(
        &self,
        writer: &mut SingleWriter<T>,
        partition: u32,
        timeout: Duration,
    ) -> Result<u64, PublishError<()>> {
        let mut slot = writer.reserved_slot();
        let to_error = |kind: PublishErrorKind| kind.with_value(());

        let mut bytes = None;
        let mut must_confirm = false;
        if self.is_durable {
            bytes = Some(self.encode(slot.value()).map_err(to_error)?);
            must_confirm = self.must_confirm(Mode::Block).map_err(to_error)?;
        }

        let log = &self.logs[partition as usize];
        let mut pending = AfterPush(Some(slot), |offset| {
            if let Some(bytes) = &bytes {
                log.hand_over(offset, bytes);
            }
        });

        let timestamp = log.before_append();
        let offset = self
            .push_or_wait(partition, timeout, timestamp, &mut pending)
            .map_err(|code| to_error(self.error(code, partition, timeout)))?;

        log.wake_consumers();
        if log.has_fast_append() {
            writer.prepare(|| log.refresh_limit());
        }

        if must_confirm {
            let record = Appended::Record(Position { partition, offset });
            let waits = self.state.context.waits(Mode::Block);
            complete(self.confirm(record, waits)).map_err(to_error)?;
        }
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

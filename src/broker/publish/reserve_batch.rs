//! A single producer's publish that writes several values in their slots.
//!
//! The caller gets exactly as many values as it asks for, in one slice. Normally those are the next
//! slots themselves. A batch that does not fit on the current page is written to *spare values*
//! instead, because the next page cannot be installed before the tail has reached it. Publishing
//! exchanges them with those of the slots, so no value is created or dropped in either case.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::publisher::Publisher;
use crate::error::{PublishError, PublishErrorKind};
use crate::executor::mode::{Mode, complete};
use crate::log::{AfterPush, Pending};
use crate::ring::{NextSlots, SingleWriter};
use crate::time::Timestamp;

/// A batch is reserved only on a topic that has no other partition.
const PARTITION: u32 = 0;

/// The next slots of a topic, from [`Producer::reserve_batch`](crate::Producer::reserve_batch). It
/// dereferences to their old values.
///
/// **Dropping it publishes nothing**, so filling the slots can fail or panic. If you fill only some of them,
/// call [`truncate`](Self::truncate), or the others are published with their old values.
#[must_use = "nothing is published until `publish` is called"]
pub struct ReservedBatch<'a, T> {
    /// The slots, or only the writer if the batch is in `spares`.
    slots: Result<NextSlots<'a, T>, &'a mut SingleWriter<T>>,
    /// As many values as the batch has, or more.
    spares: &'a mut Vec<T>,
    len: usize,
    publisher: &'a Publisher,
}

impl<T: 'static> ReservedBatch<'_, T> {
    /// Shortens the batch to its first `len` values. This does nothing if it has no more than that.
    ///
    /// The other values are not published, and this never blocks. **The next batch can have different values**, so
    /// keep the start of a message whose rest has yet to arrive in a buffer of your own.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::io::Read;
    ///
    /// use ringlog::{Broker, GroupConfig, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let config = TopicConfig::new().factory(|| [0_u8; 4]);
    /// let (messages, mut producer) = broker.create_single_producer("messages", config)?;
    /// let reader = messages.group("reader", GroupConfig::earliest())?;
    ///
    /// // The first read ends in the middle of the second message.
    /// let mut socket = b"one.tw".chain(&b"o."[..]);
    /// let mut partial = Vec::new();
    ///
    /// loop {
    ///     let mut batch = producer.reserve_batch(32)?;
    ///     let bytes = batch.as_flattened_mut();
    ///
    ///     bytes[..partial.len()].copy_from_slice(&partial);
    ///     let len = match socket.read(&mut bytes[partial.len()..])? {
    ///         0 => break,
    ///         count => partial.len() + count,
    ///     };
    ///     bytes[len - len % 4..len].clone_into(&mut partial);
    ///
    ///     batch.truncate(len / 4);
    ///     batch.publish()?;
    /// }
    /// assert_eq!(reader.lag()?, 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Publishes all values in order, as [`Topic::publish_batch`](crate::Topic::publish_batch) does.
    /// It blocks while the topic is full. On a durable topic, it also
    /// [waits for the disk](crate::Topic#waiting-for-the-disk).
    ///
    /// # Errors
    ///
    /// Returns an error of [`Topic::publish`](crate::Topic::publish), with the values that have not
    /// been published.
    #[inline]
    pub fn publish(self) -> Result<(), PublishError<Vec<T>>> {
        let (writer, is_in_slots) = match self.slots {
            Ok(slots) => (slots.into_writer(), true),
            Err(writer) => (writer, false),
        };

        let mut filled = Filled {
            writer,
            spares: &mut self.spares[..self.len],
            is_in_slots,
            published: 0,
        };
        let Err(kind) = self.publisher.publish_reserved(&mut filled) else {
            return Ok(());
        };

        let published = filled.move_rest_to_spares();
        Err(kind.with_value(self.spares.drain(published..self.len).collect()))
    }
}

impl<T> Deref for ReservedBatch<'_, T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        match &self.slots {
            Ok(slots) => &slots.get()[..self.len],
            Err(_) => &self.spares[..self.len],
        }
    }
}

impl<T> DerefMut for ReservedBatch<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.slots {
            Ok(slots) => &mut slots.values()[..self.len],
            Err(_) => &mut self.spares[..self.len],
        }
    }
}

impl<T> fmt::Debug for ReservedBatch<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReservedBatch")
            .field("len", &self.len)
            .finish_non_exhaustive()
    }
}

/// A batch that is being published.
struct Filled<'a, T> {
    writer: &'a mut SingleWriter<T>,
    /// One for each value of the batch.
    spares: &'a mut [T],
    is_in_slots: bool,
    published: usize,
}

impl<T: 'static> Filled<'_, T> {
    fn remaining(&self) -> usize {
        self.spares.len() - self.published
    }

    /// Leaves the unpublished values at the end of the spares, and returns the index of the first.
    #[cold]
    fn move_rest_to_spares(self) -> usize {
        let rest = &mut self.spares[self.published..];

        if self.is_in_slots && !rest.is_empty() {
            let Ok(mut slots) = self.writer.reserved_slots(rest.len()) else {
                unreachable!("the batch is on the current page");
            };
            slots.values().swap_with_slice(rest);
        }
        self.published
    }
}

/// Up to `max` of a batch's unpublished values.
struct Part<'a, 'b, T> {
    batch: &'a mut Filled<'b, T>,
    max: usize,
}

impl<T: 'static> Pending for Part<'_, '_, T> {
    #[inline]
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        let batch = &mut *self.batch;
        let replacements = if batch.is_in_slots {
            &mut []
        } else {
            &mut batch.spares[batch.published..]
        };

        let writer = &mut *batch.writer;
        let first = writer.push_in_place(replacements, self.max as u64, timestamp)?;

        batch.published += (writer.tail() - first) as usize;
        Some(first)
    }
}

impl Publisher {
    /// Waits until the topic has a free slot, and returns a batch of `len` old values.
    #[inline]
    pub(in crate::broker) fn reserve_batch<'a, T: 'static>(
        &'a self,
        writer: &'a mut SingleWriter<T>,
        spares: &'a mut Vec<T>,
        len: usize,
    ) -> Result<ReservedBatch<'a, T>, PublishError<()>> {
        self.wait_for_slot(writer, PARTITION, Duration::MAX)?;

        // The spares are created even if this batch does not need them, so that a later one of the
        // same length never allocates.
        if spares.len() < len {
            add_spares(spares, len, writer).map_err(|kind| kind.with_value(()))?;
        }

        // A durable topic encodes each value before it claims its slot.
        let slots = if self.is_durable {
            Err(writer)
        } else {
            writer.reserved_slots(len)
        };

        Ok(ReservedBatch {
            slots,
            spares,
            len,
            publisher: self,
        })
    }

    #[inline]
    fn publish_reserved<T: 'static>(
        &self,
        batch: &mut Filled<'_, T>,
    ) -> Result<(), PublishErrorKind> {
        if self.is_durable {
            return self.publish_reserved_durably(batch);
        }

        while batch.remaining() > 0 {
            let max = batch.remaining();
            self.append_part(Part { batch, max })?;
        }
        Ok(())
    }

    /// Appends the values one at a time, and then waits for those that it has appended, also after a
    /// failure.
    #[cold]
    fn publish_reserved_durably<T: 'static>(
        &self,
        batch: &mut Filled<'_, T>,
    ) -> Result<(), PublishErrorKind> {
        let must_confirm = self.must_confirm(Mode::Block)?;
        let log = &self.logs[PARTITION as usize];

        let mut last_offset = None;
        let appended = (0..batch.remaining()).try_for_each(|index| {
            let bytes = self.encode(&batch.spares[index])?;
            let hand_over = |offset| log.hand_over(offset, &bytes);

            last_offset = Some(self.append_part(AfterPush(Part { batch, max: 1 }, hand_over))?);
            Ok(())
        });

        if !must_confirm {
            return appended;
        }

        let last_offsets = last_offset.map(|offset| (PARTITION, offset));
        complete(self.confirm_batch(Mode::Block, last_offsets.into_iter().collect(), appended))
    }

    #[inline]
    fn append_part(&self, part: impl Pending) -> Result<u64, PublishErrorKind> {
        self.append(true, PARTITION, Duration::MAX, |_| part)
            .map_err(|code| self.error(code, PARTITION, Duration::MAX))
    }
}

/// Calls the factory until there are `len` spare values.
#[cold]
fn add_spares<T: 'static>(
    spares: &mut Vec<T>,
    len: usize,
    writer: &SingleWriter<T>,
) -> Result<(), PublishErrorKind> {
    if spares.try_reserve_exact(len - spares.len()).is_err() {
        return Err(PublishErrorKind::OutOfMemory);
    }

    spares.resize_with(len, || writer.create_value());
    Ok(())
}

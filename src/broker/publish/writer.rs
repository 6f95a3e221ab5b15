//! Writing values to a partition's ring, for one producer or for several.

use std::marker::PhantomData;

use crate::log::{Log, Pending};
use crate::ring::{SingleWriter, Values};
use crate::time::Timestamp;

/// Claims slots in a partition and writes values to them.
pub(in crate::broker) trait Writer<T> {
    /// Whether this is the writer of a single-producer topic.
    const SINGLE: bool;

    /// Does what [`Ring::push`](crate::ring::Ring::push) does. `log` is the partition's log.
    fn push(
        &mut self,
        position: (u32, &Log),
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
    ) -> Option<u64>;

    /// Prepares for the next push, after the consumers have been woken for this one.
    #[inline]
    fn prepare_next(&mut self, _position: (u32, &Log)) {}
}

/// The writer of a topic that any number of threads publish to.
pub(in crate::broker) struct MultiWriter;

impl<T: 'static> Writer<T> for MultiWriter {
    const SINGLE: bool = false;

    // Part of the inlined common case of `Publisher::publish`.
    #[inline(always)]
    fn push(
        &mut self,
        (_, log): (u32, &Log),
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
    ) -> Option<u64> {
        log.ring().push(values, max, timestamp)
    }
}

/// The writers of a single-producer topic, one for each partition.
impl<T: 'static> Writer<T> for [SingleWriter<T>] {
    const SINGLE: bool = true;

    #[inline]
    fn push(
        &mut self,
        (partition, _): (u32, &Log),
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
    ) -> Option<u64> {
        self[partition as usize].push(values, max, timestamp)
    }

    #[inline]
    fn prepare_next(&mut self, (partition, log): (u32, &Log)) {
        self[partition as usize].prepare_next(|| log.refresh_limit());
    }
}

/// Values of which a writer is to publish up to `max` to one partition.
pub(in crate::broker) struct PendingValues<'a, T, W: ?Sized, V> {
    writer: &'a mut W,
    position: (u32, &'a Log),
    values: &'a mut V,
    max: u64,
    payload: PhantomData<T>,
}

impl<'a, T, W: ?Sized, V> PendingValues<'a, T, W, V> {
    #[inline]
    pub(in crate::broker) fn new(
        writer: &'a mut W,
        position: (u32, &'a Log),
        values: &'a mut V,
        max: u64,
    ) -> Self {
        Self {
            writer,
            position,
            values,
            max,
            payload: PhantomData,
        }
    }
}

impl<T: 'static, W: Writer<T> + ?Sized, V: Values<T>> Pending for PendingValues<'_, T, W, V> {
    // The dynamic call of the slow path would otherwise keep this out of line for batches too.
    #[inline(always)]
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        self.writer
            .push(self.position, self.values, self.max, timestamp)
    }
}

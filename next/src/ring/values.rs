//! The values that a producer is about to publish.
//!
//! Publishing a value may displace an old one from its slot. The old value is kept here until the
//! publish is complete, because its destructor is user code (ring invariant 1).

use std::collections::VecDeque;
use std::mem;

use crate::sync::unwind::drop_contained;

/// A queue of values to publish. The methods run between a claim and its publication, so they must
/// not allocate, panic or run user code.
pub(crate) trait Values<T> {
    /// Removes the next value. There must be one.
    fn take(&mut self) -> T;

    /// Keeps the value that the last one taken has displaced.
    fn keep_displaced(&mut self, old: T);
}

/// One value. After a successful publish the option holds the displaced value, if any.
impl<T> Values<T> for Option<T> {
    #[inline(always)]
    fn take(&mut self) -> T {
        Option::take(self).expect("a value is published once")
    }

    #[inline(always)]
    fn keep_displaced(&mut self, old: T) {
        *self = Some(old);
    }
}

/// The contents of a caller's vector. Dropping this puts the unpublished values back.
pub(crate) struct ValueBatch<'a, T> {
    source: &'a mut Vec<T>,
    /// The unpublished values, followed by the displaced ones. It uses the vector's allocation.
    queue: VecDeque<T>,
    displaced: usize,
}

impl<'a, T> ValueBatch<'a, T> {
    #[inline]
    pub(crate) fn new(source: &'a mut Vec<T>) -> Self {
        Self { queue: mem::take(source).into(), source, displaced: 0 }
    }

    /// Drops the displaced values, and returns the next value with the number of values left.
    #[inline]
    pub(crate) fn peek(&mut self) -> Option<(&T, u64)> {
        self.drop_displaced();
        Some((self.queue.front()?, self.queue.len() as u64))
    }

    #[inline]
    fn drop_displaced(&mut self) {
        for _ in 0..mem::take(&mut self.displaced) {
            drop_contained(self.queue.pop_back());
        }
    }
}

impl<T> Values<T> for ValueBatch<'_, T> {
    #[inline(always)]
    fn take(&mut self) -> T {
        self.queue.pop_front().expect("no more slots are claimed than there are values")
    }

    #[inline(always)]
    fn keep_displaced(&mut self, old: T) {
        // This does not allocate, because `take` has just freed a place.
        self.queue.push_back(old);
        self.displaced += 1;
    }
}

impl<T> Drop for ValueBatch<'_, T> {
    fn drop(&mut self) {
        self.drop_displaced();
        *self.source = mem::take(&mut self.queue).into();
    }
}

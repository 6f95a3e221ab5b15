//! Claiming and publishing on a ring that has one producer.
//!
//! The [parent module](super) has the invariants and the tail handshake.

use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::Arc;

use super::buffer::{BUSY, Ring};
use super::page::Page;
use super::values::{Values, write};
use crate::sync::AsymmetricBarrier;
use crate::sync::atomic::Ordering::{Relaxed, Release};
use crate::time::Timestamp;

/// The only writer of a single-producer ring. It claims offsets without a read-modify-write.
pub(crate) struct SingleWriter<T> {
    ring: Arc<Ring>,
    barrier: AsymmetricBarrier,
    /// A copy of the ring's tail, which only this writer changes.
    tail: u64,
    /// The page of `tail`, if `tail` is below `page_end`.
    page: NonNull<Page>,
    page_end: u64,
    /// The offset at which [`prepare_next`](Self::prepare_next) has work to do. It is only a hint.
    prepared_end: u64,
    payload: PhantomData<fn(T)>,
}

// SAFETY: The page belongs to the ring, which is `Send + Sync` and which the writer keeps alive.
unsafe impl<T> Send for SingleWriter<T> {}

// SAFETY: The writer has no methods that take `&self`.
unsafe impl<T> Sync for SingleWriter<T> {}

impl<T: 'static> SingleWriter<T> {
    /// # Panics
    ///
    /// Panics unless `ring` is a single-producer ring of `T` that has had no writer yet.
    pub(crate) fn new(ring: Arc<Ring>) -> Self {
        ring.pages.layout().assert_type::<T>();
        let barrier = ring
            .single_producer
            .expect("the ring has multiple producers");
        let was_taken = ring.producer_taken.swap(true, Relaxed);
        assert!(!was_taken, "the ring already has a writer");

        Self {
            tail: ring.first_offset,
            ring,
            barrier,
            page: NonNull::dangling(),
            page_end: 0,
            prepared_end: 0,
            payload: PhantomData,
        }
    }

    /// Makes `self.page` the page of the tail. Returns `None` if that needs a higher claim limit or
    /// more memory.
    #[inline]
    fn prepare_page(&mut self) -> Option<()> {
        if self.tail < self.page_end {
            Some(())
        } else {
            self.advance_page()
        }
    }

    #[cold]
    fn advance_page(&mut self) -> Option<()> {
        // Installing a page removes records. Either a join or a seek sees the tail that allows
        // this, or this thread sees that the limit is invalid. Pairs with `synchronized_tail`.
        self.barrier.light();
        self.ring.limit.available(self.tail)?;

        let pages = &self.ring.pages;
        pages.install(self.tail)?;
        let page = pages
            .find(self.tail)
            .expect("only this writer replaces pages");

        self.page = NonNull::from(page);
        self.page_end = pages.end_of(self.tail);
        Some(())
    }

    /// If the next publish would first have to raise the claim limit or install a page, does that
    /// now, so that it does not add to the latency of the next record.
    ///
    /// `refresh_limit` must call [`Ring::refresh_limit`]. This may allocate.
    #[inline]
    pub(crate) fn prepare_next(&mut self, refresh_limit: impl FnOnce()) {
        if self.tail >= self.prepared_end {
            self.prepare(refresh_limit);
        }
    }

    #[cold]
    fn prepare(&mut self, refresh_limit: impl FnOnce()) {
        if self.ring.limit.available(self.tail).is_none() {
            refresh_limit();
        }

        // If the ring is full or out of memory, the call after the next publish tries again.
        let available = match self.prepare_page() {
            Some(()) => self.ring.limit.available(self.tail).unwrap_or(0),
            None => 0,
        };
        self.prepared_end = self.page_end.min(self.tail + available);
    }

    /// Claims up to `max` offsets and calls `publish` with their page, the first one and the count.
    #[inline]
    fn claim(&mut self, max: u64, publish: impl FnOnce(&Page, u64, u64)) -> Option<u64> {
        self.prepare_page()?;
        let ring = &*self.ring;
        let first = self.tail;
        debug_assert!(first < self.page_end, "the page pointer is stale");

        // Release: as for the last store below, because `Ring::end` may read this one instead.
        ring.tail.store(first | BUSY, Release);

        // Either the caller of `synchronized_tail` sees the flag, or this thread sees what that
        // caller has stored. Pairs with the heavy barrier there.
        self.barrier.light();
        let Some(available) = ring.limit.available(first) else {
            // Release: as above.
            ring.tail.store(first, Release);
            return None;
        };

        let count = if max == 1 {
            1
        } else {
            max.min(available).min(self.page_end - first)
        };

        // SAFETY: `prepare_page` set the pointer, and the ring keeps the page alive.
        publish(unsafe { self.page.as_ref() }, first, count);

        self.tail = first + count;

        // Release: a thread that sees this end also sees the records. Pairs with `Ring::end`.
        ring.tail.store(first + count, Release);
        Some(first)
    }

    /// Does what [`Ring::push`] does on a multi-producer ring.
    #[inline]
    pub(crate) fn push(
        &mut self,
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
    ) -> Option<u64> {
        // SAFETY: `new` checked the type, and `claim` passes claimed offsets with their page.
        self.claim(max, |page, first, count| unsafe {
            write(page, first, count, values, timestamp);
        })
    }

    /// Lets `fill` modify the old value in the next slot, and publishes it. `fill` is taken when it
    /// runs, so it runs only once if the caller has to try again.
    #[inline]
    pub(crate) fn push_in_place(
        &mut self,
        fill: &mut Option<impl FnOnce(&mut T)>,
        timestamp: Option<Timestamp>,
    ) -> Option<u64>
    where
        T: Default,
    {
        // Do not run `fill` while the ring is full.
        self.ring.limit.available(self.tail)?;
        self.prepare_page()?;

        // SAFETY: `new` checked the type, `prepare_page` set the pointer, and the ring keeps the
        // page alive.
        let slot = unsafe { self.page.as_ref().slots::<T>(self.tail) };

        // SAFETY: Only this writer can claim the slot, other threads touch only published slots,
        // and the page was unpinned when it was installed (invariant 3).
        let value = unsafe { slot.get_or_default() };

        // `fill` is user code, so it runs before the claim (invariant 1).
        if let Some(fill) = fill.take() {
            fill(value);
        }

        self.claim(1, |page, offset, _| {
            page.set_timestamps(offset, 1, timestamp);

            // SAFETY: This is the slot of the claimed offset, and it contains a value.
            unsafe { slot.publish(offset) };
        })
    }
}

//! A page: a fixed number of slots in one allocation.
//!
//! A slot is a sequence word followed by a value. The sequence word says up to which offset the
//! records from this slot on are published, and whether the slot still contains a value:
//!
//! ```text
//! sequence = (offset + 1):63 | occupied:1          zero if the slot has never been written
//! ```
//!
//! The first slot of a batch is published last, with the offset of the batch's last record. A
//! reader therefore finds the whole batch with one load, and does not compete for cache lines that
//! the producer is still writing. The other slots have their own offsets, for readers that start
//! within the batch.
//!
//! Offsets never repeat, so a page needs no clearing before it is reused. An old value stays in its
//! slot until a producer overwrites it.
//!
//! Pages do not know the payload type. [`SlotLayout`] describes it, so only the functions that move
//! or borrow a value are generic.

use std::alloc::{self, Layout};
use std::any::TypeId;
use std::mem::{self, MaybeUninit};
use std::ptr::NonNull;

use crate::sync::RaceDetector;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::atomic::{AtomicU64, AtomicUsize};
use crate::sync::{CachePadded, prefetch, unwind};
use crate::time::Timestamp;

/// Set in the sequence word of a slot that contains a value.
const OCCUPIED: u64 = 1;
/// The difference between the sequence words of consecutive offsets.
const SEQUENCE_STEP: u64 = 2;

const CACHE_LINE: usize = 64;
/// How many bytes ahead of its slot a producer prefetches.
const PREFETCH_DISTANCE: usize = 8 * CACHE_LINE;

/// The base of a page that has no claimed slots. It is higher than any offset.
pub(super) const UNUSED: u64 = 1 << 63;

/// Returns the sequence word of a slot that contains the record at `offset`.
#[inline]
const fn sequence_of(offset: u64) -> u64 {
    ((offset + 1) << 1) | OCCUPIED
}

#[derive(Default)]
struct SlotHeader {
    sequence: AtomicU64,
    value_accesses: RaceDetector,
}

#[repr(C)]
struct Slot<T> {
    header: SlotHeader,
    value: MaybeUninit<T>,
}

/// The size, alignment and destructor of the slots for one payload type.
#[derive(Clone, Copy)]
pub(crate) struct SlotLayout {
    type_id: TypeId,
    layout: Layout,
    drop_value: Option<unsafe fn(NonNull<u8>)>,
}

impl SlotLayout {
    pub(crate) fn of<T: Send + Sync + 'static>() -> Self {
        /// # Safety
        ///
        /// `slot` must point to a `Slot<T>` whose value the caller owns.
        unsafe fn drop_value<T>(slot: NonNull<u8>) {
            // SAFETY: Guaranteed by the caller.
            unsafe { (*slot.cast::<Slot<T>>().as_ptr()).value.assume_init_drop() }
        }

        Self {
            type_id: TypeId::of::<T>(),
            layout: Layout::new::<Slot<T>>(),
            drop_value: mem::needs_drop::<T>().then_some(drop_value::<T>),
        }
    }

    /// Returns the size of a slot in bytes.
    pub(crate) fn size(&self) -> usize {
        self.layout.size()
    }

    pub(super) fn needs_drop(&self) -> bool {
        self.drop_value.is_some()
    }

    #[inline]
    pub(super) fn assert_type<T: 'static>(&self) {
        assert!(
            self.type_id == TypeId::of::<T>(),
            "the ring stores a different payload type"
        );
    }

    fn page_layout(&self, slots: usize) -> Layout {
        // Cache-line alignment keeps small slots from straddling two lines.
        Layout::from_size_align(self.size() * slots, self.layout.align().max(CACHE_LINE))
            .expect("a page is at most 64 KiB or one slot")
    }
}

/// Allocates one word for each of `len` slots. Returns `None` if there is not enough memory.
pub(super) fn zeroed_words(len: usize) -> Option<Box<[AtomicU64]>> {
    let mut words = Vec::new();
    words.try_reserve_exact(len).ok()?;
    words.resize_with(len, || AtomicU64::new(0));
    Some(words.into())
}

pub(super) struct Page {
    /// The offset of the first slot, or [`UNUSED`].
    pub(super) base: AtomicU64,
    slots: NonNull<u8>,
    len: usize,
    layout: SlotLayout,
    /// One entry per slot, or none if the topic has no timestamps.
    timestamps: Box<[AtomicU64]>,
    /// One [weight word](super::weights) per slot, or none if the topic has no byte limit.
    pub(super) weights: Box<[AtomicU64]>,
    /// The number of threads that have pinned the page.
    pub(super) pins: CachePadded<AtomicUsize>,
}

// SAFETY: A page owns values that are `Send + Sync` (see `SlotLayout::of`).
unsafe impl Send for Page {}
// SAFETY: As above. Every method that touches a value is unsafe and states the access it requires.
unsafe impl Sync for Page {}

impl Page {
    /// Allocates a page of `len` slots, which must be a power of two. Returns `None` if there is
    /// not enough memory.
    pub(super) fn new(layout: SlotLayout, len: usize, timestamps: bool) -> Option<Self> {
        debug_assert!(len.is_power_of_two(), "`index` relies on this");

        let timestamps = zeroed_words(if timestamps { len } else { 0 })?;

        let page_layout = layout.page_layout(len);

        // SAFETY: The size is not zero, because every slot contains a sequence word.
        let slots = NonNull::new(unsafe { alloc::alloc(page_layout) })?;

        for index in 0..len {
            // SAFETY: The slot is inside the allocation, and `repr(C)` puts its header first.
            unsafe {
                slots
                    .add(index * layout.size())
                    .cast()
                    .write(SlotHeader::default())
            };
        }

        Some(Self {
            base: AtomicU64::new(UNUSED),
            slots,
            len,
            layout,
            timestamps,
            weights: Box::default(),
            pins: CachePadded::default(),
        })
    }

    pub(super) fn has_layout(&self, layout: &SlotLayout) -> bool {
        self.layout.type_id == layout.type_id
    }

    /// Returns the index of the slot of `offset`.
    #[inline]
    fn index(&self, offset: u64) -> usize {
        offset as usize & (self.len - 1)
    }

    /// Returns the number of slots from that of `offset` to the end of the page.
    #[inline]
    pub(super) fn remaining(&self, offset: u64) -> u64 {
        (self.len - self.index(offset)) as u64
    }

    #[inline]
    fn slot(&self, offset: u64) -> NonNull<u8> {
        // SAFETY: The index is less than the number of slots.
        unsafe { self.slots.add(self.index(offset) * self.layout.size()) }
    }

    #[inline]
    fn header(&self, offset: u64) -> &SlotHeader {
        // SAFETY: `new` initialized the header, and it is only ever borrowed immutably.
        unsafe { self.slot(offset).cast().as_ref() }
    }

    /// Counts the consecutive published records from `offset`, up to `max` or the end of the page.
    /// The bits of `ignore` are set in each sequence word before it is compared.
    // Part of the inlined fast path of `Fetcher::try_fetch`.
    #[inline(always)]
    fn count(&self, offset: u64, max: u64, ignore: u64) -> u64 {
        let remaining = self.remaining(offset);
        let mut slot = self.slot(offset);
        let stride = self.layout.size();

        // A record often ends on the next cache line. A reader that is waiting for the record thus
        // fetches both lines at once.
        prefetch::for_read(slot.addr().get() + stride);

        // The loop counts in sequence words. `expected` is the word that `slot` must have.
        let first = sequence_of(offset);
        let max = max.min(remaining);
        let end = sequence_of(offset + max);
        let mut expected = first;
        let load = |slot: NonNull<u8>| {
            // SAFETY: This is the slot of `expected`, which is below `end`, so it is on this page.
            // `new` initialized its header.
            let header: &SlotHeader = unsafe { slot.cast().as_ref() };

            // Acquire: the values are written before they are read or dropped. Pairs with
            // `publish`.
            header.sequence.load(Acquire) | ignore
        };

        while expected < end {
            // This loop advances by a fixed stride, so the processor loads words in parallel.
            while load(slot) == expected {
                expected += SEQUENCE_STEP;
                if expected == end {
                    return max;
                }

                // SAFETY: The slot of `expected` is on this page.
                slot = unsafe { slot.add(stride) };
            }

            // The slot is unpublished or starts a batch. `later` is the number of the batch's other
            // records. If the word is lower than expected, the subtraction wraps. If the flags
            // differ, the rotation moves that bit to the top. In both cases `later` is huge.
            let later = load(slot).wrapping_sub(expected).rotate_right(1);
            let count = (expected - first) / SEQUENCE_STEP;
            if later >= remaining - count {
                return count;
            }

            // Skip the batch without loading its other words.
            expected += SEQUENCE_STEP * (later + 1);

            // SAFETY: The result is at most one past the end of the allocation.
            slot = unsafe { slot.add((later as usize + 1) * stride) };
        }

        max
    }

    /// Counts the consecutive published records from `offset`. It stops at a dropped record, but
    /// checks only the first slot of a batch, so an eager-drop reader also needs a hazard offset.
    // Part of the inlined fast path of `Fetcher::try_fetch`.
    #[inline(always)]
    pub(super) fn count_readable(&self, offset: u64, max: u64) -> u64 {
        self.count(offset, max, 0)
    }

    /// Counts the consecutive records from `offset` that are published, dropped or not.
    pub(super) fn count_published(&self, offset: u64, max: u64) -> u64 {
        self.count(offset, max, OCCUPIED)
    }

    /// Returns `true` if every slot has been published since the page was installed at `base`.
    pub(super) fn is_complete(&self, base: u64) -> bool {
        self.count_published(base, u64::MAX) == self.len as u64
    }

    /// Marks a slot of a new page as published and dropped, so that the page can become complete
    /// although the ring starts after that slot.
    pub(super) fn publish_empty(&self, offset: u64) {
        // Relaxed: the page is not shared yet.
        self.header(offset)
            .sequence
            .store(sequence_of(offset) & !OCCUPIED, Relaxed);
    }

    /// Returns the timestamps from that of `offset` to the end of the page.
    #[inline]
    pub(super) fn timestamps(&self, offset: u64) -> Timestamps<'_> {
        match &*self.timestamps {
            [] => Timestamps(&[]),
            timestamps => Timestamps(&timestamps[self.index(offset)..]),
        }
    }

    /// Stores the timestamp of `count` claimed slots. Publishing a slot publishes its timestamp.
    #[inline]
    pub(super) fn set_timestamps(&self, offset: u64, count: u64, timestamp: Option<Timestamp>) {
        if let Some(timestamp) = timestamp {
            for nanos in &self.timestamps[self.index(offset)..][..count as usize] {
                nanos.store(timestamp.as_nanos(), Relaxed);
            }
        }
    }

    pub(super) fn weight(&self, offset: u64) -> &AtomicU64 {
        &self.weights[self.index(offset)]
    }

    /// Returns the slots from that of `offset` to the end of the page.
    ///
    /// # Safety
    ///
    /// `T` must be the page's payload type.
    #[inline]
    pub(super) unsafe fn slots<T>(&self, offset: u64) -> SlotPtr<T> {
        debug_assert_eq!(Layout::new::<Slot<T>>(), self.layout.layout);

        // SAFETY: The index is less than the number of slots, which are `Slot<T>`.
        SlotPtr(unsafe { self.slots.cast::<Slot<T>>().add(self.index(offset)) })
    }

    /// Prefetches the slot that is [`PREFETCH_DISTANCE`] bytes after that of `offset`. Readers
    /// still share its cache line, so a store to it would miss, and the next claim's
    /// compare-and-swap would wait for that store.
    #[inline]
    pub(super) fn prefetch_after<T>(&self, offset: u64) {
        let index = self.index(offset);
        if index + PREFETCH_DISTANCE.div_ceil(size_of::<Slot<T>>()) < self.len {
            prefetch::for_write(
                self.slots.addr().get() + index * size_of::<Slot<T>>() + PREFETCH_DISTANCE,
            );
        }
    }

    /// Drops the value in the slot of `offset`, if there is one.
    ///
    /// # Safety
    ///
    /// The caller must have exclusive access to the slot's value.
    pub(super) unsafe fn drop_value(&self, offset: u64) {
        let header = self.header(offset);
        let sequence = header.sequence.load(Relaxed);
        let Some(drop_value) = self.layout.drop_value else {
            return;
        };
        if sequence & OCCUPIED == 0 {
            return;
        }

        // Clear the flag first, because the destructor is user code and may use the ring.
        header.sequence.store(sequence & !OCCUPIED, Relaxed);
        header.value_accesses.write();

        // SAFETY: The slot was occupied, and the caller has exclusive access to its value.
        unwind::contain(|| unsafe { drop_value(self.slot(offset)) });
    }

    /// Drops every value on the page.
    ///
    /// # Safety
    ///
    /// The caller must have exclusive access to all values.
    pub(super) unsafe fn drop_values(&self) {
        if !self.layout.needs_drop() {
            return;
        }

        for index in 0..self.len as u64 {
            // SAFETY: Guaranteed by the caller.
            unsafe { self.drop_value(index) };
        }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // SAFETY: `&mut self` is exclusive access.
        unsafe { self.drop_values() };

        // SAFETY: `new` allocated the slots with this layout.
        unsafe { alloc::dealloc(self.slots.as_ptr(), self.layout.page_layout(self.len)) };
    }
}

/// The timestamps of consecutive slots.
pub(super) struct Timestamps<'a>(&'a [AtomicU64]);

impl Timestamps<'_> {
    /// Returns the timestamp of a published record, if the topic has timestamps.
    #[inline]
    pub(super) fn get(&self, index: u64) -> Option<Timestamp> {
        self.0
            .get(index as usize)
            .map(|nanos| Timestamp::from_nanos(nanos.load(Relaxed)))
    }
}

/// A pointer to a slot of a live page.
pub(super) struct SlotPtr<T>(NonNull<Slot<T>>);

impl<T> SlotPtr<T> {
    /// # Safety
    ///
    /// The slot `count` places further on must be on the same page.
    #[inline]
    pub(super) unsafe fn add(&self, count: u64) -> Self {
        // SAFETY: Guaranteed by the caller.
        Self(unsafe { self.0.add(count as usize) })
    }

    #[inline]
    fn header(&self) -> &SlotHeader {
        // SAFETY: The page is alive, and the header is only ever borrowed immutably.
        unsafe { &(*self.0.as_ptr()).header }
    }

    #[inline]
    fn value(&self) -> *mut T {
        // SAFETY: The page is alive. No reference to the value is created.
        unsafe { (&raw mut (*self.0.as_ptr()).value).cast() }
    }

    #[inline]
    fn is_occupied(&self) -> bool {
        self.header().sequence.load(Relaxed) & OCCUPIED != 0
    }

    /// Stores `value` without publishing it, and returns the old value if that needs dropping.
    ///
    /// # Safety
    ///
    /// The caller must own the slot, and must publish it before anything can unwind.
    #[inline]
    pub(super) unsafe fn replace(&self, value: T) -> Option<T> {
        self.header().value_accesses.write();

        let has_old = mem::needs_drop::<T>() && self.is_occupied();

        // SAFETY: The caller owns the slot, and an occupied slot contains a value.
        let old = has_old.then(|| unsafe { self.value().read() });

        // SAFETY: The caller owns the slot.
        unsafe { self.value().write(value) };
        old
    }

    /// Borrows the slot's old value, storing a default one first if the slot is empty.
    ///
    /// # Safety
    ///
    /// The caller must own the slot for `'a`.
    #[inline]
    pub(super) unsafe fn get_or_default<'a>(&self) -> &'a mut T
    where
        T: Default,
    {
        self.header().value_accesses.write();

        if !self.is_occupied() {
            // SAFETY: The caller owns the slot.
            unsafe { self.value().write(T::default()) };

            // This word matches no offset, but makes the page drop the value.
            self.header().sequence.store(OCCUPIED, Relaxed);
        }

        // SAFETY: The caller owns the slot, which is now occupied.
        unsafe { &mut *self.value() }
    }

    /// Makes the records from this slot's up to `offset` visible to readers.
    ///
    /// # Safety
    ///
    /// The caller must have claimed those offsets. This slot must contain a value, and the later
    /// ones must be published.
    #[inline]
    pub(super) unsafe fn publish(&self, offset: u64) {
        // Release: the values are written before they are read. Pairs with `Page::count`.
        self.header().sequence.store(sequence_of(offset), Release);
    }

    /// # Safety
    ///
    /// The record must be published, and must be neither dropped nor overwritten during `'a`.
    #[inline]
    pub(super) unsafe fn get<'a>(&self) -> &'a T {
        self.header().value_accesses.read();

        // SAFETY: Guaranteed by the caller.
        unsafe { &*self.value() }
    }
}

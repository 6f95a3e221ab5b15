//! The page table, which maps offsets to pages, and the pins that keep a page from being reused.
//!
//! The table has one more entry than the capacity needs, and page number `p` goes in entry
//! `p % entries`. Installing a page retires the one that it replaces. A retired page becomes a
//! spare, and is installed again once it is unpinned and all of its slots are published. If no
//! spare is reusable the producer allocates one, so a suspended thread costs one page of memory and
//! stops no other thread. Pages are freed only with the table.
//!
//! # Pinning
//!
//! 1. A reader increments the page's pin count, then checks that the page is still in its entry.
//! 2. A producer pins the page, removes it from its entry, and unpins it. The page is reused only
//!    after a read-modify-write has found the pin count at zero.
//!
//! If the increment precedes that read-modify-write, the page is not reused while the reader has
//! it. Otherwise the reader acquires the removal from the producer's unpin, and its check fails.
//!
//! # Stale producers
//!
//! A producer can be suspended for any length of time while it installs a page. It pins the page
//! that it intends to replace, so that page cannot be reused and return to the entry. This rules
//! out ABA on the entry. It also means that the replaced page never gets its successor's base,
//! which lets [`PageTable::find`] trust the base of a page without pinning it.

use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::ptr::{self, NonNull};
// This atomic orders nothing, so loom does not model it.
use std::sync::atomic::AtomicUsize;

use super::page::{Page, SlotLayout, UNUSED, zeroed_words};
use super::{RingConfig, weights};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::atomic::{AtomicPtr, AtomicU64};
use crate::sync::{CachePadded, preemption_point, try_box};

/// A multi-producer ring allocates its pages on demand, so small ones keep a quiet topic small.
const MAX_PAGE_SLOTS: usize = 256;
/// A single-producer ring allocates its pages in advance. Larger ones are replaced less often.
const MAX_SINGLE_PRODUCER_PAGE_SLOTS: usize = 1024;
const MAX_PAGE_BYTES: usize = 64 * 1024;

pub(super) struct PageTable {
    entries: Box<[AtomicPtr<Page>]>,
    /// The base-2 logarithm of the number of slots on a page.
    shift: u32,
    /// The bits of an offset that identify its page.
    base_mask: u64,
    layout: SlotLayout,
    timestamps: bool,
    /// A single producer publishes every slot of a page before it replaces that page.
    single_producer: bool,
    /// Whether the old values on a page are dropped before the page is reused.
    eager_drop: bool,
    /// The weight of the retained records and the reservations, if the ring has weights.
    bytes: Option<Box<CachePadded<AtomicU64>>>,
    spares: Spares,
    /// The number of times that a page could not be allocated. It wraps.
    failed_allocations: AtomicUsize,
}

/// The reason why a page could not be pinned.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Missing {
    NotInstalled,
    Replaced,
}

/// Returns the number of slots on each page, and the number of entries in the table.
fn dimensions(layout: &SlotLayout, capacity: usize, single_producer: bool) -> (usize, usize) {
    let max_slots = if single_producer {
        MAX_SINGLE_PRODUCER_PAGE_SLOTS
    } else {
        MAX_PAGE_SLOTS
    };
    let max_slots = (MAX_PAGE_BYTES / layout.size()).clamp(1, max_slots);
    let slots = 1 << capacity.next_power_of_two().min(max_slots).ilog2();

    (slots, capacity.div_ceil(slots) + 1)
}

/// Returns a lower bound of the bytes that creating a ring allocates. `words_per_slot` counts the
/// timestamp and the weight, if the ring has them.
pub(crate) fn initial_bytes(
    layout: &SlotLayout,
    words_per_slot: usize,
    capacity: usize,
    single_producer: bool,
) -> usize {
    let (slots, entries) = dimensions(layout, capacity, single_producer);

    let mut bytes_per_entry = size_of::<*mut Page>();
    if single_producer {
        bytes_per_entry +=
            size_of::<Page>() + slots * (layout.size() + words_per_slot * size_of::<u64>());
    }
    entries.saturating_mul(bytes_per_entry)
}

impl PageTable {
    /// Returns `None` if there is not enough memory.
    pub(super) fn new(config: &RingConfig) -> Option<Self> {
        let RingConfig {
            layout,
            capacity,
            first_offset,
            timestamps,
            eager_drop,
            ..
        } = *config;
        let single_producer = config.single_producer.is_some();
        let (slots, len) = dimensions(&layout, capacity, single_producer);
        let shift = slots.ilog2();

        let mut entries = Vec::new();
        entries.try_reserve_exact(len).ok()?;
        entries.resize_with(len, || AtomicPtr::new(ptr::null_mut()));
        let table = Self {
            entries: entries.into(),
            shift,
            base_mask: u64::MAX << shift,
            layout,
            timestamps,
            single_producer,
            eager_drop,
            bytes: config.weights.then(Box::default),
            spares: Spares::new(),
            failed_allocations: AtomicUsize::new(0),
        };

        let first_base = table.base_of(first_offset);
        if first_base < first_offset {
            table.install(first_base)?;
            let page = table
                .find(first_base)
                .expect("no other thread has the table");
            (first_base..first_offset).for_each(|offset| page.publish_empty(offset));
        }

        if single_producer {
            // Such a producer often has real-time needs, so its first lap must not allocate.
            for number in 0..len as u64 {
                table.install(first_base + (number << shift))?;
            }
            table.spares.put(table.allocate()?);
        }
        Some(table)
    }

    pub(super) fn failed_allocations(&self) -> usize {
        self.failed_allocations.load(Relaxed)
    }

    #[inline(always)]
    pub(super) fn layout(&self) -> &SlotLayout {
        &self.layout
    }

    pub(super) fn bytes(&self) -> Option<&AtomicU64> {
        self.bytes.as_deref().map(|bytes| &**bytes)
    }

    #[inline(always)]
    pub(super) fn page_len(&self) -> u64 {
        1 << self.shift
    }

    #[inline(always)]
    pub(super) fn base_of(&self, offset: u64) -> u64 {
        offset & self.base_mask
    }

    #[inline(always)]
    fn entry(&self, offset: u64) -> &AtomicPtr<Page> {
        &self.entries[((offset >> self.shift) % self.entries.len() as u64) as usize]
    }

    #[inline(always)]
    fn load(&self, entry: &AtomicPtr<Page>) -> Option<&Page> {
        // Acquire: the page is initialized and its earlier users have finished. Pairs with
        // `install`.
        let page = entry.load(Acquire);
        // SAFETY: Pages are freed only with the table.
        unsafe { page.as_ref() }
    }

    /// Returns the page of `offset` without pinning it, if it is installed.
    ///
    /// The result is reliable only if the tail is still `offset` afterwards (ring invariant 2).
    #[inline(always)]
    pub(super) fn find(&self, offset: u64) -> Option<&Page> {
        self.load(self.entry(offset))
            .filter(|page| page.base.load(Relaxed) == self.base_of(offset))
    }

    /// Pins the page that is in `entry`, if there is one.
    fn pin_entry(&self, entry: &AtomicPtr<Page>) -> Option<PinnedPage<'_>> {
        loop {
            let page = self.load(entry)?;
            preemption_point();
            // Acquire: if a producer has removed and unpinned the page, the check below sees that.
            // Pairs with `PinnedPage::drop`.
            page.pins.fetch_add(1, Acquire);
            let pinned = PinnedPage::from_pinned(page);
            if self
                .load(entry)
                .is_some_and(|current| ptr::eq(current, page))
            {
                return Some(pinned);
            }
        }
    }

    /// Pins the page of `offset`.
    pub(super) fn pin(&self, offset: u64) -> Result<PinnedPage<'_>, Missing> {
        let page = self
            .pin_entry(self.entry(offset))
            .ok_or(Missing::NotInstalled)?;
        match page.base.load(Relaxed) {
            base if base == self.base_of(offset) => Ok(page),
            base if base < offset => Err(Missing::NotInstalled),
            _ => Err(Missing::Replaced),
        }
    }

    /// Returns `true` if the entry for `offset` still has an older page. A reader that spins on the
    /// end of the log checks this first, so that it does not keep pinning that page.
    pub(super) fn has_older_page(&self, offset: u64) -> bool {
        let page = self.load(self.entry(offset));
        page.is_some_and(|page| page.base.load(Relaxed) < self.base_of(offset))
    }

    /// Installs the page of `offset`, unless another producer has done so. Returns `None` if there
    /// is not enough memory.
    ///
    /// The tail must have reached that page. This may allocate or run destructors, and either may
    /// publish, so the caller must load the tail again afterwards.
    #[cold]
    #[must_use]
    pub(super) fn install(&self, offset: u64) -> Option<()> {
        let (entry, base) = (self.entry(offset), self.base_of(offset));
        let old = self.pin_entry(entry);
        if old
            .as_ref()
            .is_some_and(|old| old.base.load(Relaxed) >= base)
        {
            return Some(());
        }
        preemption_point();
        if let Some((bytes, old)) = self.bytes().zip(old.as_ref()) {
            // A sweep cannot find a page once it is replaced.
            self.drop_spare_values();
            (0..self.page_len()).for_each(|index| _ = weights::remove(old, index, bytes));
        }
        let new = self.spares.take_if(|page| self.is_reusable(page));
        if let Some(page) = new.as_ref().filter(|_| self.eager_drop) {
            // A borrow may have delayed dropping these values, and they cannot be found by their
            // offsets once the page is reused.
            // SAFETY: This thread owns a reusable spare page (ring invariant 3).
            unsafe { page.get().drop_values() };
        }
        let Some(new) = new.or_else(|| self.allocate()) else {
            self.failed_allocations.fetch_add(1, Relaxed);
            return None;
        };
        new.get()
            .weights
            .iter()
            .for_each(|word| word.store(0, Relaxed));
        new.get().base.store(base, Relaxed);
        preemption_point();
        let old = old
            .as_ref()
            .map_or(ptr::null_mut(), |old| old.page.as_ptr());
        // Release: the new page is ready before another thread finds it. Pairs with `load`.
        match entry.compare_exchange(old, new.0.as_ptr(), Release, Relaxed) {
            Ok(old) => NonNull::new(old)
                .into_iter()
                .for_each(|old| self.spares.put(SparePage(old))),
            Err(_) => {
                new.get().base.store(UNUSED, Relaxed);
                self.spares.put(new);
            }
        }
        Some(())
    }

    fn allocate(&self) -> Option<SparePage> {
        let len = 1 << self.shift;
        let mut page = Page::new(self.layout, len, self.timestamps)?;
        if self.bytes.is_some() {
            page.weights = zeroed_words(len)?;
        }

        let page = try_box(|| page)?;
        Some(SparePage(NonNull::from(Box::leak(page))))
    }

    /// Returns `true` if no other thread can still access the values of a spare page.
    fn is_reusable(&self, page: &Page) -> bool {
        // Acquire: readers have finished with the values. Pairs with `PinnedPage::drop`.
        if page.pins.fetch_add(0, Acquire) != 0 {
            return false;
        }
        let base = page.base.load(Relaxed);
        self.single_producer || base == UNUSED || page.is_complete(base)
    }

    /// Drops the values on every spare page that is reusable.
    pub(super) fn drop_spare_values(&self) {
        for cell in self.spares.cells() {
            let Some(page) = cell.take() else { continue };
            if self.is_reusable(page.get()) {
                // SAFETY: This thread owns a reusable spare page (ring invariant 3).
                unsafe { page.get().drop_values() };
            }
            self.spares.put(page);
        }
    }
}

impl Drop for PageTable {
    fn drop(&mut self) {
        let spares = self.spares.cells().map(|cell| &cell.page);
        for page in self
            .entries
            .iter()
            .chain(spares)
            .map(|page| page.load(Relaxed))
        {
            if !page.is_null() {
                // SAFETY: `allocate` boxed the page. No producer is running, so each page is in
                // exactly one entry or one spare cell.
                drop(unsafe { Box::from_raw(page) });
            }
        }
        let mut next = self.spares.next.load(Relaxed);
        while !next.is_null() {
            // SAFETY: `Spares::put` boxed the cell and linked it once.
            next = unsafe { Box::from_raw(next) }.next.load(Relaxed);
        }
    }
}

/// A page that is not reused until this guard is dropped.
///
/// It stores a pointer, because a [`Reader`](super::Reader) keeps a guard beside the `Arc` that
/// owns the page. A reference would have to stay valid throughout any call that takes the reader by
/// value, even if that call drops the reader and so frees the page.
pub(super) struct PinnedPage<'a> {
    page: NonNull<Page>,
    lifetime: PhantomData<&'a Page>,
}

// SAFETY: The guard gives the same access as `&Page`, and `Page` is `Sync`.
unsafe impl Send for PinnedPage<'_> {}
// SAFETY: As above.
unsafe impl Sync for PinnedPage<'_> {}

impl<'a> PinnedPage<'a> {
    /// Takes over a pin that the caller has added to the page's count.
    fn from_pinned(page: &'a Page) -> Self {
        Self {
            page: NonNull::from(page),
            lifetime: PhantomData,
        }
    }

    /// Pins a page that is in no table, and so is never reused.
    pub(super) fn detached(page: &'a Page) -> Self {
        // No thread reads this count. It only balances the decrement when the guard is dropped.
        page.pins.fetch_add(1, Relaxed);
        Self::from_pinned(page)
    }

    /// # Safety
    ///
    /// The guard must be dropped before the page.
    pub(super) unsafe fn extend_lifetime(self) -> PinnedPage<'static> {
        // The new guard takes over the pin.
        let page = ManuallyDrop::new(self).page;
        PinnedPage {
            page,
            lifetime: PhantomData,
        }
    }
}

impl Deref for PinnedPage<'_> {
    type Target = Page;

    #[inline(always)]
    fn deref(&self) -> &Page {
        // SAFETY: The page outlives the guard, by its lifetime or by the contract of
        // `extend_lifetime`.
        unsafe { self.page.as_ref() }
    }
}

impl Drop for PinnedPage<'_> {
    fn drop(&mut self) {
        // Release: this thread has finished with the values, and may have removed the page from its
        // entry. Pairs with `is_reusable` and `pin_entry`.
        self.pins.fetch_sub(1, Release);
    }
}

/// A page that is neither in the table nor in a spare cell. Its holder must put it in one of them.
struct SparePage(NonNull<Page>);

impl SparePage {
    fn get(&self) -> &Page {
        // SAFETY: Pages are freed only with the table.
        unsafe { self.0.as_ref() }
    }
}

/// A list of cells that each hold at most one spare page. The list only grows, and a thread takes a
/// page by swapping it out of its cell, so there is no ABA problem.
struct Spares {
    page: AtomicPtr<Page>,
    next: AtomicPtr<Spares>,
}

impl Spares {
    fn new() -> Self {
        Self {
            page: AtomicPtr::new(ptr::null_mut()),
            next: AtomicPtr::new(ptr::null_mut()),
        }
    }

    fn cells(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |cell| {
            // Acquire: the cell is initialized. Pairs with `put`.
            let next = cell.next.load(Acquire);
            // SAFETY: Cells are freed only with the list.
            unsafe { next.as_ref() }
        })
    }

    fn take(&self) -> Option<SparePage> {
        // Acquire: the page's previous holder has finished with it. Pairs with `try_put`.
        NonNull::new(self.page.swap(ptr::null_mut(), Acquire)).map(SparePage)
    }

    fn try_put(&self, page: &SparePage) -> bool {
        // Release: this thread has finished with the page. Pairs with `take`.
        self.page
            .compare_exchange(ptr::null_mut(), page.0.as_ptr(), Release, Relaxed)
            .is_ok()
    }

    fn take_if(&self, accept: impl Fn(&Page) -> bool) -> Option<SparePage> {
        self.cells().find_map(|cell| {
            let page = cell.take()?;
            if accept(page.get()) {
                return Some(page);
            }
            if !cell.try_put(&page) {
                self.put(page);
            }
            None
        })
    }

    fn put(&self, page: SparePage) {
        if self.cells().any(|cell| cell.try_put(&page)) {
            return;
        }
        let cell = Self {
            page: AtomicPtr::new(page.0.as_ptr()),
            ..Self::new()
        };
        let cell = Box::into_raw(Box::new(cell));
        loop {
            let last = self.cells().last().unwrap_or(self);
            // Release: the cell is initialized before it is linked. Pairs with `cells`.
            if last
                .next
                .compare_exchange(ptr::null_mut(), cell, Release, Relaxed)
                .is_ok()
            {
                return;
            }
        }
    }
}

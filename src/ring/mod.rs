//! The ring buffer that stores one partition's records.
//!
//! The design follows the LMAX Disruptor: producers claim offsets by advancing a tail, each slot
//! has a sequence number that says when it is published, and gating sequences keep producers from
//! overwriting unread records. Unlike the Disruptor's, the slots are grouped into pages that can be
//! replaced, so that a reader may keep borrowing a record after the ring has moved past it.
//!
//! ```text
//! capacity 8, three entries of four slots, tail 13
//!
//!                 entry 0      entry 1      entry 2         spare
//!               +----------+ +----------+ +----------+   +----------+
//!               | 12 . . . | | 4 5 6 7  | | 8 9 10 11|   | 0 1 2 3  | <- pinned by a slow reader
//!               +----------+ +----------+ +----------+   +----------+
//! ```
//!
//! # Invariants
//!
//! 1. Each offset is claimed once, and its slot belongs to the claimant until it is published. No
//!    user code runs and nothing is allocated between a claim and its publication. The first slot
//!    of a claim is published last, and announces the whole claim.
//! 2. A page is replaced only after the tail has passed it by at least the capacity. A producer
//!    finds the page before it claims, so a successful claim proves that the page was installed.
//! 3. A replaced page is reused only when it is not pinned and all of its slots are published.
//! 4. A record is dropped in place only if it is below the retention start and below every hazard
//!    offset, by the one thread that advanced `dropped_end` over it while it had the page pinned.
//!    A ring with [`weights`] checks the hazards and chooses that thread for each record.
//!
//! # The tail handshake
//!
//! Publishing executes no fence. A thread that needs producers to notice something, such as a
//! consumer that is about to sleep or a new gating sequence, stores it and then calls
//! [`Ring::synchronize`]. Every claim is then either included in the returned offset, or made by a
//! producer that sees the store after its claim.
//!
//! With multiple producers, `synchronize` is a read-modify-write on the tail. A single producer
//! makes no read-modify-write, so it sets a flag in the tail and both sides use an asymmetric
//! barrier.
#![allow(unsafe_code)]

mod copy;
mod gating;
mod page;
mod reader;
mod table;
mod values;
mod weights;

use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::Arc;

pub(crate) use copy::CopiedRecords;
pub(crate) use gating::{
    Advance, AdvanceSequence, GatingRole, GatingSequence, Permit, ScanStart, SequenceList,
    SettledRecords,
};
pub(crate) use page::SlotLayout;
pub(crate) use reader::{Reader, Records};
pub(crate) use table::initial_bytes;
pub(crate) use values::{ValueBatch, Values};

use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicBool, AtomicU64, fence};
use crate::sync::{AsymmetricBarrier, CachePadded, preemption_point, yield_now};
use crate::time::Timestamp;
use gating::ClaimLimit;
use page::Page;
use table::{Missing, PageTable};

/// A claim limit that producers never reach: it takes 73 years at a billion records per second.
pub(crate) const UNLIMITED: u64 = 1 << 61;
/// Set in the tail of a sealed multi-producer ring. It puts the tail above every claim limit.
const SEALED: u64 = 1 << 62;
/// Set in the tail while a single producer is publishing.
const BUSY: u64 = 1 << 63;

pub(crate) struct RingConfig {
    pub(crate) layout: SlotLayout,
    pub(crate) capacity: usize,
    /// The offset of the first record. With [`UNLIMITED`], the ring stores no records, and its end
    /// starts at zero.
    pub(crate) first_offset: u64,
    pub(crate) timestamps: bool,
    /// Whether records below the retention start are dropped without waiting to be overwritten.
    pub(crate) eager_drop: bool,
    /// Whether the ring counts the weights of its records. This needs `eager_drop`.
    pub(crate) weights: bool,
    /// The barrier of a single-producer ring, or `None` for multiple producers.
    pub(crate) single_producer: Option<AsymmetricBarrier>,
}

/// The result of [`Ring::refresh_limit`].
pub(crate) enum Capacity {
    /// The caller should try to claim again, with the permit if there is one.
    Available(Option<Permit>),
    Full,
    Sealed,
}

pub(crate) struct Ring {
    /// The next offset to claim, with the `SEALED` and `BUSY` flags.
    tail: CachePadded<AtomicU64>,
    limit: CachePadded<ClaimLimit>,
    pages: PageTable,
    capacity: u64,
    first_offset: u64,
    single_producer: Option<AsymmetricBarrier>,
    producer_taken: AtomicBool,
    sealed: AtomicBool,
    /// The offset below which retention has removed all records, overwritten or not.
    retention_start: AtomicU64,
    eager_drop: Option<EagerDrop>,
}

#[derive(Default)]
struct EagerDrop {
    /// The offset below which some thread has taken on dropping the records.
    dropped_end: AtomicU64,
    /// The first offset that each reader is borrowing, or its hazard word if there are weights.
    hazards: SequenceList<AtomicU64>,
    scan_start: ScanStart,
}

impl Ring {
    /// Returns `None` if there is not enough memory.
    pub(crate) fn new(config: RingConfig) -> Option<Self> {
        let pages = PageTable::new(&config)?;
        let eager_drop = config.eager_drop && (config.layout.needs_drop() || config.weights);
        let first = || AtomicU64::new(config.first_offset);
        let end = if config.first_offset == UNLIMITED {
            0
        } else {
            config.first_offset
        };
        Some(Self {
            tail: CachePadded::new(AtomicU64::new(end)),
            limit: CachePadded::new(ClaimLimit::new()),
            pages,
            capacity: config.capacity as u64,
            first_offset: config.first_offset,
            single_producer: config.single_producer,
            producer_taken: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            retention_start: first(),
            eager_drop: eager_drop.then(|| EagerDrop {
                dropped_end: first(),
                ..Default::default()
            }),
        })
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns a counter that changes whenever a push fails because it cannot allocate a page. It
    /// keeps that rare case out of the result that every publish has to check.
    pub(crate) fn failed_allocations(&self) -> usize {
        self.pages.failed_allocations()
    }

    /// Raises the end of a ring that stores no records to at least `end`, unless it is sealed.
    #[cfg(feature = "jetstream")]
    pub(crate) fn extend(&self, end: u64) {
        debug_assert_eq!(self.first_offset, UNLIMITED);
        // Relaxed: no slot is published. A sealed tail is greater than any offset.
        self.tail.fetch_max(end.min(UNLIMITED - 1), Relaxed);
    }

    pub(crate) fn page_len(&self) -> u64 {
        self.pages.page_len()
    }

    /// Returns the offset after the last claimed record.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        // Acquire: the caller sees what was stored before a `synchronize` that precedes this claim,
        // and the records of a single producer. Pairs with `synchronized_tail` and
        // `SingleWriter::claim`.
        self.tail.load(Acquire) & !(SEALED | BUSY)
    }

    /// Returns the oldest offset that is retained when the log ends at `end`.
    #[inline]
    pub(crate) fn start(&self, end: u64) -> u64 {
        self.retention_start()
            .clamp(end.saturating_sub(self.capacity), end)
    }

    /// Returns `false` if no claim has pushed `offset` out of the ring. Unlike [`end`](Self::end),
    /// this does not load the tail, whose cache line each publish needs.
    pub(crate) fn may_have_overwritten(&self, offset: u64) -> bool {
        // Such a claim installs its page first (invariant 2).
        !self.pages.has_older_page(offset + self.capacity)
    }

    #[inline]
    pub(crate) fn retention_start(&self) -> u64 {
        self.retention_start.load(Relaxed)
    }

    pub(crate) fn advance_retention_start(&self, offset: u64) {
        self.retention_start.fetch_max(offset, Relaxed);
    }

    /// Claims up to `max` offsets on one page and publishes that many of `values`, which must have
    /// at least `max` of them. Returns the first offset, or `None` at the claim limit or after
    /// a [failed allocation](Self::failed_allocations). `max` must not be zero.
    /// A `permit` replaces the claim limit.
    ///
    /// # Panics
    ///
    /// Panics on a single-producer ring.
    #[inline(always)]
    pub(crate) fn push<T: 'static>(
        &self,
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
        permit: Option<&Permit>,
    ) -> Option<u64> {
        self.pages.layout().assert_type::<T>();
        assert!(
            self.single_producer.is_none(),
            "the ring has a single producer"
        );
        loop {
            // Acquire: the page table and the claim limit are at least as recent as this tail.
            // Pairs with the claim below, `synchronized_tail` and `seal`.
            let tail = self.tail.load(Acquire);
            let available = self.limit.available_with(tail, permit)?;
            let Some(page) = self.pages.find(tail) else {
                self.pages.install(tail)?;
                continue;
            };
            let count = if max == 1 {
                1
            } else {
                max.min(available).min(page.remaining(tail))
            };
            preemption_point();
            // Acquire: the caller sees sleepers that registered earlier. Pairs with
            // `synchronized_tail`.
            // Release: later producers see the page that this one found. Pairs with the load above.
            if self
                .tail
                .compare_exchange_weak(tail, tail + count, AcqRel, Relaxed)
                .is_ok()
            {
                preemption_point();
                // SAFETY: The type was checked above. The claim gives this thread `count` slots of
                // the page (invariants 1 and 2).
                unsafe { write(page, tail, count, values, timestamp) };
                return Some(tail);
            }
        }
    }

    /// Recomputes the claim limit after a push has reached it. `scan` receives the end of the log
    /// and returns the limit that the gating sequences allow.
    pub(crate) fn refresh_limit(&self, scan: impl FnOnce(u64) -> u64) -> Capacity {
        self.scan_limit(scan, |permit, limit| {
            self.limit.set(permit.token, limit);
            None
        })
    }

    /// Does what [`refresh_limit`](Self::refresh_limit) does for a scan whose result holds only for
    /// the caller's record. It returns a permit instead of raising the limit.
    pub(crate) fn request_permit(&self, scan: impl FnOnce(u64) -> u64) -> Capacity {
        self.scan_limit(scan, |permit, _| Some(permit))
    }

    /// Runs `scan`, and passes its result to `grant` if that allows a claim.
    fn scan_limit(
        &self,
        scan: impl FnOnce(u64) -> u64,
        grant: impl FnOnce(Permit, u64) -> Option<Permit>,
    ) -> Capacity {
        let end = self.end();
        let Some(token) = self.limit.begin_scan(end) else {
            return Capacity::Available(None);
        };
        if self.sealed.load(Relaxed) {
            return Capacity::Sealed;
        }

        let limit = scan(end);
        if limit <= end {
            return Capacity::Full;
        }
        Capacity::Available(grant(Permit { offset: end, token }, limit))
    }

    /// Makes producers scan the gating sequences again, and returns the end of the log.
    ///
    /// One claim that starts at the returned offset may still use the old limit. That claim stays
    /// on one page, so it replaces no page that holds a retained record (invariant 2).
    pub(crate) fn invalidate_limit(&self) -> u64 {
        self.limit.invalidate();
        self.synchronized_tail() & !(SEALED | BUSY)
    }

    /// Performs the tail handshake. Returns `true` if a producer may have claimed `offset`.
    pub(crate) fn synchronize(&self, offset: u64) -> bool {
        self.synchronized_tail() & !SEALED > offset
    }

    fn synchronized_tail(&self) -> u64 {
        match self.single_producer {
            // Release: later claims see what the caller has stored. Pairs with `push` and `end`.
            None => self.tail.fetch_or(0, Release),
            Some(barrier) => {
                // Pairs with the light barriers in `SingleWriter`, and with the second fence in
                // `Log::reclaim_committed`.
                barrier.heavy();
                self.tail.load(Relaxed)
            }
        }
    }

    /// Returns `true` if a call to [`seal`](Self::seal) has begun. This orders nothing.
    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.load(Relaxed)
    }

    /// Makes all later claims fail, and returns the final end of the log. Claims that have already
    /// succeeded are still published.
    pub(crate) fn seal(&self) -> u64 {
        // `refresh_limit` acquires this store from the new token, and then sets no limit again.
        self.sealed.store(true, Relaxed);
        self.limit.invalidate();
        if self.single_producer.is_none() {
            // Release: a producer that sees the flag also sees the token. Pairs with `push`.
            return self.tail.fetch_or(SEALED, Release) & !SEALED;
        }
        // Wait for a publish that may have read the old limit. It runs no user code.
        let mut tail = self.synchronized_tail();
        while tail & BUSY != 0 {
            yield_now();
            tail = self.tail.load(Relaxed);
        }
        tail
    }

    /// Returns the first offset from `offset` on whose timestamp is not before `time`, and that
    /// timestamp. The search also stops, without a timestamp, at an unpublished slot.
    pub(crate) fn find_time(&self, mut offset: u64, time: Timestamp) -> (u64, Option<Timestamp>) {
        loop {
            let page = match self.pages.pin(offset) {
                Ok(page) => page,
                Err(Missing::NotInstalled) => return (offset, None),
                Err(Missing::Replaced) => {
                    offset = self.pages.base_of(offset) + self.pages.page_len();
                    continue;
                }
            };
            for _ in 0..page.remaining(offset) {
                if page.count_published(offset, 1) == 0 {
                    return (offset, None);
                }
                match page.timestamps(offset).get(0) {
                    Some(timestamp) if timestamp < time => offset += 1,
                    timestamp => return (offset, timestamp),
                }
            }
        }
    }

    /// On an eager-drop ring, drops the published records below the retention start that no reader
    /// is borrowing. This runs their destructors. Any number of threads may call it at once.
    ///
    /// Returns `true` if it has refunded the weight of a record.
    pub(crate) fn drop_removed_records(&self) -> bool {
        match (&self.eager_drop, self.pages.bytes()) {
            (Some(eager), Some(bytes)) => return self.sweep(&eager.dropped_end, bytes),
            (Some(eager), None) => self.drop_below_hazards(eager),
            (None, _) => {}
        }
        false
    }

    fn drop_below_hazards(&self, eager: &EagerDrop) {
        let retention_start = self.retention_start();
        let dropped_end = eager.dropped_end.load(Relaxed);
        if dropped_end >= retention_start {
            return;
        }
        // Either this thread sees a reader's hazard offset, or the reader sees this retention
        // start. Pairs with the fence in `Reader::protect`.
        fence(SeqCst);
        // Acquire: the reader has finished with the records below its hazard offset. Pairs with
        // `Reader::protect` and `Reader::release`.
        let load = |hazard: &AtomicU64| Some(hazard.load(Acquire));
        let hazard = eager
            .hazards
            .min_or_floor(dropped_end, &eager.scan_start, load);
        let end = retention_start.min(hazard.unwrap_or(u64::MAX));
        loop {
            let from = eager.dropped_end.load(Relaxed);
            if from >= end {
                return;
            }
            let page = self.pages.pin(from);
            let to = match &page {
                Ok(page) => from + page.count_published(from, end - from),
                Err(Missing::Replaced) => end.min(self.pages.base_of(from) + self.pages.page_len()),
                Err(Missing::NotInstalled) => from,
            };
            if to == from {
                // The producer of this record calls this method again after publishing it.
                return;
            }
            preemption_point();
            if eager
                .dropped_end
                .compare_exchange(from, to, Relaxed, Relaxed)
                .is_ok()
            {
                match page {
                    // SAFETY: This thread has exclusive access to these records (invariant 4).
                    Ok(page) => (from..to).for_each(|offset| unsafe { page.drop_value(offset) }),
                    Err(_) => self.pages.drop_spare_values(),
                }
            }
        }
    }
}

/// Moves `count` values into the slots from `first` on, and publishes them.
///
/// # Safety
///
/// The caller must have claimed those offsets, and `count` must not be zero. `page` must be their
/// page, and `T` must be its payload type.
#[inline(always)]
unsafe fn write<T>(
    page: &Page,
    first: u64,
    count: u64,
    values: &mut impl Values<T>,
    timestamp: Option<Timestamp>,
) {
    debug_assert!(count > 0);
    page.set_timestamps(first, count, timestamp);
    // SAFETY: The caller owns `count` slots of this page, and `Values::store` passes each index
    // below `count` once. All later slots are therefore published before the first one.
    unsafe {
        let slots = page.slots::<T>(first);
        page.prefetch_after::<T>(first);
        values.store(count, |index, value| {
            let slot = slots.add(index);
            let old = slot.replace(value);
            if index > 0 {
                slot.publish(first + index);
            }
            old
        });
        slots.publish(first + count - 1);
    }
}

/// The only writer of a single-producer ring. It claims offsets without a read-modify-write.
pub(crate) struct SingleWriter<T> {
    ring: Arc<Ring>,
    barrier: AsymmetricBarrier,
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
        assert!(
            !ring.producer_taken.swap(true, Relaxed),
            "the ring already has a writer"
        );
        let (page, tail) = (NonNull::dangling(), ring.first_offset);
        Self {
            ring,
            barrier,
            tail,
            page,
            page_end: 0,
            prepared_end: 0,
            payload: PhantomData,
        }
    }

    /// Makes `self.page` the page of the tail. Returns `None` if that needs a higher claim limit or
    /// more memory.
    #[inline(always)]
    fn prepare_page(&mut self, permit: Option<&Permit>) -> Option<()> {
        if self.tail < self.page_end {
            Some(())
        } else {
            self.advance_page(permit)
        }
    }

    #[cold]
    fn advance_page(&mut self, permit: Option<&Permit>) -> Option<()> {
        let pages = &self.ring.pages;
        // Installing a page removes records. Either a join or a seek sees the tail that allows
        // this, or this thread sees that the limit is invalid. Pairs with `synchronized_tail`.
        self.barrier.light();
        self.ring.limit.available_with(self.tail, permit)?;
        pages.install(self.tail)?;
        self.page = pages
            .find(self.tail)
            .expect("only this writer replaces pages")
            .into();
        self.page_end = pages.base_of(self.tail) + pages.page_len();
        Some(())
    }

    /// If the next publish would first have to raise the claim limit or install a page, does that
    /// now, so that it does not add to the latency of the next record.
    ///
    /// `refresh_limit` must call [`Ring::refresh_limit`]. This may allocate.
    #[inline(always)]
    pub(crate) fn prepare_next(&mut self, refresh_limit: impl FnOnce()) {
        if self.tail >= self.prepared_end {
            self.prepare(refresh_limit);
        }
    }

    #[cold]
    #[inline(never)]
    fn prepare(&mut self, refresh_limit: impl FnOnce()) {
        if self.ring.limit.available(self.tail).is_none() {
            refresh_limit();
        }
        let available = self
            .prepare_page(None)
            .and_then(|()| self.ring.limit.available(self.tail));
        self.prepared_end = self.page_end.min(self.tail + available.unwrap_or(0));
    }

    /// Claims up to `max` offsets and calls `publish` with their page, the first one and the count.
    #[inline(always)]
    fn claim(
        &mut self,
        max: u64,
        permit: Option<&Permit>,
        publish: impl FnOnce(&Page, u64, u64),
    ) -> Option<u64> {
        self.prepare_page(permit)?;
        let (ring, first) = (&*self.ring, self.tail);
        // Release: as for the last store below, because `Ring::end` may read this one instead.
        ring.tail.store(first | BUSY, Release);
        // Either the caller of `synchronized_tail` sees the flag, or this thread sees what that
        // caller has stored. Pairs with the heavy barrier there.
        self.barrier.light();
        let Some(available) = ring.limit.available_with(first, permit) else {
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
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
        permit: Option<&Permit>,
    ) -> Option<u64> {
        // SAFETY: `new` checked the type, and `claim` passes claimed offsets with their page.
        self.claim(max, permit, |page, first, count| unsafe {
            write(page, first, count, values, timestamp);
        })
    }

    /// Lets `fill` modify the old value in the next slot, and publishes it. `fill` is taken when it
    /// runs, so it runs only once if the caller has to try again.
    #[inline(always)]
    pub(crate) fn push_in_place(
        &mut self,
        fill: &mut Option<impl FnOnce(&mut T)>,
        timestamp: Option<Timestamp>,
    ) -> Option<u64>
    where
        T: Default,
    {
        self.ring.limit.available(self.tail)?;
        self.prepare_page(None)?;
        // SAFETY: `new` checked the type, `prepare_page` set the pointer, and the ring keeps the
        // page alive.
        let slot = unsafe { self.page.as_ref().slots::<T>(self.tail) };
        // SAFETY: Only this writer can claim the slot, other threads touch only published slots,
        // and the page was unpinned when it was installed (invariant 3).
        let value = unsafe { slot.get_or_default() };
        if let Some(fill) = fill.take() {
            fill(value);
        }
        self.claim(1, None, |page, offset, _| {
            page.set_timestamps(offset, 1, timestamp);
            // SAFETY: This is the slot of the claimed offset, and it contains a value.
            unsafe { slot.publish(offset) };
        })
    }
}

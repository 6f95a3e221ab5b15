//! Lending single records for longer than a [`Reader`](super::Reader) borrows them.
//!
//! A [`Loan`] has no lifetime, so a future can keep it. It does for its record what the reader's pin and
//! announcement have done:
//!
//! - The loans of one page share a [`LentPage`], which has a pin of its own, and keeps the page allocated.
//! - On an eager-drop ring, the page counts the loans of each record. Unlike an announcement, such a
//!   count costs a [sweep](super::reclaim) the same however many loans there are.
//!
//! # Protocol
//!
//! 1. A reader raises the count of a record that it has announced. It releases that when it changes its
//!    announcement.
//! 2. A sweep scans the announcements, and then the counts. If it finds that the reader has moved on, it
//!    therefore sees the count.
//! 3. A loan ends by lowering the count. Like any thread that stops protecting a record, it then executes
//!    a fence and sweeps that record, and only then gives up its pin.
//!
//! # Invariants
//!
//! 1. While a record has a loan, its page is pinned, and the ring or the copies that own the page exist.
//! 2. No sweep takes a record that has a loan.
//! 3. All counts of a page that is not pinned are zero, so a new lap need not reset them.

use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::ptr::{self, NonNull};
use std::sync::Arc;

use super::buffer::Ring;
use super::copy::CopiedRecords;
use super::page::{Page, SLOTS_PER_WORD, SlotSet};
use super::pinned::PinnedPage;
use super::records::Records;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicUsize, fence};
use crate::sync::{ModeledArc, preemption_point};

impl Page {
    #[inline]
    fn loans_of(&self, offset: u64) -> &AtomicUsize {
        let array = self.array();

        &self.users.loans.get_or_allocate(array.len())[array.index(offset)]
    }

    /// Returns the slots of `block` whose records have loans. The caller has scanned the announcements.
    #[inline]
    pub(super) fn lent_slots(&self, block: Range<u64>) -> SlotSet {
        let Some(counts) = self.users.loans.get() else {
            return 0;
        };
        let mut slots = 0;

        for offset in block {
            // Acquire: the holders of the earlier loans have finished with the value. Pairs with
            // `LentPage::end_loan`.
            let count = counts[self.array().index(offset)].load(Acquire);

            slots |= SlotSet::from(count > 0) << (offset % SLOTS_PER_WORD);
        }
        slots
    }
}

/// What the loans of one page share. A reader reuses it for its next page, unless a loan still has it.
pub(super) struct LentPage {
    /// `None` between two pages. It is declared before its owners, so that it is dropped first.
    page: Option<PinnedPage<'static>>,
    /// Present if the page is not the ring's.
    copies: Option<Arc<CopiedRecords>>,
    ring: Arc<Ring>,
    /// The name of the topic. It is here so that a record needs only one reference count.
    topic: Arc<str>,
}

impl LentPage {
    #[inline]
    fn is_for(&self, page: &Page) -> bool {
        self.page.as_deref().is_some_and(|own| ptr::eq(own, page))
    }

    /// Takes step 3, unless the page needs no counts.
    #[inline]
    fn end_loan(&self, offset: u64) {
        if let Some(page) = self.page.as_deref().filter(|page| page.is_eager_drop()) {
            self.uncount_and_sweep(page, offset);
        }
    }

    fn uncount_and_sweep(&self, page: &Page, offset: u64) {
        preemption_point();

        // Release: this thread has finished with the value. Pairs with `Page::lent_slots`.
        page.loans_of(offset).fetch_sub(1, Release);

        // Either this thread sees that the record is unneeded, or the thread that has made it so sees the
        // count. Pairs with the fence in `Ring::sweep_end`.
        fence(SeqCst);

        // SAFETY: A page of copies is never an eager-drop page.
        unsafe { self.ring.sweep_on_page(page, offset..offset + 1) };
    }
}

/// A reader's share of the page from which it has last lent records.
#[derive(Default)]
pub(super) struct Lending(Option<ModeledArc<LentPage>>);

impl Lending {
    /// Makes `page` the one from which records are lent.
    ///
    /// # Safety
    ///
    /// `page` must belong to `ring` or to `copies`. Every call must pass the same ring.
    #[inline]
    pub(super) unsafe fn begin(
        &mut self,
        page: &PinnedPage<'static>,
        copies: Option<&Arc<CopiedRecords>>,
        ring: &Arc<Ring>,
        topic: &Arc<str>,
    ) {
        if self.0.as_ref().is_some_and(|lent| lent.is_for(page)) {
            return;
        }
        self.end();

        let shared = self.0.get_or_insert_with(|| {
            ModeledArc::new(LentPage {
                page: None,
                copies: None,
                ring: ring.clone(),
                topic: topic.clone(),
            })
        });

        let lent = ModeledArc::get_mut(shared).expect("no loan has it");
        lent.copies = copies
            .filter(|copies| ptr::eq(&copies.page, &**page))
            .cloned();
        lent.page = Some(page.clone());
    }

    /// Leaves the page to its loans. The caller must still have the copies that it has passed to
    /// [`begin`](Self::begin), so that this runs no destructor of a payload.
    #[inline]
    pub(super) fn end(&mut self) {
        let Some(shared) = self.0.as_mut().filter(|lent| lent.page.is_some()) else {
            return;
        };

        match ModeledArc::get_mut(shared) {
            Some(lent) => {
                lent.page = None;
                lent.copies = None;
            }
            None => self.0 = None,
        }
    }

    /// Returns what lends the `records` that a reader borrows from `page`.
    ///
    /// # Safety
    ///
    /// If that is an eager-drop page, the reader's announcement must cover those records during `'a`.
    ///
    /// # Panics
    ///
    /// Panics unless [`begin`](Self::begin) has been called for `page`.
    #[inline]
    pub(super) unsafe fn lender<'a, T>(
        &'a self,
        page: &'a Page,
        records: Records<'a, T>,
    ) -> Lender<'a, T> {
        let shared = self.0.as_ref().filter(|lent| lent.is_for(page));

        Lender {
            records,
            shared: shared.expect("the reader has begun to lend from this page"),
            counting_page: Some(page).filter(|page| page.is_eager_drop()),
        }
    }
}

/// The records that a reader borrows, and can lend.
pub(crate) struct Lender<'a, T> {
    records: Records<'a, T>,
    shared: &'a ModeledArc<LentPage>,
    /// Present if the page counts its loans.
    counting_page: Option<&'a Page>,
}

impl<'a, T> Lender<'a, T> {
    #[inline]
    pub(crate) fn records(&self) -> &Records<'a, T> {
        &self.records
    }

    /// Lends the record at `offset`, if it is borrowed.
    #[inline]
    pub(crate) fn lend(&self, offset: u64) -> Option<Loan<T>> {
        let (value, _) = self.records.get(offset)?;

        if let Some(page) = self.counting_page {
            // Relaxed: the next change of the reader's announcement releases this.
            page.loans_of(offset).fetch_add(1, Relaxed);
        }

        Some(Loan {
            value: value.into(),
            offset,
            page: self.shared.clone(),
            owns_value: PhantomData,
        })
    }
}

/// A record's value, which stays in its slot until this is dropped.
pub(crate) struct Loan<T> {
    value: NonNull<T>,
    offset: u64,
    page: ModeledArc<LentPage>,
    /// Dropping the loan can drop the value.
    owns_value: PhantomData<T>,
}

// SAFETY: A loan shares its value, and may be the last to drop it, as an `Arc<T>` does.
unsafe impl<T: Send + Sync> Send for Loan<T> {}

// SAFETY: As above.
unsafe impl<T: Send + Sync> Sync for Loan<T> {}

impl<T> Loan<T> {
    pub(crate) fn topic(&self) -> &str {
        &self.page.topic
    }
}

impl<T> Deref for Loan<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        // SAFETY: The value is neither overwritten (invariant 1) nor dropped (invariant 2).
        unsafe { self.value.as_ref() }
    }
}

impl<T> Drop for Loan<T> {
    #[inline]
    fn drop(&mut self) {
        self.page.end_loan(self.offset);
    }
}

//! Waiting for records whose slot is known in advance.

use std::ops::Range;

use super::hazard::Hazard;
use super::page::Page;
use super::records::Records;

/// A [`Reader`](super::Reader) that has done all that it can do before the record at an offset exists. It
/// has pinned the page, has announced the rest of that page, and has found the slot.
pub(crate) struct Poller<'a, T> {
    page: &'a Page,
    /// The records that the last poll has found.
    found: Records<'a, T>,
    reader: ReaderFields<'a>,
}

/// The fields of a reader that describe its borrow.
pub(super) struct ReaderFields<'a> {
    pub(super) borrowed: &'a mut Range<u64>,
    pub(super) seen_end: &'a mut u64,
    pub(super) hazard: Option<&'a mut Hazard>,
}

impl<'a, T> Poller<'a, T> {
    /// # Safety
    ///
    /// `T` must be the page's payload type, and `offset` must be on the page. The page must be pinned during
    /// `'a`. On an eager-drop ring, the hazard must protect all of its records from `offset` on.
    #[inline]
    pub(super) unsafe fn new(page: &'a Page, offset: u64, reader: ReaderFields<'a>) -> Self {
        Self {
            page,
            // SAFETY: The range is empty.
            found: unsafe { Records::new(page, offset..offset) },
            reader,
        }
    }

    /// Looks for up to `max` published records from the offset on, and returns their number.
    // A call would put the result in memory, between a record's arrival and its handler.
    #[inline(always)]
    pub(crate) fn poll(&mut self, max: u64) -> u64 {
        let count = self.page.count_readable(self.found.offsets().start, max);

        // SAFETY: These records are published on this page, and the caller of `new` has vouched for the rest.
        unsafe { self.found.set_len(count) };
        count
    }

    /// Starts to load the first of the records that the last poll has found.
    #[inline]
    pub(crate) fn prefetch(&self) {
        self.found.prefetch();
    }

    /// Returns `true` if the records that the last poll has found are the last of their page.
    #[inline]
    pub(crate) fn ends_page(&self) -> bool {
        let Range { start, end } = self.found.offsets();

        end - start == self.page.remaining(start)
    }

    /// Makes the reader borrow the records that the last poll has found, and no others, as a fetch would.
    // Inlined for the same reason as `poll`.
    #[inline(always)]
    pub(crate) fn borrow(self) -> Records<'a, T> {
        let offsets = self.found.offsets();

        if let Some(hazard) = self.reader.hazard {
            hazard.lower_end(offsets.end);
        }
        if offsets.start <= *self.reader.seen_end {
            *self.reader.seen_end = offsets.end;
        }
        *self.reader.borrowed = offsets;

        self.found
    }
}

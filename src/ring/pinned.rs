//! The guard that keeps a page from being reused. The [page table](super::table) has the protocol.

use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::ptr::NonNull;

use super::page::Page;
use crate::sync::atomic::Ordering::{Relaxed, Release};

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
    pub(super) fn from_pinned(page: &'a Page) -> Self {
        Self {
            page: NonNull::from(page),
            lifetime: PhantomData,
        }
    }

    /// Pins a page that is in no page table, and so is never reused.
    pub(super) fn detached(page: &'a Page) -> Self {
        // No thread reads this count. It only balances the decrement when the guard is dropped.
        page.users.pins.fetch_add(1, Relaxed);
        Self::from_pinned(page)
    }

    pub(super) fn as_ptr(&self) -> *mut Page {
        self.page.as_ptr()
    }

    /// Lets the guard be stored beside the owner of its page.
    ///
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

impl Clone for PinnedPage<'_> {
    fn clone(&self) -> Self {
        // Relaxed: the existing pin already keeps the page from being reused.
        self.users.pins.fetch_add(1, Relaxed);

        Self { ..*self }
    }
}

impl Deref for PinnedPage<'_> {
    type Target = Page;

    #[inline]
    fn deref(&self) -> &Page {
        // SAFETY: The page outlives the guard, by its lifetime or by the contract of
        // `extend_lifetime`.
        unsafe { self.page.as_ref() }
    }
}

impl Drop for PinnedPage<'_> {
    fn drop(&mut self) {
        // Release: this thread has finished with the values, and may have removed the page from its
        // entry. Pairs with `PageTable::is_reusable` and `PageTable::pin_entry`.
        self.users.pins.fetch_sub(1, Release);
    }
}

//! The function that gives each slot of a prepared ring its first value.

use std::ptr::NonNull;
use std::sync::Arc;

use super::slot::{CellPtr, SlotArray, SlotLayout, ValueCell};
use crate::sync::unwind::{self, ContainedArc};

/// Stores a new value in an empty cell of the factory's payload type.
type StoreValue = dyn Fn(NonNull<u8>) + Send + Sync;

/// Creates values of one payload type, as the Disruptor's event factory does.
#[derive(Clone)]
pub(crate) struct Factory {
    layout: SlotLayout,
    store_value: ContainedArc<StoreValue>,
}

impl Factory {
    pub(crate) fn new<T: Send + Sync + 'static>(
        create: impl Fn() -> T + Send + Sync + 'static,
    ) -> Self {
        let store_value = move |cell| {
            // SAFETY: `create` and `fill` call this with a `ValueCell<T>` that they own.
            unsafe { CellPtr::new(cell).replace(create(), false) };
        };

        Self {
            layout: SlotLayout::of::<T>(),
            store_value: ContainedArc::<StoreValue>::new(Arc::new(store_value)),
        }
    }

    /// Returns a new value that belongs to no slot.
    pub(super) fn create<T: 'static>(&self) -> T {
        self.layout.assert_type::<T>();

        let mut cell = ValueCell::<T>::empty();
        (self.store_value)(NonNull::from(&mut cell).cast());

        // SAFETY: The call has returned, so it has stored a value.
        unsafe { cell.into_value() }
    }

    /// Stores a new value in each slot in turn, and returns the number of slots that it has filled.
    /// That is all of them, unless the user's function panics.
    ///
    /// # Safety
    ///
    /// The caller must own all slots of `array`.
    pub(super) unsafe fn fill(&self, array: &SlotArray) -> usize {
        assert!(array.payload().has_same_type(&self.layout));

        let mut filled = 0;
        unwind::contain(|| {
            while filled < array.len() {
                (self.store_value)(array.cell(filled as u64));
                filled += 1;
            }
        });
        filled
    }
}

//! A cell for a user's value, which one thread can replace while others clone it.

use std::mem;
use std::sync::Arc;

use arc_swap::ArcSwap;

use super::epoch_cell::EpochCell;
use super::unwind;

pub(crate) enum LatestValue<T> {
    /// For a value without a destructor. An update is cheaper, and frees the old value late.
    Plain(EpochCell<T>),
    /// The update drops the old value, or else the last reader that is cloning it does.
    Owning(ArcSwap<Contained<T>>),
}

/// A value whose destructor's panic is caught.
pub(crate) struct Contained<T>(Option<T>);

impl<T: Clone + Send + Sync + 'static> LatestValue<T> {
    pub(crate) fn new(value: T) -> Self {
        // Loom cannot see inside arc-swap.
        if mem::needs_drop::<T>() && !cfg!(ringlog_loom) {
            Self::Owning(ArcSwap::from_pointee(Contained(Some(value))))
        } else {
            Self::Plain(EpochCell::new(value))
        }
    }

    /// Returns a clone of the current value.
    pub(crate) fn get(&self) -> T {
        match self {
            Self::Plain(cell) => cell.get(),
            Self::Owning(cell) => cell.load().0.clone().expect("only a drop takes the value"),
        }
    }

    pub(crate) fn set(&self, value: T) {
        match self {
            Self::Plain(cell) => cell.set(value),
            Self::Owning(cell) => cell.store(Arc::new(Contained(Some(value)))),
        }
    }
}

impl<T> Drop for Contained<T> {
    fn drop(&mut self) {
        unwind::drop_contained(self.0.take());
    }
}

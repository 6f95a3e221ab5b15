//! Helpers that keep a panic in user code from unwinding through the library.

use std::any::Any;
use std::mem;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// Runs `f` and returns `None` if it panics. The panic hook has already reported the panic.
#[inline]
pub(crate) fn contain<R>(f: impl FnOnce() -> R) -> Option<R> {
    catch_unwind(AssertUnwindSafe(f)).map_err(drop_panic).ok()
}

/// Drops a value whose destructor may panic.
#[inline]
pub(crate) fn drop_contained<T>(value: T) {
    if mem::needs_drop::<T>() {
        contain(|| drop(value));
    }
}

/// Drops a panic payload. If its destructor panics too, the second payload is leaked.
#[cold]
pub(crate) fn drop_panic(payload: Box<dyn Any + Send>) {
    if let Err(second) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
        mem::forget(second);
    }
}

/// An `Arc` whose destructor never panics.
///
/// [`drop_contained`] is not enough for a value that owns several user values, because a second
/// panic during the first one's unwinding aborts the process.
pub(crate) struct ContainedArc<T: ?Sized>(Option<Arc<T>>);

impl<T: ?Sized> ContainedArc<T> {
    pub(crate) fn into_arc(mut self) -> Arc<T> {
        self.0.take().expect("the value is present until it is dropped")
    }
}

impl<T: ?Sized> From<Arc<T>> for ContainedArc<T> {
    fn from(value: Arc<T>) -> Self {
        Self(Some(value))
    }
}

impl<T: ?Sized> Clone for ContainedArc<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: ?Sized> Deref for ContainedArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().expect("the value is present until it is dropped")
    }
}

impl<T: ?Sized> Drop for ContainedArc<T> {
    fn drop(&mut self) {
        drop_contained(self.0.take());
    }
}

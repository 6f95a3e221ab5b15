//! Helpers that keep a panic in user code from unwinding through the library.

use std::any::Any;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};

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

//! Helpers that keep a panic in user code from unwinding through the library.

use std::any::Any;
use std::mem::{self, ManuallyDrop};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

/// Runs `f` and returns `None` if it panics. The panic hook has already reported the panic.
#[inline]
pub(crate) fn contain<R>(f: impl FnOnce() -> R) -> Option<R> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(result) => Some(result),
        Err(payload) => {
            drop_panic(payload);
            None
        }
    }
}

/// Runs `f` and returns the message of its panic, for a caller that reports it as an error.
#[inline]
pub(crate) fn contain_with_message<R>(f: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(f)).map_err(|payload| {
        let message = panic_message(&*payload).to_owned();
        drop_panic(payload);
        message
    })
}

/// Returns the message that was passed to `panic!`.
pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> &str {
    if let Some(literal) = payload.downcast_ref::<&str>() {
        literal
    } else if let Some(formatted) = payload.downcast_ref::<String>() {
        formatted
    } else {
        "the panic payload is not a string"
    }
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

/// The message of the first of some contained panics, for a later report.
#[derive(Default)]
pub(crate) struct FirstPanic {
    /// Keeps a second thread from waiting for the one that is setting `message`.
    is_claimed: AtomicBool,
    message: OnceLock<String>,
}

impl FirstPanic {
    #[cold]
    pub(crate) fn note(&self, message: String) {
        if !self.is_claimed.swap(true, Relaxed) {
            let _ = self.message.set(message);
        }
    }

    /// Does what [`drop_contained`] does, and notes a panic.
    #[inline]
    pub(crate) fn drop_value<T>(&self, value: T) {
        if mem::needs_drop::<T>()
            && let Err(message) = contain_with_message(|| drop(value))
        {
            self.note(message);
        }
    }

    pub(crate) fn message(&self) -> Option<&str> {
        self.message.get().map(String::as_str)
    }
}

/// An `Arc` whose destructor never panics.
///
/// [`drop_contained`] is not enough for a value that owns several user values, because a second
/// panic during the first one's unwinding aborts the process.
pub(crate) struct ContainedArc<T: ?Sized>(ManuallyDrop<Arc<T>>);

impl<T: ?Sized> ContainedArc<T> {
    /// Unlike `from`, this lets the argument coerce to a trait object.
    pub(crate) fn new(value: Arc<T>) -> Self {
        Self(ManuallyDrop::new(value))
    }

    pub(crate) fn into_arc(self) -> Arc<T> {
        Arc::clone(&self.0)
    }
}

impl<T: ?Sized> From<Arc<T>> for ContainedArc<T> {
    fn from(value: Arc<T>) -> Self {
        Self::new(value)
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
        &self.0
    }
}

impl<T: ?Sized> Drop for ContainedArc<T> {
    #[allow(
        unsafe_code,
        reason = "an `Option` would add a check to each keyed publish"
    )]
    fn drop(&mut self) {
        // SAFETY: This is the only place that takes the value, and `self` is not used again.
        drop_contained(unsafe { ManuallyDrop::take(&mut self.0) });
    }
}

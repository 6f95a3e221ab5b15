//! Boxing a value without aborting the process if there is no memory.
#![allow(unsafe_code)]

use std::alloc::{self, Layout};
use std::mem::MaybeUninit;
use std::ptr::NonNull;

/// Allocates a box, and then calls `create` for its value. Returns `None`, without that call, if
/// the allocation fails.
pub(crate) fn try_box<T>(create: impl FnOnce() -> T) -> Option<Box<T>> {
    const { assert!(size_of::<T>() > 0) };

    // SAFETY: The size is not zero.
    let memory = NonNull::new(unsafe { alloc::alloc(Layout::new::<T>()) })?;

    // SAFETY: The global allocator has just returned this memory, with the layout of `T`.
    let mut boxed = unsafe { Box::from_raw(memory.cast::<MaybeUninit<T>>().as_ptr()) };

    MaybeUninit::write(&mut boxed, create());

    // SAFETY: The value has just been written.
    Some(unsafe { boxed.assume_init() })
}

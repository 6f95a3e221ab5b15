//! Taking what a serde codec has seen of a value to the publish that checks it.
//!
//! A `Codec` has no way to return that, and a user's codec may be what calls the serde one.

use std::cell::RefCell;
use std::mem::ManuallyDrop;

use serde::Serialize;

use super::outline::{self, Outline};
use super::signs::Signs;

thread_local! {
    /// This has no destructor, so the destructor of another variable can still publish.
    static CURRENT: RefCell<ManuallyDrop<Observation>> =
        const { RefCell::new(ManuallyDrop::new(Observation::new(None))) };
}

struct Observation {
    signs: Signs,
    /// Present if the caller has asked for it.
    outline: Option<Outline>,
}

impl Observation {
    const fn new(outline: Option<Outline>) -> Self {
        Self {
            signs: Signs::NONE,
            outline,
        }
    }

    /// Lets `convert`, which must not panic, add to this observation.
    fn of<E>(self, convert: impl FnOnce() -> Result<(), E>) -> Result<Self, E> {
        let outer = CURRENT.replace(ManuallyDrop::new(self));
        let result = convert();
        let observation = ManuallyDrop::into_inner(CURRENT.replace(outer));

        result.map(|()| observation)
    }
}

/// Calls `convert`, which must not panic, and returns the signs that it has [noted](note).
pub(super) fn signs_of<E>(convert: impl FnOnce() -> Result<(), E>) -> Result<Signs, E> {
    Ok(Observation::new(None).of(convert)?.signs)
}

/// Calls `encode`, which must not panic, and returns the outline of what it has passed to [`trace`].
pub(super) fn outline_of<E>(encode: impl FnOnce() -> Result<(), E>) -> Result<Outline, E> {
    let observation = Observation::new(Some(Outline::default())).of(encode)?;

    Ok(observation.outline.unwrap_or_default())
}

/// Changes the signs of the value that this thread is converting.
pub(super) fn note(change: impl FnOnce(&mut Signs)) {
    CURRENT.with_borrow_mut(|current| change(&mut current.signs));
}

/// Adds `value` to the outline, if one is wanted. The caller must have checked the value's depth.
pub(super) fn trace(value: &impl Serialize) -> Result<(), outline::Error> {
    // Serializing runs user code, which may publish.
    let Some(mut outline) = CURRENT.with_borrow_mut(|current| current.outline.take()) else {
        return Ok(());
    };

    let result = value.serialize(&mut outline);
    CURRENT.with_borrow_mut(|current| current.outline = Some(outline));
    result
}

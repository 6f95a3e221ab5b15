//! Hints for the compiler.

/// Marks the branch that calls this as rare, so that the common one needs no jump.
// `std::hint::cold_path` is newer than the minimum supported Rust version.
#[cold]
#[inline]
pub(crate) fn cold_path() {}

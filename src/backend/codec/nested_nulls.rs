//! Noticing the values that a format would read back as other ones.
//!
//! MessagePack and JSON write `Some(value)` as they write `value`, so `Some(None)` and `Some(())`
//! become the same null as `None`. Whether they decode correctly depends on the payload type, which
//! can omit a field that is `None`. The serializer therefore only counts such *nested nulls*. A value
//! that has some is accepted if its decoded copy has as many.

use std::cell::Cell;

thread_local! {
    /// The nested nulls that this thread has encoded. `Codec::encode` has no way to return them.
    static ENCODED: Cell<u64> = const { Cell::new(0) };
}

/// The error for a value whose decoded copy has fewer nested nulls.
pub(super) const LOST: &str = "the value has a `Some(None)` or another null in a `Some`, which would \
                               be read back as `None`; publish `None` instead, or use an enum";

pub(super) fn note() {
    ENCODED.set(ENCODED.get() + 1);
}

/// Calls `encode`, and returns its result with the number of nested nulls that it has written.
pub(super) fn count<R, E>(encode: impl FnOnce() -> Result<R, E>) -> Result<(R, u64), E> {
    let before = ENCODED.get();
    let result = encode()?;

    Ok((result, ENCODED.get() - before))
}

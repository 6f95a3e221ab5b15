//! Noticing the values that a format could read back as other ones.
//!
//! Most values show none of these signs, and their publish needs no comparison with a decoded copy.

/// What the serializer and the deserializer have seen of a value.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Signs {
    /// For `untagged` and `flatten`, serde reads the input into a buffer, and then tries types on it.
    /// It hides the errors of those trials, so the result can be another value.
    pub(super) may_be_buffered: bool,
    /// MessagePack and JSON write `Some(None)` and `Some(())` as the same null as `None`. Whether
    /// such a null decodes correctly depends on the payload type, which can omit a field that is `None`.
    pub(super) nested_nulls: u64,
    /// The fields that `skip_serializing_if` has omitted. Such a field is read as its default.
    pub(super) omitted_fields: u64,
    /// The sum of the variants' indices, if the format stores those. serde counts a variant with
    /// `skip` when it writes an index but not when it reads one, and so reads a later variant.
    pub(super) variant_indices: u64,
}

impl Signs {
    pub(super) const NONE: Self = Self {
        may_be_buffered: false,
        nested_nulls: 0,
        omitted_fields: 0,
        variant_indices: 0,
    };

    /// Fails with a message for the publisher if the signs of the decoded `copy` show a change.
    pub(super) fn compare(self, copy: Self) -> Result<(), &'static str> {
        if copy.nested_nulls < self.nested_nulls {
            return Err(
                "the value has a `Some(None)` or another null in a `Some`, which would be read \
                 back as `None`; publish `None` instead, or use an enum",
            );
        }
        if copy.variant_indices != self.variant_indices {
            return Err(
                "a variant would be read back as another one; move the variants that have \
                 `#[serde(skip)]` to the end of their enum",
            );
        }
        Ok(())
    }
}

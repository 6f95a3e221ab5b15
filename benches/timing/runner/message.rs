//! The types in which a queue carries a payload.

use std::sync::OnceLock;

use ringlog_benches::Payload;

/// The type in which a queue carries a payload.
pub(crate) trait Message: Clone + Send + Sync + 'static {
    fn new(value: Payload) -> Self;

    /// Passes the payload to `reader`.
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R;
}

impl Message for Payload {
    #[inline(always)]
    fn new(value: Payload) -> Self {
        value
    }

    #[inline(always)]
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R {
        reader(self)
    }
}

/// What follows the payload in a `Vec`.
const PADDING: [u8; 68] = [0xa5; 68];

/// An allocation of 100 bytes for each record.
impl Message for Vec<u8> {
    #[inline]
    fn new(value: Payload) -> Self {
        let mut bytes = Vec::with_capacity(size_of::<Payload>() + PADDING.len());
        bytes.extend_from_slice(&value.to_bytes());
        bytes.extend_from_slice(&PADDING);
        bytes
    }

    #[inline]
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R {
        assert_eq!(self[size_of::<Payload>()..], PADDING);
        reader(&Payload::from_bytes(self))
    }
}

/// The payload itself, with a destructor that does nothing.
#[derive(Clone)]
pub(crate) struct WithDestructor(Payload);

impl Drop for WithDestructor {
    #[inline]
    fn drop(&mut self) {}
}

impl Message for WithDestructor {
    #[inline(always)]
    fn new(payload: Payload) -> Self {
        Self(payload)
    }

    #[inline(always)]
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R {
        reader(&self.0)
    }
}

/// Like the README's `Trade`, this has a destructor but owns no memory.
#[derive(Clone)]
pub(crate) struct Trade {
    payload: Payload,
    _cost: OnceLock<u64>,
}

impl Message for Trade {
    #[inline(always)]
    fn new(payload: Payload) -> Self {
        Self {
            payload,
            _cost: OnceLock::new(),
        }
    }

    #[inline(always)]
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R {
        reader(&self.payload)
    }
}

//! Helpers for the tests of calls that wait for records to be settled.

use ringlog::Error;
use ringlog::codec::{Codec, CodecError, MessagePack};
use ringlog::error::StorageErrorKind;

/// Returns the number of records that a call has reported as left over.
#[track_caller]
pub(super) fn unacked(result: Result<(), Error>) -> u64 {
    match result {
        Err(Error::Incomplete { unacked, .. }) => unacked,
        other => panic!("expected `Incomplete`, found {other:?}"),
    }
}

#[track_caller]
pub(super) fn storage_kind(result: Result<(), Error>) -> StorageErrorKind {
    match result {
        Err(Error::Storage(error)) => error.kind(),
        other => panic!("expected a storage error, found {other:?}"),
    }
}

/// MessagePack, except that it cannot decode one value.
pub(super) struct CannotDecode(pub(super) u64);

impl Codec<u64> for CannotDecode {
    fn name(&self) -> &str {
        "msgpack"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        MessagePack.encode(value, buffer)
    }

    /// This stands for the codec of an earlier version, which could decode all of its values.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        let value = MessagePack.decode(bytes)?;
        if value == self.0 {
            return Err("unknown field".into());
        }
        Ok(value)
    }
}

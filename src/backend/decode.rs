//! Turning the stored form of records into the result of a read, for every backend.

use std::sync::Arc;

use super::any_codec::AnyCodec;
use crate::dead_letter::Undecodable;
use crate::error::{StorageError, StorageErrorKind};
use crate::log::Read;
use crate::position::Position;
use crate::time::Timestamp;

/// Decodes consecutive `records` of `topic` up to the first that fails. There must be at least one.
pub(crate) fn decode_records(
    codec: &dyn AnyCodec,
    topic: &str,
    first: Position,
    records: &[(Timestamp, &[u8])],
) -> Result<Read, StorageError> {
    let (timestamp, bytes) = records[0];

    match codec.decode_records(first.offset, records) {
        Ok(Some(copies)) => Ok(Read::Records(Arc::new(copies))),
        // The record is intact, so it must not become a dead letter.
        Ok(None) => {
            let details = format!("{topic}/{first}: there is not enough memory to decode it");
            Err(StorageError::new(StorageErrorKind::Io, details))
        }
        Err(reason) => Ok(undecodable(topic, first, timestamp, Some(bytes), &reason)),
    }
}

pub(crate) fn undecodable(
    topic: &str,
    position: Position,
    timestamp: Timestamp,
    bytes: Option<&[u8]>,
    reason: &str,
) -> Read {
    let details = format!("{topic}/{position}: {reason}");

    Read::Undecodable(Arc::new(Undecodable {
        error: StorageError::new(StorageErrorKind::Decode, details),
        bytes: bytes.map(<[u8]>::to_vec),
        timestamp,
    }))
}

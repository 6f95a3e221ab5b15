//! Turning the stored form of records into the result of a read, for every backend.

use std::sync::Arc;

use super::any_codec::AnyCodec;
use crate::log::{Decode, Read};
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::dead_letter::Undecodable;
use crate::types::storage::{StorageError, StorageErrorKind};

/// Decodes consecutive `records` of `topic` up to the first that fails. There must be at least one.
pub(super) fn decode_records(
    codec: &dyn AnyCodec,
    topic: &str,
    first: Position,
    records: &[(Timestamp, &[u8])],
    decode: Decode,
) -> Result<Read, StorageError> {
    let (timestamp, bytes) = records[0];
    let records = match decode {
        Decode::AtMost(max) => &records[..max.min(records.len() as u64) as usize],
        Decode::Nothing => return Ok(poison(topic, first, timestamp, bytes)),
    };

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

fn poison(topic: &str, position: Position, timestamp: Timestamp, bytes: &[u8]) -> Read {
    let details = format!("{topic}/{position}: the process has crashed repeatedly on this record");

    Read::Undecodable(Arc::new(Undecodable {
        error: StorageError::new(StorageErrorKind::Decode, details),
        bytes: Some(bytes.to_vec()),
        timestamp,
        is_poison: true,
    }))
}

pub(super) fn undecodable(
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
        is_poison: false,
    }))
}

//! The stored form of a dead letter, which all backends share.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use super::any_codec::AnyCodec;
use crate::dead_letter::{AnyDeadLetter, DeadLetterId, Details, RestoredError};
use crate::error::causes::WithCauses;
use crate::group::{DeadLetterConfig, PayloadCopy};
use crate::position::Position;
use crate::ring::Reader;
use crate::sync::unwind::{self, ContainedArc};
use crate::time::Timestamp;

/// The most distinct kinds of error that restored dead letters can have.
const MAX_KINDS: usize = 4096;

/// A dead letter as plain data. The fields and their order are part of the file format.
#[derive(Serialize, Deserialize)]
pub(crate) struct DeadLetterRow {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) timestamp: Option<u64>,
    pub(crate) attempts: u32,
    pub(crate) kind: String,
    /// The messages of the error and its causes.
    pub(crate) error: String,
    pub(crate) failed_at: u64,
    pub(crate) payload: Option<Vec<u8>>,
}

/// Makes a group's dead letters keep the encoded form of a payload that the group cannot copy.
/// Retention may remove the record, which would leave no copy of it.
pub(crate) fn encode_uncopied_payloads(
    config: &mut DeadLetterConfig,
    codec: ContainedArc<dyn AnyCodec>,
) {
    let copy = config.copy_payload.clone();

    let copy_or_encode = move |reader: &Reader, offset| {
        if let Some(value) = unwind::contain(|| copy(reader, offset)).flatten() {
            return Some(value);
        }

        let mut bytes = Vec::new();
        codec.encode_record(reader, offset, &mut bytes).ok()?;
        Some(PayloadCopy::Encoded(bytes.into()))
    };
    config.copy_payload = ContainedArc::new(Arc::new(copy_or_encode));
}

/// Returns the row of a dead letter. If its payload cannot be encoded, the row's error says so.
pub(crate) fn encode_dead_letter(
    dead_letter: &AnyDeadLetter,
    codec: &dyn AnyCodec,
) -> DeadLetterRow {
    let details = &dead_letter.details;
    let mut error = match details.error.downcast_ref::<RestoredError>() {
        Some(restored) => restored.message.clone(),
        None => describe(&*details.error),
    };
    let mut payload = dead_letter.bytes().map(<[u8]>::to_vec);

    if let (None, Some(value)) = (&payload, dead_letter.payload()) {
        let mut bytes = Vec::new();
        match codec.encode(value, &mut bytes) {
            Ok(()) => payload = Some(bytes),
            Err(reason) => error += &format!(" (the payload cannot be encoded: {reason})"),
        }
    }

    DeadLetterRow {
        partition: details.position.partition,
        offset: details.position.offset,
        timestamp: details.timestamp.map(Timestamp::as_nanos),
        attempts: details.attempts,
        kind: details.kind.into(),
        error,
        failed_at: details.failed_at.as_nanos(),
        payload,
    }
}

pub(crate) fn decode_dead_letter(
    id: u64,
    row: DeadLetterRow,
    codec: &dyn AnyCodec,
    topic: &Arc<str>,
    group: &Arc<str>,
) -> AnyDeadLetter {
    let bytes = row.payload.as_ref();
    let (payload, decode_error) = match bytes.map(|bytes| codec.decode(bytes)) {
        Some(Ok(payload)) => (Some(payload.into()), None),
        // The record may have become a dead letter for this very reason.
        Some(Err(reason)) if row.error.ends_with(&reason) => (None, None),
        Some(Err(reason)) => (None, Some(reason)),
        None => (None, None),
    };

    let error: Arc<dyn Error + Send + Sync> = Arc::new(RestoredError {
        message: row.error,
        decode_error,
    });
    let details = Details {
        topic: topic.clone(),
        group: group.clone(),
        position: Position {
            partition: row.partition,
            offset: row.offset,
        },
        timestamp: row.timestamp.map(Timestamp::from_nanos),
        attempts: row.attempts,
        kind: intern(row.kind),
        error: error.into(),
        failed_at: Timestamp::from_nanos(row.failed_at),
        bytes: row.payload.map(Arc::from),
        replaces: None,
        is_handled: false,
    };

    AnyDeadLetter {
        id: Some(DeadLetterId(id)),
        payload,
        details,
    }
}

/// Leaks each distinct kind of error once. Kinds are type names, so there are normally few of them,
/// but any NATS client can write one.
fn intern(kind: String) -> &'static str {
    static KINDS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

    let mut kinds = KINDS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = kinds.get(&*kind) {
        return known;
    }
    if kinds.len() >= MAX_KINDS {
        return "Error";
    }

    let kind = kind.leak();
    kinds.insert(kind);
    kind
}

/// Returns the messages of an error and its causes. If formatting panics, the result is the part
/// that was written.
fn describe(error: &(dyn Error + 'static)) -> String {
    let mut message = String::new();

    unwind::contain(|| write!(message, "{}", WithCauses(error)));
    message
}

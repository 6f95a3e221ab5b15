//! Requesting one message of a stream.
//!
//! The reply has the message in its body, so this works whatever the message's [`headers`] are. The
//! client's own method fails if it cannot parse them.

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{RawMessage, Stream};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::json;

use super::headers::{self, Defect, Headers};
use super::server::{Server, request_failed, timestamp};
use crate::error::StorageError;
use crate::time::Timestamp;

/// The message to request.
pub(super) enum Lookup<'a> {
    Sequence(u64),
    /// The first message with a subject, from a sequence number on.
    Next(&'a str, u64),
    /// The last message with a subject.
    Last(&'a str),
}

pub(super) struct StoredMessage {
    pub(super) sequence: u64,
    pub(super) timestamp: Timestamp,
    pub(super) headers: Headers,
    pub(super) defect: Option<Defect>,
    pub(super) body: Vec<u8>,
}

#[derive(Deserialize)]
struct Reply {
    message: RawMessage,
}

impl StoredMessage {
    /// Returns `None` if the stream has no such message, or cannot read it (invariant 9).
    pub(super) async fn get(
        server: &Server,
        stream: &Stream,
        lookup: Lookup<'_>,
    ) -> Result<Option<Self>, StorageError> {
        let name = &stream.cached_info().config.name;
        let action = || format!("read from `{name}`");

        let request = match lookup {
            Lookup::Sequence(sequence) => json!({ "seq": sequence }),
            Lookup::Next(subject, from) => json!({ "seq": from, "next_by_subj": subject }),
            Lookup::Last(subject) => json!({ "last_by_subj": subject }),
        };
        let subject = format!("STREAM.MSG.GET.{name}");

        match server.context.request(subject, &request).await {
            Ok(Response::Ok(Reply { message })) => match Self::decode(message) {
                Ok(message) => Ok(Some(message)),
                Err(error) => Err(request_failed(action(), &error)),
            },
            Ok(Response::Err { error }) if error.error_code() == ErrorCode::NO_MESSAGE_FOUND => {
                Ok(None)
            }
            Ok(Response::Err { error }) => Err(request_failed(action(), &error)),
            Err(error) => Err(request_failed(action(), &error)),
        }
    }

    /// Returns the offset of a partition's record.
    pub(super) fn offset(&self) -> u64 {
        self.sequence.saturating_sub(1)
    }

    fn decode(message: RawMessage) -> Result<Self, base64::DecodeError> {
        let (headers, defect) = match message.headers {
            Some(block) => headers::parse(&BASE64.decode(block)?),
            None => (Headers::new(), None),
        };

        Ok(Self {
            sequence: message.sequence,
            timestamp: timestamp(message.time),
            headers,
            defect,
            body: BASE64.decode(message.payload)?,
        })
    }
}

//! How the encoded payload of a record corresponds to a NATS message.
//!
//! The encoded form of a [`Message`](crate::message::Message) is a block of NATS headers, followed
//! by the body. The outbox, the buffer and dead letters therefore carry its headers as part of the
//! payload, and only sending and receiving separate the two.

use std::any::type_name;
use std::marker::PhantomData;
use std::sync::Arc;

use async_nats::HeaderMap;
use async_nats::jetstream::message::PublishMessage;
use bytes::Bytes;

use super::headers::{self, Headers};
use crate::backend::AnyCodec;
use crate::codec::{Codec, CodecError, erase};
use crate::message::envelope::{self, Envelope};
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

const ID: &str = "Ringlog-Message-Id";
const KEY: &str = "Ringlog-Message-Key";
const TOPIC: &str = "Ringlog-Message-Topic";
const CREATED: &str = "Ringlog-Message-Created";
pub(super) const DEDUPLICATION_ID: &str = "Nats-Msg-Id";

/// The server stores at most 64 KiB of headers, and a dead letter adds its own.
const MAX_BLOCK_LEN: usize = 56 << 10;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Layout {
    /// The payload is the body, and headers are ignored.
    Body,
    /// The payload is a `Message`.
    HeadersAndBody,
}

impl Layout {
    pub(super) fn of(payload_type: &str) -> Self {
        if envelope::is_message(payload_type) {
            Self::HeadersAndBody
        } else {
            Self::Body
        }
    }

    /// Returns the codec for the whole payload of a record, given the codec for its `body`.
    pub(crate) fn codec<T: Send + Sync + 'static>(
        body: ContainedArc<dyn AnyCodec>,
    ) -> ContainedArc<dyn AnyCodec> {
        match Self::of(type_name::<T>()) {
            Self::Body => body,
            Self::HeadersAndBody => {
                let codec = MessageCodec::<T> {
                    body,
                    payload: PhantomData,
                };
                erase(codec).into()
            }
        }
    }

    /// Returns the length of the headers at the start of a payload.
    fn block_len(self, payload: &[u8]) -> usize {
        match self {
            Self::Body => 0,
            Self::HeadersAndBody => headers::block_len(payload),
        }
    }

    /// Fails if the headers of a payload must not be published. The codec cannot check these rules,
    /// because it also encodes the dead letters of other clients' messages.
    pub(crate) fn check_publish(self, payload: &[u8]) -> Result<(), String> {
        let block = String::from_utf8_lossy(&payload[..self.block_len(payload)]);

        // Server 2.10 would mistake this text for that header, and then not deduplicate a retry.
        if block.contains(DEDUPLICATION_ID) {
            return Err(format!("a header contains `{DEDUPLICATION_ID}`"));
        }
        if block.contains("\r\n:") {
            return Err("a header has no name".into());
        }

        if !self.headers_fit(payload) {
            return Err(format!("the headers exceed {MAX_BLOCK_LEN} bytes"));
        }
        Ok(())
    }

    pub(super) fn headers_fit(self, payload: &[u8]) -> bool {
        self.block_len(payload) <= MAX_BLOCK_LEN
    }

    pub(super) fn to_message(self, payload: Bytes) -> PublishMessage {
        let block_len = self.block_len(&payload);
        let mut message = PublishMessage::build().payload(payload.slice(block_len..));

        if self == Self::HeadersAndBody {
            let (headers, _defect) = headers::parse(&payload[..block_len]);
            for (name, value) in headers {
                message = message.header(name, value);
            }
        }
        message
    }

    /// Returns the payload of a stored message.
    pub(super) fn to_payload(self, mut headers: Headers, body: &[u8]) -> Arc<[u8]> {
        if self == Self::Body {
            return body.into();
        }

        // Of the reserved headers, only these belong to the message. The others describe one
        // publish or one dead letter.
        let is_field = |name: &str| [ID, KEY, TOPIC, CREATED].contains(&name);
        headers.retain(|name, _| is_field(name) || !is_reserved(name));

        let mut payload = Vec::new();
        headers::write(&headers, &mut payload);
        payload.extend_from_slice(body);
        payload.into()
    }

    /// Converts the headers that a consumer has received, if the payload needs them.
    pub(super) fn received_headers(self, received: Option<&HeaderMap>) -> Headers {
        match self {
            Self::Body => Headers::new(),
            Self::HeadersAndBody => headers::from_client(received),
        }
    }

    /// Adds the fields of a `Message` that another client has left out.
    pub(super) fn add_missing_fields(
        self,
        headers: &mut Headers,
        topic: &str,
        stored_at: Timestamp,
        record_id: impl FnOnce() -> String,
    ) {
        if self == Self::Body {
            return;
        }

        if !headers.contains_key(ID) {
            let id = headers.remove(DEDUPLICATION_ID).unwrap_or_else(record_id);
            headers.insert(ID.into(), id);
        }

        headers.entry(TOPIC.into()).or_insert_with(|| topic.into());
        headers
            .entry(CREATED.into())
            .or_insert_with(|| stored_at.as_nanos().to_string());
    }
}

/// Returns `true` if the server or ringlog may give the header a meaning.
fn is_reserved(name: &str) -> bool {
    let Some((prefix, _)) = name.split_once('-') else {
        return false;
    };

    prefix.eq_ignore_ascii_case("Nats") || prefix.eq_ignore_ascii_case("Ringlog")
}

/// The codec of a topic of `Message`s.
struct MessageCodec<T> {
    /// The codec that the user has chosen, which converts only the message's payload.
    body: ContainedArc<dyn AnyCodec>,
    payload: PhantomData<fn(T)>,
}

impl<T: Send + Sync + 'static> Codec<T> for MessageCodec<T> {
    fn name(&self) -> &str {
        self.body.name()
    }

    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        let mut body = Vec::new();
        let (result, envelope) = envelope::detach::<T, _>(|| self.body.encode(value, &mut body));
        result?;

        let envelope = envelope.ok_or("the codec of a remote `Message` must use serde")?;
        headers::write(&to_headers(&envelope)?, buffer);
        buffer.extend_from_slice(&body);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        let (envelope, body) = split_envelope(bytes)?;

        let value = envelope::attach::<T, _>(envelope, || self.body.decode(body))?;
        let value = value.downcast().ok().and_then(Arc::into_inner);
        Ok(value.expect("the codec has returned a new value of the payload type"))
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), CodecError> {
        let (envelope, body) = split_envelope(bytes)?;

        Ok(envelope::attach::<T, _>(envelope, || {
            self.body.verify(body)
        })?)
    }
}

fn to_headers(envelope: &Envelope) -> Result<Headers, String> {
    let mut headers = envelope.headers().clone();
    for name in headers.keys() {
        if is_reserved(name) || !headers::is_valid_name(name) {
            return Err(format!("the header name {name:?} is reserved or invalid"));
        }
    }

    headers.insert(ID.into(), envelope.id().into());
    headers.insert(TOPIC.into(), envelope.topic().into());
    headers.insert(CREATED.into(), envelope.created().as_nanos().to_string());
    if let Some(key) = envelope.key() {
        headers.insert(KEY.into(), key.into());
    }

    for (name, value) in &headers {
        if !headers::is_valid_value(value) {
            let rule = "must be one line without surrounding whitespace";
            return Err(format!("the value of the header `{name}` {rule}"));
        }
    }
    Ok(headers)
}

/// Returns the envelope and the body of an encoded `Message`.
pub(super) fn split_envelope(bytes: &[u8]) -> Result<(Envelope, &[u8]), String> {
    let (block, body) = bytes.split_at(headers::block_len(bytes));
    let (headers, _defect) = headers::parse(block);

    Ok((to_envelope(headers)?, body))
}

fn to_envelope(mut headers: Headers) -> Result<Envelope, String> {
    let mut take = |name| {
        let value = headers.remove(name);
        value.ok_or_else(|| format!("the header `{name}` is missing"))
    };

    let id = take(ID)?;
    let topic = take(TOPIC)?;
    let Ok(created) = take(CREATED)?.parse() else {
        return Err(format!("the header `{CREATED}` is not a number"));
    };

    let mut envelope = Envelope::new(id, topic.into(), (), Timestamp::from_nanos(created));
    if let Some(key) = headers.remove(KEY) {
        envelope = envelope.with_key(key);
    }
    for (name, value) in headers {
        envelope = envelope.with_header(name, value);
    }
    Ok(envelope)
}

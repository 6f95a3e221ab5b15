//! A payload in a form that does not depend on its type.

use std::io::Write;

use serde::{Deserialize, Serialize};

use super::text::{self, LimitedText, MAX_DEPTH};
use super::transcode;
use crate::config::formatter::{Formatted, describe_panic};
use crate::config::partitioner::hex;
use crate::message::envelope::Envelope;
use crate::sync::unwind;

/// If any crate enables serde_json's feature `raw_value`, the string after this key is parsed as JSON
/// again, which evades the limit on the depth. Such a value therefore stays text.
const RAW_VALUE_KEY: &str = r#""$serde_json::private::RawValue":"#;

/// A record's value, for display.
///
/// It is JSON if the topic has a [formatter](crate::TopicConfig::format_with), or else if its codec
/// is self-describing, as MessagePack and JSON are. It is serialized as an object with the fields
/// `format` and `value`.
///
/// # Codecs
///
/// | Name | Shown as |
/// |---|---|
/// | `json` | JSON. An integer beyond 64 bits is a string. |
/// | `msgpack` | JSON. Binary data and 128-bit integers are strings such as `"0x00ff"`. NaN, infinities and all keys are strings too. |
/// | `raw` | A JSON string if the bytes are UTF-8 |
///
/// The values of other codecs, and malformed ones, are shown as [`Bytes`](Self::Bytes).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "format", content = "value", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Payload {
    /// The value as JSON.
    Json(serde_json::Value),
    /// The start of the JSON text of a value that exceeds [`MAX_LEN`](Self::MAX_LEN).
    Truncated(String),
    /// The stored bytes of a value that cannot be shown as JSON.
    #[non_exhaustive]
    Bytes {
        /// Up to half of [`MAX_LEN`](Self::MAX_LEN) bytes, as pairs of hexadecimal digits.
        hex: String,
        /// The number of all bytes.
        len: u64,
    },
    /// The reason why there is nothing to show.
    Unavailable(String),
}

impl Payload {
    /// The most bytes of text that a payload has.
    pub const MAX_LEN: usize = text::MAX_LEN;

    /// Converts what the codec with this [name](Self#codecs) has written.
    ///
    /// This runs no user code and accepts any bytes. It stops converting once the text has
    /// [`MAX_LEN`](Self::MAX_LEN) bytes, and shows a value with more than 100 levels as bytes.
    // This is public for the tests and the fuzzer.
    #[doc(hidden)]
    pub fn from_stored(codec: &str, bytes: &[u8]) -> Self {
        let converted = match codec {
            "msgpack" => Self::transcode(bytes, transcode::message_pack),
            "json" => Self::transcode(bytes, transcode::json),
            "raw" => std::str::from_utf8(bytes).ok().map(Self::from_value),
            _ => None,
        };

        converted.unwrap_or_else(|| Self::Bytes {
            hex: hex(&bytes[..bytes.len().min(Self::MAX_LEN / 2)]),
            len: bytes.len() as u64,
        })
    }

    fn transcode(bytes: &[u8], write: fn(&[u8], &mut LimitedText) -> bool) -> Option<Self> {
        let mut text = LimitedText::default();
        let is_valid = write(bytes, &mut text);

        (is_valid || text.is_exceeded()).then(|| Self::from_text(text))
    }

    /// Converts a value to JSON. This stops at the limit, so a huge value costs no more than that.
    pub(super) fn from_value(value: impl Serialize) -> Self {
        Self::from_writer(|text| serde_json::to_writer(text, &value))
    }

    /// Converts the result of a formatter, and contains a panic of its `Serialize`.
    pub(super) fn from_formatted(formatted: Formatted) -> Self {
        match formatted {
            Formatted::Value(write) => unwind::contain_with_message(|| Self::from_writer(write))
                .unwrap_or_else(|message| Self::Unavailable(describe_panic(&message))),
            Formatted::Unavailable(reason) => Self::Unavailable(reason),
        }
    }

    fn from_writer(write: impl FnOnce(&mut dyn Write) -> serde_json::Result<()>) -> Self {
        let mut text = LimitedText::default();

        match write(&mut text) {
            Err(error) if !text.is_exceeded() => Self::not_json(&error),
            _ => Self::from_text(text),
        }
    }

    fn from_text(text: LimitedText) -> Self {
        let is_exceeded = text.is_exceeded();
        let text = text.into_string();

        if is_exceeded || text.contains(RAW_VALUE_KEY) {
            return Self::Truncated(text);
        }

        // Parsing also limits the depth, so that no later use of the value can overflow a stack.
        match serde_json::from_slice(&transcode::quote_wide_integers(text.as_bytes())) {
            Ok(json) if depth(&json) > MAX_DEPTH => {
                Self::Unavailable(format!("the value has more than {MAX_DEPTH} levels"))
            }
            Ok(json) => Self::Json(json),
            Err(error) => Self::not_json(&error),
        }
    }

    /// Returns what the whole message would show, given that this is its payload. Returns `None` if
    /// that is not JSON.
    pub(super) fn with_envelope(self, envelope: &Envelope) -> Option<Self> {
        match self {
            Self::Json(payload) => Some(Self::from_value(envelope.with_payload(payload))),
            Self::Truncated(payload) => {
                // The fields that follow the payload are beyond the limit.
                let [id, topic] = [envelope.id(), envelope.topic()].map(serde_json::Value::from);

                let mut text = LimitedText::default();
                _ = write!(text, r#"{{"id":{id},"topic":{topic},"payload":{payload}"#);
                Some(Self::Truncated(text.into_string()))
            }
            Self::Bytes { .. } | Self::Unavailable(_) => None,
        }
    }

    fn not_json(error: &serde_json::Error) -> Self {
        Self::Unavailable(format!("the value cannot be shown as JSON: {error}"))
    }

    pub(super) fn of_empty_dead_letter() -> Self {
        Self::Unavailable("the dead letter has no payload".into())
    }
}

/// Returns the number of arrays and objects that are nested in each other.
fn depth(json: &serde_json::Value) -> usize {
    let deepest_child = match json {
        serde_json::Value::Array(items) => items.iter().map(depth).max(),
        serde_json::Value::Object(fields) => fields.values().map(depth).max(),
        _ => return 0,
    };

    1 + deepest_child.unwrap_or(0)
}

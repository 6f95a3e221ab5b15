//! A payload in a form that does not depend on its type.

use std::io;

use serde::{Deserialize, Serialize};

/// A record's value, for display.
///
/// It is JSON if the topic has a [formatter](crate::TopicConfig::format_with), or else if its codec
/// is self-describing, as MessagePack and JSON are. It is serialized as an object with the fields
/// `format` and `value`.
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
    pub const MAX_LEN: usize = 16 * 1024;

    /// Converts a value to JSON. This stops at the limit, so a huge value costs no more than that.
    pub(super) fn from_value(value: &impl Serialize) -> Self {
        let mut text = LimitedBuffer::default();
        let result = serde_json::to_writer(&mut text, value);

        if text.is_exceeded {
            return Self::Truncated(String::from_utf8_lossy(&text.bytes).into_owned());
        }

        // Parsing also limits the depth, so that no later use of the value can overflow a stack.
        match result.and_then(|()| serde_json::from_slice(&text.bytes)) {
            Ok(json) => Self::Json(json),
            Err(error) => Self::Unavailable(format!("the value cannot be shown as JSON: {error}")),
        }
    }

    /// Converts what the codec with this name has written. This runs no user code.
    pub(super) fn from_stored(_codec: &str, bytes: &[u8]) -> Self {
        let shown = bytes.iter().take(Self::MAX_LEN / 2);

        Self::Bytes {
            hex: shown.map(|byte| format!("{byte:02x}")).collect(),
            len: bytes.len() as u64,
        }
    }
}

/// A buffer that fails when it is asked to hold more than [`Payload::MAX_LEN`] bytes.
#[derive(Default)]
struct LimitedBuffer {
    bytes: Vec<u8>,
    is_exceeded: bool,
}

impl io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = Payload::MAX_LEN - self.bytes.len();
        self.bytes.extend(&bytes[..bytes.len().min(room)]);

        if bytes.len() > room {
            self.is_exceeded = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

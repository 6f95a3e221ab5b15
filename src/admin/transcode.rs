//! Writing any MessagePack or JSON value as compact JSON text.
//!
//! The text is written while the value is read, so the conversion ends when the text reaches its limit,
//! whatever lengths the bytes claim. What JSON lacks becomes a string:
//!
//! | MessagePack | JSON |
//! |---|---|
//! | Binary data, which includes serde's 128-bit integers | `"0x00ff"` |
//! | An extension | `[5, "0x00ff"]`, with its type first |
//! | A float that is not finite | `"NaN"`, `"inf"` or `"-inf"` |
//! | A key that is not a string | a string with the key's JSON text |

use std::fmt;
use std::io::Write;

use serde::Serialize;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::text::{LimitedText, MAX_DEPTH, MAX_LEN};
use crate::config::partitioner::hex;

/// Returns `false` unless the bytes are one value, and its text is within the limit.
pub(super) fn json(bytes: &[u8], text: &mut LimitedText) -> bool {
    let bytes = quote_wide_integers(bytes);
    let mut deserializer = serde_json::Deserializer::from_slice(&bytes);

    let written = ValueWriter::new(text, 0).deserialize(&mut deserializer);
    written.is_ok() && deserializer.end().is_ok()
}

/// Turns the integers of a JSON text that exceed 64 bits into strings. Parsing would round them.
pub(super) fn quote_wide_integers(mut json: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(json.len());

    while !json.is_empty() {
        let (token, rest) = json.split_at(token_len(json));
        json = rest;

        if is_wide_integer(token) {
            quoted.extend([b"\"", token, b"\""].concat());
        } else {
            quoted.extend(token);
        }
    }
    quoted
}

/// Returns the length of the string or the number at the start of `json`, or else 1.
fn token_len(json: &[u8]) -> usize {
    if json[0] != b'"' {
        let is_in_number = |byte: &&u8| b"0123456789+-.eE".contains(byte);
        return json.iter().take_while(is_in_number).count().max(1);
    }

    let mut len = 1;
    while let Some(&byte) = json.get(len) {
        match byte {
            b'"' => return len + 1,
            b'\\' => len += 2,
            _ => len += 1,
        }
    }
    json.len()
}

fn is_wide_integer(token: &[u8]) -> bool {
    let digits = token.strip_prefix(b"-").unwrap_or(token);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return false;
    }

    let text = String::from_utf8_lossy(token);
    text.parse::<u64>().is_err() && text.parse::<i64>().is_err()
}

/// Does what [`json`] does, for MessagePack.
pub(super) fn message_pack(bytes: &[u8], text: &mut LimitedText) -> bool {
    // This deserializer borrows strings, and so allocates nothing.
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    if ValueWriter::new(text, 0)
        .deserialize(&mut deserializer)
        .is_err()
    {
        return false;
    }

    // No bytes may follow the value. The deserializer does not report its position, but reading the
    // next marker fails only at the end of the bytes.
    let rest = deserializer.deserialize_unit(de::IgnoredAny);
    matches!(rest, Err(rmp_serde::decode::Error::InvalidMarkerRead(_)))
}

/// Writes one value.
struct ValueWriter<'a> {
    text: &'a mut LimitedText,
    /// The separator that precedes the value.
    prefix: &'static str,
    depth: usize,
}

impl<'a> ValueWriter<'a> {
    fn new(text: &'a mut LimitedText, depth: usize) -> Self {
        Self {
            text,
            prefix: "",
            depth,
        }
    }

    fn write<E: de::Error>(&mut self, text: &str) -> Result<(), E> {
        self.text.write_all(text.as_bytes()).map_err(E::custom)
    }

    fn write_json<E: de::Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(&mut *self.text, &value).map_err(E::custom)
    }

    fn child(&mut self, prefix: &'static str) -> ValueWriter<'_> {
        ValueWriter {
            text: self.text,
            prefix,
            depth: self.depth + 1,
        }
    }
}

impl<'de> DeserializeSeed<'de> for ValueWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(mut self, deserializer: D) -> Result<(), D::Error> {
        if self.depth >= MAX_DEPTH {
            return Err(de::Error::custom("the value is nested too deeply"));
        }

        self.write(self.prefix)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: de::Error>(mut self) -> Result<(), E> {
        self.write("null")
    }

    fn visit_bool<E: de::Error>(mut self, value: bool) -> Result<(), E> {
        self.write_json(value)
    }

    fn visit_i64<E: de::Error>(mut self, value: i64) -> Result<(), E> {
        self.write_json(value)
    }

    fn visit_u64<E: de::Error>(mut self, value: u64) -> Result<(), E> {
        self.write_json(value)
    }

    fn visit_f32<E: de::Error>(mut self, value: f32) -> Result<(), E> {
        // As an `f64`, 0.1 would have many more digits.
        if value.is_finite() {
            return self.write_json(value);
        }
        self.visit_f64(value.into())
    }

    fn visit_f64<E: de::Error>(mut self, value: f64) -> Result<(), E> {
        if value.is_finite() {
            return self.write_json(value);
        }
        self.write_json(value.to_string())
    }

    fn visit_str<E: de::Error>(mut self, value: &str) -> Result<(), E> {
        self.write_json(value)
    }

    fn visit_bytes<E: de::Error>(mut self, bytes: &[u8]) -> Result<(), E> {
        let shown = &bytes[..bytes.len().min(MAX_LEN)];

        self.write_json(format!("0x{}", hex(shown)))
    }

    /// An extension is a sequence of its type and its data.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, extension: D) -> Result<(), D::Error> {
        extension.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        self.write("[")?;

        let mut separator = "";
        while elements.next_element_seed(self.child(separator))?.is_some() {
            separator = ",";
        }
        self.write("]")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        self.write("{")?;

        let mut separator = "";
        loop {
            let mut key = LimitedText::default();
            let key_writer = ValueWriter::new(&mut key, self.depth + 1);

            match entries.next_key_seed(key_writer) {
                Ok(None) => return self.write("}"),
                Err(error) if !key.is_exceeded() => return Err(error),
                // A key that exceeds the limit makes the whole text exceed it.
                Ok(Some(())) | Err(_) => {}
            }

            let key = key.into_string();
            self.write(separator)?;
            if key.starts_with('"') {
                self.write(&key)?;
            } else {
                self.write_json(&key)?;
            }

            entries.next_value_seed(self.child(":"))?;
            separator = ",";
        }
    }
}

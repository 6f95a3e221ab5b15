//! The codecs that ringlog provides.

use std::convert::Infallible;
use std::fmt;

use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserializer, Serialize};

use super::deserializer::deserialize;
use super::interface::{Codec, CodecError};
use super::observation;
use super::serializer::{Checked, Limits};

/// Bytes that follow a value show that they were not written for its type.
const BYTES_LEFT: &str = "bytes are left after the value";

const UNKNOWN_LENGTH: &str = "postcard cannot write a struct with a flattened field, or a collection \
                              whose length is not known in advance; remove `flatten`, collect the \
                              items first, or choose another codec with `TopicConfig::durable_with`";

/// The default [`Codec`]: serde with [MessagePack](https://msgpack.org), including the names of
/// fields and variants.
///
/// Stored records stay readable if the payload type reorders or removes fields, reorders or adds
/// variants, adds a field that is an `Option` or has `#[serde(default)]`, or changes an integer
/// type that still holds the stored values. For a renamed field or variant, use `#[serde(alias)]`.
/// A value that does not fit the new type fails to decode.
///
/// A value can be nested up to 60 levels deep. Each struct, collection, variant and `Some` is a
/// level.
///
/// # Values that are refused
///
/// Publishing a value [fails](Codec::verify) if it could not be decoded again, as with a `u128` in
/// an internally tagged enum, or a `RawValue` of `serde_json`. It also fails if the decoded value
/// would have other fields or types, would lose a `Some` around a null, or would have a field that
/// `skip_serializing_if` has omitted:
///
/// | Value | It would be read back as | Remedy |
/// |---|---|---|
/// | A variant of an untagged enum that an earlier variant accepts | The earlier variant | Give the enum a tag |
/// | A flattened `Some` that serde cannot decode, such as one with a `u128` | `None` | Remove `flatten` |
/// | A flattened `None` of a struct whose fields are all optional | `Some` | Remove `flatten` or the `Option` |
/// | A flattened map beside a `tag`, of its own struct or of a flattened enum | A map that also has the tag, and the variant's fields | Remove one `flatten` |
/// | An omitted field whose default is another value, such as a `None` whose default is `Some` | The default | Remove `skip_serializing_if` |
/// | `Some(None)` or `Some(())` | `None` | Publish `None`, or use an enum |
///
/// To find these, the publish decodes the value a second time and compares the two. It does so only
/// for a value with a null in a `Some` or an omitted field, with `untagged`, `tag` or `flatten`, or
/// with a type that accepts any input, such as `serde_json::Value`.
///
/// No check of the bytes can tell apart two untagged variants that have the same encoding, such as
/// `Celsius(f64)` and `Fahrenheit(f64)`. Both are accepted, and are read back as the first. The
/// comparison also ignores numbers, text and lengths, so that a type may change those on purpose, as
/// with `skip_deserializing`. Such a field is refused only if its default is written with other
/// fields or types than its value, as with a `serde_json::Value`, or with `skip_serializing_if` beside
/// a flattened field. Use `skip` for it instead. A field with `skip` or `skip_serializing` is never
/// stored, and is read back as its default. No check can see `skip_serializing_if` on a field of a
/// tuple struct or a tuple variant, so do not use it there with any codec.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePack;

impl<T: Serialize + DeserializeOwned> Codec<T> for MessagePack {
    fn name(&self) -> &str {
        "msgpack"
    }

    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        // serde always decodes the contents of tagged enums and flattened structs in their
        // human-readable form, so that is the form to encode.
        let mut serializer = rmp_serde::Serializer::new(buffer)
            .with_struct_map()
            .with_human_readable();

        Checked(value, Limits::DEFAULT).serialize(&mut serializer)?;
        Ok(observation::trace(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        // Unlike the one for a `Read`, this deserializer does not copy each name and string.
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
        let value = deserialize(&mut deserializer)?;

        // It does not tell its position, but only at the end can it fail to read a marker.
        match deserializer.deserialize_any(NoValue) {
            Err(rmp_serde::decode::Error::InvalidMarkerRead(_)) => Ok(value),
            _ => Err(BYTES_LEFT.into()),
        }
    }
}

/// A visitor that refuses any value, without reading its contents.
struct NoValue;

impl Visitor<'_> for NoValue {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the end of the bytes")
    }
}

/// A [`Codec`] that uses serde with JSON, which programs in other languages can read.
///
/// Types evolve and nest as with [`MessagePack`]. JSON cannot represent an infinite float or NaN,
/// nor a map whose keys are neither strings nor numbers, so publishing those fails. It also fails
/// for a map with numeric keys under `#[serde(tag)]` or `flatten`, which serde cannot decode, and
/// for a value that would be [read back as another one](MessagePack#values-that-are-refused), such as
/// a `Some` of the `RawValue` `null`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn name(&self) -> &str {
        "json"
    }

    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        serde_json::to_writer(buffer, &Checked(value, Limits::FINITE_FLOATS))?;
        Ok(observation::trace(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        let mut deserializer = serde_json::Deserializer::from_slice(bytes);
        let value = deserialize(&mut deserializer)?;

        deserializer.end()?;
        Ok(value)
    }
}

/// A [`Codec`] that uses serde with the compact binary format of the `postcard` crate.
///
/// The format has no field names or type tags. Stored records therefore stay readable only while
/// the payload type keeps its fields, their types and their order; adding variants at the end of an
/// enum is safe. After any other change, old records **can decode to wrong values**. Values can be
/// nested as with [`MessagePack`].
///
/// Publishing a value [fails](Codec::verify) if it uses `#[serde(untagged)]`, `tag` or `flatten`, if
/// `skip_serializing_if` omits one of its fields, or if it has a variant that follows one with `skip`.
/// To find such a variant, the publish decodes and encodes a value with an enum a second time.
///
/// Do not use `skip_serializing` or `skip_deserializing` on a field or a variant without the other. No
/// check can see them all, and if the bytes that are left happen to fit, the record **decodes to a wrong value**.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl<T: Serialize + DeserializeOwned> Codec<T> for Postcard {
    fn name(&self) -> &str {
        "postcard"
    }

    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        match postcard::to_extend(&Checked(value, Limits::POSITIONAL), buffer) {
            Ok(()) => Ok(()),
            Err(SerializerError::SeqLengthUnknown) => Err(UNKNOWN_LENGTH.into()),
            Err(SerializerError::Custom(ref custom)) if let Some(message) = custom.message() => {
                Err(message.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        let mut deserializer = postcard::Deserializer::from_bytes(bytes);
        let value = deserialize(&mut deserializer).map_err(describe_postcard_error)?;

        if !deserializer.finalize()?.is_empty() {
            return Err(BYTES_LEFT.into());
        }
        Ok(value)
    }
}

/// Returns the cause in words. postcard itself displays only the name of a variant, such as `Pop`.
#[cold]
pub(crate) fn describe_postcard_error(
    error: DeserializerError<UnexpectedEnd, Infallible>,
) -> String {
    let cause = match &error {
        DeserializerError::Decode(error) => match error {
            DecodeError::Pop(UnexpectedEnd) => "the bytes end before the value does",
            DecodeError::BadVarint => "an integer is too large for its type",
            DecodeError::BadBool => "a `bool` is neither 0 nor 1",
            DecodeError::BadOption => "an `Option` is neither `None` nor `Some`",
            DecodeError::BadUtf8 => "a string is not valid utf-8",
            DecodeError::BadChar => "a `char` is not one character",
            _ => return error.to_string(),
        },
        DeserializerError::UnsupportedDeserAny
        | DeserializerError::UnsupportedDeserIdent
        | DeserializerError::UnsupportedDeserIgnoredAny => {
            "the type needs names or type tags, which postcard does not store"
        }
        DeserializerError::Custom(custom) if let Some(message) = custom.message() => message,
        _ => return error.to_string(),
    };

    cause.to_owned()
}

/// A [`Codec`] that stores byte strings as they are, such as `Vec<u8>`, `Box<[u8]>` and `Bytes`.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawBytes;

impl<T: AsRef<[u8]> + From<Vec<u8>>> Codec<T> for RawBytes {
    fn name(&self) -> &str {
        "raw"
    }

    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.extend_from_slice(value.as_ref());
        Ok(())
    }

    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        // Decoding cannot fail, and would only copy the bytes.
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(bytes.to_vec().into())
    }
}

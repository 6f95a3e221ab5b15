//! Conversion between payloads and bytes.
//!
//! serde recurses for each level of a value, and the limits of its formats do not cover every kind
//! of level. The serde codecs therefore wrap the format's serializer and deserializer in ones that
//! count the levels themselves.

mod deserializer;
mod erased;
mod formats;
mod interface;
mod serializer;

pub(crate) use erased::erase;
pub use formats::{Json, MessagePack, Postcard, RawBytes};
pub use interface::{Codec, CodecError};

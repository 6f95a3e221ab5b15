//! Conversion between payloads and bytes.
//!
//! serde recurses into each nested value, so deep nesting can overflow the stack. The formats have
//! depth limits, but those do not count every kind of nesting. The serde codecs therefore wrap the
//! format's serializer and deserializer, and count the levels themselves.
//!
//! The wrappers also notice the values that could decode as other ones (`buffering` and
//! `nested_nulls`). A publish compares only those with their decoded copy (`outline`).

mod buffering;
mod deserializer;
mod erased;
mod formats;
mod interface;
mod nested_nulls;
mod outline;
mod serializer;

pub(crate) use erased::erase;
#[cfg(feature = "durable")]
pub(crate) use formats::describe_postcard_error;
pub use formats::{Json, MessagePack, Postcard, RawBytes};
pub use interface::{Codec, CodecError};

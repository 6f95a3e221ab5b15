//! How durable and remote topics convert their payloads to bytes.
//!
//! [`TopicConfig::durable`](crate::TopicConfig::durable) uses [`MessagePack`], and
//! [`TopicConfig::durable_with`](crate::TopicConfig::durable_with) accepts any [`Codec`]. This module
//! needs the `durable` or the `jetstream` feature.

// serde recurses into each nested value, so deep nesting can overflow the stack. The formats have
// depth limits, but those do not count every kind of nesting. The serde codecs therefore wrap the
// format's serializer and deserializer, and count the levels themselves.
//
// The wrappers also notice the values that could decode as other ones (`signs`). A publish compares
// only those with their decoded copy, where necessary field by field (`outline`). `observation` takes
// both results from the codec to the publish.

mod deserializer;
mod erased;
mod formats;
mod interface;
mod observation;
mod outline;
mod serializer;
mod signs;

pub(crate) use erased::erase;
#[cfg(feature = "durable")]
pub(crate) use formats::describe_postcard_error;
pub use formats::{Json, MessagePack, Postcard, RawBytes};
pub use interface::{Codec, CodecError};

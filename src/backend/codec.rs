//! Conversion between payloads and bytes.

use std::any::Any;
use std::error::Error;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::any_codec::AnyCodec;
use crate::ring::{CopiedRecords, Reader};
use crate::sync::unwind;
use crate::time::Timestamp;

/// The error type of a [`Codec`].
pub type CodecError = Box<dyn Error + Send + Sync>;

/// Converts the payloads of a topic to bytes and back.
///
/// A durable topic encodes on the storage thread, so a slow `encode` delays every durable topic. A
/// remote topic encodes records in the publish call, and converts dead letters on the thread of its
/// connection, where a slow call delays the heartbeats. Records are decoded on the thread of the
/// member that reads them. A panic counts as an error.
///
/// `encode` cannot wait for the storage, so if it publishes to a durable topic that is full, the
/// publish fails at once.
///
/// # Examples
///
/// ```
/// # #[cfg(not(feature = "durable"))] use ringlog::jetstream::{Codec, CodecError};
/// # #[cfg(feature = "durable")]
/// use ringlog::durable::{Codec, CodecError};
///
/// struct Json;
///
/// impl Codec<Vec<u32>> for Json {
///     fn encode(&self, value: &Vec<u32>, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
///         Ok(serde_json::to_writer(buffer, value)?)
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<Vec<u32>, CodecError> {
///         Ok(serde_json::from_slice(bytes)?)
///     }
/// }
///
/// let config = ringlog::TopicConfig::new().durable_with(Json);
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Writes `value` to `buffer`, which is empty.
    ///
    /// # Errors
    ///
    /// An error is a [failure of the storage](crate::durable#failures), so a codec should be able
    /// to encode every value that the program publishes. On a remote topic, it fails only that
    /// publish.
    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Rebuilds a value from the bytes that `encode` wrote, possibly in an earlier version of the
    /// program.
    ///
    /// # Errors
    ///
    /// An error [stops the group](crate::durable#failures) at that record.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;
}

/// The default [`Codec`]: serde with the compact binary format of the `postcard` crate.
///
/// The format has no field names or type tags. Stored records therefore stay readable only while
/// the payload type keeps its fields, their types and their order; adding variants at the end of an
/// enum is safe. Adding a field is not, even an `Option` or one with a default. Types that need a
/// self-describing format, such as those with `#[serde(flatten)]`, `untagged`, `tag` or
/// `skip_serializing_if`, need another codec. A build with debug assertions decodes each value
/// again, so that such a type fails when it is stored instead of after a restart.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl<T: Serialize + DeserializeOwned> Codec<T> for Postcard {
    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        *buffer = postcard::to_extend(value, std::mem::take(buffer))?;

        if cfg!(debug_assertions) {
            let advice =
                "the type needs a self-describing codec, because postcard cannot decode it";
            Codec::<T>::decode(self, buffer).map_err(|error| format!("{advice}: {error}"))?;
        }
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left after the value", rest.len()).into()),
        }
    }
}

/// A [`Codec`] that stores byte strings as they are, such as `Vec<u8>`, `Box<[u8]>` and `Bytes`.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawBytes;

impl<T: AsRef<[u8]> + From<Vec<u8>>> Codec<T> for RawBytes {
    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.extend_from_slice(value.as_ref());
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(bytes.to_vec().into())
    }
}

pub(crate) fn erase<T: Send + Sync + 'static>(codec: impl Codec<T>) -> Arc<dyn AnyCodec> {
    Arc::new(Erased(codec, PhantomData))
}

struct Erased<C, T>(C, PhantomData<fn(T)>);

/// Runs user code, and converts its error or panic to a message.
fn call<R>(codec: impl FnOnce() -> Result<R, CodecError>) -> Result<R, String> {
    let result = unwind::contain_with_message(|| codec().map_err(|error| error.to_string()));
    result.unwrap_or_else(|message| Err(format!("the codec panicked: {message}")))
}

impl<T: Send + Sync + 'static, C: Codec<T>> AnyCodec for Erased<C, T> {
    fn payload_size(&self) -> usize {
        size_of::<T>()
    }

    fn encode(&self, value: &dyn Any, buffer: &mut Vec<u8>) -> Result<(), String> {
        let value = value
            .downcast_ref()
            .expect("the value has the topic's payload type");

        buffer.clear();
        call(|| self.0.encode(value, buffer))
    }

    fn encode_record(
        &self,
        reader: &Reader,
        offset: u64,
        buffer: &mut Vec<u8>,
    ) -> Result<(), String> {
        let (value, ..) = reader
            .records::<T>()
            .and_then(|records| records.get(offset))
            .expect("the record is borrowed");

        self.encode(value, buffer)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Arc<dyn Any + Send + Sync>, String> {
        // The value moves to the heap at once, so that a large one is not copied on the stack.
        call(|| Ok(Arc::new(self.0.decode(bytes)?) as Arc<dyn Any + Send + Sync>))
    }

    fn decode_records(
        &self,
        first_offset: u64,
        records: &[(Timestamp, &[u8])],
    ) -> Result<CopiedRecords, String> {
        let offsets = first_offset..first_offset + records.len() as u64;
        let Some(mut copies) = CopiedRecords::empty::<T>(offsets.clone(), true) else {
            return Err("there is not enough memory for the decoded records".into());
        };

        for (offset, &(timestamp, bytes)) in offsets.zip(records) {
            let decoded = call(|| {
                copies.insert(offset, self.0.decode(bytes)?, Some(timestamp));
                Ok(())
            });
            match decoded {
                Ok(()) => {}
                Err(message) if offset == first_offset => return Err(message),
                // The error is reported when a read starts at this record.
                Err(_) => break,
            }
        }
        Ok(copies)
    }
}

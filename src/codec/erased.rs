//! Hiding the payload type of a codec, and containing its panics.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use super::interface::{Codec, CodecError};
use super::observation::{outline_of, signs_of};
use super::signs::Signs;
use crate::backend::AnyCodec;
use crate::log::Pending;
use crate::ring::{CopiedRecords, Reader, Ring};
use crate::sync::unwind;
use crate::time::Timestamp;

pub(crate) fn erase<T: Send + Sync + 'static>(codec: impl Codec<T>) -> Arc<dyn AnyCodec> {
    Arc::new(Erased {
        name: codec.name().to_owned(),
        codec,
        payload: PhantomData,
    })
}

struct Erased<C, T> {
    codec: C,
    name: String,
    payload: PhantomData<fn(T)>,
}

/// A decoded value, and the ring that it is for.
struct Decoded<T> {
    /// After a successful push, this has the value that the new one has displaced, if any.
    value: Option<T>,
    ring: Arc<Ring>,
}

impl<T: 'static> Pending for Decoded<T> {
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        self.ring.push(&mut self.value, 1, timestamp)
    }
}

/// Runs user code, and converts its error or panic to a message.
fn call<R>(codec: impl FnOnce() -> Result<R, CodecError>) -> Result<R, String> {
    let result = unwind::contain_with_message(|| codec().map_err(|error| error.to_string()));
    result.unwrap_or_else(|message| Err(format!("the codec panicked: {message}")))
}

/// Fails if the decoded `copy` of `value` has other types or fields.
fn compare_outlines(codec: &dyn AnyCodec, value: &dyn Any, copy: &dyn Any) -> Result<(), String> {
    let outline = |value| outline_of(|| codec.encode(value, &mut Vec::new()));

    outline(value)?.compare(&outline(copy)?)
}

impl<T: Send + Sync + 'static, C: Codec<T>> AnyCodec for Erased<C, T> {
    fn name(&self) -> &str {
        &self.name
    }

    #[cfg(feature = "jetstream")]
    fn payload_type(&self) -> &'static str {
        std::any::type_name::<T>()
    }

    fn payload_size(&self) -> usize {
        size_of::<T>()
    }

    fn encode(&self, value: &dyn Any, buffer: &mut Vec<u8>) -> Result<(), String> {
        let value = value
            .downcast_ref()
            .expect("the value has the topic's payload type");

        buffer.clear();
        call(|| self.codec.encode(value, buffer))
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), String> {
        call(|| self.codec.verify(bytes))
    }

    fn encode_new(&self, value: &dyn Any, buffer: &mut Vec<u8>) -> Result<(), String> {
        let written = signs_of(|| self.encode(value, buffer))?;
        let read = signs_of(|| self.verify(buffer))?;

        if written == Signs::NONE && !read.may_be_buffered {
            return Ok(());
        }

        // The destructor of the copy is user code too.
        call(|| {
            let copy = self.decode(buffer)?;
            let rewritten =
                signs_of(|| self.encode(&*copy, &mut Vec::with_capacity(buffer.len())))?;

            // A copy also omits fewer fields if it lacks a part that is not meant to be read.
            let omits_fewer = rewritten.omitted_fields < written.omitted_fields;
            if omits_fewer || written.may_be_buffered || read.may_be_buffered {
                compare_outlines(self, value, &*copy)?;
            }
            Ok(written.compare(rewritten)?)
        })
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
            .ok_or("the record is not borrowed")?;

        self.encode(value, buffer)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Arc<dyn Any + Send + Sync>, String> {
        // The value moves to the heap at once, so that a large one is not copied on the stack.
        call(|| Ok(Arc::new(self.codec.decode(bytes)?) as Arc<dyn Any + Send + Sync>))
    }

    fn decode_into(&self, bytes: &[u8], target: &mut dyn Any) -> Result<(), String> {
        let target: &mut Option<T> = target
            .downcast_mut()
            .expect("the target has the topic's payload type");

        call(|| {
            *target = Some(self.codec.decode(bytes)?);
            Ok(())
        })
    }

    fn decode_for_ring(&self, bytes: &[u8], ring: &Arc<Ring>) -> Result<Box<dyn Pending>, String> {
        call(|| {
            let decoded = Decoded {
                value: Some(self.codec.decode(bytes)?),
                ring: ring.clone(),
            };
            Ok(Box::new(decoded) as Box<dyn Pending>)
        })
    }

    fn decode_records(
        &self,
        first_offset: u64,
        records: &[(Timestamp, &[u8])],
    ) -> Result<Option<CopiedRecords>, String> {
        let offsets = first_offset..first_offset + records.len() as u64;
        let Some(mut copies) = CopiedRecords::empty::<T>(offsets.clone(), true) else {
            return Ok(None);
        };

        for (offset, &(timestamp, bytes)) in offsets.zip(records) {
            let decoded = call(|| {
                copies.insert(offset, self.codec.decode(bytes)?, Some(timestamp));
                Ok(())
            });
            match decoded {
                Ok(()) => {}
                Err(message) if offset == first_offset => return Err(message),
                // The error is reported when a read starts at this record.
                Err(_) => break,
            }
        }
        Ok(Some(copies))
    }
}

//! The form in which backends use a topic's codec.

use std::any::Any;
use std::sync::Arc;

use crate::log::Pending;
use crate::ring::{CopiedRecords, Reader, Ring};
use crate::time::Timestamp;

/// A codec whose payload type is known only at run time. Its methods do not panic, and its errors
/// are messages.
pub(crate) trait AnyCodec: Send + Sync {
    fn name(&self) -> &str;

    /// Returns the name of the payload type.
    #[cfg(feature = "jetstream")]
    fn payload_type(&self) -> &'static str;

    /// Returns the size of a decoded value, without the memory that it owns.
    fn payload_size(&self) -> usize;

    /// Replaces the contents of `buffer` with a value of the payload type.
    fn encode(&self, value: &dyn Any, buffer: &mut Vec<u8>) -> Result<(), String>;

    /// Fails if the codec does not accept the bytes that it has written for a new value.
    fn verify(&self, bytes: &[u8]) -> Result<(), String>;

    /// Encodes a value that is being published. Fails unless it could be read back.
    fn encode_new(&self, value: &dyn Any, buffer: &mut Vec<u8>) -> Result<(), String>;

    /// Encodes the record that `reader` has borrowed at `offset`.
    fn encode_record(
        &self,
        reader: &Reader,
        offset: u64,
        buffer: &mut Vec<u8>,
    ) -> Result<(), String>;

    fn decode(&self, bytes: &[u8]) -> Result<Arc<dyn Any + Send + Sync>, String>;

    /// Decodes a value into `target`, which is an empty `Option` of the payload type.
    fn decode_into(&self, bytes: &[u8], target: &mut dyn Any) -> Result<(), String>;

    /// Decodes a value that is about to be pushed into `ring`.
    fn decode_for_ring(&self, bytes: &[u8], ring: &Arc<Ring>) -> Result<Box<dyn Pending>, String>;

    /// Decodes records up to the first one that fails. That is an error only for the first record.
    /// Returns `None` if there is not enough memory.
    fn decode_records(
        &self,
        first_offset: u64,
        records: &[(Timestamp, &[u8])],
    ) -> Result<Option<CopiedRecords>, String>;
}

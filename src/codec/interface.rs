//! The trait that a user implements for another format.

use std::error::Error;

/// The error type of a [`Codec`].
pub type CodecError = Box<dyn Error + Send + Sync>;

/// Converts the payloads of a topic to bytes and back.
///
/// Each value is encoded and [verified](Self::verify) in its publish call, and those bytes are
/// stored. A value which cannot be stored or read back therefore fails only that call. Records are
/// decoded on the thread of the member that reads them, or on a thread of the broker for an async
/// member. A panic counts as an error.
///
/// The storage thread converts dead letters and decodes the delayed records that are due, and a slow
/// call there delays every durable topic. A remote topic converts dead letters on the thread of its
/// connection, where a slow call delays the heartbeats. On those threads, a publish that would have to
/// wait for that storage fails at once.
///
/// # Examples
///
/// ```
/// use ringlog::codec::{Codec, CodecError};
///
/// struct BigEndian;
///
/// impl Codec<u32> for BigEndian {
///     fn name(&self) -> &str {
///         "big-endian"
///     }
///
///     fn encode(&self, value: &u32, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
///         buffer.extend(value.to_be_bytes());
///         Ok(())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<u32, CodecError> {
///         Ok(u32::from_be_bytes(bytes.try_into()?))
///     }
/// }
///
/// let config = ringlog::TopicConfig::new().durable_with(BigEndian);
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Returns the name of the format. It is stored with the topic, and a later declaration whose
    /// codec has another name fails.
    fn name(&self) -> &str;

    /// Writes `value` to `buffer`, which is empty.
    ///
    /// # Errors
    ///
    /// An error fails the publish, which returns the value.
    fn encode(&self, value: &T, buffer: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Checks the bytes that `encode` has written for a new value. It is called once, in the
    /// publish call.
    ///
    /// The default implementation decodes the bytes and drops the result, because a format can
    /// often write values that it cannot read back. Override it if you have a cheaper way to know
    /// that `decode` accepts them.
    ///
    /// This method does not see the value, so it cannot notice that the bytes decode as another one.
    /// For [`MessagePack`](super::MessagePack#values-that-are-refused) and the other serde codecs, and
    /// for a codec that calls them, the publish checks that separately, with another decoded copy.
    ///
    /// # Errors
    ///
    /// An error fails the publish, which returns the value.
    fn verify(&self, bytes: &[u8]) -> Result<(), CodecError> {
        let Err(error) = self.decode(bytes) else {
            return Ok(());
        };

        let problem = format!("the codec `{}` cannot decode it again", self.name());
        let advice = "change the type, or choose another codec with `TopicConfig::durable_with`";
        Err(format!("{problem} ({error}); {advice}").into())
    }

    /// Rebuilds a value from the bytes that `encode` wrote, possibly in an earlier version of the
    /// program.
    ///
    /// # Errors
    ///
    /// An error stops the group at that record, unless the group
    /// [dead-letters such records](crate::GroupConfig::dead_letter_undecodable).
    ///
    /// An [unconfirmed](crate::PublishErrorKind::Unconfirmed) publish to a durable topic also calls
    /// this, to rebuild the value that it returns. That publish panics if `decode` refuses the bytes
    /// that `verify` has just accepted.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;
}

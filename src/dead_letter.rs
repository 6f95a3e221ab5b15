//! A record that a group has given up on.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::Arc;

use crate::error::StorageError;
use crate::error::causes::WithCauses;
use crate::position::Position;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

/// A record that was rejected, used all of its attempts or was overwritten before its retry, with the
/// last error.
///
/// It displays as `topic/partition@offset failed in group after 3 attempts: Kind: message`,
/// followed by the error's causes. Cloning a dead letter does not clone its payload.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::<i64>::new())?;
/// let billing = orders.group("billing", GroupConfig::earliest())?;
/// billing.subscribe("worker", |_| Err(Failure::reject("negative amount")))?;
/// orders.publish(-5)?;
/// let result = broker.close_timeout(std::time::Duration::from_secs(60));
/// assert!(result.is_err());
///
/// let dead_letter = &billing.dead_letters(None, 10)?[0];
/// assert_eq!(dead_letter.payload(), Some(&-5));
/// assert_eq!(dead_letter.error().to_string(), "negative amount");
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct DeadLetter<T: ?Sized> {
    pub(crate) id: Option<DeadLetterId>,
    pub(crate) payload: Option<ContainedArc<T>>,
    pub(crate) details: Details,
}

/// Identifies a dead letter within its group. A later dead letter has a higher id.
///
/// On a durable or remote topic, an id stays the same across restarts and is not used again. It
/// displays as decimal digits and can be parsed from them. It is serialized as that string, because
/// many JSON parsers would round the number.
///
/// # Examples
///
/// ```
/// let id: ringlog::DeadLetterId = "42".parse()?;
/// assert_eq!(format!("/dead-letters/{id}"), "/dead-letters/42");
/// # Ok::<(), std::num::ParseIntError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeadLetterId(pub(crate) u64);

impl DeadLetterId {
    /// Returns the number at which a page starts that continues `after` an id.
    pub(crate) fn page_start(after: Option<Self>) -> u64 {
        after.map_or(0, |id| id.0.saturating_add(1))
    }
}

impl fmt::Display for DeadLetterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for DeadLetterId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for DeadLetterId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for DeadLetterId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;

        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A dead letter whose payload type is known only at run time.
pub(crate) type AnyDeadLetter = DeadLetter<dyn Any + Send + Sync>;

/// The part of a dead letter that does not depend on the payload type.
#[derive(Clone)]
pub(crate) struct Details {
    pub(crate) topic: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) position: Position,
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) attempts: u32,
    pub(crate) kind: &'static str,
    pub(crate) error: ContainedArc<dyn Error + Send + Sync>,
    pub(crate) failed_at: Timestamp,
    /// The payload as it was stored. Encoding the decoded payload again could lose fields.
    pub(crate) bytes: Option<Arc<[u8]>>,
    /// The dead letter whose redrive has failed. It is not stored.
    pub(crate) replaces: Option<DeadLetterId>,
    /// Whether the group's hook has been called with it, and has returned. It is not stored.
    pub(crate) is_handled: bool,
}

/// A stored record that the topic's codec cannot decode. It is also the error of its dead letter.
#[derive(Clone)]
pub(crate) struct Undecodable {
    pub(crate) error: StorageError,
    /// `None` if the record was stored without its payload.
    pub(crate) bytes: Option<Vec<u8>>,
    pub(crate) timestamp: Timestamp,
}

impl fmt::Debug for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.error)
    }
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.error)
    }
}

impl Error for Undecodable {}

/// The error of a dead letter that has been read from storage.
pub(crate) struct RestoredError {
    pub(crate) message: String,
    /// Why the codec cannot decode those bytes.
    pub(crate) decode_error: Option<String>,
}

impl fmt::Debug for RestoredError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoredError")
            .field("message", &self.message)
            .field("decode_error", &self.decode_error)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for RestoredError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;

        let Some(reason) = &self.decode_error else {
            return Ok(());
        };
        write!(f, " (the payload cannot be decoded: {reason})")
    }
}

impl Error for RestoredError {}

impl<T: ?Sized> DeadLetter<T> {
    /// Returns the id that selects this dead letter in its group. It is `None` only in the
    /// [hook](crate::GroupConfig::on_dead_letter), which runs before the dead letter is stored.
    pub fn id(&self) -> Option<DeadLetterId> {
        self.id
    }

    /// Returns the copy of the record's value that this dead letter keeps.
    ///
    /// This is `None` if the group was configured to omit it, if copying it panicked, if the
    /// topic had already dropped the record by its age or overflow rule, or if its
    /// [bytes](Self::bytes) cannot be decoded.
    pub fn payload(&self) -> Option<&T> {
        self.payload.as_deref()
    }

    /// Returns the encoded payload, if the record could not be decoded or copied, or the dead letter
    /// has been read from storage. For a [`Message`](crate::message::Message) on a remote topic, it
    /// starts with the NATS headers, which end at an empty line.
    pub fn bytes(&self) -> Option<&[u8]> {
        self.details.bytes.as_deref()
    }

    /// Returns the name of the record's topic.
    pub fn topic(&self) -> &str {
        &self.details.topic
    }

    /// Returns the name of the group in which the record failed.
    pub fn group(&self) -> &str {
        &self.details.group
    }

    /// Returns the record's partition and offset.
    pub fn position(&self) -> Position {
        self.details.position
    }

    /// Returns the number of deliveries that failed. It is 0 only if
    /// [`dead_letter_now`](crate::Group::dead_letter_now) has taken a record that had not failed.
    pub fn attempts(&self) -> u32 {
        self.details.attempts
    }

    /// Returns the error of the last attempt. It can be downcast to its original type, unless that
    /// is a wrapper such as `anyhow::Error`; then follow [`Error::source`]. A dead letter that has
    /// been read from storage has only the messages of the error and its causes.
    pub fn error(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.details.error
    }

    /// Returns the short type name of the error, or `Error` for a string or a boxed error. Failures
    /// that the broker detects have the kinds `Panic`, `LeaseExpired`, `Undecodable` and
    /// `Unsettled`, the last for a dropped batch or receipt. The kind is `Requested` after
    /// [`dead_letter_now`](crate::Group::dead_letter_now), and `Lost` if the topic has overwritten the
    /// record before its retry. The error then has the message of the last failure.
    pub fn kind(&self) -> &'static str {
        self.details.kind
    }

    /// Returns the time of the last failure on the broker's clock.
    pub fn failed_at(&self) -> Timestamp {
        self.details.failed_at
    }
}

impl AnyDeadLetter {
    pub(crate) fn downcast<T: Send + Sync + 'static>(self) -> DeadLetter<T> {
        let payload = self.payload.map(|payload| {
            let typed = payload.into_arc().downcast::<T>();
            ContainedArc::new(typed.expect("the group has this payload type"))
        });

        DeadLetter {
            id: self.id,
            payload,
            details: self.details,
        }
    }
}

impl<T: ?Sized> Clone for DeadLetter<T> {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            payload: self.payload.clone(),
            details: self.details.clone(),
        }
    }
}

impl<T: fmt::Debug + ?Sized> fmt::Debug for DeadLetter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetter")
            .field("id", &self.id)
            .field("topic", &self.topic())
            .field("group", &self.group())
            .field("position", &self.position())
            .field("attempts", &self.attempts())
            .field("error", &self.error())
            .field("payload", &self.payload())
            .finish_non_exhaustive()
    }
}

impl<T: ?Sized> fmt::Display for DeadLetter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Details {
            topic,
            group,
            position,
            attempts,
            kind,
            error,
            ..
        } = &self.details;

        let plural = if *attempts == 1 { "" } else { "s" };
        write!(
            f,
            "{topic}/{position} failed in {group} after {attempts} attempt{plural}: "
        )?;
        write!(f, "{kind}: {}", WithCauses(&**error))
    }
}

//! An optional envelope that adds an id, a key, headers and a timestamp to a payload.
//!
//! A topic can carry any type. Use [`Message`] if your records need this metadata and you do not
//! want to define a type for it.

#[cfg(feature = "serde")]
pub(crate) mod envelope;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::sync::Mutex;
use crate::time::Timestamp;

/// A payload with an id, an optional key, headers and a creation time.
///
/// [`Topic::message`](crate::Topic::message) creates a message, using the broker's clock and its
/// [`IdGenerator`]. A published message is immutable. `Display` prints only the payload. On a
/// remote topic, the headers are NATS headers, whose rules `RemoteTopic::message` lists.
///
/// # Examples
///
/// ```
/// use ringlog::message::Message;
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::<Message<&str>>::new())?;
///
/// let message = orders.message("created").with_key("alice").with_header("region", "eu");
/// assert_eq!(message.topic(), "orders");
/// assert_eq!(message.key(), Some("alice"));
/// assert_eq!(message.header("region"), Some("eu"));
/// orders.publish(message)?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message<P> {
    id: String,
    topic: Arc<str>,
    payload: P,
    key: Option<String>,
    headers: BTreeMap<String, String>,
    created: Timestamp,
}

impl<P> Message<P> {
    pub(crate) fn new(id: String, topic: Arc<str>, payload: P, created: Timestamp) -> Self {
        Self {
            id,
            topic,
            payload,
            key: None,
            headers: BTreeMap::new(),
            created,
        }
    }

    /// Sets the key, replacing any previous key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets a header, replacing any previous header with the same name.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Returns the id that the broker's [`IdGenerator`] assigned. By default it is unique across
    /// brokers, processes and restarts.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the name of the topic that created the message.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the payload.
    pub fn payload(&self) -> &P {
        &self.payload
    }

    /// Returns the key, if the message has one.
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Returns all headers, ordered by name.
    pub fn headers(&self) -> &BTreeMap<String, String> {
        &self.headers
    }

    /// Returns the value of the header `name`, if the message has one. Names are case-sensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Returns the time on the broker's clock at which the message was created.
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// Consumes the message and returns its payload.
    pub fn into_payload(self) -> P {
        self.payload
    }

    /// Returns the key by reference, for key extractors that borrow from the record.
    pub(crate) fn key_field(&self) -> &Option<String> {
        &self.key
    }
}

impl<P: fmt::Display> fmt::Display for Message<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.payload.fmt(f)
    }
}

/// A source of ids; see [`BrokerConfig::ids`](crate::config::BrokerConfig::ids).
pub trait IdGenerator: Send + Sync + 'static {
    /// Returns an id that this generator has not returned before.
    ///
    /// `prefix` indicates what the id is for, such as `m` for a message. An implementation may
    /// ignore it.
    fn next_id(&self, prefix: &str) -> String;
}

/// An [`IdGenerator`] that appends a counter to the prefix. Each prefix counts from 1.
///
/// The ids repeat in every run of a program, so do not store them to detect duplicates.
///
/// # Examples
///
/// ```
/// use ringlog::message::{IdGenerator, SequentialIds};
///
/// let ids = SequentialIds::new();
/// assert_eq!(["m", "m", "s"].map(|prefix| ids.next_id(prefix)), ["m1", "m2", "s1"]);
/// ```
#[derive(Debug, Default)]
pub struct SequentialIds {
    counters: Mutex<BTreeMap<String, u64>>,
}

impl SequentialIds {
    /// Creates a generator that has not returned any id.
    pub fn new() -> Self {
        Self::default()
    }

    fn next_number(&self, prefix: &str) -> u64 {
        let mut counters = self.counters.lock();

        // The `entry` API would allocate a key on every call.
        if let Some(counter) = counters.get_mut(prefix) {
            *counter += 1;
            return *counter;
        }

        counters.insert(prefix.to_owned(), 1);
        1
    }
}

impl IdGenerator for SequentialIds {
    fn next_id(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.next_number(prefix))
    }
}

/// The prefix with which a broker asks for the id of a message.
pub(crate) const MESSAGE_PREFIX: &str = "m";

/// The default generator. Only message ids get a random prefix, because only they leave the broker.
pub(crate) struct DefaultIds {
    random: u128,
    counters: SequentialIds,
}

impl DefaultIds {
    pub(crate) fn new(random: [u64; 2]) -> Self {
        let random = (u128::from(random[0]) << 64) | u128::from(random[1]);
        Self {
            random,
            counters: SequentialIds::new(),
        }
    }
}

impl IdGenerator for DefaultIds {
    fn next_id(&self, prefix: &str) -> String {
        if prefix == MESSAGE_PREFIX {
            format!("{:032x}-{}", self.random, self.counters.next_number(prefix))
        } else {
            self.counters.next_id(prefix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Message<u32> {
        Message::new("m1".into(), "orders".into(), 7, Timestamp::from_nanos(5))
    }

    #[test]
    fn new_message_has_no_key_or_headers() {
        let message = message();
        assert_eq!(
            (message.id(), message.topic(), message.created().as_nanos()),
            ("m1", "orders", 5)
        );
        assert_eq!((message.key(), message.headers().len()), (None, 0));
        assert_eq!(format!("{message:>3}"), "  7");
        assert_eq!(message.into_payload(), 7);
    }

    // A message owns its headers.
    #[test]
    fn builders_replace_values_without_affecting_clones() {
        let first = message().with_key("alice").with_header("region", "eu");
        let second = first.clone().with_key("bob").with_header("region", "us");
        assert_eq!(
            (first.key(), first.header("region"), first.header("other")),
            (Some("alice"), Some("eu"), None)
        );
        assert_eq!(
            (second.key_field().as_deref(), second.header("region")),
            (Some("bob"), Some("us"))
        );
    }

    #[test]
    fn sequential_ids_count_per_prefix() {
        let ids = SequentialIds::new();
        assert_eq!(
            ["m", "m", "s", "m"].map(|prefix| ids.next_id(prefix)),
            ["m1", "m2", "s1", "m3"]
        );
    }
}

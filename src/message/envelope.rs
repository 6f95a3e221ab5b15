//! Serializing a [`Message`], either whole or apart from its *envelope*: all fields but the payload.
//!
//! A remote topic sends the envelope as NATS headers, and only the payload goes through its codec.
//! That topic is generic and the codec can be any serde format, so neither can name the message's
//! fields. Instead, the topic calls the codec inside [`detach`] or [`attach`], which exchange the
//! envelope with the message's serde methods through a thread-local variable.
//!
//! Only the outermost value of the topic's type takes part. A message inside a payload stays whole.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Message;
use crate::time::Timestamp;

pub(crate) type Envelope = Message<()>;

#[cfg(feature = "admin")]
impl Envelope {
    pub(crate) fn with_payload<P>(&self, payload: P) -> Message<P> {
        Message {
            id: self.id.clone(),
            topic: self.topic.clone(),
            payload,
            key: self.key.clone(),
            headers: self.headers.clone(),
            created: self.created,
        }
    }
}

/// The form of a whole message. The fields and their order are part of the file format.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Message", rename = "Message")]
struct Whole<P> {
    id: String,
    topic: Arc<str>,
    payload: P,
    key: Option<String>,
    headers: BTreeMap<String, String>,
    created: Timestamp,
}

/// The envelope of the message that a codec is converting on this thread.
struct Exchange {
    /// The name of the message's type. A `TypeId` would restrict payloads to `'static`.
    message_type: &'static str,
    envelope: Option<Envelope>,
}

thread_local! {
    static EXCHANGE: RefCell<Option<Exchange>> = const { RefCell::new(None) };
}

/// Returns `true` if this is the name of a `Message` type.
#[cfg(feature = "jetstream")]
pub(crate) fn is_message(name: &str) -> bool {
    name.split('<').next() == type_name::<Envelope>().split('<').next()
}

/// Runs `encode`, in which a message of type `M` serializes as its payload. Returns its envelope
/// too, unless no such message was serialized.
#[cfg(feature = "jetstream")]
pub(crate) fn detach<M, R>(encode: impl FnOnce() -> R) -> (R, Option<Envelope>) {
    let _scope = Scope::enter(Some(Exchange {
        message_type: type_name::<M>(),
        envelope: None,
    }));

    let result = encode();
    (result, envelope_in_exchange(Option::take))
}

/// Runs `decode`, in which a message of type `M` deserializes from its payload.
#[cfg(feature = "jetstream")]
pub(crate) fn attach<M, R>(envelope: Envelope, decode: impl FnOnce() -> R) -> R {
    let _scope = Scope::enter(Some(Exchange {
        message_type: type_name::<M>(),
        envelope: Some(envelope),
    }));

    decode()
}

fn is_exchanging<M>() -> bool {
    let is_for_type = |exchange: &Exchange| exchange.message_type == type_name::<M>();

    // A destructor can serialize a message after the thread has destroyed the variable.
    let result = EXCHANGE.try_with(|exchange| exchange.borrow().as_ref().is_some_and(is_for_type));
    result.unwrap_or(false)
}

fn envelope_in_exchange<R>(access: impl FnOnce(&mut Option<Envelope>) -> R) -> R {
    EXCHANGE.with_borrow_mut(|exchange| {
        let exchange = exchange.as_mut().expect("an exchange is in progress");
        access(&mut exchange.envelope)
    })
}

/// Replaces the thread's exchange until it is dropped.
struct Scope {
    outer: Option<Exchange>,
}

impl Scope {
    fn enter(exchange: Option<Exchange>) -> Self {
        let outer = EXCHANGE.replace(exchange);
        Self { outer }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        EXCHANGE.set(self.outer.take());
    }
}

impl<P: Serialize> Serialize for Message<P> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !is_exchanging::<Self>() {
            return Whole::serialize(self, serializer);
        }

        let envelope = Envelope {
            id: self.id.clone(),
            topic: self.topic.clone(),
            payload: (),
            key: self.key.clone(),
            headers: self.headers.clone(),
            created: self.created,
        };
        envelope_in_exchange(|slot| *slot = Some(envelope));

        // A message inside the payload stays whole.
        let _scope = Scope::enter(None);
        self.payload.serialize(serializer)
    }
}

impl<'de, P: Deserialize<'de>> Deserialize<'de> for Message<P> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !is_exchanging::<Self>() {
            return Whole::deserialize(deserializer);
        }

        // The envelope stays in the exchange, because a codec may try several formats.
        let Some(envelope) = envelope_in_exchange(|slot| slot.clone()) else {
            return Whole::deserialize(deserializer);
        };

        // A message inside the payload stays whole.
        let _scope = Scope::enter(None);
        Ok(Self {
            id: envelope.id,
            topic: envelope.topic,
            payload: P::deserialize(deserializer)?,
            key: envelope.key,
            headers: envelope.headers,
            created: envelope.created,
        })
    }
}

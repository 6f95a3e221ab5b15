//! Carrying the context of a trace in the headers of a message.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tracing::Span;

use super::subscriber::emit;
use crate::message::Message;
use crate::sync::unwind::ContainedArc;

/// The longest value of a header that is exchanged with a propagator. W3C's baggage has this limit.
const MAX_VALUE_LEN: usize = 8192;

/// The most records of a batch that its span is linked to. OpenTelemetry keeps this many by
/// default.
const MAX_LINKS: usize = 128;

/// Converts between spans and the headers of a [`Message`]; see
/// [`TopicConfig::propagator`](crate::TopicConfig::propagator).
///
/// The methods are called with no lock held. If one panics, the message is still created or
/// delivered. Headers can come from other programs, so treat them as untrusted. Their names are
/// passed in lower case, and a value of more than 8 KiB is omitted.
///
/// # Examples
///
/// This propagator uses the W3C `traceparent` header, with `tracing-opentelemetry` 0.34. ringlog
/// does not depend on that crate, so the example runs in the repository's tests instead of here.
///
/// ```ignore
#[doc = include_str!("../../docs/propagator.rs")]
/// ```
pub trait Propagator: Send + Sync + 'static {
    /// Adds the context of the current span to `headers`, which are those of a new message.
    ///
    /// A header is omitted if its value is empty or longer than 8 KiB, or if a remote topic could
    /// not carry that value, for example because it has a line break.
    fn inject(&self, headers: &mut HashMap<String, String>);

    /// Makes the context in `headers`, if there is one, the parent of `span`. The span has not been
    /// entered yet.
    fn set_parent(&self, span: &Span, headers: &HashMap<String, String>);

    /// Links `span` to the context in `headers`, if there is one. The span has not been entered
    /// yet.
    fn add_link(&self, span: &Span, headers: &HashMap<String, String>);
}

/// The parts of a message that do not depend on the type of its payload.
struct Metadata<'a> {
    id: &'a str,
    headers: &'a BTreeMap<String, String>,
}

/// A topic's propagator, with the means to read that topic's messages without their type.
#[derive(Clone)]
pub(super) struct Propagation {
    propagator: ContainedArc<dyn Propagator>,
    metadata: fn(&dyn Any) -> Metadata<'_>,
}

impl Propagation {
    pub(super) fn new<P: 'static>(propagator: impl Propagator) -> Self {
        Self {
            propagator: ContainedArc::new(Arc::new(propagator)),
            metadata: metadata::<P>,
        }
    }

    /// Adds the context of the current span to a new message.
    pub(super) fn inject<P>(&self, mut message: Message<P>) -> Message<P> {
        let injected = emit(|| {
            let mut headers = HashMap::new();
            self.propagator.inject(&mut headers);
            headers
        });

        for (name, value) in injected.unwrap_or_default() {
            if is_portable(&value) {
                message = message.with_header(name, value);
            }
        }
        message
    }

    /// Makes `span` a child of the span in which `message` was created, and links it to that span.
    pub(super) fn continue_trace(&self, span: &Span, message: &dyn Any) {
        let Metadata { id, headers } = (self.metadata)(message);
        if id.len() <= MAX_VALUE_LEN {
            emit(|| span.record("messaging.message.id", id));
        }

        // OpenTelemetry's conventions ask for the link even if it leads to the parent.
        let headers = normalize(headers);
        emit(|| self.propagator.set_parent(span, &headers));
        emit(|| self.propagator.add_link(span, &headers));
    }

    /// Links `span` to the spans in which the first [`MAX_LINKS`] of `messages` were created.
    pub(super) fn link<'a>(&self, span: &Span, messages: impl Iterator<Item = &'a dyn Any>) {
        for message in messages.take(MAX_LINKS) {
            let headers = normalize((self.metadata)(message).headers);
            emit(|| self.propagator.add_link(span, &headers));
        }
    }
}

fn metadata<P: 'static>(value: &dyn Any) -> Metadata<'_> {
    let message = value.downcast_ref::<Message<P>>();
    let message = message.expect("the value has the topic's payload type");

    Metadata {
        id: message.id(),
        headers: message.headers(),
    }
}

/// Returns the headers as a propagator receives them. Other clients may write `Traceparent`.
fn normalize(headers: &BTreeMap<String, String>) -> HashMap<String, String> {
    headers
        .iter()
        .filter(|(_, value)| value.len() <= MAX_VALUE_LEN)
        .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
        .collect()
}

/// Returns `true` if every kind of topic accepts a header with this value.
///
/// A context repeats text from the request or the message that began the trace. The sender of that
/// text must not be able to make a publish fail.
fn is_portable(value: &str) -> bool {
    let has_valid_len = (1..=MAX_VALUE_LEN).contains(&value.len());
    let is_one_trimmed_line = !value.contains(['\r', '\n']) && value.trim() == value;

    // A remote topic refuses this text, which a server could mistake for the header of that name.
    let mentions_message_id = value.contains("Nats-Msg-Id");

    has_valid_len && is_one_trimmed_line && !mentions_message_id
}

//! The span around a handler call.
//!
//! On a topic with a propagator, the span is part of its publisher's trace. It then has the level
//! `INFO`, because a disabled span would end that trace, and the attributes of OpenTelemetry's
//! conventions for messaging. On other topics it only adds context to the handler's events.

use std::any::Any;

#[cfg(feature = "tracing")]
use tracing::{Level, field::Empty, info_span, trace_span};

use super::origin::Origin;
#[cfg(feature = "tracing")]
use super::propagator::{Propagation, Propagator};
#[cfg(feature = "tracing")]
use super::subscriber::{Contained, emit, is_enabled};
use crate::error::Failure;
use crate::message::Message;

/// The records of one handler call.
pub(crate) struct Call<'a> {
    pub(crate) origin: Origin<'a>,
    pub(crate) member: &'a str,
    pub(crate) count: usize,
    /// The offset of the first record.
    pub(crate) offset: u64,
    /// The attempt of the first record.
    pub(crate) attempt: u32,
}

/// Creates the spans of one topic.
#[derive(Clone, Default)]
pub(crate) struct Tracer {
    #[cfg(feature = "tracing")]
    propagation: Option<Propagation>,
}

impl Tracer {
    /// Returns the tracer of a topic whose payload type is `Message<P>`.
    #[cfg(feature = "tracing")]
    pub(crate) fn with_propagator<P: 'static>(propagator: impl Propagator) -> Self {
        Self {
            propagation: Some(Propagation::new::<P>(propagator)),
        }
    }

    /// Adds the context of the current span to a new message, if the topic has a propagator.
    pub(crate) fn inject<P>(&self, message: Message<P>) -> Message<P> {
        #[cfg(feature = "tracing")]
        if let Some(propagation) = &self.propagation {
            return propagation.inject(message);
        }

        message
    }

    /// Returns `false` if no subscriber wants the spans of this topic.
    #[inline]
    pub(crate) fn may_have_spans(&self) -> bool {
        #[cfg(feature = "tracing")]
        return self.propagation.is_some() | is_enabled(Level::TRACE);
        #[cfg(not(feature = "tracing"))]
        false
    }

    /// Returns the span for one record. Calls `describe` only if a subscriber may want it.
    #[inline]
    pub(crate) fn span_for_record<'a>(
        &self,
        describe: impl FnOnce() -> Call<'a>,
        value: &dyn Any,
    ) -> Span {
        #[cfg(feature = "tracing")]
        if self.may_have_spans() {
            return self.new_span(describe(), |propagation, span| {
                propagation.continue_trace(span, value);
            });
        }

        Span::default()
    }

    /// Returns the span for a batch. Calls `describe` only if a subscriber may want it.
    #[inline]
    pub(crate) fn span_for_batch<'a, I: Iterator<Item = &'a dyn Any>>(
        &self,
        describe: impl FnOnce() -> (Call<'a>, I),
    ) -> Span {
        #[cfg(feature = "tracing")]
        if self.may_have_spans() {
            let (call, values) = describe();
            let count = call.count as i64;

            return self.new_span(call, |propagation, span| {
                emit(|| span.record("messaging.batch.message_count", count));
                propagation.link(span, values);
            });
        }

        Span::default()
    }

    /// Creates the kind of span that the topic uses.
    ///
    /// `connect` relates the span to those of the publishers. That must happen before the span is
    /// entered, because its trace cannot change afterwards.
    #[cfg(feature = "tracing")]
    #[cold]
    fn new_span(&self, call: Call<'_>, connect: impl FnOnce(&Propagation, &tracing::Span)) -> Span {
        let Some(propagation) = &self.propagation else {
            let inner = Contained(emit(|| local_span(call)));
            return Span { inner };
        };

        let inner = Contained(emit(|| messaging_span(call)));
        if let Some(span) = inner.0.as_ref().filter(|span| !span.is_disabled()) {
            connect(propagation, span);
        }
        Span { inner }
    }
}

/// The span of one handler call.
#[derive(Default)]
pub(crate) struct Span {
    #[cfg(feature = "tracing")]
    inner: Contained<tracing::Span>,
}

impl Span {
    /// Runs `f` inside the span.
    // Inlined for the same reason as `AsyncCall::poll`.
    #[inline(always)]
    pub(crate) fn in_scope<R>(&self, f: impl FnOnce() -> R) -> R {
        #[cfg(feature = "tracing")]
        let _entered = Contained(self.inner.0.as_ref().and_then(|span| emit(|| span.enter())));
        f()
    }

    /// Runs a handler inside the span, and marks the span if it fails.
    #[inline]
    pub(crate) fn trace_call(
        &self,
        handler: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let result = self.in_scope(handler);
        if let Err(failure) = &result {
            self.mark_failed(failure);
        }

        result
    }

    /// Marks the span as failed. Only a span with OpenTelemetry's attributes has these fields.
    #[inline]
    pub(crate) fn mark_failed(&self, failure: &Failure) {
        #[cfg(feature = "tracing")]
        if let Some(span) = &self.inner.0 {
            emit(|| {
                span.record("otel.status_code", "error");
                span.record("error.type", failure.kind());
            });
        }
    }

    /// Marks the span of a call that is dropped because its lease has expired.
    #[inline]
    pub(crate) fn mark_expired(&self) {
        #[cfg(feature = "tracing")]
        self.mark_failed(&Failure::lease_expired());
    }

    /// Returns the span for the user's code to enter.
    #[cfg(feature = "tracing")]
    pub(crate) fn into_inner(mut self) -> tracing::Span {
        self.inner.0.take().unwrap_or_else(tracing::Span::none)
    }
}

#[cfg(feature = "tracing")]
fn local_span(call: Call<'_>) -> tracing::Span {
    trace_span!(
        target: "ringlog::delivery",
        "delivery",
        topic = call.origin.topic,
        group = call.origin.group,
        partition = call.origin.partition,
        member = call.member,
        offset = call.offset,
        count = call.count,
        attempt = call.attempt,
    )
}

#[cfg(feature = "tracing")]
fn messaging_span(call: Call<'_>) -> tracing::Span {
    // OpenTelemetry has no unsigned integers, and defines the id of a partition as a string.
    info_span!(
        target: "ringlog::delivery",
        "delivery",
        otel.name = %format_args!("process {}", call.origin.topic),
        otel.kind = "consumer",
        otel.status_code = Empty,
        "error.type" = Empty,
        messaging.system = "ringlog",
        messaging.operation.name = "process",
        "messaging.operation.type" = "process",
        messaging.destination.name = call.origin.topic,
        messaging.destination.partition.id = %call.origin.partition,
        messaging.consumer.group.name = call.origin.group,
        messaging.client.id = call.member,
        messaging.message.id = Empty,
        messaging.batch.message_count = Empty,
        messaging.ringlog.offset = call.offset as i64,
        messaging.ringlog.attempt = i64::from(call.attempt),
    )
}

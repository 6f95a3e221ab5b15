//! The span around a handler call.

#[cfg(feature = "tracing")]
use tracing::{Level, trace_span};

use super::origin::Origin;
#[cfg(feature = "tracing")]
use super::subscriber::{Contained, emit, is_enabled};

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

/// The span of one handler call.
#[derive(Default)]
pub(crate) struct Span {
    #[cfg(feature = "tracing")]
    inner: Contained<tracing::Span>,
}

impl Span {
    /// Returns `false` if no subscriber wants the level of these spans.
    #[inline]
    pub(crate) fn may_be_enabled() -> bool {
        #[cfg(feature = "tracing")]
        return is_enabled(Level::TRACE);
        #[cfg(not(feature = "tracing"))]
        false
    }

    /// Calls `describe` only if a subscriber may want the span.
    #[inline]
    pub(crate) fn new<'a>(describe: impl FnOnce() -> Call<'a>) -> Self {
        Self {
            #[cfg(feature = "tracing")]
            inner: if Self::may_be_enabled() {
                new_span(describe())
            } else {
                Contained(None)
            },
        }
    }

    /// Runs `f` inside the span.
    #[inline]
    pub(crate) fn in_scope<R>(&self, f: impl FnOnce() -> R) -> R {
        #[cfg(feature = "tracing")]
        let _entered = Contained(self.inner.0.as_ref().and_then(|span| emit(|| span.enter())));
        f()
    }
}

#[cfg(feature = "tracing")]
#[cold]
fn new_span(call: Call<'_>) -> Contained<tracing::Span> {
    Contained(emit(|| {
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
    }))
}

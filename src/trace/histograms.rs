//! The histograms of a group, for the `metrics` feature.
#![cfg_attr(
    not(feature = "metrics"),
    allow(unused, reason = "the function bodies are absent")
)]

#[cfg(feature = "metrics")]
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "metrics")]
use crate::sync::unwind::{self, ContainedArc};

/// The histograms that a group has been given. Without the feature, this has no size.
#[derive(Clone, Default)]
pub(crate) struct Histograms {
    #[cfg(feature = "metrics")]
    pub(crate) handler_time: Option<Histogram>,
    #[cfg(feature = "metrics")]
    pub(crate) publish_to_ack: Option<Histogram>,
}

impl Histograms {
    /// Returns the name of a setting that has added a histogram, if there is one.
    #[inline]
    pub(crate) fn setting(&self) -> Option<&'static str> {
        #[cfg(feature = "metrics")]
        if self.handler_time.is_some() {
            return Some("handler_time_histogram");
        }

        self.needs_timestamps()
            .then_some("publish_to_ack_histogram")
    }

    #[inline]
    pub(crate) fn needs_timestamps(&self) -> bool {
        #[cfg(feature = "metrics")]
        return self.publish_to_ack.is_some();
        #[cfg(not(feature = "metrics"))]
        false
    }

    pub(crate) fn record_handler_time(&self, duration: Duration) {
        #[cfg(feature = "metrics")]
        if let Some(histogram) = &self.handler_time {
            histogram.record(duration);
        }
    }

    pub(crate) fn record_publish_to_ack(&self, duration: Duration) {
        #[cfg(feature = "metrics")]
        if let Some(histogram) = &self.publish_to_ack {
            histogram.record(duration);
        }
    }
}

/// A histogram of the user's recorder, whose panics are contained.
#[cfg(feature = "metrics")]
#[derive(Clone)]
pub(crate) struct Histogram(ContainedArc<metrics::Histogram>);

#[cfg(feature = "metrics")]
impl Histogram {
    pub(crate) fn new(histogram: metrics::Histogram) -> Self {
        Self(Arc::new(histogram).into())
    }

    /// Adds a sample, in seconds.
    fn record(&self, duration: Duration) {
        unwind::contain(|| self.0.record(duration));
    }
}

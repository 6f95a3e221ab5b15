//! OpenTelemetry's SDK with the propagator of the documentation, and the spans that it exports.

use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use ringlog::TopicConfig;
use ringlog::message::Message;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::SubscriberExt;

include!("../../docs/propagator.rs");

pub(crate) fn traced() -> TopicConfig<Message<u64>> {
    TopicConfig::new().propagator(OpenTelemetry)
}

/// Collects the spans of this thread at the level `INFO`, until it is dropped.
pub(crate) struct Exporter {
    exporter: InMemorySpanExporter,
    _default: DefaultGuard,
}

impl Exporter {
    pub(crate) fn install() -> Self {
        let exporter = InMemorySpanExporter::default();

        // Without this limit of its own, the SDK would hide that of the library.
        let provider = SdkTracerProvider::builder()
            .with_max_links_per_span(u32::MAX)
            .with_simple_exporter(exporter.clone())
            .build();

        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        let subscriber = tracing_subscriber::registry()
            .with(LevelFilter::INFO)
            .with(layer);

        Self {
            exporter,
            _default: tracing::subscriber::set_default(subscriber),
        }
    }

    /// Returns the spans with this name, in the order in which they have ended.
    pub(crate) fn spans(&self, name: &str) -> Vec<SpanData> {
        let mut spans = self.exporter.get_finished_spans().unwrap();
        spans.retain(|span| span.name == name);
        spans
    }

    /// Returns the only span with this name.
    #[track_caller]
    pub(crate) fn span(&self, name: &str) -> SpanData {
        let [span] = self.spans(name).try_into().unwrap();
        span
    }
}

/// Checks that `span` is linked to exactly these spans.
#[track_caller]
pub(crate) fn assert_links(span: &SpanData, expected: &[SpanData]) {
    let links = span.links.iter().map(|link| &link.span_context);
    let expected = expected.iter().map(|span| &span.span_context);

    assert_eq!(
        Vec::from_iter(links.map(|link| (link.trace_id(), link.span_id()))),
        Vec::from_iter(expected.map(|span| (span.trace_id(), span.span_id()))),
    );
}

/// Checks that `delivery` is a child of `publisher`, and is linked to it.
#[track_caller]
pub(crate) fn assert_continues(delivery: &SpanData, publisher: &SpanData) {
    let context = &publisher.span_context;

    assert_eq!(delivery.span_context.trace_id(), context.trace_id());
    assert_eq!(delivery.parent_span_id, context.span_id());
    assert_links(delivery, std::slice::from_ref(publisher));
}

use std::collections::HashMap;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TraceContextExt;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

struct OpenTelemetry;

impl ringlog::config::Propagator for OpenTelemetry {
    fn inject(&self, headers: &mut HashMap<String, String>) {
        TraceContextPropagator::new().inject_context(&Span::current().context(), headers);
    }

    fn set_parent(&self, span: &Span, headers: &HashMap<String, String>) {
        let _ = span.set_parent(TraceContextPropagator::new().extract(headers));
    }

    fn add_link(&self, span: &Span, headers: &HashMap<String, String>) {
        let empty = opentelemetry::Context::new();
        let context = TraceContextPropagator::new().extract_with_context(&empty, headers);
        span.add_link(context.span().span_context().clone());
    }
}

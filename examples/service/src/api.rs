//! The HTTP routes for publishers and for Prometheus.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use ringlog::Broker;
use ringlog::metrics::Reporter;
use serde_json::{Value, json};

use crate::client::is_local;
use crate::webhooks::{Event, Webhooks};

struct App {
    webhooks: Webhooks,
    reporter: Reporter,
    prometheus: PrometheusHandle,
}

/// Returns the routes. They have no authentication, so serve them only on the loopback interface.
pub fn router(broker: &Broker, webhooks: Webhooks, prometheus: PrometheusHandle) -> Router {
    let app = App {
        reporter: Reporter::new(broker),
        webhooks,
        prometheus,
    };

    Router::new()
        .route("/events", post(accept_event))
        .route("/metrics", get(metrics))
        .with_state(Arc::new(app))
}

/// A response with a status and one line of text.
struct ApiError(StatusCode, String);

impl ApiError {
    fn unavailable(error: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

/// Answers 202 once the event is on disk.
async fn accept_event(
    State(app): State<Arc<App>>,
    Json(event): Json<Event>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    if event.customer.is_empty() || !is_local(&event.url) {
        let message = "`customer` must not be empty, and `url` must start with http://127.0.0.1";
        return Err(ApiError(StatusCode::UNPROCESSABLE_ENTITY, message.into()));
    }

    let published = app.webhooks.events.publish_async(event).await;
    let position = published.map_err(ApiError::unavailable)?;

    Ok((StatusCode::ACCEPTED, Json(json!({ "id": position.offset }))))
}

async fn metrics(State(app): State<Arc<App>>) -> Result<impl IntoResponse, ApiError> {
    // A report can read the timestamps of old records from the disk.
    let render = tokio::task::spawn_blocking(move || {
        app.reporter.report();
        app.prometheus.render()
    });
    let text = render.await.map_err(ApiError::unavailable)?;

    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text))
}

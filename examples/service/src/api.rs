//! The HTTP routes.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use ringlog::metrics::Reporter;
use ringlog::stats::{BrokerStats, Retry};
use ringlog::{Broker, ConfirmedPublisher, DeadLetter, DeadLetterId, Position};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::is_local;
use crate::webhooks::{Event, Webhooks};

/// The most retries or dead letters in one response.
const PAGE_SIZE: usize = 100;

/// The topic has one partition, so an offset identifies an event.
const PARTITION: u32 = 0;

struct App {
    broker: Broker,
    webhooks: Webhooks,
    reporter: Reporter,
    prometheus: PrometheusHandle,
}

/// Returns the routes. They have no authentication, so serve them only on the loopback interface.
pub fn router(broker: Broker, webhooks: Webhooks, prometheus: PrometheusHandle) -> Router {
    let app = App {
        reporter: Reporter::new(&broker),
        broker,
        webhooks,
        prometheus,
    };

    Router::new()
        .route("/events", post(accept_event))
        .route("/retries", get(list_retries))
        .route("/retries/{offset}/now", post(retry_now))
        .route("/dead-letters", get(list_dead_letters))
        .route("/dead-letters/{id}/redrive", post(redrive))
        .route("/stats", get(stats))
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

impl From<ringlog::Error> for ApiError {
    fn from(error: ringlog::Error) -> Self {
        Self::unavailable(error)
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

    let confirmed = app.webhooks.events.publish_confirmed_async(event).await;
    let position = confirmed.map_err(ApiError::unavailable)?;

    Ok((StatusCode::ACCEPTED, Json(json!({ "id": position.offset }))))
}

#[derive(Deserialize)]
struct RetryPage {
    #[serde(default)]
    from: u64,
}

async fn list_retries(
    State(app): State<Arc<App>>,
    Query(page): Query<RetryPage>,
) -> Result<Json<Vec<Retry>>, ApiError> {
    let group = &app.webhooks.group;
    let retries = group.retries_async(PARTITION, page.from, PAGE_SIZE).await?;

    Ok(Json(retries))
}

async fn retry_now(
    State(app): State<Arc<App>>,
    Path(offset): Path<u64>,
) -> Result<StatusCode, ApiError> {
    let position = Position {
        partition: PARTITION,
        offset,
    };

    if !app.webhooks.group.retry_now_async(position).await? {
        let message = "the event is not waiting for a retry";
        return Err(ApiError(StatusCode::CONFLICT, message.into()));
    }
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct DeadLetterPage {
    after: Option<DeadLetterId>,
}

async fn list_dead_letters(
    State(app): State<Arc<App>>,
    Query(page): Query<DeadLetterPage>,
) -> Result<Json<Vec<Value>>, ApiError> {
    let group = &app.webhooks.group;
    let dead_letters = group.dead_letter_page_async(page.after, PAGE_SIZE).await?;

    Ok(Json(dead_letters.iter().map(describe).collect()))
}

fn describe(dead_letter: &DeadLetter<Event>) -> Value {
    json!({
        "id": dead_letter.id(),
        "event": dead_letter.payload(),
        "attempts": dead_letter.attempts(),
        "error": dead_letter.error().to_string(),
    })
}

/// Delivers a dead letter's event again. The dead letter is listed until that has succeeded.
async fn redrive(
    State(app): State<Arc<App>>,
    Path(id): Path<DeadLetterId>,
) -> Result<StatusCode, ApiError> {
    let report = app.webhooks.group.redrive_async([id]).await?;

    match report.refused.first() {
        Some((_, reason)) => Err(ApiError(StatusCode::CONFLICT, reason.to_string())),
        None => Ok(StatusCode::ACCEPTED),
    }
}

async fn stats(State(app): State<Arc<App>>) -> Json<BrokerStats> {
    Json(app.broker.stats())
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

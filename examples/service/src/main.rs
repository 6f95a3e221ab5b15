//! An HTTP order service on axum and tokio. Run it with `cargo run -p service [PORT]`.
//!
//! ```text
//! POST /orders -> orders -+-> billing (retries, dead letters)
//!                         +-> enrichment -> enriched -> view -> GET /orders/{offset}
//! ```
//!
//! The service prints `curl` commands to try when it starts. It exits with status 0 if its shutdown
//! has settled every accepted order.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, Result};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use ringlog::config::BrokerConfig;
use ringlog::future::OwnedRecord;
use ringlog::metrics::Reporter;
use ringlog::{
    Broker, Consumer, Failure, GroupConfig, PublishErrorKind, RetryPolicy, Topic, TopicConfig,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing_subscriber::filter::LevelFilter;

/// The capacity of both topics. It is small so that you can fill a topic by hand.
const CAPACITY: usize = 16;
/// The number of recent orders that can be queried.
const VIEW_SIZE: usize = 10_000;

#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Order {
    customer: String,
    cents: u32,
    #[serde(default)]
    card: Card,
}

/// Selects the response of the simulated payment provider.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Card {
    #[default]
    Valid,
    Flaky,
    Declined,
}

#[derive(Clone, Serialize)]
struct EnrichedOrder {
    /// The offset in `orders`. That topic has one partition, so the offset identifies the order.
    offset: u64,
    order: Order,
    loyalty_points: u32,
}

struct App {
    broker: Broker,
    orders: Topic<Order>,
    view: Mutex<BTreeMap<u64, EnrichedOrder>>,
    reporter: Reporter,
    prometheus: PrometheusHandle,
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let port = env::args().nth(1).map_or(Ok(3000), |port| port.parse());
    let port: u16 = port.context("usage: service [PORT]")?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on port {port}; pass 0 to use any free port"))?;
    let mut stop_signal = stop_signals()?;
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::DEBUG)
        .with_writer(io::stderr)
        .init();
    let prometheus = PrometheusBuilder::new().install_recorder()?;

    let broker = Broker::with_config(BrokerConfig::new().close_timeout(Duration::from_secs(60)));
    let config = TopicConfig::<Order>::new()
        .capacity(CAPACITY)
        .key(|order| &order.customer)
        .timestamps()
        .block(Duration::from_millis(100));
    let orders = broker.create_topic("orders", config)?;
    let enriched = broker.create_topic("enriched", TopicConfig::new().capacity(CAPACITY))?;
    let reporter = Reporter::new(&broker);
    let app = Arc::new(App {
        broker,
        orders,
        view: Mutex::default(),
        reporter,
        prometheus,
    });
    let mut workers = start_workers(&app, &enriched)?;

    print_usage(&format!("http://{}", listener.local_addr()?));
    let (stop_server, server_stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, router(app.clone()))
        .with_graceful_shutdown(async { _ = server_stopped.await });
    let server = tokio::spawn(server.into_future());

    // The server keeps running while the broker drains. New orders get 503, and the metrics remain
    // available.
    stop_signal().await;
    println!("Finishing the accepted orders. Press Ctrl-C again to stop at once.");
    let report = tokio::select! {
        biased;
        report = app.broker.close_async() => report,
        // Dropping the first close ends its wait, and the second one returns its report.
        () = stop_signal() => app.broker.close_async().await,
    };
    println!("{report}");
    let mut is_success = report.is_drained();
    workers.abort_all();
    while let Some(result) = workers.join_next().await {
        let error = match result {
            Ok(Err(error)) => error.to_string(),
            Err(error) if error.is_panic() => error.to_string(),
            _ => continue,
        };
        eprintln!("A worker has failed: {error}");
        is_success = false;
    }

    // Let the current requests finish, but do not wait for a stalled client.
    drop(stop_server);
    _ = tokio::time::timeout(Duration::from_secs(5), server).await;
    Ok(if is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

type WorkerResult = Result<(), ringlog::Error>;

/// Creates the three groups and spawns a task for each.
fn start_workers(app: &Arc<App>, enriched: &Topic<EnrichedOrder>) -> Result<JoinSet<WorkerResult>> {
    let mut workers = JoinSet::new();
    // In key order, different customers are served concurrently, and each customer in sequence.
    let by_customer = GroupConfig::earliest().order(ringlog::Order::Key);

    let retry = RetryPolicy::exponential(3, Duration::from_millis(50)).jitter(0.5);
    let billing = app
        .orders
        .group("billing", by_customer.clone().retry(retry))?;
    workers.spawn(billing.consumer("worker")?.run(8, bill));

    let enrichment = app.orders.group("enrichment", by_customer)?;
    let output = enrichment.output(enriched)?;
    let handler = move |order| enrich(order, output.clone());
    workers.spawn(enrichment.consumer("worker")?.run(8, handler));

    let view = enriched.group("view", GroupConfig::earliest())?;
    workers.spawn(update_view(view.consumer("worker")?, app.clone()));
    Ok(workers)
}

/// Charges the card. An ordinary error is retried, and a rejection becomes a dead letter at once.
async fn bill(order: OwnedRecord<Order>) -> Result<(), Failure> {
    // A real service would call its payment provider here, with an idempotency key.
    tokio::time::sleep(Duration::from_millis(10)).await;
    match order.card {
        Card::Flaky if order.attempt() == 1 => Err("the payment provider timed out".into()),
        Card::Declined => Err(Failure::reject("the card was declined")),
        Card::Valid | Card::Flaky => Ok(()),
    }
}

/// Forwards the order. An output waits for capacity and keeps working while the broker drains.
async fn enrich(order: OwnedRecord<Order>, output: Topic<EnrichedOrder>) -> Result<(), Failure> {
    let (offset, loyalty_points) = (order.offset(), order.cents / 100);
    let order = order.into_value();
    output
        .publish_async(EnrichedOrder {
            offset,
            order,
            loyalty_points,
        })
        .await?;
    Ok(())
}

/// Copies batches of enriched orders to the view until the broker is closed.
async fn update_view(mut consumer: Consumer<EnrichedOrder>, app: Arc<App>) -> WorkerResult {
    loop {
        let batch = match consumer.recv_async(CAPACITY).await {
            Err(ringlog::RecvError::Closed) => return Ok(()),
            result => result?,
        };

        let mut view = app.view.lock().unwrap();
        view.extend(
            batch
                .iter()
                .map(|order| (order.offset, order.value().clone())),
        );
        while view.len() > VIEW_SIZE {
            view.pop_first();
        }
        // If the ack fails, the records are redelivered, and inserting them again is harmless.
        _ = batch.ack();
    }
}

fn router(app: Arc<App>) -> Router {
    Router::new()
        .route("/orders", post(create_order))
        .route("/orders/{offset}", get(find_order))
        .route("/groups/{name}/dead-letters", get(dead_letters))
        .route("/groups/{name}/{action}", post(control_group))
        .route("/metrics", get(metrics))
        .route(
            "/stats",
            get(async |State(app): State<Arc<App>>| Json(app.broker.stats())),
        )
        .with_state(app)
}

async fn create_order(State(app): State<Arc<App>>, Json(order): Json<Order>) -> Response {
    if order.customer.is_empty() || order.cents == 0 {
        let message = "`customer` must not be empty and `cents` must be positive\n";
        return (StatusCode::UNPROCESSABLE_ENTITY, message).into_response();
    }
    // If the client disconnects during the wait, axum drops this future and nothing is published.
    let error = match app.orders.publish_async(order).await {
        Ok(position) => return (StatusCode::ACCEPTED, Json(position)).into_response(),
        Err(error) => error,
    };

    match error.kind {
        PublishErrorKind::Full { .. } => {
            let retry_after = [(header::RETRY_AFTER, "1")];
            let message = format!("{error}\n");
            (StatusCode::SERVICE_UNAVAILABLE, retry_after, message).into_response()
        }
        PublishErrorKind::Closed { .. } => {
            let message = "the service is shutting down\n";
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
        _ => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

async fn find_order(State(app): State<Arc<App>>, Path(offset): Path<u64>) -> impl IntoResponse {
    let order = app.view.lock().unwrap().get(&offset).cloned();
    order.map(Json).ok_or((
        StatusCode::NOT_FOUND,
        "the order is unknown or not enriched yet\n",
    ))
}

async fn dead_letters(State(app): State<Arc<App>>, Path(name): Path<String>) -> Response {
    let group = app.orders.find_group(&name);
    match group.and_then(|group| group.dead_letters()) {
        Ok(dead_letters) => {
            let lines = dead_letters.iter().map(|dead| format!("{dead}\n"));
            lines.collect::<String>().into_response()
        }
        Err(error) => (StatusCode::NOT_FOUND, format!("{error}\n")).into_response(),
    }
}

/// Pauses or resumes a group of `orders`, to simulate an outage.
async fn control_group(
    State(app): State<Arc<App>>,
    Path((name, action)): Path<(String, String)>,
) -> StatusCode {
    match (app.orders.find_group(&name), action.as_str()) {
        (Ok(group), "pause") => group.pause(),
        (Ok(group), "resume") => group.resume(),
        _ => return StatusCode::NOT_FOUND,
    }
    StatusCode::NO_CONTENT
}

async fn metrics(State(app): State<Arc<App>>) -> impl IntoResponse {
    app.reporter.report();
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4")],
        app.prometheus.render(),
    )
}

/// Installs the signal handlers, and returns a function that waits for the next SIGINT or SIGTERM.
#[cfg(unix)]
fn stop_signals() -> io::Result<impl AsyncFnMut()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

#[cfg(windows)]
fn stop_signals() -> io::Result<impl AsyncFnMut()> {
    let mut ctrl_c = tokio::signal::windows::ctrl_c()?;
    Ok(async move || _ = ctrl_c.recv().await)
}

fn print_usage(url: &str) {
    let order = format!("curl -w '\\n' {url}/orders -H content-type:application/json -d");
    println!(
        r#"Listening on {url}

# Place an order, and read it back with its loyalty points.
{order} '{{"customer":"ada","cents":2500}}'
curl -w '\n' {url}/orders/0

# Cause a retry and a dead letter.
{order} '{{"customer":"bob","cents":900,"card":"flaky"}}'
{order} '{{"customer":"eve","cents":900,"card":"declined"}}'
curl {url}/groups/billing/dead-letters

# Fill the topic. The last order gets 503.
curl -X POST {url}/groups/billing/pause
for i in $(seq 0 {CAPACITY}); do {order} '{{"customer":"ada","cents":100}}'; done
curl -X POST {url}/groups/billing/resume

# Monitor the broker.
curl {url}/metrics
curl {url}/stats

Press Ctrl-C to shut down."#
    );
}

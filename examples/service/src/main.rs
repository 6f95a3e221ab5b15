//! Runs the webhook service: `cargo run -p service [PORT [DIRECTORY [SECONDS]]]`.
//!
//! `SECONDS` is the time in which an endpoint must answer, and is 10 by default.
//!
//! The service prints `curl` commands to try when it starts. It exits with status 0 if its shutdown
//! has stored everything, including the events that are not delivered yet.

use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, Result};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::post;
use metrics_exporter_prometheus::PrometheusBuilder;
use ringlog::Broker;
use service::client::Client;
use service::webhooks::Webhooks;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tracing_subscriber::filter::LevelFilter;

const USAGE: &str = "usage: service [PORT [DIRECTORY [SECONDS]]]";
const DEFAULT_DIRECTORY: &str = "target/webhooks";

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let port = env::args().nth(1).map_or(Ok(3000), |port| port.parse());
    let port: u16 = port.context(USAGE)?;
    let directory = env::args().nth(2).unwrap_or(DEFAULT_DIRECTORY.into());
    let seconds = env::args()
        .nth(3)
        .map_or(Ok(10), |seconds| seconds.parse::<u16>());
    let timeout = Duration::from_secs(seconds.context(USAGE)?.into());

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on port {port}; pass 0 to use any free port"))?;
    let mut stop_signal = stop_signals()?;

    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::INFO)
        .with_writer(io::stderr)
        .init();
    let prometheus = PrometheusBuilder::new().install_recorder()?;

    let broker = Broker::open(&directory)?;
    let webhooks = Webhooks::open(&broker)?;
    let client = Client::new(timeout);
    let worker = webhooks.spawn_worker(move |event| client.clone().deliver(event))?;

    print_usage(&format!("http://{}", listener.local_addr()?));
    let router = service::api::router(broker.clone(), webhooks, prometheus)
        .route("/demo/{status}", post(demo_endpoint));
    let (stop_server, server_stopped) = oneshot::channel::<()>();
    let server =
        axum::serve(listener, router).with_graceful_shutdown(async { _ = server_stopped.await });
    let server = tokio::spawn(server.into_future());

    // The server keeps running while the broker drains. New events get 503, and the metrics remain
    // available.
    stop_signal().await;
    println!("Finishing the current calls. Press Ctrl-C again to stop at once.");
    let report = tokio::select! {
        biased;
        // A call that is running now has the time to finish.
        report = broker.close_timeout_async(timeout + Duration::from_secs(1)) => report,
        // Dropping the first close ends its wait, and the second one returns its report.
        () = stop_signal() => broker.close_async().await,
    };
    println!("{report}");

    // The events that are left are on disk, and the next start continues with them.
    let mut is_success = report.store_errors.is_empty();
    worker.abort();
    if worker.await.is_err_and(|error| error.is_panic()) {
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

/// Stands in for a customer's endpoint, and answers with the status in its path.
async fn demo_endpoint(Path(status): Path<u16>, body: String) -> StatusCode {
    println!("/demo/{status} has received {body:?}");

    StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST)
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
    let curl = "curl -w '\\n'";
    let send = format!("{curl} {url}/events -H content-type:application/json -d");

    println!(
        r#"Listening on {url}

# Ada's endpoint is down, which delays her next event and not Bob's.
{send} '{{"customer":"ada","url":"{url}/demo/503","data":1}}'
{send} '{{"customer":"ada","url":"{url}/demo/200","data":2}}'
{send} '{{"customer":"bob","url":"{url}/demo/200","data":3}}'
{curl} {url}/retries
curl -X POST {url}/retries/0/now

# Eve's endpoint refuses her event, which becomes a dead letter.
{send} '{{"customer":"eve","url":"{url}/demo/410","data":4}}'
{curl} {url}/dead-letters
curl -X POST {url}/dead-letters/ID/redrive

# Monitor the broker.
curl {url}/metrics
curl {url}/stats

Press Ctrl-C to shut down. After a restart, the backoff continues."#
    );
}

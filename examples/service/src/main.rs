//! Runs the webhook service. `cargo run -p service -- --demo` adds customers and their traffic.
//!
//! The service prints the link to its console when it starts. It exits with status 0 if its shutdown
//! has stored everything, including the events that are not delivered yet.

use std::env;
use std::io::{self, Write, stdout};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use metrics_exporter_prometheus::PrometheusBuilder;
use ringlog::admin::Admin;
use ringlog::{Broker, CancellationToken, CloseError};
use ringlog_console::{BearerTokens, Console, Permission, Token};
use service::client::Client;
use service::webhooks::Webhooks;
use service::{api, audit, demo};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tracing_subscriber::filter::LevelFilter;

/// The environment variable with the console's token, which the `ringlog` command reads too.
const TOKEN_VARIABLE: &str = "RINGLOG_TOKEN";

/// A durable webhook service with a console.
///
/// The console uses the token in RINGLOG_TOKEN. Without that variable, the service generates one.
#[derive(Parser)]
struct Options {
    /// Adds customers and their traffic. The endpoints of two of them fail until they are repaired.
    #[arg(long)]
    demo: bool,

    /// The port on 127.0.0.1, or 0 for any free port.
    #[arg(long, default_value_t = 3000)]
    port: u16,

    /// The broker's directory [default: target/webhooks, or a temporary one with --demo]
    #[arg(long)]
    directory: Option<PathBuf>,

    /// The directory in which the console creates backups.
    #[arg(long, default_value = "target/webhook-backups")]
    backups: PathBuf,

    /// The time in which an endpoint must answer, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    timeout: u16,
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let options = Options::parse();
    let timeout = Duration::from_secs(options.timeout.into());
    let longest_call = timeout + Duration::from_secs(1);

    let configured_token = token_from_environment()?;
    let token = configured_token.clone().unwrap_or_else(Token::generate);

    let port = options.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on port {port}; `--port 0` uses any free port"))?;
    let url = format!("http://{}", listener.local_addr()?);
    let mut stop_signal = stop_signals()?;

    install_logging(options.demo);
    let prometheus = PrometheusBuilder::new().install_recorder()?;

    // Each demonstration starts without the events of the previous one.
    let temporary;
    let directory = match options.directory {
        Some(directory) => directory,
        None if options.demo => {
            temporary = tempfile::tempdir()?;
            temporary.path().into()
        }
        None => "target/webhooks".into(),
    };

    let broker = Broker::open(&directory).with_context(|| {
        let directory = directory.display();
        format!("cannot open {directory}; `--directory` chooses another directory")
    })?;
    let webhooks = Webhooks::open(&broker)?;
    audit::start(&broker, &webhooks.events)?;
    let client = Client::new(timeout);
    let deliver = move |event| client.clone().deliver(event);
    let stop_worker = CancellationToken::new();
    let worker = webhooks.spawn_worker(stop_worker.clone(), deliver)?;

    // A call that is slow but within its time limit is not a stall.
    let admin = Admin::with_stall_threshold(&broker, longest_call);
    let policy = BearerTokens::new().grant_to("operator", &token, Permission::ALL);
    let console = Console::new(admin, policy).backup_directory(options.backups);
    let mut router =
        api::router(&broker, webhooks.clone(), prometheus).merge(console.router("/console"));

    writeln!(stdout(), "Listening on {url}")?;
    print_console(&url, &token, configured_token.is_none())?;

    if options.demo {
        router = router.merge(demo::endpoints());
        tokio::spawn(demo::publish(webhooks.events, url.clone()));
        writeln!(stdout(), "\n{}\n", demo::instructions(&url))?;
    } else {
        print_usage(&url)?;
    }
    writeln!(stdout(), "Press Ctrl-C to shut down.")?;

    let (stop_server, server_stopped) = oneshot::channel::<()>();
    let server =
        axum::serve(listener, router).with_graceful_shutdown(async { _ = server_stopped.await });
    let server = tokio::spawn(server.into_future());

    // The server keeps running while the broker drains. New events get 503, and the metrics and
    // the console remain available.
    stop_signal().await;

    // The backlog is left for the next start. Without this, the worker would fail with `Incomplete`.
    stop_worker.cancel();

    // Ctrl-C also ends a program that reads this output, which must not prevent a clean shutdown.
    _ = writeln!(
        stdout(),
        "Finishing the current calls. Press Ctrl-C again to stop at once."
    );
    let result = tokio::select! {
        biased;
        // A call that is running now has the time to finish.
        result = broker.close_timeout_async(longest_call) => result,
        // Dropping the first close ends its wait, and the second one returns its report.
        () = stop_signal() => broker.close_async().await,
    };

    // The events that are left are not an error. They are on disk, and the next start has them.
    let mut is_success = result.is_ok();
    let report = result.unwrap_or_else(CloseError::into_report);
    _ = writeln!(stdout(), "{report}");

    // This ends the calls that the close has given up on.
    worker.abort();
    match worker.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            eprintln!("The worker has failed: {error}");
            is_success = false;
        }
        Err(error) => is_success &= !error.is_panic(),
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

fn token_from_environment() -> Result<Option<Token>> {
    let Some(text) = env::var_os(TOKEN_VARIABLE) else {
        return Ok(None);
    };

    let token = text.to_string_lossy().parse();
    let token = token.with_context(|| format!("invalid {TOKEN_VARIABLE}"))?;
    Ok(Some(token))
}

fn install_logging(is_demo: bool) {
    // The demonstration's failures would soon scroll the console's link off the screen.
    let level = if is_demo {
        LevelFilter::ERROR
    } else {
        LevelFilter::INFO
    };

    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(io::stderr)
        .init();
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

fn print_console(url: &str, token: &Token, is_generated: bool) -> io::Result<()> {
    let console = format!("{url}/console/");

    // An operator who has configured a token does not expect it in the service's output.
    if is_generated {
        writeln!(stdout(), "The console is at {}", token.link(&console))
    } else {
        writeln!(
            stdout(),
            "The console is at {console} and takes the token in {TOKEN_VARIABLE}."
        )
    }
}

fn print_usage(url: &str) -> io::Result<()> {
    let event = r#"{"customer":"ada","url":"http://127.0.0.1:8080/hook","data":1}"#;

    writeln!(
        stdout(),
        "
Send an event and read the metrics, or start the service with --demo for some traffic:

  curl {url}/events -H content-type:application/json -d '{event}'
  curl {url}/metrics
"
    )
}

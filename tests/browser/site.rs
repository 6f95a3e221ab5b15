//! A program that mounts the console, with a network that a test can watch and break.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_SECURITY_POLICY;
use axum::http::{Method, StatusCode};
use axum::middleware::{self, Next};
use axum::response::Response;
use ringlog::Broker;
use ringlog::admin::Admin;
use ringlog_console::{BearerTokens, Console, Permission};
use tokio::net::TcpListener;
use tokio::sync::{RwLock, watch};

use crate::browser::{Browser, wait_until};

pub(crate) const OPERATOR: &str = "operator+0123456789abcdef/0123456789=";
pub(crate) const VIEWER: &str = "viewer-0123456789abcdef0123456789";

pub(crate) fn tokens() -> BearerTokens {
    BearerTokens::new()
        .grant(OPERATOR, Permission::ALL)
        .grant(VIEWER, [Permission::View])
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Network {
    #[default]
    Working,
    /// Responses lack their content security policy, as if a proxy had removed it.
    WithoutCsp,
    /// Requests wait until the network changes.
    Hanging,
    /// Requests are carried out, but their connections break before the response is complete.
    Breaking,
}

/// A request that the console has answered.
#[derive(Clone, Debug)]
pub(crate) struct Exchange {
    pub(crate) method: Method,
    pub(crate) status: StatusCode,
}

#[derive(Default)]
struct Shared {
    network: watch::Sender<Network>,
    exchanges: Mutex<Vec<Exchange>>,
    /// Each request holds a read lock while the console answers it.
    answering: RwLock<()>,
}

pub(crate) struct Site {
    /// The console's URL, which ends with a slash.
    pub(crate) url: String,
    shared: Arc<Shared>,
}

impl Site {
    /// Serves a console that accepts [`OPERATOR`] and [`VIEWER`].
    pub(crate) async fn new(broker: &Broker) -> Self {
        // The health of a group must not depend on how long the browser takes.
        let admin = Admin::with_stall_threshold(broker, Duration::from_secs(3600));

        Self::with_console(Console::new(admin, tokens())).await
    }

    pub(crate) async fn with_console(console: Console) -> Self {
        let shared = Arc::new(Shared::default());
        let network = middleware::from_fn_with_state(Arc::clone(&shared), relay);

        let console = console.log_changes_with(|line| println!("{line}"));
        let port = serve(console.router("/ops/console").layer(network)).await;

        Self {
            url: format!("http://127.0.0.1:{port}/ops/console/"),
            shared,
        }
    }

    /// Opens the overview in a new browser.
    pub(crate) async fn open_as(&self, token: &str) -> Browser {
        let token = token.replace('+', "%2B");
        let browser = Browser::open(&format!("{}#token={token}", self.url)).await;

        browser.wait_for("h1", "Overview").await;
        browser
    }

    /// Returns the URL of a route, such as `topic?topic=orders`.
    pub(crate) fn route(&self, route: &str) -> String {
        format!("{}#/{route}", self.url)
    }

    pub(crate) fn set_network(&self, network: Network) {
        self.shared.network.send_replace(network);
    }

    /// Makes changes of which each request sees either all or none.
    pub(crate) async fn between_requests(&self, change: impl FnOnce()) {
        let _exclusive = self.shared.answering.write().await;

        change();
    }

    /// Returns the number of requests that have arrived and are not answered.
    pub(crate) fn open_requests(&self) -> usize {
        self.shared.network.receiver_count()
    }

    /// Returns the status of each request with a method so far.
    pub(crate) fn statuses(&self, method: &Method) -> Vec<StatusCode> {
        let exchanges = self.shared.exchanges.lock().unwrap();
        let matching = exchanges.iter().filter(|entry| entry.method == method);

        matching.map(|entry| entry.status).collect()
    }

    pub(crate) async fn wait_for_posts(&self, count: usize) {
        let have_arrived = || self.statuses(&Method::POST).len() >= count;

        wait_until("the posts have arrived", have_arrived).await;
    }
}

/// Serves a router on loopback until the test's runtime ends, and returns the port.
pub(crate) async fn serve(router: Router) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async { axum::serve(listener, router).await });
    port
}

async fn relay(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    let mut changes = shared.network.subscribe();
    let is_passable = |network: &Network| *network != Network::Hanging;
    let network = *changes.wait_for(is_passable).await.unwrap();

    let method = request.method().clone();
    let answering = shared.answering.read().await;
    let mut response = next.run(request).await;
    drop(answering);

    let status = response.status();
    let exchange = Exchange { method, status };
    shared.exchanges.lock().unwrap().push(exchange);

    match network {
        Network::WithoutCsp => {
            let policy = response.headers_mut().remove(CONTENT_SECURITY_POLICY);
            assert!(policy.is_some() || status == StatusCode::NOT_FOUND);
        }
        Network::Breaking => {
            let failure = Err::<String, _>(io::Error::from(io::ErrorKind::ConnectionReset));
            response = Response::new(Body::from_stream(futures::stream::iter([failure])));
        }
        Network::Working | Network::Hanging => {}
    }
    response
}

//! Bounding the connections of a standalone server.
//!
//! Each connection takes one of the program's file descriptors, and anyone on the machine can open
//! one. If further connections had to wait, idle ones would lock the operator out. A new connection
//! therefore displaces the oldest one. Those that have shown valid credentials have a limit of their
//! own, so a stranger cannot interrupt them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// The most connections that have not shown valid credentials, and the most that have.
const MAX_OF_EACH_KIND: usize = 32;

/// Whether the access policy has accepted a request of a connection. Each request has this as an
/// extension. The flag orders nothing.
#[derive(Clone, Default)]
pub(super) struct AuthenticatedFlag(Arc<AtomicBool>);

impl AuthenticatedFlag {
    pub(super) fn set(&self) {
        self.0.store(true, Relaxed);
    }

    fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

struct Connection {
    task: JoinHandle<()>,
    authenticated: AuthenticatedFlag,
}

/// Serves `router` until the runtime is dropped.
pub(super) async fn serve(mut listener: TcpListener, router: Router) {
    // The oldest one is first.
    let mut connections = Vec::<Connection>::new();

    loop {
        // Unlike the listener's own method, this tries again after an error.
        let (stream, _) = Listener::accept(&mut listener).await;

        connections.retain(|connection| !connection.task.is_finished());
        connections.push(Connection::start(stream, router.clone()));

        while let Some(index) = find_excess(&connections) {
            connections.remove(index).close().await;
        }
    }
}

/// Returns the index of the oldest connection of a kind that exceeds its limit.
fn find_excess(connections: &[Connection]) -> Option<usize> {
    let mut authenticated = Vec::new();
    let mut anonymous = Vec::new();

    for (index, connection) in connections.iter().enumerate() {
        if connection.authenticated.is_set() {
            authenticated.push(index);
        } else {
            anonymous.push(index);
        }
    }

    if anonymous.len() > MAX_OF_EACH_KIND {
        Some(anonymous[0])
    } else if authenticated.len() > MAX_OF_EACH_KIND {
        Some(authenticated[0])
    } else {
        None
    }
}

impl Connection {
    fn start(stream: TcpStream, router: Router) -> Self {
        let authenticated = AuthenticatedFlag::default();

        let router = TowerToHyperService::new(router);
        let extension = authenticated.clone();
        let service = service_fn(move |mut request: hyper::Request<_>| {
            request.extensions_mut().insert(extension.clone());
            router.call(request)
        });

        // An error means that the client has gone or has broken the protocol.
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        let task = tokio::spawn(async { _ = connection.await });

        Self {
            task,
            authenticated,
        }
    }

    /// Returns once the file descriptor is free.
    async fn close(self) {
        self.task.abort();
        _ = self.task.await;
    }
}

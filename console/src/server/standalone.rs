//! A server with its own thread and runtime.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use axum::Router;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;

use super::connections;

/// A console that is being [served](crate::Console::serve).
///
/// Dropping it closes the port and all connections, which is quick enough for async code. A change
/// that has started still finishes and is logged.
#[derive(Debug)]
#[must_use = "dropping the server stops it"]
pub struct Server {
    url: String,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(super) fn start(router: Router, port: u16) -> io::Result<Self> {
        let (report, started) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();

        // Only this thread touches the runtime, because async code can neither run nor drop one.
        let run = move || match listen(router, port) {
            Ok((runtime, address)) => {
                _ = report.send(Ok(address));
                _ = runtime.block_on(stopped);
            }
            Err(error) => _ = report.send(Err(error)),
        };
        let thread = thread::Builder::new().name("ringlog-console".into());
        let thread = thread.spawn(run)?;

        let address = started.recv().map_err(io::Error::other)??;
        Ok(Self {
            url: format!("http://{address}/"),
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Returns the console's URL, which ends with `/`.
    pub fn url(&self) -> &str {
        &self.url
    }
}

/// Returns a runtime that serves `router` while it runs, and the address at which it does.
fn listen(router: Router, port: u16) -> io::Result<(Runtime, SocketAddr)> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, port)))?;
    let address = listener.local_addr()?;

    runtime.spawn(connections::serve(listener, router));
    Ok((runtime, address))
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.stop.take());

        // The access policy runs on the server's thread, and could own the server.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            _ = thread.join();
        }
    }
}

//! Running calls that block.
//!
//! A call can block for as long as a formatter or a remote server hangs. It gets a thread of its
//! own, because in the runtime's pool it would compete with the program's work, and keep the runtime
//! from shutting down. Each route has its own limit, so calls that hang block no other route.

use std::sync::Arc;
use std::thread;

use axum::http::StatusCode;
use tokio::sync::{Semaphore, watch};

use super::reply::Reply;

/// The most calls of one route that run at once. A browser opens up to six connections.
const MAX_RUNNING: usize = 8;

/// The threads of one route.
pub(super) struct Threads(Arc<Semaphore>);

impl Threads {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_RUNNING)))
    }

    /// Starts `call`, which then runs to its end even if its client has disconnected.
    pub(super) fn start(
        &self,
        call: impl FnOnce() -> Reply + Send + 'static,
    ) -> Result<FutureReply, Reply> {
        let unavailable = |error| Reply::problem(StatusCode::SERVICE_UNAVAILABLE, error);
        let Ok(permit) = self.0.clone().try_acquire_owned() else {
            return Err(unavailable(format!(
                "{MAX_RUNNING} earlier calls of this kind have not returned yet"
            )));
        };

        let (sender, receiver) = watch::channel(None);
        let run = move || {
            let reply = call();

            // A client that has the reply can rely on the thread being available again.
            drop(permit);
            sender.send_replace(Some(reply));
        };

        let thread = thread::Builder::new().name("ringlog-call".into());
        match thread.spawn(run) {
            Ok(_) => Ok(FutureReply(receiver)),
            Err(error) => Err(unavailable(format!("failed to start a thread: {error}"))),
        }
    }
}

/// The reply of a call that has started. Each clone gets it.
#[derive(Clone)]
pub(super) struct FutureReply(watch::Receiver<Option<Reply>>);

impl FutureReply {
    pub(super) fn is_ready(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(super) async fn wait(mut self) -> Reply {
        let reply = self.0.wait_for(Option::is_some).await;
        let reply = reply.ok().and_then(|reply| reply.clone());

        reply.unwrap_or_else(|| Reply::panicked("the call"))
    }
}

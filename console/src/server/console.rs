//! The builder of a console.

use std::sync::Arc;
use std::{fmt, io};

use axum::Router;
use axum::extract::Request;
use axum::routing::any;
use ringlog::admin::Admin;

use super::handler::Handler;
use super::history::History;
use super::hosts::Hosts;
use super::log::ChangeLog;
use super::overviews::Overviews;
use super::repeats::Repeats;
use super::routes::{self, Context};
use super::standalone::Server;
use crate::access::AccessPolicy;

/// The web page and the [JSON API](crate::protocol) of a broker.
///
/// See the [crate documentation](crate) for examples. A console does not keep its broker open.
///
/// Until it is dropped or its broker is closed, a console takes an [overview](Admin::overview) every
/// 10 seconds on a thread of its own, for the [history](crate::protocol::GetHistory) in the charts.
///
/// Each call runs on a thread of its own, outside the async runtime. At most eight calls of one
/// route run at once and further ones get status 503, so calls that hang affect no other route.
#[must_use = "a console does nothing until it is mounted or served"]
pub struct Console(Handler);

impl Console {
    /// Creates a console whose requests can do what `policy` allows.
    ///
    /// # Panics
    ///
    /// Panics if the operating system cannot start a thread.
    pub fn new(admin: Admin, policy: impl AccessPolicy) -> Self {
        Self(Handler {
            context: Context {
                history: History::start(admin.clone()),
                admin,
                overviews: Overviews::default(),
                backup_directory: None,
            },
            policy: Box::new(policy),
            hosts: Hosts::loopback(),
            log: ChangeLog::stderr(),
            routes: routes::all(),
            repeats: Repeats::default(),
        })
    }

    /// Accepts requests for `name` on any port, or for `name:port`.
    ///
    /// By default the `Host` must be `localhost`, `127.0.0.1` or `[::1]`, which prevents DNS
    /// rebinding. Browsers do not send the ports 80 and 443, so leave those out.
    ///
    /// # Panics
    ///
    /// Panics if `host` has another form, such as a URL or a wildcard.
    #[track_caller]
    pub fn allow_host(mut self, host: impl AsRef<str>) -> Self {
        self.0.hosts.allow(host.as_ref());
        self
    }

    /// Lets callers with [`Change`](crate::Permission::Change) create [backups](crate::protocol::Backup) in
    /// `directory`. The console never deletes one. This needs the `durable` feature.
    #[cfg(feature = "durable")]
    pub fn backup_directory(mut self, directory: impl Into<std::path::PathBuf>) -> Self {
        self.0.context.backup_directory = Some(directory.into());
        self
    }

    /// Passes the log of changes to `write` instead of the standard error stream.
    ///
    /// Each change that has run, successfully or not, has one line with its control characters
    /// escaped. A request that is refused or repeated has none. No line quotes user code.
    ///
    /// ```text
    /// caller="ada" call=set-paused parameters={"topic":"jobs","group":"workers","paused":true} status=200 result=null
    /// ```
    ///
    /// `write` may block, and the response waits for it. If it panics, the line goes to the standard
    /// error stream.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog_console::*;
    /// # let admin = ringlog::admin::Admin::new(&ringlog::Broker::new());
    /// # let policy = BearerTokens::new();
    /// let console = Console::new(admin, policy).log_changes_with(|line| println!("audit: {line}"));
    /// ```
    pub fn log_changes_with(mut self, write: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.0.log = ChangeLog::new(write);
        self
    }

    /// Returns the name of each call that it serves, so that the tests cannot omit one.
    #[doc(hidden)]
    pub fn call_names(&self) -> impl Iterator<Item = &'static str> {
        self.0.routes.iter().map(|route| route.name)
    }

    /// Returns a function with which tests end the wait for the next sample of the history. It
    /// returns `true` once that has been taken, or `false` if the thread has ended.
    #[doc(hidden)]
    pub fn history_trigger(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        self.0.context.history.trigger()
    }

    /// Returns a router that serves the console at `path` and everything below it.
    /// [Merge](Router::merge) it into the program's router, whose server must bound the connections.
    ///
    /// # Panics
    ///
    /// Panics if `path` does not start with `/`, or has a wildcard.
    #[track_caller]
    pub fn router<S>(self, path: &str) -> Router<S>
    where
        S: Clone + Send + Sync + 'static,
    {
        assert!(path.starts_with('/'), "the path must start with `/`");

        let handler = Arc::new(self.0);
        let service = any(move |request: Request| Arc::clone(&handler).answer(request));

        // The caller cannot use `Router::nest` for this, which does not match a trailing slash.
        match path.trim_end_matches('/') {
            "" => Router::new()
                .route_service("/", service.clone())
                .route_service("/{*path}", service),
            path => Router::new().nest_service(path, service),
        }
    }

    /// Serves the console at `127.0.0.1:port` until the [`Server`] is dropped. Port 0 is any free
    /// port. The server has its own thread, so the program needs no async runtime.
    ///
    /// It keeps at most 32 connections that have not shown valid credentials, and 32 that have. A
    /// further one closes the oldest of its kind, so idle connections do not lock an operator out.
    ///
    /// # Errors
    ///
    /// Fails if the port is in use, or the thread cannot start.
    pub fn serve(self, port: u16) -> io::Result<Server> {
        Server::start(self.router("/"), port)
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console")
            .field("hosts", &self.0.hosts)
            .field("backup_directory", &self.0.context.backup_directory)
            .finish_non_exhaustive()
    }
}

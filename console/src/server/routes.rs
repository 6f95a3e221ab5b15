//! The table of the API's routes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use axum::http::StatusCode;
use ringlog::Error;
use ringlog::admin::Admin;

use super::history::History;
use super::overviews::Overviews;
use super::reply::Reply;
use super::threads::Threads;
use crate::protocol::{
    self, Backup, Call, GetHistory, GetOverview, OverviewPage, Permission, Sample,
};

/// Enough for the longest names and a full page of ids.
const MAX_BODY_BYTES: usize = 64 << 10;

/// Enough for the plan of a seek in the most partitions that a topic can have.
const MAX_PLAN_BYTES: usize = 16 << 20;

/// Returns all routes.
pub(super) fn all() -> Vec<Route> {
    vec![
        Route::with(overview),
        Route::new::<protocol::GetTopic>(),
        Route::new::<protocol::GetGroup>(),
        Route::new::<protocol::GetUnopenedGroups>(),
        Route::with(history),
        Route::new::<protocol::GetSeekPlan>(),
        Route::new::<protocol::GetDiagnosis>(),
        Route::new::<protocol::GetRecords>(),
        Route::new::<protocol::SearchRecords>(),
        Route::new::<protocol::GetRetries>(),
        Route::new::<protocol::GetDelayedKeys>(),
        Route::new::<protocol::GetDeadLetters>(),
        Route::new::<protocol::SearchDeadLetters>(),
        Route::new::<protocol::SetPaused>(),
        Route::new::<protocol::Seek>(),
        Route {
            max_body_bytes: MAX_PLAN_BYTES,
            ..Route::new::<protocol::ApplySeek>()
        },
        Route::new::<protocol::RetryNow>(),
        Route::new::<protocol::DeadLetterNow>(),
        Route::new::<protocol::Redrive>(),
        Route::new::<protocol::DeleteDeadLetters>(),
        Route::with(back_up),
    ]
}

/// What calls operate on.
pub(super) struct Context {
    pub(super) admin: Admin,
    pub(super) overviews: Overviews,
    pub(super) history: History,
    pub(super) backup_directory: Option<PathBuf>,
}

fn overview(call: &GetOverview, context: &Context) -> Result<OverviewPage, Error> {
    let overview = context
        .overviews
        .get(Instant::now(), || context.admin.overview())?;

    call.select(Arc::unwrap_or_clone(overview))
}

fn history(call: &GetHistory, context: &Context) -> Result<Vec<Sample>, Error> {
    Ok(context.history.samples(&call.topic, &call.group))
}

fn back_up(backup: &Backup, context: &Context) -> Result<protocol::BackupReport, Error> {
    match &context.backup_directory {
        Some(directory) => backup.run_in(&context.admin, directory),
        None => backup.run(&context.admin),
    }
}

/// The route of one [`Call`].
pub(super) struct Route {
    pub(super) name: &'static str,
    pub(super) permission: Permission,
    pub(super) max_body_bytes: usize,
    pub(super) threads: Threads,
    parse: Box<Parse>,
}

type Parse = dyn Fn(&[u8]) -> Result<ParsedCall, Reply> + Send + Sync;

impl Route {
    fn new<C: Call>() -> Self {
        Self::with(|call: &C, context| call.run(&context.admin))
    }

    /// Creates the route of a call that needs more than the [`Admin`].
    fn with<C: Call>(run: fn(&C, &Context) -> Result<C::Output, Error>) -> Self {
        let parse = move |parameters: &[u8]| {
            let call: C = deserialize(parameters)?;

            Ok(ParsedCall {
                parameters: serde_json::to_vec(&call).unwrap_or_else(|_| parameters.to_vec()),
                run: Box::new(move |context| Ok(Reply::output(&run(&call, context)?))),
            })
        };

        Self {
            name: C::NAME,
            permission: C::PERMISSION,
            max_body_bytes: MAX_BODY_BYTES,
            threads: Threads::new(),
            parse: Box::new(parse),
        }
    }

    /// Parses the query string of a read, or the body of a change.
    pub(super) fn parse(&self, parameters: &[u8]) -> Result<ParsedCall, Reply> {
        (self.parse)(parameters)
    }
}

fn deserialize<C: Call>(parameters: &[u8]) -> Result<C, Reply> {
    let call = if C::PERMISSION == Permission::Change {
        serde_json::from_slice(parameters).map_err(|error| error.to_string())
    } else {
        serde_urlencoded::from_bytes(parameters).map_err(|error| error.to_string())
    };

    call.map_err(|error| {
        Reply::problem(
            StatusCode::BAD_REQUEST,
            format!("invalid parameters: {error}"),
        )
    })
}

/// A call of any type.
pub(super) struct ParsedCall {
    /// Its parameters as compact JSON.
    pub(super) parameters: Vec<u8>,
    run: Box<Run>,
}

type Run = dyn Fn(&Context) -> Result<Reply, Error> + Send;

impl ParsedCall {
    /// Carries the call out. This blocks.
    pub(super) fn run(&self, context: &Context) -> Reply {
        match catch_unwind(AssertUnwindSafe(|| (self.run)(context))) {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => error.into(),
            Err(_) => Reply::panicked("the call"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library contains the panics of user code, so no real call can show this.
    #[test]
    fn call_that_panics_has_status_500_without_the_message() {
        let admin = Admin::new(&ringlog::Broker::new());
        let context = Context {
            history: History::start(admin.clone()),
            admin,
            overviews: Overviews::default(),
            backup_directory: None,
        };
        let route = Route::with::<GetOverview>(|_, _| panic!("a payload"));

        let reply = route.parse(b"").unwrap().run(&context);
        assert_eq!(reply.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert!(!String::from_utf8_lossy(&reply.body).contains("payload"));
    }
}

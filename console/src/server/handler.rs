//! Answering a request.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{OriginalUri, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};

use super::connections::AuthenticatedFlag;
use super::hosts::Hosts;
use super::log::ChangeLog;
use super::repeats::Repeats;
use super::reply::{self, Reply};
use super::request::{check_origin, idempotency_key, json_body};
use super::routes::{Context, Route};
use crate::access::{Access, AccessPolicy};
use crate::page;
use crate::protocol::{Permission, Session};

/// The state of a console.
pub(super) struct Handler {
    pub(super) context: Context,
    pub(super) policy: Box<dyn AccessPolicy>,
    pub(super) hosts: Hosts,
    pub(super) log: ChangeLog,
    pub(super) routes: Vec<Route>,
    pub(super) repeats: Repeats,
}

impl Handler {
    /// Answers a request whose path is relative to the console's.
    pub(super) async fn answer(self: Arc<Self>, request: Request) -> Response {
        let (request, body) = request.into_parts();

        reply::secure(self.dispatch(&request, body).await)
    }

    async fn dispatch(self: &Arc<Self>, request: &Parts, body: Body) -> Result<Response, Reply> {
        let host = self.hosts.check(request)?;

        let Some(name) = request.uri.path().strip_prefix("/api/") else {
            return serve_file(request);
        };

        check_origin(&request.headers, &host)?;
        let route = self.routes.iter().find(|route| route.name == name);

        // This precedes the other refusals, so that a stranger learns nothing about the routes.
        let needed = route.map(|route| route.permission);
        let access = self.authorize(&request.headers, needed)?;

        if let Some(authenticated) = request.extensions.get::<AuthenticatedFlag>() {
            authenticated.set();
        }

        let Some(route) = route else {
            return self.answer_without_route(name, &access, request);
        };

        let is_change = route.permission == Permission::Change;
        let method = if is_change { Method::POST } else { Method::GET };
        if request.method != method {
            return Ok(wrong_method(&method));
        }

        let reply = if is_change {
            self.change(route, &access, request, body).await?
        } else {
            self.read(route, request).await?
        };
        Ok(reply.for_caller(&access).into_response())
    }

    /// Enforces the access policy. If `needed` is `None`, any permission is enough.
    fn authorize(&self, headers: &HeaderMap, needed: Option<Permission>) -> Result<Access, Reply> {
        let access = catch_unwind(AssertUnwindSafe(|| self.policy.access(headers)));
        let access = access.map_err(|_| Reply::panicked("the access policy"))?;

        let Some(access) = access.filter(|access| !access.permissions().is_empty()) else {
            let error = "the request has no valid credentials";
            return Err(Reply::problem(StatusCode::UNAUTHORIZED, error));
        };

        if let Some(needed) = needed
            && !access.permissions().contains(&needed)
        {
            let error = format!("the request lacks the permission `{needed:?}`");
            return Err(Reply::problem(StatusCode::FORBIDDEN, error));
        }
        Ok(access)
    }

    /// Only `session` has no route, because it describes the request and does not call the broker.
    fn answer_without_route(
        &self,
        name: &str,
        access: &Access,
        request: &Parts,
    ) -> Result<Response, Reply> {
        if name != "session" {
            return Err(not_found());
        }
        if request.method != Method::GET {
            return Ok(wrong_method(&Method::GET));
        }

        let session = Session {
            permissions: access.permissions().to_vec(),
            backups: self.context.backup_directory.is_some(),
        };
        Ok(Reply::output(&session).into_response())
    }

    async fn read(self: &Arc<Self>, route: &Route, request: &Parts) -> Result<Reply, Reply> {
        let query = request.uri.query().unwrap_or_default();
        let call = route.parse(query.as_bytes())?;

        let handler = Arc::clone(self);
        let reply = route.threads.start(move || call.run(&handler.context))?;
        Ok(reply.wait().await)
    }

    async fn change(
        self: &Arc<Self>,
        route: &Route,
        access: &Access,
        request: &Parts,
        body: Body,
    ) -> Result<Reply, Reply> {
        let body = json_body(&request.headers, body, route.max_body_bytes).await?;
        let key = idempotency_key(&request.headers)?;
        let call = route.parse(&body)?;

        // This future is dropped if the client disconnects, so the call's thread writes the log.
        let handler = Arc::clone(self);
        let caller = access.caller().to_owned();
        let name = route.name;
        let run = move || {
            let reply = call.run(&handler.context);
            handler.context.overviews.invalidate();
            handler.log.record(&caller, name, &call.parameters, &reply);
            reply
        };

        let identity = (access.caller(), name, &body);
        let start = || route.threads.start(run);
        let reply = self.repeats.find_or_start(key, identity, start)?;
        Ok(reply.wait().await)
    }
}

fn serve_file(request: &Parts) -> Result<Response, Reply> {
    let path = request.uri.path().strip_prefix('/');
    let file = path.and_then(page::find).ok_or_else(not_found)?;
    if request.method != Method::GET {
        return Ok(wrong_method(&Method::GET));
    }

    // The page's relative URLs need a trailing slash. The redirect is relative too, because a proxy
    // may have removed a prefix.
    if request.uri.path() == "/"
        && let Some(OriginalUri(uri)) = request.extensions.get()
        && let Some((_, last_segment)) = uri.path().rsplit_once('/')
        && !last_segment.is_empty()
    {
        return Ok(Redirect::temporary(&format!("./{last_segment}/")).into_response());
    }

    Ok(([(header::CONTENT_TYPE, file.content_type)], file.content).into_response())
}

fn not_found() -> Reply {
    Reply::problem(StatusCode::NOT_FOUND, "the console has no such route")
}

fn wrong_method(allowed: &Method) -> Response {
    let error = format!("this route needs the method {allowed}");
    let reply = Reply::problem(StatusCode::METHOD_NOT_ALLOWED, error);

    ([(header::ALLOW, allowed.as_str())], reply).into_response()
}

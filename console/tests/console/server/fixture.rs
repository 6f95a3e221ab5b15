//! A broker with failures, a valid request for each route, and a client that needs no socket.

use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, Request};
use ringlog::admin::Admin;
use ringlog::config::RetentionPolicy;
use ringlog::{Broker, DeliveryOrder, Failure, GroupConfig, RetryPolicy, StartAt, TopicConfig};
use ringlog_console::protocol::Problem;
use ringlog_console::{Access, Console, Permission};
use serde_json::{Value, json};
use tower::ServiceExt;

/// Ends a test that would otherwise hang. No passing test waits for it.
pub(super) const WATCHDOG: Duration = Duration::from_secs(60);

/// The payloads, keys and errors of the broker all contain this text.
pub(super) const SECRET: &str = "SECRET";

/// A policy that trusts the headers `user` and `permissions`, as a policy for a cookie would.
pub(super) fn trust_headers(headers: &HeaderMap) -> Option<Access> {
    let user = String::from_utf8_lossy(headers.get("user")?.as_bytes());
    let permissions = headers.get("permissions")?.as_bytes();
    let permissions: Vec<Permission> = serde_json::from_slice(permissions).unwrap();

    Some(Access::new(user, permissions))
}

/// A broker whose group `jobs/workers` has a dead letter, and a retry that delays a key.
pub(super) struct Fixture {
    pub(super) broker: Broker,
    pub(super) admin: Admin,
    log: Arc<Mutex<Vec<String>>>,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let broker = Broker::new();
        let config = TopicConfig::<String>::new()
            .key(|job| job)
            .retention(RetentionPolicy::Recent);
        let jobs = broker
            .create_topic("jobs", config.format_with(String::clone))
            .unwrap();

        let retry = RetryPolicy::fixed(5, Duration::from_secs(3600));
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Key)
            .retry(retry);
        let mut worker = jobs
            .group("workers", config)
            .unwrap()
            .consumer("worker")
            .unwrap();

        let error = format!("{SECRET} error");
        for (key, failure) in [("a", Failure::reject(error.clone())), ("b", error.into())] {
            jobs.publish(format!("{SECRET} {key}")).unwrap();
            worker
                .recv_timeout(1, WATCHDOG)
                .unwrap()
                .nack(failure)
                .unwrap();
        }
        drop(worker);

        Self {
            admin: Admin::new(&broker),
            broker,
            log: Arc::default(),
        }
    }

    pub(super) fn console(&self) -> Console {
        let log = Arc::clone(&self.log);

        Console::new(self.admin.clone(), trust_headers)
            .log_changes_with(move |line| log.lock().unwrap().push(line.into()))
    }

    pub(super) fn router(&self) -> Router {
        self.console().router("/")
    }

    pub(super) fn log(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.admin.group("jobs", "workers").unwrap().summary.paused
    }

    /// Returns everything that a change can affect.
    pub(super) fn state(&self) -> Value {
        let group = self.admin.group("jobs", "workers").unwrap();
        let dead_letters = self
            .admin
            .dead_letters("jobs", "workers", None, 10)
            .unwrap();
        let first = ringlog::Position {
            partition: 0,
            offset: 0,
        };
        let retries = self.admin.retries("jobs", "workers", first, 10).unwrap();

        json!([group.summary, group.partitions, dead_letters, retries])
    }

    /// Returns a valid request for a route, and the permission that it should need.
    pub(super) fn example(&self, name: &str) -> (Permission, Call) {
        let read =
            |permission, query: &str| (permission, Call::get(&format!("/api/{name}?{query}")));
        let change = |parameters| (Permission::Change, Call::change(name, parameters));

        let group = "topic=jobs&group=workers";
        let position = json!({ "partition": 0, "offset": 1 });
        let dead_letters = self.admin.dead_letters("jobs", "workers", None, 1).unwrap();

        match name {
            "overview" | "unopened-groups" => read(Permission::View, ""),
            "topic" => read(Permission::View, "topic=jobs"),
            "group" | "history" => read(Permission::View, group),
            "seek-plan" => read(Permission::View, &format!("{group}&to=%22earliest%22")),
            "diagnosis" => read(Permission::ReadData, &format!("{group}&partition=0")),
            "records" => read(Permission::ReadData, "topic=jobs&partition=0"),
            "search-records" => {
                let query = format!("topic=jobs&partition=0&key={SECRET}+b");
                read(Permission::ReadData, &query)
            }
            "retries" | "delayed-keys" | "dead-letters" | "search-dead-letters" => {
                read(Permission::ReadData, group)
            }
            "set-paused" => change(json!({ "paused": true })),
            "seek" => change(json!({ "to": "earliest" })),
            "apply-seek" => {
                let plan = self
                    .admin
                    .plan_seek("jobs", "workers", None, StartAt::Earliest);
                change(json!({ "plan": plan.unwrap() }))
            }
            "retry-now" | "dead-letter-now" => change(json!({ "position": position })),
            "redrive" | "delete-dead-letters" => change(json!({ "ids": [dead_letters[0].id] })),
            "backup" => (
                Permission::Change,
                Call::post(name, json!({ "name": "monday" })),
            ),
            _ => panic!("add an example of the route `{name}`"),
        }
    }
}

/// Returns the names of all routes, from the table that registers them.
pub(super) fn routes() -> Vec<&'static str> {
    let console = Console::new(Admin::new(&Broker::new()), trust_headers);

    console.call_names().collect()
}

/// A request. It starts out valid, and with all permissions.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    pub(super) uri: String,
    pub(super) headers: HeaderMap,
    pub(super) body: String,
}

impl Call {
    pub(super) fn get(uri: &str) -> Self {
        let call = Self {
            method: Method::GET,
            uri: uri.into(),
            headers: HeaderMap::new(),
            body: String::new(),
        };

        call.with("host", "localhost:3000")
            .with("user", "ada")
            .allowed(&Permission::ALL)
    }

    pub(super) fn post(name: &str, body: Value) -> Self {
        let call = Self {
            method: Method::POST,
            body: body.to_string(),
            ..Self::get(&format!("/api/{name}"))
        };

        call.with("content-type", "application/json")
            .with("idempotency-key", "key")
    }

    /// Returns a change of the group `jobs/workers`.
    pub(super) fn change(name: &str, mut parameters: Value) -> Self {
        parameters["topic"] = "jobs".into();
        parameters["group"] = "workers".into();

        Self::post(name, parameters)
    }

    pub(super) fn pause() -> Self {
        Self::change("set-paused", json!({ "paused": true }))
    }

    pub(super) fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers
            .insert(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        self
    }

    pub(super) fn without(mut self, name: &str) -> Self {
        self.headers.remove(name);
        self
    }

    pub(super) fn allowed(self, permissions: &[Permission]) -> Self {
        self.with("permissions", &json!(permissions).to_string())
    }

    /// Sends the request, and checks what must hold for every response.
    pub(super) async fn send(self, router: &Router) -> Answer {
        let request = Request::builder().method(self.method).uri(self.uri);
        let mut request = request.body(Body::from(self.body)).unwrap();
        *request.headers_mut() = self.headers;

        let response = tokio::time::timeout(WATCHDOG, router.clone().oneshot(request)).await;
        let (head, body) = response.unwrap().unwrap().into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();

        let answer = Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8_lossy(&body).into(),
        };
        answer.check();
        answer
    }
}

#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: String,
}

impl Answer {
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect(&self.body)
    }

    fn check(&self) {
        assert_eq!(self.headers["cache-control"], "no-store");
        assert_eq!(self.headers["referrer-policy"], "no-referrer");
        assert_eq!(self.headers["x-content-type-options"], "nosniff");
        assert!(
            !self
                .headers
                .keys()
                .any(|name| name.as_str().starts_with("access-control"))
        );

        let policy = self.headers["content-security-policy"].to_str().unwrap();
        for directive in [
            "default-src 'none';",
            "script-src 'self';",
            "frame-ancestors 'none';",
            "require-trusted-types-for 'script';",
        ] {
            assert!(policy.contains(directive), "{policy}");
        }

        if self.status >= 400 {
            assert_eq!(self.headers["content-type"], "application/json");
            serde_json::from_str::<Problem>(&self.body).expect(&self.body);
        }
    }
}

/// Holds the threads that arrive at it until it is opened.
#[derive(Clone, Default)]
pub(super) struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    arrivals: usize,
    is_open: bool,
}

impl Gate {
    pub(super) fn pass(&self) {
        self.update(|state| state.arrivals += 1);
        self.wait_until(|state| state.is_open);
    }

    pub(super) fn open(&self) {
        self.update(|state| state.is_open = true);
    }

    pub(super) fn arrivals(&self) -> usize {
        self.0.0.lock().unwrap().arrivals
    }

    pub(super) async fn wait_for_arrivals(&self, count: usize) {
        let gate = self.clone();
        let wait = move || gate.wait_until(|state| state.arrivals >= count);

        tokio::task::spawn_blocking(wait).await.unwrap();
    }

    fn update(&self, change: impl FnOnce(&mut GateState)) {
        let (state, changed) = &*self.0;

        change(&mut state.lock().unwrap());
        changed.notify_all();
    }

    fn wait_until(&self, condition: impl Fn(&GateState) -> bool) {
        let (state, changed) = &*self.0;
        let wait = changed.wait_timeout_while(state.lock().unwrap(), WATCHDOG, |s| !condition(s));

        assert!(!wait.unwrap().1.timed_out());
    }
}

//! Imaginary customers, with their endpoints and their events.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use ringlog::{PublishErrorKind, Topic};
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::webhooks::Event;

/// The customers in the order in which they get events. The busy ones appear several times.
const ROUND: [&str; 10] = [
    "acme", "globex", "initech", "hooli", "acme", "umbrella", "globex", "acme", "hooli", "acme",
];
const EVENT_TYPES: [&str; 3] = ["order.created", "invoice.paid", "order.shipped"];

const EVENT_INTERVAL: Duration = Duration::from_millis(100);
const ENDPOINT_LATENCY: Duration = Duration::from_millis(20);

type Answer = (StatusCode, &'static str);

/// The answers of the endpoints that have not been repaired, by customer.
type Faults = Arc<Mutex<HashMap<&'static str, Answer>>>;

/// Returns the customers' endpoints, and the routes that repair them.
pub fn endpoints() -> Router {
    let outage = (
        StatusCode::SERVICE_UNAVAILABLE,
        "the database orders-db is not accepting connections",
    );
    let refusal = (
        StatusCode::UNAUTHORIZED,
        "the webhook's signing secret has expired",
    );
    let faults = HashMap::from([("globex", outage), ("initech", refusal)]);

    Router::new()
        .route("/demo/{customer}", post(receive))
        .route("/demo/{customer}/repair", post(repair))
        .with_state(Arc::new(Mutex::new(faults)))
}

async fn receive(
    State(faults): State<Faults>,
    Path(customer): Path<String>,
    _body: String,
) -> Answer {
    sleep(ENDPOINT_LATENCY).await;

    let fault = faults.lock().unwrap().get(&*customer).copied();
    fault.unwrap_or((StatusCode::OK, ""))
}

async fn repair(State(faults): State<Faults>, Path(customer): Path<String>) -> Answer {
    match faults.lock().unwrap().remove(&*customer) {
        Some(_) => (StatusCode::OK, "The endpoint works again.\n"),
        None => (
            StatusCode::NOT_FOUND,
            "This customer has no failing endpoint.\n",
        ),
    }
}

/// Publishes events for the [`endpoints`] of the service at `url`, until the broker closes.
pub async fn publish(events: Topic<Event>, url: String) {
    let mut ticks = interval(EVENT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for (number, customer) in ROUND.into_iter().cycle().enumerate() {
        ticks.tick().await;

        let event = Event {
            customer: customer.into(),
            url: format!("{url}/demo/{customer}"),
            data: json!({ "type": EVENT_TYPES[number % EVENT_TYPES.len()], "order": 1000 + number }),
        };

        // The topic fills up if an operator pauses a group. The traffic continues after a resume.
        if let Err(error) = events.publish_async(event).await
            && matches!(error.kind, PublishErrorKind::Closed { .. })
        {
            return;
        }
    }
}

/// Says what is wrong in the service at `url`, and how to repair it.
pub fn instructions(url: &str) -> String {
    format!(
        "The service sends events to five customers. Open the group `webhooks` to see two of them fail.

The endpoint of globex is down, so its events wait for a retry and the lag grows. Repair it, and
then retry its oldest event in the console:

  curl -X POST {url}/demo/globex/repair

The endpoint of initech refuses its events, so they become dead letters. Repair it, and then
redrive them in the console:

  curl -X POST {url}/demo/initech/repair"
    )
}

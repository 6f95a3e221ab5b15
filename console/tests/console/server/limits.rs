//! Bounds on requests, pages and threads, and the statuses of errors.

use ringlog::TopicConfig;
use serde_json::json;
use tokio::task::JoinSet;

use super::fixture::{Call, Fixture, Gate, WATCHDOG, routes};

#[tokio::test]
async fn every_page_has_a_limit() {
    let fixture = Fixture::new();
    let router = fixture.router();

    for name in routes() {
        let (_, call) = fixture.example(name);
        let without_pages = ["diagnosis", "history", "seek-plan", "unopened-groups"];
        if call.method == "POST" || without_pages.contains(&name) {
            continue;
        }

        let has_payloads = name.ends_with("records") || name.ends_with("dead-letters");
        let max = if has_payloads { 100 } else { 1000 };

        for (limit, status) in [(max, 200), (max + 1, 422)] {
            let call = Call::get(&format!("{}&limit={limit}", call.uri));
            assert_eq!(call.send(&router).await.status, status, "{name}");
        }
    }

    let config = TopicConfig::<u8>::new().partitions(101).capacity(1);
    fixture.broker.create_topic("wide", config).unwrap();
    for (query, expected) in [
        ("", 100),
        ("&limit=7", 7),
        ("&skip=100", 1),
        ("&skip=200", 0),
    ] {
        let answer = Call::get(&format!("/api/topic?topic=wide{query}"))
            .send(&router)
            .await;
        assert_eq!(
            answer.json()["partitions"].as_array().unwrap().len(),
            expected
        );
    }
}

#[tokio::test]
async fn bodies_keys_and_selections_are_bounded() {
    let fixture = Fixture::new();
    let router = fixture.router();

    let mut padded = Call::pause();
    padded.body += &" ".repeat(64 * 1024);
    assert_eq!(padded.send(&router).await.status, 413);

    for key in [String::new(), "k".repeat(65)] {
        let call = Call::pause().with("idempotency-key", &key);
        assert_eq!(call.send(&router).await.status, 400);
    }
    assert!(!fixture.is_paused());

    let id = fixture
        .admin
        .dead_letters("jobs", "workers", None, 1)
        .unwrap()[0]
        .id;
    for (count, status) in [(1001, 422), (1000, 200)] {
        let call = Call::change("delete-dead-letters", json!({ "ids": vec![id; count] }));
        let call = call.with("idempotency-key", &count.to_string());
        assert_eq!(call.send(&router).await.status, status);
    }
}

#[tokio::test]
async fn errors_have_their_statuses() {
    let fixture = Fixture::new();
    let router = fixture.router();

    for (call, status) in [
        (Call::get("/nothing"), 404),
        (Call::get("/../Cargo.toml"), 404),
        (Call::get("/api/nothing"), 404),
        (Call::get("/api/topic?topic=nothing"), 404),
        (Call::get("/api/group?topic=jobs&group=nothing"), 404),
        (Call::get("/api/records?topic=jobs&partition=1"), 404),
        (Call::get("/api/records?topic=jobs"), 400),
        (Call::get("/api/overview?limit=-1"), 400),
        (Call::get("/api/overview?limt=1"), 400),
        (Call::change("set-paused", json!({ "paused": "yes" })), 400),
        (Call::post("backup", json!({ "name": "monday" })), 422),
    ] {
        assert_eq!(call.clone().send(&router).await.status, status, "{call:?}");
    }
}

#[tokio::test]
async fn hung_formatter_occupies_eight_threads_and_blocks_no_other_route() {
    let fixture = Fixture::new();
    let router = fixture.router();

    let gate = Gate::default();
    let formatter = gate.clone();
    let config = TopicConfig::<u8>::new().format_with(move |_| formatter.pass());
    let topic = fixture.broker.create_topic("hung", config).unwrap();
    topic.publish(0).unwrap();

    let records = Call::get("/api/records?topic=hung&partition=0");
    let mut hung = JoinSet::new();
    for _ in 0..8 {
        let call = records.clone();
        let router = router.clone();
        hung.spawn(async move { call.send(&router).await.status });
    }
    gate.wait_for_arrivals(8).await;

    // A client that gives up does not end its call.
    hung.shutdown().await;

    let healthy = Call::get("/api/records?topic=jobs&partition=0");
    assert_eq!(healthy.clone().send(&router).await.status, 503);
    for name in ["overview", "dead-letters", "set-paused"] {
        assert_eq!(fixture.example(name).1.send(&router).await.status, 200);
    }

    gate.open();
    let recovery = async {
        while healthy.clone().send(&router).await.status != 200 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WATCHDOG, recovery).await.unwrap();
}

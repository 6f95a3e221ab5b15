//! Requests that a browser sends for another site, with the operator's credentials.

use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::http::Method;

use super::fixture::{Call, Fixture, routes};

#[tokio::test]
async fn every_route_refuses_another_origin() {
    let fixture = Fixture::new();
    let router = fixture.router();

    for name in routes() {
        for (header, value) in [
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
            ("origin", "https://evil.example"),
            ("origin", "http://localhost:3001"),
            ("origin", "http://localhost:3000.evil.example"),
            ("origin", "null"),
        ] {
            let (_, call) = fixture.example(name);
            let answer = call.with(header, value).send(&router).await;
            assert_eq!(answer.status, 403, "{name} with {header}: {value}");
        }
    }
    assert!(fixture.log().is_empty());
}

#[tokio::test]
async fn own_origin_can_make_changes_and_another_site_can_link_to_the_page() {
    let router = Fixture::new().console().router("/");
    let through_proxy = Call::get("/api/session").with("origin", "https://jobs.example");

    for call in [
        Call::get("/api/session").with("origin", "http://localhost:3000"),
        through_proxy.with("sec-fetch-site", "same-origin"),
        Call::get("/").with("sec-fetch-site", "cross-site"),
    ] {
        assert_eq!(call.send(&router).await.status, 200);
    }

    let fixture = Fixture::new();
    let pause = Call::pause().with("origin", "http://localhost:3000");
    let pause = pause.with("content-type", "application/json; charset=utf-8");
    pause.send(&fixture.router()).await;
    assert!(fixture.is_paused());
}

#[tokio::test]
async fn what_a_browser_sends_without_a_preflight_changes_nothing() {
    let fixture = Fixture::new();
    let router = fixture.router();

    for content_type in [
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=x",
        "text/plain",
        "text/plain; application/json",
    ] {
        let post = Call::pause().with("content-type", content_type);
        assert_eq!(post.send(&router).await.status, 415, "{content_type}");
    }
    assert_eq!(
        Call::pause()
            .without("content-type")
            .send(&router)
            .await
            .status,
        415
    );
    assert_eq!(
        Call::pause()
            .without("idempotency-key")
            .send(&router)
            .await
            .status,
        400
    );

    let mut preflight = Call::pause().with("origin", "https://evil.example");
    preflight.method = Method::OPTIONS;
    assert_eq!(preflight.send(&router).await.status, 403);

    assert!(!fixture.is_paused());
}

#[tokio::test]
async fn host_must_be_listed() {
    let fixture = Fixture::new();
    let console = fixture.console().allow_host("jobs.example");
    let router = console.allow_host("10.0.0.7:8080").router("/");

    for (host, status) in [
        ("localhost", 200),
        ("127.0.0.1:1", 200),
        ("[::1]:3000", 200),
        ("JOBS.example:8443", 200),
        ("10.0.0.7:8080", 200),
        ("10.0.0.7:8081", 421),
        ("10.0.0.7", 421),
        ("evil.example", 421),
        ("localhost.evil.example", 421),
        ("evil.jobs.example", 421),
        ("evil.example@localhost", 400),
        ("localhost:evil.example", 400),
        ("", 400),
    ] {
        for path in ["/", "/api/overview"] {
            let answer = Call::get(path).with("host", host).send(&router).await;
            assert_eq!(answer.status, status, "{host}{path}");
        }
    }

    let answer = Call::pause()
        .with("host", "evil.example")
        .send(&router)
        .await;
    assert_eq!(answer.status, 421);
    assert!(!fixture.is_paused());
}

#[tokio::test]
async fn request_needs_one_host_in_its_headers_or_its_uri() {
    let router = Fixture::new().router();
    let mut two_hosts = Call::get("/");
    two_hosts
        .headers
        .append("host", "evil.example".parse().unwrap());

    for (call, status) in [
        (Call::get("/").without("host"), 400),
        (two_hosts, 400),
        (Call::get("http://evil.example/"), 400),
        (Call::get("http://evil.example/").without("host"), 421),
        (Call::get("http://localhost/").without("host"), 200),
    ] {
        assert_eq!(call.clone().send(&router).await.status, status, "{call:?}");
    }
}

#[test]
fn host_that_could_never_match_is_rejected() {
    let fixture = Fixture::new();

    for host in [
        "",
        "https://jobs.example",
        "jobs.example/",
        "*.example",
        "jobs:http",
    ] {
        let allow = AssertUnwindSafe(|| fixture.console().allow_host(host));
        assert!(catch_unwind(allow).is_err(), "{host}");
    }
}

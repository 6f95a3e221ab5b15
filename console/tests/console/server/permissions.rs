//! The access policy decides about every route.

use axum::http::{HeaderMap, Method};
use ringlog_console::{Access, Console, Permission};
use serde_json::json;

use super::fixture::{Call, Fixture, SECRET, routes};

#[tokio::test]
async fn every_route_needs_its_permission_and_no_other() {
    for name in routes() {
        let fixture = Fixture::new();
        let router = fixture.router();
        let (needed, call) = fixture.example(name);
        let before = fixture.state();

        let mut others = Permission::ALL.to_vec();
        others.retain(|permission| *permission != needed);
        for (refused, status) in [
            (call.clone().without("user"), 401),
            (call.clone().allowed(&[]), 401),
            (call.clone().allowed(&others), 403),
        ] {
            assert_eq!(refused.send(&router).await.status, status, "{name}");
        }
        assert_eq!(fixture.state(), before, "{name}");
        assert!(fixture.log().is_empty());

        // This console has no backup directory.
        let answer = call.allowed(&[needed]).send(&router).await;
        let succeeds = name != "backup";
        assert_eq!(
            answer.status,
            if succeeds { 200 } else { 422 },
            "{answer:?}"
        );

        let is_change = needed == Permission::Change;
        assert_eq!(fixture.state() != before, is_change && succeeds, "{name}");
        assert_eq!(fixture.log().len(), usize::from(is_change), "{name}");
    }
}

#[tokio::test]
async fn only_read_data_reveals_payloads_keys_and_errors() {
    for name in routes() {
        let fixture = Fixture::new();
        let (permission, call) = fixture.example(name);

        let answer = call.send(&fixture.router()).await;
        let is_revealed = answer.body.contains(SECRET);
        assert_eq!(
            is_revealed,
            permission == Permission::ReadData,
            "{name}: {answer:?}"
        );
        assert!(!fixture.log().concat().contains(SECRET));
    }
}

#[tokio::test]
async fn every_route_has_one_method() {
    let fixture = Fixture::new();
    let router = fixture.router();
    let before = fixture.state();

    for name in routes() {
        let (_, call) = fixture.example(name);

        for method in [Method::GET, Method::POST, Method::PUT, Method::OPTIONS] {
            if method != call.method {
                let answer = Call {
                    method,
                    ..call.clone()
                }
                .send(&router)
                .await;
                assert_eq!(answer.status, 405, "{name}");
                assert_eq!(answer.headers["allow"], call.method.as_str());
            }
        }
    }
    assert_eq!(fixture.state(), before);
}

#[tokio::test]
async fn session_needs_any_permission_and_the_page_none() {
    let router = Fixture::new().router();
    let session = Call::get("/api/session");

    let answer = session
        .clone()
        .allowed(&[Permission::Change])
        .send(&router)
        .await;
    assert_eq!(
        answer.json(),
        json!({ "permissions": ["change"], "backups": false })
    );

    let answer = session.allowed(&[]).send(&router).await;
    assert_eq!(answer.status, 401);
    assert_eq!(answer.headers["www-authenticate"], "Bearer");

    assert_eq!(
        Call::get("/").without("user").send(&router).await.status,
        200
    );
}

#[tokio::test]
async fn policy_that_panics_refuses() {
    let fixture = Fixture::new();
    let policy = |_: &HeaderMap| -> Option<Access> { panic!("{SECRET}") };
    let router = Console::new(fixture.admin.clone(), policy).router("/");

    let answer = Call::pause().send(&router).await;
    assert_eq!(answer.status, 500);
    assert!(!answer.body.contains(SECRET));
    assert!(!fixture.is_paused());
}

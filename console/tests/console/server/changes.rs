//! Repeated changes, the log of changes, and backups.

use std::process::Command;
use std::task::{Context, Waker};
use std::{env, pin};

use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::{GroupConfig, TopicConfig};
use ringlog_console::{Console, Permission};
use serde_json::json;

use super::fixture::{Call, Fixture, Gate, trust_headers};

#[tokio::test]
async fn repeat_gets_the_first_result_and_changes_nothing() {
    let fixture = Fixture::new();
    let router = fixture.router();
    let (_, delete) = fixture.example("delete-dead-letters");

    for _ in 0..2 {
        assert_eq!(delete.clone().send(&router).await.json(), 1);
    }
    assert_eq!(fixture.log().len(), 1);

    // The policy applies to a repeat too.
    let revoked = delete.clone().allowed(&[Permission::View]);
    assert_eq!(revoked.send(&router).await.status, 403);

    assert_eq!(
        delete
            .with("idempotency-key", "new")
            .send(&router)
            .await
            .json(),
        0
    );
}

#[tokio::test]
async fn key_of_another_request_is_refused() {
    let fixture = Fixture::new();
    let router = fixture.router();
    let (_, redrive) = fixture.example("redrive");
    redrive.clone().send(&router).await;
    let before = fixture.state();

    for call in [
        redrive.with("user", "bob"),
        Call::change("redrive", json!({ "ids": [] })),
        fixture.example("delete-dead-letters").1,
    ] {
        assert_eq!(call.send(&router).await.status, 409);
    }
    assert_eq!(fixture.state(), before);
}

#[tokio::test]
async fn change_whose_client_has_disconnected_is_logged_once_and_answers_its_repeats() {
    let fixture = Fixture::new();
    let gate = Gate::default();
    let log = gate.clone();
    let router = fixture
        .console()
        .log_changes_with(move |_| log.pass())
        .router("/");
    let (_, delete) = fixture.example("delete-dead-letters");

    let mut context = Context::from_waker(Waker::noop());
    let mut first = Box::pin(delete.clone().send(&router));
    assert!(first.as_mut().poll(&mut context).is_pending());
    drop(first);
    gate.wait_for_arrivals(1).await;

    let mut concurrent = pin::pin!(delete.clone().send(&router));
    assert!(concurrent.as_mut().poll(&mut context).is_pending());
    gate.open();

    assert_eq!(concurrent.await.json(), 1);
    assert_eq!(delete.send(&router).await.json(), 1);
    assert_eq!(gate.arrivals(), 1);
}

#[tokio::test]
async fn oldest_finished_change_is_forgotten_after_1024() {
    let fixture = Fixture::new();
    let gate = Gate::default();
    let log = gate.clone();
    let console = fixture.console().log_changes_with(move |line| {
        if line.contains("call=delete-dead-letters") {
            log.pass();
        }
    });
    let router = console.router("/");

    let (_, delete) = fixture.example("delete-dead-letters");
    let mut unfinished = pin::pin!(delete.clone().send(&router));
    assert!(
        unfinished
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    );

    let pause = |key: usize| Call::pause().with("idempotency-key", &key.to_string());
    for key in 0..1024 {
        pause(key).send(&router).await;
    }
    gate.open();
    assert_eq!(unfinished.await.json(), 1);
    assert_eq!(delete.send(&router).await.json(), 1);

    fixture.admin.resume("jobs", "workers").unwrap();
    pause(1).send(&router).await;
    assert!(!fixture.is_paused());
    pause(0).send(&router).await;
    assert!(fixture.is_paused());
}

#[tokio::test]
async fn log_has_the_caller_the_call_and_the_result_without_control_characters() {
    let fixture = Fixture::new();
    let router = fixture.router();
    Call::pause().send(&router).await;

    let parameters = json!({ "topic": "é\n\u{1b}\u{9b}\u{202e}", "group": "", "paused": true });
    let mut hostile = Call::post("set-paused", parameters).with("user", "eve\t\" call=x");
    hostile.body += "\r\n";
    hostile.with("idempotency-key", "other").send(&router).await;

    let expected = [
        concat!(
            r#"caller="ada" call=set-paused "#,
            r#"parameters={"topic":"jobs","group":"workers","paused":true} status=200 result=null"#,
        ),
        concat!(
            r#"caller="eve\t\" call=x" call=set-paused "#,
            r#"parameters={"topic":"é\n\u001b\u{9b}\u{202e}","group":"","paused":true} "#,
            r#"status=404 result={"error":"unknown topic `é\n\u001b\u{9b}\u{202e}`"}"#,
        ),
    ];
    assert_eq!(fixture.log(), expected);
}

/// The test runs itself in a child process, whose standard error stream it can read.
#[tokio::test]
async fn log_goes_to_stderr_by_default_and_if_its_writer_panics() {
    const CHILD: &str = "RINGLOG_CONSOLE_TEST_CHILD";

    if env::var_os(CHILD).is_some() {
        let fixture = Fixture::new();
        let default = Console::new(fixture.admin.clone(), trust_headers);
        let panicking = fixture.console().log_changes_with(|_| panic!());

        for console in [default, panicking] {
            assert_eq!(Call::pause().send(&console.router("/")).await.status, 200);
        }
        return;
    }

    let mut child = Command::new(env::current_exe().unwrap());
    let output = child
        .arg("log_goes_to_stderr")
        .env(CHILD, "")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert_eq!(
        stderr.matches("ringlog-console: caller=\"ada\"").count(),
        2,
        "{stderr}"
    );
}

#[tokio::test]
async fn overview_of_a_large_broker_shows_a_change_at_once() {
    let fixture = Fixture::new();
    let topic = fixture
        .broker
        .create_topic("wide", TopicConfig::<u8>::new())
        .unwrap();
    for index in 0..500 {
        topic
            .group(&index.to_string(), GroupConfig::earliest())
            .unwrap();
    }

    let router = fixture.router();
    let overview = Call::get("/api/overview?search=JOBS/work");
    let page = overview.clone().send(&router).await.json();
    assert_eq!(page["total_groups"], 1);
    assert_eq!(page["overview"]["groups"][0]["paused"], false);

    Call::pause().send(&router).await;
    let page = overview.send(&router).await.json();
    assert_eq!(page["overview"]["groups"][0]["paused"], true);
}

#[cfg(feature = "durable")]
#[tokio::test]
async fn backup_is_a_new_directory_in_the_backup_directory() {
    let directory = tempfile::tempdir().unwrap();
    let broker = ringlog::Broker::open(directory.path().join("data")).unwrap();
    let jobs = broker
        .create_topic("jobs", TopicConfig::<u8>::new().durable())
        .unwrap();
    jobs.publish(7).unwrap();

    let backups = directory.path().join("backups");
    let console =
        Console::new(ringlog::admin::Admin::new(&broker), trust_headers).log_changes_with(|_| {});
    let router = console.backup_directory(&backups).router("/");
    let back_up = |key: usize, name: &str| {
        let call = Call::post("backup", json!({ "name": name }));
        call.with("idempotency-key", &key.to_string()).send(&router)
    };

    let path = backups.join("monday");
    assert_eq!(back_up(99, "monday").await.json(), json!({ "path": path }));
    let restored = ringlog::Broker::open(&path).unwrap();
    let topics = ringlog::admin::Admin::new(&restored).stored_topics();
    assert_eq!(topics.unwrap().len(), 1);

    std::fs::create_dir(backups.join("empty")).unwrap();
    let outside = directory.path().join("outside");
    let absolute = outside.to_str().unwrap();
    for (key, name) in [
        "monday",
        "empty",
        "",
        "..",
        ".hidden",
        "../outside",
        "a/b",
        "a\\b",
        absolute,
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(back_up(key, name).await.status, 422, "{name}");
    }
    assert_eq!(backups.read_dir().unwrap().count(), 2);
    assert!(!outside.exists());
}

#[tokio::test]
async fn seek_that_fails_after_its_first_partition_is_reported_as_partial() {
    struct FailsInSecondPartition;

    impl OffsetStore for FailsInSecondPartition {
        fn load(&self, key: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
            match key.partition {
                0 => Ok(None),
                _ => Err("it is offline".into()),
            }
        }

        fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
            Ok(())
        }
    }

    let fixture = Fixture::new();
    let config = TopicConfig::<u8>::new().partitions(2);
    let topic = fixture.broker.create_topic("wide", config).unwrap();
    let config = GroupConfig::earliest().offset_store(FailsInSecondPartition);
    topic.group("g", config).unwrap();

    for (partition, is_partial) in [(None, true), (Some(1), false)] {
        let seek =
            json!({ "topic": "wide", "group": "g", "partition": partition, "to": "committed" });
        let answer = Call::post("seek", seek).send(&fixture.router()).await;

        assert_eq!(answer.status, 503);
        assert_eq!(answer.json()["partial"] == true, is_partial);
    }
}

#[tokio::test]
async fn plan_for_many_partitions_is_applied_unless_it_is_outdated() {
    let fixture = Fixture::new();
    let router = fixture.router();
    let config = TopicConfig::<u8>::new().partitions(2000).capacity(2);
    let topic = fixture.broker.create_topic("wide", config).unwrap();
    let group = topic.group("g", GroupConfig::earliest()).unwrap();

    let get_plan = async || {
        let request = Call::get("/api/seek-plan?topic=wide&group=g&to=%22latest%22");
        let plan = request.send(&router).await.json();
        json!({ "topic": "wide", "group": "g", "plan": plan })
    };
    let apply = async |seek, key| {
        let request = Call::post("apply-seek", seek).with("idempotency-key", key);
        request.send(&router).await.status
    };

    let seek = get_plan().await;
    topic.publish_to(1999, 7).unwrap();
    group.seek(1999, ringlog::StartAt::Latest).unwrap();
    assert_eq!(apply(seek, "passed").await, 200);

    // This plan would now skip a record that it has not counted.
    let seek = get_plan().await;
    group.seek(1999, ringlog::StartAt::Earliest).unwrap();
    assert_eq!(apply(seek, "outdated").await, 412);
    assert_eq!(apply(get_plan().await, "current").await, 200);
}

#[tokio::test]
async fn plan_for_an_offset_that_is_too_large_names_the_valid_targets() {
    let to = "%7B%22offset%22:99999999999999999999999%7D";
    let request = Call::get(&format!("/api/seek-plan?topic=jobs&group=workers&to={to}"));
    let problem = request.send(&Fixture::new().router()).await.json();

    let error = problem["error"].as_str().unwrap();
    assert!(error.contains("a whole number from 0 to"), "{error}");
}

#[cfg(feature = "durable")]
#[test]
fn backup_without_a_console_is_refused_for_lack_of_a_directory() {
    use ringlog_console::protocol::{Backup, Call};

    let backup = Backup {
        name: "copy".into(),
    };
    let error = backup.run(&Fixture::new().admin).unwrap_err();

    assert!(error.to_string().contains("no backup directory"), "{error}");
}

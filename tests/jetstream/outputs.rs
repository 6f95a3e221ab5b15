//! The publishes that a commit waits for, and those that can never succeed.

use async_nats::jetstream::stream::Config;
use ringlog::TopicConfig;
use ringlog::error::StorageErrorKind as Kind;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{Broker, Error, Failure, Group, GroupConfig, PublishErrorKind};

use crate::nats::{Server, binary};
use crate::support::{
    Admin, CloseResultExt, Event, Json, TestResult, WATCHDOG, connect, connect_options, consume,
};
use crate::support::{event, events, keyed, millis, open, publish, retry_timeouts, run, settings};
use crate::support::{short_timeouts, storage_kind, wait_until};

const RESULTS: &str = "ringlog_r_0";

/// A process with the topic `t`, and the topic `r` for results.
struct Fixture {
    input: RemoteTopic<Event>,
    results: RemoteTopic<Event>,
    broker: Broker,
    admin: Admin,
    _server: Server,
}

impl Fixture {
    async fn new(results: TopicConfig<Event>) -> TestResult<Self> {
        Self::with(
            Server::start(),
            settings("a").request_timeout(millis(1000)),
            results,
        )
        .await
    }

    /// Returns a process that soon takes a missing stream for a deleted one.
    async fn with_short_session() -> TestResult<Self> {
        Self::with(Server::start(), short_timeouts("a"), keyed(1)).await
    }

    async fn with(
        server: Server,
        settings: JetStreamConfig,
        results: TopicConfig<Event>,
    ) -> TestResult<Self> {
        let broker = connect(&server.url(), settings).await?;
        let config = results.durable_with(Json);
        let open_results = async || broker.remote_topic_async("r", config.clone()).await;

        Ok(Self {
            input: open(&broker, keyed(1)).await?,
            results: retry_timeouts(open_results).await?,
            broker,
            admin: Admin::connect(&server).await?,
            _server: server,
        })
    }

    async fn group(&self, name: &str) -> Result<Group<Event>, Error> {
        retry_timeouts(async || self.input.group_async(name, GroupConfig::earliest()).await).await
    }

    async fn wait_for_commit(&self, group: &str, offset: u64) {
        let has_committed = async || self.admin.committed(group).await.unwrap() == offset;
        wait_until("the group commits", has_committed).await;
    }

    /// Waits for two heartbeats of a group, which gives it several occasions to commit.
    async fn wait_for_heartbeats(&self, group: &str) {
        let key = format!("{group}.sessions");

        for _ in 0..2 {
            let before = self.admin.entry(&key).await.unwrap();
            let has_changed = async || self.admin.entry(&key).await.unwrap() != before;
            wait_until("a heartbeat", has_changed).await;
        }
    }
}

#[test]
fn commit_does_not_wait_for_the_outputs_of_other_groups() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let enabled = fixture.admin.disable(RESULTS).await?;
        publish(&fixture.input, [0]).await?;

        let handler = fixture.group("handler").await?;
        let results = handler.output(&fixture.results)?;
        handler.subscribe("m", move |event| Ok(results.publish(*event).map(drop)?))?;
        wait_until("the ack", async || handler.stats().counters.acked == 1).await;

        let pull = fixture.group("pull").await?;
        let mut consumer = pull.consumer("m")?;
        let batch = consumer.recv_async(1).await?;
        drop(pull.output(&fixture.results)?.publish(event(0))?);
        batch.ack()?;

        let other = fixture.group("other").await?;
        other.subscribe("m", |_| Ok(()))?;
        fixture.wait_for_commit("other", 1).await;

        fixture.wait_for_heartbeats("pull").await;
        assert_eq!(fixture.admin.committed("handler").await?, 0);
        assert_eq!(fixture.admin.committed("pull").await?, 0);

        fixture.admin.context.update_stream(enabled).await?;
        fixture.wait_for_commit("handler", 1).await;
        fixture.wait_for_commit("pull", 1).await;
        Ok(())
    });
}

#[test]
fn commit_waits_for_a_publish_that_may_be_its_output() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let enabled = fixture.admin.disable(RESULTS).await?;
        publish(&fixture.input, [0]).await?;

        // A local group's handler publishes the result of a remote group's record.
        let local = fixture
            .broker
            .create_topic("local", TopicConfig::<Event>::new())?;
        let results = fixture.results.clone();
        let stage = local.subscribe(move |event| Ok(results.publish(*event).map(drop)?))?;

        let mut consumer = fixture.group("g").await?.consumer("m")?;
        let batch = consumer.recv_async(1).await?;
        local.publish(event(0))?;
        stage.unsubscribe(WATCHDOG)?;
        batch.ack()?;

        fixture.wait_for_heartbeats("g").await;
        assert_eq!(fixture.admin.committed("g").await?, 0);

        fixture.admin.context.update_stream(enabled).await?;
        fixture.wait_for_commit("g", 1).await;
        Ok(())
    });
}

#[test]
fn commit_waits_for_the_plain_publishes_of_a_handler() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let enabled = fixture.admin.disable(RESULTS).await?;
        publish(&fixture.input, [0]).await?;

        let group = fixture.group("g").await?;
        let results = fixture.results.clone();
        group.subscribe("m", move |event| Ok(results.publish(*event).map(drop)?))?;
        wait_until("the ack", async || group.stats().counters.acked == 1).await;

        // Nothing says whose result the publish is, so another group waits for it too.
        let other = fixture.group("other").await?;
        consume(&mut other.consumer("m")?, 1).await?;

        fixture.wait_for_heartbeats("other").await;
        assert_eq!(fixture.admin.committed("g").await?, 0);
        assert_eq!(fixture.admin.committed("other").await?, 0);

        fixture.admin.context.update_stream(enabled).await?;
        fixture.wait_for_commit("g", 1).await;
        assert_eq!(fixture.admin.events(RESULTS).await?, events([0]));
        fixture.wait_for_commit("other", 1).await;
        Ok(())
    });
}

#[test]
fn unsubscribe_does_not_wait_for_the_outputs_of_other_groups() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let enabled = fixture.admin.disable(RESULTS).await?;
        let output = fixture.group("stage").await?.output(&fixture.results)?;
        drop(output.publish(event(0))?);

        let subscription = fixture.group("g").await?.subscribe("m", |_| Ok(()))?;
        publish(&fixture.input, [0]).await?;
        subscription.unsubscribe(WATCHDOG)?;

        fixture.admin.context.update_stream(enabled).await?;
        Ok(())
    });
}

/// Checks that a record which has been accepted fails, and that the next one is not accepted.
async fn assert_refused(fixture: &Fixture, reason: &str) -> TestResult {
    let Fixture {
        results, broker, ..
    } = fixture;

    let error = results.publish(event(0))?.await.unwrap_err();
    assert!(error.to_string().contains(reason), "{error}");
    assert_eq!(storage_kind(results.flush_async().await), Kind::Rejected);
    assert_eq!(broker.storage_errors()[0].kind(), Kind::Rejected);

    assert_eq!(results.publish(event(1)).unwrap_err().value, event(1));
    assert_eq!(results.take_unconfirmed(), events([0]));
    Ok(results.flush_async().await?)
}

#[test]
fn publish_to_a_deleted_stream_fails_until_it_exists_again() {
    run(async {
        let fixture = Fixture::with_short_session().await?;
        let config = fixture.admin.update(RESULTS, |_| {}).await?;
        fixture.admin.context.delete_stream(RESULTS).await?;
        assert_refused(&fixture, "deleted").await?;

        fixture.admin.context.create_stream(config).await?;
        let is_accepted = async || fixture.results.publish(event(2)).is_ok();
        wait_until("a publish is accepted", is_accepted).await;

        fixture.results.flush_async().await?;
        assert_eq!(fixture.admin.events(RESULTS).await?, events([2]));
        Ok(())
    });
}

#[test]
fn publish_that_the_settings_of_its_stream_exclude_fails() {
    type Change = fn(&mut Config);
    let changes: [(Change, &str); 2] = [
        (|config| config.sealed = true, "sealed"),
        (|config| config.max_message_size = 8, "too large"),
    ];

    run(async {
        for (change, reason) in changes {
            let fixture = Fixture::new(keyed(1)).await?;
            fixture.admin.update(RESULTS, change).await?;
            assert_refused(&fixture, reason).await?;
        }
        Ok(())
    });
}

#[test]
fn publish_without_permission_fails() {
    let permissions = r#"{ publish: { deny: "ringlog.r.*" } }"#;
    let worker = format!("{{user: worker, password: p, permissions: {permissions}}}");
    let users = format!("[{{user: admin, password: p}}, {worker}]");
    let config = format!("authorization {{ users: {users} }}\nno_auth_user: admin");
    let server = Server::start_with(binary(), &config);

    run(async {
        let options = connect_options().user_and_password("worker".into(), "p".into());
        let settings = settings("a")
            .connect_options(options)
            .request_timeout(millis(1000));

        let fixture = Fixture::with(server, settings, keyed(1)).await?;
        assert_refused(&fixture, "permission").await
    });
}

#[test]
fn failed_records_occupy_capacity_until_they_are_taken() {
    run(async {
        let fixture = Fixture::new(keyed(1).capacity(2)).await?;
        let Fixture { results, admin, .. } = &fixture;

        // Both records are accepted before either fails.
        let limit = |config: &mut Config| config.max_message_size = 8;
        let unlimited = admin.disable(RESULTS).await?;
        let confirmations = [results.publish(event(0))?, results.publish(event(0))?];
        admin.update(RESULTS, limit).await?;
        for confirmation in confirmations {
            assert_eq!(storage_kind(confirmation.await), Kind::Rejected);
        }

        admin.context.update_stream(unlimited).await?;
        wait_until("the error names the remedy", async || {
            let error = results.publish(event(1)).unwrap_err();
            error.to_string().contains("take_unconfirmed")
        })
        .await;

        assert_eq!(results.take_unconfirmed(), events([0, 0]));
        results.publish(event(1))?.await?;
        Ok(())
    });
}

#[test]
fn record_whose_output_has_failed_is_delivered_again() {
    run(async {
        let fixture = Fixture::with_short_session().await?;
        fixture.admin.context.delete_stream(RESULTS).await?;

        // The first publish is accepted, so the record is acknowledged before its output fails.
        let group = fixture.group("g").await?;
        let output = group.output(&fixture.results)?;
        group.subscribe("m", move |event| match output.publish(*event) {
            Ok(_) => Ok(()),
            Err(error) => {
                assert!(matches!(error.kind, PublishErrorKind::Storage { .. }));
                Err(Failure::reject(error))
            }
        })?;
        publish(&fixture.input, [0]).await?;
        fixture.wait_for_commit("g", 1).await;

        let dead_letters =
            retry_timeouts(async || group.dead_letters_async(None, usize::MAX).await).await?;
        assert_eq!(dead_letters.len(), 1);
        assert!(dead_letters[0].to_string().contains("deleted"));

        let report = fixture.broker.close_async().await.into_report();
        assert_eq!(report.store_errors.len(), 1, "{report}");
        Ok(())
    });
}

#[test]
fn redriven_record_whose_output_has_failed_is_delivered_again() {
    run(async {
        let fixture = Fixture::with_short_session().await?;
        let group = fixture.group("g").await?;
        let output = group.output(&fixture.results)?;
        let mut calls = 0;
        group.subscribe("m", move |event| {
            calls += 1;
            match calls {
                // The publish is accepted, so the record is acknowledged before its output fails.
                2 => Ok(output.publish(*event).map(drop)?),
                _ => Err(Failure::reject(calls.to_string())),
            }
        })?;
        publish(&fixture.input, [0]).await?;
        fixture.wait_for_commit("g", 1).await;

        fixture.admin.context.delete_stream(RESULTS).await?;
        _ = retry_timeouts(async || group.redrive_async(["1".parse().unwrap()]).await).await?;

        wait_until("the third call has replaced the dead letter", async || {
            let all = group
                .dead_letters_async(None, usize::MAX)
                .await
                .unwrap_or_default();
            all.iter().map(|dead| dead.error().to_string()).eq(["3"])
        })
        .await;
        Ok(())
    });
}

//! The admin API on remote topics.

use std::time::Duration;

use futures::StreamExt;
use ringlog::admin::{self, BackendKind, Health, Payload};
use ringlog::codec::{Json, MessagePack};
use ringlog::error::StorageErrorKind;
use ringlog::message::Message;
use ringlog::{DeliveryOrder, Error, Failure, GroupConfig, RetryPolicy, StartAt, TopicConfig};
use serde_json::json;

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::*;

fn payloads(admin: &admin::Admin, topic: &str) -> Result<Vec<Payload>, Error> {
    let page = admin.records(topic, 0, Some(0), 100)?;

    Ok(page.records.into_iter().map(|r| r.payload).collect())
}

#[test]
fn pages_have_the_retained_records_and_change_nothing() {
    run(async {
        let server = Server::start();
        let client = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        declare_group(&topic).await?;
        publish(&topic, 0..50).await?;

        let stream = client.context.get_stream("ringlog_t_0").await?;
        stream.purge().sequence(6).await?;

        let bucket = client.state("KV_ringlog_t").await?;
        let admin = admin::Admin::new(&broker);

        let page = admin.records("t", 0, Some(0), 40)?;
        assert_eq!((page.retained, page.next), (5..50, 45));
        for (offset, record) in (5..45).zip(&page.records) {
            let message = stream.get_raw_message(offset + 1).await?;
            let value = serde_json::from_slice(&message.payload)?;

            assert_eq!(record.position, at(0, offset));
            assert_eq!(record.payload, Payload::Json(value));
        }
        assert_eq!(page.records.len(), 40);

        assert_eq!(
            admin.records("t", 0, None, 1)?.records[0].position.offset,
            49
        );
        let result = admin.records("t", 1, None, 1);
        assert!(matches!(result, Err(Error::PartitionNotFound(1))));

        let summary = admin.topic("t")?.summary;
        assert_eq!(summary.backend, BackendKind::JetStream);
        assert_eq!((summary.published, summary.retained), (50, 45));
        assert_eq!(admin.group("t", "g")?.summary.lag, 45);

        assert_eq!(client.state("ringlog_t_0").await?.consumer_count, 0);
        let after = client.state("KV_ringlog_t").await?;
        assert_eq!(after.last_sequence, bucket.last_sequence);
        Ok(())
    });
}

#[test]
fn message_looks_as_it_does_on_disk() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let admin = admin::Admin::new(&broker);
        let config = TopicConfig::<Message<String>>::new;

        for (name, config) in [
            ("json", config().durable_with(Json)),
            ("msgpack", config().durable_with(MessagePack)),
        ] {
            let topic = broker.remote_topic_async(name, config).await?;
            let group = topic.group_async("g", GroupConfig::earliest()).await?;
            let mut consumer = group.consumer("m")?;

            let mut expected = Vec::new();
            for text in ["hello".into(), "x".repeat(2 * Payload::MAX_LEN)] {
                let message = topic.message(text).with_key("k").with_header("a", "b");

                // These are the bytes that a durable topic stores.
                let whole = serde_json::to_vec(&message)?;
                expected.push(Payload::from_stored("json", &whole));

                drop(topic.publish_async(message).await?);
                let batch = consumer.recv_async(1).await?;
                batch.nack(Failure::reject("invalid"))?;
            }
            assert!(matches!(
                expected[..],
                [Payload::Json(_), Payload::Truncated(_)]
            ));

            assert_eq!(payloads(&admin, name)?, expected);
            let dead_letters = admin.dead_letters(name, "g", None, 10)?;
            assert!(dead_letters.iter().map(|d| &d.payload).eq(&expected));
        }
        Ok(())
    });
}

#[test]
fn formatter_gets_no_undecodable_records() {
    run(async {
        let server = Server::start();
        let client = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1).format_with(|event| event.id)).await?;
        declare_group(&topic).await?;

        for id in 0..3 {
            publish(&topic, [id]).await?;
        }
        client
            .context
            .publish("ringlog.t.0", "[]".into())
            .await?
            .await?;

        let admin = admin::Admin::new(&broker);
        let expected = [json!(0), json!(1), json!(2), json!([])].map(Payload::Json);
        assert_eq!(payloads(&admin, "t")?, expected);
        Ok(())
    });
}

#[test]
fn group_is_described_as_the_server_knows_it() {
    run(async {
        let server = Server::start();
        let config = || {
            let retry = RetryPolicy::fixed(5, Duration::from_secs(3600));
            GroupConfig::earliest()
                .order(DeliveryOrder::Shared)
                .retry(retry)
        };

        let operator = connect(&server.url(), settings("operator")).await?;
        let topic = open(&operator, keyed(2)).await?;
        topic.group_async("g", config()).await?;
        for id in 0..5 {
            drop(topic.publish_to_async(1, event(id)).await?);
            topic.flush_async().await?;
        }

        let admin = admin::Admin::with_stall_threshold(&operator, WATCHDOG);
        let overview = admin.overview()?;
        let (summary, group) = (&overview.topics[0], &overview.groups[0]);
        assert_eq!((summary.partitions, summary.published), (2, 5));
        assert_eq!(
            (group.health, group.lag, group.unacked),
            (Health::Stalled, 5, 5)
        );
        assert_eq!(group.reason, "No process owns partition 1.");
        assert_eq!(admin.group("t", "g")?.partitions[0].health, Health::Idle);

        // The worker settles records 0 and 2, rejects record 3, and keeps record 4.
        let worker = connect(&server.url(), settings("worker")).await?;
        let group = open(&worker, keyed(2))
            .await?
            .group_async("g", config())
            .await?;
        let mut consumer = group.consumer("m")?;
        receive(&mut consumer).await?.1.ack()?;
        receive(&mut consumer).await?.1.nack("unavailable")?;
        receive(&mut consumer).await?.1.ack()?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("invalid"))?;
        let _in_flight = receive(&mut consumer).await?;
        group.lag_async().await?;

        let describe = |admin: &admin::Admin| admin.group("t", "g").unwrap().summary;
        wait_until("the worker commits", async || describe(&admin).unacked == 2).await;

        for summary in [describe(&admin), describe(&admin::Admin::new(&worker))] {
            let counts = (
                summary.lag,
                summary.unacked,
                summary.waiting,
                summary.dead_letters,
            );
            assert_eq!(counts, (4, 2, 1, 1));
        }
        assert_eq!(describe(&admin).health, Health::Retrying);
        assert!(
            describe(&admin)
                .reason
                .starts_with("Process `worker` owns partition 1")
        );

        // An owner that makes no progress may have died.
        let impatient = admin::Admin::with_stall_threshold(&operator, millis(1));
        let is_stalled = async || describe(&impatient).health == Health::Stalled;
        wait_until("the partition counts as stalled", is_stalled).await;
        assert!(describe(&impatient).reason.contains("`worker`"));
        Ok(())
    });
}

#[test]
fn overview_has_local_figures_while_the_server_does_not_answer() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let config = settings("a").request_timeout(millis(500));
        let broker = connect(&proxy.url(), config).await?;

        let topic = open(&broker, keyed(2)).await?;
        declare_group(&topic).await?;
        publish(&topic, 0..3).await?;
        for name in ["u", "v", "w"] {
            let config = || keyed(1).durable_with(Json);
            retry_timeouts(async || broker.remote_topic_async(name, config()).await).await?;
        }

        let admin = admin::Admin::new(&broker);
        let is_healthy = async || admin.overview().unwrap().problems.is_empty();
        wait_until("the server answers in time", is_healthy).await;

        proxy.stall(Direction::ToClient);
        let overview = admin.overview()?;
        let summary = &overview.topics[0];
        assert_eq!((summary.partitions, summary.published), (2, 3));
        assert_eq!(overview.groups[0].health, Health::Stalled);

        let problems = format!("{:?}", overview.problems);
        for name in ["`t`", "`u`", "`v`", "`w`"] {
            assert!(problems.contains(name), "{problems}");
        }

        proxy.refuse();
        proxy.cut();
        assert_eq!(
            storage_kind(admin.topic("u")),
            StorageErrorKind::Unreachable
        );
        assert!(!admin.overview()?.problems.is_empty());

        proxy.restore();
        wait_until("the server answers again", is_healthy).await;
        Ok(())
    });
}

#[test]
fn overview_asks_about_all_topics_before_it_waits_for_any() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), settings("a")).await?;
        for name in ["u", "v", "w"] {
            broker
                .remote_topic_async(name, keyed(2).durable_with(Json))
                .await?;
        }

        let client = Admin::connect(&server).await?;
        let mut requests = client.client.subscribe("$JS.API.STREAM.>").await?;
        client.context.query_account().await?;

        proxy.stall(Direction::ToClient);
        let admin = admin::Admin::new(&broker);
        let overview = tokio::task::spawn_blocking(move || admin.overview());

        // Each topic has two partitions and its dead letters.
        for _ in 0..3 * 3 {
            requests.next().await;
        }
        proxy.restore();

        let problems = overview.await??.problems;
        assert!(problems.is_empty(), "{problems:?}");
        Ok(())
    });
}

#[test]
fn group_of_another_process_is_stored_with_its_owners() {
    run(async {
        let server = Server::start();
        let worker = connect(&server.url(), settings("worker")).await?;
        let topic = open(&worker, keyed(2)).await?;

        let retry = || RetryPolicy::fixed(5, Duration::from_secs(3600));
        let config = || {
            GroupConfig::earliest()
                .order(DeliveryOrder::Shared)
                .retry(retry())
        };
        let group = topic.group_async("g", config()).await?;
        topic.group_async("idle", GroupConfig::earliest()).await?;

        // An administrator has removed the keys of a third group.
        let client = Admin::connect(&server).await?;
        let deletion = client.context.publish("$KV.ringlog_t.gone.0", "".into());
        deletion.await?.await?;

        for id in 0..4 {
            drop(topic.publish_to_async(1, event(id)).await?);
            topic.flush_async().await?;
        }
        let mut consumer = group.consumer("m")?;
        receive(&mut consumer).await?.1.ack()?;
        receive(&mut consumer).await?.1.nack("unavailable")?;
        let failure = Failure::reject("invalid");
        receive(&mut consumer).await?.1.nack(failure)?;
        let _in_flight = receive(&mut consumer).await?;

        let operator = connect(&server.url(), settings("operator")).await?;
        let topic = open(&operator, keyed(2)).await?;
        let admin = admin::Admin::new(&operator);

        let stored = || admin.stored_topics().unwrap().remove(0).groups;
        wait_until("the worker commits", async || stored()[0].unacked == 2).await;

        let [g, idle] = &stored()[..] else {
            panic!("{:?}", stored());
        };
        assert_eq!(g.owners[1].as_deref(), Some("worker"));
        assert_eq!((&idle.owners[..], idle.unacked), (&[None, None][..], 4));

        #[cfg(any(feature = "browser", feature = "console"))]
        {
            use ringlog_console::protocol::{Call, GetUnopenedGroups};

            let unopened = GetUnopenedGroups {}.run(&admin)?;
            let expected = json!([
                { "topic": "t", "name": "g", "unacked": 2, "owners": ["worker"] },
                { "topic": "t", "name": "idle", "unacked": 4, "owners": [] },
            ]);
            assert_eq!(json!(unopened), expected);
        }

        // A process that has opened the group also describes the owners.
        topic.group_async("g", config()).await?;

        for admin in [&admin, &admin::Admin::new(&worker)] {
            let owner = admin.group("t", "g")?.partitions.remove(1).owner;
            assert_eq!(owner.as_deref(), Some("worker"));
        }
        Ok(())
    });
}

/// The console takes an overview every 10 seconds for its history, even if no page is open.
#[test]
fn overview_and_topic_do_not_read_the_groups_of_other_processes() {
    run(async {
        let server = Server::start();
        let worker = connect(&server.url(), settings("worker")).await?;
        let topic = open(&worker, keyed(2)).await?;
        declare_group(&topic).await?;
        worker.close_async().await?;

        let operator = connect(&server.url(), settings("operator")).await?;
        open(&operator, keyed(2)).await?;
        let admin = admin::Admin::new(&operator);

        let client = Admin::connect(&server).await?;
        let subject = "$JS.API.STREAM.MSG.GET.KV_ringlog_t";
        let mut requests = client.client.subscribe(subject).await?;
        client.context.query_account().await?;

        assert_eq!(admin.overview()?.groups, []);
        admin.topic("t")?;
        admin.stored_topics()?;

        // Only the last call asks for the group's two partitions and its settings.
        client.context.query_account().await?;
        requests.drain().await?;
        assert_eq!(requests.count().await, 3);
        Ok(())
    });
}

#[test]
fn operator_sees_a_postponed_record_and_the_dead_letter_of_a_worker_without_clone() {
    run(async {
        let server = Server::start();
        let config = || GroupConfig::without_clone(StartAt::Earliest);

        let operator = connect(&server.url(), settings("operator")).await?;
        let topic = open(&operator, keyed(1)).await?;
        let observed = topic.group_async("g", config()).await?;
        publish(&topic, 0..3).await?;

        let worker = connect(&server.url(), settings("worker")).await?;
        let topic = open(&worker, keyed(1)).await?;
        let mut consumer = topic.group_async("g", config()).await?.consumer("m")?;

        let hour = Duration::from_secs(3600);
        for failure in [Failure::reject("invalid"), Failure::postpone(hour)] {
            receive(&mut consumer).await?.1.nack(failure)?;
        }

        let admin = admin::Admin::with_stall_threshold(&operator, Duration::ZERO);
        let describe = || admin.group("t", "g").unwrap();
        let is_postponed = async || describe().partitions[0].health == Health::Postponed;
        wait_until("the worker commits", is_postponed).await;
        assert_eq!(describe().summary.unchanged_for, None);

        let dead_letters = observed.dead_letters_async(None, 1).await?;
        assert!(dead_letters[0].payload().is_some());
        Ok(())
    });
}

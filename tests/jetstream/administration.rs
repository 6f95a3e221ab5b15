//! Opening, changing and deleting topics, and servers with accounts, domains and permissions.

use std::time::Duration;

use futures::TryStreamExt;
use ringlog::codec::MessagePack;
use ringlog::error::StorageErrorKind as Kind;
use ringlog::{Broker, Error, Failure, GroupConfig, StartAt, TopicConfig};

use crate::nats::{Server, binary};
use crate::support::take_dead_letters;
use crate::support::{
    Admin, Event, TestResult, assert_clean, connect, connect_options, consume, declare_group,
    event, keyed, open, publish, receive, run, settings, storage_kind, wait_until,
};

const HOUR: Duration = Duration::from_secs(3600);

/// Opens the topic `t` in a new process.
async fn declare(server: &Server, config: TopicConfig<Event>) -> Result<(), Error> {
    let broker = connect(&server.url(), settings("a")).await.unwrap();

    open(&broker, config).await.map(drop)
}

async fn stream_names(server: &Server) -> TestResult<Vec<String>> {
    let admin = Admin::connect(server).await?;
    let mut names: Vec<_> = admin.context.stream_names().try_collect().await?;

    names.sort();
    Ok(names)
}

/// Makes every kind of request that a topic with one partition and a group needs.
async fn use_topic(broker: Broker, config: TopicConfig<Event>) -> TestResult {
    let topic = open(&broker, config).await?;
    let group = declare_group(&topic).await?;
    let mut consumer = group.consumer("m")?;
    publish(&topic, 0..3).await?;

    for _ in 0..2 {
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("no"))?;
    }
    assert_eq!(consume(&mut consumer, 1).await?, [2]);
    let has_both = async || {
        group
            .dead_letters_async(None, usize::MAX)
            .await
            .unwrap()
            .len()
            == 2
    };
    wait_until("the dead letters are stored", has_both).await;
    assert_eq!(take_dead_letters(&group).await?.len(), 2);

    group.seek_async(0, StartAt::Offset(2)).await?;
    assert_eq!(consume(&mut consumer, 1).await?, [2]);

    drop(consumer);
    assert_clean(broker.close_async().await);
    Ok(())
}

#[test]
fn metrics_can_be_reported_while_a_remote_topic_is_open() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        declare_group(&topic).await?;

        // The topic itself has no log in this process.
        ringlog::metrics::Reporter::new(&broker).report();
        Ok(())
    });
}

#[test]
fn opening_can_be_told_from_creating() {
    run(async {
        let server = Server::start();
        let missing = declare(&server, keyed(2).must_exist()).await;
        assert!(
            matches!(missing, Err(Error::TopicNotFound(_))),
            "{missing:?}"
        );
        assert!(stream_names(&server).await?.is_empty());

        declare(&server, keyed(2)).await?;
        Ok(declare(&server, keyed(2).must_exist()).await?)
    });
}

#[test]
fn topics_and_groups_are_listed_with_their_backlogs() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = connect(&server.url(), settings("service")).await?;
        let topic = open(&service, keyed(2).schema("event", 3).max_age(HOUR)).await?;
        for id in 0..5 {
            topic.publish_to_async(1, event(id)).await?.await?;
        }

        for (name, offset) in [("g", 2), ("deleted", 0), ("done", 5)] {
            let group = topic.group_async(name, GroupConfig::earliest()).await?;
            group.seek_async(1, StartAt::Offset(offset)).await?;
        }
        service
            .remote_topic_async("t_0", keyed(2).durable())
            .await?;
        service
            .remote_topic_async("invalid", keyed(1).durable())
            .await?;
        service.close_async().await?;

        // A group is deleted, the deletion of `t_0` is interrupted, and two streams are no topics.
        let bucket = admin.context.get_key_value("ringlog_t").await?;
        bucket.delete("deleted.0").await?;
        bucket.delete("deleted.1").await?;
        admin.context.delete_stream("KV_ringlog_t_0").await?;
        admin.context.delete_stream("ringlog_t_0_1").await?;
        admin.context.create_stream("ringlog_foreign_0").await?;
        admin
            .update("ringlog_invalid_0", |config| {
                let count = u32::MAX.to_string();
                config.metadata.insert("ringlog.partitions".into(), count);
            })
            .await?;

        let streams = stream_names(&server).await?;
        let tool = connect(&server.url(), settings("tool")).await?;
        let topics = ringlog::admin::Admin::new(&tool).stored_topics()?;
        assert_eq!(stream_names(&server).await?, streams);

        let [whole, partial] = &topics[..] else {
            panic!("{topics:?}");
        };
        assert_eq!((&*whole.name, &*whole.codec), ("t", "json"));
        assert_eq!(whole.schema, Some(("event".into(), 3)));
        assert_eq!(whole.max_age, Some(HOUR));
        assert_eq!(whole.partitions, [0..0, 0..5]);

        let groups = whole.groups.iter();
        let groups = Vec::from_iter(groups.map(|g| (&*g.name, g.committed.clone(), g.unacked)));
        assert_eq!(groups, [("done", vec![0, 5], 0), ("g", vec![0, 2], 3)]);
        assert_eq!((&*partial.name, partial.groups.len()), ("t_0", 0));
        Ok(())
    });
}

#[test]
fn other_codec_or_older_schema_is_refused() {
    run(async {
        let server = Server::start();
        declare(&server, keyed(2).schema("event", 1)).await?;
        declare(&server, keyed(2).schema("event", 2)).await?;

        let older = declare(&server, keyed(2).schema("event", 1)).await;
        assert_eq!(storage_kind(older), Kind::SettingsMismatch);

        let broker = connect(&server.url(), settings("a")).await?;
        let other = broker.remote_topic_async("t", keyed(2).durable_with(MessagePack));
        assert_eq!(storage_kind(other.await), Kind::SettingsMismatch);
        Ok(())
    });
}

#[test]
fn retention_can_be_changed_while_other_processes_run() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let old = connect(&server.url(), settings("old")).await?;
        let topic = open(&old, keyed(2).max_age(2 * HOUR)).await?;
        let mut consumer = declare_group(&topic).await?.consumer("m")?;

        let lowered = declare(&server, keyed(2).max_age(HOUR)).await;
        assert_eq!(storage_kind(lowered), Kind::SettingsMismatch);

        // One minute is less than the window in which the server detects duplicates.
        let minute = HOUR / 60;
        for (config, max_age, window) in [
            (keyed(2).max_age(3 * HOUR), 3 * HOUR, 2 * minute),
            (keyed(2), 3 * HOUR, 2 * minute),
            (
                keyed(2).max_age(minute).replace_stored_settings(),
                minute,
                minute,
            ),
            (keyed(2).max_age(HOUR), HOUR, 2 * minute),
        ] {
            declare(&server, config).await?;

            for name in ["ringlog_t_0", "ringlog_t_1"] {
                let stream = admin.context.get_stream(name).await?;
                let config = &stream.cached_info().config;
                assert_eq!((config.max_age, config.duplicate_window), (max_age, window));
            }
        }

        publish(&topic, 0..16).await?;
        assert_eq!(consume(&mut consumer, 16).await?.len(), 16);
        Ok(())
    });
}

#[test]
fn opening_lowers_the_retention_of_no_partition() {
    run(async {
        let server = Server::start();
        declare(&server, keyed(2).max_age(HOUR)).await?;

        // This is what a process sees if another one raises the limit while it opens the topic.
        let admin = Admin::connect(&server).await?;
        admin
            .update("ringlog_t_1", |config| config.max_age = 2 * HOUR)
            .await?;

        assert_eq!(
            storage_kind(declare(&server, keyed(2)).await),
            Kind::SettingsMismatch
        );
        Ok(())
    });
}

#[test]
fn deleting_a_topic_removes_only_its_streams() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        broker.remote_topic_async("t_1", keyed(1).durable()).await?;
        let others = stream_names(&server).await?;

        let open_here = broker.delete_remote_topic_async("t_1").await;
        assert!(matches!(open_here, Err(Error::InvalidConfig { .. })));

        // An earlier deletion was interrupted.
        declare(&server, keyed(3)).await?;
        let admin = Admin::connect(&server).await?;
        admin.context.delete_stream("ringlog_t_2").await?;

        broker.delete_remote_topic_async("t").await?;
        assert_eq!(stream_names(&server).await?, others);

        let again = broker.delete_remote_topic("t");
        assert!(matches!(again, Err(Error::TopicNotFound(_))), "{again:?}");
        Ok(())
    });
}

#[test]
fn size_limit_needs_overwrite_oldest_unless_it_is_already_stored() {
    run(async {
        let server = Server::start();
        let limited = keyed(1).max_disk_bytes(1 << 20);

        let error = declare(&server, limited.clone()).await.unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { .. }));
        assert!(
            error
                .to_string()
                .contains("`TopicConfig::overwrite_oldest`")
        );
        assert!(stream_names(&server).await?.is_empty());

        // Another program has created the topic with that limit.
        declare(&server, limited.overwrite_oldest()).await?;
        use_topic(connect(&server.url(), settings("a")).await?, keyed(1)).await?;

        let admin = Admin::connect(&server).await?;
        let stream = admin.context.get_stream("ringlog_t_0").await?;
        assert_eq!(stream.cached_info().config.max_bytes, 1 << 20);
        Ok(())
    });
}

#[test]
fn account_may_require_a_limit_for_each_stream() {
    let account = "A: { jetstream: { max_bytes_required: true }, users: [{user: u, password: p}] }";
    let config = format!("accounts {{ {account} }}\nno_auth_user: u");
    let server = Server::start_with(binary(), &config);

    run(async {
        assert_eq!(
            storage_kind(declare(&server, keyed(1)).await),
            Kind::Rejected
        );

        let limited = keyed(1).max_disk_bytes(1 << 20).overwrite_oldest();
        use_topic(
            connect(&server.url(), settings("a")).await?,
            limited.clone(),
        )
        .await?;
        declare(&server, limited.max_disk_bytes(2 << 20)).await?;

        let admin = Admin::connect(&server).await?;
        let dead_letters = admin.context.get_stream("ringlog_t_dead").await?;
        assert_eq!(dead_letters.cached_info().config.max_bytes, 2 << 20);
        Ok(())
    });
}

#[test]
fn topic_can_be_in_the_domain_of_another_server() {
    let [hub, leaf] = Server::hub_and_leaf(&binary());

    run(async {
        let config = settings("a").domain("hub").replicas(1);
        use_topic(connect(&leaf.url(), config).await?, keyed(1)).await?;

        assert_eq!(stream_names(&hub).await?.len(), 3);
        assert!(stream_names(&leaf).await?.is_empty());

        for config in [
            settings("a").domain("a.b").replicas(1),
            settings("a").domain("hub"),
        ] {
            let invalid = Broker::new().connect(leaf.url(), config);
            assert!(matches!(invalid, Err(Error::InvalidConfig { .. })));
        }
        Ok(())
    });
}

/// Returns the subjects that the reference lists, for the topic `t`.
fn documented_permissions() -> Vec<String> {
    let page = include_str!("../../docs/reference/nats.md");
    let (_, section) = page.split_once("### Permissions").unwrap();
    let list = section.split("```").nth(1).unwrap();

    let mut subjects = Vec::new();
    for subject in list.lines().skip(1) {
        for stream in ["ringlog_t_0", "ringlog_t_dead", "KV_ringlog_t"] {
            subjects.push(
                subject
                    .replace("orders", "t")
                    .replace("STREAM_NAME", stream),
            );
        }
    }
    subjects
}

#[test]
fn documented_permissions_suffice_and_do_not_reach_other_topics() {
    let subjects = documented_permissions();
    let permissions = format!(r#"{{ publish: {subjects:?}, subscribe: "worker.>" }}"#);
    let worker = format!("{{user: worker, password: p, permissions: {permissions}}}");
    let users = format!("[{{user: admin, password: p}}, {worker}]");
    let config = format!("authorization {{ users: {users} }}\nno_auth_user: admin");
    let server = Server::start_with(binary(), &config);

    let options = || {
        connect_options()
            .user_and_password("worker".into(), "p".into())
            .custom_inbox_prefix("worker")
    };

    run(async {
        let admin = connect(&server.url(), settings("admin")).await?;
        admin
            .remote_topic_async("other", keyed(1).durable())
            .await?;
        declare(&server, keyed(1)).await?;

        let worker = connect(&server.url(), settings("a").connect_options(options())).await?;
        use_topic(worker, keyed(1).must_exist()).await?;

        let before = stream_names(&server).await?;
        let mut forbidden = vec!["ringlog.other.0".to_owned()];
        for name in &before {
            forbidden.push(format!("$JS.API.STREAM.DELETE.{name}"));
        }
        for name in before.iter().filter(|name| name.contains("other")) {
            forbidden.extend([
                format!("$JS.API.STREAM.MSG.GET.{name}"),
                format!("$JS.API.DIRECT.GET.{name}"),
                format!("$JS.API.CONSUMER.CREATE.{name}"),
                format!("$JS.API.CONSUMER.MSG.NEXT.{name}.reader"),
                format!("$JS.API.STREAM.PURGE.{name}"),
            ]);
        }

        // A denied request gets no reply. The server reports it to the client instead.
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let options = options().event_callback(move |event| {
            sender.send(event.to_string()).ok();
            async {}
        });
        let client = options.connect(server.url()).await?;

        for subject in forbidden {
            let denial = format!("Permissions Violation for Publish to \"{subject}\"");
            client.publish(subject, "".into()).await?;

            wait_until(&denial, async || {
                events.try_recv().is_ok_and(|event| event.contains(&denial))
            })
            .await;
        }

        assert_eq!(stream_names(&server).await?, before);
        Ok(())
    });
}

//! Remote topics beside local ones, after a group is deleted, and at a close.

use std::assert_matches;
use std::time::Duration;

use futures::TryStreamExt;
use ringlog::stats::PartitionStatus;
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Failure, GroupConfig, RetryPolicy, TopicConfig,
};

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::take_dead_letters;
use crate::support::*;

#[test]
fn local_topic_cannot_take_the_name_of_a_remote_one() {
    let server = Server::start();
    run(async {
        let broker = Broker::with_config(broker_config().auto_create(TopicConfig::new()));
        broker.connect_async(server.url(), settings("a")).await?;
        open(&broker, keyed(1)).await?;
        assert!(matches!(
            broker.create_topic("t", keyed_and_waiting(1)),
            Err(Error::TopicExists(_))
        ));
        let error = broker.topic::<Event>("t").unwrap_err().to_string();
        assert_eq!(
            error,
            "invalid topic: `t` is a remote topic; keep its `RemoteTopic` handle"
        );
        Ok(())
    });
}

#[test]
fn stats_list_a_remote_topic_once() {
    let server = Server::start();
    run(async {
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(2)).await?;
        for name in ["second", "first"] {
            topic.group_async(name, GroupConfig::earliest()).await?;
        }
        let [stats] = &broker.stats().topics[..] else {
            panic!("{:?}", broker.stats())
        };
        assert_eq!(
            Vec::from_iter(stats.groups.iter().map(|g| &g.name)),
            ["first", "second"]
        );
        Ok(())
    });
}

fn rejects_pattern(error: Error) -> bool {
    matches!(error, Error::InvalidConfig { field, .. } if field == "pattern")
}

#[test]
fn wildcard_and_remote_topic_of_its_type_exclude_each_other() {
    let server = Server::start();
    run(async {
        let broker = connect(&server.url(), settings("a")).await?;

        let wildcard = broker.subscribe_matching::<Event>("*", |_| Ok(()))?;
        assert!(open(&broker, keyed(1)).await.is_err_and(rejects_pattern));
        assert!(
            ringlog::admin::Admin::new(&broker)
                .stored_topics()?
                .is_empty()
        );
        wildcard.stop()?;

        open(&broker, keyed(2)).await?;
        let result = broker.subscribe_matching::<Event>("*", |_| Ok(()));
        assert!(result.is_err_and(rejects_pattern));

        let other_type = broker.subscribe_matching::<u8>("*", |_| Ok(()))?;
        assert_eq!(other_type.mismatched_topics(), ["t"]);
        Ok(())
    });
}

#[test]
fn wildcard_that_is_added_while_a_remote_topic_opens_rejects_it() {
    let server = Server::start();
    let proxy = Proxy::start(&server.url());
    run(async {
        let broker = connect(&proxy.url(), settings("a")).await?;

        // The first poll passes the check of the wildcards, and then waits for the server.
        proxy.stall(Direction::ToServer);
        let mut opening = Box::pin(open(&broker, keyed(1)));
        assert!(futures::poll!(&mut opening).is_pending());

        let wildcard = broker.subscribe_matching::<Event>("*", |_| Ok(()))?;
        proxy.restore();
        assert!(opening.await.is_err_and(rejects_pattern));

        wildcard.stop()?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, 0..1).await?;
        Ok(())
    });
}

#[test]
fn group_that_is_created_again_stores_a_new_dead_letter_for_the_same_record() {
    let server = Server::start();
    run(async {
        let admin = Admin::connect(&server).await?;
        for round in 0..2 {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            publish(&topic, round..1).await?;
            let group = topic.group_async("g", GroupConfig::earliest()).await?;
            group
                .consumer("m")?
                .recv_async(1)
                .await?
                .nack(Failure::reject("invalid"))?;
            assert_eq!(take_dead_letters(&group).await?.len(), 1);
            assert_clean(broker.close_async().await);
            admin
                .context
                .get_stream("KV_ringlog_t")
                .await?
                .purge()
                .await?;
        }
        Ok(())
    });
}

#[test]
fn fetch_that_keeps_failing_is_reported() {
    let user =
        r#"{user: u, password: p, permissions: {publish: {deny: "$JS.API.CONSUMER.MSG.>"}}}"#;
    let config = format!("authorization {{ users: [{user}] }}\nno_auth_user: u");
    let server = Server::start_with(crate::nats::binary(), &config);
    run(async {
        let broker = connect(&server.url(), settings("a").request_timeout(millis(500))).await?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, 0..1).await?;
        let _consumer = declare_group(&topic).await?.consumer("m")?;
        let is_fetch =
            |error: &ringlog::error::StorageError| error.to_string().contains("sent no records");
        wait_until("the fetch fails", async || {
            broker.storage_errors().iter().any(is_fetch)
        })
        .await;
        let _ = broker.close_timeout_async(millis(0)).await;
        Ok(())
    });
}

#[test]
fn process_with_a_deleted_topic_leaves_the_new_one_to_the_others() {
    let server = Server::start();
    run(async {
        let old = connect(&server.url(), settings("old")).await?;
        let old_topic = open(&old, keyed(2)).await?;
        let old_group = old_topic.group_async("g", GroupConfig::earliest()).await?;
        let admin = Admin::connect(&server).await?;
        for stream in ["ringlog_t_0", "ringlog_t_1"] {
            admin.context.delete_stream(stream).await?;
        }
        let new = connect(&server.url(), settings("new")).await?;
        let topic = open(&new, keyed(2)).await?;
        assert_ne!(topic.epoch(), old_topic.epoch());
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let _old_consumer = old_group.consumer("m")?;
        wait_until("the old process fails", async || {
            !old.storage_errors().is_empty()
        })
        .await;

        publish(&topic, 0..32).await?;
        assert_eq!(consume(&mut group.consumer("m")?, 32).await?.len(), 32);
        let error = old.storage_errors()[0].to_string();
        assert!(
            error.contains("has been deleted and created again"),
            "{error}"
        );
        assert_eq!(old_group.diagnose(0)?.status, PartitionStatus::NotOwned);
        Ok(())
    });
}

#[test]
fn close_reports_why_a_process_could_not_join() {
    let server = Server::start();
    run(async {
        let broker = connect(&server.url(), settings("a")).await?;
        let group = open(&broker, keyed(1))
            .await?
            .group_async("g", GroupConfig::earliest())
            .await?;
        Admin::connect(&server)
            .await?
            .disable("KV_ringlog_t")
            .await?;
        let _consumer = group.consumer("m")?;
        wait_until("a heartbeat fails", async || {
            !broker.storage_errors().is_empty()
        })
        .await;
        let report = broker.close_timeout_async(millis(1)).await.into_report();
        assert!(!report.is_drained());
        assert!(
            report
                .to_string()
                .starts_with("closed with 0 unacknowledged records and errors")
        );
        Ok(())
    });
}

/// Closes the broker while a record waits for a retry. `run_to_end` must then report that record, and
/// the next process must find it.
fn check_close_during_retry(run_to_end: impl AsyncFn(Consumer<Event>) -> Result<(), Error>) {
    for order in [
        DeliveryOrder::Partition,
        DeliveryOrder::Key,
        DeliveryOrder::Shared,
    ] {
        let server = Server::start();
        let retry = RetryPolicy::fixed(2, Duration::from_secs(3600));
        let config = GroupConfig::earliest().order(order).retry(retry);

        run(async {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let group = topic.group_async("g", config.clone()).await?;
            let mut consumer = group.consumer("m")?;
            publish(&topic, 0..1).await?;
            consumer.recv_async(1).await?.nack("unavailable")?;

            broker.close_async().await?;
            let result = run_to_end(consumer).await;
            assert_matches!(
                result,
                Err(Error::Incomplete { unacked: 1, .. }),
                "{order:?} order"
            );

            let broker = connect(&server.url(), settings("b")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let group = topic.group_async("g", config).await?;
            assert_eq!(group.lag_async().await?, 1, "{order:?} order");
            Ok(())
        });
    }
}

#[test]
fn for_each_fails_if_a_close_leaves_a_remote_backlog() {
    check_close_during_retry(async |consumer| consumer.for_each(|_| Ok(())));
}

#[test]
fn run_fails_if_a_close_leaves_a_remote_backlog() {
    check_close_during_retry(async |consumer| consumer.run(1, async |_| Ok(())).await);
}

#[test]
fn stream_fails_if_a_close_leaves_a_remote_backlog() {
    check_close_during_retry(async |consumer| {
        let deliveries = consumer.into_stream();
        deliveries
            .try_for_each(async |delivery| panic!("{delivery:?}"))
            .await
    });
}

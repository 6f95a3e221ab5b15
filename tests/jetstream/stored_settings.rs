//! The settings that the server stores for a group, and those that a checkpoint could not hold.

use std::time::Duration;

use ringlog::error::StorageErrorKind;
use ringlog::{Broker, DeliveryOrder, Error, Group, GroupConfig, RetryPolicy};

use crate::nats::{self, Server};
use crate::support::*;

/// Declares the group `g` in a new process.
async fn declare(
    server: &Server,
    config: GroupConfig<Event>,
) -> TestResult<(Broker, Result<Group<Event>, Error>)> {
    let broker = connect(&server.url(), settings("p")).await?;
    let topic = open(&broker, keyed(1)).await?;
    let group = topic.group_async("g", config).await;

    Ok((broker, group))
}

async fn publish_one(server: &Server) -> TestResult {
    let broker = connect(&server.url(), settings("publisher")).await?;

    publish(&open(&broker, keyed(1)).await?, 0..1).await
}

/// Returns the number of attempts that a new process gives to a record that always fails.
async fn count_attempts(server: &Server, config: GroupConfig<Event>) -> TestResult<u32> {
    let (broker, group) = declare(server, config).await?;
    let group = group?;
    group.subscribe("m", |_| Err("unavailable".into()))?;

    publish_one(server).await?;
    broker.drain_async(WATCHDOG).await?;
    let attempts = take_dead_letters(&group).await?[0].attempts();

    assert_clean(broker.close_async().await);
    Ok(attempts)
}

#[test]
fn stored_settings_apply_unless_a_process_declares_others() {
    run(async {
        let server = Server::start();
        let default = GroupConfig::earliest;
        let shared = || default().order(DeliveryOrder::Shared);
        let attempts = |count| shared().retry(RetryPolicy::immediate(count));

        assert_eq!(count_attempts(&server, attempts(30)).await?, 30);
        assert_eq!(count_attempts(&server, default()).await?, 30);

        assert_eq!(count_attempts(&server, attempts(3)).await?, 3);
        let other_setting = default().lease(Duration::from_secs(3600));
        assert_eq!(count_attempts(&server, other_setting).await?, 3);
        assert_eq!(count_attempts(&server, default()).await?, 3);

        let replacing = default().replace_stored_settings();
        assert_eq!(count_attempts(&server, replacing).await?, 5);
        Ok(())
    });
}

#[test]
fn order_changes_only_without_a_backlog_or_on_request() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let ordered = |order| GroupConfig::earliest().order(order);
        let stored_order = |broker: &Broker| {
            let topics = ringlog::admin::Admin::new(broker).stored_topics();
            topics.unwrap()[0].groups[0].order
        };

        declare(&server, GroupConfig::earliest()).await?.1?;
        declare(&server, ordered(DeliveryOrder::Key)).await?.1?;
        let stored = admin.entry("g.settings").await?;

        publish_one(&server).await?;
        let (broker, refused) = declare(&server, ordered(DeliveryOrder::Shared)).await?;
        assert_eq!(storage_kind(refused), StorageErrorKind::SettingsMismatch);
        assert_eq!(admin.entry("g.settings").await?, stored);
        assert_eq!(stored_order(&broker), Some(DeliveryOrder::Key));

        // This setting is valid only with the inherited order.
        let limited = GroupConfig::earliest().max_waiting(10);
        declare(&server, limited).await?.1?;

        let replacing = ordered(DeliveryOrder::Shared).replace_stored_settings();
        declare(&server, replacing).await?.1?;
        assert_eq!(stored_order(&broker), Some(DeliveryOrder::Shared));
        Ok(())
    });
}

#[test]
fn second_declaration_in_a_process_is_compared_with_the_first_and_stores_nothing() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let limited = |limit| GroupConfig::earliest().max_in_flight(limit);
        declare(&server, limited(1)).await?.1?;

        let broker = connect(&server.url(), settings("p")).await?;
        let topic = open(&broker, keyed(1)).await?;
        declare_group(&topic).await?;

        declare(&server, limited(2)).await?.1?;
        declare_group(&topic).await?;
        topic.group_async("g", limited(1)).await?;
        assert_invalid(topic.group_async("g", limited(3)).await, "max_in_flight");

        assert_eq!(admin.entry("g.settings").await?["max_in_flight"], 2);
        Ok(())
    });
}

#[test]
fn limits_that_a_checkpoint_could_not_hold_are_rejected() {
    run(async {
        let shared = || GroupConfig::earliest().order(DeliveryOrder::Shared);

        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        for (config, field) in [
            (shared().max_waiting(8193), "max_waiting"),
            (shared().max_in_flight(8193), "max_in_flight"),
            (shared().max_in_flight(usize::MAX), "max_in_flight"),
            (
                GroupConfig::earliest().max_in_flight(16_385),
                "max_in_flight",
            ),
        ] {
            assert_invalid(declare(&server, config).await?.1, field);
        }
        assert_eq!(admin.state("KV_ringlog_t").await?.messages, 0);

        // A second declaration succeeds only if it has the same limits as the first.
        let broker = connect(&server.url(), settings("p")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let largest = || shared().max_in_flight(8192);
        topic.group_async("g", largest()).await?;
        topic.group_async("g", largest().max_waiting(8192)).await?;

        let server = Server::start_with(nats::binary(), "max_payload: 131072");
        assert_invalid(declare(&server, shared()).await?.1, "max_waiting");
        declare(&server, shared().max_waiting(1024)).await?.1?;
        Ok(())
    });
}

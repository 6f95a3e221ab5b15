//! How a consumer of a remote topic ends, and the timers of its batches.

#[path = "../endings/mod.rs"]
mod table;

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringlog::config::MemberConfig;
use ringlog::{Broker, DeliveryOrder, Error, GroupConfig, RecvError};

use crate::nats::Server;
use crate::support::*;
use table::{Backend, check_every_ending};

const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Key,
    DeliveryOrder::Shared,
];

#[test]
fn every_way_of_consuming_ends_by_one_rule_on_a_server() -> TestResult {
    let server = Server::start();

    check_every_ending(&Backend {
        is_stored: true,
        is_remote: true,
        open: &|config| {
            let broker = Broker::with_config(config.close_idle_timeout(WATCHDOG));
            futures::executor::block_on(broker.connect_async(&server.url(), settings("a")))?;
            Ok(broker)
        },
        create_topic: |broker, name, config| {
            Ok(Arc::new(broker.remote_topic(name, config.durable())?))
        },
    })
}

/// The process can hold only a few of the records, which another one has published.
#[test]
fn close_reports_a_backlog_that_has_not_been_fetched() {
    for order in ORDERS {
        for received in [0, 1] {
            let server = Server::start();
            run(async {
                let publisher = connect(&server.url(), settings("publisher")).await?;
                let feed = open(&publisher, keyed(1)).await?;

                let broker = connect(&server.url(), settings("worker")).await?;
                let topic = open(&broker, keyed(1).capacity(4)).await?;
                let config = GroupConfig::earliest().order(order);
                let group = topic.group_async("g", config).await?;
                publish(&feed, 0..100).await?;

                // Without a receive, the close can come before the member has a partition.
                let mut consumer = group.consumer("m")?;
                consume(&mut consumer, received).await?;
                broker.close_timeout_async(Duration::ZERO).await?;

                assert_matches!(
                    consumer.recv_async(1).await,
                    Err(RecvError::Incomplete { unacked, .. }) if unacked == 100 - received as u64,
                    "{order:?} order, after {received} records"
                );
                Ok(())
            });
        }
    }
}

#[test]
fn linger_delivers_a_full_batch_without_waiting() {
    for order in ORDERS {
        let server = Server::start();
        run(async {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let config = GroupConfig::earliest().order(order);
            let group = topic.group_async("g", config).await?;

            // The test would time out long before this limit.
            let member = MemberConfig::new("m").linger(Duration::from_hours(1));
            let mut consumer = group.consumer(member)?;

            publish(&topic, 0..7).await?;
            let received = consumer.recv_timeout(8, millis(100));
            assert_eq!(received.err(), Some(RecvError::TimedOut), "{order:?} order");

            publish(&topic, 7..8).await?;
            let batch = consumer.recv_async(8).await?;
            assert_eq!(batch.offsets(), 0..8, "{order:?} order");
            Ok(batch.ack()?)
        });
    }
}

#[test]
fn linger_delivers_a_short_batch_at_its_limit() {
    const LIMIT: Duration = millis(300);

    for order in ORDERS {
        let server = Server::start();
        run(async {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let config = GroupConfig::earliest().order(order);
            let group = topic.group_async("g", config).await?;
            let mut consumer = group.consumer(MemberConfig::new("m").linger(LIMIT))?;
            publish(&topic, 0..1).await?;

            let start = Instant::now();
            let batch = consumer.recv_async(8).await?;
            let elapsed = start.elapsed();

            assert_eq!(batch.offsets(), 0..1, "{order:?} order");
            assert!(elapsed >= LIMIT, "{elapsed:?} in {order:?} order");
            Ok(batch.ack()?)
        });
    }
}

#[test]
fn tick_is_refused_with_a_reason() {
    let server = Server::start();
    run(async {
        let broker = connect(&server.url(), settings("a")).await?;
        let group = declare_group(&open(&broker, keyed(1)).await?).await?;
        let member = || MemberConfig::new("m").tick(millis(5));

        let errors = [
            group.consumer(member()).unwrap_err(),
            group.subscribe_batch(member(), |_| Ok(())).unwrap_err(),
        ];
        for error in errors {
            assert_matches!(error, Error::InvalidConfig { field: "tick", .. });
            assert!(error.to_string().contains("halt"), "{error}");
        }

        assert!(group.stats().members.is_empty());
        Ok(())
    });
}

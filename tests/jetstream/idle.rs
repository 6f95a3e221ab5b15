//! The requests of groups that have nothing to do.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use ringlog::jetstream::JetStreamConfig;
use ringlog::stats::PartitionStatus;
use ringlog::{GroupConfig, StartAt};

use crate::nats::Server;
use crate::support::*;

/// Timers cause these requests, so load lowers their rate. Load can also make a consumer time out,
/// and the test then counts again.
#[test]
fn idle_groups_make_fewer_than_100_requests_a_second() {
    const PERIOD: Duration = Duration::from_secs(9);

    // Once a minute, each group renews its pull request and reads its entry in each partition. The
    // period is too short to see that.
    const UNSEEN_RATE: f64 = 2.0 * 10.0 * 64.0 / 60.0;

    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), JetStreamConfig::new()).await?;
        let topic = open(&broker, keyed(64)).await?;

        for index in 0..10 {
            let name = format!("g{index}");
            let declare = async || topic.group_async(&name, GroupConfig::earliest()).await;
            let group = retry_timeouts(declare).await?;
            group.subscribe("m", |_| Ok(()))?;

            let is_owned = |p| group.diagnose(p).unwrap().status != PartitionStatus::NotOwned;
            wait_until("the claims", async || (0..64).all(is_owned)).await;
        }

        // Each partition's reader has started once it has received a record.
        for partition in 0..64 {
            drop(topic.publish_to_async(partition, event(0)).await?);
        }
        broker.drain_async(WATCHDOG).await.unwrap();

        let statistics = topic.client().statistics();
        wait_until("the requests are few", async || {
            let start = Instant::now();
            let before = statistics.out_messages.load(Relaxed);
            tokio::time::sleep(PERIOD).await;

            let requests = statistics.out_messages.load(Relaxed) - before;
            let rate = requests as f64 / start.elapsed().as_secs_f64();
            println!("{rate:.0} requests a second");
            rate + UNSEEN_RATE < 100.0
        })
        .await;
        Ok(())
    });
}

/// An idle owner rarely reads its entry, so it must learn of a seek in another way.
#[test]
fn idle_owner_notices_a_seek_within_a_few_heartbeats() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let owner = connect(&server.url(), settings("owner")).await?;
        let topic = open(&owner, keyed(1)).await?;
        let mut consumer = declare_group(&topic).await?.consumer("m")?;
        publish(&topic, [0]).await?;
        consume(&mut consumer, 1).await?;
        wait_until("the commit", async || {
            admin.committed("g").await.unwrap() == 1
        })
        .await;

        let operator = connect(&server.url(), settings("operator")).await?;
        let group = declare_group(&open(&operator, keyed(1)).await?).await?;
        group.seek_async(0, StartAt::Earliest).await?;

        let session = async || {
            let sessions = admin.entry("g.sessions").await.unwrap();
            sessions
                .as_object()
                .unwrap()
                .values()
                .next()
                .cloned()
                .unwrap()
        };
        let before = session().await["heartbeat"].as_u64().unwrap();
        assert_eq!(consume(&mut consumer, 1).await?, [0]);

        let after = session().await;
        assert!(
            after["heartbeat"].as_u64().unwrap() < before + 30,
            "{after}"
        );
        Ok(())
    });
}

//! Operating a group while records keep arriving.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringlog::{Broker, Group, Record, Topic, TopicConfig};
use tokio::time::{MissedTickBehavior, interval};

use crate::brokers::in_key_order;
use crate::browser::wait_until;
use crate::seek::{counted, open_dialog};
use crate::site::{OPERATOR, Site};

/// A group of a default topic in memory, which keeps up with a feed that never stops.
struct Service {
    broker: Broker,
    group: Group<u64>,
    is_repaired: Arc<AtomicBool>,
}

impl Service {
    /// Each job is its own key. The first `failing` jobs fail until the service is repaired.
    async fn start(failing: u64) -> Self {
        let broker = Broker::new();
        let config = TopicConfig::<u64>::new()
            .partitions(2)
            .key_with(|job| *job)
            .format_with(|job| format!("job {job}"));
        let topic = broker.create_topic("jobs", config).unwrap();
        let group = topic.group("workers", in_key_order()).unwrap();

        let is_repaired = Arc::new(AtomicBool::new(false));
        let repaired = Arc::clone(&is_repaired);
        let handler = move |job: Record<'_, u64>| {
            if *job < failing && !repaired.load(Ordering::Relaxed) {
                return Err("connection refused".into());
            }
            Ok(())
        };
        group.subscribe("worker", handler).unwrap();
        tokio::spawn(feed(topic));

        let have_failed = || group.stats().counters.retried == failing;
        wait_until("the first jobs have failed", have_failed).await;

        Self {
            broker,
            group,
            is_repaired,
        }
    }

    /// Waits until the group has acknowledged, in each partition, a record that is not published yet.
    async fn wait_for_traffic(&self) {
        let ends = self.group.stats().partitions;

        wait_until("the group has acked later records", || {
            let now = self.group.stats().partitions;
            let mut pairs = now.iter().zip(&ends);

            pairs.all(|(now, then)| now.counters.acked > then.end)
        })
        .await;
    }
}

async fn feed(topic: Topic<u64>) {
    let mut ticks = interval(Duration::from_millis(10));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for job in 0..=u64::MAX {
        ticks.tick().await;
        _ = topic.try_publish(job);
    }
}

#[tokio::test]
async fn a_running_group_seeks_to_the_end_and_repeats_nothing() {
    for failing in [0, 5] {
        let service = Service::start(failing).await;
        let site = Site::new(&service.broker).await;
        let browser = site.open_as(OPERATOR).await;

        open_dialog(&site, &browser, "workers").await;
        browser.wait_for(".effect", "repeats 0").await;
        service.wait_for_traffic().await;

        browser.confirm("continues at").await;
        assert_eq!(counted(&service.group), (failing, 0));
        browser.wait_for_figure("Retries", 0).await;

        service.wait_for_traffic().await;
        browser.assert_no_errors().await;
    }
}

#[tokio::test]
async fn a_failing_record_is_read_and_retried_while_others_pass_it() {
    let service = Service::start(1).await;
    service.wait_for_traffic().await;
    let site = Site::new(&service.broker).await;
    let browser = site.open_as(OPERATOR).await;
    let retries = site.route("group?topic=jobs&group=workers&tab=retries");

    browser.go_to(&retries).await;
    browser.wait_for(".cause", "connection refused").await;
    browser.click("[data-label=Record] a", "@0").await;
    browser.wait_for(".payload", "job 0").await;

    service.is_repaired.store(true, Ordering::Relaxed);
    browser.go_to(&retries).await;
    browser.click("button", "Retry now").await;
    browser.confirm("is due now").await;
    browser.wait_for(".empty", "No retries").await;
    browser.assert_no_errors().await;
}

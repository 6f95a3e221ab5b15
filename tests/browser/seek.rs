//! The seek dialog announces what the seek then does.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{Broker, DeliveryOrder, Group, GroupConfig, RetryPolicy, Topic, TopicConfig};
use serde_json::json;

use crate::browser::Browser;
use crate::site::{OPERATOR, Site, VIEWER};

const HOUR: Duration = Duration::from_secs(3600);

/// The time of the first records, in seconds since the Unix epoch.
const START: u64 = 1_900_000_000;

/// A topic with two partitions. Each has ten records, which are a minute apart.
struct Jobs {
    broker: Broker,
    topic: Topic<u64>,
}

impl Jobs {
    fn new() -> Self {
        let clock = ManualClock::new();
        clock.advance_to(Timestamp::ZERO.saturating_add(Duration::from_secs(START)));

        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let config = TopicConfig::<u64>::new()
            .partitions(2)
            .retention(RetentionPolicy::Recent)
            .timestamps()
            .key_with(|job| job % 4);
        let topic = broker.create_topic("jobs", config).unwrap();

        for job in 0..10 {
            topic.publish_to(0, job).unwrap();
            topic.publish_to(1, job).unwrap();
            clock.advance(Duration::from_secs(60));
        }
        Self { broker, topic }
    }

    /// Creates a group without members, in which offset 3 of each partition waits for a retry.
    fn group(&self, name: &str, order: DeliveryOrder) -> Group<u64> {
        let retry = RetryPolicy::fixed(5, HOUR);
        let config = GroupConfig::earliest().order(order).retry(retry);
        let group = self.topic.group(name, config).unwrap();

        let mut consumer = group.consumer("m").unwrap();
        while let Ok(batch) = consumer.try_recv(1) {
            if batch.offsets().start == 3 {
                batch.nack("unavailable").unwrap();
            } else {
                batch.ack().unwrap();
            }
        }
        group
    }
}

/// Opens the dialog for a group of the topic `jobs`.
pub(crate) async fn open_dialog(site: &Site, browser: &Browser, group: &str) {
    let route = site.route(&format!("group?topic=jobs&group={group}"));

    browser.go_to(&route).await;
    browser.wait_for("h1", group).await;
    browser.click("button", "Seek").await;
    browser.wait_for("dialog[open]", group).await;
}

/// Gives a control of the dialog the value of a JavaScript expression.
pub(crate) async fn enter(browser: &Browser, name: &str, value: &str) {
    let control = format!("document.querySelector('dialog [name={name}]')");
    let event = "new Event('input', { bubbles: true })";

    let script = format!("{control}.value = {value}, {control}.dispatchEvent({event})");
    browser.evaluate(&script).await;
}

/// Returns an expression for the local time at which an offset was published.
fn time_of(offset: u64) -> String {
    let time = format!("new Date({})", (START + 60 * offset) * 1000);

    format!("new Date({time} - {time}.getTimezoneOffset() * 60000).toISOString().slice(0, 19)")
}

/// Returns the numbers of skipped and of repeated records that the dialog announces.
async fn announced(browser: &Browser) -> (u64, u64) {
    let effect = browser.wait_for(".effect", ", and repeats").await;
    let text = effect.text().await.unwrap();

    let number_after = |verb| {
        let (_, rest) = text.split_once(verb).unwrap();
        rest.split(' ').next().unwrap().parse().unwrap()
    };
    (number_after("skips "), number_after("repeats "))
}

/// Returns the numbers of records that a group has skipped and repeated.
pub(crate) fn counted(group: &Group<u64>) -> (u64, u64) {
    let counters = group.stats().counters;

    (counters.skipped, counters.replayed)
}

async fn announces_the_counters(order: DeliveryOrder) {
    let jobs = Jobs::new();
    let site = Site::new(&jobs.broker).await;
    let browser = site.open_as(OPERATOR).await;

    let offset = |offset: u64| vec![("partition", "'1'".into()), ("offset", offset.to_string())];
    let time = |offset| vec![("time", time_of(offset))];

    for (name, target, values) in [
        ("earliest", "earliest", vec![]),
        ("latest", "latest", vec![]),
        ("own-offset", "offset", offset(3)),
        ("later-offset", "offset", offset(5)),
        ("past", "time", time(5)),
        ("future", "time", time(600_000)),
    ] {
        let group = jobs.group(name, order);
        open_dialog(&site, &browser, name).await;

        enter(&browser, "target", &json!(target).to_string()).await;
        for (control, value) in values {
            enter(&browser, control, &value).await;
        }

        let announced = announced(&browser).await;
        browser.confirm("continues at").await;
        assert_eq!(announced, counted(&group), "{name}");

        if name == "past" {
            assert_eq!(group.stats().partitions[0].committed, 5);
        }
    }
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn dialog_announces_the_counters_in_partition_order() {
    announces_the_counters(DeliveryOrder::Partition).await;
}

#[tokio::test]
async fn dialog_announces_the_counters_in_key_order() {
    announces_the_counters(DeliveryOrder::Key).await;
}

#[tokio::test]
async fn dialog_announces_the_counters_in_shared_order() {
    announces_the_counters(DeliveryOrder::Shared).await;
}

#[tokio::test]
async fn seek_to_the_end_keeps_the_records_that_arrive_after_the_question() {
    let jobs = Jobs::new();
    let group = jobs.topic.group("audit", GroupConfig::earliest()).unwrap();
    let site = Site::new(&jobs.broker).await;
    let browser = site.open_as(OPERATOR).await;

    open_dialog(&site, &browser, "audit").await;
    enter(&browser, "target", "'latest'").await;
    browser.wait_for(".effect", "20").await;

    jobs.topic.publish_to(0, 10).unwrap();
    browser.confirm("continues at").await;
    assert_eq!(counted(&group), (20, 0));
    assert_eq!(group.stats().unacked, 1);
}

#[tokio::test]
async fn dialog_asks_again_if_its_offset_is_removed_after_the_question() {
    let broker = Broker::new();
    let config = TopicConfig::<u64>::new()
        .capacity(8)
        .retention(RetentionPolicy::Recent);
    let topic = broker.create_topic("jobs", config).unwrap();
    let group = topic.group("audit", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("m").unwrap();
    let mut process = |count| {
        for job in 0..count {
            topic.publish(job).unwrap();
            consumer.try_recv(1).unwrap().ack().unwrap();
        }
    };
    process(8);

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    open_dialog(&site, &browser, "audit").await;
    enter(&browser, "target", "'offset'").await;
    enter(&browser, "offset", "2").await;
    browser.wait_for(".effect", "repeats 6").await;

    process(4);
    browser.click("dialog[open] [type=submit]", "").await;
    browser.wait_for("dialog", "Nothing has changed").await;
    browser.wait_for("dialog", "2 is no longer retained").await;
    assert_eq!(counted(&group), (0, 0));

    assert_eq!(announced(&browser).await, (0, 8));
    browser.confirm("continues at 0@4").await;
    assert_eq!(counted(&group), (0, 8));
}

#[tokio::test]
async fn a_view_only_token_can_read_a_plan_and_cannot_apply_it() {
    let jobs = Jobs::new();
    let group = jobs.group("audit", DeliveryOrder::Key);
    let site = Site::new(&jobs.broker).await;
    let browser = site.open_as(VIEWER).await;

    let route = site.route("group?topic=jobs&group=audit");
    browser.go_to(&route).await;
    browser.click("button[aria-disabled]", "Seek").await;
    assert_eq!(browser.count("dialog[open]").await, 0);

    let script = r#"import("./api.js").then(async ({ get, post }) => {
        const names = { topic: "jobs", group: "audit" };
        const plan = await get("seek-plan", { ...names, to: '"latest"' });

        await post("apply-seek", { ...names, plan }, "key").catch(() => {});
        return plan.skipped;
    })"#;
    assert_eq!(browser.evaluate(script).await, 4);
    assert_eq!(site.statuses(&Method::POST), [StatusCode::FORBIDDEN]);
    assert_eq!(counted(&group), (0, 0));
}

#[tokio::test]
async fn a_plan_keeps_all_digits_of_its_offsets() {
    let jobs = Jobs::new();
    let site = Site::new(&jobs.broker).await;
    let browser = site.open_as(OPERATOR).await;

    let script = r#"import("./api.js").then(({ toJson }) => toJson({ offset: 2n ** 60n + 1n }))"#;
    assert_eq!(
        browser.evaluate(script).await,
        r#"{"offset":1152921504606846977}"#
    );
}

#[tokio::test]
async fn counts_of_a_group_that_filters_are_upper_bounds() {
    let jobs = Jobs::new();
    let config = GroupConfig::<u64>::latest().filter(|job| *job == 0);
    jobs.topic.group("audit", config).unwrap();
    let site = Site::new(&jobs.broker).await;
    let browser = site.open_as(OPERATOR).await;

    open_dialog(&site, &browser, "audit").await;
    browser.wait_for(".effect", "repeats up to 20").await;
    browser.wait_for("dialog", "that the filter excludes").await;
}

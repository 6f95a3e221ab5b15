//! A topic in memory with the default retention, which drops its finished records.

use ringlog::config::RetentionPolicy;
use ringlog::{Broker, Consumer, Failure, GroupConfig, Topic, TopicConfig};

use crate::brokers::in_key_order;
use crate::browser::Browser;
use crate::seek::{enter, open_dialog};
use crate::site::{OPERATOR, Site};

const GROUP: &str = "group?topic=jobs&group=workers";

/// A group in key order whose member the test operates. The key of a job is its last digit.
struct Workers {
    browser: Browser,
    site: Site,
    consumer: Consumer<u64>,
    topic: Topic<u64>,
    broker: Broker,
}

impl Workers {
    async fn new() -> Self {
        let broker = Broker::new();
        let config = TopicConfig::<u64>::new()
            .key_with(|job| job % 10)
            .format_with(|job| format!("<b>job {job}</b>"));
        let topic = broker.create_topic("jobs", config).unwrap();
        let group = topic.group("workers", in_key_order()).unwrap();
        let site = Site::new(&broker).await;

        Self {
            browser: site.open_as(OPERATOR).await,
            site,
            consumer: group.consumer("m").unwrap(),
            topic,
            broker,
        }
    }

    /// Publishes `jobs`, and fails every record that is delivered.
    fn fail(&mut self, jobs: impl IntoIterator<Item = u64>, failure: impl Fn(u64) -> Failure) {
        for job in jobs {
            self.topic.publish(job).unwrap();
        }

        while let Ok(batch) = self.consumer.try_recv(1) {
            let failure = failure(batch.offsets().start);
            batch.nack(failure).unwrap();
        }
    }

    async fn show(&self, route: &str) -> &Browser {
        self.browser.go_to(&self.site.route(route)).await;
        &self.browser
    }
}

#[tokio::test]
async fn a_waiting_record_can_be_opened_and_found_by_its_key() {
    let mut workers = Workers::new().await;
    workers.fail(0..20, |_| "down".into());

    let browser = workers.show(&format!("{GROUP}&tab=retries")).await;
    browser.click("[data-label=Record] a", "0@13").await;
    browser.wait_for(".payload", "<b>job 13</b>").await;
    assert!(browser.find("main", "no longer retained").await.is_none());

    browser.click("button", "Earliest").await;
    browser.wait_for_count(".payload", 20).await;

    browser.click("[name=key]", "").await;
    browser.press("7").await;
    browser.wait_for("[data-label=Record]", "0@17").await;
    assert_eq!(browser.count(".payload").await, 2);
    assert_eq!(browser.count("main b").await, 0);
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_seek_that_is_not_possible_is_explained() {
    let mut workers = Workers::new().await;
    workers.fail(0..20, |_| "down".into());
    let browser = &workers.browser;
    open_dialog(&workers.site, browser, "workers").await;

    enter(browser, "target", "'offset'").await;
    enter(browser, "offset", "10").await;
    browser.wait_for(".effect", "wait for a retry").await;

    enter(browser, "offset", "'99999999999999999999999'").await;
    browser.wait_for(".effect", "Choose an offset from").await;

    enter(browser, "target", "'time'").await;
    enter(browser, "time", "'9999-01-31T12:00:00'").await;
    let explanation = "Topic jobs has no timestamps";
    browser.wait_for(".effect", explanation).await;
}

#[tokio::test]
async fn a_redrive_that_fails_again_is_retrying_and_a_seek_says_that_it_cancels_it() {
    let mut workers = Workers::new().await;
    workers.fail(0..3, |_| Failure::reject("old error"));

    let browser = workers.show(GROUP).await;
    browser.click("button", "Redrive all 3").await;
    browser.confirm("Accepted 3").await;
    workers.fail([], |_| "new error".into());

    let browser = &workers.browser;
    browser.wait_for(".callout", "Retrying").await;
    browser.wait_for(".cause", "new error").await;
    browser.wait_for_figure("Retries", 3).await;

    browser.click("button", "Seek").await;
    browser.wait_for("dialog", "cancels the redrive of 3").await;
    browser.confirm("cancelled the redrive of 3").await;
    browser.wait_for_figure("Retries", 0).await;
    browser.wait_for_figure("Dead letters", 3).await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_group_that_has_a_later_stage_is_not_offered_a_redrive() {
    let mut workers = Workers::new().await;
    let stage = GroupConfig::latest().after(["workers"]);
    workers.topic.group("shipping", stage).unwrap();
    workers.fail([0], |_| Failure::reject("invalid"));

    let browser = workers.show(GROUP).await;
    browser.wait_for("button", "Delete all 1").await;
    assert!(browser.find("button", "Redrive").await.is_none());
    assert!(browser.find(".callout", "to redrive").await.is_none());
    browser.wait_for(".card-note", "shipping runs after").await;
    browser.wait_for(".card-note", "every group").await;

    workers.fail([1], |_| "down".into());
    let browser = workers.show(&format!("{GROUP}&tab=retries")).await;
    browser.click("button", "Dead-letter").await;
    browser.wait_for("dialog", "cannot be redriven").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn dead_letters_without_a_message_can_be_selected() {
    let mut workers = Workers::new().await;
    workers.fail(0..3, |offset| match offset {
        0 => Failure::reject(""),
        _ => Failure::reject("invalid"),
    });

    let browser = workers.show(GROUP).await;
    browser.click(".errors a", "(no message)").await;
    browser.click("button", "Delete 1 matching").await;
    browser.wait_for("dialog", "(no message)").await;
    browser.confirm("Deleted 1").await;

    browser.click("button", "Clear").await;
    browser.wait_for("button", "Delete all 2").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn records_and_searches_say_when_they_were_read_and_can_be_refreshed() {
    let workers = Workers::new().await;
    workers.topic.publish(1).unwrap();

    let browser = workers.show("topic?topic=jobs").await;
    browser.wait_for(".read-time", "Read at").await;
    workers.topic.publish(2).unwrap();
    browser.click(".read-time button", "Refresh").await;
    browser.wait_for(".payload", "job 2").await;

    workers.show("topic?topic=jobs&key=7").await;
    browser.wait_for(".empty", "Nothing matches").await;
    workers.topic.publish(7).unwrap();
    browser.click(".read-time button", "Refresh").await;
    browser.wait_for(".payload", "job 7").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_topic_with_unacked_retention_says_that_it_drops_records() {
    let workers = Workers::new().await;
    let config = TopicConfig::<u64>::new().retention(RetentionPolicy::Unacked);
    workers.broker.create_topic("mail", config).unwrap();

    let browser = workers.show("topic?topic=mail").await;
    browser.wait_for(".card-note", "Unacked retention").await;
}

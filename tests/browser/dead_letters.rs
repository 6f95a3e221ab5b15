//! Finding the causes of many dead letters, and repairing them by cause.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::{Broker, Failure, Group, GroupConfig, TopicConfig};

use crate::brokers::{DELIVERIES, Event};
use crate::site::{OPERATOR, Site};

const CUSTOMERS: [&str; 7] = ["acme", "acme-eu", "globex", "hooli", "ada", "bob", "eve"];

/// Of ten events, six have the first cause, three the second and one the third.
fn error(Event { customer, invoice }: &Event) -> String {
    match invoice % 10 {
        0..6 => format!("https://{customer}.example/hook: status 503"),
        6..9 => format!("invoice {invoice} timed out after {} ms", 900 + invoice),
        _ => format!("no account {invoice:08x}-face-4bad"),
    }
}

/// A group that has rejected all events, and rejects each of them again.
pub(crate) struct Outage {
    pub(crate) broker: Broker,
    group: Group<Event>,
    deliveries: Arc<Mutex<Vec<u64>>>,
}

impl Outage {
    pub(crate) fn new(events: u64) -> Self {
        let broker = Broker::new();
        let config = TopicConfig::<Event>::new()
            .capacity(8192)
            .key(|event| &event.customer)
            .format_with(Event::clone);
        let topic = broker.create_topic("events", config).unwrap();
        let config = GroupConfig::earliest().dead_letter_capacity(8192);
        let group = topic.group("deliveries", config).unwrap();

        let deliveries = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&deliveries);
        group
            .subscribe("sender", move |event| {
                log.lock().unwrap().push(event.invoice);
                Err(Failure::reject(error(&event)))
            })
            .unwrap();

        for (invoice, customer) in (0..events).zip(CUSTOMERS.iter().cycle()) {
            topic.publish(Event::new(customer, invoice)).unwrap();
        }

        let outage = Self {
            broker,
            group,
            deliveries,
        };
        assert_eq!(outage.take_deliveries().len() as u64, events);
        outage
    }

    fn take_deliveries(&self) -> Vec<u64> {
        self.broker.drain(Duration::from_secs(60)).unwrap();

        let mut invoices = std::mem::take(&mut *self.deliveries.lock().unwrap());
        invoices.sort();
        invoices
    }
}

#[tokio::test]
async fn dead_letters_need_attention_and_are_redriven_by_error_by_key_and_all_at_once() {
    let outage = Outage::new(1100);
    let invoices = |is_selected: fn(&u64) -> bool| Vec::from_iter((0..1100).filter(is_selected));
    let site = Site::new(&outage.broker).await;
    let browser = site.open_as(OPERATOR).await;

    browser.wait_for(".attention", "1,100 dead letters").await;
    browser.wait_for("tbody .badge", "dead letters").await;
    browser.click(".attention a", "deliveries").await;
    browser.wait_for(".callout", "Needs attention").await;

    browser.wait_for_count(".errors li", 3).await;
    let first = ".errors li:first-child";
    browser
        .wait_for(first, "//*.example/hook: status 503")
        .await;
    browser.wait_for(first, "660").await;

    browser
        .click(".errors li:last-child button", "Redrive")
        .await;
    browser
        .wait_for("dialog", "Redrive 110 dead letters?")
        .await;
    browser.confirm("Accepted 110 dead letters").await;
    assert_eq!(outage.take_deliveries(), invoices(|it| it % 10 == 9));

    browser.click("[name=key]", "").await;
    browser.press("acme").await;
    browser.click("button", "Redrive 158 matching").await;
    browser.confirm("Accepted 158 dead letters").await;
    assert_eq!(outage.take_deliveries(), invoices(|it| it % 7 == 0));

    // This takes two requests, and the dead letter that is added after the question is in neither.
    browser.click("button", "Clear").await;
    browser.click("button", "Redrive all 1,100").await;
    browser.wait_for("dialog[open]", "Redrive 1,100").await;
    let events = outage.broker.topic::<Event>("events").unwrap();
    events.publish(Event::new("acme", 2000)).unwrap();
    assert_eq!(outage.take_deliveries(), [2000]);
    browser.confirm("Accepted 1,100 dead letters").await;
    assert_eq!(outage.take_deliveries(), invoices(|_| true));

    browser.click("[name=error]", "").await;
    browser.press("Timed out").await;
    browser.click("button", "Delete 330 matching").await;
    browser.confirm("Deleted 330 dead letters").await;
    assert_eq!(outage.group.stats().dead_letters, 771);
    browser.wait_for(".empty", "Nothing matches").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_search_says_that_it_is_incomplete_and_can_be_continued() {
    let outage = Outage::new(5010);
    let site = Site::new(&outage.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;

    browser.wait_for(".pager", "only the oldest 5,000").await;
    browser.wait_for("button", "Redrive these 5,000").await;
    browser.click("button", "Newer").await;
    browser.click("button", "Delete these 10").await;
    browser.confirm("Deleted 10 dead letters").await;

    browser.click("button", "Oldest").await;
    browser.wait_for("button", "Redrive all 5,000").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn spaces_around_the_text_of_an_error_are_ignored() {
    let outage = Outage::new(10);
    let site = Site::new(&outage.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;

    browser.click("[name=error]", "").await;
    browser.press(" no account ").await;
    browser.wait_for("button", "Redrive 1 matching").await;
}

#[tokio::test]
async fn a_warning_leaves_the_pager_free_and_ends_with_its_page() {
    let outage = Outage::new(60);
    let site = Site::new(&outage.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;
    browser.wait_for(".pager", "1–25 of 60").await;

    let warn = r#"import("./dialog.js").then(({ notify }) =>
        notify({ text: "A long warning. ".repeat(20), isWarning: true }))"#;
    browser.evaluate(warn).await;
    browser.evaluate("scrollTo(0, 100000)").await;

    let edge = |selector, side| {
        format!("document.querySelector('{selector}').getBoundingClientRect().{side}")
    };
    let is_free = format!("{} <= {}", edge(".pager", "bottom"), edge(".notice", "top"));
    assert_eq!(browser.evaluate(&is_free).await, true);

    browser.click("button", "Next").await;
    browser.wait_for(".pager", "26–50 of 60").await;
    assert_eq!(browser.count(".notice").await, 0);
}

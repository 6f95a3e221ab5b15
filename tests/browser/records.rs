//! Finding the records of a key.

use ringlog::{Broker, TopicConfig};

use crate::brokers::Event;
use crate::site::{OPERATOR, Site};

#[tokio::test]
async fn records_show_their_keys_and_are_found_by_them_in_all_partitions() {
    const KEY: &str = "<b>globex</b>";

    let broker = Broker::new();
    let config = TopicConfig::<Event>::new()
        .partitions(2)
        .capacity(16_384)
        .key(|event| &event.customer)
        .format_with(|event| event.invoice);
    let events = broker.create_topic("events", config).unwrap();

    // The matches are in several steps of the search, and fill more than a page.
    for invoice in 0..12_000 {
        let customer = if invoice % 500 == 0 { KEY } else { "acme" };
        events.publish_to(0, Event::new(customer, invoice)).unwrap();
    }
    for invoice in 0..3 {
        events.publish_to(1, Event::new(KEY, invoice)).unwrap();
    }

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route("topic?topic=events")).await;
    browser.wait_for("[data-label=Key]", "acme").await;

    browser.click("[name=key]", "").await;
    browser.press(KEY).await;
    browser.wait_for("[data-label=Record]", "1@0").await;
    browser.wait_for("[data-label=Record]", "0@11500").await;
    browser.wait_for("[data-label=Key]", KEY).await;
    assert_eq!(browser.count("[data-label=Key]").await, 25);
    assert_eq!(browser.count("main b").await, 0);

    browser.click(".pager button", "Next").await;
    browser.wait_for(".pager", "The search is complete").await;
    assert_eq!(browser.count("[data-label=Key]").await, 2);

    browser.click("[data-label=Record] a", "1@2").await;
    browser.wait_for("h2", "Records of partition 1").await;
    browser.assert_no_errors().await;
}

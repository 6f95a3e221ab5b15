//! Updates while the page is in use, and failures of the connection.

use std::time::Duration;

use ringlog::admin::Admin;
use ringlog::config::BrokerConfig;
use ringlog::time::ManualClock;
use ringlog::{Broker, GroupConfig, TopicConfig};
use ringlog_console::Console;

use crate::brokers::{DELIVERIES, Event, Webhooks};
use crate::site::{Network, OPERATOR, Site, tokens};

#[tokio::test]
async fn rates_follow_the_counters_on_the_brokers_clock() {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let mut consumer = workers.consumer("worker").unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".node", "workers").await;

    site.between_requests(|| {
        jobs.publish_batch(&mut vec![7; 100]).unwrap();
        consumer.recv(30).unwrap().ack().unwrap();
        clock.advance(Duration::from_secs(4));
    })
    .await;
    browser.wait_for(".node", "topic · 25/s").await;
    browser.click(".node", "70 unsettled · 7.5/s").await;
    browser.wait_for(".chart svg", "Acked: 7.5/s").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_page_that_is_opened_after_an_incident_shows_it() {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let mut consumer = workers.consumer("worker").unwrap();

    let console = Console::new(Admin::new(&broker), tokens());
    let sample = console.history_trigger();
    let site = Site::with_console(console).await;

    // The group has 60 unsettled records for one of 90 steps, which take an hour.
    for step in 0..90 {
        match step {
            45 => jobs.publish_batch(&mut vec![7; 60]).unwrap(),
            46 => consumer.recv(60).unwrap().ack().unwrap(),
            _ => {}
        }
        assert!(sample());
        clock.advance(Duration::from_secs(40));
    }

    let browser = site.open_as(OPERATOR).await;
    browser.click(".node", "workers").await;
    browser.wait_for(".chart", "60 min ago").await;
    browser.wait_for(".chart:first-child h2", "Unsettled").await;

    // The axes end at 60 records and at 2 records a second, and the bottom is at 120.
    let lines = "[...document.querySelectorAll('.first .line')].map((it) => it.getAttribute('d'))";
    let lines = browser.evaluate(lines).await;
    let [unsettled, acked] = [0, 1].map(|index| lines[index].as_str().unwrap());
    assert!(unsettled.starts_with("M0.00,120.0 "), "{unsettled}");
    assert!(unsettled.contains(" 48.89,120.0 50.00,0.0 51.11,120.0 "));
    assert!(acked.contains(" 50.00,120.0 51.11,30.0 52.22,120.0 "));
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn an_update_keeps_the_focus_the_selections_and_what_is_open() {
    let webhooks = Webhooks::with_dead_letters(2).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;

    browser.click("tbody a", "2 dead letters").await;
    browser.click("tbody tr:last-child input", "").await;
    browser.click("tbody tr:last-child summary", "").await;
    let text = "document.querySelector('details[open] pre').firstChild";
    let select = format!("getSelection().setBaseAndExtent({text}, 5, {text}, 13)");
    browser.evaluate(&select).await;

    // The row above the one in use disappears.
    let first = webhooks.deliveries.dead_letters(None, usize::MAX).unwrap()[0].id();
    webhooks.deliveries.delete_dead_letters(first).unwrap();
    webhooks.events.publish(Event::new("globex", 200)).unwrap();
    browser.wait_for_figure("Lag", 4).await;
    browser.wait_for_count("tbody tr", 1).await;

    assert_eq!(browser.count("tbody input:checked").await, 1);
    assert_eq!(browser.count("details[open] > summary:focus").await, 1);
    let selection = browser.evaluate("getSelection().toString()").await;
    assert_eq!(selection, "customer");
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_lost_connection_is_reported_and_recovers() {
    let webhooks = Webhooks::with_dead_letters(1).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;
    browser.wait_for_figure("Lag", 3).await;

    for (network, lag) in [(Network::Breaking, 3), (Network::Hanging, 4)] {
        site.set_network(network);
        browser.wait_for("[role=alert]", "connection is lost").await;
        browser.wait_for(".banner", "This is the state at").await;
        assert_eq!(browser.count(".live").await, 0);
        assert!(site.open_requests() <= 1, "polls overlap");

        webhooks.events.publish(Event::new("globex", 200)).unwrap();
        browser.wait_for_figure("Lag", lag).await;

        site.set_network(Network::Working);
        browser.wait_for_figure("Lag", lag + 1).await;
        browser.wait_for_count(".banner", 0).await;
    }

    webhooks.deliveries.delete().unwrap();
    browser.wait_for(".empty", "may have been deleted").await;
    browser.click(".empty a", "overview").await;
    browser.wait_for("h1", "Overview").await;

    let _ = webhooks.broker.close();
    browser.wait_for(".callout", "The broker is closed").await;
}

#[tokio::test]
async fn a_change_whose_answer_was_lost_is_not_made_twice() {
    let webhooks = Webhooks::with_dead_letters(1).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;
    browser.click("button", "Pause").await;

    site.set_network(Network::Breaking);
    browser.click("dialog[open] button", "Pause").await;
    browser.wait_for("dialog", "There was no answer").await;
    assert!(webhooks.is_paused());

    // A second pause would undo this.
    webhooks.deliveries.resume();
    site.set_network(Network::Working);
    browser.confirm("Paused deliveries").await;
    assert!(!webhooks.is_paused());
}

//! What an operator does with the page.

use std::io;
use std::time::Duration;

use axum::http::Method;
use fantoccini::key::Key;
use ringlog::admin::Admin;
use ringlog::codec::Postcard;
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, DeliveryOrder, GroupConfig, TopicConfig};
use ringlog_console::Console;
use serde_json::json;

use crate::brokers::{DELIVERIES, Webhooks};
use crate::browser::Browser;
use crate::site::{OPERATOR, Site, tokens};

// R10
#[tokio::test]
async fn an_operator_finds_the_failing_customer_and_repairs_its_deliveries() {
    let webhooks = Webhooks::with_dead_letters(2).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;

    browser.wait_for(".attention", "3 records of 1 key").await;
    browser.click(".attention a", "deliveries").await;
    let row = browser.wait_for("tbody tr", "globex").await;
    assert!(row.text().await.unwrap().contains("connection refused"));
    browser
        .wait_for(".cause", "of key globex: connection")
        .await;
    browser.wait_for_figure("Lag", 3).await;

    webhooks.repair();
    browser.click(".tabs a", "Dead letters").await;
    browser.wait_for("tbody tr", "410 Gone").await;
    browser.click("tbody tr:last-child input", "").await;
    browser.click("button", "Redrive selected").await;
    browser.wait_for("dialog", "Redrive 1 dead letter?").await;
    assert_eq!(site.statuses(&Method::POST), [0; 0]);
    browser.confirm("Accepted 1 dead letter").await;

    browser.click(".tabs a", "Delayed keys").await;
    browser.click("button", "Retry now").await;
    browser.confirm("is due now").await;

    browser.wait_for_figure("Lag", 0).await;
    browser.wait_for_figure("Dead letters", 1).await;
    browser
        .wait_for(".callout", "Every record is settled")
        .await;
    assert_eq!(webhooks.dead_invoices(), [0]);
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn the_keyboard_alone_signs_in_and_deletes_a_dead_letter() {
    let webhooks = Webhooks::with_dead_letters(2).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = Browser::open(&site.url).await;

    browser
        .wait_for_script("document.activeElement.name === 'token'")
        .await;
    browser.press(&(OPERATOR.to_owned() + &Key::Enter)).await;
    browser.tab_to(".graph a", "deliveries").await;
    browser.press(&Key::Enter).await;
    browser.tab_to(".tabs a", "Dead letters").await;
    browser.press(&Key::Enter).await;
    browser.tab_to("tbody input", "Select dead letter").await;
    browser.press(" ").await;

    // The dialog starts at its harmless button, and gives the focus back.
    browser.tab_to("button", "Delete selected").await;
    browser.press(&Key::Enter).await;
    browser.wait_for("dialog :focus", "Cancel").await;
    browser.press(&Key::Escape).await;
    browser.wait_for("main :focus-visible", "Delete").await;
    assert_eq!(webhooks.dead_invoices(), [0, 1]);

    browser.press(&Key::Enter).await;
    browser.tab_to("dialog[open] button", "Delete").await;
    browser.press(&Key::Enter).await;
    browser.wait_for("[role=status]", "Deleted 1 dead").await;
    assert_eq!(webhooks.dead_invoices(), [1]);
}

#[tokio::test]
async fn dead_letters_are_paged_and_a_refused_redrive_is_reported() {
    let webhooks = Webhooks::with_dead_letters(27).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;

    browser.click("tbody a", "27 dead letters").await;
    browser.wait_for_count("tbody input", 25).await;
    browser.click("tbody input", "").await;
    browser.click("button", "Next").await;
    browser.wait_for_count("tbody input", 2).await;

    // The selection on the first page is not part of this change.
    browser.click("label", "Select page").await;
    browser.click("button", "Redrive selected").await;
    browser.wait_for("dialog", "Redrive 2 dead letters?").await;

    let last_page = &webhooks.deliveries.dead_letters(None, usize::MAX).unwrap()[25..];
    let ids: Vec<_> = last_page.iter().flat_map(|entry| entry.id()).collect();
    let admin = Admin::new(&webhooks.broker);
    let deleted = admin.delete_dead_letters("events", "deliveries", &ids);
    assert_eq!(deleted.unwrap(), 2);

    let refusal = format!("ids {}, {}: it no longer exists", ids[0], ids[1]);
    browser.confirm(&refusal).await;
    browser.wait_for_count("tbody input", 25).await;
    browser.assert_no_errors().await;
}

// R10
#[tokio::test]
async fn an_operator_pauses_dead_letters_a_retry_and_seeks() {
    let webhooks = Webhooks::with_dead_letters(2).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route(DELIVERIES)).await;

    browser.click("button", "Pause").await;
    browser
        .wait_for("dialog", "until the program restarts")
        .await;
    browser.confirm("Paused deliveries").await;
    assert!(webhooks.is_paused());

    browser.click(".tabs a", "Retries").await;
    browser.click("button", "Dead-letter record 0@3").await;
    browser.confirm("Made a dead letter of record 0@3").await;
    assert_eq!(webhooks.dead_invoices(), [0, 1, 101]);

    browser.click("button", "Seek").await;
    browser.wait_for(".effect", "repeats 4 settled").await;
    browser.press(&Key::Down).await;
    browser.wait_for(".effect", "skips 2 unsettled").await;
    browser.press(&Key::Down).await;
    browser.click("[name=offset]", "").await;
    browser.press("1").await;
    browser.wait_for(".effect", "repeats 3 settled").await;
    browser.confirm("continues at 0@1").await;
    browser.wait_for_figure("Lag", 5).await;

    browser.click("button", "Seek").await;
    browser.wait_for("select:focus", "").await;
    browser.press(&Key::End).await;
    let input = "document.querySelector('[name=time]')";
    let event = "new Event('input', { bubbles: true })";
    let enter_time = format!("{input}.value = '2200-01-01T00:00', {input}.dispatchEvent({event})");
    browser.evaluate(&enter_time).await;
    browser.wait_for(".effect", "skips 5 unsettled").await;
    browser.confirm("continues at 0@6").await;

    browser.click("button", "Resume").await;
    browser.confirm("Resumed deliveries").await;
    assert!(!webhooks.is_paused());
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn seek_past_a_halt_counts_the_settled_records_that_it_repeats() {
    let broker = Broker::new();
    let jobs = broker
        .create_topic(
            "jobs",
            TopicConfig::<u32>::new().retention(RetentionPolicy::Recent),
        )
        .unwrap();
    let config = GroupConfig::stage().order(DeliveryOrder::Shared);
    let mut consumer = jobs.group("pool", config).unwrap().consumer("m").unwrap();
    jobs.publish_batch(&mut (0..10).collect()).unwrap();

    let first = consumer.recv(1).unwrap().detach();
    consumer.recv(9).unwrap().ack().unwrap();
    first.nack("a bad job").unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser
        .go_to(&site.route("group?topic=jobs&group=pool"))
        .await;

    browser.click("button", "Seek").await;
    browser.wait_for(".effect", "repeats 9 settled").await;
    browser.press(&Key::Down).await;
    browser.wait_for(".effect", "skips 1 unsettled").await;
    browser.press(&Key::Down).await;
    browser.click("[name=offset]", "").await;
    browser.press("1").await;
    browser
        .wait_for(".effect", "skips 1 unsettled record, and repeats 9")
        .await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn topic_that_drops_its_records_says_how_to_keep_them() {
    const ADVICE: &str = "retention(RetentionPolicy::Recent)";

    let broker = Broker::new();
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    let group = jobs.group("pool", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("m").unwrap();
    jobs.publish_batch(&mut vec![1_u32, 2, 3]).unwrap();
    consumer.recv(1).unwrap().ack().unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.go_to(&site.route("topic?topic=jobs")).await;
    browser.wait_for(".card-note", ADVICE).await;

    let route = site.route("group?topic=jobs&group=pool");
    browser.go_to(&route).await;
    browser.click("button", "Seek").await;
    browser.wait_for(".no-replay", ADVICE).await;
    browser.wait_for(".effect", "skips 2 unsettled").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn records_are_paged_and_keep_all_digits() {
    let broker = Broker::new();
    let config = TopicConfig::new().format_with(serde_json::Value::clone);
    let values = broker.create_topic("values", config).unwrap();
    for index in 0..30 {
        values.publish(json!({ "index": index })).unwrap();
    }
    let numbers = json!({ "__proto__": [u64::MAX, i64::MIN + 1, 0.5], "s": "\"9007199254740993" });
    values.publish(numbers).unwrap();
    values.publish(json!("x".repeat(20_000))).unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.click(".graph a", "values").await;
    browser.wait_for(".pager", "Offsets 7–31").await;

    browser.click("summary", "__proto__").await;
    let expected = r#"{
  "__proto__": [
    18446744073709551615,
    -9223372036854775807,
    0.5
  ],
  "s": "\"9007199254740993"
}"#;
    browser.wait_for("pre", expected).await;
    browser.click("summary", "xxx").await;
    browser.wait_for("details", "This is only its start").await;

    browser.click("button", "Previous").await;
    browser.wait_for("summary", r#"{"index": 0}"#).await;
    browser.click("button", "Next").await;
    browser.wait_for(".pager", "Offsets 25–31").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn values_that_cannot_be_decoded_or_formatted_are_explained() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(directory.path()).unwrap();
    let config = TopicConfig::<[u8; 2]>::new().durable_with(Postcard);
    let binary = broker.create_topic("binary", config).unwrap();
    binary.publish([1, 255]).unwrap();
    broker.close().unwrap();
    drop((binary, broker));

    // Those bytes are not a string.
    let broker = Broker::open(directory.path()).unwrap();
    let config = TopicConfig::<String>::new().durable_with(Postcard);
    let binary = broker.create_topic("binary", config).unwrap();
    let readers = binary.group("readers", GroupConfig::earliest()).unwrap();
    readers.subscribe("reader", |_| Ok(())).unwrap();
    let opaque = broker.create_topic("opaque", TopicConfig::new()).unwrap();
    opaque.publish(7).unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".attention", "Delivery has stopped").await;
    browser.wait_for(".callout", "seek the group past it").await;
    browser.click(".graph a", "opaque").await;
    browser.wait_for("td", "the topic has no formatter").await;

    browser
        .go_to(&site.route("group?topic=binary&group=readers"))
        .await;
    browser.wait_for(".cause", "utf-8").await;
    browser.click("tbody a", "0").await;
    browser.wait_for("summary", "2 bytes: 01 ff").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_full_disk_is_announced_in_the_overview() {
    let disk = SimulatedDisk::new(0);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new()).unwrap();
    let config = TopicConfig::<u32>::new().durable();
    let jobs = broker.create_topic("jobs", config).unwrap();
    jobs.flush().unwrap();

    disk.fail_with(io::ErrorKind::StorageFull);
    jobs.publish(7).unwrap_err();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".callout", "The disk is full").await;
    browser.wait_for(".callout", "Make room").await;

    // The stored groups cannot be read either, which affects only their card.
    browser.wait_for(".card-note", "cannot be listed").await;
    let errors = browser.take_errors().await;
    let is_expected = |error: &String| error.contains("api/unopened-groups");
    assert!(errors.iter().all(is_expected), "{errors:?}");
}

#[tokio::test]
async fn a_hung_handler_is_explained_with_the_cost_of_a_restart() {
    let broker = Broker::new();
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let mut consumer = workers.consumer("worker").unwrap();
    jobs.publish(7).unwrap();
    let _batch = consumer.recv(1).unwrap();

    let admin = Admin::with_stall_threshold(&broker, Duration::from_millis(1));
    let site = Site::with_console(Console::new(admin, tokens())).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".attention", "slow or hung").await;

    browser.click(".attention a", "workers").await;
    browser.wait_for(".callout", "restart the program").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_refused_backup_is_explained_and_can_be_corrected() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(directory.path().join("data")).unwrap();
    let console = Console::new(Admin::new(&broker), tokens()).backup_directory(directory.path());
    let site = Site::with_console(console).await;
    let browser = site.open_as(OPERATOR).await;

    browser.wait_for(".empty", "No topics yet").await;
    browser.click("button", "Back up").await;
    let name = browser.wait_for("dialog[open] input", "").await;
    name.clear().await.unwrap();
    name.send_keys(&("../".to_owned() + &Key::Enter))
        .await
        .unwrap();
    browser.wait_for("dialog", "The request has failed").await;

    name.clear().await.unwrap();
    name.send_keys("copy").await.unwrap();
    browser.confirm("The backup is in").await;
    assert!(directory.path().join("copy").is_dir());
}

#[tokio::test]
async fn the_pause_of_a_durable_group_is_said_to_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory).unwrap();
    let config = TopicConfig::<u32>::new().durable();
    let jobs = broker.create_topic("jobs", config).unwrap();
    jobs.group("workers", GroupConfig::earliest()).unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    let route = site.route("group?topic=jobs&group=workers");
    browser.go_to(&route).await;

    browser.click("button", "Pause").await;
    browser.wait_for("dialog", "survives a restart").await;
    browser.confirm("Paused workers").await;
}

//! Saves a picture of every view, for a person to look at:
//!
//! ```text
//! cargo test --package ringlog-tests --features browser --test browser -- --ignored --nocapture
//! ```

use std::path::PathBuf;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use fantoccini::key::Key;
use ringlog::admin::Admin;
use ringlog::{Broker, Failure, GroupConfig, Topic, TopicConfig};
use ringlog_console::Console;
use serde_json::json;

use crate::brokers::{Event, in_key_order};
use crate::browser::Browser;
use crate::dead_letters::Outage;
use crate::layout::LENGTHEN_NUMBERS;
use crate::site::{Network, OPERATOR, Site, VIEWER, tokens};

const CUSTOMERS: [&str; 5] = ["acme", "initech", "hooli", "umbrella", "wayne"];

fn create_topic(broker: &Broker, name: &str, partitions: u32, capacity: usize) -> Topic<Event> {
    let config = TopicConfig::<Event>::new()
        .partitions(partitions)
        .capacity(capacity)
        .key(|event| &event.customer)
        .timestamps()
        .format_with(Event::clone);

    broker.create_topic(name, config).unwrap()
}

/// Orders are validated and then billed, and the webhooks of one customer's invoices fail.
fn start_billing(broker: &Broker) -> Result<Topic<Event>, ringlog::Error> {
    let orders = create_topic(broker, "orders", 4, 4096);
    let invoices = create_topic(broker, "invoices", 2, 4096);

    for (topic, name) in [
        (&orders, "validation"),
        (&orders, "analytics"),
        (&invoices, "ledger"),
    ] {
        let group = topic.group(name, GroupConfig::earliest())?;
        group.subscribe("worker", |_| Ok(()))?;
    }

    let billing = orders.group("billing", GroupConfig::earliest().after(["validation"]))?;
    let output = billing.output(&invoices)?;
    billing.subscribe("worker", move |order| {
        output.publish(order.value().clone())?;
        Ok(())
    })?;

    let webhooks = invoices.group("webhooks", in_key_order())?;
    for member in ["sender-1", "sender-2"] {
        webhooks.subscribe(member, |event| match (&*event.customer, event.invoice) {
            ("globex", ..200) => Err(Failure::reject("https://globex.example/hook: 410 Gone")),
            ("globex", _) => Err("https://globex.example/hook: connection refused".into()),
            _ => Ok(()),
        })?;
    }
    Ok(orders)
}

/// The handler that resizes uploads hangs until `release`, so their topic is full.
fn start_uploads(broker: &Broker, release: Arc<Barrier>) -> Result<(), ringlog::Error> {
    let uploads = create_topic(broker, "uploads", 1, 256);
    let thumbnails = uploads.group("thumbnails", GroupConfig::earliest())?;

    thumbnails.subscribe("resizer", move |upload| {
        if upload.invoice == 0 {
            release.wait();
        }
        Ok(())
    })?;
    for number in 0..256 {
        uploads.publish(Event::new("acme", number))?;
    }
    Ok(())
}

async fn publish_orders(orders: Topic<Event>) {
    let mut invoices = 0..;

    for tick in 0..=u32::MAX {
        let burst = 12.0 + 5.0 * (f64::from(tick) / 30.0).sin();
        for invoice in invoices.by_ref().take(burst as usize) {
            let customer = match invoice % 40 {
                0 => "globex",
                other => CUSTOMERS[other as usize % CUSTOMERS.len()],
            };
            orders.publish(Event::new(customer, invoice)).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn directory() -> PathBuf {
    PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("screenshots")
}

/// Saves the whole page at the widths of a desktop and of a phone, and in dark mode.
async fn save(browser: &Browser, name: &str) {
    for (width, scheme) in [(390, "light"), (1280, "dark"), (1280, "light")] {
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        browser
            .devtools("Emulation.setEmulatedMedia", features)
            .await;

        browser.resize(width, 700).await;
        let height = browser.evaluate("document.body.scrollHeight").await;
        let height = height.as_u64().unwrap().clamp(700, 1800);
        browser.resize(width, height).await;
        browser.evaluate("scrollTo(0, 0)").await;

        let file = directory().join(format!("{name}-{width}-{scheme}.png"));
        std::fs::write(file, browser.client.screenshot().await.unwrap()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it saves screenshots and checks nothing"]
async fn save_screenshots() {
    std::fs::create_dir_all(directory()).unwrap();
    println!("saving screenshots in {}", directory().display());

    let broker = Broker::new();
    let release = Arc::new(Barrier::new(2));
    start_uploads(&broker, Arc::clone(&release)).unwrap();
    let traffic = tokio::spawn(publish_orders(start_billing(&broker).unwrap()));

    let site = Site::with_console(Console::new(Admin::new(&broker), tokens())).await;
    let browser = Browser::open(&site.url).await;
    browser.wait_for("h1", "Sign in").await;
    save(&browser, "sign-in").await;

    browser.press(&(OPERATOR.to_owned() + &Key::Enter)).await;
    browser.wait_for(".attention", "slow or hung").await;
    save(&browser, "overview").await;
    browser.click(".tabs a", "Topics").await;
    browser.wait_for("table", "Topics").await;
    save(&browser, "topics").await;

    browser.click(".attention a", "thumbnails").await;
    browser.wait_for("h1", "thumbnails").await;
    save(&browser, "stalled").await;

    let webhooks = site.route("group?topic=invoices&group=webhooks");
    browser.go_to(&webhooks).await;
    for tab in ["Partitions", "Members", "Delayed keys", "Retries"] {
        browser.click(".tabs a", tab).await;
        browser.wait_for("table", tab).await;
        save(&browser, &tab.to_lowercase().replace(' ', "-")).await;
    }

    browser.click(".tabs a", "Dead letters").await;
    browser.click("summary", "").await;
    browser.click("tbody input", "").await;
    save(&browser, "dead-letters").await;
    browser.click("button", "Redrive selected").await;
    browser.click("dialog button", "Redrive").await;
    browser.wait_for("#notice", "Accepted").await;
    browser.click("button", "Seek").await;
    browser.wait_for("dialog[open]", "Seek").await;
    save(&browser, "seek").await;
    browser.click("dialog button", "Cancel").await;

    browser.click(".heading a", "invoices").await;
    browser.click(".reader summary", "").await;
    save(&browser, "topic").await;

    browser.go_to(&format!("{}#token={VIEWER}", site.url)).await;
    browser.click(".attention a", "webhooks").await;
    browser.click(".tabs a", "Retries").await;
    browser.wait_for(".empty", "permission").await;
    site.set_network(Network::Breaking);
    browser.wait_for(".banner", "lost").await;
    save(&browser, "view-only-and-lost").await;

    traffic.abort();
    release.wait();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it saves screenshots and checks nothing"]
async fn save_screenshots_of_a_repair() {
    std::fs::create_dir_all(directory()).unwrap();

    let outage = Outage::new(1000);
    let site = Site::new(&outage.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.evaluate(LENGTHEN_NUMBERS).await;
    save(&browser, "repair-overview").await;

    browser.click(".attention a", "deliveries").await;
    browser.wait_for(".errors", "status").await;
    save(&browser, "repair-errors").await;

    browser.click("tbody a", "globex").await;
    browser.click("button", "Redrive 143 matching").await;
    browser.wait_for("dialog[open]", "Redrive").await;
    save(&browser, "repair-question").await;

    browser.click("dialog button", "Cancel").await;
    browser.click(".errors a", "no account").await;
    browser.wait_for_count(".errors li", 1).await;
    save(&browser, "repair-filtered").await;
}

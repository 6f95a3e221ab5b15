//! Hostile data and hostile sites.

use axum::Router;
use axum::http::{HeaderMap, Method};
use axum::response::Html;
use axum::routing::get;
use ringlog::admin::Admin;
use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
use ringlog_console::{Access, Console, Permission};

use crate::brokers::{DELIVERIES, Webhooks, in_key_order};
use crate::browser::Browser;
use crate::site::{Network, OPERATOR, Site, serve};

/// Returns markup that runs script if it is parsed, even inside an attribute.
fn hostile(label: &str) -> String {
    format!("{label}'><img src=x onerror=window.ran=1><script>window.ran=1</script>")
}

/// Waits until an element shows hostile text as it is, and checks that nothing has parsed any.
async fn assert_inert(browser: &Browser, selector: &str, label: &str) {
    browser.wait_for(selector, &hostile(label)).await;

    assert_eq!(browser.count("img[onerror], body script").await, 0);
    assert_eq!(browser.evaluate("'ran' in window").await, false);

    // Nor does such long text make the page wider than the window.
    let fits = browser
        .evaluate("document.body.scrollWidth <= innerWidth")
        .await;
    assert_eq!(fits, true, "`{selector}` with the {label} is too wide");
}

async fn visit_every_view_of_hostile_data(network: Network, width: u64) {
    let broker = Broker::new();
    let config = TopicConfig::<u32>::new()
        .key_with(|_| hostile("key"))
        .format_with(|_| hostile("payload") + "\u{202e}");
    let topic = broker.create_topic(&hostile("topic"), config).unwrap();
    let group = topic.group(&hostile("group"), in_key_order()).unwrap();
    let stage = GroupConfig::earliest().after([hostile("group")]);
    topic.group("stage", stage).unwrap();

    let mut consumer = group.consumer(hostile("member")).unwrap();
    topic.publish_batch(&mut vec![1, 2]).unwrap();
    let error = hostile("error") + "\u{1b}[2J\u{2066}";
    let rejection = Failure::reject(error.clone());
    consumer.recv(1).unwrap().nack(rejection).unwrap();
    consumer.recv(1).unwrap().nack(error).unwrap();

    let site = Site::new(&broker).await;
    site.set_network(network);
    let browser = site.open_as(OPERATOR).await;
    browser.resize(width, 900).await;

    for selector in [".attention", ".graph", "tbody"] {
        assert_inert(&browser, selector, "topic").await;
        assert_inert(&browser, selector, "group").await;
    }
    browser.click(".tabs a", "Topics").await;
    assert_inert(&browser, "[aria-label=Topics]", "topic").await;

    browser.click(".graph a", "stage").await;
    assert_inert(&browser, ".heading", "group").await;
    browser.click(".heading a", "group").await;
    assert_inert(&browser, "h1", "group").await;
    assert_inert(&browser, ".cause", "error").await;
    browser.click(".tabs a", "Members").await;
    assert_inert(&browser, "tbody", "member").await;

    for tab in ["Dead letters", "Delayed keys", "Retries"] {
        let table = format!("table[aria-label='{tab}']");
        browser.click(".tabs a", tab).await;
        assert_inert(&browser, &table, "key").await;
        assert_inert(&browser, &table, "error").await;
        browser.wait_for(&table, r"\u001b[2J\u2066").await;
    }

    browser.click("button", "Retry now").await;
    assert_inert(&browser, "dialog", "key").await;
    browser.click("dialog button", "Retry now").await;
    assert_inert(&browser, "#notice", "key").await;

    browser.click(".tabs a", "Dead letters").await;
    assert_inert(&browser, ".errors", "error").await;
    browser.click("tbody a", "key").await;
    browser.click("button", "Delete 1 matching").await;
    assert_inert(&browser, "dialog[open]", "key").await;
    assert_inert(&browser, "dialog[open]", "error").await;
    browser.click("dialog button", "Cancel").await;
    browser.click("summary", "payload").await;
    assert_inert(&browser, "pre", "payload").await;
    browser.wait_for("pre", r"\u202e").await;

    browser.click(".heading a", "topic").await;
    assert_inert(&browser, "h1", "topic").await;
    assert_inert(&browser, "summary", "payload").await;
    browser.assert_no_errors().await;

    // A link can also bring text into the page, directly or through the server's error.
    let search = format!("?search={}", hostile("search"));
    browser.go_to(&site.route(&search)).await;
    assert_inert(&browser, ".empty", "search").await;
    let unknown = format!("topic?topic={}", hostile("unknown"));
    browser.go_to(&site.route(&unknown)).await;
    assert_inert(&browser, ".empty", "unknown").await;
}

#[tokio::test]
async fn script_in_data_is_shown_as_text() {
    visit_every_view_of_hostile_data(Network::Working, 390).await;
}

#[tokio::test]
async fn script_in_data_does_not_run_even_without_the_content_security_policy() {
    visit_every_view_of_hostile_data(Network::WithoutCsp, 1280).await;
}

#[tokio::test]
async fn every_name_has_a_url_that_survives_a_reload() {
    let names = ["..", "__proto__", "a/b#c?d=%2F&e+f %", "#token=x"];
    let broker = Broker::new();
    for name in names {
        let topic = broker.create_topic(name, TopicConfig::<u32>::new());
        let topic = topic.unwrap();
        topic.group(name, GroupConfig::earliest()).unwrap();
    }

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    for name in names {
        browser.click("tbody a", &format!("{name} / {name}")).await;
        browser.wait_for("h1", name).await;
        browser.client.refresh().await.unwrap();
        browser.wait_for("h1", name).await;

        browser.click(".heading a", name).await;
        browser.wait_for_figure("Groups", 1).await;
        browser.click("header a", "Overview").await;
        browser.wait_for("h1", "Overview").await;
    }
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn another_site_can_neither_change_nor_read_anything() {
    let webhooks = Webhooks::with_dead_letters(1).await;

    // The policy needs no token, so nothing but the request itself can get it refused.
    let anyone = |_: &HeaderMap| Some(Access::new("anyone", Permission::ALL));
    let site = Site::with_console(Console::new(Admin::new(&webhooks.broker), anyone)).await;
    let target = format!("{}api/set-paused", site.url);
    let body = r#"{"topic":"events","group":"deliveries","paused":true}"#;

    // A form separates a name from its value with `=`. With a group of that name, it can send JSON.
    let decoy = webhooks.events.group("=", GroupConfig::earliest()).unwrap();
    let form = format!(
        r#"<form method="post" enctype="text/plain" action="{target}">
             <input name='{{"topic":"events","paused":true,"group":"' value='"}}'>
             <button>Claim your prize</button>
           </form>"#
    );
    let port = serve(Router::new().route("/", get(Html(form)))).await;

    let headers = "{ 'Content-Type': 'application/json', 'Idempotency-Key': 'k' }";
    let post = format!("method: 'POST', body: '{body}', headers: {headers}");
    let outcome = "then(() => 'answered', () => 'blocked')";

    // The first is another site. The second is the same site, but another origin.
    let browser = Browser::open("about:blank").await;
    for (host, posts) in [("localhost", 2), ("127.0.0.1", 4)] {
        browser.go_to(&format!("http://{host}:{port}/")).await;

        let read = format!("fetch('{}api/overview').{outcome}", site.url);
        assert_eq!(browser.evaluate(&read).await, "blocked");
        let with_preflight = format!("fetch('{target}', {{ {post} }}).{outcome}");
        assert_eq!(browser.evaluate(&with_preflight).await, "blocked");
        let blind = format!("fetch('{target}', {{ {post}, mode: 'no-cors' }}).{outcome}");
        browser.evaluate(&blind).await;

        browser.click("button", "Claim your prize").await;
        site.wait_for_posts(posts).await;
        browser.wait_for("body", "error").await;
    }

    for status in site.statuses(&Method::POST) {
        assert!(status.is_client_error(), "{status}");
    }
    assert!(!webhooks.is_paused());
    assert!(!decoy.stats().paused);

    // The console's own page can make the same change.
    browser.go_to(&site.route(DELIVERIES)).await;
    browser.click("button", "Pause").await;
    browser.confirm("Paused deliveries").await;
    assert!(webhooks.is_paused());
}

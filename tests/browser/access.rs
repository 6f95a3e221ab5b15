//! Tokens and permissions.

use axum::http::Method;
use fantoccini::key::Key;

use crate::brokers::Webhooks;
use crate::browser::Browser;
use crate::site::{OPERATOR, Site, VIEWER};

#[tokio::test]
async fn a_token_leaves_the_url_and_lasts_until_signing_out() {
    let webhooks = Webhooks::with_dead_letters(1).await;
    let site = Site::new(&webhooks.broker).await;

    let browser = Browser::open(&format!("{}#token=wrong", site.url)).await;
    browser.wait_for("form", "was not accepted").await;
    let history = "navigation.entries().map((entry) => entry.url)";
    assert_eq!(browser.evaluate(history).await[0], site.route(""));

    browser.press(&(OPERATOR.to_owned() + &Key::Enter)).await;
    browser.wait_for("h1", "Overview").await;
    browser.client.refresh().await.unwrap();
    browser.wait_for("tbody", "deliveries").await;

    browser.click("button", "Sign out").await;
    browser.wait_for("h1", "Sign in").await;
    assert!(browser.find("body", "deliveries").await.is_none());
    browser.client.refresh().await.unwrap();
    browser.wait_for("h1", "Sign in").await;
}

#[tokio::test]
async fn a_view_only_token_shows_health_and_explains_the_rest() {
    let webhooks = Webhooks::with_dead_letters(1).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(VIEWER).await;

    browser.wait_for("header", "View only").await;
    browser.click(".attention a", "deliveries").await;
    browser.wait_for_figure("Lag", 3).await;
    browser.wait_for("tbody", "3 records of 1 key").await;

    for label in ["Pause", "Seek"] {
        let explained = "button[aria-disabled][title*=permission]";
        browser.click(explained, label).await;
    }
    for tab in ["Delayed keys", "Retries", "Dead letters"] {
        browser.click(".tabs a", tab).await;
        browser.wait_for(".tabs [aria-current]", tab).await;
        browser.wait_for(".empty", "permission to read data").await;
    }
    assert_eq!(browser.count("dialog[open]").await, 0);

    browser.click(".heading a", "events").await;
    browser.wait_for_figure("Published", 5).await;
    browser.wait_for(".empty", "permission to read data").await;

    // The page has not even tried what it may not do.
    assert_eq!(site.statuses(&Method::POST), [0; 0]);
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn the_token_field_accepts_the_printed_link() {
    let webhooks = Webhooks::with_dead_letters(1).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = Browser::open(&site.url).await;
    let link = format!("{}#token={}", site.url, OPERATOR.replace('+', "%2B"));

    browser
        .wait_for_script("document.activeElement.name === 'token'")
        .await;
    browser.press(&(link + &Key::Enter)).await;
    browser.wait_for("h1", "Overview").await;
}

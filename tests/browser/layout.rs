//! What a view shows first, and how it fits on a phone.

use serde_json::json;

use crate::brokers::{DELIVERIES, Event, Webhooks};
use crate::browser::Browser;
use crate::site::{OPERATOR, Site};

#[tokio::test]
async fn what_is_left_comes_before_the_lag() {
    let webhooks = Webhooks::with_dead_letters(0).await;
    for invoice in 0..20 {
        let event = Event::new("acme", invoice);
        webhooks.events.publish(event).unwrap();
    }
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;

    let first_number = "document.querySelector('td.number')";
    let is_unsettled = format!(
        "{first_number}?.dataset.label === 'Unsettled' && {first_number}.innerText === '3'"
    );
    browser.wait_for_script(&is_unsettled).await;

    browser.click(".node", "3 unsettled").await;
    browser
        .wait_for(".figures > :first-child", "Unsettled\n3")
        .await;
    browser.wait_for_figure("Lag", 23).await;
    browser.click(".tabs a", "Partitions").await;
    browser.wait_for("table", "Partitions").await;
    browser.wait_for_script(&is_unsettled).await;
}

/// Gives the ids and offsets in all answers 19 digits.
pub(crate) const LENGTHEN_NUMBERS: &str = r#"(() => {
    const original = fetch;
    const number = /("id":"|"(?:offset|committed|start|end)":)(\d+)/g;
    const lengthen = (_, field, digits) => field + digits.padStart(19, "1798732800000000000");

    window.fetch = async (...request) => {
        const response = await original(...request);
        return new Response((await response.text()).replace(number, lengthen), response);
    };
})()"#;

/// Lists the text of everything that is wider than its place.
const OVERFLOWING: &str = "[...document.querySelectorAll('body, td, li, .card, .figures > div')]
    .filter((element) => element.scrollWidth > element.clientWidth + 1)
    .map((element) => element.innerText)";

async fn assert_fits(browser: &Browser, table: &str) {
    browser.wait_for("table", table).await;

    assert_eq!(browser.evaluate(OVERFLOWING).await, json!([]), "{table}");
}

#[tokio::test]
async fn long_ids_and_offsets_fit_on_a_phone() {
    let webhooks = Webhooks::with_dead_letters(2).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.resize(390, 800).await;
    browser.evaluate(LENGTHEN_NUMBERS).await;

    assert_fits(&browser, "Groups").await;
    browser.click(".tabs a", "Topics").await;
    assert_fits(&browser, "Topics").await;

    browser.go_to(&site.route(DELIVERIES)).await;
    for tab in ["Dead letters", "Retries", "Partitions"] {
        browser.click(".tabs a", tab).await;
        assert_fits(&browser, tab).await;
        browser.wait_for("table", "179873280000000000").await;
    }
    for tab in ["Delayed keys", "Members"] {
        browser.click(".tabs a", tab).await;
        assert_fits(&browser, tab).await;
    }

    browser.click(".heading a", "events").await;
    assert_fits(&browser, "Records").await;
}

#[tokio::test]
async fn the_header_fits_on_a_phone_with_large_text() {
    const IS_INSIDE: &str = "[...document.querySelector('.bar').children].every((item) => {
        const { right, bottom } = item.getBoundingClientRect();
        return right <= innerWidth && bottom <= item.parentNode.getBoundingClientRect().bottom;
    })";

    let webhooks = Webhooks::with_dead_letters(0).await;
    let site = Site::new(&webhooks.broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".live", "Live").await;

    browser.resize(320, 640).await;
    browser
        .evaluate("document.body.style.fontSize = '28px'")
        .await;
    assert_eq!(browser.evaluate(IS_INSIDE).await, true);
}

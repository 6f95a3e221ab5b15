//! Finding the causes of many dead letters, and repairing them by cause.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::{Failure, GroupConfig, Record, TopicConfig};
use serde_json::json;

use super::support::*;

const CUSTOMERS: [&str; 7] = ["acme", "acme-eu", "globex", "hooli", "ada", "bob", "eve"];

fn customer(order: u32) -> &'static str {
    CUSTOMERS[order as usize % CUSTOMERS.len()]
}

/// Of ten orders, six have the first cause, three the second and one the third.
fn error(order: u32) -> String {
    match order % 10 {
        0..6 => format!("https://{}.example/hook: status 503", customer(order)),
        6..9 => format!("order {order} timed out after {}s", f64::from(order) / 4.0),
        _ => format!("no account {order:08x}-face-4bad"),
    }
}

/// A program whose group `t/g` has rejected 1,000 orders, and rejects each of them again.
struct Outage {
    program: Program,
    deliveries: Arc<Mutex<Vec<u32>>>,
}

impl Outage {
    fn new(program: Program, config: TopicConfig<u32>) -> Self {
        let config = config.key_with(|order| customer(*order));
        let topic = program.broker.create_topic("t", config).unwrap();
        let group = topic.group("g", GroupConfig::earliest()).unwrap();

        let deliveries = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&deliveries);
        let handler = move |order: Record<'_, u32>| {
            log.lock().unwrap().push(*order);
            Err(Failure::reject(error(*order)))
        };
        group.subscribe("worker", handler).unwrap();
        topic.publish_batch(&mut Vec::from_iter(0..1000)).unwrap();

        let outage = Self {
            program,
            deliveries,
        };
        assert_eq!(outage.take_deliveries().len(), 1000);
        outage
    }

    fn in_memory() -> Self {
        Self::new(Program::in_memory(), TopicConfig::new())
    }

    fn take_deliveries(&self) -> Vec<u32> {
        self.program.broker.drain(Duration::from_secs(60)).unwrap();

        let mut orders = std::mem::take(&mut *self.deliveries.lock().unwrap());
        orders.sort();
        orders
    }

    fn run(&self, line: &str) -> Printed {
        self.program.command(line).succeeds()
    }
}

fn orders(is_selected: impl Fn(&u32) -> bool) -> Vec<u32> {
    (0..1000).filter(is_selected).collect()
}

#[test]
fn group_with_dead_letters_needs_attention() {
    let outage = Outage::in_memory();
    let topic = outage.program.topic("a", config());
    topic.group("healthy", GroupConfig::earliest()).unwrap();

    let groups = outage.run("groups");
    groups.prints("t g dead letters 0 0 1000 1 a healthy idle");
    groups.notes("ringlog diagnose");

    outage
        .run("diagnose")
        .prints("Group `t/g` needs attention: it has 1,000 dead letters.")
        .prints("600 dead letters: https://*.example/hook: status 503")
        .prints("Try: ringlog dead-letters --by-error t g")
        .prints("2 groups: 1 with dead letters, 1 idle.");
}

#[test]
fn dead_letters_are_grouped_by_error() {
    let durable = Outage::new(Program::durable(), TopicConfig::new().durable());

    for outage in [Outage::in_memory(), durable] {
        let errors = outage.run("dead-letters t g --by-error --json");
        assert_eq!(errors.each("/count"), [600, 300, 100]);
        assert_eq!(
            errors.each("/pattern"),
            [
                "https://*.example/hook: status 503",
                "order * timed out after *",
                "no account *"
            ]
        );

        let of_one_key = outage.run("dead-letters t g --by-error --key acme");
        of_one_key.prints("https://acme.example/hook: status 503");
        of_one_key.omits("acme-eu");
    }
}

#[test]
fn filters_select_the_dead_letters_that_are_listed() {
    let outage = Outage::in_memory();

    let listed = outage.run("dead-letters t g --key acme --error ACCOUNT --json");
    let expected = orders(|order| order % 70 == 49);
    assert_eq!(listed.each("/position/offset"), expected);

    let mut many = outage
        .program
        .command("dead-letters t g --json --limit 250");
    let many = many.args(["--error", "timed out"]).succeeds();
    let expected = orders(|order| (6..9).contains(&(order % 10)));
    assert_eq!(many.each("/position/offset"), expected[..250]);

    let none = outage.run("dead-letters t g --key acm");
    none.notes("no matching dead letters");
}

#[test]
fn redrive_delivers_each_match_once_although_it_fails_again() {
    let outage = Outage::in_memory();

    let mut unconfirmed = outage.program.command("redrive t g --key acme");
    let plan = unconfirmed.exits(DECLINED);
    plan.notes("delivers 143 dead letters");
    plan.notes("no account *");
    assert_eq!(outage.take_deliveries(), [0; 0]);

    outage.run("redrive t g --key acme --yes");
    assert_eq!(outage.take_deliveries(), orders(|order| order % 7 == 0));

    let mut redrive = outage.program.command("redrive t g --yes --pattern");
    redrive.arg("no account *").succeeds();
    assert_eq!(outage.take_deliveries(), orders(|order| order % 10 == 9));
}

#[test]
fn delete_removes_only_the_matches() {
    let outage = Outage::in_memory();

    // An unset shell variable must not select everything.
    let mut empty = outage.program.command("delete-dead-letters t g -y --error");
    empty.arg("").exits(USAGE);
    for line in ["-y", "-y --all --key acme", "-y 7 --key acme"] {
        let line = format!("delete-dead-letters t g {line}");
        outage.program.command(&line).exits(USAGE);
    }

    let deleted = outage.run("delete-dead-letters t g -y --json --error https://");
    assert_eq!(deleted.json(), json!({ "deleted": 600, "not_found": 0 }));

    let errors = outage.run("dead-letters t g --by-error --json");
    assert_eq!(errors.each("/count"), [300, 100]);
}

#[test]
fn redrive_of_scattered_matches_waits_for_the_first_thousand() {
    let program = Program::in_memory();
    let topic = program.topic("t", config().capacity(4096));
    publish(&topic, (0..3003).map(|index| ["a", "b", "c"][index % 3]));

    let config = GroupConfig::earliest().dead_letter_capacity(4096);
    let group = topic.group("g", config).unwrap();
    let reject = |_: Record<'_, String>| Err(Failure::reject("invalid"));
    group.subscribe("worker", reject).unwrap();
    program.broker.drain(Duration::from_secs(60)).unwrap();
    group.pause();

    let mut redrive = program.command("redrive t g --key a --yes --json --wait 0s");
    let report = redrive.exits(PARTIAL).json();
    assert_eq!([&report["accepted"], &report["remaining"]], [1000, 1]);
}

#[test]
fn directory_refuses_a_key_because_it_knows_none() {
    let mut shop = Program::shop();
    shop.stop();

    let mut by_key = shop.command("dead-letters orders billing --key a");
    by_key.exits(USAGE).notes("needs a running program");

    let mut by_error = shop.command("dead-letters orders billing --by-error");
    by_error.succeeds().prints("the endpoint is down");
}

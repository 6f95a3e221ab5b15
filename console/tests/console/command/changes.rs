//! The commands that change a group.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringlog::admin::GroupDescription;
use ringlog::{DeliveryOrder, GroupConfig};
use serde_json::json;

use super::support::*;

fn group(shop: &Program, name: &str) -> GroupDescription {
    shop.admin.group("orders", name).unwrap()
}

fn first_id(shop: &Program) -> String {
    let page = shop.admin.dead_letters("orders", "billing", None, 1);

    page.unwrap()[0].id.to_string()
}

#[test]
fn without_a_terminal_or_yes_a_change_is_described_and_refused() {
    let shop = Program::shop();
    let state = || {
        let retries = shop.command("retries orders mail --json").succeeds();
        (shop.admin.overview().unwrap().groups, retries.stdout)
    };
    let before = state();

    for (line, plan) in [
        ("pause orders mail", "stops delivering"),
        ("resume orders mail", "has 3 unsettled records"),
        ("retry-now orders mail 0@0", "retries record 0@0"),
        ("dead-letter-now orders mail 0@0", "ends the retries"),
        ("redrive orders billing --all", "delivers 2 dead letters"),
        ("delete-dead-letters orders billing --all", "deletes 2"),
        ("seek orders billing --to latest", "skips 1 unsettled"),
        (
            "seek orders billing --to 0",
            "receives 2 settled records again",
        ),
        ("backup copy", "to `copy`"),
    ] {
        let printed = shop.command(line).exits(DECLINED);
        assert_eq!(printed.notes(plan).notes("--yes").stdout, "");
    }

    assert_eq!(state(), before);
    assert!(!shop.root.path().join("copy").exists());
}

// R10
#[test]
fn pause_and_resume_change_the_group() {
    Program::shop().running_and_stopped(|shop| {
        let is_paused = || {
            let group = shop.command("groups orders mail --json").succeeds();
            group.json()["summary"]["paused"] == true
        };

        let plan = shop.command("pause orders mail").exits(DECLINED);
        plan.notes("survives a restart");

        shop.command("pause orders mail --yes").succeeds();
        assert!(is_paused());

        let resumed = shop.command("resume orders mail -y --json").succeeds();
        assert_eq!(resumed.json(), json!({ "paused": false }));
        assert!(!is_paused());
    });
}

#[test]
fn seek_says_that_its_offset_is_no_longer_retained() {
    let program = Program::in_memory();
    let topic = program.topic("t", config().capacity(4).overwrite_oldest());
    topic.group("g", GroupConfig::earliest()).unwrap();
    publish(&topic, 0..10);

    for (line, status) in [("seek t g --to 2", DECLINED), ("seek t g --to 2 -y", 0)] {
        let printed = program.command(line).exits(status);
        printed.notes("Offset 2 is no longer retained");
    }
}

#[test]
fn retry_now_ends_a_backoff_and_reports_a_record_that_has_none() {
    let shop = Program::shop();

    shop.command("retry-now orders mail 0@2 -y").exits(PARTIAL);
    shop.command("retry-now orders mail 0@0 -y").succeeds();

    let orders = shop.broker.topic::<String>("orders").unwrap();
    let mail = orders.find_group("mail").unwrap();
    let mut consumer = mail.consumer("worker").unwrap();
    assert_eq!(*consumer.recv(1).unwrap().iter().next().unwrap(), "apple");
}

#[test]
fn dead_letter_now_ends_the_retries_of_a_waiting_record_only() {
    let shop = Program::shop();
    let line = "dead-letter-now orders mail 0@0 --yes";

    shop.command(line).succeeds();
    assert_eq!(group(&shop, "mail").summary.dead_letters, 1);

    shop.command(line).exits(PARTIAL).prints("is not waiting");
}

// R10
#[test]
fn seek_moves_the_group_to_each_kind_of_destination() {
    Program::shop().running_and_stopped(|shop| {
        for (to, offset) in [
            ("latest", 3),
            ("earliest", 0),
            ("1", 1),
            ("last:1", 2),
            ("1h ago", 0),
            ("2500-01-01T00:00:00Z", 3),
        ] {
            let mut seek = shop.command("seek orders billing --yes --json --to");
            let moved = seek.arg(to).succeeds().json();
            assert_eq!(moved["positions"][0]["offset"], offset, "{to}");

            let group = shop.command("groups orders billing --json").succeeds();
            assert_eq!(group.json()["partitions"][0]["committed"], offset, "{to}");
        }

        shop.command("seek orders billing -y --to 4").exits(USAGE);
    });
}

#[test]
fn redrive_and_delete_report_the_ids_that_they_refuse() {
    let shop = Program::shop();
    let id = first_id(&shop);

    let mut redrive = shop.command("redrive orders billing -y --json 999999");
    let refused = json!([{ "id": "999999", "reason": "not_found" }]);
    assert_eq!(
        redrive.arg(&id).exits(PARTIAL).json(),
        json!({ "accepted": 1, "refused": refused, "remaining": 0, "evicted": 0 })
    );

    let mut delete = shop.command("delete-dead-letters orders billing -y 999999");
    let printed = delete.arg(&id).exits(PARTIAL);
    printed.prints("Deleted 1 dead letter. Did not find 1 id.");

    let mut delete = shop.command("delete-dead-letters orders billing -y --all");
    delete.succeeds().prints("Deleted 1 dead letter.");
    assert_eq!(group(&shop, "billing").summary.dead_letters, 0);
}

#[test]
fn redrive_of_all_delivers_each_once_even_if_it_fails_again() {
    const LEN: usize = 1001;

    let program = Program::in_memory();
    let topic = program.topic("t", config().capacity(2048));
    publish(&topic, 0..LEN);
    fail(&topic, "g", ONCE, LEN);

    // The second batch is held back, because no member settles the first.
    let mut redrive = program.command("redrive t g --all --yes --json --wait 0s");
    let report = redrive.exits(PARTIAL).json();
    assert_eq!([&report["accepted"], &report["remaining"]], [1000, 1]);

    // This cancels those redrives.
    let latest = ringlog::StartAt::Latest;
    program.admin.seek("t", "g", None, latest).unwrap();

    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let handler = move |_: ringlog::Record<'_, String>| {
        counter.fetch_add(1, Ordering::Relaxed);
        Err("still down".into())
    };
    let group = topic.find_group("g").unwrap();
    group.subscribe("worker", handler).unwrap();

    let printed = program.command("redrive t g --all --yes").succeeds();
    printed.prints("Redrove 1,001 dead letters.");

    program.broker.drain(Duration::from_secs(60)).unwrap();
    assert_eq!(calls.load(Ordering::Relaxed), LEN);
}

/// Has a durable pool that has halted at 20 of 100 records. Only 20 and 23 are unsettled.
fn halted_pool() -> Program {
    let program = Program::durable();
    let topic = program.topic("t", config().durable());
    let config = GroupConfig::stage().order(DeliveryOrder::Shared);
    let mut consumer = topic.group("g", config).unwrap().consumer("m").unwrap();

    publish(&topic, 0..100);
    topic.flush().unwrap();

    let receipts = Vec::from_iter((0..100).map(|_| consumer.recv(1).unwrap().detach()));
    for (offset, receipt) in receipts.into_iter().enumerate().rev() {
        match offset {
            20 => receipt.nack("a bad record").unwrap(),
            23 => receipt.release().unwrap(),
            _ => receipt.ack().unwrap(),
        }
    }
    program
}

#[test]
fn seek_counts_the_settled_records_above_its_target_as_repeated() {
    halted_pool().running_and_stopped(|pool| {
        let plan = |to| pool.command("seek t g --to").arg(to).exits(DECLINED);

        pool.command("retries t g").succeeds().prints("0@20");
        plan("21")
            .notes("skips 1 unsettled record.")
            .notes("receives 78 settled records again");
        plan("20").notes("receives 78 settled records again");
        plan("earliest").notes("receives 98 settled records again");

        plan("22").notes("receives 77 settled records again");
        plan("90")
            .notes("skips 2 unsettled records.")
            .notes("receives 10 settled records again");
        plan("2500-01-01T00:00:00Z").notes("skips 2 unsettled records.");

        assert!(!plan("latest").stderr.contains("again"));
    });
}

#[test]
fn seek_forward_repeats_nothing_if_no_later_record_is_settled() {
    let program = Program::durable();
    let topic = program.topic("t", config().durable());
    topic.group("g", GroupConfig::earliest()).unwrap();
    publish(&topic, 0..100);
    topic.flush().unwrap();

    program.running_and_stopped(|program| {
        let plan = program.command("seek t g --to 21").exits(DECLINED);

        plan.notes("skips 21 unsettled records");
        assert!(!plan.stderr.contains("again"), "{plan:?}");
    });
}

//! What the command shows and advises is true of the group at hand.

use ringlog::config::RetentionPolicy;
use ringlog::{DeliveryOrder, Failure, Group, GroupConfig, Topic};

use super::support::*;

/// Creates the group `g`, which has rejected the topic's first record.
fn group_with_dead_letter(topic: &Topic<String>) -> Group<String> {
    let config = GroupConfig::earliest().retry(HOURLY);
    let group = topic.group("g", config).unwrap();

    let mut consumer = group.consumer("worker").unwrap();
    let batch = consumer.recv(1).unwrap();
    batch.nack(Failure::reject("old error")).unwrap();
    group
}

#[test]
fn tail_prints_the_waiting_records_that_have_left_the_log() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group = topic.group("g", config.retry(HOURLY)).unwrap();
    let mut consumer = group.consumer("worker").unwrap();

    publish(&topic, ["apple", "bread", "avocado", "cheese"]);
    while let Ok(batch) = consumer.try_recv(1) {
        match batch.offsets().start {
            0 | 2 => batch.nack("the endpoint is down").unwrap(),
            _ => batch.ack().unwrap(),
        }
    }

    let printed = program.command("tail t").succeeds();
    assert!(!printed.prints("apple").stderr.contains("no retained"));

    publish(&topic, ["almond"]);
    for (options, expected) in [
        ("", &[0, 2, 4][..]),
        ("-n 2", &[2, 4]),
        ("--key a", &[0, 2, 4]),
        ("--key b", &[]),
        ("--from 2 -n 1", &[2]),
        ("--from earliest", &[0, 2, 4]),
    ] {
        let printed = program
            .command(&format!("tail t --json {options}"))
            .succeeds();
        let mut offsets = printed.each("/position/offset");

        offsets.retain(|offset| !offset.is_null());
        assert_eq!(offsets, expected, "{options}");
    }
}

#[test]
fn tail_says_that_unacked_retention_drops_finished_records() {
    let program = Program::durable();
    let unacked = || config().retention(RetentionPolicy::Unacked);
    program.topic("memory", unacked());
    program.topic("disk", unacked().durable());
    program.topic("kept", config().durable());

    let printed = program.command("tail memory").succeeds();
    printed.notes("`Unacked` retention");

    program.running_and_stopped(|program| {
        let note = |line| program.command(line).succeeds().stderr;

        assert!(note("tail disk").contains("`Unacked` retention"));
        assert!(!note("tail kept").contains("Unacked"));
    });
}

#[test]
fn failing_redrive_is_diagnosed_with_its_error_and_a_seek_says_that_it_cancels_it() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    publish(&topic, ["apple"]);
    let group = group_with_dead_letter(&topic);

    program.command("redrive t g --all --yes").succeeds();
    let mut consumer = group.consumer("worker").unwrap();
    consumer.recv(1).unwrap().nack("new error").unwrap();

    let diagnosis = program.command("diagnose").succeeds();
    diagnosis
        .prints("has failures. 1 record waits for a retry.")
        .prints("has failed 1 time: new error");

    for (line, status) in [("--to latest", DECLINED), ("--to latest --yes", 0)] {
        let printed = program.command(&format!("seek t g {line}")).exits(status);
        printed.notes("cancels the redrive of 1 record");
    }
}

#[test]
fn redrive_is_not_offered_to_a_group_that_has_a_later_stage() {
    let program = Program::in_memory();
    let topic = program.topic("t", config().retention(RetentionPolicy::Recent));
    publish(&topic, ["apple"]);
    group_with_dead_letter(&topic);
    let stage = GroupConfig::latest().after(["g"]);
    topic.group("shipping", stage).unwrap();

    let diagnosis = program.command("diagnose t g").succeeds();
    diagnosis
        .omits("redrive --all")
        .omits("ringlog redrive")
        .prints("group `shipping` runs after `g`")
        .prints("every group of the topic receives");

    program.command("groups t g").succeeds().omits("to redrive");

    let errors = program.command("dead-letters t g --by-error").succeeds();
    assert!(!errors.stderr.contains("To redrive"), "{errors:?}");

    let refused = program.command("redrive t g --all").exits(USAGE);
    refused.notes("group `shipping` runs after `g`");
}

#[test]
fn seek_says_that_its_counts_include_what_a_filter_excludes() {
    let program = Program::durable();
    let topic = program.topic("t", config().durable());
    publish(&topic, 0..100);
    let config = GroupConfig::<String>::latest().filter(|value| value.ends_with('0'));
    topic.group("g", config).unwrap();

    program.running_and_stopped(|program| {
        let plan = program.command("seek t g --to earliest").exits(DECLINED);

        plan.notes("include the records that the filter excludes");
    });
}

#[test]
fn seek_explains_a_target_that_it_cannot_use() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    topic.group("g", GroupConfig::earliest()).unwrap();

    for (to, explanation) in [
        ("2030-01-31T12:00:00Z", "topic `t` has no timestamps"),
        ("99999999999999999999999", "too large for an offset"),
    ] {
        let printed = program.command("seek t g --to").arg(to).exits(USAGE);
        printed.notes(explanation);
    }
}

//! The commands that only read.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use ringlog::GroupConfig;
use ringlog::config::RetentionPolicy;
use serde_json::{Value, json};

use super::support::*;

#[test]
fn topics_and_groups_are_listed_and_described() {
    Program::shop().running_and_stopped(|shop| {
        let run = |line| shop.command(line).succeeds();

        run("topics").prints("orders disk 1 2 3 3 0 no");
        run("topics orders").prints("NEXT OFFSET RETAINED 0 0 3 3");
        assert_eq!(run("topics --json").json()["topics"][0]["published"], 3);

        run("groups")
            .prints("HEALTH UNSETTLED RETRIES DEAD LETTERS MEMBERS")
            .prints("1 0 2 0 orders mail");
        run("groups orders mail")
            .prints("HEALTH UNSETTLED IN FLIGHT RETRIES COMMITTED END")
            .prints("3 0 1 0 3");
        let billing = run("groups orders billing --json").json();
        assert_eq!(billing["summary"]["dead_letters"], 2);

        let cut = run("groups orders --limit 1 --json");
        cut.notes("limited to 1");
        assert_eq!(cut.json()["total"], 2);
        assert_eq!(cut.json()["groups"].as_array().unwrap().len(), 1);
    });
}

#[test]
fn groups_suggests_diagnose_only_for_a_running_program() {
    let mut shop = Program::shop();
    shop.command("groups").succeeds().notes("ringlog diagnose");

    shop.stop();
    let groups = shop.command("groups").succeeds();
    groups.notes("is not running");
    groups.prints("stopped");
    assert!(!groups.stdout.contains("stalled"), "{}", groups.stdout);
}

#[test]
fn retries_and_dead_letters_are_listed_with_their_errors() {
    Program::shop().running_and_stopped(|shop| {
        let run = |line| shop.command(line).succeeds();

        run("retries orders mail").prints("the endpoint is down");
        run("retries orders billing").notes("No record");
        let retries = run("retries orders mail --json");
        assert_eq!(retries.each("/failed_attempts"), [1]);

        run("dead-letters orders billing").prints("the endpoint is down");
        run("dead-letters orders billing --long").prints(r#"Payload: "bread""#);
        run("dead-letters orders mail").notes("no dead letters");

        let all = run("dead-letters orders billing --json --limit 2");
        assert_eq!(all.each("/payload/value"), ["apple", "bread"]);
        assert_eq!(all.stderr, "");

        let first = run("dead-letters orders billing --json --limit 1");
        let id = first.notes("limited to 1").json()["id"].clone();
        let mut rest = shop.command("dead-letters orders billing --json --after");
        let rest = rest.arg(id.as_str().unwrap()).succeeds();
        assert_eq!(rest.each("/payload/value"), ["bread"]);
    });
}

#[test]
fn tail_prints_the_last_records_or_those_from_an_offset() {
    Program::shop().running_and_stopped(|shop| {
        let run = |line| shop.command(line).succeeds();
        let values = |line| run(line).each("/payload/value");

        let key = if shop.is_running() { "key=c " } else { "" };
        run("tail orders").prints(&format!(r#"Z 0@2 {key}"cheese""#));
        assert_eq!(values("tail orders -n 2 --json"), ["bread", "cheese"]);
        assert_eq!(values("tail orders --from 1 --json"), ["bread", "cheese"]);
        assert_eq!(values("tail orders --from earliest -n 1 --json"), ["apple"]);

        run("tail orders --from 0 -n 2").notes("limited to 2");
        shop.command("tail orders --from 4").exits(USAGE);
    });
}

#[test]
fn unknown_names_are_not_found() {
    Program::shop().running_and_stopped(|shop| {
        for line in [
            "topics order",
            "groups order",
            "groups orders other",
            "tail orders --partition 1",
            "retries orders other --json",
            "dead-letters other billing",
            "seek orders billing --partition 1 --to latest --yes",
        ] {
            let printed = shop.command(line).exits(NOT_FOUND);
            assert_eq!(printed.notes("error: unknown").stdout, "");
        }
    });
}

#[test]
fn tail_takes_the_last_records_from_all_partitions() {
    let program = Program::in_memory();
    let topic = program.topic("t", config().partitions(2));
    topic.group("g", GroupConfig::earliest()).unwrap();
    publish(&topic, 'a'..='z');

    let both = program.command("tail t -n 2 --json").succeeds();
    assert_eq!(both.each("/position/partition"), [0, 1]);

    let one = program.command("tail t -n 2 -p 1 --json").succeeds();
    assert_eq!(one.each("/position/partition"), [1, 1]);

    program.command("tail t --from 0").exits(USAGE);
}

#[test]
fn tail_reports_a_gap_follows_new_records_and_ends_when_its_pipe_closes() {
    let program = Program::in_memory();
    let config = config().capacity(2);
    let topic = program.topic("t", config);
    publish(&topic, 0..5);

    let printed = program.command("tail t --from 1").succeeds();
    printed.prints("no longer has 2 records from 0@1 on");

    let mut command = program.command("tail t --from 1 --follow --json");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();

    assert_eq!(next()["gap"], json!({"partition": 0, "start": 1, "end": 3}));
    assert_eq!(next()["payload"]["value"], "3");
    assert_eq!(next()["payload"]["value"], "4");
    publish(&topic, [5]);
    assert_eq!(next()["payload"]["value"], "5");

    // Only a write shows the command that its reader is gone.
    drop(lines);
    while child.try_wait().unwrap().is_none() {
        publish(&topic, [6]);
        std::thread::yield_now();
    }

    let output = child.wait_with_output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty());
}

#[test]
fn topic_that_drops_its_records_says_how_to_keep_them() {
    const ADVICE: &str = "retention(RetentionPolicy::Recent)";

    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("worker").unwrap();
    publish(&topic, ["finished", "waiting"]);
    consumer.try_recv(1).unwrap().ack().unwrap();

    let tail = program.command("tail t").succeeds();
    tail.prints("waiting").omits("finished").notes(ADVICE);

    let mut seek = program.command("seek t g --to earliest --yes");
    seek.exits(USAGE).notes(ADVICE);
}

#[test]
fn lists_follow_the_pages() {
    const LEN: usize = 1001;

    let program = Program::in_memory();
    let topic = program.topic(
        "t",
        config().capacity(2048).retention(RetentionPolicy::Recent),
    );
    publish(&topic, ["same key"; LEN]);
    fail(&topic, "waiting", HOURLY, 1);
    fail(&topic, "dead", ONCE, LEN);

    // Looking for a record moves those of the failing key to the retry queue.
    let waiting = topic.find_group("waiting").unwrap();
    assert!(waiting.consumer("worker").unwrap().try_recv(1).is_err());

    for line in [
        "tail t -n 2000 --json",
        "retries t waiting --limit all --json",
        "dead-letters t dead --limit all --json",
    ] {
        let offsets = program.command(line).succeeds().each("/position/offset");
        assert_eq!(offsets, Vec::from_iter(0..LEN), "{line}");
    }

    let many = program.topic("many", config());
    for index in 0..LEN {
        let name = index.to_string();
        many.group(&name, GroupConfig::earliest()).unwrap();
    }
    let groups = program.command("groups many --json").succeeds().json();
    assert_eq!(groups["groups"].as_array().unwrap().len(), LEN);
}

/// [`Run::exits`] checks that no output has such a character.
#[test]
fn control_characters_are_escaped_and_json_keeps_their_values() {
    const HOSTILE: &str = "\u{9b}2J\u{1b}]0;title\u{7}\r\n\u{7f}\u{202e}";
    const ESCAPED: &str = r"\u009b2J\u001b]0;title\u0007\u000d\n\u007f\u202e";
    // The library rejects the other characters in a name.
    const NAME: &str = "g\u{202e}";

    let program = Program::durable();
    let topic = program.topic("t", config().durable());
    publish(&topic, [HOSTILE]);
    fail_with(&topic, "dead", ONCE, 1, HOSTILE);
    fail_with(&topic, NAME, HOURLY, 1, HOSTILE);

    let diagnosis = program.command("diagnose").exits(UNHEALTHY);
    diagnosis.prints(&format!("1 time: {ESCAPED}"));
    let quote = if cfg!(windows) { '"' } else { '\'' };
    diagnosis.prints(&format!(r"ringlog retries t {quote}g\u202e{quote}"));

    program.running_and_stopped(|program| {
        let run = |line| program.command(line).succeeds();
        let with_name = |line, status| program.command(line).arg(NAME).exits(status);

        run("groups").prints(r"g\u202e");
        run("dead-letters t dead").prints(ESCAPED);
        run("dead-letters t dead --long").prints(ESCAPED);
        run("tail t").prints(r"\u009b2J");
        assert_eq!(run("tail t --json").each("/payload/value"), [HOSTILE]);

        with_name("retries t", 0).prints(ESCAPED);
        with_name("seek --to latest t", DECLINED).notes(r"g\u202e");
        with_name("topics", NOT_FOUND).notes(r"g\u202e");
        with_name("topics t", USAGE);
    });
}

#[test]
fn help_has_the_exit_statuses_and_completions_need_no_target() {
    let help = ringlog("--help").succeeds();
    help.prints("7 The change was not confirmed");

    ringlog("completions bash")
        .succeeds()
        .prints("dead-letters");
    ringlog("topics").exits(USAGE).notes("RINGLOG_URL");
}

/// A parser has a limit on the depth, and a response is a few levels deeper than its payloads.
#[test]
fn deeply_nested_payload_does_not_make_its_page_unreadable() {
    let program = Program::in_memory();
    let nest = |&depth: &usize| (0..depth).fold(json!(0), |inner, _| json!([inner]));
    let config = ringlog::TopicConfig::new().format_with(nest);
    let topic = program.broker.create_topic("t", config).unwrap();

    for depth in [100, 101, 127] {
        topic.publish(depth).unwrap();
    }

    let formats = program
        .command("tail t --json")
        .succeeds()
        .each("/payload/format");
    assert_eq!(formats, ["json", "unavailable", "unavailable"]);
}

#[test]
fn tail_shows_keys_and_selects_the_records_of_one() {
    let program = Program::in_memory();
    let topic = program.topic("t", config().capacity(16_384));
    let key_of = |index| if index % 4000 == 1 { 'b' } else { 'a' };
    publish(&topic, (0..12_000).map(|it| format!("{}{it}", key_of(it))));

    let last = program.command("tail t -n 1").succeeds();
    last.prints(r#"0@11999 key=a "a11999""#);

    for (options, expected) in [
        ("--key b", &[1, 4001, 8001][..]),
        ("--key b -n 2", &[4001, 8001]),
        ("--key a -n 2", &[11_998, 11_999]),
        ("--key b --from earliest -n 2", &[1, 4001]),
        ("--key b --from 2", &[4001, 8001]),
        ("--key c", &[]),
    ] {
        let line = format!("tail t --json {options}");
        let printed = program.command(&line).succeeds();
        assert_eq!(printed.each("/position/offset"), expected, "{options}");
    }
}

#[test]
fn tail_by_key_needs_the_program() {
    let mut shop = Program::shop();
    let found = shop.command("tail orders --key b").succeeds();
    found.prints("bread").omits("apple");

    shop.stop();
    let refused = shop.command("tail orders --key b").exits(USAGE);
    refused.notes("running");
}

//! `diagnose`.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use axum::http::HeaderMap;
use ringlog::admin::Admin;
use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, DeliveryOrder, Failure, GroupConfig};
use ringlog_console::{Access, Console, Permission};

use super::support::*;

#[test]
fn hung_handler_is_found_by_watching_and_named_as_the_start_of_backpressure() {
    let program = Program::with_stall_threshold(Duration::from_millis(200));
    let topic = program.topic("t", config().capacity(2));
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("worker").unwrap();
    publish(&topic, ["a", "b"]);
    let _batch = consumer.recv(1).unwrap();

    let printed = program.command("diagnose").exits(UNHEALTHY);
    printed
        .prints("Member `worker` has had record 0@0 in flight")
        .prints("Backpressure starts here")
        .prints("restart the program")
        .prints("A restart loses what is in memory: 2 unsettled records of topic `t`.")
        .prints("Try: ringlog tail --partition 0 --from 0 -n 1 t");

    let mut viewer = program.command("diagnose");
    let printed = viewer.env("RINGLOG_TOKEN", VIEW_TOKEN).exits(UNHEALTHY);
    printed.prints("restart the program").omits("ringlog tail");
}

#[test]
fn lack_of_progress_below_the_threshold_is_reported_without_failing() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let _consumer = group.consumer("worker").unwrap();
    publish(&topic, ["a"]);

    let report = program.command("diagnose --wait 1ms --json").succeeds();
    assert_eq!(report.json()["healthy"], true);
    assert_eq!(report.json()["findings"][0]["kind"], "no_progress");
}

#[test]
fn watching_ends_once_a_group_with_a_backlog_has_made_progress() {
    let broker = Broker::new();
    let topic = broker.create_topic("t", config()).unwrap();
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let consumer = Mutex::new(group.consumer("worker").unwrap());
    publish(&topic, ["backlog"]);

    // The group advances before each request, and keeps a backlog of one record.
    let policy = move |_: &HeaderMap| {
        publish(&topic, ["next"]);
        consumer.lock().unwrap().recv(1).unwrap().ack().unwrap();
        Some(Access::new("anyone", Permission::ALL))
    };
    let server = Console::new(Admin::new(&broker), policy).serve(0).unwrap();

    let mut command = ringlog("diagnose --wait 1h --url");
    let printed = command.arg(server.url()).succeeds();
    assert_eq!(printed.stdout, "Examined 1 group: 1 working.\n");
}

#[test]
fn failing_key_is_quoted_only_for_a_token_that_may_read_it() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .retry(HOURLY);
    let mut consumer = topic.group("g", config).unwrap().consumer("w").unwrap();
    publish(&topic, ["x"]);
    consumer.recv(1).unwrap().nack("it is down").unwrap();

    let printed = program.command("diagnose t g").succeeds();
    printed
        .prints("Key `x` has 1 waiting record. Record 0@0 has failed 1 time: it is down")
        .prints("Try: ringlog retries t g")
        .prints("Once the cause is fixed: ringlog retry-now t g 0@0");

    let mut viewer = program.command("diagnose t g");
    let printed = viewer.env("RINGLOG_TOKEN", VIEW_TOKEN).succeeds();
    printed.prints("waits for a retry").prints("may not read");
    assert!(!printed.stdout.contains("it is down"));
}

#[test]
fn halt_is_quoted_with_the_command_that_continues() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let config = GroupConfig::earliest().halt_on_failure();
    let mut consumer = topic.group("g", config).unwrap().consumer("w").unwrap();
    publish(&topic, ["x"]);
    consumer.recv(1).unwrap().nack("it is damaged").unwrap();

    let printed = program.command("diagnose t g").exits(UNHEALTHY);
    printed
        .prints("the group has halted there")
        .prints("Record 0@0 has failed 1 time: it is damaged")
        .prints("Once the cause is fixed: ringlog retry-now t g 0@0");

    program.command("retries t g").succeeds().prints("halted");
}

// R10
#[test]
fn dead_letters_are_quoted_with_the_command_that_redrives_them() {
    let printed = Program::shop().command("diagnose").exits(UNHEALTHY);

    printed
        .prints("2 dead letters: the endpoint is down")
        .prints("Once the cause is fixed: ringlog redrive --all orders billing");
}

#[test]
fn findings_are_limited_to_the_named_topic_or_group() {
    let program = Program::in_memory();
    for name in ["t", "t2"] {
        let topic = program.topic(name, config());
        topic.group("stalled", GroupConfig::earliest()).unwrap();
        publish(&topic, ["a"]);
        topic.group("idle", GroupConfig::latest()).unwrap();
    }
    program.admin.pause("t", "stalled").unwrap();

    // This would take an hour if it did not stop once every group is explained.
    let all = program.command("diagnose --wait 1h").exits(UNHEALTHY);
    all.prints("4 groups: 1 stalled, 1 paused, 2 idle.");
    assert!(all.stdout.starts_with("Group `t2/stalled` is stalled"));

    let paused = program.command("diagnose t").succeeds();
    paused.prints("Try: ringlog resume t stalled");

    let idle = program.command("diagnose t2 idle").succeeds();
    idle.prints("nothing to deliver");

    program.command("diagnose t3").exits(NOT_FOUND);
    program.command("diagnose t other").exits(NOT_FOUND);
}

#[test]
fn suggested_commands_keep_names_from_becoming_options_or_commands() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    let group = topic.group("--yes'; reboot", GroupConfig::earliest());
    group.unwrap().pause();

    let printed = program.command("diagnose").succeeds();
    printed.prints(if cfg!(windows) {
        r#"Try: ringlog resume -- t "--yes'; reboot""#
    } else {
        r"Try: ringlog resume -- t '--yes'\''; reboot'"
    });
}

#[test]
fn failure_of_the_storage_comes_first() {
    let program = Program::durable();
    let topic = program.topic("t", config().durable());
    publish(&topic, ["not a number"]);
    program.broker.close().unwrap();

    let broker = Broker::open(program.directory()).unwrap();
    let numbers = ringlog::TopicConfig::<u32>::new().durable();
    let topic = broker
        .create_topic("t", numbers.replace_stored_settings())
        .unwrap();
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("worker").unwrap();
    assert!(consumer.recv(1).is_err());

    let program = Program::serve(broker, program.root, Duration::MAX);
    let report = program.command("diagnose --json").exits(UNHEALTHY).json();
    assert_eq!(report["healthy"], false);
    assert_eq!(report["findings"][0]["kind"], "storage_failed");
    assert_eq!(report["findings"][1]["kind"], "stalled");
}

#[test]
fn full_disk_is_explained_with_its_remedy_and_the_cost_of_a_restart() {
    let disk = SimulatedDisk::new(0);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new()).unwrap();
    let program = Program::serve(broker, tempfile::tempdir().unwrap(), Duration::MAX);

    let stored = program.topic("stored", config().durable());
    let group = stored.group("g", GroupConfig::earliest()).unwrap();
    let _consumer = group.consumer("worker").unwrap();
    stored.flush().unwrap();

    let volatile = program.topic("volatile", config());
    let paused = volatile.group("g", GroupConfig::earliest()).unwrap();
    paused.pause();
    publish(&volatile, ["a", "b", "c"]);

    disk.fail_with(io::ErrorKind::StorageFull);
    publish(&stored, ["a"]);
    assert!(stored.flush().is_err());

    let printed = program.command("diagnose").exits(UNHEALTHY);
    printed
        .prints("The storage has a problem. The disk is full")
        .prints("Make room on that disk, and restart the program.")
        .prints("A restart loses what is in memory: 3 unsettled records of topic `volatile`.")
        .prints("Group `stored/g` is stalled")
        .omits("ringlog groups stored g");

    for line in ["topics", "groups"] {
        let printed = program.command(line).succeeds();
        printed.notes("The disk is full").notes("ringlog diagnose");
    }
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn damage_is_reported_even_after_the_group_has_skipped_it() {
    let mut program = Program::durable();
    publish_around_marker(&program.topic("t", config().durable()));
    program.stop();

    let storage = StorageConfig::new(program.directory()).cache_bytes(0);
    let broker = Broker::open_with_config(storage, BrokerConfig::new()).unwrap();
    let program = Program::serve(broker, program.root, Duration::MAX);
    let topic = program.topic("t", config().durable());

    // A write that is still running could copy the record before it is damaged.
    topic.flush().unwrap();
    program.damage_marker();

    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("worker").unwrap();
    consumer.recv(1).unwrap().ack().unwrap();
    assert!(consumer.recv(1).is_err());

    let check = || {
        let printed = program.command("diagnose").exits(UNHEALTHY);
        printed
            .prints("The program cannot start again on a damaged directory.")
            .prints("Try: ringlog --dir DIRECTORY salvage NEW_DIRECTORY");
        assert_eq!(printed.stdout.matches("has a problem").count(), 1);
        printed
    };
    check().prints("Delivery has stopped at record 0@1.");

    program.command("seek t g --to latest --yes").succeeds();
    check().prints("A read has found damage in the data file.");
}

#[test]
fn postponed_record_is_shown_as_postponed_and_is_healthy() {
    for order in [
        DeliveryOrder::Partition,
        DeliveryOrder::Key,
        DeliveryOrder::Shared,
    ] {
        let program = Program::with_stall_threshold(Duration::ZERO);
        let topic = program.topic("t", config());
        let config = GroupConfig::earliest().order(order).retry(HOURLY);
        let mut consumer = topic.group("g", config).unwrap().consumer("w").unwrap();

        publish(&topic, ["a"]);
        let postpone = || Failure::postpone(Duration::from_secs(3600));
        consumer.recv(1).unwrap().nack(postpone()).unwrap();

        let printed = program.command("diagnose").succeeds();
        printed.prints("Record 0@0 is postponed");
        printed.prints("1 postponed").omits("fail").omits("fixed");
        let printed = program.command("retries t g").succeeds();
        printed.prints("postponed");

        // Postponed records do not hide a later failure.
        if order != DeliveryOrder::Partition {
            publish(&topic, ["b", "c", "d", "e"]);
            consumer.recv(3).unwrap().nack(postpone()).unwrap();
            consumer.recv(1).unwrap().nack("it is down").unwrap();

            let printed = program.command("diagnose").succeeds();
            printed.prints("1 retrying").prints("retry-now t g 0@4");
        }
    }
}

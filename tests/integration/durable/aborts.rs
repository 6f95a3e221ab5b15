//! A crash uses no attempt, whether or not a record has caused it.

use ringlog::testing::SimulatedDisk;
use ringlog::{DeliveryOrder, Failure, GroupConfig, RetryPolicy};

use super::{config, simulator_on, store};
use crate::support::*;

#[test]
fn record_that_is_in_flight_in_many_crashes_keeps_its_attempts() -> TestResult {
    const CRASHES: u32 = 15;

    for order in [
        DeliveryOrder::Partition,
        DeliveryOrder::Key,
        DeliveryOrder::Shared,
    ] {
        let mut disk = SimulatedDisk::new(0);

        for start in 0..=CRASHES {
            let simulator = simulator_on(&disk);
            let topic = simulator
                .broker()
                .create_topic("t", config().key(|value| value))?;
            let config = GroupConfig::earliest().order(order);
            let group = topic.group("g", config.retry(RetryPolicy::immediate(2)))?;
            let mut consumer = group.consumer("m")?;

            // After this real failure, one more would make the record a dead letter.
            if start == 0 {
                store(&topic, [7]);
                consumer.try_recv(1)?.nack("unavailable")?;
            }

            let batch = consumer.try_recv(1)?;
            let delivered = Vec::from_iter(batch.iter().map(|record| (*record, record.attempt())));
            assert_eq!(delivered, [(7, 2)], "{order:?} order, start {start}");

            if start < CRASHES {
                topic.flush()?;
                disk = disk.restart();
            } else {
                batch.ack()?;
                assert_eq!((group.lag()?, group.dead_letters(None, 1)?.len()), (0, 0));
            }
        }
    }
    Ok(())
}

#[cfg(unix)]
#[test]
fn record_that_aborts_the_process_is_delivered_until_an_operator_seeks() -> anyhow::Result<()> {
    use std::os::unix::process::ExitStatusExt;
    use std::path::{Path, PathBuf};

    use ringlog::admin::Admin;
    use ringlog::{Broker, Error, StartAt};

    use super::{child_argument, child_command};

    const COUNT: u64 = 10;
    const FATAL: u64 = 7;

    let open = |directory: &Path| -> Result<_, Error> {
        let broker = Broker::open(directory.join("data"))?;
        let topic = broker.create_topic("t", config())?;
        let retry = RetryPolicy::immediate(1);
        let group = topic.group("g", GroupConfig::earliest().retry(retry))?;

        Ok((broker, topic, group))
    };

    if let Some(directory) = child_argument::<PathBuf>() {
        let (broker, _topic, group) = open(&directory)?;
        group.subscribe("m", |record| {
            eprintln!("handling {} in attempt {}", *record, record.attempt());
            if *record == FATAL {
                std::process::abort();
            }
            Ok(())
        })?;

        broker.drain(WATCHDOG)?;
        let _ = broker.close();
        return Ok(());
    }

    let temporary = tempfile::tempdir()?;
    let directory = temporary.path();
    let (broker, topic, _) = open(directory)?;
    store(&topic, 0..COUNT);
    broker.close()?;

    let run_program = || -> anyhow::Result<_> {
        let output = child_command(directory).current_dir(directory).output()?;
        let log = String::from_utf8(output.stderr)?;
        let lines = log
            .lines()
            .filter_map(|line| line.strip_prefix("handling "));

        Ok((output.status, Vec::from_iter(lines.map(String::from))))
    };

    for _ in 0..6 {
        let (status, handled) = run_program()?;
        assert_eq!(status.signal(), Some(libc::SIGABRT));
        assert_eq!(handled.last().unwrap(), "7 in attempt 1");
    }

    let next = StartAt::Offset(FATAL + 1);
    Admin::open(directory.join("data"))?.seek("t", "g", Some(0), next)?;

    let (status, handled) = run_program()?;
    assert!(status.success());
    assert_eq!(handled, ["8 in attempt 1", "9 in attempt 1"]);

    let (_broker, _, group) = open(directory)?;
    assert_eq!((group.lag()?, group.dead_letters(None, 1)?.len()), (0, 0));
    Ok(())
}

/// This is the guide's remedy. A seek would skip healthy records.
#[test]
fn rejecting_one_position_after_a_crash_keeps_the_records_that_were_in_flight() -> TestResult {
    for order in ORDERS {
        let start = |disk: &SimulatedDisk| {
            let simulator = simulator_on(disk);
            let config = config().key(|value| value);
            let topic = simulator.broker().create_topic("t", config).unwrap();
            let group = topic.group("g", GroupConfig::earliest().order(order));

            (simulator, topic, group.unwrap())
        };

        let disk = SimulatedDisk::new(0);
        let (_simulator, topic, group) = start(&disk);
        store(&topic, 0..16);
        let mut consumer = group.consumer("m")?;
        let _in_flight = consumer.try_recv(16)?;

        let (simulator, _topic, group) = start(&disk.restart());
        group.subscribe("m", |record| {
            if record.position() == at(0, 8) {
                return Err(Failure::reject("it aborts the process"));
            }
            Ok(())
        })?;
        simulator.run_until_idle();

        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.dead_lettered), (15, 1));
    }
    Ok(())
}

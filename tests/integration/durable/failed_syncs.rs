//! Reopening after a failed sync, while the cache still has data that the disk does not.

use std::ops::Range;

use ringlog::codec::RawBytes;
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{Error, GroupConfig, TopicConfig};

use super::{noise, simulator_on, take};
use crate::support::{CloseResultExt, TestResult};

/// Each record fills several pages even after compression, and later transactions do not write
/// those again.
fn value(offset: u64) -> Vec<u8> {
    noise(offset, 8000)
}

fn config() -> TopicConfig<Vec<u8>> {
    TopicConfig::new().durable_with(RawBytes).capacity(4)
}

/// Opens a broker, confirms two records one by one, and closes it. `ends` is kept at the lowest and
/// the highest end that the log may have. Returns `false` if any step has failed.
fn run_service(disk: &SimulatedDisk, ends: &mut Range<u64>) -> bool {
    let mut run = || {
        let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new())?;
        let topic = simulator.broker().create_topic("t", config())?;
        let end = topic.stats().partitions[0].end;
        assert!(
            ends.start <= end && end <= ends.end,
            "{end} is outside {ends:?}"
        );

        // A record that is there after opening can be delivered, so it must not be lost any more.
        *ends = end..end;
        for offset in end..end + 2 {
            ends.end += 1;
            topic.confirm(topic.publish(value(offset))?)?;
            ends.start += 1;
        }

        Ok::<_, Error>(simulator.broker().close().report().store_errors.is_empty())
    };

    run().unwrap_or(false)
}

fn check_records(disk: &SimulatedDisk, ends: &Range<u64>) -> TestResult {
    let simulator = simulator_on(disk);
    let topic = simulator.broker().create_topic("t", config())?;
    let end = topic.stats().partitions[0].end;
    assert!(
        ends.start <= end && end <= ends.end,
        "{end} is outside {ends:?}"
    );

    topic.flush()?;
    let mut consumer = topic
        .group("g", GroupConfig::earliest().ephemeral())?
        .consumer("m")?;
    assert!(
        take(&mut consumer, end as usize)
            .into_iter()
            .eq((0..end).map(value))
    );
    Ok(())
}

/// Fails each sync of a run in turn, from the creation of the file to its close. Then
/// `after_failure` runs, and the machine restarts.
fn check_each_failed_sync(after_failure: impl Fn(&SimulatedDisk, &mut Range<u64>)) -> TestResult {
    for round in 0..2 {
        for syncs in 0.. {
            let disk = SimulatedDisk::new(100 * round + syncs);
            let mut ends = 0..0;

            disk.fail_sync_after(syncs);
            if run_service(&disk, &mut ends) {
                assert!(syncs > 5, "only {syncs} syncs were tried");
                break;
            }

            after_failure(&disk, &mut ends);
            check_records(&disk.restart(), &ends)?;
        }
    }
    Ok(())
}

#[test]
fn restart_after_a_failed_sync_keeps_confirmed_records() -> TestResult {
    check_each_failed_sync(|_, _| {})
}

#[test]
fn reopening_after_a_failed_sync_keeps_confirmed_records() -> TestResult {
    check_each_failed_sync(|disk, ends| assert!(run_service(disk, ends)))
}

#[test]
fn failed_syncs_during_recovery_lose_no_confirmed_records() -> TestResult {
    check_each_failed_sync(|disk, ends| {
        for syncs in 0..4 {
            disk.fail_sync_after(syncs);
            assert!(!run_service(disk, ends));
        }
        assert!(run_service(disk, ends));
    })
}

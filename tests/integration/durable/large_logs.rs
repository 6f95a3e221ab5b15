//! The memory and the disk space that a long log needs.

use std::fs;

use ringlog::codec::RawBytes;
use ringlog::{Broker, GroupConfig, TopicConfig};
use tempfile::TempDir;

use super::{DATA_FILE, noise};
use crate::support::{CloseResultExt, TestResult, WATCHDOG};

const MIB: u64 = 1 << 20;

/// Creates a directory under `target`, because the system's temporary directory may be in memory.
fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn config() -> TopicConfig<Vec<u8>> {
    TopicConfig::new()
        .durable_with(RawBytes)
        .block_when_full(WATCHDOG)
}

/// Returns a record that starts with its offset, and that cannot be compressed.
fn value(offset: u64, len: u64) -> Vec<u8> {
    let mut value = noise(offset, len as usize);
    value[..8].copy_from_slice(&offset.to_le_bytes());
    value
}

/// Writes ten times `limit` in records of `len` bytes, and waits for the disk after each `batch`.
fn check_disk_use(limit: u64, len: u64, batch: u64) -> TestResult {
    let directory = directory();
    let file_len = || {
        fs::metadata(directory.path().join(DATA_FILE))
            .unwrap()
            .len()
    };
    let broker = Broker::open(&directory)?;
    let topic = broker.create_topic("t", config().max_disk_bytes(limit))?;
    let mut peak = 0;
    for start in (0..(10 * limit).div_ceil(len)).step_by(batch as usize) {
        topic.publish_batch(&mut (start..start + batch).map(|i| value(i, len)).collect())?;
        topic.flush()?;
        peak = peak.max(file_len());
    }
    assert!(broker.close().report().store_errors.is_empty());
    peak = peak.max(file_len());

    // The ring can have older records than the file, so a new broker counts them.
    let broker = Broker::open(&directory)?;
    let topic = broker.create_topic("t", config())?;
    let (mut consumer, mut retained) = (topic.consumer(GroupConfig::earliest())?, 0);
    while let Ok(records) = consumer.try_recv(usize::MAX) {
        assert!(
            records
                .iter()
                .all(|record| *record == value(record.offset(), len))
        );
        retained += records.len() as u64 * len;
        records.ack()?;
    }
    assert_eq!(topic.stats().groups[0].lag, 0);

    let [file, payload] = [peak, retained].map(|bytes| bytes as f64 / limit as f64);
    let summary =
        format!("limit {limit}, {batch} x {len} bytes: file {file:.2}, payload {payload:.2}");
    println!("{summary}");
    assert!(peak <= 2 * limit, "{summary}");
    // A broker that removed far too much would also meet the limit.
    assert!((limit / 8..=limit).contains(&retained), "{summary}");
    Ok(())
}

#[test]
fn file_stays_within_twice_a_small_limit() -> TestResult {
    check_disk_use(4 * MIB, 2000, 100)
}

#[test]
#[ignore = "this writes several GB; see scripts/extended"]
fn file_stays_within_twice_a_large_limit() -> TestResult {
    check_disk_use(64 * MIB, 104, 10_000)?;
    check_disk_use(64 * MIB, 100_000, 40)?;
    check_disk_use(64 * MIB, 100_000, 1)?;
    // With 64 MiB, these would need 300,000 syncs or more.
    check_disk_use(4 * MIB, 2104, 1)?;
    check_disk_use(4 * MIB, 504, 1)
}

#[cfg(target_os = "linux")]
mod memory {
    use std::env;
    use std::path::PathBuf;

    use super::super::{child_argument, child_command};
    use super::*;

    const KIB: u64 = 1 << 10;

    const RECORD_LEN: u64 = 1000;
    const BATCH_LEN: u64 = 1000;
    const MAX_RESIDENT_BYTES: u64 = 200_000_000;

    #[test]
    #[ignore = "this writes 2 GB; see scripts/extended"]
    fn replay_needs_little_memory() -> TestResult {
        if let Some(argument) = child_argument() {
            return replay(argument);
        }
        let bytes = env::var("RINGLOG_REPLAY_BYTES").map_or(2 << 30, |n| n.parse::<u64>().unwrap());
        let (directory, count) = (directory(), bytes.div_ceil(RECORD_LEN));
        let broker = Broker::open(&directory)?;
        let topic = broker.create_topic("t", config())?;

        // Each publish waits for a sync, so single records would take too long.
        for start in (0..count).step_by(BATCH_LEN as usize) {
            let offsets = start..count.min(start + BATCH_LEN);
            topic.publish_batch(&mut offsets.map(|offset| value(offset, RECORD_LEN)).collect())?;
        }
        topic.flush()?;
        assert!(broker.close().report().store_errors.is_empty());

        // The filters accept every other record, and only the first and the last one.
        for step in [1, 2, count - 1] {
            assert!(
                child_command((directory.path(), count, step))
                    .status()
                    .unwrap()
                    .success()
            );
        }
        Ok(())
    }

    /// Receives every `step`th record, and checks the peak memory of this process.
    fn replay((directory, count, step): (PathBuf, u64, u64)) -> TestResult {
        let broker = Broker::open(directory)?;
        let mut group = GroupConfig::<Vec<u8>>::earliest();
        if step > 1 {
            let offset = |value: &[u8]| u64::from_le_bytes(*value.first_chunk().unwrap());
            group = group.filter(move |value| offset(value) % step == 0);
        }
        let group = broker
            .create_topic("t", config())?
            .group(&format!("step-{step}"), group)?;
        let (mut consumer, mut next) = (group.consumer("m")?, 0);
        while next < count {
            let batch = consumer.recv(usize::MAX)?;
            for record in batch.iter() {
                assert!(
                    record.offset() == next && *record == value(next, RECORD_LEN),
                    "{next}"
                );
                next += step;
            }
            batch.ack()?;
        }

        let status = fs::read_to_string("/proc/self/status").unwrap();
        let peak = status
            .split_whitespace()
            .skip_while(|&word| word != "VmHWM:")
            .nth(1);
        let peak = peak.unwrap().parse::<u64>().unwrap() * KIB;
        println!("1 in {step} of {count} records: at most {peak} bytes were resident");
        assert!(peak < MAX_RESIDENT_BYTES);
        Ok(())
    }
}

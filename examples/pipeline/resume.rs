//! Finds the rows that earlier runs have stored, so that no row is published twice.
//!
//! After a crash, each partition has a prefix of the rows that belong to it. Together they need not
//! be a prefix of the input, because one partition can have stored a later row than another.

use anyhow::{Context, Result, ensure};
use flights::Departure;
use ringlog::config::MemberConfig;
use ringlog::{GroupConfig, Topic};

const MISMATCH: &str = "the data directory was written from another input or with another --key";

/// Reads `departures` up to the last stored row, and checks that the stored rows are the same.
///
/// Returns the number of stored rows, and the rows that were read but are not stored. It publishes
/// nothing, so a run with the wrong input leaves the stored rows as they are.
pub(crate) fn skip_stored(
    topic: &Topic<Departure>,
    departures: &mut impl Iterator<Item = Result<Departure>>,
) -> Result<(u64, Vec<Departure>)> {
    let mut remaining: Vec<u64> = topic
        .stats()
        .partitions
        .iter()
        .map(|stats| stats.end)
        .collect();
    let (stored_rows, mut missing) = (remaining.iter().sum(), Vec::new());
    if stored_rows == 0 {
        return Ok((0, missing));
    }

    let group = topic.group("resume", GroupConfig::earliest().ephemeral())?;
    let mut readers = (0..topic.partitions())
        .map(|index| group.consumer(MemberConfig::new(index.to_string()).partitions([index])))
        .collect::<Result<Vec<_>, _>>()?;
    while remaining.iter().any(|&count| count > 0) {
        let departure = departures
            .next()
            .with_context(|| format!("{MISMATCH}: the input is shorter"))??;
        let partition = topic
            .partition_for(&departure)
            .expect("every row has a key") as usize;
        if remaining[partition] == 0 {
            missing.push(departure);
            continue;
        }
        let batch = readers[partition].recv(1)?;
        ensure!(
            batch.iter().all(|stored| *stored == departure),
            "{MISMATCH}: line {} differs",
            departure.line
        );
        batch.ack()?;
        remaining[partition] -= 1;
    }
    Ok((stored_rows, missing))
}

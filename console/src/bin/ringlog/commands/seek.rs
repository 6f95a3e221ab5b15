//! `seek`.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use ringlog::admin::PartitionDescription;
use ringlog::time::Timestamp;
use ringlog::{Error, StartAt};
use ringlog_console::protocol::Seek;
use serde_json::json;

use super::group_name::GroupName;
use super::pages;
use crate::error::{CommandError, Result, Status};
use crate::output::Column::Number;
use crate::output::Output;
use crate::target::Target;
use crate::text::{self, count};

/// The most partitions that the confirmation lists.
const MAX_LISTED: usize = 16;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    name: GroupName,

    /// `earliest`, `latest`, an offset, `last:N` records, a time such as 2030-01-31T12:00:00Z, or
    /// one such as '10m ago'
    #[arg(long, value_name = "POSITION")]
    to: Destination,

    /// Move only this partition. A seek to an offset needs this if the topic has several
    #[arg(short, long)]
    partition: Option<u32>,
}

#[derive(Clone, Copy)]
enum Destination {
    At(StartAt),
    /// This long before the time on the broker's clock.
    Ago(Duration),
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        if let Some(Ok(duration)) = text.strip_suffix(" ago").map(humantime::parse_duration) {
            return Ok(Self::Ago(duration));
        }

        let start = if text == "earliest" {
            StartAt::Earliest
        } else if text == "latest" {
            StartAt::Latest
        } else if let Ok(offset) = text.parse() {
            StartAt::Offset(offset)
        } else if let Some(Ok(number)) = text.strip_prefix("last:").map(str::parse) {
            StartAt::LastN(number)
        } else if let Ok(time) = humantime::parse_rfc3339(text) {
            StartAt::Time(time.into())
        } else {
            return Err(
                "expected earliest, latest, an offset, last:N, 2030-01-31T12:00:00Z or '10m ago'",
            );
        };
        Ok(Self::At(start))
    }
}

impl Destination {
    fn resolve(self, now: Timestamp) -> StartAt {
        match self {
            Self::At(start) => start,
            Self::Ago(duration) => StartAt::Time(now.saturating_sub(duration)),
        }
    }
}

pub(crate) fn run(args: &Args, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.name;
    let topic = pages::topic(target, &name.topic)?;
    let group = pages::group(target, name)?;
    let to = args.to.resolve(group.time);

    let mut partitions = group.partitions;
    if let Some(index) = args.partition {
        partitions.retain(|partition| partition.partition == index);

        if partitions.is_empty() {
            return Err(Error::PartitionNotFound(index).into());
        }
    }
    if matches!(to, StartAt::Offset(_)) && partitions.len() > 1 {
        return Err(CommandError::usage("a seek to an offset needs --partition"));
    }

    let mut plan = plan(name, to, &partitions, &topic.partitions)?;
    if let Some(reason) = topic.replay_refusal {
        plan.push(format!(
            "A seek backward will be refused, because {reason}."
        ));
    }
    out.confirm(&plan)?;

    let positions = target.call(&Seek {
        topic: name.topic.clone(),
        group: name.group.clone(),
        partition: args.partition,
        to,
    })?;

    if out.is_json() {
        out.json(&json!({ "positions": positions }));
    } else {
        let rows = positions.iter();
        let rows = rows.map(|at| [at.partition.to_string(), at.offset.to_string()]);

        out.line(&format!("Moved group {name}."));
        out.table(["PARTITION", "CONTINUES AT"].map(Number), rows);
    }
    Ok(Status::Success)
}

/// Describes what a seek would do now. In a running program, the offsets keep moving.
fn plan(
    name: &GroupName,
    to: StartAt,
    partitions: &[PartitionDescription],
    retained: &[Range<u64>],
) -> Result<Vec<String>> {
    let scope = match partitions {
        [only] => format!("partition {}", only.partition),
        all => count(all.len() as u64, "partition"),
    };

    if let StartAt::Time(time) = to {
        let time = text::time(time);
        return Ok(vec![
            format!("This moves group {name} in {scope} to the first record since {time}."),
            "It skips the unsettled records before that, and repeats the settled ones after it."
                .into(),
        ]);
    }

    let mut lines = vec![format!("This moves group {name} in {scope}.")];
    let mut skipped = 0;
    let mut repeated = Repeated::default();

    for partition in partitions {
        let index = partition.partition;
        let offsets = retained.get(index as usize);
        let new = predict(to, offsets.ok_or(Error::PartitionNotFound(index))?)?;
        let old = partition.committed;

        skipped += new.saturating_sub(old).min(partition.unacked);
        repeated.add(partition, new);

        if partitions.len() <= MAX_LISTED {
            lines.push(format!("  Partition {index}: from offset {old} to {new}"));
        }
    }

    if skipped > 0 {
        let records = count(skipped, "unsettled record");
        lines.push(format!("The group skips about {records}."));
    }
    if repeated.most > 0 {
        let is_known = repeated.least == repeated.most;
        let qualifier = if is_known { "about" } else { "up to" };
        let records = count(repeated.most, "settled record");
        lines.push(format!("The group receives {qualifier} {records} again."));
    }
    Ok(lines)
}

/// The bounds of the number of settled records that a seek delivers again.
#[derive(Default)]
struct Repeated {
    least: u64,
    most: u64,
}

impl Repeated {
    /// Adds the settled records of a partition from the offset `target` on.
    fn add(&mut self, partition: &PartitionDescription, target: u64) {
        let below_committed = partition.committed.saturating_sub(target);

        // A group can settle records out of order. The description implies how many of those lie
        // above the committed offset, but not where they are.
        let lag = partition.end.saturating_sub(partition.committed);
        let above_committed = lag.saturating_sub(partition.unacked);

        // The record at the committed offset is unsettled. Any other that the seek passes may be
        // one of the settled ones.
        let passed = target.saturating_sub(partition.committed + 1);
        let remaining = partition.end.saturating_sub(target);

        self.least += below_committed + above_committed.saturating_sub(passed);
        self.most += below_committed + above_committed.min(remaining);
    }
}

/// Returns the offset that a destination other than a time has in a partition.
fn predict(to: StartAt, retained: &Range<u64>) -> Result<u64> {
    let offset = match to {
        StartAt::Latest => retained.end,
        StartAt::LastN(number) => retained.end.saturating_sub(number),
        StartAt::Offset(offset) if offset > retained.end => {
            let valid = retained.start..=retained.end;
            return Err(Error::OffsetOutOfRange { offset, valid }.into());
        }
        StartAt::Offset(offset) => offset,
        _ => retained.start,
    };

    Ok(offset.max(retained.start))
}

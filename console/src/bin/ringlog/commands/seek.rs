//! `seek`.

use std::str::FromStr;
use std::time::Duration;

use ringlog::admin::{GroupDescription, PartitionSeek, SeekPlan};
use ringlog::time::Timestamp;
use ringlog::{Position, StartAt};
use ringlog_console::protocol::{ApplySeek, GetSeekPlan, Seek};
use serde_json::json;

use super::group_name::GroupName;
use super::pages;
use crate::error::{CommandError, Result, Status};
use crate::output::Column::Number;
use crate::output::Output;
use crate::target::{Kind, Target};
use crate::text::count;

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
        } else if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err("this number is too large for an offset; `latest` is the end of the log");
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
    let group = name.look_up(target)?;
    let to = args.to.resolve(group.time);

    let is_offset = matches!(to, StartAt::Offset(_));
    if is_offset && args.partition.is_none() && topic.partitions.len() > 1 {
        return Err(CommandError::usage("a seek to an offset needs --partition"));
    }

    let request = GetSeekPlan {
        topic: name.topic.clone(),
        group: name.group.clone(),
        partition: args.partition,
        to,
    };
    let positions = if out.skips_questions() {
        seek_at_once(request, target, out)?
    } else {
        confirm_and_seek(name, &group, &request, target, out)?
    };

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

/// Seeks to the target itself. No plan has been shown, so a busy group must not make this fail.
fn seek_at_once(request: GetSeekPlan, target: &Target, out: &Output) -> Result<Vec<Position>> {
    // Unlike a seek, its plan counts the redrives, and refuses an offset beyond the end.
    let plan = target.call(&request)?;

    let positions = target.call(&Seek {
        topic: request.topic,
        group: request.group,
        partition: request.partition,
        to: request.to,
    })?;

    note_removed_offset(request.to, &positions, out);
    if let Some(redrives) = describe_redrives(&plan) {
        out.note(&redrives);
    }
    Ok(positions)
}

/// Asks until the user declines, or confirms a plan that still holds.
fn confirm_and_seek(
    name: &GroupName,
    group: &GroupDescription,
    request: &GetSeekPlan,
    target: &Target,
    out: &Output,
) -> Result<Vec<Position>> {
    loop {
        let plan = target.call(request)?;
        note_removed_offset(request.to, &positions(&plan), out);

        let mut question = describe(name, &plan);
        if plan.skipped > 0 || plan.replayed > 0 {
            question.extend(describe_filter(group, target).map(String::from));
        }
        out.confirm(&question)?;

        let seek = ApplySeek {
            topic: name.topic.clone(),
            group: name.group.clone(),
            plan,
        };
        match target.call(&seek) {
            Err(outdated) if outdated.status == Status::Declined => {
                out.note(&format!("Nothing has changed: {}.", outdated.message));
            }
            result => return result.map(|done| positions(&done)),
        }
    }
}

fn positions(plan: &SeekPlan) -> Vec<Position> {
    let position = |seek: &PartitionSeek| Position {
        partition: seek.partition,
        offset: seek.offset,
    };

    plan.partitions.iter().map(position).collect()
}

fn note_removed_offset(to: StartAt, positions: &[Position], out: &Output) {
    if let (StartAt::Offset(requested), [Position { offset, .. }]) = (to, positions)
        && requested < *offset
    {
        out.note(&format!(
            "Offset {requested} is no longer retained. The log starts at {offset}."
        ));
    }
}

fn describe(name: &GroupName, plan: &SeekPlan) -> Vec<String> {
    let mut scope = match &plan.partitions[..] {
        [only] => format!("partition {}", only.partition),
        all => count(all.len() as u64, "partition"),
    };
    if plan.is_to_earliest {
        scope += ", to the earliest record that is retained when you confirm";
    }

    let mut lines = vec![format!("This moves group {name} in {scope}.")];
    if plan.partitions.len() <= MAX_LISTED {
        for seek in &plan.partitions {
            lines.push(format!(
                "  Partition {}: from offset {} to {}",
                seek.partition, seek.committed, seek.offset
            ));
        }
    }

    if plan.skipped > 0 {
        let records = count(plan.skipped, "unsettled record");
        lines.push(format!("The group skips {records}."));
    }
    if plan.replayed > 0 {
        let records = count(plan.replayed, "settled record");
        lines.push(format!(
            "The group receives {records} again, and any that it settles until you confirm."
        ));
    }
    lines.extend(describe_redrives(plan));
    lines
}

fn describe_redrives(plan: &SeekPlan) -> Option<String> {
    let records = count(plan.cancelled_redrives, "record");

    (plan.cancelled_redrives > 0)
        .then(|| format!("The seek cancels the redrive of {records}, whose dead letters stay."))
}

/// Says that the counts of a plan are upper bounds, if that may be so.
fn describe_filter(group: &GroupDescription, target: &Target) -> Option<&'static str> {
    match target.kind {
        Kind::Directory { .. } => Some(
            "If the group has a filter, these counts include the records that the filter excludes.",
        ),
        _ if group.has_filter => Some("These counts include the records that the filter excludes."),
        _ => None,
    }
}

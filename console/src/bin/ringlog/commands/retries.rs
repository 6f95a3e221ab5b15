//! `retries`, `retry-now` and `dead-letter-now`.

use ringlog::Position;
use ringlog::stats::Retry;
use ringlog_console::protocol::{DeadLetterNow, GetRetries, RetryNow};
use serde_json::json;

use super::group_name::GroupName;
use super::pages::Limit;
use crate::error::{Result, Status};
use crate::output::Column::{Number, Text, Word};
use crate::output::Output;
use crate::target::Target;
use crate::text;

#[derive(clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    name: GroupName,

    /// The most records to list, or `all`
    #[arg(long, default_value = "100")]
    limit: Limit,
}

#[derive(clap::Args)]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    name: GroupName,

    /// The record as PARTITION@OFFSET, as `retries` lists it
    record: Position,
}

pub(crate) fn list(args: &ListArgs, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.name;
    let read = |last: Option<&Retry>, limit| {
        target.call(&GetRetries {
            topic: name.topic.clone(),
            group: name.group.clone(),
            partition: last.map_or(0, |last| last.position.partition),
            offset: last.map_or(0, |last| last.position.offset.saturating_add(1)),
            limit,
        })
    };

    let shown = args.limit.show_pages(out, read, |page| print(page, out))?;

    if out.is_json() {
        return Ok(Status::Success);
    }

    if shown == 0 {
        out.note(&format!("No record of group {name} waits for a retry."));
    } else {
        out.note("In a running program, `retry-now` or `dead-letter-now` ends a wait.");
    }
    Ok(Status::Success)
}

fn print(retries: &[Retry], out: &Output) {
    if out.is_json() {
        return retries.iter().for_each(|retry| out.json(retry));
    }

    let columns = [
        Word("RECORD"),
        Text("KEY"),
        Number("ATTEMPTS"),
        Word("NEXT ATTEMPT"),
        Text("LAST ERROR"),
    ];
    let rows = retries.iter().map(|retry| {
        let next_attempt = match retry.retry_at {
            Some(time) if retry.is_postponed => format!("postponed to {}", text::time(time)),
            Some(time) => text::time(time),
            None if retry.is_halted => "halted".into(),
            None if retry.failed_attempts == 0 && !retry.is_postponed => "waits for its key".into(),
            None => text::NONE.into(),
        };

        [
            retry.position.to_string(),
            retry.key.as_deref().unwrap_or(text::NONE).into(),
            retry.failed_attempts.to_string(),
            next_attempt,
            retry.error.as_deref().unwrap_or(text::NONE).into(),
        ]
    });

    out.table(columns, rows);
}

pub(crate) fn retry_now(args: &RecordArgs, target: &Target, out: &Output) -> Result<Status> {
    let RecordArgs { name, record } = args;

    name.look_up(target)?;
    out.confirm(&[format!(
        "This retries record {record} in group {name} now, which uses one of its attempts."
    )])?;

    let is_retried = target.call(&RetryNow {
        topic: name.topic.clone(),
        group: name.group.clone(),
        position: *record,
    })?;

    let result = json!({ "retried": is_retried });
    if is_retried {
        out.result(
            &result,
            &format!("The retry of record {record} is due now."),
        );
        return Ok(Status::Success);
    }

    let sentence = format!(
        "Record {record} is not waiting for a retry. \
         It may be in flight, settled, or behind another record of its key."
    );
    out.result(&result, &sentence);
    Ok(Status::Partial)
}

pub(crate) fn dead_letter_now(args: &RecordArgs, target: &Target, out: &Output) -> Result<Status> {
    let RecordArgs { name, record } = args;

    name.look_up(target)?;
    out.confirm(&[format!(
        "This ends the retries of record {record} in group {name}, and makes it a dead letter."
    )])?;

    let is_dead_lettered = target.call(&DeadLetterNow {
        topic: name.topic.clone(),
        group: name.group.clone(),
        position: *record,
    })?;

    let result = json!({ "dead_lettered": is_dead_lettered });
    if is_dead_lettered {
        out.result(&result, &format!("Record {record} becomes a dead letter."));
        return Ok(Status::Success);
    }

    let sentence = format!("Record {record} is not waiting. It may be in flight or settled.");
    out.result(&result, &sentence);
    Ok(Status::Partial)
}

//! `dead-letters`, `redrive` and `delete-dead-letters`.

use std::collections::HashSet;
use std::thread;
use std::time::{Duration, Instant};

use ringlog::DeadLetterId;
use ringlog::admin::{DeadLetterView, GroupDescription};
use ringlog::stats::RedriveReport;
use ringlog_console::protocol::{DeleteDeadLetters, GetDeadLetters, Redrive};
use serde_json::json;

use super::group_name::GroupName;
use super::pages::{Limit, PAGE, PAYLOAD_PAGE};
use crate::error::{CommandError, Result, Status};
use crate::output::Column::{Number, Text, Word};
use crate::output::Output;
use crate::target::Target;
use crate::text::{self, count};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    name: GroupName,

    /// Show each dead letter with its payload and its whole error
    #[arg(short, long)]
    long: bool,

    /// Start after the dead letter with this id
    #[arg(long, value_name = "ID")]
    after: Option<DeadLetterId>,

    /// The most dead letters to list, or `all`
    #[arg(long, default_value = "100")]
    limit: Limit,
}

#[derive(clap::Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    name: GroupName,

    /// The ids that `dead-letters` lists. Pass either these or --all
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<DeadLetterId>,

    /// Select all dead letters that the group has now. The token must be allowed to read them
    #[arg(long, conflicts_with = "ids")]
    all: bool,
}

#[derive(clap::Args)]
pub(crate) struct RedriveArgs {
    #[command(flatten)]
    selection: Selection,

    /// With --all, dead letters are redriven 1,000 at a time. Stop if the group settles none of
    /// them for this long
    #[arg(
        long,
        default_value = "30s",
        value_name = "DURATION",
        conflicts_with = "ids"
    )]
    wait: humantime::Duration,
}

fn read_page(
    name: &GroupName,
    after: Option<DeadLetterId>,
    limit: usize,
    target: &Target,
) -> Result<Vec<DeadLetterView>> {
    let mut page: Vec<DeadLetterView> = Vec::new();

    loop {
        let wanted = PAYLOAD_PAGE.min(limit - page.len());
        let part = target.call(&GetDeadLetters {
            topic: name.topic.clone(),
            group: name.group.clone(),
            after: page.last().map(|last| last.id).or(after),
            limit: wanted,
        })?;

        let is_last = part.len() < wanted;
        page.extend(part);
        if is_last || page.len() >= limit {
            return Ok(page);
        }
    }
}

pub(crate) fn list(args: &ListArgs, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.name;
    let read = |last: Option<&DeadLetterView>, limit| {
        read_page(name, last.map(|last| last.id).or(args.after), limit, target)
    };

    if out.is_json() {
        let print = |page: &[_]| page.iter().for_each(|dead_letter| out.json(dead_letter));
        args.limit.show_pages(out, read, print)?;
        return Ok(Status::Success);
    }

    let print = if args.long { print_long } else { print_table };
    let shown = args.limit.show_pages(out, read, |page| print(page, out))?;

    if shown == 0 {
        let later = if args.after.is_some() { "later " } else { "" };
        out.note(&format!("Group {name} has no {later}dead letters."));
    } else if !args.long {
        out.note("Pass --long to see the payloads and the details.");
    }
    Ok(Status::Success)
}

fn print_table(dead_letters: &[DeadLetterView], out: &Output) {
    let columns = [
        Number("ID"),
        Word("RECORD"),
        Text("KEY"),
        Number("AGE"),
        Text("ERROR"),
    ];
    let rows = dead_letters.iter().map(|dead_letter| {
        [
            dead_letter.id.to_string(),
            dead_letter.position.to_string(),
            dead_letter.key.as_deref().unwrap_or(text::NONE).into(),
            text::age(dead_letter.failed_at),
            dead_letter.error.clone(),
        ]
    });

    out.table(columns, rows);
}

fn print_long(dead_letters: &[DeadLetterView], out: &Output) {
    for dead_letter in dead_letters {
        let key = dead_letter.key.as_deref().unwrap_or(text::NONE);
        let fields = [
            ("Record:", dead_letter.position.to_string()),
            ("Key:", key.into()),
            ("Attempts:", dead_letter.attempts.to_string()),
            ("Failed at:", text::time(dead_letter.failed_at)),
            ("Error kind:", dead_letter.error_kind.clone()),
            ("Error:", dead_letter.error.clone()),
            ("Payload:", text::payload(&dead_letter.payload)),
        ];

        out.line(&format!("Dead letter {}", dead_letter.id));
        for (label, value) in fields {
            out.line(&format!("  {label:12}{value}"));
        }
        out.line("");
    }
}

impl Selection {
    /// Returns the selected ids. They are all known before anything changes, so that the user
    /// confirms exactly these, and a redriven record that fails again is not among them.
    fn resolve(
        &self,
        group: &GroupDescription,
        target: &Target,
        out: &Output,
    ) -> Result<Vec<DeadLetterId>> {
        if !self.all {
            let mut ids = self.ids.clone();
            ids.sort();
            ids.dedup();
            return Ok(ids);
        }

        let expected = group.summary.dead_letters;
        let bar = out.bar("Listing the dead letters", expected);
        let mut ids = Vec::new();

        loop {
            let page = read_page(&self.name, ids.last().copied(), PAGE, target)?;
            ids.extend(page.iter().map(|dead_letter| dead_letter.id));
            bar.set_position(ids.len() as u64);

            // A group can add dead letters faster than this reads them, so the list may never end.
            // Reaching the expected count is not enough, because a remote group's can be outdated.
            let is_newer = page.last().is_some_and(|last| last.failed_at > group.time);
            if page.len() < PAGE || (is_newer && ids.len() as u64 >= expected) {
                return Ok(ids);
            }
        }
    }
}

fn dead_letters(number: usize) -> String {
    count(number as u64, "dead letter")
}

/// Adds to a failure what the earlier calls of the same command have changed.
fn mention_progress(failure: CommandError, verb: &str, number: usize) -> CommandError {
    if number == 0 {
        return failure;
    }

    let done = dead_letters(number);
    failure.hint(format!("Before that, the command had {verb} {done}."))
}

pub(crate) fn redrive(args: &RedriveArgs, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.selection.name;
    let group = name.look_up(target)?;
    let ids = args.selection.resolve(&group, target, out)?;

    if !ids.is_empty() {
        let selected = dead_letters(ids.len());
        out.confirm(&[format!("This delivers {selected} to group {name} again.")])?;
    }

    let mut report = RedriveReport::default();
    redrive_in_batches(args, &ids, &mut report, target, out)
        .map_err(|failure| mention_progress(failure, "redriven", report.accepted))?;
    let remaining = ids
        .len()
        .saturating_sub(report.accepted + report.refused.len());

    print_redrive(&report, remaining, out);
    if report.accepted > 0 && (group.summary.paused || group.summary.members == 0) {
        out.note("The group is paused or has no member in this process, so they may have to wait.");
    }

    if report.accepted < ids.len() {
        return Ok(Status::Partial);
    }
    Ok(Status::Success)
}

fn redrive_in_batches(
    args: &RedriveArgs,
    ids: &[DeadLetterId],
    total: &mut RedriveReport,
    target: &Target,
    out: &Output,
) -> Result<()> {
    let name = &args.selection.name;
    let bar = out.bar("Redriving", ids.len() as u64);
    let mut previous = None;

    for batch in ids.chunks(PAGE) {
        let report = target.call(&Redrive {
            topic: name.topic.clone(),
            group: name.group.clone(),
            ids: batch.to_vec(),
        })?;

        let mut accepted: HashSet<_> = batch.iter().copied().collect();
        for (id, _) in &report.refused {
            accepted.remove(id);
        }

        total.accepted += report.accepted;
        total.refused.extend(report.refused);
        bar.inc(batch.len() as u64);

        // The program keeps redriven payloads in memory, so it must not get all of them at once.
        let must_wait = args.selection.all && batch.last() != ids.last();
        if must_wait && !wait_for_batch(args, previous, &accepted, target)? {
            break;
        }
        previous = batch.last().copied();
    }
    Ok(())
}

/// Waits until at most half a page of the redriven dead letters that follow `after` is left, so that
/// a few that keep failing do not hold up the rest. Returns `false` if their number stops falling.
fn wait_for_batch(
    args: &RedriveArgs,
    after: Option<DeadLetterId>,
    redriven: &HashSet<DeadLetterId>,
    target: &Target,
) -> Result<bool> {
    let mut fewest = redriven.len();
    let mut last_progress = Instant::now();

    loop {
        let page = read_page(&args.selection.name, after, PAGE, target)?;
        let left = page.iter().filter(|it| redriven.contains(&it.id)).count();

        if left <= PAGE / 2 {
            return Ok(true);
        }
        if left < fewest {
            fewest = left;
            last_progress = Instant::now();
        } else if last_progress.elapsed() >= *args.wait {
            return Ok(false);
        }

        thread::sleep(POLL_INTERVAL);
    }
}

fn print_redrive(report: &RedriveReport, remaining: usize, out: &Output) {
    if out.is_json() {
        let refused = report.refused.iter();
        let refused = refused.map(|(id, reason)| json!({ "id": id, "reason": reason }));

        return out.json(&json!({
            "accepted": report.accepted,
            "refused": refused.collect::<Vec<_>>(),
            "remaining": remaining,
        }));
    }

    out.line(&format!("Redrove {}.", dead_letters(report.accepted)));
    if report.accepted > 0 {
        out.line("Each stays in the list until it is acknowledged, or fails again with a new id.");
    }

    for (id, reason) in &report.refused {
        out.line(&format!("Refused dead letter {id}: {reason}."));
    }
    if remaining > 0 {
        out.line(&format!(
            "Stopped with {} left, because the group is not settling the redriven ones. \
             `diagnose` can tell why.",
            dead_letters(remaining)
        ));
    }
}

pub(crate) fn delete(selection: &Selection, target: &Target, out: &Output) -> Result<Status> {
    let name = &selection.name;
    let ids = selection.resolve(&name.look_up(target)?, target, out)?;

    if !ids.is_empty() {
        let selected = dead_letters(ids.len());
        out.confirm(&[format!(
            "This permanently deletes {selected} of group {name}."
        )])?;
    }

    let bar = out.bar("Deleting", ids.len() as u64);
    let mut deleted = 0;
    for batch in ids.chunks(PAGE) {
        let result = target.call(&DeleteDeadLetters {
            topic: name.topic.clone(),
            group: name.group.clone(),
            ids: batch.to_vec(),
        });

        deleted += result.map_err(|failure| mention_progress(failure, "deleted", deleted))?;
        bar.inc(batch.len() as u64);
    }
    bar.finish_and_clear();

    let not_found = ids.len().saturating_sub(deleted);
    let result = json!({ "deleted": deleted, "not_found": not_found });
    let sentence = format!("Deleted {}.", dead_letters(deleted));

    if not_found == 0 {
        out.result(&result, &sentence);
        return Ok(Status::Success);
    }

    let missing = count(not_found as u64, "id");
    out.result(&result, &format!("{sentence} Did not find {missing}."));
    Ok(Status::Partial)
}

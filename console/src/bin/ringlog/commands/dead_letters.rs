//! `dead-letters`, `redrive` and `delete-dead-letters`.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::thread;
use std::time::{Duration, Instant};

use clap::builder::NonEmptyStringValueParser;
use indicatif::HumanCount;
use ringlog::DeadLetterId;
use ringlog::admin::{DeadLetterView, GroupDescription};
use ringlog::stats::RedriveReport;
use ringlog_console::protocol::{
    DeadLetterFilter, DeleteDeadLetters, ErrorCount, ErrorCounts, GetDeadLetters, Redrive,
};
use serde_json::json;

use super::group_name::GroupName;
use super::pages::{Limit, PAGE, PAYLOAD_PAGE};
use crate::error::{CommandError, Result, Status};
use crate::output::Column::{Number, Text, Word};
use crate::output::Output;
use crate::target::{Kind, Target};
use crate::text::{self, count};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most errors that a question lists.
const MAX_ERRORS_IN_PLAN: usize = 5;

// An empty text is refused, because that of an unset shell variable would select everything.
#[derive(clap::Args)]
#[command(next_help_heading = "Filters, all of which must match")]
struct Filter {
    /// The error contains this text, ignoring case
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,

    /// The key is exactly this (running program)
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    key: Option<String>,

    /// The error belongs to this row of `dead-letters --by-error`
    #[arg(long)]
    pattern: Option<String>,
}

impl Filter {
    fn build(&self, target: &Target) -> Result<DeadLetterFilter> {
        if self.key.is_some() && matches!(target.kind, Kind::Directory { .. }) {
            let message = "--key needs a running program, because a directory has no keys";
            return Err(CommandError::usage(message));
        }

        Ok(DeadLetterFilter {
            error: self.error.clone(),
            key: self.key.clone(),
            pattern: self.pattern.clone(),
        })
    }
}

#[derive(clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    name: GroupName,

    /// Count them by error. Errors share a row if they differ only in the key and in words that
    /// contain a digit, other than status codes. With --dir, the keys are not known
    #[arg(long, conflicts_with_all = ["long", "after"])]
    by_error: bool,

    /// Show each dead letter with its payload and its whole error
    #[arg(short, long)]
    long: bool,

    /// Start after the dead letter with this id
    #[arg(long, value_name = "ID")]
    after: Option<DeadLetterId>,

    /// The most dead letters or errors to list, or `all`
    #[arg(long, default_value = "100")]
    limit: Limit,

    #[command(flatten)]
    filter: Filter,
}

#[derive(clap::Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    name: GroupName,

    /// The ids that `dead-letters` lists. Pass either these, or filters, or --all
    #[arg(
        value_name = "ID",
        required_unless_present_any = ["all", "error", "key", "pattern"],
        conflicts_with_all = ["all", "error", "key", "pattern"]
    )]
    ids: Vec<DeadLetterId>,

    /// Select all dead letters that the group has now. For this and for a filter, the token must be
    /// allowed to read them
    #[arg(long, conflicts_with_all = ["error", "key", "pattern"])]
    all: bool,

    #[command(flatten)]
    filter: Filter,
}

#[derive(clap::Args)]
pub(crate) struct RedriveArgs {
    /// With --all or a filter, dead letters are redriven 1,000 at a time. Stop if the group settles
    /// none of them for this long
    #[arg(
        long,
        default_value = "30s",
        value_name = "DURATION",
        conflicts_with = "ids"
    )]
    wait: humantime::Duration,

    #[command(flatten)]
    selection: Selection,
}

/// Passes the dead letters after an id to `visit`, until that breaks or there are no more.
fn scan(
    name: &GroupName,
    mut after: Option<DeadLetterId>,
    target: &Target,
    mut visit: impl FnMut(DeadLetterView) -> ControlFlow<()>,
) -> Result<()> {
    loop {
        let page = target.call(&GetDeadLetters {
            topic: name.topic.clone(),
            group: name.group.clone(),
            after,
            limit: PAYLOAD_PAGE,
        })?;

        let is_last = page.len() < PAYLOAD_PAGE;
        after = page.last().map(|last| last.id);

        if page.into_iter().try_for_each(&mut visit).is_break() || is_last {
            return Ok(());
        }
    }
}

/// The dead letters that a filter or the user has selected.
struct Matches {
    /// In ascending order.
    ids: Vec<DeadLetterId>,
    errors: Vec<ErrorCount>,
}

impl Matches {
    /// Searches the dead letters that a group had at the time of its description.
    fn find(
        filter: &DeadLetterFilter,
        group: &GroupDescription,
        target: &Target,
        out: &Output,
    ) -> Result<Self> {
        let name = GroupName::new(&group.summary.topic, &group.summary.name);
        let expected = group.summary.dead_letters;
        let bar = out.bar("Reading the dead letters", expected);

        let mut ids = Vec::new();
        let mut errors = ErrorCounts::default();
        let mut examined = 0;

        scan(&name, None, target, |dead_letter| {
            // A group can add dead letters faster than this reads them, so the list may never end.
            // Reaching the expected count is not enough, because a remote group's can be outdated.
            if dead_letter.failed_at > group.time && examined >= expected {
                return ControlFlow::Break(());
            }

            examined += 1;
            bar.set_position(examined);

            if filter.matches(&dead_letter) {
                ids.push(dead_letter.id);
                errors.add(&dead_letter);
            }
            ControlFlow::Continue(())
        })?;

        let errors = errors.finish();
        Ok(Self { ids, errors })
    }

    /// Returns the number of dead letters that are in none of `errors`.
    fn count_others(&self, errors: &[ErrorCount]) -> u64 {
        self.ids.len() as u64 - errors.iter().map(|error| error.count).sum::<u64>()
    }

    /// Shows `action`, the most common errors and `caution`, and fails unless the user agrees.
    fn confirm(&self, action: String, caution: &str, out: &Output) -> Result<()> {
        if self.ids.is_empty() {
            return Ok(());
        }

        let shown = &self.errors[..self.errors.len().min(MAX_ERRORS_IN_PLAN)];
        let row = |count, text: &str| format!("{:>8}  {text}", HumanCount(count).to_string());

        let mut plan = vec![action];
        for error in shown {
            plan.push(row(error.count, &error.pattern));
        }

        let others = self.count_others(shown);
        if others > 0 && !shown.is_empty() {
            plan.push(row(others, "with other errors"));
        }

        plan.push(caution.into());
        out.confirm(&plan)
    }
}

pub(crate) fn list(args: &ListArgs, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.name;
    let filter = args.filter.build(target)?;

    if args.by_error {
        let group = name.look_up(target)?;
        let matches = Matches::find(&filter, &group, target, out)?;
        print_errors(args, &filter, &matches, out);

        if !out.is_json() && !matches.errors.is_empty() {
            note_remedy(&group, out);
        }
        return Ok(Status::Success);
    }

    let read = |last: Option<&DeadLetterView>, limit| {
        let mut page = Vec::new();
        let after = last.map(|last| last.id).or(args.after);

        scan(name, after, target, |dead_letter| {
            if filter.matches(&dead_letter) {
                page.push(dead_letter);
            }
            if page.len() == limit {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok(page)
    };

    if out.is_json() {
        let print = |page: &[_]| page.iter().for_each(|dead_letter| out.json(dead_letter));
        args.limit.show_pages(out, read, print)?;
        return Ok(Status::Success);
    }

    let print = if args.long { print_long } else { print_table };
    let shown = args.limit.show_pages(out, read, |page| print(page, out))?;

    if shown == 0 {
        note_none(args, &filter, out);
    } else if !args.long {
        out.note("Pass --by-error to count them by error, or --long to see the payloads.");
    }
    Ok(Status::Success)
}

fn note_none(args: &ListArgs, filter: &DeadLetterFilter, out: &Output) {
    let later = if args.after.is_some() { "later " } else { "" };
    let is_filtered = *filter != DeadLetterFilter::default();
    let matching = if is_filtered { "matching " } else { "" };

    let name = &args.name;
    out.note(&format!(
        "Group {name} has no {later}{matching}dead letters."
    ));
}

fn note_remedy(group: &GroupDescription, out: &Output) {
    match &group.summary.redrive_refusal {
        Some(reason) => out.note(&format!("They cannot be redriven, because {reason}.")),
        None => out.note(
            "To redrive a row, pass its pattern in quotes to `redrive --pattern`, \
             with the same filters.",
        ),
    }
}

fn print_errors(args: &ListArgs, filter: &DeadLetterFilter, matches: &Matches, out: &Output) {
    let columns = [
        Number("COUNT"),
        Word("FIRST"),
        Word("LAST"),
        Text("PATTERN"),
    ];
    let row = |error: &ErrorCount| {
        [
            error.count.to_string(),
            text::time(error.first_failed_at),
            text::time(error.last_failed_at),
            error.pattern.clone(),
        ]
    };

    args.limit.show(&matches.errors, out, |errors| {
        if out.is_json() {
            errors.iter().for_each(|error| out.json(error));
        } else if errors.is_empty() {
            note_none(args, filter, out);
        } else {
            out.table(columns, errors.iter().map(row));
        }
    });

    let others = matches.count_others(&matches.errors);
    if others > 0 {
        let others = count(others, "dead letter");
        out.note(&format!(
            "There are too many errors, so this leaves out {others}."
        ));
    }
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
    /// Returns the selected dead letters. They are all known before anything changes, so that the
    /// user confirms exactly these, and a redriven record that fails again is not among them.
    fn resolve(&self, group: &GroupDescription, target: &Target, out: &Output) -> Result<Matches> {
        if self.ids.is_empty() {
            return Matches::find(&self.filter.build(target)?, group, target, out);
        }

        let mut ids = self.ids.clone();
        ids.sort();
        ids.dedup();

        let errors = Vec::new();
        Ok(Matches { ids, errors })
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
    if let Some(reason) = &group.summary.redrive_refusal {
        let message = format!("the dead letters cannot be redriven, because {reason}");
        return Err(CommandError::usage(message));
    }

    let matches = args.selection.resolve(&group, target, out)?;
    let ids = &matches.ids;

    let selected = dead_letters(ids.len());
    let action = format!("This delivers {selected} to group {name} again.");
    let caution = "Fix the cause first: a record that fails again waits for all of its retries, \
                   and redriving it once more does not end that wait.";
    matches.confirm(action, caution, out)?;

    let mut report = RedriveReport::default();
    redrive_in_batches(args, ids, &mut report, target, out)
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
        total.evicted = report.evicted;
        total.refused.extend(report.refused);
        bar.inc(batch.len() as u64);

        // The program keeps redriven payloads in memory, so it must not get all of them at once.
        let must_wait = args.selection.ids.is_empty() && batch.last() != ids.last();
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
    let last = redriven.iter().max().copied();
    let mut fewest = redriven.len();
    let mut last_progress = Instant::now();

    loop {
        // With a filter, other dead letters lie between the redriven ones.
        let scan_start = Instant::now();
        let mut left = 0;
        scan(&args.selection.name, after, target, |dead_letter| {
            if Some(dead_letter.id) > last {
                return ControlFlow::Break(());
            }

            left += usize::from(redriven.contains(&dead_letter.id));
            ControlFlow::Continue(())
        })?;

        if left <= PAGE / 2 {
            return Ok(true);
        }
        if left < fewest {
            fewest = left;
            last_progress = Instant::now();
        } else if last_progress.elapsed() >= *args.wait {
            return Ok(false);
        }

        // A long scan must not keep the program, or its server, busy all the time.
        thread::sleep(POLL_INTERVAL.max(4 * scan_start.elapsed()));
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
            "evicted": report.evicted,
        }));
    }

    out.line(&format!("Redrove {}.", dead_letters(report.accepted)));
    if report.accepted > 0 {
        out.line("Each stays in the list until it is acknowledged, or fails again with a new id.");
    }

    for (id, reason) in &report.refused {
        out.line(&format!("Refused dead letter {id}: {reason}."));
    }
    if report.evicted > 0 {
        out.line(&format!(
            "The group has evicted {}, which no redrive can restore.",
            dead_letters(report.evicted as usize)
        ));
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
    let matches = selection.resolve(&name.look_up(target)?, target, out)?;
    let ids = &matches.ids;

    let selected = dead_letters(ids.len());
    let action = format!("This permanently deletes {selected} of group {name}.");
    matches.confirm(action, "It does not stop a redrive that has begun.", out)?;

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

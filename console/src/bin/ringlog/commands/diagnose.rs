//! `diagnose`.

use std::thread;
use std::time::{Duration, Instant};

use indicatif::HumanCount;
use ringlog::Position;
use ringlog::admin::{Admin, BackendKind, DelayedKey, GroupSummary, Health, Overview, StallCause};
use ringlog::error::StorageErrorKind;
use ringlog::stats::{BrokerState, Retry};
use ringlog::time::Timestamp;
use ringlog_console::protocol::{GetDelayedKeys, GetRetries, SearchDeadLetters};
use serde::Serialize;
use serde_json::json;

use super::group_name::GroupName;
use super::pages;
use crate::error::{Result, Status};
use crate::output::Output;
use crate::target::Target;
use crate::text::{self, count};

const DEFAULT_WAIT: Duration = Admin::STALL_THRESHOLD.saturating_add(Duration::from_secs(1));
const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);

/// The most groups that get details, which take further calls, and that people are shown.
const MAX_GROUPS: usize = 20;
/// The most failing keys, records, errors or losses that a finding lists.
const MAX_EXAMPLES: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Examine only this topic
    topic: Option<String>,

    /// Examine only this group
    group: Option<String>,

    /// The longest time to watch groups that make no progress
    #[arg(long, value_name = "DURATION", default_value_t = DEFAULT_WAIT.into())]
    wait: humantime::Duration,
}

/// What a finding is about, in the order of the report.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    StorageFailed,
    NotRunning,
    Stalled,
    Backpressure,
    /// A group has made no progress, but the program does not count that as a stall yet.
    NoProgress,
    Paused,
    Retrying,
    DeadLetters,
    Postponed,
    RolledBack,
    Topic,
}

#[derive(Serialize)]
struct Finding {
    kind: Kind,
    topic: Option<String>,
    group: Option<String>,
    message: String,
    details: Vec<String>,
    /// The commands to try next.
    next: Vec<String>,
    /// The commands that repeat failed records, once the cause of their failure is fixed.
    repairs: Vec<String>,
    /// Whether the advice is to restart the program.
    #[serde(skip)]
    needs_restart: bool,
}

impl Finding {
    fn new(kind: Kind, message: &str) -> Self {
        Self {
            kind,
            topic: None,
            group: None,
            message: message.into(),
            details: Vec::new(),
            next: Vec::new(),
            repairs: Vec::new(),
            needs_restart: false,
        }
    }
}

pub(crate) fn run(args: &Args, target: &Target, out: &Output) -> Result<Status> {
    // An unknown name is an error, and not a sign of health.
    match (&args.topic, &args.group) {
        (Some(topic), Some(group)) => _ = GroupName::new(topic, group).look_up(target)?,
        (Some(topic), None) => {
            // A remote topic cannot be described without its server. The overview reports that.
            if let Err(failure) = pages::topic(target, topic)
                && failure.status != Status::Unhealthy
            {
                return Err(failure);
            }
        }
        _ => {}
    }

    let watched = watch(args, target, out)?;

    let mut findings = examine_broker(&watched.overview);
    findings.extend(examine_groups(&watched, target));
    findings.extend(examine_topics(args, &watched.overview, target));
    findings.sort_by_key(|finding| finding.kind);

    if let Some(finding) = findings.iter_mut().find(|finding| finding.needs_restart) {
        // The records that would be lost can be in topics that were not examined.
        let whole = pages::overview(target, None)?;
        finding.details.extend(describe_restart_loss(&whole));
    }

    let is_healthy = findings.iter().all(|finding| finding.kind > Kind::Stalled);
    if out.is_json() {
        out.json(&json!({ "healthy": is_healthy, "findings": findings }));
    } else {
        print(&findings, out);
        out.line(&summarize(&watched.overview));
    }

    if is_healthy {
        return Ok(Status::Success);
    }
    Ok(Status::Unhealthy)
}

/// The latest of a series of overviews.
struct Watched {
    overview: Overview,
    /// The time of the first one.
    since: Timestamp,
}

impl Watched {
    /// If a partition of the group should have made progress during the whole series and has not,
    /// and the group is not yet stalled, returns for how long it has been unchanged.
    fn suspect(&self, group: &GroupSummary) -> Option<Duration> {
        let elapsed = self.overview.time.saturating_duration_since(self.since);

        // A concurrent call of another client can have noted the state slightly after our first.
        let unchanged_for = group.unchanged_for?;
        let has_progressed = unchanged_for < elapsed.saturating_sub(SAMPLE_INTERVAL / 4);

        (!has_progressed && group.health != Health::Stalled).then_some(unchanged_for)
    }
}

/// Repeats the overview until each group has either made progress or is stalled.
fn watch(args: &Args, target: &Target, out: &Output) -> Result<Watched> {
    let sample = || -> Result<Overview> {
        let mut overview = pages::overview(target, args.topic.as_deref())?;

        if let Some(name) = &args.group {
            overview.groups.retain(|group| &group.name == name);
        }
        Ok(overview)
    };

    let _spinner = out.spinner("Watching whether the groups make progress");
    let overview = sample()?;
    let started = Instant::now();
    let since = overview.time;
    let mut watched = Watched { overview, since };

    while started.elapsed() < *args.wait {
        let mut groups = watched.overview.groups.iter();
        if !groups.any(|group| watched.suspect(group).is_some()) {
            break;
        }

        thread::sleep(SAMPLE_INTERVAL);
        watched.overview = sample()?;
    }
    Ok(watched)
}

fn examine_broker(overview: &Overview) -> Vec<Finding> {
    let mut findings = Vec::new();

    for problem in &overview.problems {
        let message = format!("The storage has a problem. {}", problem.message);
        let mut finding = Finding::new(Kind::StorageFailed, &message);
        finding.details.extend(problem.remedy.clone());

        match problem.kind {
            Some(StorageErrorKind::DiskFull) => finding.needs_restart = true,
            // Corrupt data on a server has no remedy.
            Some(StorageErrorKind::Corrupt | StorageErrorKind::Truncated)
                if problem.remedy.is_some() =>
            {
                finding.needs_restart = true;
                finding.next = vec!["ringlog --dir DIRECTORY salvage NEW_DIRECTORY".into()];
            }
            _ => {}
        }
        findings.push(finding);
    }

    let state = match overview.state {
        BrokerState::Running => None,
        BrokerState::Draining => Some("The broker is closing, and accepts no new records."),
        BrokerState::Stopped => Some("The broker is closed, although its program still runs."),
        _ => Some("The broker is not running."),
    };
    findings.extend(state.map(|message| Finding::new(Kind::NotRunning, message)));

    if overview.storage.as_ref().is_some_and(|it| it.rolled_back) {
        findings.push(Finding::new(Kind::RolledBack, text::ROLLED_BACK));
    }
    findings
}

/// Says which records exist only in the program's memory, if any do.
fn describe_restart_loss(overview: &Overview) -> Option<String> {
    let mut losses = Vec::new();

    for topic in &overview.topics {
        if topic.backend != BackendKind::Memory {
            continue;
        }

        // The groups share their records, so a sum would count some of them several times.
        let groups = || overview.groups.iter().filter(|it| it.topic == topic.name);
        let unsettled = groups().map(|group| group.unacked).max().unwrap_or(0);
        let dead_letters = groups().map(|group| group.dead_letters).sum();

        for (number, noun) in [
            (unsettled, "unsettled record"),
            (topic.delayed, "delayed record"),
            (dead_letters, "dead letter"),
        ] {
            if number > 0 {
                losses.push(format!("{} of topic `{}`", count(number, noun), topic.name));
            }
        }
    }

    if losses.is_empty() {
        return None;
    }
    if losses.len() > MAX_EXAMPLES {
        losses.truncate(MAX_EXAMPLES);
        losses.push("and more".into());
    }
    Some(format!(
        "A restart loses what is in memory: {}.",
        losses.join(", ")
    ))
}

/// Reports the topics that explain a lack of deliveries, although no group does.
fn examine_topics(args: &Args, overview: &Overview, target: &Target) -> Vec<Finding> {
    let mut findings = Vec::new();

    for topic in &overview.topics {
        let name = &topic.name;
        let is_selected = args.topic.is_some();
        let is_cause = |group: &GroupSummary| group.starts_backpressure && &group.topic == name;

        let (kind, message) = if topic.is_full && !overview.groups.iter().any(is_cause) {
            let message = "is full, so its publishers wait or fail".into();
            (Kind::Backpressure, message)
        } else if topic.groups == 0 && (is_selected || topic.published > 0) {
            (Kind::Topic, "has no group to deliver to".into())
        } else if is_selected && topic.delayed > 0 {
            let delayed = count(topic.delayed, "delayed record");
            (Kind::Topic, format!("has {delayed} for later delivery"))
        } else if is_selected && topic.published == 0 {
            (Kind::Topic, "has never had a record".into())
        } else {
            continue;
        };

        let mut finding = Finding::new(kind, &format!("Topic `{name}` {message}."));
        finding.topic = Some(name.clone());

        // The cause is then a group or a topic that was not examined.
        if kind == Kind::Backpressure && is_selected {
            finding.next.push(target.suggest("diagnose", &[]));
        }
        findings.push(finding);
    }
    findings
}

fn examine_groups(watched: &Watched, target: &Target) -> Vec<Finding> {
    let groups = watched.overview.groups.iter();
    let mut notable: Vec<_> = groups
        .filter_map(|group| Some((group, describe_group(watched, group)?)))
        .collect();

    // Other groups are often stalled only because of the one at which backpressure starts.
    notable.sort_by_key(|(group, finding)| (finding.kind, !group.starts_backpressure));

    for (group, finding) in notable.iter_mut().take(MAX_GROUPS) {
        // The remedy is in the finding about the storage, and nothing in the group would help.
        if group.stall_cause == Some(StallCause::StorageFailed(StorageErrorKind::DiskFull)) {
            continue;
        }

        let mut may_read = true;
        if let Err(failure) = quote_errors(group, finding, target) {
            may_read = failure.status != Status::NotAuthorized;

            finding.details.push(match failure.status {
                Status::NotAuthorized => {
                    "This token may not read keys and errors, if there are any.".into()
                }
                _ => format!("The errors cannot be read: {}", failure.message),
            });
        }

        if may_read {
            suggest_reads(group, finding, target);
        }
        suggest_commands(group, finding, target);
    }

    notable.into_iter().map(|(_, finding)| finding).collect()
}

/// Returns what the overview says about a group, unless that is only that it works.
fn describe_group(watched: &Watched, group: &GroupSummary) -> Option<Finding> {
    let reason = &group.reason;
    let unacked = count(group.unacked, "unsettled record");
    let dead_letters = count(group.dead_letters, "dead letter");

    let (kind, message) = if group.health == Health::Stalled {
        // The count can be zero if a record is redriven, or if the server has not answered.
        let message = match group.unacked {
            0 => format!("is stalled. {reason}"),
            _ => format!("is stalled with {unacked}. {reason}"),
        };
        (Kind::Stalled, message)
    } else if group.paused {
        (Kind::Paused, format!("is paused with {unacked}."))
    } else if group.health == Health::Retrying {
        (Kind::Retrying, format!("has failures. {reason}"))
    } else if let Some(time) = watched.suspect(group) {
        let time = text::duration(time);
        let message = format!(
            "has a partition without progress for at least {time}, which its program does not \
             count as a stall yet. A longer --wait shows whether it continues."
        );
        (Kind::NoProgress, message)
    } else if group.health == Health::Postponed {
        (Kind::Postponed, format!("has {unacked}. {reason}"))
    } else if group.starts_backpressure {
        let message = "makes progress, but is slower than its publishers.".into();
        (Kind::Backpressure, message)
    } else if group.dead_letters > 0 {
        let message = format!("needs attention: it has {dead_letters}.");
        (Kind::DeadLetters, message)
    } else {
        return None;
    };

    let name = GroupName::new(&group.topic, &group.name);
    let mut finding = Finding::new(kind, &format!("Group {name} {message}"));

    if group.starts_backpressure {
        finding.details.push(format!(
            "Backpressure starts here: this group keeps topic `{}` full, so publishers wait or fail.",
            group.topic
        ));
    }
    if matches!(group.stall_cause, Some(StallCause::SlowHandler(_))) {
        let advice = "Nothing can interrupt a handler. If it stays hung, restart the program.";
        finding.details.push(advice.into());
        finding.needs_restart = true;
    }
    if group.dead_letters > 0 && kind != Kind::DeadLetters {
        finding.details.push(format!("It has {dead_letters}."));
    }
    if group.dead_letters > 0
        && let Some(reason) = &group.redrive_refusal
    {
        let advice = format!("They cannot be redriven, because {reason}.");
        finding.details.push(advice);
    }

    finding.topic = Some(name.topic);
    finding.group = Some(name.group);
    Some(finding)
}

/// Adds the failing keys or records, and the most common errors of the dead letters.
fn quote_errors(group: &GroupSummary, finding: &mut Finding, target: &Target) -> Result<()> {
    let name = GroupName::new(&group.topic, &group.name);

    // Postponed records must not hide those that have failed.
    let mut failures = describe_failures(group, target)?;
    failures.sort_by_key(|(retry, _)| retry.is_postponed);
    failures.truncate(MAX_EXAMPLES);

    if !failures.is_empty() {
        finding.next.push(name.suggest(target, "retries"));
    }

    let has_failed = |retry: &Retry| retry.failed_attempts > 0 && !retry.is_postponed;
    if let Some((retry, _)) = failures.iter().find(|(retry, _)| has_failed(retry)) {
        let names = [&*group.topic, &group.name, &retry.position.to_string()];
        finding.repairs.push(target.suggest("retry-now", &names));
    }
    finding
        .details
        .extend(failures.into_iter().map(|(_, text)| text));

    if group.dead_letters > 0 {
        finding
            .details
            .extend(describe_dead_letters(group, target)?);

        if group.redrive_refusal.is_none() {
            finding.repairs.push(name.suggest(target, "redrive --all"));
        }
    }
    Ok(())
}

fn describe_dead_letters(group: &GroupSummary, target: &Target) -> Result<Vec<String>> {
    let matches = target.call(&SearchDeadLetters {
        topic: group.topic.clone(),
        group: group.name.clone(),
        error: None,
        key: None,
        pattern: None,
        after: None,
        skip: 0,
        limit: 0,
    })?;

    let mut lines = Vec::new();
    for error in matches.errors.iter().take(MAX_EXAMPLES) {
        let dead_letters = count(error.count, "dead letter");
        lines.push(format!("{dead_letters}: {}", error.pattern));
    }

    if matches.next.is_some() {
        let examined = HumanCount(matches.examined as u64);
        lines.push(format!("Those counts cover only the oldest {examined}."));
    }
    Ok(lines)
}

/// Describes the keys that have the most waiting records, or else the first such records. Each
/// description comes with the record that has failed or is postponed.
fn describe_failures(group: &GroupSummary, target: &Target) -> Result<Vec<(Retry, String)>> {
    if group.delayed_keys > 0 {
        let keys = target.call(&GetDelayedKeys {
            topic: group.topic.clone(),
            group: group.name.clone(),
            limit: Admin::MAX_PAGE,
        })?;

        let describe = |key: &DelayedKey| (key.oldest.clone(), describe_key(key));
        return Ok(keys.iter().map(describe).collect());
    }

    // In a group without a retry queue, a record that has failed is not counted as waiting.
    let retries = target.call(&GetRetries {
        topic: group.topic.clone(),
        group: group.name.clone(),
        partition: 0,
        offset: 0,
        limit: Admin::MAX_PAGE,
    })?;

    let describe = |retry: &Retry| (retry.clone(), describe_failure(retry));
    Ok(retries.iter().map(describe).collect())
}

fn describe_key(key: &DelayedKey) -> String {
    let waiting = count(key.waiting, "waiting record");
    let failure = describe_failure(&key.oldest);

    match &key.oldest.key {
        Some(name) => format!("Key `{name}` has {waiting}. {failure}"),
        None => format!("A key has {waiting}. {failure}"),
    }
}

fn describe_failure(retry: &Retry) -> String {
    if retry.is_postponed {
        return format!("Record {} is postponed.", retry.position);
    }

    let times = count(retry.failed_attempts.into(), "time");
    let failure = format!("Record {} has failed {times}", retry.position);

    match &retry.error {
        Some(error) => format!("{failure}: {error}"),
        None => failure + ".",
    }
}

/// Suggests the commands that need the permission to read data.
fn suggest_reads(group: &GroupSummary, finding: &mut Finding, target: &Target) {
    let name = GroupName::new(&group.topic, &group.name);
    let commands = &mut finding.next;

    // This prints the record on which a handler hangs or has failed.
    if let Some(
        StallCause::SlowHandler(record)
        | StallCause::FailingRecord(record)
        | StallCause::Halted(record),
    ) = group.stall_cause
    {
        let Position { partition, offset } = record;

        let tail = format!("tail --partition {partition} --from {offset} -n 1");
        commands.push(target.suggest(&tail, &[&group.topic]));
    }

    if group.dead_letters > 0 {
        commands.push(name.suggest(target, "dead-letters --by-error"));
    }
}

fn suggest_commands(group: &GroupSummary, finding: &mut Finding, target: &Target) {
    let name = GroupName::new(&group.topic, &group.name);
    let commands = &mut finding.next;

    if finding.kind == Kind::Paused {
        commands.push(name.suggest(target, "resume"));
    }
    if finding.kind <= Kind::NoProgress || commands.is_empty() {
        commands.push(name.suggest(target, "groups"));
    }
}

fn print(findings: &[Finding], out: &Output) {
    let mut groups = 0;

    for finding in findings {
        groups += usize::from(finding.group.is_some());
        if finding.group.is_some() && groups > MAX_GROUPS {
            continue;
        }

        out.line(&finding.message);
        for detail in &finding.details {
            out.line(&format!("  {detail}"));
        }
        for command in &finding.next {
            out.line(&format!("  Try: {command}"));
        }
        for command in &finding.repairs {
            out.line(&format!("  Once the cause is fixed: {command}"));
        }
        out.line("");
    }

    if groups > MAX_GROUPS {
        let omitted = count((groups - MAX_GROUPS) as u64, "more group");
        out.line(&format!(
            "This leaves out {omitted}. Name a topic, or pass --json for all."
        ));
    }
}

/// Returns a sentence such as "Examined 3 groups: 1 stalled, 2 idle."
fn summarize(overview: &Overview) -> String {
    let groups = &overview.groups;
    if groups.is_empty() {
        return "There are no groups.".into();
    }

    let examined = format!("Examined {}", count(groups.len() as u64, "group"));
    if groups.iter().all(|group| group.health == Health::Idle) {
        return format!("{examined}. Every record is settled, so there is nothing to deliver.");
    }

    let by_health = groups.chunk_by(|a, b| a.health == b.health);
    let counts: Vec<_> = by_health
        .map(
            |same| match (HumanCount(same.len() as u64), same[0].health) {
                (number, Health::DeadLetters) => format!("{number} with dead letters"),
                (number, health) => format!("{number} {health}"),
            },
        )
        .collect();
    format!("{examined}: {}.", counts.join(", "))
}

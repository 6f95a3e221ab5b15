//! `topics` and `groups`.

use std::collections::BTreeMap;

use ringlog::admin::{
    GroupDescription, GroupSummary, Health, Overview, TopicDescription, TopicSummary,
};
use ringlog_console::protocol::{GetUnopenedGroups, UnopenedGroup};
use serde_json::json;

use super::group_name::GroupName;
use super::pages::{self, Limit};
use crate::error::{Result, Status};
use crate::output::Column::{Number, Text, Word};
use crate::output::Output;
use crate::target::{Kind, Target};
use crate::text::{self, count};

#[derive(clap::Args)]
pub(crate) struct TopicsArgs {
    /// Show the partitions of this topic
    topic: Option<String>,

    /// The most topics to list, or `all`
    #[arg(long, default_value = "all", conflicts_with = "topic")]
    limit: Limit,
}

#[derive(clap::Args)]
pub(crate) struct GroupsArgs {
    /// List only the groups of this topic
    topic: Option<String>,

    /// Show the partitions and members of this group
    group: Option<String>,

    /// The most groups to list, or `all`. Those that need attention come first
    #[arg(long, default_value = "all", conflicts_with = "group")]
    limit: Limit,
}

pub(crate) fn topics(args: &TopicsArgs, target: &Target, out: &Output) -> Result<Status> {
    if let Some(name) = &args.topic {
        print_topic(&pages::topic(target, name)?, out);
        return Ok(Status::Success);
    }

    let overview = pages::overview(target, None)?;
    let all = &overview.topics;
    args.limit.show(all, out, |topics| {
        if out.is_json() {
            out.json(&json!({ "topics": topics, "total": all.len() }));
        } else if topics.is_empty() {
            out.note("There are no topics.");
        } else {
            print_topics(topics, out);
        }
    });

    note_trouble(&overview, target, out);
    Ok(Status::Success)
}

/// Mentions what a table does not explain: failures of the storage, and groups that need attention.
fn note_trouble(overview: &Overview, target: &Target, out: &Output) {
    if out.is_json() {
        return;
    }

    let problem = overview.problems.first();
    if let Some(problem) = problem {
        out.note(&problem.message);
    }

    let has_group = |health| overview.groups.iter().any(|it| it.health == health);
    let has_dead_letters = overview.groups.iter().any(|it| it.dead_letters > 0);

    match target.kind {
        Kind::Console(_) if has_group(Health::Stalled) || has_dead_letters || problem.is_some() => {
            out.note(&format!(
                "To see what is wrong: {}",
                target.suggest("diagnose", &[])
            ));
        }
        Kind::Directory { .. } if has_group(Health::Stopped) => {
            out.note("The program is not running, so nothing is delivered.");
        }
        _ => {}
    }
}

fn print_topics(topics: &[TopicSummary], out: &Output) {
    let columns = [
        Text("TOPIC"),
        Word("BACKEND"),
        Number("PARTITIONS"),
        Number("GROUPS"),
        Number("PUBLISHED"),
        Number("RETAINED"),
        Number("DELAYED"),
        Word("FULL"),
    ];
    let rows = topics.iter().map(|topic| {
        [
            topic.name.clone(),
            topic.backend.to_string(),
            topic.partitions.to_string(),
            topic.groups.to_string(),
            topic.published.to_string(),
            topic.retained.to_string(),
            topic.delayed.to_string(),
            if topic.is_full { "yes" } else { "no" }.into(),
        ]
    });

    out.table(columns, rows);
}

fn print_topic(topic: &TopicDescription, out: &Output) {
    if out.is_json() {
        return out.json(topic);
    }

    print_topics(std::slice::from_ref(&topic.summary), out);
    out.line("");

    let columns = ["PARTITION", "FIRST OFFSET", "NEXT OFFSET", "RETAINED"].map(Number);
    let rows = (0..).zip(&topic.partitions).map(|(partition, offsets)| {
        let retained = offsets.end.saturating_sub(offsets.start);

        [partition, offsets.start, offsets.end, retained].map(|number| number.to_string())
    });
    out.table(columns, rows);
}

pub(crate) fn groups(args: &GroupsArgs, target: &Target, out: &Output) -> Result<Status> {
    if let (Some(topic), Some(group)) = (&args.topic, &args.group) {
        return describe_group(&GroupName::new(topic, group), target, out);
    }

    // An unknown topic is an error, and not an empty list.
    if let Some(topic) = &args.topic {
        pages::topic(target, topic)?;
    }

    let overview = pages::overview(target, args.topic.as_deref())?;
    let list_unopened = || unopened_groups(args.topic.as_deref(), target, out);

    if out.is_json() {
        let total = overview.groups.len();
        let unopened = list_unopened();

        args.limit.show(&overview.groups, out, |groups| {
            out.json(&json!({ "groups": groups, "total": total, "unopened": unopened }));
        });
        return Ok(Status::Success);
    }

    if !overview.groups.is_empty() {
        let print = |groups: &[_]| print_groups(groups, out);
        args.limit.show(&overview.groups, out, print);
    }
    note_trouble(&overview, target, out);

    // This comes last, because it is slow if a server is unavailable.
    let Some(unopened) = list_unopened() else {
        return Ok(Status::Success);
    };

    match (overview.groups.is_empty(), unopened.is_empty()) {
        (true, true) => out.note("There are no groups."),
        (false, false) => out.line(""),
        _ => {}
    }
    if !unopened.is_empty() {
        let print = |groups: &[_]| print_unopened(groups, out);
        args.limit.show(&unopened, out, print);
    }
    Ok(Status::Success)
}

fn describe_group(name: &GroupName, target: &Target, out: &Output) -> Result<Status> {
    let failure = match pages::group(target, name) {
        Ok(group) => {
            print_group(&group, out);
            return Ok(Status::Success);
        }
        Err(failure) if failure.status == Status::NotFound => failure,
        Err(failure) => return Err(failure),
    };

    let unopened = unopened_groups(Some(&name.topic), target, out).unwrap_or_default();
    let Some(group) = unopened.into_iter().find(|it| it.name == name.group) else {
        return Err(failure);
    };

    if out.is_json() {
        out.json(&json!({ "unopened": group }));
    } else {
        print_unopened(&[group], out);
    }
    Ok(Status::Success)
}

/// Returns the unopened groups of all topics, or of one. A failure is only noted, because the open
/// groups matter most when the storage has failed.
fn unopened_groups(
    topic: Option<&str>,
    target: &Target,
    out: &Output,
) -> Option<Vec<UnopenedGroup>> {
    // The overview of a directory has all of its groups.
    if matches!(target.kind, Kind::Directory { .. }) {
        return Some(Vec::new());
    }

    match target.call(&GetUnopenedGroups {}) {
        Ok(mut groups) => {
            groups.retain(|group| topic.is_none_or(|topic| topic == group.topic));
            Some(groups)
        }
        Err(failure) => {
            let cause = failure.message;
            out.note(&format!("The stored groups cannot be listed: {cause}"));
            None
        }
    }
}

fn print_unopened(groups: &[UnopenedGroup], out: &Output) {
    let columns = [
        Text("TOPIC"),
        Text("GROUP"),
        Number("UNSETTLED"),
        Text("OWNERS"),
    ];
    let rows = groups.iter().map(|group| {
        let owners = match &group.owners[..] {
            [] => text::NONE.into(),
            owners => owners.join(", "),
        };

        [
            group.topic.clone(),
            group.name.clone(),
            group.unacked.to_string(),
            owners,
        ]
    });

    out.line("Stored, but not open in this process:");
    out.table(columns, rows);
}

fn print_groups(groups: &[GroupSummary], out: &Output) {
    let columns = [
        Text("TOPIC"),
        Text("GROUP"),
        Word("HEALTH"),
        Number("UNSETTLED"),
        Number("RETRIES"),
        Number("DEAD LETTERS"),
        Number("MEMBERS"),
    ];
    let rows = groups.iter().map(|group| {
        [
            group.topic.clone(),
            group.name.clone(),
            group.health.to_string(),
            group.unacked.to_string(),
            group.waiting.to_string(),
            group.dead_letters.to_string(),
            group.members.to_string(),
        ]
    });

    out.table(columns, rows);
}

fn print_group(group: &GroupDescription, out: &Output) {
    if out.is_json() {
        return out.json(group);
    }

    let summary = &group.summary;
    print_groups(std::slice::from_ref(summary), out);
    out.line("");
    out.line(&summary.reason);

    for upstream in &summary.after {
        out.line(&format!("It runs after group `{upstream}`."));
    }
    for topic in &summary.outputs {
        out.line(&format!("It publishes to topic `{topic}`."));
    }

    out.line("");
    print_partitions(group, out);
    print_owners(group, out);

    if !group.members.is_empty() {
        out.line("");
        print_members(group, out);
    }
}

fn print_partitions(group: &GroupDescription, out: &Output) {
    let columns = [
        Number("PARTITION"),
        Word("HEALTH"),
        Number("UNSETTLED"),
        Number("IN FLIGHT"),
        Number("RETRIES"),
        Number("COMMITTED"),
        Number("END"),
    ];
    let rows = group.partitions.iter().map(|partition| {
        [
            partition.partition.to_string(),
            partition.health.to_string(),
            partition.unacked.to_string(),
            partition.in_flight.to_string(),
            partition.waiting.to_string(),
            partition.committed.to_string(),
            partition.end.to_string(),
        ]
    });

    out.table(columns, rows);
}

/// Prints nothing unless the topic is remote, and some process owns a partition.
fn print_owners(group: &GroupDescription, out: &Output) {
    let mut owners = BTreeMap::<_, Vec<_>>::new();
    for partition in &group.partitions {
        if let Some(owner) = &partition.owner {
            owners.entry(owner).or_default().push(partition.partition);
        }
    }
    if owners.is_empty() {
        return;
    }

    let rows = owners.into_iter().map(|(owner, mut partitions)| {
        partitions.sort_unstable();

        let indexes: Vec<_> = partitions.iter().map(u32::to_string).collect();
        [owner.clone(), indexes.join(", ")]
    });

    out.line("");
    out.table([Text("OWNER"), Text("PARTITIONS")], rows);
}

fn print_members(group: &GroupDescription, out: &Output) {
    let rows = group.members.iter().map(|member| {
        let indexes: Vec<_> = member.partitions.iter().map(u32::to_string).collect();
        let partitions = match indexes.len() {
            0 => text::NONE.into(),
            pages::PAGE => format!("at least {}", count(pages::PAGE as u64, "partition")),
            _ => indexes.join(", "),
        };
        let is_expired = if member.stalled { "yes" } else { "no" };

        [member.name.clone(), is_expired.into(), partitions]
    });

    out.table(
        [Text("MEMBER"), Word("LEASE EXPIRED"), Text("PARTITIONS")],
        rows,
    );
}

//! The calls that change nothing.

use std::collections::HashMap;

use ringlog::admin::{
    Admin, DeadLetterView, DelayedKey, GroupDescription, GroupSummary, Health, Overview,
    RecordPage, SeekPlan, TopicDescription,
};
use ringlog::stats::{Diagnosis, Retry};
use ringlog::time::Timestamp;
use ringlog::{DeadLetterId, Error, Position, StartAt};
use serde::{Deserialize, Serialize};

use super::call::{Call, Permission, Sealed};

pub(super) fn default_limit() -> usize {
    100
}

/// Fails if a page that the console cuts out would exceed the limit of the admin API's own pages.
pub(super) fn check_limit(limit: usize, max: usize) -> Result<(), Error> {
    if limit <= max {
        return Ok(());
    }

    Err(Error::InvalidConfig {
        field: "limit",
        reason: format!("{limit} exceeds the maximum of {max}"),
    })
}

/// Keeps `limit` items after the first `skip`, and returns how many there were.
fn keep_page<T>(items: &mut Vec<T>, skip: usize, limit: usize) -> usize {
    let total = items.len();

    items.drain(..skip.min(total));
    items.truncate(limit);
    total
}

/// Gets one page of the groups, and the same page of the topics.
///
/// A console with 500 groups or more can answer with an overview that is up to a second old, unless
/// it has made a change since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetOverview {
    /// Selects the topics and groups for which `topic` or `topic/group` contains this text,
    /// ignoring case.
    #[serde(default)]
    pub search: String,
    /// The number of groups, and of topics, before the page.
    #[serde(default)]
    pub skip: usize,
    /// The most groups, and the most topics, in the page: 100 by default, and at most 1,000.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

/// The output of [`GetOverview`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OverviewPage {
    /// The overview with the groups and the topics of the page. The topics are in the order of
    /// their first groups, so the first page has the topics of all of its groups.
    pub overview: Overview,
    /// The number of topics that match the search.
    pub total_topics: usize,
    /// The number of groups that match the search.
    pub total_groups: usize,
    /// The number of those that are stalled.
    pub stalled_groups: usize,
    /// The number of those that are stalled or retrying, have dead letters, start backpressure, or
    /// are paused with unsettled records.
    pub groups_needing_attention: usize,
}

impl Sealed for GetOverview {}

impl Call for GetOverview {
    const NAME: &str = "overview";
    const PERMISSION: Permission = Permission::View;
    type Output = OverviewPage;

    fn run(&self, admin: &Admin) -> Result<OverviewPage, Error> {
        self.select(admin.overview()?)
    }
}

impl GetOverview {
    /// Cuts the page out of a whole overview.
    pub(crate) fn select(&self, mut overview: Overview) -> Result<OverviewPage, Error> {
        check_limit(self.limit, Admin::MAX_PAGE)?;

        let search = self.search.to_lowercase();
        let matches = |name: &str| name.to_lowercase().contains(&search);
        let groups = &mut overview.groups;
        groups.retain(|group| matches(&format!("{}/{}", group.topic, group.name)));

        // A topic has the rank of its first group, and the topics without groups come last.
        let mut ranks = HashMap::new();
        for (rank, group) in groups.iter().enumerate() {
            ranks.entry(group.topic.as_str()).or_insert(rank);
        }
        let topics = &mut overview.topics;
        topics.retain(|topic| ranks.contains_key(&*topic.name) || matches(&topic.name));
        topics.sort_by_cached_key(|topic| ranks.get(&*topic.name).copied().unwrap_or(usize::MAX));

        // The stalled groups come first, and are counted before the page is cut out.
        let stalled_groups = groups.partition_point(|group| group.health == Health::Stalled);

        Ok(OverviewPage {
            stalled_groups,
            groups_needing_attention: groups.iter().filter(|it| needs_attention(it)).count(),
            total_groups: keep_page(groups, self.skip, self.limit),
            total_topics: keep_page(topics, self.skip, self.limit),
            overview,
        })
    }
}

/// The page selects the groups that it lists by the same rule.
fn needs_attention(group: &GroupSummary) -> bool {
    let is_failing = matches!(group.health, Health::Stalled | Health::Retrying);
    let is_held_back = group.paused && group.unacked > 0;

    is_failing || is_held_back || group.dead_letters > 0 || group.starts_backpressure
}

/// Calls [`Admin::topic`]. The output has only one page of the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetTopic {
    /// The topic's name.
    pub topic: String,
    /// The first partition of the page.
    #[serde(default)]
    pub skip: usize,
    /// The most partitions in the page: 100 by default, and at most 1,000.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for GetTopic {}

impl Call for GetTopic {
    const NAME: &str = "topic";
    const PERMISSION: Permission = Permission::View;
    type Output = TopicDescription;

    fn run(&self, admin: &Admin) -> Result<TopicDescription, Error> {
        check_limit(self.limit, Admin::MAX_PAGE)?;

        let mut topic = admin.topic(&self.topic)?;
        keep_page(&mut topic.partitions, self.skip, self.limit);
        Ok(topic)
    }
}

/// Gets a group with one page of its partitions, and the same page of its members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetGroup {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The number of partitions, and of members, before the page.
    #[serde(default)]
    pub skip: usize,
    /// The most partitions, and the most members, in the page: 100 by default, and at most 1,000.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

/// The output of [`GetGroup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupPage {
    /// The group with the members and the partitions of the page. Stalled partitions come first.
    /// Each member lists at most `limit` of its partitions.
    pub group: GroupDescription,
    /// The number of all partitions.
    pub total_partitions: usize,
}

impl Sealed for GetGroup {}

impl Call for GetGroup {
    const NAME: &str = "group";
    const PERMISSION: Permission = Permission::View;
    type Output = GroupPage;

    fn run(&self, admin: &Admin) -> Result<GroupPage, Error> {
        check_limit(self.limit, Admin::MAX_PAGE)?;
        let mut group = admin.group(&self.topic, &self.group)?;

        keep_page(&mut group.members, self.skip, self.limit);
        for member in &mut group.members {
            member.partitions.truncate(self.limit);
        }

        // The other states change too often to sort by them.
        let partitions = &mut group.partitions;
        partitions.sort_by_key(|partition| partition.health != Health::Stalled);

        Ok(GroupPage {
            total_partitions: keep_page(partitions, self.skip, self.limit),
            group,
        })
    }
}

/// Gets a group's samples of the last hour, oldest first. They are about 10 seconds apart.
///
/// A console keeps them in memory for at most 1,000 groups, which takes 12 MB. While it has that
/// many, it adds no other group, and it forgets a group an hour after its last sample. The output is
/// empty for a group that it does not have. Only a console has samples, so [`run`](Call::run) fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetHistory {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
}

/// The figures of a group at one time. Its counts start again if it is created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sample {
    /// The time on the broker's clock.
    pub time: Timestamp,
    /// The records that were not settled.
    pub unacked: u64,
    /// The records that it had acknowledged so far, in this process.
    pub acked: u64,
    /// The retries and dead letters that it had had so far, in this process.
    pub failed: u64,
}

impl Sealed for GetHistory {}

impl Call for GetHistory {
    const NAME: &str = "history";
    const PERMISSION: Permission = Permission::View;
    type Output = Vec<Sample>;

    fn run(&self, _: &Admin) -> Result<Vec<Sample>, Error> {
        Err(Error::InvalidConfig {
            field: "history",
            reason: "only a console keeps one".into(),
        })
    }
}

/// Calls [`Admin::plan_seek`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetSeekPlan {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The partition, or `None` for all of them.
    pub partition: Option<u32>,
    /// The target. In the query string, it is the JSON text of [`Seek::to`](super::Seek::to).
    #[serde(with = "json_text")]
    pub to: StartAt,
}

impl Sealed for GetSeekPlan {}

impl Call for GetSeekPlan {
    const NAME: &str = "seek-plan";
    const PERMISSION: Permission = Permission::View;
    type Output = SeekPlan;

    fn run(&self, admin: &Admin) -> Result<SeekPlan, Error> {
        admin.plan_seek(&self.topic, &self.group, self.partition, self.to)
    }
}

/// A query string cannot have nested values, so this makes a string of a target.
mod json_text {
    use ringlog::StartAt;
    use serde::{Deserialize, Deserializer, Serializer, de, ser};

    pub(super) fn serialize<S: Serializer>(to: &StartAt, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&serde_json::to_string(to).map_err(ser::Error::custom)?)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<StartAt, D::Error> {
        let expected = concat!(
            r#"`to` must be "earliest", "latest", {"offset": N}, {"last_n": N} or {"time": N}, "#,
            "where N is a whole number from 0 to 2^64 - 1",
        );

        serde_json::from_str(&String::deserialize(input)?).map_err(|_| de::Error::custom(expected))
    }
}

/// Calls [`Admin::diagnose`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetDiagnosis {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The partition.
    pub partition: u32,
}

impl Sealed for GetDiagnosis {}

impl Call for GetDiagnosis {
    const NAME: &str = "diagnosis";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = Diagnosis;

    fn run(&self, admin: &Admin) -> Result<Diagnosis, Error> {
        admin.diagnose(&self.topic, &self.group, self.partition)
    }
}

/// Calls [`Admin::records`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRecords {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The first offset. Without it, the page has the last records.
    pub from: Option<u64>,
    /// The most records: at most 100, which is the default.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for GetRecords {}

impl Call for GetRecords {
    const NAME: &str = "records";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = RecordPage;

    fn run(&self, admin: &Admin) -> Result<RecordPage, Error> {
        admin.records(&self.topic, self.partition, self.from, self.limit)
    }
}

/// Calls [`Admin::search_records`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SearchRecords {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The key that the records must have.
    pub key: String,
    /// The first offset. By default, the search starts at the earliest record.
    #[serde(default)]
    pub from: u64,
    /// The most records: at most 100, which is the default.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for SearchRecords {}

impl Call for SearchRecords {
    const NAME: &str = "search-records";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = RecordPage;

    fn run(&self, admin: &Admin) -> Result<RecordPage, Error> {
        admin.search_records(
            &self.topic,
            self.partition,
            &self.key,
            self.from,
            self.limit,
        )
    }
}

/// Calls [`Admin::retries`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRetries {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The partition at which the page starts.
    #[serde(default)]
    pub partition: u32,
    /// The offset in that partition at which the page starts.
    #[serde(default)]
    pub offset: u64,
    /// The most records: 100 by default, and at most 1,000.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for GetRetries {}

impl Call for GetRetries {
    const NAME: &str = "retries";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = Vec<Retry>;

    fn run(&self, admin: &Admin) -> Result<Vec<Retry>, Error> {
        let from = Position {
            partition: self.partition,
            offset: self.offset,
        };

        admin.retries(&self.topic, &self.group, from, self.limit)
    }
}

/// Calls [`Admin::delayed_keys`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetDelayedKeys {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The most keys: 100 by default, and at most 1,000.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for GetDelayedKeys {}

impl Call for GetDelayedKeys {
    const NAME: &str = "delayed-keys";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = Vec<DelayedKey>;

    fn run(&self, admin: &Admin) -> Result<Vec<DelayedKey>, Error> {
        admin.delayed_keys(&self.topic, &self.group, self.limit)
    }
}

/// Calls [`Admin::dead_letters`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetDeadLetters {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The last id of the previous page.
    pub after: Option<DeadLetterId>,
    /// The most dead letters: at most 100, which is the default.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

impl Sealed for GetDeadLetters {}

impl Call for GetDeadLetters {
    const NAME: &str = "dead-letters";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = Vec<DeadLetterView>;

    fn run(&self, admin: &Admin) -> Result<Vec<DeadLetterView>, Error> {
        admin.dead_letters(&self.topic, &self.group, self.after, self.limit)
    }
}

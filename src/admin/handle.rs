//! The handle of the admin API.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::health::report_dead_letters;
use super::page::{self, Selection};
use super::running::Running;
use super::target::{GroupName, Target};
use super::views::{
    DeadLetterView, DelayedKey, DelayedRecordView, GroupDescription, Overview, RecordPage,
    TopicDescription,
};
use crate::backend::catalog::StoredTopicInfo;
use crate::broker::handle::Broker;
use crate::config::router::MAX_KEY_NAME_LEN;
use crate::dead_letter::DeadLetterId;
use crate::error::Error;
use crate::policy::StartAt;
use crate::policy::seek_plan::SeekPlan;
use crate::position::Position;
use crate::stats::{Diagnosis, RedriveReport, Retry};

/// Inspects and controls the topics and groups of a broker by name.
///
/// See the [module](crate::admin) for an example. Clones are cheap, and share what they have
/// observed. A handle does not keep its broker open.
///
/// # Blocking
///
/// Every method can block, because it can read the disk, ask a server or run user code such as a
/// formatter. Async code calls them through `spawn_blocking` or its equivalent.
///
/// # Errors
///
/// Every method returns [`Error::Closed`] once the broker has been dropped, and
/// [`Error::TopicNotFound`], [`Error::GroupNotFound`] or [`Error::PartitionNotFound`] for an
/// unknown name or index. A `limit`, or a number of ids, above [`MAX_PAGE`](Self::MAX_PAGE) or
/// [`MAX_PAYLOADS`](Self::MAX_PAYLOADS) is an [`Error::InvalidConfig`]. A method that refers to a
/// method of [`Group`](crate::Group) also returns the errors of that one.
#[derive(Clone)]
pub struct Admin(Arc<dyn Target>);

/// Reading.
impl Admin {
    /// The most retries, keys or ids in one call.
    pub const MAX_PAGE: usize = 1000;

    /// The most records or dead letters in one call. Each of their payloads can take a few hundred
    /// kilobytes of memory.
    pub const MAX_PAYLOADS: usize = 100;

    /// The most records that one call of [`search_records`](Self::search_records) examines.
    pub const MAX_SEARCHED: usize = page::MAX_SEARCHED;

    /// The default time without progress after which a partition counts as stalled.
    pub const STALL_THRESHOLD: Duration = Duration::from_secs(5);

    /// Creates a handle for a running broker. It finds a stored topic or group only once the program
    /// has declared it.
    pub fn new(broker: &Broker) -> Self {
        Self::with_stall_threshold(broker, Self::STALL_THRESHOLD)
    }

    /// Creates a handle for a broker whose handlers may take up to `threshold` for a record. A group
    /// with a longer [lease](crate::GroupConfig::lease) gets that time instead.
    pub fn with_stall_threshold(broker: &Broker, threshold: Duration) -> Self {
        Self(Arc::new(Running::new(broker, threshold)))
    }

    /// Opens the directory of a program that is not running.
    ///
    /// The results are what a broker would find if it started now, so they leave out the records
    /// that are older than their topic's [`max_age`](crate::TopicConfig::max_age). They lack what
    /// only the program knows: formatters, the keys of records and dead letters, counters, stages and outputs.
    /// Reading changes no byte. As with a [`Directory`](crate::durable::Directory), a broker cannot
    /// open the directory while a handle is reading it.
    ///
    /// [`seek`](Self::seek) has the effect that it has in a running broker, and changes all
    /// partitions in one transaction. It refuses [`StartAt::Committed`], a group that
    /// [drops records](crate::Overflow), and one that resumes from its own offset store.
    /// [`pause`](Self::pause) and [`resume`](Self::resume) take effect at the next start. The other
    /// changes and [`diagnose`](Self::diagnose) return [`Error::InvalidConfig`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Directory::open`](crate::durable::Directory::open).
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::admin::Admin;
    /// use ringlog::{Broker, GroupConfig, StartAt, TopicConfig};
    ///
    /// # let path = tempfile::tempdir().unwrap();
    /// let broker = Broker::open(&path)?;
    /// let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new().durable())?;
    /// jobs.group("workers", GroupConfig::earliest())?;
    /// jobs.publish(7)?;
    /// broker.close()?;
    ///
    /// let admin = Admin::open(&path)?;
    /// assert_eq!(admin.group("jobs", "workers")?.summary.lag, 1);
    /// admin.seek("jobs", "workers", None, StartAt::Latest)?;
    /// assert_eq!(admin.group("jobs", "workers")?.summary.lag, 0);
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    #[cfg(all(feature = "durable", not(ringlog_loom)))]
    pub fn open(directory: impl AsRef<std::path::Path>) -> Result<Self, Error> {
        let stopped = super::stopped::Stopped::open(directory.as_ref())?;

        Ok(Self(Arc::new(stopped)))
    }

    /// Returns the totals of all topics and groups, with the stalled groups first. A running broker
    /// has only those that it has opened; [`stored_topics`](Self::stored_topics) has the others.
    ///
    /// Deliveries do not read the clock, so a handler that hangs is recognized by comparing calls.
    /// Its group is stalled once this handle has seen no progress for the
    /// [stall threshold](Self::STALL_THRESHOLD). A missing member and a failure of the storage show
    /// in the first call.
    ///
    /// For a remote topic, this sends one request for the dead letters, one for each partition, and
    /// one for each partition of a group that this process does not own. All are sent at once. If
    /// the server does not answer within one request timeout, the result has this process's own
    /// figures, and says so among its [problems](Overview::problems).
    pub fn overview(&self) -> Result<Overview, Error> {
        let mut overview = self.0.overview()?;

        let groups = &mut overview.groups;
        groups.iter_mut().for_each(report_dead_letters);
        groups.sort_by(|a, b| (a.health, &a.topic, &a.name).cmp(&(b.health, &b.topic, &b.name)));
        Ok(overview)
    }

    /// Returns the topics that the directory and the server have, in name order and with their
    /// groups. Unlike the other methods, this includes those that the broker has not declared.
    ///
    /// The result lacks what has not been stored yet, and is not a snapshot of one moment. A server
    /// gets two requests for each partition, and one more for each of its groups. Its user needs
    /// permission to publish to `$JS.API.STREAM.NAMES`, and to read every topic.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the directory is closed or cannot be read, if the server is
    /// unavailable, or if a group's entry there is invalid.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "durable")] {
    /// use ringlog::admin::Admin;
    /// use ringlog::{Broker, TopicConfig};
    ///
    /// # let directory = tempfile::tempdir().unwrap();
    /// let broker = Broker::open(&directory)?;
    /// for tenant in Admin::new(&broker).stored_topics()? {
    ///     broker.create_topic(&tenant.name, TopicConfig::<String>::new().durable())?;
    /// }
    /// # }
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn stored_topics(&self) -> Result<Vec<StoredTopicInfo>, Error> {
        let mut topics = self.0.stored_topics()?;

        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// Returns a topic's totals and the offsets of its partitions.
    pub fn topic(&self, topic: &str) -> Result<TopicDescription, Error> {
        self.0.topic(topic)
    }

    /// Returns a group's totals, its members, and its health in each partition.
    pub fn group(&self, topic: &str, group: &str) -> Result<GroupDescription, Error> {
        let mut description = self.0.group(GroupName { topic, group })?;

        report_dead_letters(&mut description.summary);
        Ok(description)
    }

    /// Does what [`Group::diagnose`](crate::Group::diagnose) does.
    pub fn diagnose(&self, topic: &str, group: &str, partition: u32) -> Result<Diagnosis, Error> {
        self.0.diagnose(GroupName { topic, group }, partition)
    }

    /// Returns up to `limit` records of a partition from an offset on, or its last `limit` records
    /// if `from` is `None`. An offset outside the log stands for its start or its end.
    ///
    /// A record that waits for a retry or is redriven can have left the log, because its group has a
    /// copy. In memory and on disk, a running broker shows such records before the start of the log.
    ///
    /// This moves no group and retains no record. A record that is removed during the call is left
    /// out, and so is one in the log that is older than the topic's `max_age`. Consecutive records that the
    /// storage has lost or cannot read appear as one [unavailable](crate::admin::Payload) record.
    /// A page can thus have fewer records than `limit`, although more follow it.
    ///
    /// A stored record is decoded only for a formatter or a key function.
    pub fn records(
        &self,
        topic: &str,
        partition: u32,
        from: Option<u64>,
        limit: usize,
    ) -> Result<RecordPage, Error> {
        check_page("limit", limit, Self::MAX_PAYLOADS)?;

        let selection = Selection {
            partition,
            from,
            limit,
            key: None,
        };
        self.0.records(topic, selection)
    }

    /// Returns up to `limit` of a partition's [records](Self::records) that have a key, from an
    /// offset on.
    ///
    /// Keys have no index, so one call examines at most [`MAX_SEARCHED`](Self::MAX_SEARCHED) records.
    /// Continue at the page's `next` until that reaches the end of the log, even after an empty page.
    ///
    /// Only the first 128 characters of a key count. A record that cannot be read or decoded has no
    /// key, and is left out.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the topic has no [key function](crate::TopicConfig::key),
    /// and for the directory of a stopped program.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::admin::Admin;
    /// # use ringlog::*;
    ///
    /// # let broker = Broker::new();
    /// let config = TopicConfig::<(String, u32)>::new().key(|(customer, _)| customer);
    /// let orders = broker.create_topic("orders", config)?;
    /// orders.publish(("ada".into(), 7))?;
    /// orders.publish(("bob".into(), 8))?;
    ///
    /// let page = Admin::new(&broker).search_records("orders", 0, "bob", 0, 10)?;
    /// assert_eq!(page.records[0].position.offset, 1);
    /// assert_eq!(page.next, page.retained.end);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn search_records(
        &self,
        topic: &str,
        partition: u32,
        key: &str,
        from: u64,
        limit: usize,
    ) -> Result<RecordPage, Error> {
        check_page("limit", limit, Self::MAX_PAYLOADS)?;

        let key = String::from_iter(key.chars().take(MAX_KEY_NAME_LEN));
        let selection = Selection {
            partition,
            from: Some(from),
            limit,
            key: Some(&key),
        };
        self.0.records(topic, selection)
    }

    /// Returns up to `limit` of a topic's [delayed](crate::Topic::publish_after) records, after the
    /// first `skip`. They are ordered by partition, and then as a broker will try to publish them.
    ///
    /// # Errors
    ///
    /// This needs the directory of a stopped program, and returns [`Error::InvalidConfig`] for a
    /// running broker.
    pub fn delayed_records(
        &self,
        topic: &str,
        skip: usize,
        limit: usize,
    ) -> Result<Vec<DelayedRecordView>, Error> {
        check_page("limit", limit, Self::MAX_PAYLOADS)?;

        self.0.delayed_records(topic, skip, limit)
    }

    /// Returns up to `limit` of a group's [waiting records](crate::Group::retries) from a position
    /// on. After the last one of a partition, it continues with the next partition.
    pub fn retries(
        &self,
        topic: &str,
        group: &str,
        from: Position,
        limit: usize,
    ) -> Result<Vec<Retry>, Error> {
        check_page("limit", limit, Self::MAX_PAGE)?;

        self.0.retries(GroupName { topic, group }, from, limit)
    }

    /// Returns up to `limit` of the keys whose records wait for a retry, starting with the key that
    /// has the most records. Only a group in key order has any. On a remote topic, these are the
    /// keys of the partitions that this process owns.
    pub fn delayed_keys(
        &self,
        topic: &str,
        group: &str,
        limit: usize,
    ) -> Result<Vec<DelayedKey>, Error> {
        check_page("limit", limit, Self::MAX_PAGE)?;

        self.0.delayed_keys(GroupName { topic, group }, limit)
    }

    /// Does what [`Group::dead_letters`](crate::Group::dead_letters) does, for a `limit` of at
    /// most [`MAX_PAYLOADS`](Self::MAX_PAYLOADS).
    pub fn dead_letters(
        &self,
        topic: &str,
        group: &str,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterView>, Error> {
        check_page("limit", limit, Self::MAX_PAYLOADS)?;

        self.0
            .dead_letters(GroupName { topic, group }, after, limit)
    }
}

/// Changing.
///
/// If a durable topic stores the group, each change other than a redrive is on disk when its call
/// returns. The call can then also return the errors of [`Topic::flush`](crate::Topic::flush), in
/// which case the change holds only until a restart.
///
/// # Examples
///
/// This redrives the oldest dead letters of a group:
///
/// ```
/// use ringlog::admin::Admin;
/// # use ringlog::*;
///
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// # let mut worker = jobs.group("workers", GroupConfig::earliest())?.consumer("worker")?;
/// # jobs.publish(7)?;
/// # worker.recv(1)?.nack(Failure::reject("invalid job"))?;
/// let admin = Admin::new(&broker);
/// let page = admin.dead_letters("jobs", "workers", None, 100)?;
/// let ids: Vec<_> = page.iter().map(|dead_letter| dead_letter.id).collect();
///
/// let report = admin.redrive("jobs", "workers", &ids)?;
/// assert_eq!(report.accepted, 1);
/// # Ok::<(), Error>(())
/// ```
impl Admin {
    /// Stops delivering records to a group, as [`Group::pause`](crate::Group::pause) does.
    ///
    /// If a durable topic stores the group, this waits until the pause is on disk. It then survives
    /// restarts, backups, compactions and salvages, and only [`resume`](Self::resume) ends it.
    ///
    /// The pause of any other group also ends with [`Group::resume`](crate::Group::resume), or with
    /// the broker. On a remote topic, the members of other processes continue.
    ///
    /// # Errors
    ///
    /// For a stored group, returns [`Error::Closed`] after a close, and the errors of
    /// [`Topic::flush`](crate::Topic::flush). The change then holds only until a restart.
    pub fn pause(&self, topic: &str, group: &str) -> Result<(), Error> {
        self.0.set_paused(GroupName { topic, group }, true)
    }

    /// Ends an operator's [pause](Self::pause), and also that of
    /// [`Group::pause`](crate::Group::pause). It waits and fails as `pause` does.
    pub fn resume(&self, topic: &str, group: &str) -> Result<(), Error> {
        self.0.set_paused(GroupName { topic, group }, false)
    }

    /// Does what [`Group::seek`](crate::Group::seek) does, in one partition or in all of them.
    /// Returns the positions at which the group continues.
    ///
    /// An offset belongs to one partition, so [`StartAt::Offset`] without a partition is an
    /// [`Error::InvalidConfig`] unless the topic has only one. A running broker moves one partition
    /// after another, and returns [`Error::PartialSeek`] if any but the first fails.
    pub fn seek(
        &self,
        topic: &str,
        group: &str,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<Vec<Position>, Error> {
        self.require_partition(topic, partition, to)?;

        self.0.seek(GroupName { topic, group }, partition, to)
    }

    /// Returns what [`seek`](Self::seek) would do now, and changes nothing. To ask an operator
    /// first, show the plan, and then pass it to [`apply_seek`](Self::apply_seek).
    ///
    /// An offset that is no longer retained stands for the start of the log, and the plan has that
    /// offset instead. On a remote topic, the counts reflect what the owners have committed.
    ///
    /// # Errors
    ///
    /// Returns the error with which `seek` would be refused, or [`Error::OffsetOutOfRange`] for an
    /// offset beyond the end of the log.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::admin::Admin;
    /// # use ringlog::*;
    ///
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// let admin = Admin::new(&broker);
    /// jobs.publish(7)?;
    /// let plan = admin.plan_seek("jobs", "workers", None, StartAt::Latest)?;
    /// assert_eq!((plan.skipped, plan.replayed), (1, 0));
    ///
    /// // The plan does not cover this record, so the seek does not skip it.
    /// jobs.publish(8)?;
    /// admin.apply_seek("jobs", "workers", &plan)?;
    /// assert_eq!(workers.lag()?, 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn plan_seek(
        &self,
        topic: &str,
        group: &str,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<SeekPlan, Error> {
        self.require_partition(topic, partition, to)?;

        self.0.plan_seek(GroupName { topic, group }, partition, to)
    }

    /// Seeks to the offsets of a plan that [`plan_seek`](Self::plan_seek) has returned for this
    /// group, and returns what that has done. See that method for an example.
    ///
    /// If the plan repeats records, the seek also repeats those that the group has settled since.
    /// A plan that repeats none repeats no settled record. If a running group has passed its
    /// offset, the seek skips the unsettled records below that, and leaves the later ones as they
    /// are. A plan for [`StartAt::Earliest`] goes to the record that is the earliest now.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutdatedSeekPlan`], and moves nothing, if the seek would skip more records
    /// or cancel more redrives in a partition than the plan says, or if the plan repeats records
    /// and one of its offsets is no longer retained.
    ///
    /// A directory also returns that error if the group has passed the offset of a plan that
    /// repeats nothing. For a remote group, that is an error only if it still has redriven records,
    /// or unsettled ones below that offset. On a remote topic, these checks do not see what an
    /// owner has yet to commit.
    ///
    /// Also returns the errors of [`seek`](Self::seek). Among them is [`Error::PartialSeek`], if the
    /// plan becomes outdated after the first partition has moved.
    pub fn apply_seek(&self, topic: &str, group: &str, plan: &SeekPlan) -> Result<SeekPlan, Error> {
        let is_ordered = plan
            .partitions
            .is_sorted_by(|a, b| a.partition < b.partition);
        Error::require(is_ordered, "plan", "its partitions must be in index order")?;

        self.0.apply_seek(GroupName { topic, group }, plan)
    }

    fn require_partition(
        &self,
        topic: &str,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<(), Error> {
        if partition.is_some() || !matches!(to, StartAt::Offset(_)) {
            return Ok(());
        }

        let has_one = self.topic(topic)?.summary.partitions == 1;
        Error::require(has_one, "partition", "a seek to an offset needs one")
    }

    /// Does what [`Group::retry_now`](crate::Group::retry_now) does.
    pub fn retry_now(&self, topic: &str, group: &str, position: Position) -> Result<bool, Error> {
        self.0.retry_now(GroupName { topic, group }, position)
    }

    /// Does what [`Group::dead_letter_now`](crate::Group::dead_letter_now) does.
    pub fn dead_letter_now(
        &self,
        topic: &str,
        group: &str,
        position: Position,
    ) -> Result<bool, Error> {
        self.0.dead_letter_now(GroupName { topic, group }, position)
    }

    /// Does what [`Group::redrive`](crate::Group::redrive) does.
    pub fn redrive(
        &self,
        topic: &str,
        group: &str,
        ids: &[DeadLetterId],
    ) -> Result<RedriveReport, Error> {
        check_page("ids", ids.len(), Self::MAX_PAGE)?;

        self.0.redrive(GroupName { topic, group }, ids)
    }

    /// Does what [`Group::delete_dead_letters`](crate::Group::delete_dead_letters) does.
    pub fn delete_dead_letters(
        &self,
        topic: &str,
        group: &str,
        ids: &[DeadLetterId],
    ) -> Result<usize, Error> {
        check_page("ids", ids.len(), Self::MAX_PAGE)?;

        self.0.delete_dead_letters(GroupName { topic, group }, ids)
    }

    /// Does what [`Broker::backup`] does.
    #[cfg(all(feature = "durable", not(ringlog_loom)))]
    pub fn backup(
        &self,
        target: impl AsRef<std::path::Path>,
        mut progress: impl FnMut(crate::durable::tools::Progress),
    ) -> Result<(), Error> {
        self.0.backup(target.as_ref(), &mut progress)
    }
}

fn check_page(field: &'static str, len: usize, max: usize) -> Result<(), Error> {
    if len <= max {
        return Ok(());
    }

    let reason = format!("{len} exceeds the maximum of {max}");
    Err(Error::invalid(field, reason))
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

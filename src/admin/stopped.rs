//! The admin API of a directory that no broker has open.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use super::health::Assessment;
use super::page::{Content, PageBuilder, Selection, collect_delayed_keys, collect_retries};
use super::payload::Payload;
use super::records::shorten_error;
use super::target::{GroupName, Target};
use super::views::{
    DeadLetterView, DelayedKey, DelayedRecordView, GroupDescription, GroupSummary, Health,
    Overview, PartitionDescription, RecordPage, StorageProblem, TopicDescription, TopicSummary,
};
use crate::backend::catalog::{StoredGroupInfo, StoredTopicInfo};
use crate::backend::dead_letter::DeadLetterRow;
use crate::dead_letter::DeadLetterId;
use crate::durable::tools::{self, Destination, Directory, Seek, StoppedGroup, StoppedTopic};
use crate::error::Error;
use crate::policy::StartAt;
use crate::policy::seek_plan::SeekPlan;
use crate::position::Position;
use crate::stats::{BrokerState, Counters, Diagnosis, RedriveReport, Retry};
use crate::time::Timestamp;

const ROLLED_BACK: &str = "The last transaction in the data file is incomplete or damaged, and is \
                           ignored. That is normal after a crash.";

pub(super) struct Stopped {
    path: PathBuf,
    /// `None` after a change, which has had to release it. A call keeps this locked, so that a
    /// change does not find the directory in use.
    directory: Mutex<Option<Directory>>,
    /// Whether the file's last transaction was ignored. The file no longer shows this after a change.
    was_rolled_back: bool,
}

impl Stopped {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let directory = Directory::open(path)?;

        Ok(Self {
            // The working directory may change before a seek.
            path: std::path::absolute(path).unwrap_or_else(|_| path.into()),
            was_rolled_back: directory.is_rolled_back(),
            directory: Mutex::new(Some(directory)),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Directory>> {
        self.directory
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn read<R>(&self, read: impl FnOnce(&Directory) -> Result<R, Error>) -> Result<R, Error> {
        let mut slot = self.lock();

        read(self.reopen(&mut slot)?)
    }

    fn reopen<'a>(&self, slot: &'a mut Option<Directory>) -> Result<&'a Directory, Error> {
        match slot {
            Some(directory) => Ok(directory),
            None => Ok(slot.insert(Directory::open(&self.path)?)),
        }
    }

    fn read_topic<R>(
        &self,
        name: &str,
        read: impl FnOnce(StoppedTopic<'_>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.read(|directory| read(directory.topic_at(name, wall_time())?))
    }

    fn read_group<R>(
        &self,
        name: GroupName<'_>,
        read: impl FnOnce(StoppedGroup<'_>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.read_topic(name.topic, |topic| read(topic.group(name.group)?))
    }

    /// Runs `change` on the directory's path, unless `check` fails. A refusal thus changes no byte.
    fn write<R>(
        &self,
        check: impl FnOnce(&Directory) -> Result<(), Error>,
        change: impl FnOnce(&Path) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut slot = self.lock();
        check(self.reopen(&mut slot)?)?;

        // A reader's lock excludes a writer. Opening verifies the whole file, so the directory is
        // opened for reading again only if another call follows.
        *slot = None;
        change(&self.path)
    }

    fn move_group(&self, name: GroupName<'_>, to: Destination<'_>) -> Result<SeekPlan, Error> {
        let seek = seek_of(name, to);

        self.write(
            |directory| directory.plan_seek(seek).map(drop),
            |path| Directory::seek(path, seek),
        )
    }
}

impl Target for Stopped {
    fn overview(&self) -> Result<Overview, Error> {
        self.read(|directory| {
            let time = wall_time();

            let mut topics = Vec::new();
            let mut groups = Vec::new();
            for topic in directory.topics_at(time) {
                let info = topic.describe()?;

                for group in &info.groups {
                    groups.push(describe_group(topic, &info, group)?.summary);
                }
                topics.push(describe_topic(topic, info).summary);
            }

            let is_rolled_back = self.was_rolled_back || directory.is_rolled_back();
            let rollback = StorageProblem {
                kind: None,
                message: ROLLED_BACK.into(),
                remedy: None,
            };

            Ok(Overview {
                time,
                state: BrokerState::Stopped,
                storage: Some(directory.stats()),
                problems: Vec::from_iter(is_rolled_back.then_some(rollback)),
                topics,
                groups,
            })
        })
    }

    fn stored_topics(&self) -> Result<Vec<StoredTopicInfo>, Error> {
        self.read(|directory| {
            let topics = directory.topics_at(wall_time());

            topics.map(|topic| topic.stored()).collect()
        })
    }

    fn topic(&self, topic: &str) -> Result<TopicDescription, Error> {
        self.read_topic(topic, |topic| Ok(describe_topic(topic, topic.describe()?)))
    }

    fn group(&self, name: GroupName<'_>) -> Result<GroupDescription, Error> {
        self.read_topic(name.topic, |topic| {
            let info = topic.describe()?;
            let group = info.groups.iter().find(|group| group.name == name.group);
            let group = group.ok_or_else(|| Error::GroupNotFound(name.group.into()))?;

            describe_group(topic, &info, group)
        })
    }

    fn diagnose(&self, _: GroupName<'_>, _: u32) -> Result<Diagnosis, Error> {
        Err(needs_broker("diagnose"))
    }

    fn records(&self, topic: &str, selection: Selection<'_>) -> Result<RecordPage, Error> {
        let reason = "it needs a running broker, because only the program has the key function";
        Error::require(selection.key.is_none(), "key", reason)?;

        self.read_topic(topic, |topic| {
            let partition = selection.partition;
            let retained = topic.retained(partition)?;
            let mut page = PageBuilder::new(selection, retained, topic.oldest_time());

            while let Some(offsets) = page.missing() {
                let read = topic.read(partition, offsets)?;
                page.extend(read, |bytes| {
                    let payload = Payload::from_stored(topic.codec(), bytes);
                    Some(Content::without_key(payload))
                });
            }
            Ok(page.finish())
        })
    }

    fn delayed_records(
        &self,
        topic: &str,
        skip: usize,
        limit: usize,
    ) -> Result<Vec<DelayedRecordView>, Error> {
        self.read_topic(topic, |topic| {
            let page = topic.delayed(skip, limit, |partition, row| DelayedRecordView {
                partition,
                due: row.due,
                failures: row.failures,
                payload: Payload::from_stored(topic.codec(), &row.payload),
            });

            Ok(page?)
        })
    }

    fn retries(
        &self,
        name: GroupName<'_>,
        from: Position,
        limit: usize,
    ) -> Result<Vec<Retry>, Error> {
        self.read_group(name, |group| {
            collect_retries(group.topic.partitions(), from, limit, |from, limit| {
                Ok(group.partition(from.partition)?.retries(from.offset, limit))
            })
        })
    }

    fn delayed_keys(&self, name: GroupName<'_>, limit: usize) -> Result<Vec<DelayedKey>, Error> {
        self.read_group(name, |group| {
            collect_delayed_keys(group.topic.partitions(), limit, |partition| {
                Ok(group.partition(partition)?.delayed_keys())
            })
        })
    }

    fn dead_letters(
        &self,
        name: GroupName<'_>,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterView>, Error> {
        self.read_group(name, |group| {
            let view = |id, row| view_dead_letter(group.topic.codec(), id, row);

            Ok(group.dead_letters(after, limit, view)?)
        })
    }

    fn set_paused(&self, name: GroupName<'_>, paused: bool) -> Result<(), Error> {
        let GroupName { topic, group } = name;

        self.write(
            |directory| {
                directory
                    .topic_at(topic, wall_time())?
                    .group(group)
                    .map(drop)
            },
            |path| Directory::set_paused(path, topic, group, paused),
        )
    }

    fn seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<Vec<Position>, Error> {
        let done = self.move_group(name, Destination::Target(partition, to))?;

        let positions = done.partitions.iter().map(|seek| Position {
            partition: seek.partition,
            offset: seek.offset,
        });
        Ok(positions.collect())
    }

    fn plan_seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<SeekPlan, Error> {
        let seek = seek_of(name, Destination::Target(partition, to));
        let plan = self.read(|directory| directory.plan_seek(seek))?;

        if let (StartAt::Offset(offset), [only]) = (to, &plan.partitions[..]) {
            let retained = self.read_topic(name.topic, |topic| topic.retained(only.partition))?;

            if offset > retained.end {
                let valid = retained.start..=retained.end;
                return Err(Error::OffsetOutOfRange { offset, valid });
            }
        }
        Ok(plan)
    }

    fn apply_seek(&self, name: GroupName<'_>, plan: &SeekPlan) -> Result<SeekPlan, Error> {
        self.move_group(name, Destination::Plan(plan))
    }

    fn retry_now(&self, _: GroupName<'_>, _: Position) -> Result<bool, Error> {
        Err(needs_broker("retry_now"))
    }

    fn dead_letter_now(&self, _: GroupName<'_>, _: Position) -> Result<bool, Error> {
        Err(needs_broker("dead_letter_now"))
    }

    fn redrive(&self, _: GroupName<'_>, _: &[DeadLetterId]) -> Result<RedriveReport, Error> {
        Err(needs_broker("redrive"))
    }

    fn delete_dead_letters(&self, _: GroupName<'_>, _: &[DeadLetterId]) -> Result<usize, Error> {
        Err(needs_broker("delete_dead_letters"))
    }

    fn backup(
        &self,
        target: &Path,
        progress: &mut dyn FnMut(tools::Progress),
    ) -> Result<(), Error> {
        // The callback is user code, which may use this handle, so it must not run under the lock.
        let directory = self.read(|directory| Ok(directory.share()))?;

        directory.backup(target, progress)
    }
}

fn seek_of<'a>(name: GroupName<'a>, to: Destination<'a>) -> Seek<'a> {
    Seek {
        topic: name.topic,
        group: name.group,
        to,
        now: wall_time(),
    }
}

fn wall_time() -> Timestamp {
    SystemTime::now().into()
}

fn needs_broker(call: &'static str) -> Error {
    Error::invalid(call, "it needs a running broker")
}

fn describe_topic(stopped: StoppedTopic<'_>, topic: StoredTopicInfo) -> TopicDescription {
    let partitions = topic.partitions;

    let summary = TopicSummary {
        name: topic.name,
        backend: topic.backend,
        partitions: partitions.len() as u32,
        groups: topic.groups.len() as u64,
        published: total(&partitions, |offsets| offsets.end),
        retained: total(&partitions, |offsets| offsets.end - offsets.start),
        delayed: topic.delayed,
        is_full: false,
    };
    TopicDescription {
        summary,
        partitions,
        has_keys: false,
        replay_refusal: None,
        retains_only_unacked: stopped.retains_only_unacked(),
    }
}

fn describe_group(
    topic: StoppedTopic<'_>,
    topic_info: &StoredTopicInfo,
    info: &StoredGroupInfo,
) -> Result<GroupDescription, Error> {
    let group = topic.group(&info.name)?;
    let paused = group.is_paused()?;

    let mut partitions = Vec::new();
    let mut delayed_keys = 0;
    for (partition, retained) in (0..).zip(&topic_info.partitions) {
        let state = group.partition(partition)?;
        delayed_keys += state.delayed_keys().len() as u64;

        let unacked = state.unsettled_below(retained.end);
        let assessment = assess(unacked, paused);

        partitions.push(PartitionDescription {
            partition,
            owner: None,
            health: assessment.health,
            reason: assessment.reason,
            stall_cause: assessment.stall_cause,
            committed: state.committed(),
            end: retained.end,
            unacked,
            in_flight: 0,
            waiting: state.waiting(),
        });
    }

    let unacked = total(&partitions, |partition| partition.unacked);
    let assessment = assess(unacked, paused);

    let summary = GroupSummary {
        topic: topic_info.name.clone(),
        name: info.name.clone(),
        health: assessment.health,
        reason: assessment.reason,
        stall_cause: assessment.stall_cause,
        unchanged_for: None,
        lag: total(&partitions, |at| at.end.saturating_sub(at.committed)),
        unacked,
        in_flight: 0,
        waiting: total(&partitions, |partition| partition.waiting),
        delayed_keys,
        dead_letters: info.dead_letters.expect("a directory counts them"),
        redrive_refusal: None,
        counters: Counters::default(),
        members: 0,
        paused,
        after: Vec::new(),
        outputs: Vec::new(),
        starts_backpressure: false,
    };

    Ok(GroupDescription {
        time: topic.now,
        summary,
        order: info.order.expect("a directory stores it"),
        stores_pause: true,
        has_filter: false,
        members: Vec::new(),
        partitions,
    })
}

/// Adds numbers that come from storage, and so can be anything.
fn total<T>(items: &[T], number: impl Fn(&T) -> u64) -> u64 {
    items.iter().map(number).fold(0, u64::saturating_add)
}

fn assess(unacked: u64, is_paused: bool) -> Assessment {
    if is_paused {
        let reason = "The program is not running, and the group stays paused when it starts.";
        return Assessment::new(Health::Paused, reason);
    }
    if unacked == 0 {
        let reason = "Every record is settled, and the program is not running.";
        return Assessment::new(Health::Idle, reason);
    }

    Assessment::new(Health::Stopped, "The program is not running.")
}

fn view_dead_letter(codec: &str, id: DeadLetterId, row: DeadLetterRow) -> DeadLetterView {
    let payload = match &row.payload {
        Some(bytes) => Payload::from_stored(codec, bytes),
        None => Payload::of_empty_dead_letter(),
    };

    DeadLetterView {
        id,
        position: Position {
            partition: row.partition,
            offset: row.offset,
        },
        // Only the program has the key function.
        key: None,
        attempts: row.attempts,
        error_kind: row.kind,
        error: shorten_error(&row.error),
        failed_at: Timestamp::from_nanos(row.failed_at),
        payload,
    }
}

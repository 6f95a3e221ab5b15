//! The admin API of a running broker.

use std::iter;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::health::{report_damage, storage_problem};
use super::page::{Selection, collect_delayed_keys, collect_retries};
use super::records::{read_page, view_dead_letter};
use super::remote::ServerAnswers;
use super::seek;
use super::stalls::Stalls;
use super::survey::Survey;
use super::target::{GroupName, Target};
use super::views::{
    DeadLetterView, DelayedKey, DelayedRecordView, GroupDescription, Overview, RecordPage,
    TopicDescription,
};
use crate::backend::catalog::StoredTopicInfo;
use crate::broker::context::Context;
use crate::broker::group::Group;
use crate::broker::handle::{self, Broker, Inner};
use crate::broker::registry::Registry;
use crate::broker::topic::TopicState;
use crate::broker::topic::declare::find_group;
use crate::broker::topic::state::{Entry, storage_stats};
use crate::dead_letter::DeadLetterId;
use crate::error::Error;
use crate::executor::mode::{Mode, complete};
use crate::policy::StartAt;
use crate::policy::seek_plan::SeekPlan;
use crate::position::Position;
use crate::stats::{Diagnosis, RedriveReport, Retry};
use crate::sync::ArcCell;

/// A handle of a group for the methods that do not use the payload type.
type UntypedGroup = Group<()>;

/// Only a backup holds the broker itself. If another call did, the program could drop its last handle
/// during that call, and exit while the broker is closing on the caller's thread.
pub(super) struct Running {
    broker: Weak<Inner>,
    context: Weak<Context>,
    topics: Weak<ArcCell<Registry>>,
    stalls: Stalls,
    stall_threshold: Duration,
}

impl Running {
    pub(super) fn new(broker: &Broker, stall_threshold: Duration) -> Self {
        Self {
            broker: Arc::downgrade(&broker.0),
            context: Arc::downgrade(&broker.0.context),
            topics: Arc::downgrade(&broker.0.topics),
            stalls: Stalls::default(),
            stall_threshold,
        }
    }

    /// Returns a part of the broker, unless the broker has been dropped.
    fn upgrade<T>(&self, part: &Weak<T>) -> Result<Arc<T>, Error> {
        let part = part.upgrade().filter(|_| self.broker.strong_count() > 0);

        part.ok_or(Error::Closed)
    }

    fn registry(&self) -> Result<Registry, Error> {
        Ok(self.upgrade(&self.topics)?.read(Registry::clone))
    }

    fn survey(&self, registry: &Registry, server: ServerAnswers) -> Result<Survey<'_>, Error> {
        let context = self.upgrade(&self.context)?;

        Ok(Survey::new(
            &context,
            registry,
            server,
            &self.stalls,
            self.stall_threshold,
        ))
    }

    fn find_topic(&self, name: &str) -> Result<Entry, Error> {
        let topics = self.upgrade(&self.topics)?;
        let entry = topics.read(|all| all.by_name.get(name).cloned());

        entry.ok_or_else(|| Error::TopicNotFound(name.into()))
    }

    fn find_group(&self, name: GroupName<'_>) -> Result<UntypedGroup, Error> {
        find_group(&self.find_topic(name.topic)?.state, name.group)
    }

    /// Changes a group, and waits until a crash would no longer undo that.
    fn change<R>(
        &self,
        name: GroupName<'_>,
        change: impl FnOnce(&UntypedGroup) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let group = self.find_group(name)?;
        let result = change(&group);

        if matches!(result, Ok(_) | Err(Error::PartialSeek { .. })) {
            store_changes(&group)?;
        }
        result
    }
}

fn group_names(topic: &TopicState) -> Vec<Arc<str>> {
    let groups = topic.groups();

    groups.iter().map(|group| group.name.clone()).collect()
}

/// Waits until the changes to a group are on disk, if a durable topic stores it.
fn store_changes(group: &UntypedGroup) -> Result<(), Error> {
    if !group.inner.settings.is_on_disk() {
        return Ok(());
    }

    // A group becomes read-only before its last checkpoint, which otherwise has the changes.
    if group.inner.dead_letters.is_read_only() {
        return Err(group.topic.explain_closed(Error::Closed));
    }
    complete(group.topic.backend.flush(group.waits(Mode::Block)))
}

impl Target for Running {
    fn overview(&self) -> Result<Overview, Error> {
        let registry = self.registry()?;
        let topics = registry.by_name.values().map(|entry| &*entry.state);
        let server = ServerAnswers::query(topics.map(|topic| (topic, group_names(topic))));
        let mut survey = self.survey(&registry, server)?;

        let mut topics = Vec::new();
        let mut groups = Vec::new();
        for entry in registry.by_name.values() {
            topics.push(survey.topic(entry).summary);

            for group in entry.state.groups() {
                groups.push(survey.group(&entry.state, &group)?.summary);
            }
        }

        let context = self.upgrade(&self.context)?;
        let errors = handle::storage_errors(&context, &registry.topics());
        let mut problems = Vec::from_iter(errors.iter().map(storage_problem));

        let storage = storage_stats(&context, &registry.topics());
        if storage.as_ref().is_some_and(|stats| stats.damaged) {
            report_damage(&mut problems);
        }
        problems.extend(survey.server.problems());

        Ok(Overview {
            time: survey.now,
            state: context.shutdown().state(),
            storage,
            problems,
            topics,
            groups,
        })
    }

    fn stored_topics(&self) -> Result<Vec<StoredTopicInfo>, Error> {
        let context = self.upgrade(&self.context)?;

        let mut topics = Vec::new();
        for backend in context.backends() {
            topics.extend(complete(backend.stored_topics(context.waits(Mode::Block)))?);
        }
        Ok(topics)
    }

    fn topic(&self, topic: &str) -> Result<TopicDescription, Error> {
        let topic = self.find_topic(topic)?;

        // Unlike an overview, a description has no list of problems. It must therefore fail if the
        // server does not answer.
        let server = ServerAnswers::query(iter::once((&*topic.state, Vec::new()))).check()?;

        Ok(self.survey(&self.registry()?, server)?.topic(&topic))
    }

    fn group(&self, name: GroupName<'_>) -> Result<GroupDescription, Error> {
        let group = self.find_group(name)?;
        let server = ServerAnswers::query(iter::once((&*group.topic, vec![name.group.into()])));

        let mut survey = self.survey(&self.registry()?, server)?;
        survey.group(&group.topic, &group.inner)
    }

    fn diagnose(&self, name: GroupName<'_>, partition: u32) -> Result<Diagnosis, Error> {
        self.find_group(name)?.diagnose(partition)
    }

    fn records(&self, topic: &str, selection: Selection<'_>) -> Result<RecordPage, Error> {
        read_page(&self.find_topic(topic)?, selection)
    }

    fn delayed_records(
        &self,
        _: &str,
        _: usize,
        _: usize,
    ) -> Result<Vec<DelayedRecordView>, Error> {
        let reason = "it needs the directory of a stopped program";

        Err(Error::invalid("delayed_records", reason))
    }

    fn retries(
        &self,
        name: GroupName<'_>,
        from: Position,
        limit: usize,
    ) -> Result<Vec<Retry>, Error> {
        let group = self.find_group(name)?;

        collect_retries(group.inner.partitions(), from, limit, |from, limit| {
            group.retries(from.partition, from.offset, limit)
        })
    }

    fn delayed_keys(&self, name: GroupName<'_>, limit: usize) -> Result<Vec<DelayedKey>, Error> {
        let group = self.find_group(name)?;

        collect_delayed_keys(group.inner.partitions(), limit, |partition| {
            Ok(group.inner.partition(partition).delayed_keys(limit))
        })
    }

    fn dead_letters(
        &self,
        name: GroupName<'_>,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterView>, Error> {
        let topic = self.find_topic(name.topic)?;
        let group: UntypedGroup = find_group(&topic.state, name.group)?;

        let backend = &topic.state.backend;
        let waits = group.waits(Mode::Block);
        let page = complete(backend.dead_letters(&group.inner, after, limit, waits))?;

        let view = |dead_letter| view_dead_letter(&topic, dead_letter);
        Ok(page.iter().map(view).collect())
    }

    fn set_paused(&self, name: GroupName<'_>, paused: bool) -> Result<(), Error> {
        let handle = self.find_group(name)?;
        let group = &handle.inner;

        if !group.settings.is_on_disk() {
            group.set_paused(paused);
            return Ok(());
        }

        group.set_paused_by_operator(paused);
        if !paused {
            group.set_paused(false);
        }
        store_changes(&handle)
    }

    fn seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<Vec<Position>, Error> {
        self.change(name, |group| seek::seek(group, partition, to))
    }

    fn plan_seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<SeekPlan, Error> {
        seek::plan(&self.find_group(name)?, partition, to)
    }

    fn apply_seek(&self, name: GroupName<'_>, plan: &SeekPlan) -> Result<SeekPlan, Error> {
        self.change(name, |group| seek::apply(group, plan))
    }

    fn retry_now(&self, name: GroupName<'_>, position: Position) -> Result<bool, Error> {
        self.change(name, |group| group.retry_now(position))
    }

    fn dead_letter_now(&self, name: GroupName<'_>, position: Position) -> Result<bool, Error> {
        self.change(name, |group| group.dead_letter_now(position))
    }

    fn redrive(&self, name: GroupName<'_>, ids: &[DeadLetterId]) -> Result<RedriveReport, Error> {
        self.find_group(name)?.redrive(ids.iter().copied())
    }

    fn delete_dead_letters(
        &self,
        name: GroupName<'_>,
        ids: &[DeadLetterId],
    ) -> Result<usize, Error> {
        self.change(name, |group| group.delete_dead_letters(ids.iter().copied()))
    }

    #[cfg(all(feature = "durable", not(ringlog_loom)))]
    fn backup(
        &self,
        target: &std::path::Path,
        progress: &mut dyn FnMut(crate::durable::tools::Progress),
    ) -> Result<(), Error> {
        Broker(self.upgrade(&self.broker)?).backup(target, progress)
    }
}

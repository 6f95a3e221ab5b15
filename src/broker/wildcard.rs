//! Wildcard subscriptions: a group on every topic whose name matches a pattern.
//!
//! # Protocol
//!
//! The topics and the wildcards are in one registry, which changes by compare-and-swap.
//!
//! 1. A subscriber adds its wildcard, and attaches it to the topics of the version that it
//!    replaced.
//! 2. The creator of a topic attaches the matching wildcards while no other thread can find the
//!    topic. It adds the topic only to a version that has no further matching wildcard.
//!
//! Whichever update comes second therefore attaches the wildcard, exactly once. The creator also
//! runs the callbacks before it adds the topic, so a close that finds the topic finds its members.

use std::any::{Any, TypeId};
use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::config::{GroupConfig, TopicConfig, validate_name};
use super::group::Group;
use super::handle::Broker;
use super::registry::Registry;
use super::topic::Topic;
use super::topic_state::{Entry, TopicState};
use crate::driver::push::current_member;
use crate::driver::record::Record;
use crate::group::{self, GroupList, GroupSettings};
use crate::sync::unwind::ContainedArc;
use crate::sync::{ArcCell, Mutex};
use crate::types::dead_letter::{AnyDeadLetter, DeadLetter};
use crate::types::error::Error;
use crate::types::failure::Failure;
use crate::types::policy::StartAt;
use crate::types::stats::GroupStats;
use crate::types::storage::StorageError;
use crate::wait::{Parker, Sleep, Wait};

/// The maximum nesting of callbacks. A callback that creates a matching topic runs another
/// callback.
const MAX_DEPTH: u32 = 8;

thread_local! {
    /// The number of callbacks that are running on this thread.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

impl Broker {
    /// Creates a group called `name` on every current and future topic of type `T` whose name
    /// matches `pattern`, and passes each group to `on_group`, which normally adds members.
    ///
    /// Names consist of tokens that are separated by dots. In a pattern, the token `*` matches any
    /// one token, and a final `>` matches one or more. Topics of another payload type get no group;
    /// see [`WildcardSubscription::mismatched_topics`]. Remote topics never match.
    ///
    /// For the current topics, `on_group` runs during this call. For a later topic it runs in the
    /// call that creates the topic, before the topic can be found or published to, so the group
    /// misses no record. **That call fails, and creates no topic,** if `config` does not suit the
    /// topic or if `on_group` returns an error. A panic in `on_group` continues in that call. A
    /// group is deleted with its topic, and also if the topic's creation fails after all, for
    /// example because another thread has taken the name. The broker drops `on_group` when the
    /// subscription stops or the broker has closed.
    ///
    /// If `config` has [upstream groups](GroupConfig::after), subscribe those first and stop them
    /// last. A callback that owns a clone of the broker keeps it from closing on drop.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the pattern is malformed, or if `name` belongs to a
    /// group of a matching topic or to a wildcard subscription whose pattern overlaps this one.
    /// Also returns the errors of [`Topic::group`] and of `on_group` for the current topics. After
    /// an error or a panic, the groups that were created are deleted.
    ///
    /// Returns [`Error::Closed`] if the broker is closing. Callbacks that create matching topics
    /// may nest eight deep, and a deeper call returns [`Error::InvalidConfig`].
    ///
    /// # Panics
    ///
    /// Panics if `on_group` panics.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let (sender, consumers) = std::sync::mpsc::channel();
    /// broker.group_matching("orders.*", "audit", GroupConfig::<u32>::latest(), move |group| {
    ///     sender.send(group.consumer("auditor")?).map_err(|_| Error::Closed)
    /// })?;
    ///
    /// broker.create_topic("orders.eu", TopicConfig::<u32>::new())?.publish(7)?;
    /// consumers.recv().unwrap().recv(1)?.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn group_matching<T: Send + Sync + 'static>(
        &self,
        pattern: &str,
        name: &str,
        config: GroupConfig<T>,
        on_group: impl Fn(Group<T>) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Result<WildcardSubscription, Error> {
        validate_pattern(pattern)?;
        validate_name("group name", name)?;
        // Reject now the settings that would suit no topic.
        config.validate(&TopicConfig::<T>::new().capacity(1 << 30).log)?;
        let GroupSettings { start, store, .. } = &config.settings;
        let reason = "`StartAt::Committed` needs an offset store";
        Error::require(
            *start != StartAt::Committed || store.is_some(),
            "start",
            reason,
        )?;
        let reason = "a matching topic that is created later has no offset above 0";
        Error::require(!matches!(start, StartAt::Offset(1..)), "start", reason)?;

        let shared = Arc::new(Shared {
            pattern: pattern.into(),
            name: name.into(),
            topic_type: TypeId::of::<Topic<T>>(),
            state: Mutex::new(State::Running(Vec::new())),
        });
        let factory = ContainedArc::<dyn GroupFactory>::new(Arc::new((config, on_group)));
        let mut wildcard = Wildcard {
            id: 0,
            shared: shared.clone(),
            factory,
        };
        let topics: Vec<_> = self.0.topics.update(|old| {
            let mut new = old.clone();
            let result = old.check_name(&shared).map(|()| {
                new.last_wildcard += 1;
                wildcard.id = new.last_wildcard;
                new.wildcards.push(wildcard.clone());
                old.by_name
                    .values()
                    .filter(|entry| wildcard.applies_to(entry))
                    .cloned()
                    .collect()
            });
            (new, result)
        })?;
        let subscription = WildcardSubscription {
            shared,
            registry: self.0.topics.clone(),
        };
        let rollback = Rollback(Some(|| drop(subscription.stop())));
        attach(topics.iter().map(|entry| (&wildcard, entry)))?;
        rollback.cancel();
        Ok(subscription)
    }

    /// Calls `handler` for each record that is published from now on to a topic of type `T` whose
    /// name matches `pattern`, including topics that are created later.
    ///
    /// This is [`group_matching`](Self::group_matching) with a generated name,
    /// [`GroupConfig::latest`] and one [push member](Group::subscribe) in each group. Each topic
    /// gets a clone of `handler`, by default on its own thread, so there is no order across topics.
    ///
    /// # Errors
    ///
    /// See [`group_matching`](Self::group_matching) and [`Group::subscribe`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// broker.subscribe_matching::<u32>("orders.>", |order| {
    ///     Ok(println!("order {} in {}", order.value(), order.topic()))
    /// })?;
    /// broker.create_topic("orders.eu.paid", TopicConfig::<u32>::new())?.publish(7)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn subscribe_matching<T: Clone + Send + Sync + 'static>(
        &self,
        pattern: &str,
        handler: impl FnMut(Record<'_, T>) -> Result<(), Failure> + Clone + Send + Sync + 'static,
    ) -> Result<WildcardSubscription, Error> {
        let id = self.0.context.ids.next_id("s");
        let mut config = GroupConfig::latest();
        config.settings.has_generated_name = true;
        self.group_matching(pattern, &format!("{id}:{pattern}"), config, move |g| {
            g.subscribe(&*id, handler.clone()).map(drop)
        })
    }
}

fn validate_pattern(pattern: &str) -> Result<(), Error> {
    validate_name("pattern", pattern)?;
    let mut tokens = pattern.split('.').peekable();
    while let Some(token) = tokens.next() {
        Error::require(!token.is_empty(), "pattern", "must not have an empty token")?;
        let is_whole = token.len() == 1 || !token.contains(['*', '>']);
        Error::require(is_whole, "pattern", "`*` and `>` must be whole tokens")?;
        let is_last = tokens.peek().is_none();
        Error::require(
            token != ">" || is_last,
            "pattern",
            "`>` must be the last token",
        )?;
    }
    Ok(())
}

/// Returns `true` if some name matches both `pattern` and `other`, which may be a plain name.
fn overlaps(pattern: &str, other: &str, other_is_pattern: bool) -> bool {
    let (mut left, mut right) = (pattern.split('.'), other.split('.'));
    loop {
        match (left.next(), right.next()) {
            (None, None) | (Some(">"), Some(_)) => return true,
            (Some(_), Some(">")) if other_is_pattern => return true,
            (Some(a), Some(b)) if a == b || a == "*" || (b == "*" && other_is_pattern) => {}
            _ => return false,
        }
    }
}

/// The operations of a wildcard that need its payload type or run user code.
trait GroupFactory: Send + Sync {
    fn settings(&self, entry: &Entry) -> Result<GroupSettings, Error>;
    fn on_group(&self, entry: &Entry, group: Arc<group::GroupState>) -> Result<(), Error>;
}

impl<T: Send + Sync + 'static, F> GroupFactory for (GroupConfig<T>, F)
where
    F: Fn(Group<T>) -> Result<(), Error> + Send + Sync,
{
    fn settings(&self, entry: &Entry) -> Result<GroupSettings, Error> {
        downcast(entry).settings_for(self.0.clone())
    }

    fn on_group(&self, entry: &Entry, group: Arc<group::GroupState>) -> Result<(), Error> {
        let reason = "a callback keeps creating or looking up topics that cause further callbacks";
        Error::require(DEPTH.get() < MAX_DEPTH, "on_group", reason)?;
        DEPTH.set(DEPTH.get() + 1);
        let _leave = Rollback(Some(|| DEPTH.set(DEPTH.get() - 1)));
        self.1(downcast(entry).handle(group))
    }
}

fn downcast<T: 'static>(entry: &Entry) -> &Topic<T> {
    entry
        .handle
        .downcast_ref()
        .expect("the wildcard applies to the topic")
}

/// The registry's entry for a subscription.
#[derive(Clone)]
pub(super) struct Wildcard {
    /// Increases in the order of subscription, from 1.
    pub(super) id: u64,
    shared: Arc<Shared>,
    factory: ContainedArc<dyn GroupFactory>,
}

/// The state that a wildcard shares with its handles.
struct Shared {
    pattern: String,
    name: String,
    topic_type: TypeId,
    state: Mutex<State>,
}

#[derive(Clone)]
enum State {
    /// The references are weak, so that deleting a topic frees its records.
    Running(Vec<WeakGroup>),
    /// A call is draining or deleting these groups, and any other call joins it.
    Stopping(Vec<TopicGroup>),
    Stopped(Arc<Outcome>),
}

/// What the groups had when the subscription stopped.
struct Outcome {
    stats: Vec<GroupStats>,
    dead_letters: Vec<AnyDeadLetter>,
    /// Whether the groups of durable topics were stored.
    saved: Result<(), Error>,
    /// The failure of storage that had stopped a group.
    storage_error: Option<StorageError>,
}

type WeakGroup = (Weak<TopicState>, Weak<group::GroupState>);
type TopicGroup = (Arc<TopicState>, Arc<group::GroupState>);

impl Shared {
    fn is_running(&self) -> bool {
        matches!(*self.state.lock(), State::Running(_))
    }

    fn matches_name(&self, entry: &Entry) -> bool {
        overlaps(&self.pattern, &entry.state.topic.name, false)
    }

    fn matches_type(&self, entry: &Entry) -> bool {
        (*entry.handle).type_id() == self.topic_type
    }
}

impl Wildcard {
    pub(super) fn applies_to(&self, entry: &Entry) -> bool {
        self.shared.matches_type(entry) && self.shared.matches_name(entry)
    }

    /// Returns `None` if the topic has been deleted or the subscription has stopped.
    fn create_group(&self, entry: &Entry) -> Result<Option<Arc<group::GroupState>>, Error> {
        let (topic, settings) = (&entry.state, self.factory.settings(entry)?);
        let (group, is_new) = match topic.find_or_create_group(&self.shared.name, settings) {
            Err(Error::Closed) => return topic.context.check_running().map(|()| None),
            result => result?,
        };
        Error::require(
            is_new,
            "group name",
            "the topic already has a group with this name",
        )?;
        if let State::Running(groups) = &mut *self.shared.state.lock() {
            if groups.len() == groups.capacity() {
                groups.retain(|(_, group)| group.strong_count() > 0);
            }
            groups.push((Arc::downgrade(topic), Arc::downgrade(&group)));
            return Ok(Some(group));
        }
        topic.delete_group(&group);
        Ok(None)
    }

    /// Names the subscription and the topic, because the caller may know only one of them.
    fn explain(&self, entry: &Entry, mut error: Error) -> Error {
        if let Error::InvalidConfig { reason, .. } = &mut error {
            let (Shared { pattern, name, .. }, topic) = (&*self.shared, &entry.state.topic.name);
            *reason += &format!(" (group `{name}` for pattern `{pattern}` on topic `{topic}`)");
        }
        error
    }
}

/// Adds a group for each pair of a wildcard and a topic. Callbacks run only once all groups exist.
pub(super) fn attach<'a>(
    pairs: impl Iterator<Item = (&'a Wildcard, &'a Entry)>,
) -> Result<(), Error> {
    let mut created = Vec::new();
    for (wildcard, entry) in pairs {
        match wildcard.create_group(entry) {
            Ok(group) => created.extend(group.map(|group| (wildcard, entry, group))),
            Err(_) if !wildcard.shared.is_running() => {}
            Err(error) => return Err(wildcard.explain(entry, error)),
        }
    }
    for (wildcard, entry, group) in created {
        // If the topic is deleted or the subscription stops, adding a member fails with `Closed`.
        let is_obsolete = || !wildcard.shared.is_running() || entry.state.is_deleted();
        if !is_obsolete() {
            match wildcard.factory.on_group(entry, group) {
                Err(Error::Closed) if is_obsolete() => {}
                result => result.map_err(|error| wildcard.explain(entry, error))?,
            }
        }
    }
    Ok(())
}

impl Registry {
    /// Checks that no topic can ever get two groups of one name from the wildcards.
    fn check_name(&self, new: &Shared) -> Result<(), Error> {
        if self.closed {
            return Err(Error::Closed);
        }
        let conflicts =
            |old: &Shared| old.name == new.name && overlaps(&old.pattern, &new.pattern, true);
        let is_free = !self
            .wildcards
            .iter()
            .any(|wildcard| conflicts(&wildcard.shared));
        Error::require(
            is_free,
            "group name",
            "an overlapping pattern already uses this name",
        )
    }
}

/// Calls a function when it is dropped, unless it has been cancelled.
pub(super) struct Rollback<F: FnOnce()>(pub(super) Option<F>);

impl<F: FnOnce()> Rollback<F> {
    pub(super) fn cancel(mut self) {
        self.0 = None;
    }
}

impl<F: FnOnce()> Drop for Rollback<F> {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|undo| undo());
    }
}

/// A handle to the groups of [`Broker::group_matching`] or [`Broker::subscribe_matching`].
///
/// Dropping the handle detaches it: the subscription continues until the broker closes.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # let broker = Broker::new();
/// let audit = broker.subscribe_matching::<u32>("orders.*", |_| Ok(()))?;
/// broker.create_topic("orders.eu", TopicConfig::<u32>::new())?.publish(7)?;
/// broker.create_topic("orders.notes", TopicConfig::<String>::new())?;
/// assert_eq!(audit.mismatched_topics(), ["orders.notes"]);
///
/// audit.unsubscribe(std::time::Duration::from_secs(60))?;
/// let groups = audit.stats();
/// assert_eq!((&*groups[0].topic, groups[0].counters.acked), ("orders.eu", 1));
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone)]
pub struct WildcardSubscription {
    shared: Arc<Shared>,
    registry: Arc<ArcCell<Registry>>,
}

impl WildcardSubscription {
    /// Returns the name of the subscription's groups, for [`Topic::find_group`].
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Returns the stats of the groups that have not been deleted, ordered by topic. Once the
    /// subscription has stopped, these are the final stats of the groups that it had then.
    pub fn stats(&self) -> Vec<GroupStats> {
        let state = self.shared.state.lock().clone();
        match state {
            State::Running(groups) => stats_of(&live(&groups)),
            State::Stopping(groups) => stats_of(&groups),
            State::Stopped(outcome) => outcome.stats.clone(),
        }
    }

    /// Returns a copy of the groups' dead letters, ordered by topic, also after the subscription
    /// has stopped. Their payloads can be downcast to the topics' type.
    pub fn dead_letters(&self) -> Vec<DeadLetter<dyn Any + Send + Sync>> {
        let state = self.shared.state.lock().clone();
        match state {
            State::Running(groups) => dead_letters_of(&live(&groups)),
            State::Stopping(groups) => dead_letters_of(&groups),
            State::Stopped(outcome) => outcome.dead_letters.clone(),
        }
    }

    /// Returns the sorted names of the topics that match the pattern but have another payload type.
    pub fn mismatched_topics(&self) -> Vec<String> {
        let differs = |entry: &&Entry| {
            let is_local = !entry.state.backend.is_remote();
            is_local && self.shared.matches_name(entry) && !self.shared.matches_type(entry)
        };
        self.registry.read(|registry| {
            let entries = registry.by_name.values().filter(differs);
            entries
                .map(|entry| entry.state.topic.name.to_string())
                .collect()
        })
    }

    /// Blocks for at most `timeout` until the groups have settled the records published so far, and
    /// then does what [`stop`](Self::stop) does. The groups receive no later records.
    ///
    /// Called from a handler of the same broker, this does not wait for the groups.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TimedOut`] if records remain after `timeout`, and [`Error::Storage`] if a
    /// failure of storage has stopped a group or keeps it from being stored. Returns
    /// [`Error::Incomplete`] if records remain for another reason: a group has no members or is
    /// deleted, the broker closes, or the subscription has stopped. The subscription stops anyway,
    /// and its [stats](Self::stats) show which topics the records belong to.
    pub fn unsubscribe(&self, timeout: Duration) -> Result<(), Error> {
        // The callback is dropped last, because its destructor is user code.
        let (groups, _wildcards) = self.stop_matching();

        let runtime = groups.first().map(|(_, group)| group.runtime());
        let mut storage_error = None;
        let mut in_time = true;
        if let Some(runtime) = runtime.filter(|runtime| current_member(runtime).is_none()) {
            let wait = runtime.wait(timeout);
            for (_, group) in &groups {
                group.seal(&Vec::from_iter(
                    group.topic.logs.iter().map(|log| log.ring().end()),
                ));
            }
            in_time = delete_when_drained(&groups, wait, &mut storage_error);
        }

        let outcome = self.delete_groups(&groups, storage_error);
        outcome.saved.clone()?;
        if let Some(error) = &outcome.storage_error {
            return Err(error.clone().into());
        }

        let unacked = outcome.stats.iter().map(|stats| stats.unacked).sum();
        if unacked > 0 && !in_time {
            return Err(Error::TimedOut);
        }
        Error::require_settled(unacked)
    }

    /// Stops matching new topics, and [deletes](Group::delete) the groups without waiting for their
    /// members.
    ///
    /// The group of a durable topic is not erased from disk. This blocks until its offsets and
    /// dead letters are stored, and a later group with the same name resumes from them. Until then,
    /// [`Group::delete`] erases them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if they cannot be stored. The subscription stops anyway.
    pub fn stop(&self) -> Result<(), Error> {
        let (groups, _wildcards) = self.stop_matching();
        self.delete_groups(&groups, None).saved.clone()
    }

    /// Removes the wildcard from the registry. Returns the groups that remain to be deleted, and
    /// the old wildcards, which keep the callback alive.
    fn stop_matching(&self) -> (Vec<TopicGroup>, Vec<Wildcard>) {
        let mut state = self.shared.state.lock();
        // A topic can be dropped with the last reference to it, which must not happen under a lock.
        let upgraded = match &*state {
            State::Running(groups) => Some(upgrade(groups)),
            _ => None,
        };
        if let Some(upgraded) = &upgraded {
            *state = State::Stopping(without_deleted(upgraded));
        }
        let groups = match &*state {
            State::Stopping(groups) => groups.clone(),
            _ => Vec::new(),
        };
        drop(state);

        let wildcards = self.registry.update(|old| {
            let mut new = old.clone();
            new.wildcards
                .retain(|wildcard| !Arc::ptr_eq(&wildcard.shared, &self.shared));
            (new, old.wildcards.clone())
        });
        (groups, wildcards)
    }

    /// Stores and deletes the groups, and returns the outcome of the first call that has done so.
    fn delete_groups(
        &self,
        groups: &[TopicGroup],
        storage_error: Option<StorageError>,
    ) -> Arc<Outcome> {
        let mut saved = Ok(());
        for (topic, group) in groups {
            saved = saved.and(topic.save_and_delete_group(group));
        }

        let stats = stats_of(groups);
        let dead_letters = dead_letters_of(groups);
        let outcome = Arc::new(Outcome {
            stats,
            dead_letters,
            saved,
            storage_error,
        });

        let mut state = self.shared.state.lock();
        if let State::Stopped(first) = &*state {
            return first.clone();
        }
        *state = State::Stopped(outcome.clone());
        outcome
    }
}

/// Waits for all sealed groups at once, and deletes each one when it has committed its records. If
/// such a group stayed until the others had finished, it would block its topic's publishers.
///
/// Returns `false` on timeout. It sets `storage_error` if a failure has stopped a group.
fn delete_when_drained(
    groups: &[TopicGroup],
    wait: Wait<'_>,
    storage_error: &mut Option<StorageError>,
) -> bool {
    let mut pending = Vec::from_iter(groups.iter().map(|(topic, group)| {
        let condition = |p| {
            let give_up =
                move || group.blocking_storage_error(p).is_some() || group.is_abandoned(p);
            group.has_committed(p, group.partition_stats(p).end, give_up)
        };
        (
            topic,
            group,
            Vec::from_iter(group.partitions().map(condition)),
        )
    }));

    let waited = wait.block_on(&mut Parker::default(), |waker| {
        let mut sleep = Sleep::UNTIL_WOKEN;
        pending.retain_mut(|(topic, group, conditions)| {
            conditions.retain_mut(|check| {
                let Err(next) = check(waker) else {
                    return false;
                };
                sleep.until = sleep.until.min(next.until);
                sleep.recheck |= next.recheck;
                true
            });
            if !conditions.is_empty() {
                return true;
            }

            // A deleted group no longer reports its failure.
            let failure = group
                .partitions()
                .find_map(|p| group.blocking_storage_error(p));
            *storage_error = storage_error.take().or(failure);

            // A failure to store is permanent, so the caller finds it when it repeats this call.
            let _ = topic.save_and_delete_group(group);
            false
        });
        pending.is_empty().then_some(()).ok_or(sleep)
    });
    waited.is_ok()
}

/// Returns the groups that have not been deleted, ordered by topic.
fn live(groups: &[WeakGroup]) -> Vec<TopicGroup> {
    without_deleted(&upgrade(groups))
}

/// Returns the groups that have not been dropped, ordered by topic.
fn upgrade(groups: &[WeakGroup]) -> Vec<TopicGroup> {
    let mut upgraded = Vec::new();
    for (topic, group) in groups {
        upgraded.extend(topic.upgrade().zip(group.upgrade()));
    }
    upgraded.sort_by_key(|(_, group)| group.topic.name.clone());
    upgraded
}

fn without_deleted(groups: &[TopicGroup]) -> Vec<TopicGroup> {
    groups
        .iter()
        .filter(|(_, group)| !group.deleted.is_cancelled())
        .cloned()
        .collect()
}

fn stats_of(groups: &[TopicGroup]) -> Vec<GroupStats> {
    groups.iter().map(|(_, group)| group.stats()).collect()
}

fn dead_letters_of(groups: &[TopicGroup]) -> Vec<AnyDeadLetter> {
    groups
        .iter()
        .flat_map(|(_, group)| group.dead_letters.snapshot())
        .collect()
}

impl fmt::Debug for WildcardSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WildcardSubscription")
            .field("pattern", &self.shared.pattern)
            .field("name", &self.shared.name)
            .finish_non_exhaustive()
    }
}

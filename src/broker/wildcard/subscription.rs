//! The handle that observes and stops a wildcard subscription.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::attach::Wildcard;
use super::state::{DeadLetters, Outcome, Shared, State, TopicGroup, WeakGroup};
use crate::backend_kind::BackendKind;
use crate::broker::registry::Registry;
use crate::dead_letter::{AnyDeadLetter, DeadLetter};
use crate::error::Error;
#[cfg(feature = "async")]
use crate::executor::budget;
use crate::executor::mode::{Mode, Waits, complete};
use crate::executor::offload;
use crate::group::GroupState;
use crate::group::current::RunningHandler;
use crate::stats::GroupStats;
use crate::sync::ArcCell;
use crate::wait::Sleep;

/// A handle to the groups of [`Broker::group_matching`](crate::Broker::group_matching) or
/// [`Broker::subscribe_matching`](crate::Broker::subscribe_matching).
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
    pub(super) fn new(shared: Arc<Shared>, registry: Arc<ArcCell<Registry>>) -> Self {
        Self { shared, registry }
    }

    /// Returns the name of the subscription's groups, for
    /// [`Topic::find_group`](crate::Topic::find_group).
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Returns the stats of the groups that have not been deleted, ordered by topic. Once the
    /// subscription has stopped, these are the final stats of the groups that it had then.
    pub fn stats(&self) -> Vec<GroupStats> {
        // The copy lets the groups be read without the lock.
        let state = self.shared.state.lock().clone();

        match state {
            State::Running(groups) => stats_of(&live(&groups)),
            State::Stopping(groups) => stats_of(&groups),
            State::Stopped(outcome) => outcome.stats.clone(),
        }
    }

    /// Returns all dead letters of all the groups, ordered by topic, also after the subscription
    /// has stopped. Their payloads can be downcast to the topics' type.
    ///
    /// # Errors
    ///
    /// See [`Group::dead_letters`](crate::Group::dead_letters).
    pub fn dead_letters(&self) -> Result<Vec<DeadLetter<dyn Any + Send + Sync>>, Error> {
        complete(self.dead_letters_in(Mode::Block))
    }

    /// Does what [`dead_letters`](Self::dead_letters) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`Group::dead_letters`](crate::Group::dead_letters).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the groups.
    #[cfg(feature = "async")]
    pub async fn dead_letters_async(
        &self,
    ) -> Result<Vec<DeadLetter<dyn Any + Send + Sync>>, Error> {
        budget::spend().await;
        self.dead_letters_in(Mode::Suspend).await
    }

    async fn dead_letters_in(&self, mode: Mode) -> Result<Vec<AnyDeadLetter>, Error> {
        let state = self.shared.state.lock().clone();
        let queues = match state {
            State::Running(groups) => dead_letters_of(&live(&groups)),
            State::Stopping(groups) => dead_letters_of(&groups),
            State::Stopped(outcome) => outcome.dead_letters.clone(),
        };

        let mut all = Vec::new();
        for (queue, runtime) in queues {
            let waits = Waits::new(&runtime, mode, Duration::MAX);
            all.extend(queue.page(None, usize::MAX, waits).await?);
        }
        Ok(all)
    }

    /// Returns the sorted names of the topics that match the pattern but have another payload type.
    pub fn mismatched_topics(&self) -> Vec<String> {
        self.registry.read(|registry| {
            let mut names = Vec::new();
            for entry in registry.by_name.values() {
                if self.shared.matches_name(entry) && !self.shared.matches_type(entry) {
                    names.push(entry.state.topic.name.to_string());
                }
            }
            names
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
    /// [`Error::Halted`] if a group has halted, and [`Error::Incomplete`] if records remain for
    /// another reason: a group has no members or is deleted, the broker closes, or the subscription
    /// has stopped. The subscription stops anyway, and its [stats](Self::stats) show which topics
    /// the records belong to.
    pub fn unsubscribe(&self, timeout: Duration) -> Result<(), Error> {
        complete(self.unsubscribe_in(Mode::Block, timeout))
    }

    async fn unsubscribe_in(&self, mode: Mode, timeout: Duration) -> Result<(), Error> {
        // The callback is dropped last, because its destructor is user code.
        let (groups, _wildcards) = self.stop_matching();

        let mut failure = None;
        let mut in_time = true;

        // A handler could be waiting for its own record.
        let runtime = groups.first().map(|(_, group)| group.runtime());
        if let Some(runtime) =
            runtime.filter(|runtime| RunningHandler::of_broker(runtime).is_none())
        {
            let waits = Waits::new(runtime, mode, timeout);
            for (_, group) in &groups {
                let logs = group.topic.logs.iter();
                let ends: Vec<_> = logs.map(|log| log.ring().end()).collect();
                group.seal(&ends);
            }

            in_time = delete_when_drained(&groups, waits, &mut failure).await;
        }

        let outcome = self.finish(mode, &groups, failure).await?;
        outcome.saved.clone()?;
        if let Some(error) = &outcome.failure {
            return Err(error.clone());
        }

        let unacked = outcome.stats.iter().map(|stats| stats.unacked).sum();
        if unacked > 0 && !in_time {
            return Err(Error::TimedOut);
        }
        Error::require_settled(unacked)
    }

    /// Stops matching new topics, and [deletes](crate::Group::delete) the groups without waiting
    /// for their members. The broker's close still waits for their handlers to be dropped, and
    /// [reports](crate::CloseError) the halts and dead letters that the groups had.
    ///
    /// The group of a durable topic is not erased from disk. This blocks until its offsets and
    /// dead letters are stored, and a later group with the same name resumes from them. Until then,
    /// [`Group::delete`](crate::Group::delete) erases them. Once the group has resumed, the close
    /// no longer reports its earlier halt, unless several other failed groups had left the topic
    /// before it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if they cannot be stored. The subscription stops anyway.
    pub fn stop(&self) -> Result<(), Error> {
        complete(self.stop_in(Mode::Block))
    }

    async fn stop_in(&self, mode: Mode) -> Result<(), Error> {
        let (groups, _wildcards) = self.stop_matching();

        self.finish(mode, &groups, None).await?.saved.clone()
    }

    /// Stops a subscription that has failed to start, and erases the groups that it has added.
    pub(super) fn abandon(&self) {
        let (groups, _wildcards) = self.stop_matching();

        for (topic, group) in &groups {
            topic.abandon_group(group);
        }

        // This only marks the subscription as stopped, because no group is left.
        self.delete_groups(&[], None);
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

    /// Calls [`delete_groups`](Self::delete_groups) without blocking the thread of a task.
    async fn finish(
        &self,
        mode: Mode,
        groups: &[TopicGroup],
        failure: Option<Error>,
    ) -> Result<Arc<Outcome>, Error> {
        let this = self.clone();

        offload_if_durable(mode, groups, move |groups| {
            this.delete_groups(groups, failure)
        })
        .await
    }

    /// Stores and deletes the groups, and returns the outcome of the first call that has done so.
    fn delete_groups(&self, groups: &[TopicGroup], failure: Option<Error>) -> Arc<Outcome> {
        let mut saved = Ok(());
        for (topic, group) in groups {
            saved = saved.and(topic.save_and_delete_group(group));
        }

        let outcome = Arc::new(Outcome {
            stats: stats_of(groups),
            dead_letters: dead_letters_of(groups),
            saved,
            failure,
        });

        let mut state = self.shared.state.lock();
        if let State::Stopped(first) = &*state {
            return first.clone();
        }

        *state = State::Stopped(outcome.clone());
        outcome
    }
}

/// These methods need the `async` feature. They suspend the task instead of blocking the thread. To
/// store the groups of durable topics, they start a thread, and return [`Error::Spawn`] if they
/// cannot.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Error> {
/// # let broker = Broker::new();
/// let audit = broker.subscribe_matching::<u32>("orders.*", |_| Ok(()))?;
/// audit.unsubscribe_async(std::time::Duration::from_secs(60)).await?;
/// # Ok(())
/// # }
/// ```
#[cfg(feature = "async")]
impl WildcardSubscription {
    /// Does what [`unsubscribe`](Self::unsubscribe) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`unsubscribe`](Self::unsubscribe).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it stops the subscription as a timeout does.
    pub async fn unsubscribe_async(&self, timeout: Duration) -> Result<(), Error> {
        // If the future is dropped, the sealed groups would block their topics' publishers forever.
        let _guard =
            std::mem::DropGuard::new(self, |this| _ = complete(this.stop_in(Mode::NoWait)));

        self.unsubscribe_in(Mode::Suspend, timeout).await
    }

    /// Does what [`stop`](Self::stop) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`stop`](Self::stop).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it only ends the wait.
    pub async fn stop_async(&self) -> Result<(), Error> {
        self.stop_in(Mode::Suspend).await
    }
}

/// Runs `call` with the groups. If one belongs to a durable topic, `call` blocks, so it is
/// [offloaded](offload). It runs to its end even if the future is dropped.
async fn offload_if_durable<R: Send + 'static>(
    mode: Mode,
    groups: &[TopicGroup],
    call: impl FnOnce(&[TopicGroup]) -> R + Send + 'static,
) -> Result<R, Error> {
    let Some((topic, _)) = groups
        .iter()
        .find(|(topic, _)| topic.topic.backend != BackendKind::Memory)
    else {
        return Ok(call(groups));
    };

    let groups = groups.to_vec();
    offload(topic.context.waits(mode), 0, move || Ok(call(&groups))).await
}

/// Waits for all sealed groups at once, and deletes each one when it has committed its records. If
/// such a group stayed until the others had finished, it would block its topic's publishers.
///
/// Returns `false` on timeout. It sets `failure` if a failure has stopped a group.
async fn delete_when_drained(
    groups: &[TopicGroup],
    waits: Waits<'_>,
    failure: &mut Option<Error>,
) -> bool {
    let mut pending = Vec::new();
    for entry @ (_, group) in groups {
        pending.push((entry, until_drained(group)));
    }

    while !pending.is_empty() {
        let mut drained = Vec::new();
        let any_is_drained = |waker: Option<&Waker>| {
            let mut sleep = Sleep::UNTIL_WOKEN;

            pending.retain_mut(|(entry, is_drained)| {
                let Err(next) = is_drained(waker) else {
                    drained.push((*entry).clone());
                    return false;
                };
                sleep = sleep.earlier(next);
                true
            });

            if drained.is_empty() {
                Err(sleep)
            } else {
                Ok(())
            }
        };
        if waits.until(any_is_drained).await.is_err() {
            return false;
        }

        // A deleted group no longer reports its failure.
        for (_, group) in &drained {
            if failure.is_none() {
                *failure = group.views().find_map(|view| view.blocking_error());
            }
        }

        // A failure to store is permanent, so the caller gets the error when it stores all groups
        // again.
        let delete = |groups: &[TopicGroup]| {
            for (topic, group) in groups {
                let _ = topic.save_and_delete_group(group);
            }
        };
        let _ = offload_if_durable(waits.mode, &drained, delete).await;
    }
    true
}

/// Returns a condition that holds when a sealed group has committed all records that it can.
fn until_drained(group: &Arc<GroupState>) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
    let mut conditions = Vec::new();
    for partition in group.views() {
        let end = partition.stats().end;
        let give_up =
            move || partition.blocking_error().is_some() || partition.will_never_deliver();
        conditions.push(partition.commit_condition(end, give_up));
    }

    move |waker| {
        let mut sleep = Sleep::UNTIL_WOKEN;

        conditions.retain_mut(|check| {
            let Err(next) = check(waker) else {
                return false;
            };
            sleep = sleep.earlier(next);
            true
        });

        if conditions.is_empty() {
            Ok(())
        } else {
            Err(sleep)
        }
    }
}

/// Returns the groups that have not been deleted, ordered by topic.
fn live(groups: &[WeakGroup]) -> Vec<TopicGroup> {
    without_deleted(&upgrade(groups))
}

/// Returns the groups that have not been dropped, ordered by topic.
fn upgrade(groups: &[WeakGroup]) -> Vec<TopicGroup> {
    let mut upgraded = Vec::new();
    for (topic, group) in groups {
        if let (Some(topic), Some(group)) = (topic.upgrade(), group.upgrade()) {
            upgraded.push((topic, group));
        }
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

fn dead_letters_of(groups: &[TopicGroup]) -> Vec<DeadLetters> {
    groups
        .iter()
        .map(|(_, group)| (group.dead_letters.clone(), group.runtime().clone()))
        .collect()
}

impl fmt::Debug for WildcardSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WildcardSubscription")
            .field("pattern", &self.shared.pattern.as_str())
            .field("name", &self.shared.name)
            .finish_non_exhaustive()
    }
}

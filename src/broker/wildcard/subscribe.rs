//! Starting a wildcard subscription.

use std::any::TypeId;
use std::mem::DropGuard;
use std::sync::Arc;

use super::attach::{Wildcard, attach};
use super::pattern::Pattern;
use super::state::{Shared, State};
use super::subscription::WildcardSubscription;
use crate::broker::group::Group;
use crate::broker::handle::Broker;
use crate::broker::registry::Registry;
use crate::broker::topic::state::Entry;
use crate::config::{GroupConfig, TopicConfig, validate_name};
use crate::driver::record::Record;
use crate::error::{Error, Failure};
use crate::policy::StartAt;
use crate::sync::Mutex;

impl Broker {
    /// Creates a group called `name` on every current and future topic of type `T` whose name
    /// matches `pattern`, and passes each group to `on_group`, which normally adds members.
    ///
    /// Names consist of tokens that are separated by dots. In a pattern, the token `*` matches any
    /// one token, and a final `>` matches one or more. Topics of another payload type get no group;
    /// see [`WildcardSubscription::mismatched_topics`]. A wildcard cannot follow a remote topic: if
    /// one of type `T` matches, this call or the one that opens the topic fails.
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
    /// Also returns the errors of [`Topic::group`](crate::Topic::group) and of `on_group` for the
    /// current topics. After an error or a panic, the groups are deleted, and only those that were
    /// stored before stay on disk.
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
        let pattern = Pattern::parse(pattern)?;
        validate_name("group name", name)?;
        validate_for_any_topic(&config)?;

        let shared = Arc::new(Shared {
            pattern,
            name: name.into(),
            payload_type_id: TypeId::of::<T>(),
            state: Mutex::new(State::Running(Vec::new())),
        });
        let mut wildcard = Wildcard::new(shared.clone(), config, on_group);

        let topics = self.0.topics.update(|old| {
            let mut new = old.clone();
            let topics = add_wildcard(&mut new, &mut wildcard);
            (new, topics)
        })?;
        let subscription = WildcardSubscription::new(shared, self.0.topics.clone());

        // After an error or a panic, the caller has no handle with which to stop the subscription.
        let rollback = DropGuard::new((), |()| subscription.abandon());
        attach(topics.iter().map(|entry| (&wildcard, entry)))?;
        DropGuard::dismiss(rollback);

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
    /// If a durable topic matches, this call or the one that creates the topic returns
    /// [`Error::InvalidConfig`], because such a topic stores only the progress of a named group. See
    /// [`group_matching`](Self::group_matching) and [`Group::subscribe`] for the other errors.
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
        let name = format!("{id}:{pattern}");

        let mut config = GroupConfig::latest();
        config.settings.has_generated_name = true;

        self.group_matching(pattern, &name, config, move |group| {
            group.subscribe(&*id, handler.clone()).map(drop)
        })
    }
}

/// Rejects the settings that would suit no topic, or none that is created later.
fn validate_for_any_topic<T: Send + Sync + 'static>(config: &GroupConfig<T>) -> Result<(), Error> {
    let largest_topic = TopicConfig::<T>::new().capacity(1 << 30);
    config.validate(&largest_topic.log)?;

    match config.settings.start {
        StartAt::Committed if config.settings.store.is_none() => {
            let reason = "`StartAt::Committed` needs an offset store";
            Err(Error::invalid("start", reason))
        }
        StartAt::Offset(1..) => {
            let reason = "a matching topic that is created later has no offset above 0";
            Err(Error::invalid("start", reason))
        }
        _ => Ok(()),
    }
}

/// Adds a wildcard to the registry, and returns the topics that its subscriber must attach it to.
fn add_wildcard(registry: &mut Registry, wildcard: &mut Wildcard) -> Result<Vec<Entry>, Error> {
    if registry.closed {
        return Err(Error::Closed);
    }

    // No topic may ever get two groups of one name from the wildcards.
    for other in &registry.wildcards {
        let has_same_name = other.shared.name == wildcard.shared.name;
        if has_same_name && other.shared.pattern.overlaps(&wildcard.shared.pattern) {
            let reason = "an overlapping pattern already uses this name";
            return Err(Error::invalid("group name", reason));
        }
    }

    registry.last_wildcard += 1;
    wildcard.id = registry.last_wildcard;
    registry.wildcards.push(wildcard.clone());

    let topics = registry.by_name.values();
    Ok(topics
        .filter(|entry| wildcard.applies_to(entry))
        .cloned()
        .collect())
}

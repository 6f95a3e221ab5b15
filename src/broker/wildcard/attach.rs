//! Giving a matching topic its group.

use std::any::TypeId;
use std::cell::Cell;
use std::mem::DropGuard;
use std::sync::Arc;

use super::state::{Shared, State};
use crate::backend_kind::BackendKind;
use crate::broker::group::Group;
use crate::broker::topic::Topic;
use crate::broker::topic::state::Entry;
use crate::config::GroupConfig;
use crate::error::Error;
use crate::group::{GroupList, GroupSettings, GroupState};
use crate::sync::unwind::ContainedArc;

/// The maximum nesting of callbacks. A callback that creates a matching topic runs another
/// callback.
const MAX_DEPTH: u32 = 8;

thread_local! {
    /// The number of callbacks that are running on this thread.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// The operations of a wildcard that need its payload type or run user code.
trait GroupFactory: Send + Sync {
    fn settings(&self, entry: &Entry, name: &str) -> Result<GroupSettings, Error>;
    fn on_group(&self, entry: &Entry, group: Arc<GroupState>) -> Result<(), Error>;
}

struct TypedFactory<T, F> {
    config: GroupConfig<T>,
    on_group: F,
}

impl<T: Send + Sync + 'static, F> GroupFactory for TypedFactory<T, F>
where
    F: Fn(Group<T>) -> Result<(), Error> + Send + Sync,
{
    fn settings(&self, entry: &Entry, name: &str) -> Result<GroupSettings, Error> {
        downcast(entry).settings_of_named(name, self.config.clone())
    }

    fn on_group(&self, entry: &Entry, group: Arc<GroupState>) -> Result<(), Error> {
        let reason = "a callback keeps creating or looking up topics that cause further callbacks";
        Error::require(DEPTH.get() < MAX_DEPTH, "on_group", reason)?;

        // The guard restores the depth even if the callback panics.
        DEPTH.set(DEPTH.get() + 1);
        let _leave = DropGuard::new((), |()| DEPTH.set(DEPTH.get() - 1));

        (self.on_group)(downcast(entry).handle(group))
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
pub(crate) struct Wildcard {
    /// Increases in the order of subscription, from 1.
    pub(in crate::broker) id: u64,
    pub(super) shared: Arc<Shared>,
    factory: ContainedArc<dyn GroupFactory>,
}

impl Wildcard {
    /// Creates a wildcard that gets its id when it is added to the registry.
    pub(super) fn new<T: Send + Sync + 'static>(
        shared: Arc<Shared>,
        config: GroupConfig<T>,
        on_group: impl Fn(Group<T>) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Self {
        let factory: Arc<dyn GroupFactory> = Arc::new(TypedFactory { config, on_group });

        Self {
            id: 0,
            shared,
            factory: ContainedArc::new(factory),
        }
    }

    pub(in crate::broker) fn applies_to(&self, entry: &Entry) -> bool {
        self.shared.matches_type(entry) && self.shared.matches_name(entry)
    }

    /// Fails if the subscription is running, and matches a remote topic with this name and type.
    pub(crate) fn check_remote_topic(
        &self,
        name: &str,
        payload_type_id: TypeId,
    ) -> Result<(), Error> {
        let shared = &self.shared;
        let matches = shared.payload_type_id == payload_type_id && shared.pattern.matches(name);

        if matches && shared.is_running() {
            let reason = "a wildcard subscription cannot follow a remote topic";
            return Err(self.explain(name, Error::invalid("pattern", reason)));
        }
        Ok(())
    }

    /// Returns `None` if the topic has been deleted or the subscription has stopped.
    fn create_group(&self, entry: &Entry) -> Result<Option<Arc<GroupState>>, Error> {
        let topic = &entry.state;
        let settings = || self.factory.settings(entry, &self.shared.name);

        let (group, is_new) = match topic.find_or_create_group(&self.shared.name, settings) {
            // Unless the broker is closing, only this topic is gone, which is no error.
            Err(Error::Closed) => return topic.context.check_running().map(|()| None),
            result => result?,
        };
        let reason = "the topic already has a group with this name";
        Error::require(is_new, "group name", reason)?;

        if let State::Running(groups) = &mut *self.shared.state.lock() {
            // Pruning only before the vector grows keeps the amortized cost constant.
            if groups.len() == groups.capacity() {
                groups.retain(|(_, group)| group.strong_count() > 0);
            }

            groups.push((Arc::downgrade(topic), Arc::downgrade(&group)));
            return Ok(Some(group));
        }

        // The call that has stopped the subscription does not know this group.
        topic.delete_group(&group);
        Ok(None)
    }

    /// Passes a new group to the callback, unless the group is no longer wanted.
    fn announce(&self, entry: &Entry, group: Arc<GroupState>) -> Result<(), Error> {
        let is_obsolete = || !self.shared.is_running() || entry.state.is_sealed_without_close();
        if is_obsolete() {
            return Ok(());
        }

        match self.factory.on_group(entry, group) {
            // If the topic is deleted or the subscription stops, adding a member fails like this.
            Err(Error::Closed) if is_obsolete() => Ok(()),
            result => result.map_err(|error| self.explain(&entry.state.topic.name, error)),
        }
    }

    /// Names the subscription and the topic, because the caller may know only one of them.
    fn explain(&self, topic: &str, mut error: Error) -> Error {
        if let Error::InvalidConfig { reason, .. } = &mut error {
            let name = &self.shared.name;
            let pattern = self.shared.pattern.as_str();

            *reason += &format!(" (group `{name}` for pattern `{pattern}` on topic `{topic}`)");
        }
        error
    }
}

/// Adds a group for each pair of a wildcard and a topic. Callbacks run only once all groups exist.
pub(in crate::broker) fn attach<'a>(
    pairs: impl Iterator<Item = (&'a Wildcard, &'a Entry)>,
) -> Result<(), Error> {
    let mut created = Vec::new();
    for (wildcard, entry) in pairs {
        let name = &entry.state.topic.name;
        if entry.state.topic.backend == BackendKind::JetStream {
            wildcard.check_remote_topic(name, entry.payload_type_id)?;
            continue;
        }

        match wildcard.create_group(entry) {
            Ok(Some(group)) => created.push((wildcard, entry, group)),
            Ok(None) => {}
            // A subscription that has stopped must not fail the creation of a topic.
            Err(_) if !wildcard.shared.is_running() => {}
            Err(error) => return Err(wildcard.explain(name, error)),
        }
    }

    for (wildcard, entry, group) in created {
        wildcard.announce(entry, group)?;
    }

    Ok(())
}

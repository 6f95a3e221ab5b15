//! Creating a group, and adding it to its topic.
//!
//! A creation reads stored state and runs user code, so it holds no lock. It is repeated if a
//! deletion has changed that state in the meantime; see [`group_set`](super::group_set).

use std::sync::Arc;

use super::group_set::CreationAttempt;
use super::state::{TopicState, seal_logs};
use crate::backend::NewGroup;
use crate::error::Error;
use crate::group::{GroupSettings, GroupState, StoredSettings};

impl TopicState {
    /// Returns the settings that a declaration of a group inherits, and the number of records that
    /// a change of those settings would put at risk.
    pub(super) fn stored_group(&self, name: &str) -> Result<Option<(StoredSettings, u64)>, Error> {
        // A second declaration must get the same settings as the first, to be comparable with it.
        if let Some(existing) = self.find_group(name).filter(|group| !group.has_ended()) {
            let inherited = existing.settings.stored.as_ref();

            // That comparison refuses any change, so the backlog need not be counted.
            let records_at_risk = 0;
            return Ok(inherited.map(|stored| (stored.inherited, records_at_risk)));
        }

        // Reading would fail with a less useful error.
        self.context.check_running()?;

        if self.groups.lock().is_erasing(name) {
            return Ok(None);
        }
        Ok(self.backend.stored_group(&self.topic, name)?)
    }

    /// Returns the group with this name, and `true` if this call created it.
    ///
    /// Each attempt calls `settings`, because its result can depend on what is stored.
    pub(in crate::broker) fn find_or_create_group(
        self: &Arc<Self>,
        name: &str,
        settings: impl Fn() -> Result<GroupSettings, Error>,
    ) -> Result<(Arc<GroupState>, bool), Error> {
        loop {
            let attempt = self.groups.lock().begin_creation(name);
            let settings = settings()?;
            self.context.check_running()?;

            if let Some(existing) = self.find_group(name) {
                if !existing.has_ended() {
                    return Ok((existing, false));
                }

                // No member could join it, and its last handler may never return. Only an ephemeral
                // group ends, and it has no stored state and no stages, so nothing needs saving.
                debug_assert!(existing.settings.is_temporary());
                self.retire_group(&existing);
                continue;
            }

            match self.try_create_group(name, settings, &attempt) {
                Ok(Some(new)) => return Ok((new, true)),
                Ok(None) => {}
                // The error may come from reading stored state while it changed.
                Err(_) if self.groups.lock().is_outdated(&attempt) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Creates and adds a group. Returns `None` if another call has added one with its name first,
    /// or if `attempt` has become outdated.
    fn try_create_group(
        self: &Arc<Self>,
        name: &str,
        settings: GroupSettings,
        attempt: &CreationAttempt,
    ) -> Result<Option<Arc<GroupState>>, Error> {
        // Creating a group calls the offset store and may drop payloads, so it holds no lock.
        let resumes = settings.is_on_disk() && !self.groups.lock().is_erasing(name);
        let new = self.backend.open_group(NewGroup {
            name: name.into(),
            topic: self.topic.clone(),
            settings,
            runtime: self.context.runtime.clone(),
            list: Arc::<Self>::downgrade(self),
            resumes,
        })?;

        let history = match self
            .check_start(&new)
            .and_then(|()| new.guard_upstream_history())
        {
            Ok(history) => history,
            Err(error) => {
                new.delete();
                return Err(error);
            }
        };

        // Another thread may have created the group, or sealed the topic, in the meantime.
        let added = self.groups.lock().insert(&new, attempt);
        let is_added = matches!(added, Ok(true));
        if is_added {
            history.keep();
        }

        // Let the upstream groups forget again first, because a deletion can block in user code.
        drop(history);
        if !is_added {
            new.delete();
        } else if self.has_ended() {
            // `finish` may have listed the groups before this one was added.
            new.end_at(&seal_logs(&self.topic));
        }
        new.notify_storage();

        added.map_err(|error| self.explain_closed(error))?;

        Ok(is_added.then_some(new))
    }

    /// Refuses a new group that would miss records which it has asked for.
    fn check_start(&self, new: &GroupState) -> Result<(), Error> {
        let groups = self.groups.lock();
        let is_sealed = groups.is_sealed;
        let is_awaited = groups.awaits_first_group;
        drop(groups);

        // No remedy would help on a topic that refuses every group.
        if is_sealed {
            return Ok(());
        }

        new.require_no_replay()?;
        new.require_first_record(is_awaited)
    }

    /// Makes the topic refuse a first group that asks for records which it has already overwritten.
    pub(in crate::broker) fn await_first_group(&self) {
        self.groups.lock().awaits_first_group = true;
    }
}

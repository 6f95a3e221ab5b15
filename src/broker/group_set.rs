//! A topic's groups by name, and the groups that are being deleted.
//!
//! The topic keeps this under a lock, so no method runs user code or waits.
//!
//! # Invariants
//!
//! 1. A stage is added after its upstream groups, and removed no later than they are. One pass over
//!    a list of stages therefore finds everything that is downstream of a group.
//! 2. A new group does not resume from stored state while that state is being erased.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ptr;
use std::sync::{Arc, Weak};

use crate::group::GroupState;
use crate::types::error::Error;

#[derive(Default)]
pub(super) struct GroupSet {
    by_name: BTreeMap<Arc<str>, Arc<GroupState>>,
    /// The groups that have upstream groups.
    stages: Vec<Arc<GroupState>>,
    /// The removed groups whose deletion has not finished, each before its upstream groups.
    deleting: Vec<Arc<GroupState>>,
    /// The deleted groups whose state may still be stored.
    erasing: Vec<Arc<GroupState>>,
    /// The deleted groups whose state stays stored, until a later group resumes from it.
    saved: BTreeMap<Arc<str>, Weak<GroupState>>,
    /// Whether new groups are refused.
    pub(super) is_sealed: bool,
}

impl GroupSet {
    pub(super) fn get(&self, name: &str) -> Option<Arc<GroupState>> {
        self.by_name.get(name).cloned()
    }

    /// Returns the groups in name order.
    pub(super) fn all(&self) -> Vec<Arc<GroupState>> {
        self.by_name.values().cloned().collect()
    }

    fn contains(&self, group: &Arc<GroupState>) -> bool {
        self.by_name
            .get(&group.name)
            .is_some_and(|found| Arc::ptr_eq(found, group))
    }

    /// Adds a group and returns it, or returns the group that already has its name.
    pub(super) fn insert(&mut self, new: &Arc<GroupState>) -> Result<Arc<GroupState>, Error> {
        if self.is_sealed {
            return Err(Error::Closed);
        }
        if let Some(existing) = self.get(&new.name) {
            return Ok(existing);
        }

        // An upstream group may have been deleted since the caller looked it up.
        for upstream in &new.settings.upstream {
            if !self.contains(upstream) {
                return Err(unknown_upstream(&upstream.name));
            }
        }

        if !new.settings.upstream.is_empty() {
            self.stages.push(new.clone());
        }
        if new.settings.is_stored() {
            self.saved.remove(&new.name);
        }
        self.by_name.insert(new.name.clone(), new.clone());

        Ok(new.clone())
    }

    /// Returns the groups that run after `group`, directly or not.
    pub(super) fn downstream_of(&self, group: &GroupState) -> Vec<Arc<GroupState>> {
        // If `group` has been removed, its name may belong to a later group with stages of its own.
        let mut reached = BTreeSet::from([ptr::from_ref(group)]);
        let mut found = Vec::new();

        for stage in &self.stages {
            let upstream = &stage.settings.upstream;
            if upstream.iter().any(|up| reached.contains(&Arc::as_ptr(up))) {
                reached.insert(Arc::as_ptr(stage));
                found.push(stage.clone());
            }
        }
        found
    }

    /// Removes a group and everything downstream of it, and returns them. The caller must delete
    /// them, and then pass them to [`end_deleting`](Self::end_deleting).
    pub(super) fn remove(&mut self, group: &Arc<GroupState>) -> Vec<Arc<GroupState>> {
        if !self.contains(group) {
            return Vec::new();
        }
        let mut removed = Vec::from_iter(self.by_name.remove(&group.name));

        for stage in mem::take(&mut self.stages) {
            let has_upstream = stage.settings.upstream.iter().all(|up| self.contains(up));
            if has_upstream && self.contains(&stage) {
                self.stages.push(stage);
            } else {
                removed.extend(self.by_name.remove(&stage.name));
            }
        }

        self.deleting.extend(removed.iter().rev().cloned());
        removed
    }

    pub(super) fn deleting(&self) -> Vec<Arc<GroupState>> {
        self.deleting.clone()
    }

    pub(super) fn end_deleting(&mut self, deleted: &[Arc<GroupState>]) {
        self.deleting.retain(|group| !includes(deleted, group));
    }

    /// Remembers removed groups whose state stays stored, so that their handles can still erase it.
    pub(super) fn remember_saved(&mut self, removed: &[Arc<GroupState>]) {
        self.saved.retain(|_, group| group.strong_count() > 0);

        for group in removed.iter().filter(|group| group.settings.is_stored()) {
            self.saved.insert(group.name.clone(), Arc::downgrade(group));
        }
    }

    /// Returns those of `group` and the groups downstream of it whose state must be erased.
    ///
    /// `removed` has the groups that the caller has just removed. The result also has those that
    /// another call has removed, because the caller must wait for them all the same.
    pub(super) fn begin_erasing(
        &mut self,
        group: &Arc<GroupState>,
        removed: &[Arc<GroupState>],
    ) -> Vec<Arc<GroupState>> {
        self.erasing.extend_from_slice(removed);

        let saved = self.saved.get(&group.name);
        if saved.is_some_and(|saved| saved.as_ptr() == Arc::as_ptr(group)) {
            self.saved.remove(&group.name);
            self.erasing.push(group.clone());
        }

        let mut found = Vec::new();
        for other in &self.erasing {
            let is_downstream = other
                .settings
                .upstream
                .iter()
                .any(|up| includes(&found, up));
            if is_downstream || Arc::ptr_eq(other, group) {
                found.push(other.clone());
            }
        }
        found
    }

    /// Returns the groups that must still be erased, and whose names now belong to `group` or to a
    /// stored group downstream of it.
    pub(super) fn erasing_replaced_by(&self, group: &GroupState) -> Vec<Arc<GroupState>> {
        let mut stages = self.downstream_of(group);
        stages.retain(|stage| stage.settings.is_stored());

        let mut replaced = Vec::new();
        for earlier in &self.erasing {
            let is_same_group = ptr::eq(&**earlier, group);
            let has_same_name =
                earlier.name == group.name || stages.iter().any(|stage| stage.name == earlier.name);

            if has_same_name && !is_same_group {
                replaced.push(earlier.clone());
            }
        }
        replaced
    }

    pub(super) fn is_erasing(&self, name: &str) -> bool {
        self.erasing.iter().any(|group| &*group.name == name)
    }

    pub(super) fn end_erasing(&mut self, erased: &[Arc<GroupState>]) {
        self.erasing.retain(|group| !includes(erased, group));
    }
}

fn includes(groups: &[Arc<GroupState>], group: &Arc<GroupState>) -> bool {
    groups.iter().any(|other| Arc::ptr_eq(other, group))
}

pub(super) fn unknown_upstream(name: &str) -> Error {
    Error::invalid("after", format!("the topic has no group `{name}`"))
}

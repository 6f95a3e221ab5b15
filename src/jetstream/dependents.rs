//! The groups whose commits depend on a publish.
//!
//! Only one group depends on a publish through that group's output. Any other publish may be the
//! result of any group's record, so all groups depend on it.

use std::sync::Weak;

use rustc_hash::FxHashMap;

use crate::group::GroupState;

/// Identifies a group by its address. A connection never drops its groups, so no other group can get
/// the address of a remote one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct GroupId(usize);

impl GroupId {
    pub(super) fn of(group: *const GroupState) -> Self {
        Self(group.addr())
    }
}

/// The groups that must not commit before the server has confirmed a publish.
#[derive(Clone, Copy)]
pub(crate) struct Dependents {
    /// `None` means all groups.
    only: Option<GroupId>,
}

impl Dependents {
    /// `group` is the group whose output the publish uses, if it uses one.
    pub(crate) fn of_output(group: Option<&Weak<GroupState>>) -> Self {
        let only = group.map(|group| GroupId::of(group.as_ptr()));
        Self { only }
    }
}

/// The publishes to wait for.
#[derive(Clone, Copy)]
pub(super) enum Publishes {
    All,
    NeededBy(GroupId),
}

impl Publishes {
    pub(super) fn include(self, dependents: Dependents) -> bool {
        match self {
            Self::All => true,
            Self::NeededBy(group) => dependents.only.is_none_or(|only| only == group),
        }
    }
}

/// Counts the accepted publishes that have failed. No count ever decreases.
#[derive(Default)]
pub(super) struct FailureCounts {
    total: u64,
    needed_by_all: u64,
    by_group: FxHashMap<GroupId, u64>,
}

impl FailureCounts {
    pub(super) fn add(&mut self, dependents: Dependents) {
        self.total += 1;

        match dependents.only {
            Some(group) => *self.by_group.entry(group).or_default() += 1,
            None => self.needed_by_all += 1,
        }
    }

    pub(super) fn among(&self, publishes: Publishes) -> u64 {
        match publishes {
            Publishes::All => self.total,
            Publishes::NeededBy(group) => {
                self.needed_by_all + self.by_group.get(&group).unwrap_or(&0)
            }
        }
    }
}

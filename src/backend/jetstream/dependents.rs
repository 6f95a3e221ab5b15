//! The groups whose commits depend on a publish.
//!
//! A publish is an *output* of a remote group if it goes through that group's output handle, or if
//! the group's handler, dead-letter hook or redrive makes it. Any other publish may still be the
//! result of a group's record, for example after a stage on a local topic, so all groups depend on it
//! unless its topic opts out. [`attribution`](crate::driver::attribution) has the special cases.

use rustc_hash::FxHashMap;

use crate::group::GroupState;

/// Identifies a group by its address. A connection never drops its groups, so no address is reused.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct GroupId(usize);

impl GroupId {
    pub(super) fn of(group: *const GroupState) -> Self {
        Self(group.addr())
    }
}

/// The groups that must not commit before the server has confirmed a publish.
pub(crate) struct Dependents {
    /// No group appears twice.
    pub(super) groups: Vec<GroupId>,
    /// Whether every remote group depends on the publish, and not only `groups`.
    pub(super) includes_all: bool,
}

/// The publishes to wait for.
#[derive(Clone, Copy)]
pub(super) enum Publishes {
    All,
    NeededByAnyGroup,
    NeededBy(GroupId),
}

impl Publishes {
    pub(super) fn include(self, dependents: &Dependents) -> bool {
        match self {
            Self::All => true,
            Self::NeededByAnyGroup => dependents.includes_all || !dependents.groups.is_empty(),
            Self::NeededBy(group) => dependents.includes_all || dependents.groups.contains(&group),
        }
    }
}

/// Counts the accepted publishes that have failed. No count ever decreases, and none exceeds that of
/// a larger set of publishes.
#[derive(Default)]
pub(super) struct FailureCounts {
    total: u64,
    needed_by_any: u64,
    needed_by_all: u64,
    by_group: FxHashMap<GroupId, u64>,
}

impl FailureCounts {
    pub(super) fn add(&mut self, dependents: &Dependents) {
        self.total += 1;
        self.needed_by_any += u64::from(Publishes::NeededByAnyGroup.include(dependents));

        if dependents.includes_all {
            self.needed_by_all += 1;
            return;
        }
        for &group in &dependents.groups {
            *self.by_group.entry(group).or_default() += 1;
        }
    }

    pub(super) fn among(&self, publishes: Publishes) -> u64 {
        match publishes {
            Publishes::All => self.total,
            Publishes::NeededByAnyGroup => self.needed_by_any,
            Publishes::NeededBy(group) => {
                self.needed_by_all + self.by_group.get(&group).unwrap_or(&0)
            }
        }
    }
}

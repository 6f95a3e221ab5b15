//! Keeping a stream, which clones each payload, from hiding a stage's results.
//!
//! What a stream's caller writes into a clone never reaches the topic's record. A group therefore cannot
//! have both a stream and a later group that may read such results, unless it allows clones. Whichever of
//! the two comes second is refused. Both checks run under the lock of the topic's groups.

#[cfg(feature = "async")]
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::state::GroupState;
use crate::error::Error;

/// Counts as one stream of a group until it is dropped.
#[cfg(feature = "async")]
pub(crate) struct CloningMember(Arc<GroupState>);

#[cfg(feature = "async")]
impl CloningMember {
    /// Fails if a later group may read what `group` writes.
    pub(crate) fn new(group: &Arc<GroupState>) -> Result<Self, Error> {
        // The lock that the check takes next releases this to any group that is added afterwards.
        group.streams.fetch_add(1, Relaxed);
        let member = Self(group.clone());

        let list = group.list.upgrade();
        let later = list.map_or_else(Vec::new, |list| list.downstream_of(group));

        match later.iter().find(|later| later.may_miss_results_of(group)) {
            Some(later) => Err(hidden_results("into_stream", group, later)),
            None => Ok(member),
        }
    }
}

#[cfg(feature = "async")]
impl Drop for CloningMember {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

impl GroupState {
    /// Refuses a new group that may read the results of a group with a stream, at any depth.
    pub(crate) fn require_no_stream_upstream(&self) -> Result<(), Error> {
        let hides_results =
            |group: &Self| group.streams.load(Relaxed) > 0 && self.may_miss_results_of(group);

        match self.find_upstream(hides_results) {
            Some(upstream) => Err(hidden_results("after", upstream, self)),
            None => Ok(()),
        }
    }

    fn may_miss_results_of(&self, upstream: &Self) -> bool {
        !self.settings.needs_only_order && !upstream.settings.allows_clones
    }
}

fn hidden_results(field: &'static str, earlier: &GroupState, later: &GroupState) -> Error {
    let earlier = &earlier.name;
    let later = &later.name;

    let reason = format!(
        "a stream of group `{earlier}` yields clones, so group `{later}` would not see what is written \
         into them. Use `run` or `recv_async`, which borrow the payloads. If `{earlier}` writes nothing, or \
         its payloads are shared through an `Arc`, call `allow_clones` on its config. If `{later}` needs \
         only the order, call `order_only` on its config"
    );
    Error::invalid(field, reason)
}

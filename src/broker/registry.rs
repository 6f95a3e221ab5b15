//! A broker's topics by name, and its wildcard subscriptions.
//!
//! The registry is replaced as a whole, so that looking up a topic takes no lock.

use std::sync::Arc;

use archery::ArcK;
use rpds::RedBlackTreeMap;

use super::topic::TopicState;
use super::topic::state::Entry;
use super::wildcard::Wildcard;

#[derive(Clone, Default)]
pub(crate) struct Registry {
    pub(crate) by_name: RedBlackTreeMap<Arc<str>, Entry, ArcK>,
    /// The wildcard subscriptions, in the order of their ids.
    pub(crate) wildcards: Vec<Wildcard>,
    /// The id of the last wildcard that was added.
    pub(super) last_wildcard: u64,
    /// Set by the first call to close. No topic or wildcard is added afterwards.
    pub(super) closed: bool,
}

impl Registry {
    /// Returns the topics in name order.
    pub(crate) fn topics(&self) -> Vec<Arc<TopicState>> {
        self.by_name
            .values()
            .map(|entry| entry.state.clone())
            .collect()
    }
}

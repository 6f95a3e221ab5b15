//! Declaring an [output](crate::Group::output), on any kind of topic.

use std::sync::Arc;

use super::graph::OutputEdge;
use crate::backend_kind::BackendKind;
use crate::broker::topic::TopicState;
use crate::error::Error;
use crate::group::GroupState;
use crate::policy::WhenFull;

/// A topic that [`Group::output`](crate::Group::output) accepts.
///
/// Every [`AnyTopic`](crate::AnyTopic) implements it, and its output has its own type. The output
/// of a `dyn AnyTopic<T>` is an `Arc<dyn AnyTopic<T>>`. Other crates cannot implement it.
pub trait OutputTarget<T> {
    /// The handle through which the group publishes.
    type Output;

    #[doc(hidden)]
    fn output_of(&self, source: OutputSource<'_>) -> Result<Self::Output, Error>;
}

/// The group that declares an output.
#[allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "only hidden methods take it"
)]
pub struct OutputSource<'a> {
    pub(crate) topic: &'a TopicState,
    pub(crate) group: &'a Arc<GroupState>,
}

impl OutputSource<'_> {
    /// Adds the edge from the group to a topic to the broker's graph.
    pub(crate) fn add_edge(self, to: &Arc<TopicState>) -> Result<Arc<OutputEdge>, Error> {
        let Self { topic: from, group } = self;

        let is_same_broker = Arc::ptr_eq(&from.context, &to.context);
        Error::require(
            is_same_broker,
            "output",
            "the topic belongs to another broker",
        )?;

        let reason = format!("topic `{}` has a single producer", to.topic.name);
        Error::require(!to.single_producer, "output", &reason)?;

        if group.deleted.is_cancelled() {
            return Err(Error::Closed);
        }

        // A wait spreads to the first topic's publishers only if neither side drops records. The
        // publishers of a remote topic, which has no logs, wait only for the server.
        let log = to.topic.logs.first();
        let target_blocks =
            log.is_some_and(|log| log.config().when_full != WhenFull::OverwriteOldest);
        let group_blocks = match group.settings.window.overflow {
            Some(_) => !group.settings.window.drops_records(),
            // A group that falls behind a stored log reads from the storage, until that is full.
            None => {
                group.topic.backend == BackendKind::Memory || from.backend.blocks_at_disk_limit()
            }
        };

        let edge = OutputEdge {
            from: from.topic.log_id,
            to: to.topic.log_id,
            blocks: target_blocks && group_blocks,
            group: Arc::downgrade(group),
            group_deleted: group.deleted.clone(),
        };
        let cycle = || Error::OutputCycle {
            from: from.topic.name.to_string(),
            to: to.topic.name.to_string(),
        };
        from.context.outputs.add(edge).ok_or_else(cycle)
    }
}

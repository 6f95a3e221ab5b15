//! The state that a broker shares with its topics.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use crate::driver::caller::Consumers;
use crate::executor::Runtime;
use crate::group::GroupState;
use crate::sync::Mutex;
use crate::types::error::Error;
use crate::types::message::IdGenerator;
use crate::wait::CancellationToken;

pub(super) struct Context {
    pub(super) runtime: Arc<Runtime>,
    pub(super) ids: Arc<dyn IdGenerator>,
    /// Cancelled when the broker begins to close.
    pub(super) closing: CancellationToken,
    pub(super) stages: OutputGraph,
    pub(super) consumers: Consumers,
    /// Set if the broker was opened on a directory.
    #[cfg(feature = "durable")]
    pub(super) storage: std::sync::OnceLock<Arc<crate::backend::redb::Storage>>,
    #[cfg(feature = "jetstream")]
    pub(super) connection: std::sync::OnceLock<crate::backend::jetstream::Connection>,
}

impl Context {
    pub(super) fn check_running(&self) -> Result<(), Error> {
        if self.closing.is_cancelled() {
            Err(Error::Closed)
        } else {
            Ok(())
        }
    }
}

/// A group that reads one topic and publishes to another. Topics are identified by their log ids.
pub(super) struct OutputStage {
    pub(super) from: u64,
    pub(super) to: u64,
    /// Whether the second topic makes publishers wait when it is full.
    pub(super) blocks: bool,
    pub(super) group: Weak<GroupState>,
    pub(super) group_deleted: CancellationToken,
}

/// The stages that have a live [output](crate::Group::output), as edges between topics.
#[derive(Default)]
pub(super) struct OutputGraph(Mutex<Vec<Weak<OutputStage>>>);

impl OutputGraph {
    /// Adds a stage, unless it would complete a cycle of blocking stages.
    pub(super) fn add(&self, stage: OutputStage) -> Option<Arc<OutputStage>> {
        let mut edges = self.0.lock();
        edges.retain(|edge| edge.strong_count() > 0);
        let blocking: Vec<_> = live(&edges).filter(|edge| edge.blocks).collect();
        let mut reached = HashSet::new();
        let mut frontier = if stage.blocks {
            vec![stage.to]
        } else {
            Vec::new()
        };
        while let Some(topic) = frontier.pop() {
            if topic == stage.from {
                return None;
            }
            if reached.insert(topic) {
                frontier.extend(
                    blocking
                        .iter()
                        .filter(|e| e.from == topic)
                        .map(|edge| edge.to),
                );
            }
        }
        let stage = Arc::new(stage);
        edges.push(Arc::downgrade(&stage));
        Some(stage)
    }

    /// Returns the topics that a stage feeds from one of the other `topics`.
    pub(super) fn fed_by(&self, topics: &HashSet<u64>) -> HashSet<u64> {
        let edges = self.0.lock();
        let inner = live(&edges).filter(|edge| edge.from != edge.to && topics.contains(&edge.from));
        inner.map(|edge| edge.to).collect()
    }

    /// Returns the topics that stages feed from one of `topics`, directly or not.
    pub(super) fn downstream_of(&self, topics: &HashSet<u64>) -> HashSet<u64> {
        let mut reached = HashSet::new();

        loop {
            let count = reached.len();
            reached.extend(self.fed_by(&(topics | &reached)));
            if reached.len() == count {
                return reached;
            }
        }
    }
}

fn live(edges: &[Weak<OutputStage>]) -> impl Iterator<Item = Arc<OutputStage>> {
    edges
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|edge| !edge.group_deleted.is_cancelled())
}

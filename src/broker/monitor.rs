//! Reads a broker's stats for the metrics reporter, without keeping the broker open.

use std::sync::{Arc, Weak};

use super::context::Context;
use super::handle::Broker;
use super::registry::Registry;
use super::topic::TopicState;
use super::topic::state::storage_stats;
use crate::group::GroupState;
use crate::stats::{GroupStats, PartitionStats, StorageStats};
use crate::sync::ArcCell;
use crate::time::Timestamp;

/// Distinguishes a topic or a group from a later one with the same name.
pub(crate) type Identity = Weak<dyn Send + Sync>;

pub(crate) struct TopicSnapshot {
    pub(crate) identity: Identity,
    pub(crate) name: Arc<str>,
    pub(crate) delayed: u64,
    pub(crate) partitions: Vec<PartitionStats>,
    pub(crate) groups: Vec<GroupSnapshot>,
    /// The time after the stats were read, on the clock of the topic's timestamps.
    pub(crate) time: Timestamp,
}

pub(crate) struct GroupSnapshot {
    pub(crate) identity: Identity,
    pub(crate) has_generated_name: bool,
    pub(crate) stats: GroupStats,
    pub(crate) timestamps: Vec<Timestamps>,
}

/// The timestamps of a partition's records at the committed offset and at the window's start. If
/// such a record no longer exists, the next one that does stands for it.
#[derive(Clone, Copy)]
pub(crate) struct Timestamps {
    pub(crate) committed: Option<Timestamp>,
    pub(crate) window_start: Option<Timestamp>,
}

pub(crate) struct Monitor {
    registry: Weak<ArcCell<Registry>>,
    context: Weak<Context>,
}

impl Monitor {
    pub(crate) fn new(broker: &Broker) -> Self {
        Self {
            registry: Arc::downgrade(&broker.0.topics),
            context: Arc::downgrade(&broker.0.context),
        }
    }

    /// Reads the topics one after another. A broker that has been dropped has none.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicSnapshot> {
        self.states().into_iter().map(read_topic)
    }

    pub(crate) fn storage(&self) -> Option<StorageStats> {
        storage_stats(&*self.context.upgrade()?, &self.states())
    }

    fn states(&self) -> Vec<Arc<TopicState>> {
        match self.registry.upgrade() {
            Some(registry) => registry.read(Registry::topics),
            None => Vec::new(),
        }
    }
}

fn read_topic(state: Arc<TopicState>) -> TopicSnapshot {
    let partitions = state.partition_stats();
    let groups = state.groups().iter().map(read_group).collect();

    // The ages of records are measured on the clock of their timestamps.
    let time = match state.topic.logs.first() {
        Some(log) => log.read_clock().timestamp,
        None => state.context.runtime.clock.now(),
    };

    TopicSnapshot {
        identity: Arc::<TopicState>::downgrade(&state),
        name: state.topic.name.clone(),
        delayed: state.delayed(),
        partitions,
        groups,
        time,
    }
}

fn read_group(group: &Arc<GroupState>) -> GroupSnapshot {
    let stats = group.stats();

    let mut timestamps = Vec::new();
    for (view, partition) in group.views().zip(&stats.partitions) {
        let committed = view.timestamp(partition.committed);

        // Each call can read from the disk.
        let window_start = if partition.window_start == partition.committed {
            committed
        } else {
            view.timestamp(partition.window_start)
        };
        timestamps.push(Timestamps {
            committed,
            window_start,
        });
    }

    GroupSnapshot {
        identity: Arc::<GroupState>::downgrade(group),
        has_generated_name: group.settings.has_generated_name,
        timestamps,
        stats,
    }
}

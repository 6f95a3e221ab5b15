//! What the server knows about remote topics, and about the partitions of other processes.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::health::{Assessment, describe_duration, describe_waiting, storage_problem};
use super::stalls::{Pending, Unchanged, Wait};
use super::views::{Health, StallCause, StorageProblem};
use crate::backend::inspection::{PartitionOnServer, ServerStatus};
use crate::broker::topic::TopicState;
use crate::error::Error;
use crate::executor::mode::{Mode, complete};
use crate::policy::DeliveryOrder;
use crate::stats::GroupStats;
use crate::time::Timestamp;

/// The answers for one call of the admin API, by the name of the topic.
#[derive(Default)]
pub(super) struct ServerAnswers(HashMap<Arc<str>, ServerStatus>);

/// A partition of a remote group that this process does not own.
pub(super) enum Elsewhere<'a> {
    Known {
        state: &'a PartitionOnServer,
        end: u64,
    },
    /// The server has not answered.
    Unknown,
}

impl ServerAnswers {
    /// Asks about the remote ones among `topics`, each with some of its groups.
    pub(super) fn query<'a>(topics: impl Iterator<Item = (&'a TopicState, Vec<Arc<str>>)>) -> Self {
        // All queries begin before the first wait, so an outage costs one timeout in all.
        let mut queries = Vec::new();
        for (topic, groups) in topics {
            if let Some(server) = topic.backend.inspect().and_then(|stored| stored.server()) {
                let query = server.status(&groups, topic.context.waits(Mode::Block));
                queries.push((topic.topic.name.clone(), query));
            }
        }

        let answers = queries.into_iter();
        Self(
            answers
                .map(|(name, query)| (name, complete(query)))
                .collect(),
        )
    }

    /// Fails if a query has failed.
    pub(super) fn check(self) -> Result<Self, Error> {
        let mut answers = HashMap::new();

        for (name, ServerStatus { partitions, groups }) in self.0 {
            let groups = Ok(groups?);
            answers.insert(name, ServerStatus { partitions, groups });
        }
        Ok(Self(answers))
    }

    /// Returns a problem for each way in which queries have failed.
    pub(super) fn problems(&self) -> Vec<StorageProblem> {
        let mut by_message = BTreeMap::new();
        for (name, status) in &self.0 {
            let StorageProblem { kind, message, .. } = match &status.groups {
                Ok(_) => continue,
                Err(Error::Storage(error)) => storage_problem(error),
                Err(error) => StorageProblem {
                    kind: None,
                    message: format!("The query has failed: {error}."),
                    remedy: None,
                },
            };

            let (_, topics) = by_message.entry(message).or_insert((kind, Vec::new()));
            topics.push(&**name);
        }

        let mut problems = Vec::new();
        for (cause, (kind, mut topics)) in by_message {
            topics.sort_unstable();

            let topics = topics.join("`, `");
            let message = format!(
                "The figures of `{topics}` are only those that this process knows. {cause}"
            );
            problems.push(StorageProblem {
                kind,
                message,
                remedy: None,
            });
        }
        problems
    }

    /// Returns the offsets of each partition, if the topic is remote.
    pub(super) fn retained(&self, topic: &str) -> Option<Vec<Range<u64>>> {
        Some(self.0.get(topic)?.partitions.clone())
    }

    /// Adds what other processes have done to the stats of a group, if it is remote.
    pub(super) fn complete_stats(&self, stats: &mut GroupStats, order: DeliveryOrder) {
        let Some(status) = self.0.get(&*stats.topic) else {
            return;
        };
        let Some(group) = status.groups.iter().find_map(|all| all.get(&*stats.name)) else {
            return;
        };

        let answers = group.partitions.iter().zip(&status.partitions);
        for (local, (stored, offsets)) in stats.partitions.iter_mut().zip(answers) {
            if let Some(stored) = stored {
                local.committed = stored.committed;
                local.end = offsets.end.max(stored.committed);
                local.unacked = stored.unsettled;

                // In partition order, a failed record is not in the retry queue.
                if order != DeliveryOrder::Partition {
                    local.waiting = stored.waiting.len() as u64;
                }
            } else if offsets.end > local.end {
                // This process does not know about the latest records yet.
                local.unacked += offsets.end - local.end;
                local.end = offsets.end;
            }
            local.lag = local.end - local.committed;
        }

        stats.lag = stats.partitions.iter().map(|local| local.lag).sum();
        stats.unacked = stats.partitions.iter().map(|local| local.unacked).sum();

        // The local queue has only those that the server has not confirmed.
        stats.dead_letters += group.dead_letters;
    }

    /// Returns what is known about a partition, if another process owns it or none does.
    pub(super) fn elsewhere(
        &self,
        stats: &GroupStats,
        partition: u32,
        is_owned: bool,
    ) -> Option<Elsewhere<'_>> {
        let status = self.0.get(&*stats.topic)?;
        let Ok(groups) = &status.groups else {
            return (!is_owned).then_some(Elsewhere::Unknown);
        };

        let state = groups.get(&*stats.name)?.partitions[partition as usize].as_ref()?;
        let end = status.partitions[partition as usize].end;
        Some(Elsewhere::Known { state, end })
    }
}

impl Elsewhere<'_> {
    /// Returns the record that the owner must settle or retry next. Returns `None` if there is no
    /// owner or no such record.
    pub(super) fn pending(&self, order: DeliveryOrder, now: Timestamp) -> Option<Pending> {
        let Self::Known { state, end } = self else {
            return None;
        };
        state.owner.as_ref()?;

        // In partition order, no record is expected to move until a postponed one is due.
        let is_held = order == DeliveryOrder::Partition && state.postponed > 0;

        // The window's start passes the failed records, which are pending once they are due.
        let next = if state.window_start < *end && !is_held {
            state.window_start
        } else if state.waiting.is_empty() && state.unsettled > 0 {
            state.committed
        } else {
            let (offset, _) = state.waiting.iter().find(|&&(_, due)| due <= now)?;
            *offset
        };

        Some(Pending {
            in_flight: None,
            next: Some(next),
            wait: Wait::Other,
            lost: 0,
            replayed: 0,
        })
    }

    pub(super) fn assess(
        &self,
        partition: u32,
        unchanged: Unchanged,
        stall_threshold: Duration,
    ) -> Assessment {
        let Self::Known { state, .. } = self else {
            let reason = format!("The server has not said who owns partition {partition}.");
            return Assessment::stalled(StallCause::Other, reason);
        };

        let Some(owner) = &state.owner else {
            if state.unsettled == 0 {
                return Assessment::new(Health::Idle, "Every record is settled.");
            }
            let reason = format!("No process owns partition {partition}.");
            return Assessment::stalled(StallCause::NoMember, reason);
        };
        let owns = format!("Process `{owner}` owns partition {partition}");

        if state.unsettled == 0 {
            return Assessment::new(Health::Idle, format!("Every record is settled. {owns}."));
        }

        // A process that has died stays the owner until another one takes over.
        if unchanged.next > Duration::ZERO && unchanged.next >= stall_threshold {
            let time = describe_duration(unchanged.next);
            let reason = format!("{owns}, and has committed no progress for at least {time}.");
            return Assessment::stalled(StallCause::Other, reason);
        }

        if state.waiting.len() > state.postponed {
            let waiting = describe_waiting(state.waiting.len() as u64, 0);
            return Assessment::new(Health::Retrying, format!("{owns}, in which {waiting}."));
        }
        if state.postponed > 0 {
            let reason = format!("{owns}, and has postponed some records.");
            return Assessment::new(Health::Postponed, reason);
        }
        Assessment::new(Health::Working, format!("{owns}."))
    }
}

//! Finding the group to name when a publish finds a log full.

use std::sync::Arc;

use super::new_record::{Limit, QueueId};
use super::state::Log;
use crate::ring::{GatingRole, GatingSequence, UNLIMITED};
use crate::types::stats::PartitionStatus;

/// The group that keeps publishers waiting.
pub(crate) struct GatingGroup {
    /// `None` if publishers wait for the high watermark.
    pub(crate) name: Option<Arc<str>>,
    /// The capacity that the group has used up.
    pub(crate) capacity: u64,
    pub(crate) status: PartitionStatus,
}

/// How a gating sequence relates to the record that was refused, from most to least to blame.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Blame {
    /// It is at a limit that no publisher can raise.
    Full,
    /// It is the full queue of a group that filters, and has refused this record.
    RefusingQueue,
    /// It is another such queue, which may have room once its new records are filtered.
    OtherFullQueue,
    HasRoom,
}

/// Orders gating sequences by its fields, so that the one to name is the lowest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Publishers can advance such a sequence themselves, so it ranks after all others.
    is_copies: bool,
    blame: Blame,
    claim_limit: u64,
    /// A stage that has caught up with its upstream group is waiting for that group.
    depth: usize,
    /// This makes the result independent of the order in which the groups were created.
    name: Option<Arc<str>>,
    capacity: u64,
}

impl Log {
    /// Returns the group that a record waits for, after it has reached `limit`.
    pub(crate) fn gating_group(&self, limit: Limit) -> Option<GatingGroup> {
        let end = self.ring.end();

        let mut lowest: Option<(Rank, PartitionStatus)> = None;
        self.gating.for_each(|sequence| {
            let can_refuse = match limit {
                Limit::Bytes => sequence.retains_bytes(),
                Limit::Capacity | Limit::Queue(_) => sequence.capacity != UNLIMITED,
            };
            if !can_refuse {
                return;
            }

            let rank = self.rank(sequence, limit, end);
            if lowest.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
                lowest = Some((rank, sequence.status()));
            }
        });

        let (rank, status) = lowest?;
        Some(GatingGroup {
            name: rank.name,
            capacity: rank.capacity,
            status,
        })
    }

    fn rank(&self, sequence: &GatingSequence, limit: Limit, end: u64) -> Rank {
        let claim_limit = self.limit_of(sequence);
        let blame = match QueueId::of_sequence(sequence) {
            _ if claim_limit > end => Blame::HasRoom,
            None => Blame::Full,
            Some(queue) if limit == Limit::Queue(queue) => Blame::RefusingQueue,
            Some(_) => Blame::OtherFullQueue,
        };

        let depth = match sequence.role {
            GatingRole::Committed { depth, .. } => depth,
            _ => 0,
        };

        Rank {
            is_copies: matches!(sequence.role, GatingRole::Copies(_)),
            blame,
            claim_limit,
            depth,
            name: sequence.group.clone(),
            capacity: sequence.capacity,
        }
    }
}

//! Choosing the owner of each partition.
//!
//! The result depends only on the members and their order, and not on the previous owners. A worker
//! that is no longer stalled therefore gets the same partitions back.

use std::sync::Arc;

use super::worker::{MemberEntry, Worker};
use crate::policy::Assignor;

/// Returns the worker that each partition should be assigned to.
pub(super) fn plan_owners(
    members: &[MemberEntry],
    partition_count: usize,
    assignor: Assignor,
) -> Vec<Option<&Arc<Worker>>> {
    let mut owners = vec![None; partition_count];

    // Members with fixed partitions take those first. The others are dynamic.
    let mut dynamic = Vec::new();
    for entry in members {
        if entry.member.is_stopping() || entry.has_finished() {
            continue;
        }

        let Some(fixed) = entry.member.fixed_partitions() else {
            dynamic.push(entry);
            continue;
        };
        for &partition in fixed {
            owners[partition as usize] = entry.worker_for(partition);
        }
    }

    // The assignor divides the remaining partitions among the dynamic members.
    let remaining = owners.iter().filter(|owner| owner.is_none()).count();
    let mut assigned = 0;

    for (partition, owner) in (0..).zip(&mut owners) {
        let mut preferred = 0;
        if owner.is_none() && !dynamic.is_empty() {
            preferred = assignor.member_for(assigned, remaining, dynamic.len());
            *owner = dynamic[preferred].worker_for(partition);
            assigned += 1;
        }

        // A stalled worker keeps a partition only if no other member can take it.
        if owner.is_some_and(|owner| owner.is_stalled()) {
            *owner = find_substitute(&dynamic, preferred, partition).or(*owner);
        }
    }

    owners
}

/// Returns a worker for `partition` that is not stalled. The search starts at the member with the
/// index `first`, and wraps around.
fn find_substitute<'a>(
    members: &[&'a MemberEntry],
    first: usize,
    partition: u32,
) -> Option<&'a Arc<Worker>> {
    let (before, after) = members.split_at(first);

    after
        .iter()
        .chain(before)
        .filter_map(|entry| entry.worker_for(partition))
        .find(|worker| !worker.is_stalled())
}

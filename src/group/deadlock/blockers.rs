//! Working out which blocked calls wait for which others.
//!
//! A call's *blockers* are the calls that keep it from proceeding for as long as they all stay
//! blocked. They are identified by their index in the list of calls.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::call::{Awaited, BlockedCall, Needed};
use super::hold::Hold;
use crate::delivery::window::Window;
use crate::group::GroupState;
use crate::group::blocked_calls::address;
use crate::group::membership::Worker;
use crate::types::stats::PartitionStatus;

/// Returns the blockers of each call.
pub(super) fn blockers_of_each(calls: &[Arc<BlockedCall>]) -> Vec<Vec<usize>> {
    // Many async handlers can wait for the same thing, and then have the same blockers.
    let mut known = HashMap::new();
    let mut all = Vec::with_capacity(calls.len());

    for call in calls {
        let key = (address(&call.topic), call.partition, call.awaited);
        let blockers = known.entry(key).or_insert_with(|| blockers_of(call, calls));

        all.push(blockers.clone());
    }

    all
}

/// A hold, with the index of the call that has it.
#[derive(Clone, Copy)]
struct CallHold<'a> {
    call: usize,
    hold: &'a Hold,
}

/// Returns those of `calls` without which `call` cannot proceed.
fn blockers_of(call: &BlockedCall, calls: &[Arc<BlockedCall>]) -> Vec<usize> {
    if call.ends_with_expiry() {
        return Vec::new();
    }

    let mut holds = Vec::new();
    for (index, other) in calls.iter().enumerate() {
        if !other.is_cancelled() {
            holds.extend(
                other
                    .holds
                    .iter()
                    .map(|hold| CallHold { call: index, hold }),
            );
        }
    }

    if let Awaited::Exit { member } = call.awaited {
        let is_of_member = |worker: &Arc<Worker>| address(&worker.member) == member;
        return calls_with(&holds, |hold| hold.worker().is_some_and(is_of_member));
    }

    // Each group of the awaited topic can keep the call waiting on its own.
    let mut by_group = BTreeMap::<_, Vec<_>>::new();
    for held in holds {
        let group = &held.hold.group;

        if Arc::ptr_eq(&group.topic, &call.topic) && !group.deleted.is_cancelled() {
            by_group.entry(address(group)).or_default().push(held);
        }
    }

    let mut blockers = Vec::new();
    for holds in by_group.values() {
        let held_up = HeldPartition::new(&holds[0].hold.group, call.partition, holds);
        blockers.extend(held_up.blockers_of(call));
    }

    blockers
}

/// Returns the call of each hold that matches `predicate`.
fn calls_with(holds: &[CallHold<'_>], predicate: impl Fn(&Hold) -> bool) -> Vec<usize> {
    holds
        .iter()
        .filter(|held| predicate(held.hold))
        .map(|held| held.call)
        .collect()
}

/// One partition of a group that blocked calls hold up.
struct HeldPartition<'a> {
    group: &'a Arc<GroupState>,
    partition: u32,
    /// What the blocked calls hold of the group.
    holds: &'a [CallHold<'a>],
    /// The workers that could acquire from the partition if they were not blocked.
    readers: Vec<Arc<Worker>>,
}

impl<'a> HeldPartition<'a> {
    fn new(group: &'a Arc<GroupState>, partition: u32, holds: &'a [CallHold<'a>]) -> Self {
        // The end of a lease moves the partition to any member that can take it.
        let readers = match group.settings.window.lease {
            Some(_) => group.membership.candidates(partition),
            None => group.membership.readers(partition),
        };

        Self {
            group,
            partition,
            holds,
            readers,
        }
    }

    /// Returns the calls that keep the group from letting `call` proceed.
    fn blockers_of(&self, call: &BlockedCall) -> Vec<usize> {
        // Both of these take locks, so they must run before the window is locked.
        let stages = self.group.stages();
        let has_free_reader = self.has_free_reader();

        self.group.cursor(self.partition).inspect(|progress| {
            let window = &progress.window;
            let needed = call.needs_from(self.group, progress, &stages);

            // First, a single call can hold the very record that the group is waiting for.
            let direct = self.direct_blockers(needed, window);
            if !direct.is_empty() {
                return direct;
            }

            // Second, the calls together can have reached `max_in_flight`.
            if needed.acquire {
                let filling = self.calls_filling_window(window);
                if !filling.is_empty() {
                    return filling;
                }
            }

            // Third, the calls together can occupy every member that could make progress.
            if !has_free_reader && self.needs_reader(needed, window) {
                return self.holds.iter().map(|held| held.call).collect();
            }

            Vec::new()
        })
    }

    /// Returns each call that alone keeps the window from doing what is `needed`.
    fn direct_blockers(&self, needed: Needed, window: &Window) -> Vec<usize> {
        calls_with(self.holds, |hold| {
            let prevents_commit = |oldest| hold.prevents_commit(self.partition, oldest, window);

            needed.commit.is_some_and(prevents_commit)
                || (needed.acquire && hold.prevents_acquire(self.partition, window))
        })
    }

    /// Returns the calls that keep records in flight, if those records fill the window.
    fn calls_filling_window(&self, window: &Window) -> Vec<usize> {
        let call_keeping = |id, member| {
            self.holds
                .iter()
                .find(|held| {
                    held.hold
                        .keeps_in_flight(self.partition, id, member, window)
                })
                .map(|held| held.call)
        };

        if !window.is_filled_by(|id, member| call_keeping(id, member).is_some()) {
            return Vec::new();
        }

        window
            .deliveries()
            .filter_map(|(id, member, _)| call_keeping(id, member))
            .collect()
    }

    /// Returns `true` if only one of the readers can do what is `needed`.
    fn needs_reader(&self, needed: Needed, window: &Window) -> bool {
        if needed.acquire {
            return true;
        }
        let Some(oldest) = needed.commit else {
            return false;
        };

        // The thread that builds a dead letter commits its record, and need not be a reader.
        if window.is_building_dead_letter(oldest) {
            return false;
        }

        // Other threads may still settle the receipts of a consumer that cannot receive.
        if self
            .readers
            .iter()
            .any(|reader| self.cannot_receive(reader))
        {
            return window.status_at(oldest) != PartitionStatus::InFlight;
        }

        // A member that no longer reads the partition may still acknowledge what it has.
        let is_reader = |member| self.readers.iter().any(|reader| reader.member.id == member);
        window.holders().all(is_reader)
    }

    /// Returns `true` if a blocked call keeps the consumer `worker` from receiving.
    fn cannot_receive(&self, worker: &Worker) -> bool {
        self.holds
            .iter()
            .any(|held| held.hold.prevents_receive(worker))
    }

    /// Returns `false` if the partition has readers and the blocked calls occupy all of them.
    fn has_free_reader(&self) -> bool {
        // Without a reader, the partition waits for a new member and not for a blocked call.
        self.readers.is_empty() || self.readers.iter().any(|reader| !self.is_occupied(reader))
    }

    /// Returns `true` if the blocked calls leave `worker` unable to acquire a record. This locks
    /// windows.
    fn is_occupied(&self, worker: &Arc<Worker>) -> bool {
        // The records of the worker's blocked handlers. One handler can wait for several publishes
        // at once, so counting the holds would not do.
        let mut records = Vec::new();

        for &CallHold { hold, .. } in self.holds {
            if hold.prevents_receive(worker) {
                return true;
            }
            if !hold.worker().is_some_and(|held| Arc::ptr_eq(held, worker)) {
                continue;
            }

            // Any hold other than that of an async handler blocks the worker's thread.
            let Some(call) = hold.handler_call() else {
                return true;
            };

            // The end of a lease drops the handler, which lets the worker start another.
            let cursor = self.group.cursor(call.record.position.partition);
            let will_expire = self.group.settings.window.lease.is_some()
                && cursor.inspect(|progress| progress.window.is_lease_running(call.record.id));

            if !will_expire && !records.contains(&call.record) {
                records.push(call.record);
            }
            if records.len() >= call.concurrency {
                return true;
            }
        }

        false
    }
}

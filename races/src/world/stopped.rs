//! Checking that a consumer ends once nothing more can reach it.
//!
//! The check of the wake-ups shows only that a consumer sleeps when the library wants it to. This one
//! decides from the stats whether it may sleep at all.

use ringlog::stats::GroupStats;

use super::World;
use crate::history::{self, Seen};
use crate::scenario::{GroupOp, MemberId, Op};

impl World {
    /// Requires an end of each consumer that must have one. No other thread may be running.
    pub(super) fn require_stopped_consumers_end(&self) {
        for id in self.member_ids() {
            let is_consumer = self.settings.driver(id).is_consumer();
            if !is_consumer || !self.has_member(id) || !self.must_end(id) {
                continue;
            }

            // It may first get a redriven record, or settle what it holds.
            self.consume(id);
            require!(
                self.has_member_ended(id) || !self.must_end(id),
                "a consumer waits although nothing can reach it",
                id
            );
        }
    }

    fn must_end(&self, id: MemberId) -> bool {
        let is_stopped = history::read(|history| {
            history.has_call(|call| match call.result {
                Seen::Closed(_) => true,
                Seen::Done => call.op == Op::Group(id.group, GroupOp::Delete),
                _ => false,
            })
        });

        is_stopped || self.is_at_halt(id) || self.has_only_own_receipts(id)
    }

    /// Returns `true` if a member has a partition, and its group has reached a halt in all of them.
    fn is_at_halt(&self, id: MemberId) -> bool {
        let groups = 0..self.groups.len();
        let halting = groups.filter(|&group| {
            let is_ahead = group == id.group || self.settings.runs_after(id.group, group);
            is_ahead && self.settings.groups[group].halts
        });

        // A group is paused for its repair, and its consumers wait for that.
        let halting = halting.map(|group| self.stats_of(group));
        let halts = halting.filter(|it| !it.paused).flat_map(|it| it.halts);
        let halts = Vec::from_iter(halts.map(|halt| halt.position));
        if halts.is_empty() {
            return false;
        }

        let stats = self.stats_of(id.group);
        let is_reached = (0..).zip(&stats.partitions).all(|(partition, own)| {
            let mut halts = halts.iter();
            halts.any(|at| at.partition == partition && at.offset == own.committed)
        });
        is_reached && self.has_partition(id, &stats) && !self.has_moved()
    }

    /// Returns `true` if the topic has ended, and a member of a group that halts has all records that
    /// remain in flight.
    fn has_only_own_receipts(&self, id: MemberId) -> bool {
        let is_finished = history::read(|it| it.has_call(|call| call.op == Op::Finish));
        if !is_finished || !self.settings.groups[id.group].halts {
            return false;
        }

        let stats = self.stats_of(id.group);
        let is_alone = stats.members.len() == 1 && self.has_partition(id, &stats);
        is_alone && stats.queued == 0 && !self.has_moved()
    }

    /// Returns `true` after a seek or a redrive. Offsets then no longer show what can reach a group.
    fn has_moved(&self) -> bool {
        history::read(|history| {
            history.has_call(|call| matches!(call.result, Seen::Moved(_) | Seen::Redriven(_)))
        })
    }

    fn has_partition(&self, id: MemberId, stats: &GroupStats) -> bool {
        let name = self.number_of_member(id).map(|number| number.to_string());
        let mut members = stats.members.iter();

        members.any(|it| Some(&it.name) == name.as_ref() && !it.partitions.is_empty())
    }

    fn stats_of(&self, group: usize) -> GroupStats {
        self.group(group).expect("the group exists").stats()
    }
}

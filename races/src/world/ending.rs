//! The end of every execution, which brings out what the race has left behind.
//!
//! The world acknowledges all that is in flight, repairs what keeps a group from advancing, and lets
//! the members receive the rest. It then publishes one more record, which reports the last gap.

use std::sync::atomic::Ordering::Relaxed;

use ringlog::stats::GroupStats;

use super::config::GROUP_NAMES;
use super::{TOPIC, World};
use crate::history::{self, End, History, Seen, Span};
use crate::payload::live_originals;
use crate::scenario::{
    Driver, GroupOp, Job, MEMBERS, MemberId, MemberOp, Op, Outcome, Settings, Settlement, TableOp,
    TopicKind, Wait,
};

/// The rounds without progress after which the clock moves, and after which the world gives up.
const ROUNDS_BEFORE_ADVANCE: u32 = 2;
const MAX_IDLE_ROUNDS: u32 = 5;
/// A close has several waits, each of which can need two advances to time out.
const MAX_ADVANCES_OF_CLOSE: u32 = 8;

/// The state of the broker at the end of an execution.
pub(crate) struct Ending {
    /// The stats of each group, unless it was never created.
    pub(crate) groups: Vec<Option<GroupStats>>,
    /// The number of records that have entered the partitions.
    pub(crate) appended: u64,
    /// The number of records that are still delayed.
    pub(crate) delayed: u64,
    /// Present if a close has reported that it has stored a durable topic.
    pub(crate) stored: Option<Stored>,
}

pub(crate) struct Stored {
    pub(crate) end: u64,
    /// The offset of each group that existed before the race.
    pub(crate) offsets: Vec<Option<u64>>,
}

impl World {
    pub(crate) fn end(&self) -> Ending {
        self.environment.is_ending.store(true, Relaxed);

        for wait in Wait::ALL {
            if wait != Wait::Close && self.is_waiting(wait) {
                self.run(Op::Cancel(wait));
            }
        }
        self.require_stopped_consumers_end();

        for (index, _) in self.open_receipts() {
            self.run(Op::Receipt(index, Settlement::Rest(Outcome::Ack)));
        }

        let is_drained = self.catch_up();
        self.complete_close();

        let is_closed = history::read(|it| it.has_call(|call| call.op.is_close()));
        let is_finished = history::read(|it| it.has_call(|call| call.op == Op::Finish));
        if is_drained && !is_closed {
            if !history::read(may_have_skipped_claim) {
                self.require_finished_payloads_dropped();
            }

            if is_finished {
                self.require_members_end();
            } else {
                self.publish_last_record();
                self.require_finished_payloads_dropped();
            }
        }

        if self.has_table() {
            while self.run(Op::Table(TableOp::NextChange)) {}
            self.run(Op::Table(TableOp::Get));
        }
        self.read_ending()
    }

    /// Checks that a drained topic has dropped the payloads of the records that it has removed.
    fn require_finished_payloads_dropped(&self) {
        let Settings {
            kind, is_recent, ..
        } = self.settings;
        if is_recent || matches!(kind, TopicKind::Durable | TopicKind::Prepared) {
            return;
        }

        // Until its first member joins, a topic keeps its records.
        let stats = self.topic.stats();
        if stats.partitions.iter().all(|log| log.start == log.end) {
            let alive = live_originals();
            require!(alive == 0, "a finished payload is alive", alive);
        }
    }

    /// Checks that the members end, now that their groups have drained a topic that has ended.
    fn require_members_end(&self) {
        // A redriven record can still wait for its retry, because it does not count as unacknowledged.
        if history::read(|it| it.has_call(|call| matches!(call.result, Seen::Redriven(_)))) {
            self.repair_all();
            self.run(Op::Advance);
        }
        self.consume_all();

        for id in self.member_ids().filter(|&id| self.has_member(id)) {
            require!(self.has_member_ended(id), "a member outlives its topic", id);
        }
    }

    fn publish_last_record(&self) {
        let is_accepted = self.run(Op::Publish(1));

        // A topic that keeps its unacknowledged records also keeps those that no group has read.
        let has_group = !self.topic.stats().groups.is_empty();
        require!(is_accepted || !has_group, "a drained topic is full");

        self.catch_up();
    }

    /// Lets the groups settle every record. Returns `false` if they cannot.
    fn catch_up(&self) -> bool {
        let mut idle_rounds = 0;

        while idle_rounds < MAX_IDLE_ROUNDS {
            let has_progressed = self.consume_all();
            idle_rounds = if has_progressed { 0 } else { idle_rounds + 1 };

            let stats = self.topic.stats();
            if stats.delayed == 0 && stats.groups.iter().all(|group| group.unacked == 0) {
                return true;
            }

            self.repair_all();
            if idle_rounds >= ROUNDS_BEFORE_ADVANCE {
                self.run(Op::Advance);
            }
        }
        false
    }

    fn repair_all(&self) {
        for stats in &self.topic.stats().groups {
            if let Some(group) = GROUP_NAMES.iter().position(|&name| name == stats.name) {
                self.repair(group, stats);
            }
        }
    }

    /// Lets each member acknowledge all that it can get. Returns `false` if none got anything.
    fn consume_all(&self) -> bool {
        let received = || history::read(|it| it.deliveries.len() + it.table_updates.len());
        let before = received();

        for job in Job::ALL {
            if self.is_job_due(job) {
                self.run(Op::Background(job));
            }
        }
        for id in self.member_ids().filter(|&id| self.has_member(id)) {
            self.consume(id);
        }
        while self.has_table() && self.run(Op::Table(TableOp::Update)) {}

        received() > before
    }

    /// Lets one member acknowledge all that it can get.
    pub(super) fn consume(&self, id: MemberId) {
        while self.run(Op::ack(id)) && !self.has_member_ended(id) {}
    }

    /// Resumes a group, ends its halt, and gives it a member that can receive.
    fn repair(&self, group: usize, stats: &GroupStats) {
        if stats.paused {
            self.run(Op::Group(group, GroupOp::Resume));
        }
        if !stats.halts.is_empty() {
            self.run(Op::Group(group, GroupOp::RetryNow));
        }

        let ids = (0..MEMBERS).map(|index| MemberId { group, index });
        for id in ids.clone().filter(|&id| self.has_member_ended(id)) {
            // A pull consumer can receive again after the repair.
            let is_halted = matches!(self.end_of_member(id), Some(End::Halted { .. }));
            if !(is_halted && self.settings.driver(id) == Driver::Pull) {
                self.run(Op::Member(id, MemberOp::Leave));
            }
        }
        if !ids.clone().any(|id| self.has_member(id)) {
            self.run(Op::Member(MemberId { group, index: 0 }, MemberOp::Join));
        }
    }

    fn complete_close(&self) {
        for _ in 0..MAX_ADVANCES_OF_CLOSE {
            if !self.is_waiting(Wait::Close) {
                return;
            }

            self.run_woken();
            if self.is_waiting(Wait::Close) {
                self.run(Op::Advance);
            }
        }
        require!(false, "a close outlasts its timeout");
    }

    fn read_ending(&self) -> Ending {
        let topic = self.topic.stats();
        let groups = (0..self.groups.len()).map(|index| Some(self.group(index)?.stats()));

        Ending {
            groups: groups.collect(),
            appended: topic.partitions.iter().map(|log| log.end).sum(),
            delayed: topic.delayed,
            stored: self.read_stored(),
        }
    }

    fn read_stored(&self) -> Option<Stored> {
        let store = self.environment.store.as_ref()?;
        let is_stored = history::read(|history| {
            history.has_call(|call| matches!(&call.result, Seen::Closed(it) if it.has_stored_all))
        });
        if !is_stored {
            return None;
        }

        let groups = self.settings.groups.iter().zip(GROUP_NAMES);
        let offsets = groups.map(|(it, name)| (!it.is_late).then(|| store.offset(TOPIC, name)));
        Some(Stored {
            end: store.end(TOPIC),
            offsets: offsets.collect(),
        })
    }
}

/// Returns `true` if a record may have been removed between its claim and its publication. No thread waits
/// for such a record, so its payload and the later ones can stay until the next batch.
fn may_have_skipped_claim(history: &History) -> bool {
    let is_delivered = |id| history.deliveries.iter().any(|delivery| delivery.id == id);

    history.publishes.iter().enumerate().any(|(id, publish)| {
        // A delayed record is claimed later, by a background job.
        let claimed_by = match publish.due {
            Some(_) => publish.appended_by,
            None => publish.span.end,
        };
        let is_in_race = |race: Span| race.overlaps(publish.span.start, claimed_by);

        history.race.is_some_and(is_in_race) && !is_delivered(id)
    })
}

//! The random choices of a round.

use std::time::Duration;

use fastrand::Rng;
use ringlog::Overflow::{self, Block, DropNewest, DropOldest};
use ringlog::config::RetentionPolicy;
use ringlog::{DeliveryOrder, GroupConfig, RetryPolicy, TopicConfig};

use crate::support::ORDERS;

/// The payload of a record. Ids count from zero, and also say when something happens: "at 5" is
/// when the feed is about to publish record 5, or when it stops if there is no such record.
pub(super) type Id = u64;

pub(super) fn key_of(id: Id) -> u64 {
    id % 5
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) is_durable: bool,
    pub(super) partitions: u32,
    capacity: usize,
    retention: RetentionPolicy,
    overwrites: bool,

    pub(super) records: u64,
    pub(super) feed: Feed,
    pub(super) groups: Vec<GroupPlan>,
    pub(super) steps: Vec<Step>,

    pub(super) finish_at: Option<Id>,
    pub(super) close_time: CloseTime,
    pub(super) close_call: CloseCall,
    /// A call on another thread, which races with the first.
    pub(super) second_close_call: Option<CloseCall>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Feed {
    TwoPublishers,
    /// A `Producer` that is dropped after its last record.
    Producer,
    /// A `Producer` that a panic drops after its last record.
    PanickingProducer,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CloseTime {
    At(Id),
    AfterTopicEnds,
    /// The members must end without the help of a close.
    AfterMembersEnd,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CloseCall {
    Blocking,
    Async,
    ZeroTimeout,
}

impl CloseCall {
    fn random(rng: &mut Rng) -> Self {
        match rng.u32(..4) {
            0 => Self::ZeroTimeout,
            1 => Self::Async,
            _ => Self::Blocking,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct GroupPlan {
    pub(super) order: DeliveryOrder,
    overflow: Option<Overflow>,
    /// The indexes of the earlier groups that this one runs after.
    pub(super) upstream: Vec<usize>,
    pub(super) is_ephemeral: bool,
    pub(super) fault: Option<Fault>,
    pub(super) members: Vec<MemberKind>,
}

/// How the handlers of a group fail.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// Every third record fails at its first attempt.
    Transient,
    Reject(Id),
    /// This record and all later ones halt the group, until a repair.
    HaltFrom(Id),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum MemberKind {
    Push,
    PushOnPool,
    PushBatch,
    PushPerPartition,
    ForEach,
    Recv,
    Receipts,
    RecvAsync,
    Stream,
    Run,
}

/// Something that the operator does to a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) at: Id,
    pub(super) group: usize,
    pub(super) action: Action,
    /// The kind of any member that the step adds.
    pub(super) kind: MemberKind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    PauseAndResume,
    Join,
    /// The oldest member leaves, and is replaced only if the group needs that.
    Leave,
    Replace,
    Repair,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);

        // The draw comes first, so that the features do not shift the later ones.
        let is_durable = one_in(rng, 4) && cfg!(feature = "local");
        let records = pick(rng, &[1, 3, 10, 40]);

        let feed = match rng.u32(..10) {
            0..5 => Feed::TwoPublishers,
            5..9 => Feed::Producer,
            _ => Feed::PanickingProducer,
        };
        let close_time = match rng.u32(..3) {
            0 => CloseTime::At(random_time(rng, records)),
            1 => CloseTime::AfterTopicEnds,
            _ => CloseTime::AfterMembersEnd,
        };
        let close_call = CloseCall::random(rng);
        let second_close_call = rng.bool().then(|| CloseCall::random(rng));

        let needs_finish = feed == Feed::TwoPublishers && !matches!(close_time, CloseTime::At(_));
        let finish_at = (needs_finish || one_in(rng, 3)).then(|| random_time(rng, records));

        let mut plan = Self {
            is_durable,
            partitions: rng.u32(1..=3),
            capacity: pick(rng, &[1, 2, 3, 8, 64]),
            retention: pick(rng, &[RetentionPolicy::Recent, RetentionPolicy::Unacked]),
            overwrites: one_in(rng, 10) && !is_durable,
            records,
            feed,
            groups: Vec::new(),
            steps: Vec::new(),
            finish_at,
            close_time,
            close_call,
            second_close_call,
        };

        for _ in 0..rng.u32(1..=3) {
            plan.groups.push(plan.random_group(rng));
        }
        for _ in 0..rng.u32(0..=5) {
            plan.steps.push(plan.random_step(rng));
        }
        for group in 0..plan.groups.len() {
            if plan.can_start_late(group) && rng.bool() {
                plan.start_late(group);
            }
        }
        plan.steps.sort_by_key(|step| step.at);

        plan
    }

    /// Returns a group whose settings are valid for the topic and the earlier groups.
    fn random_group(&self, rng: &mut Rng) -> GroupPlan {
        let mut upstream = Vec::new();
        for (index, earlier) in self.groups.iter().enumerate() {
            if !earlier.is_ephemeral && !earlier.drops_records() && rng.bool() {
                upstream.push(index);
            }
        }

        // The limit must leave space for a record in flight.
        let limit = self.capacity / 2;
        let overflow = match rng.u32(..7) {
            _ if limit == 0 => None,
            0 if !self.overwrites => Some(Block(limit)),
            1 => Some(DropOldest(limit)),
            2 | 3 if upstream.is_empty() => Some(DropNewest(limit)),
            _ => None,
        };

        let member_count = pick(rng, &[1, 1, 2, 3]);
        let mut group = GroupPlan {
            order: pick(rng, &ORDERS),
            overflow,
            upstream,
            is_ephemeral: one_in(rng, 5),
            fault: None,
            members: (0..member_count).map(|_| random_kind(rng)).collect(),
        };

        let can_halt =
            group.order == DeliveryOrder::Partition && !group.drops_records() && !self.overwrites;
        group.fault = match rng.u32(..10) {
            0..2 => Some(Fault::Transient),
            2..4 => Some(Fault::Reject(rng.u64(..self.records))),
            4..8 if can_halt => Some(Fault::HaltFrom(rng.u64(..self.records))),
            _ => None,
        };

        group
    }

    fn random_step(&self, rng: &mut Rng) -> Step {
        use Action::*;

        let group = rng.usize(..self.groups.len());
        let action = match self.groups[group].fault {
            Some(Fault::HaltFrom(_)) if one_in(rng, 3) => Repair,
            _ => pick(rng, &[PauseAndResume, Join, Leave, Replace]),
        };

        Step {
            at: random_time(rng, self.records),
            group,
            action,
            kind: random_kind(rng),
        }
    }

    /// Returns `true` if the feed does not wait for the group's members, but the close does.
    fn can_start_late(&self, group: usize) -> bool {
        let blocks = |group: &GroupPlan| matches!(group.overflow, Some(Block(_)));
        let has_space = self.is_durable || self.capacity as u64 >= self.records;
        let accepts_all = has_space && !self.groups.iter().any(blocks);

        self.close_time == CloseTime::AfterMembersEnd && (accepts_all || self.is_lossy(group))
    }

    /// Makes the first members of a group join only when the feed stops.
    fn start_late(&mut self, group: usize) {
        for kind in self.groups[group].members.drain(..) {
            self.steps.push(Step {
                at: self.records,
                group,
                action: Action::Join,
                kind,
            });
        }
    }

    /// Returns `true` if the close may return while members are still working.
    pub(super) fn interrupts_members(&self) -> bool {
        let calls = [Some(self.close_call), self.second_close_call];

        calls.contains(&Some(CloseCall::ZeroTimeout))
            && self.close_time != CloseTime::AfterMembersEnd
    }

    /// Returns `true` if a policy of the group or of the topic may drop the group's records.
    pub(super) fn is_lossy(&self, group: usize) -> bool {
        self.overwrites || self.groups[group].drops_records()
    }

    pub(super) fn is_stored(&self, group: usize) -> bool {
        self.is_durable && !self.groups[group].is_ephemeral
    }

    pub(super) fn topic_config(&self) -> TopicConfig<Id> {
        let config = TopicConfig::new()
            .partitions(self.partitions)
            .capacity(self.capacity)
            .retention(self.retention)
            .key_with(|id| key_of(*id))
            .block_when_full(Duration::MAX);

        #[cfg(feature = "local")]
        if self.is_durable {
            return config.durable();
        }

        if self.overwrites {
            return config.overwrite_oldest();
        }
        config
    }
}

impl GroupPlan {
    pub(super) fn drops_records(&self) -> bool {
        matches!(self.overflow, Some(DropOldest(_) | DropNewest(_)))
    }

    pub(super) fn config(&self) -> GroupConfig<Id> {
        let upstream = self.upstream.iter().copied().map(group_name);
        let mut config = GroupConfig::latest()
            .order(self.order)
            .after(upstream)
            .order_only();

        if let Some(overflow) = self.overflow {
            config = config.overflow(overflow);
        }
        if self.is_ephemeral {
            config = config.ephemeral();
        }

        match self.fault {
            Some(Fault::HaltFrom(_)) => config.halt_on_failure(),
            _ => config.retry(RetryPolicy::fixed(2, Duration::from_micros(100))),
        }
    }
}

pub(super) fn group_name(index: usize) -> String {
    format!("g{index}")
}

/// Prefers the end of the feed, so that several events often happen there at once.
fn random_time(rng: &mut Rng, records: u64) -> Id {
    if one_in(rng, 3) {
        records
    } else {
        rng.u64(..records)
    }
}

/// Prefers `for_each`, which has the most ways to end.
fn random_kind(rng: &mut Rng) -> MemberKind {
    use MemberKind::*;

    match rng.u32(..4) {
        0 => ForEach,
        1 => pick(rng, &[Push, PushOnPool, PushBatch, PushPerPartition]),
        _ => pick(rng, &[Recv, Receipts, RecvAsync, Stream, Run]),
    }
}

fn one_in(rng: &mut Rng, count: u32) -> bool {
    rng.u32(..count) == 0
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

//! The operations that make sense in the world's state, and their weights.
//!
//! Each scenario enables only some of the [rare](Rare) operations. It can then repeat and combine
//! those, which a scenario with all of them would seldom do.

use ringlog::StartAt;

use super::random::{Random, when};
use crate::history;
use crate::scenario::{
    Driver, Due, GroupOp, GroupSettings, Job, MemberId, MemberOp, Op, Outcome, Settlement, TableOp,
    Then, TopicKind, Wait,
};
use crate::world::World;

/// The kinds of operation that one scenario in four has.
#[derive(Clone, Copy)]
enum Rare {
    Nack,
    Reject,
    Release,
    PartialSettle,
    Detach,
    WaitingPublish,
    Delay,
    Drain,
    Finish,
    Close,
    Join,
    Leave,
    Wait,
    Block,
    Seek,
    Commit,
    Pause,
    Redrive,
    Observe,
    Unacked,
    Delete,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    Prefix,
    Race,
}

type Choices = Vec<(u32, Op)>;

pub(super) struct Menu<'a> {
    pub(super) world: &'a World,
    pub(super) random: Random,
    pub(super) phase: Phase,
    /// A group whose operations are more likely than those of the others.
    pub(super) focus: Option<usize>,
    /// A bit for each [`Rare`].
    enabled: u64,
}

impl<'a> Menu<'a> {
    pub(super) fn new(world: &'a World, mut random: Random) -> Self {
        Self {
            world,
            enabled: random.bits() & random.bits(),
            random,
            phase: Phase::Prefix,
            focus: None,
        }
    }

    /// Draws one operation, which an operator may [repeat](Self::for_pipeline) for other groups.
    pub(super) fn draw(&mut self) -> Vec<Op> {
        let mut choices = Choices::new();
        self.add_publishes(&mut choices);
        self.add_jobs(&mut choices);
        self.add_broker_ops(&mut choices);
        self.add_table_ops(&mut choices);
        self.add_receipts(&mut choices);
        self.add_select(&mut choices);
        for group in 0..self.world.settings.groups.len() {
            self.add_group(group, &mut choices);
        }

        let op = self.random.pick(&choices);
        self.for_pipeline(op)
    }

    /// Draws a seek of a group to the offset at which it stands before the race.
    pub(super) fn draw_rewind(&mut self, group: usize) -> Vec<Op> {
        let partition = self.draw_partition();
        let own = StartAt::Offset(self.world.committed(group, partition));

        self.for_pipeline(Op::Group(group, GroupOp::Seek(partition, own)))
    }

    fn draw_partition(&mut self) -> u32 {
        let partitions = self.world.settings.partitions as usize;

        self.random.among(0..=partitions - 1) as u32
    }

    /// An operator often does the same to each group of a pipeline.
    fn for_pipeline(&mut self, op: Op) -> Vec<Op> {
        match op {
            Op::Group(_, op @ (GroupOp::Seek(..) | GroupOp::Pause | GroupOp::Resume))
                if self.random.percent(50) =>
            {
                let groups = 0..self.world.settings.groups.len();
                groups.map(|group| Op::Group(group, op)).collect()
            }
            op => vec![op],
        }
    }

    /// Returns the group that an operation concerns, if there is one.
    pub(super) fn group_of(&self, op: Op) -> Option<usize> {
        match op {
            Op::Group(group, _) | Op::Member(MemberId { group, .. }, _) => Some(group),
            Op::Receipt(index, _) => {
                let mut receipts = self.world.open_receipts().into_iter();
                receipts.find_map(|(other, group)| (other == index).then_some(group))
            }
            _ => None,
        }
    }

    pub(super) fn draw_then(&mut self) -> Then {
        let settlement = self.draw_settlement();

        self.random.pick(&[
            (8, Then::Settle(settlement)),
            (3, Then::Hold),
            (3 + self.rare(Rare::Detach, 4), Then::Detach),
        ])
    }

    fn draw_settlement(&mut self) -> Settlement {
        let outcome = self.random.pick(&[
            (8, Outcome::Ack),
            (1 + self.rare(Rare::Nack, 6), Outcome::Nack),
            (1 + self.rare(Rare::Reject, 8), Outcome::Reject),
            (self.rare(Rare::Release, 4), Outcome::Release),
            (self.rare(Rare::Release, 1), Outcome::Postpone),
        ]);
        let partial = when(
            outcome != Outcome::Release,
            self.rare(Rare::PartialSettle, 2),
        );

        self.random.pick(&[
            (6, Settlement::Rest(outcome)),
            (2 * partial, Settlement::First(outcome)),
            (partial, Settlement::Last(outcome)),
            (2 * partial, Settlement::AckThrough),
        ])
    }

    fn add_publishes(&mut self, choices: &mut Choices) {
        let settings = &self.world.settings;
        let is_shared = !settings.is_single_producer;
        let waiting = self.rare(Rare::WaitingPublish, 8) + when(settings.confirms, 16);
        let waiting = when(is_shared, waiting);
        let behind_another = when(self.world.is_waiting(Wait::Publish), 12);
        let waits_with_token = self.world.is_waiting(Wait::PublishWithToken);

        // The publish of a delayed record would wait for a writer that no thread runs.
        let delayed = when(is_shared && !settings.confirms, self.rare(Rare::Delay, 8));

        choices.extend([
            (14, Op::Publish(1)),
            (6, Op::Publish(self.random.among(2..=3))),
            (waiting, Op::Poll(Wait::Publish)),
            (behind_another, Op::Poll(Wait::SecondPublish)),
            (behind_another, Op::Poll(Wait::PublishWithToken)),
            (when(waits_with_token, 6), Op::CancelToken),
            (delayed, Op::PublishDelayed(Due::Now)),
            (delayed, Op::PublishDelayed(Due::AtNextAdvance)),
        ]);

        if settings.kind != TopicKind::Durable {
            choices.push((delayed / 4, Op::TakeDelayed));
        }
    }

    /// A task of the broker that is due is more likely than one that sleeps.
    fn add_jobs(&mut self, choices: &mut Choices) {
        let is_durable = self.world.settings.kind == TopicKind::Durable;

        for job in Job::ALL {
            let (when_due, when_asleep) = match job {
                Job::Writer => (when(is_durable, 24), when(is_durable, 12)),
                Job::Delay => (self.by_phase(8, 30), self.rare(Rare::Delay, 4)),
                Job::Timer => (10, when(self.has_timers(), 4)),
                Job::Other => (1 + when(is_durable, 3), 1),
            };
            let weight = if self.world.is_job_due(job) {
                when_due
            } else {
                when_asleep
            };

            let forms = [(1, Op::Background(job)), (1, Op::Step(job))];
            choices.push((weight, self.random.pick(&forms)));
        }
    }

    fn has_timers(&self) -> bool {
        let settings = &self.world.settings;
        let mut groups = settings.groups.iter();

        settings.kind == TopicKind::MaxAge
            || groups.any(|it| it.has_lease || it.has_backoff)
            || self.has_timed_members()
    }

    fn has_timed_members(&self) -> bool {
        let groups = &self.world.settings.groups;

        groups.iter().any(GroupSettings::has_timer)
    }

    fn add_broker_ops(&mut self, choices: &mut Choices) {
        let is_durable = self.world.settings.kind == TopicKind::Durable;
        let advances = when(self.has_timers(), 6) + when(self.has_timed_members(), 18);

        // The end of a topic and a close must each wake a member that lingers.
        let mut groups = self.world.settings.groups.iter();
        let ends = when(groups.any(|it| it.linger.is_some()), self.by_phase(0, 6));
        let finish = ends + self.rare(Rare::Finish, self.by_phase(1, 6));
        let close = ends + self.rare(Rare::Close, self.by_phase(2, 4));

        choices.extend([
            (self.observation(3), Op::TopicStats),
            (advances.max(self.rare(Rare::Delay, 4)), Op::Advance),
            (when(is_durable, 10), Op::Poll(Wait::Flush)),
            (self.rare(Rare::Drain, 8), Op::Poll(Wait::Drain)),
            (finish, Op::Finish),
            (self.rare(Rare::Finish, 3), Op::Poll(Wait::UntilDone)),
            // A blocking close of a durable topic would wait for a writer that no thread runs.
            (when(!is_durable, close), Op::Close),
            (close + when(is_durable, 2 * close), Op::Poll(Wait::Close)),
        ]);

        for wait in Wait::ALL {
            if self.world.is_waiting(wait) {
                choices.push((self.by_phase(0, 8), Op::Poll(wait)));
                choices.push((self.by_phase(0, 2), Op::Cancel(wait)));
            }
        }
    }

    fn add_table_ops(&mut self, choices: &mut Choices) {
        if self.world.has_table() {
            choices.extend([
                (40, Op::Table(TableOp::Update)),
                (self.by_phase(0, 15), Op::Table(TableOp::Get)),
                (25, Op::Table(TableOp::NextChange)),
            ]);
        } else if self.world.settings.table.is_some() {
            choices.push((self.by_phase(4, 30), Op::Table(TableOp::Create)));
        }
    }

    fn add_receipts(&mut self, choices: &mut Choices) {
        for (index, group) in self.world.open_receipts() {
            let weight = self.focused(group, self.by_phase(3, 40));
            choices.push((weight, Op::Receipt(index, self.draw_settlement())));
        }

        // Another actor may detach this one during the race.
        let next = Op::Receipt(self.world.next_receipt(), self.draw_settlement());
        choices.push((self.rare(Rare::Detach, self.by_phase(0, 2)), next));
    }

    fn add_select(&mut self, choices: &mut Choices) {
        let world = self.world;
        let is_pull = |&id: &MemberId| world.settings.driver(id) == Driver::Pull;
        let present = world.member_ids().filter(|&id| world.has_member(id));
        let pulling = Vec::from_iter(present.filter(is_pull));

        for pair in pulling.windows(2) {
            let members = [pair[0], pair[1]];
            let select = |blocks| Op::Select { members, blocks };

            choices.push((self.rare(Rare::Block, 4), select(false)));
            choices.push((self.rare(Rare::Block, self.by_phase(0, 16)), select(true)));
        }
    }

    fn add_group(&mut self, group: usize, choices: &mut Choices) {
        if !self.world.has_group(group) {
            choices.push((self.by_phase(4, 30), Op::Group(group, GroupOp::Create)));
            return;
        }

        let mut own = Choices::new();
        for id in self.world.member_ids().filter(|id| id.group == group) {
            let ops = self.member_ops(id).into_iter();
            own.extend(ops.map(|(weight, op)| (weight, Op::Member(id, op))));
        }
        let ops = self.group_ops(group).into_iter();
        own.extend(ops.map(|(weight, op)| (weight, Op::Group(group, op))));

        for (weight, op) in own {
            choices.push((self.focused(group, weight), op));
        }
    }

    fn member_ops(&mut self, id: MemberId) -> Vec<(u32, MemberOp)> {
        let then = self.draw_then();
        let work = MemberOp::Work(self.random.pick(&[(3, 1), (1, 2), (2, 8)]), then);

        if !self.world.has_member(id) {
            let join = self.rare(Rare::Join, 8);
            return vec![(join, MemberOp::Join), (join / 2, work)];
        }

        let is_pull = self.world.settings.driver(id) == Driver::Pull;
        let mut receipts = self.world.open_receipts().into_iter();
        let has_receipt = receipts.any(|(_, group)| group == id.group);
        let blocking = self.rare(Rare::Block, self.by_phase(0, 6));

        vec![
            (self.by_phase(20, 30), work),
            (3 + self.rare(Rare::Wait, 8), MemberOp::Wait),
            (when(is_pull, blocking), MemberOp::Recv),
            (
                when(is_pull && has_receipt, self.by_phase(2, 8)),
                MemberOp::AckThrough,
            ),
            (self.rare(Rare::Leave, 5), MemberOp::Leave),
        ]
    }

    fn group_ops(&mut self, group: usize) -> Vec<(u32, GroupOp)> {
        let settings = &self.world.settings;
        let partition = self.draw_partition();
        let last = StartAt::LastN(self.random.among(1..=3) as u64);
        let own = StartAt::Offset(self.world.committed(group, partition));
        let targets = [
            (2, StartAt::Earliest),
            (1, StartAt::Latest),
            (2, last),
            (2, own),
        ];
        let target = self.random.pick(&targets);

        let can_commit = settings.groups[group].after.is_empty();
        let has_failed = has_failed(group);

        // Deleting a durable group would wait for a writer that no thread runs.
        let can_delete = self.phase == Phase::Race && settings.kind != TopicKind::Durable;

        vec![
            (self.rare(Rare::Seek, 12), GroupOp::Seek(partition, target)),
            (
                when(can_commit, self.rare(Rare::Commit, 3)),
                GroupOp::Commit(partition),
            ),
            (self.rare(Rare::Pause, 5), GroupOp::Pause),
            (self.rare(Rare::Pause, 5), GroupOp::Resume),
            (
                when(has_failed, 2 + self.rare(Rare::Redrive, 10)),
                GroupOp::Redrive,
            ),
            (when(has_failed, 3), GroupOp::RetryNow),
            (when(has_failed, 3), GroupOp::DeadLetterNow),
            (self.observation(2), GroupOp::Stats),
            (self.observation(1), GroupOp::Lag),
            (
                self.rare(Rare::Unacked, self.by_phase(0, 3)),
                GroupOp::Unacked,
            ),
            (
                when(can_delete, self.rare(Rare::Delete, 3)),
                GroupOp::Delete,
            ),
        ]
    }

    fn rare(&self, kind: Rare, weight: u32) -> u32 {
        when(self.enabled >> kind as u32 & 1 == 1, weight)
    }

    /// A call that only reads would be wasted in the prefix.
    fn observation(&self, weight: u32) -> u32 {
        self.by_phase(0, weight + self.rare(Rare::Observe, 4 * weight))
    }

    fn by_phase(&self, in_prefix: u32, in_race: u32) -> u32 {
        match self.phase {
            Phase::Prefix => in_prefix,
            Phase::Race => in_race,
        }
    }

    fn focused(&self, group: usize, weight: u32) -> u32 {
        if self.focus == Some(group) {
            4 * weight
        } else {
            weight
        }
    }
}

/// Returns `true` if a member of the group has nacked or rejected a record or a tick.
fn has_failed(group: usize) -> bool {
    history::read(|history| {
        let deliveries = history.deliveries.iter().filter(|it| it.group == group);
        let mut settles = deliveries.flat_map(|delivery| &delivery.settles);

        let mut ticks = history.ticks.iter().filter(|it| it.group == group);

        settles.any(|settle| matches!(settle.outcome, Outcome::Nack | Outcome::Reject))
            || ticks.any(|tick| tick.failure.is_some())
    })
}

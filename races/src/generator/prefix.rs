//! Draws the operations that precede the race, and runs each at once.

use super::menu::Menu;
use crate::scenario::{
    GroupSettings, Job, MemberId, MemberOp, Op, Outcome, Settlement, TableOp, Then, TopicKind, Wait,
};

pub(super) fn draw_and_run(menu: &mut Menu<'_>) -> Vec<Op> {
    let mut prefix = Prefix {
        menu,
        ops: Vec::new(),
    };

    // Healthy rounds open the fast paths, and move the log to pages that have been used before.
    for _ in 0..prefix.menu.random.pick(&[(4, 0), (3, 1), (2, 2), (1, 4)]) {
        prefix.fill();
        prefix.consume_all();
    }
    if prefix.menu.random.percent(70) {
        prefix.fill();
    }

    for _ in 0..prefix.menu.random.among(0..=8) {
        for op in prefix.menu.draw() {
            prefix.run(op);
        }
    }

    if prefix.can_lap() && prefix.menu.random.percent(40) {
        prefix.lap();
    } else if prefix.menu.random.percent(70) {
        prefix.pass_records_along();
    }

    if prefix.can_block() && prefix.menu.random.percent(20) {
        prefix.let_publishers_wait();
    }

    // A linger begins only when its member looks for records.
    let groups = &prefix.menu.world.settings.groups;
    let has_timer = groups.iter().any(GroupSettings::has_timer);
    if prefix.menu.random.percent(if has_timer { 70 } else { 25 }) {
        prefix.let_members_wait();
    }
    if has_timer && prefix.menu.random.percent(40) {
        prefix.run(Op::Advance);
    }
    prefix.ops
}

struct Prefix<'a, 'w> {
    menu: &'a mut Menu<'w>,
    ops: Vec<Op>,
}

impl Prefix<'_, '_> {
    fn run(&mut self, op: Op) -> bool {
        self.ops.push(op);
        self.menu.world.run(op)
    }

    fn members(&self) -> Vec<MemberId> {
        let world = self.menu.world;

        Vec::from_iter(world.member_ids().filter(|&id| world.has_member(id)))
    }

    /// Publishes up to a ring of records.
    fn fill(&mut self) {
        let capacity = self.menu.world.settings.capacity;
        let count = self.menu.random.among(1..=capacity);

        self.publish(count);
    }

    fn can_lap(&self) -> bool {
        let settings = &self.menu.world.settings;

        settings.is_lossy() || settings.groups.iter().any(GroupSettings::drops)
    }

    /// Publishes a few rings of records. The groups that publishers do not wait for fall behind.
    fn lap(&mut self) {
        let settings = &self.menu.world.settings;

        for _ in 0..self.menu.random.among(2..=3) {
            self.publish(settings.capacity);

            for id in self.members() {
                if settings.is_lossy() || settings.groups[id.group].drops() {
                    let steps = self.menu.random.among(0..=1);
                    self.take_steps(id, steps);
                } else {
                    self.consume(id);
                }
            }
        }
    }

    fn publish(&mut self, count: usize) {
        self.run(Op::Publish(count));

        if self.menu.world.settings.kind == TopicKind::Durable {
            self.run(Op::Background(Job::Writer));
        }
    }

    fn consume(&mut self, id: MemberId) {
        while self.run(Op::ack(id)) && !self.menu.world.has_member_ended(id) {}
    }

    fn consume_all(&mut self) {
        for id in self.members() {
            self.consume(id);
        }
        while self.menu.world.has_table() && self.run(Op::Table(TableOp::Update)) {}
    }

    /// Random operations seldom get a record as far as a later stage, and leave it there. This
    /// brings some records to one group, on which the race then focuses.
    fn pass_records_along(&mut self) {
        let count = self.menu.random.among(1..=3);
        self.publish(count);

        let last = self.menu.world.settings.groups.len() - 1;
        let any = self.menu.random.among(0..=last);
        let target = self.menu.random.pick(&[(1, last), (1, any)]);

        for id in self.members().into_iter().filter(|id| id.group <= target) {
            if id.group == target {
                let steps = self.menu.random.pick(&[(2, 0), (4, 1), (1, 2)]);
                self.take_steps(id, steps);
            } else {
                self.settle_some(id);
            }
        }

        if self.menu.random.percent(60) {
            self.run(Op::Publish(1));
        }
        self.menu.focus = Some(target);
    }

    /// Lets a member settle a few records, mostly in a way that moves its group forward.
    fn settle_some(&mut self, id: MemberId) {
        let reject = Then::Settle(Settlement::Rest(Outcome::Reject));

        for _ in 0..self.menu.random.among(1..=2) {
            let other = self.menu.draw_then();
            let random = &mut self.menu.random;
            let then = random.pick(&[(4, Then::ACK), (2, reject), (1, other)]);
            let max = random.among(1..=2);

            self.run(Op::Member(id, MemberOp::Work(max, then)));
        }
    }

    /// Lets a member receive a few times. It often leaves the records for the race to settle.
    fn take_steps(&mut self, id: MemberId, steps: usize) {
        for _ in 0..steps {
            let other = self.menu.draw_then();
            let random = &mut self.menu.random;
            let then = random.pick(&[(3, Then::Detach), (1, Then::Hold), (3, other)]);
            let max = random.among(1..=2);

            self.run(Op::Member(id, MemberOp::Work(max, then)));
        }
    }

    fn can_block(&self) -> bool {
        let settings = &self.menu.world.settings;

        !settings.is_single_producer && settings.kind != TopicKind::Overwrite
    }

    /// Fills the topic, and starts some publishes that wait for room.
    fn let_publishers_wait(&mut self) {
        let settings = &self.menu.world.settings;
        self.publish(settings.capacity * settings.partitions as usize);

        let count = self.menu.random.among(1..=Wait::PUBLISHES.len());
        for &wait in &Wait::PUBLISHES[..count] {
            self.run(Op::Poll(wait));
        }
    }

    fn let_members_wait(&mut self) {
        for id in self.members() {
            self.run(Op::Member(id, MemberOp::Wait));
        }
    }
}

//! Draws the operations that precede the race, and runs each at once.

use super::menu::Menu;
use crate::scenario::{Job, MemberId, MemberOp, Op, TableOp, Then, TopicKind};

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

    if prefix.menu.random.percent(65) {
        prefix.pass_records_along();
    }
    if prefix.menu.random.percent(25) {
        prefix.let_members_wait();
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

    fn publish(&mut self, count: usize) {
        self.run(Op::Publish(count));

        if self.menu.world.settings.kind == TopicKind::Durable {
            self.run(Op::Background(Job::Writer));
        }
    }

    fn consume_all(&mut self) {
        for id in self.members() {
            while self.run(Op::ack(id)) {}
        }
        while self.menu.world.has_table() && self.run(Op::Table(TableOp::Update)) {}
    }

    /// Random operations seldom get a record as far as a later stage, and leave it there. This lets
    /// each of the first few groups take a step or two.
    fn pass_records_along(&mut self) {
        let count = self.menu.random.among(1..=3);
        self.publish(count);

        let groups = self.menu.world.settings.groups.len();
        let reached = self.menu.random.pick(&[(2, groups), (1, groups - 1)]);

        for id in self.members().into_iter().filter(|id| id.group < reached) {
            let steps = if id.index == 0 { 1..=2 } else { 0..=1 };

            for _ in 0..self.menu.random.among(steps) {
                let settle = Then::Settle(self.menu.draw_settlement());
                let random = &mut self.menu.random;
                let then = random.pick(&[(4, settle), (1, Then::Hold), (2, Then::Detach)]);
                let max = random.among(1..=2);

                self.run(Op::Member(id, MemberOp::Work(max, then)));
            }
        }

        if self.menu.random.percent(50) {
            self.run(Op::Publish(1));
        }
    }

    fn let_members_wait(&mut self) {
        for id in self.members() {
            self.run(Op::Member(id, MemberOp::Wait));
        }
    }
}

//! Counts the scenarios in which each feature has taken part in the race.
//!
//! A change to the library or to the generator can make an operation fail or do nothing in every
//! scenario. The run would then pass without testing it.

use std::fmt;

use crate::history::{Call, History, Seen};
use crate::scenario::{
    Driver, GroupOp, MemberOp, Op, Scenario, Settings, Settlement, TableOp, TopicKind, Wait,
};

/// Decides whether a call that has had an effect has used a feature.
type Uses = fn(&Settings, &Call) -> bool;

const FEATURES: &[(&str, Uses)] = &[
    ("pull consumer", |s, call| drives(s, call, Driver::Pull)),
    ("handler", |s, call| drives(s, call, Driver::Handler)),
    ("batch handler", |s, call| {
        drives(s, call, Driver::BatchHandler)
    }),
    ("stream", |s, call| drives(s, call, Driver::Stream)),
    ("run", |s, call| drives(s, call, Driver::Run)),
    ("stage", |s, call| match call.op {
        Op::Member(id, MemberOp::Work(..)) => !s.groups[id.group].after.is_empty(),
        _ => false,
    }),
    ("blocking receive", |_, call| {
        matches!(call.op, Op::Member(_, MemberOp::Recv))
    }),
    ("select", |_, call| matches!(call.op, Op::Select { .. })),
    ("receipt", |_, call| matches!(call.op, Op::Receipt(..))),
    ("ack_through of a receipt", |_, call| {
        matches!(call.op, Op::Receipt(_, Settlement::AckThrough))
    }),
    ("ack_through of a consumer", |_, call| {
        matches!(call.op, Op::Member(_, MemberOp::AckThrough))
    }),
    ("seek", |_, call| {
        matches!(call.op, Op::Group(_, GroupOp::Seek(..)))
    }),
    ("redrive", |_, call| {
        matches!(call.op, Op::Group(_, GroupOp::Redrive))
    }),
    ("new group", |_, call| {
        matches!(call.op, Op::Group(_, GroupOp::Create))
    }),
    ("delayed record", |_, call| {
        matches!(call.op, Op::PublishDelayed(_))
    }),
    ("table", |_, call| call.op == Op::Table(TableOp::Update)),
    ("durable stage", |s, call| match call.op {
        Op::Member(id, MemberOp::Work(..)) => {
            s.kind == TopicKind::Durable && !s.groups[id.group].after.is_empty()
        }
        _ => false,
    }),
    ("publish that waits for the disk", |s, call| {
        s.confirms && call.op == Op::Poll(Wait::Publish)
    }),
    ("close of a durable topic", |s, call| {
        s.kind == TopicKind::Durable && call.op == Op::Poll(Wait::Close)
    }),
];

fn drives(settings: &Settings, call: &Call, driver: Driver) -> bool {
    matches!(call.op, Op::Member(id, MemberOp::Work(..)) if settings.driver(id) == driver)
}

#[derive(Default)]
pub(crate) struct Coverage {
    executions: u64,
    /// For each of [`FEATURES`], the number of scenarios.
    scenarios: [u64; FEATURES.len()],
}

impl Coverage {
    /// Counts an execution. All calls must be for the same scenario.
    pub(crate) fn count(&mut self, scenario: &Scenario, history: &History) {
        self.executions += 1;

        let of_actors = history.calls.iter().filter(|call| call.actor.is_some());
        for call in of_actors.filter(|call| call.result != Seen::Nothing) {
            for ((_, uses), count) in FEATURES.iter().zip(&mut self.scenarios) {
                if uses(&scenario.settings, call) {
                    *count = 1;
                }
            }
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.executions += other.executions;

        for (count, other) in self.scenarios.iter_mut().zip(other.scenarios) {
            *count += other;
        }
    }

    pub(crate) fn executions(&self) -> u64 {
        self.executions
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.scenarios.contains(&0)
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the scenarios in which a feature has raced:")?;

        for ((name, _), count) in FEATURES.iter().zip(self.scenarios) {
            writeln!(f, "{count:8}  {name}")?;
        }
        Ok(())
    }
}

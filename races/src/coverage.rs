//! Counts the scenarios in which each feature has taken part in the race.
//!
//! A change to the library or to the generator can make an operation fail or do nothing in every
//! scenario. The run would then pass without testing it.

use std::fmt;

use crate::history::{Call, End, History, Seen};
use crate::scenario::{
    Driver, GroupOp, MemberOp, Op, Scenario, Settings, Settlement, TableOp, TopicKind, Wait,
};

/// Decides whether a call that has had an effect has used a feature.
type Uses = fn(&Settings, &History, &Call) -> bool;

const FEATURES: &[(&str, Uses)] = &[
    ("pull consumer", |s, _, call| drives(s, call, Driver::Pull)),
    ("handler", |s, _, call| drives(s, call, Driver::Handler)),
    ("batch handler", |s, _, call| {
        drives(s, call, Driver::BatchHandler)
    }),
    ("stream", |s, _, call| drives(s, call, Driver::Stream)),
    ("run", |s, _, call| drives(s, call, Driver::Run)),
    ("stage", |s, _, call| match call.op {
        Op::Member(id, MemberOp::Work(..)) => !s.groups[id.group].after.is_empty(),
        _ => false,
    }),
    ("blocking receive", |_, _, call| {
        matches!(call.op, Op::Member(_, MemberOp::Recv))
    }),
    ("select", |_, _, call| matches!(call.op, Op::Select { .. })),
    ("receipt", |_, _, call| matches!(call.op, Op::Receipt(..))),
    ("ack_through of a receipt", |_, _, call| {
        matches!(call.op, Op::Receipt(_, Settlement::AckThrough))
    }),
    ("ack_through of a consumer", |_, _, call| {
        matches!(call.op, Op::Member(_, MemberOp::AckThrough))
    }),
    ("seek", |_, _, call| {
        matches!(call.op, Op::Group(_, GroupOp::Seek(..)))
    }),
    ("redrive", |_, _, call| {
        matches!(call.op, Op::Group(_, GroupOp::Redrive))
    }),
    ("new group", |_, _, call| {
        matches!(call.op, Op::Group(_, GroupOp::Create))
    }),
    ("delayed record", |_, _, call| {
        matches!(call.op, Op::PublishDelayed(_))
    }),
    ("table", |_, _, call| call.op == Op::Table(TableOp::Update)),
    ("durable stage", |s, _, call| match call.op {
        Op::Member(id, MemberOp::Work(..)) => {
            s.kind == TopicKind::Durable && !s.groups[id.group].after.is_empty()
        }
        _ => false,
    }),
    ("clean end", |_, _, call| {
        call.result == Seen::Ended(End::Clean)
    }),
    ("end at the group's own halt", |_, _, call| {
        halt_of(call).is_some_and(|(own, halted)| halted == own)
    }),
    ("end at an upstream halt", |_, _, call| {
        halt_of(call).is_some_and(|(own, halted)| halted != own)
    }),
    ("incomplete end", |_, _, call| {
        matches!(call.result, Seen::Ended(End::Incomplete { .. }))
    }),
    ("publish that waits for the disk", |s, _, call| {
        s.confirms && call.op == Op::Poll(Wait::Publish)
    }),
    ("publish behind another", |s, history, call| {
        let first_has_waited =
            |it: &Call| it.op == Op::Poll(Wait::Publish) && it.result == Seen::Pending;

        !s.confirms
            && call.op == Op::Poll(Wait::SecondPublish)
            && history.has_call(first_has_waited)
    }),
    (
        "dropped publish",
        |_, _, call| matches!(call.op, Op::Cancel(wait) if Wait::PUBLISHES.contains(&wait)),
    ),
    ("token of a waiting publish", |_, _, call| {
        call.op == Op::CancelToken
    }),
    ("close of a durable topic", |s, _, call| {
        s.kind == TopicKind::Durable && call.op == Op::Poll(Wait::Close)
    }),
    ("full batch after a linger", |s, history, call| {
        lingered(s, history, call).is_some_and(|(len, full)| len == full)
    }),
    ("short batch after a linger", |s, history, call| {
        lingered(s, history, call).is_some_and(|(len, full)| (1..full).contains(&len))
    }),
    ("tick of a consumer", |s, history, call| {
        drives(s, call, Driver::Pull) && has_tick(history, call)
    }),
    ("tick of a handler", |s, history, call| {
        drives(s, call, Driver::BatchHandler) && has_tick(history, call)
    }),
    ("failed tick", |_, history, call| {
        let mut failures = history.ticks.iter().filter_map(|tick| tick.failure);
        failures.any(|failure| failure.overlaps(call.span.start, call.span.end))
    }),
];

/// If the call's member has ended at a halt, returns its group and the one that has halted.
fn halt_of(call: &Call) -> Option<(usize, usize)> {
    match (call.op, &call.result) {
        (Op::Member(id, _), &Seen::Ended(End::Halted { group, .. })) => Some((id.group, group)),
        _ => None,
    }
}

/// If the call's member lingers, returns the number of its records and that of a full batch.
fn lingered(settings: &Settings, history: &History, call: &Call) -> Option<(usize, usize)> {
    let Op::Member(id, _) = call.op else {
        return None;
    };
    let linger = settings.linger(id)?;

    let deliveries = history.deliveries.iter().filter(|it| it.group == id.group);
    let received = deliveries.filter(|it| it.span.overlaps(call.span.start, call.span.end));
    Some((received.count(), linger.batch))
}

fn has_tick(history: &History, call: &Call) -> bool {
    let mut ticks = history.ticks.iter();

    ticks.any(|tick| tick.span.overlaps(call.span.start, call.span.end))
}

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
                if uses(&scenario.settings, history, call) {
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

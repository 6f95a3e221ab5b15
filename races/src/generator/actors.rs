//! Draws the operations of the threads that race.

use std::ops::RangeInclusive;

use super::menu::{Menu, Phase};
use crate::scenario::{GroupOp, MemberId, Op, TableOp, Wait};

/// The lengths of an actor that races with a single call.
const LONG_ACTOR: RangeInclusive<usize> = 4..=7;

/// An actor stops drawing if it finds this often that other actors own what an operation needs.
const MAX_CONFLICTS: u32 = 50;

/// Something that only one actor may use, because the library takes it by `&mut`, or it is created
/// only once.
#[derive(Clone, Copy, PartialEq)]
enum Resource {
    Producer,
    Future(Wait),
    Member(MemberId),
    Receipt(usize),
    NewGroup,
    Table(TableOp),
}

pub(super) fn draw(menu: &mut Menu<'_>) -> Vec<Vec<Op>> {
    menu.phase = Phase::Race;
    let lengths = draw_lengths(menu);

    let mut owned: Vec<Resource> = Vec::new();
    let mut actors: Vec<Vec<Op>> = Vec::new();

    for length in lengths {
        let ops = draw_actor(menu, length, &owned);
        owned.extend(ops.iter().flat_map(|&op| resources_of(menu, op)));

        // Most races are between operations on the same group.
        if actors.is_empty() && menu.random.percent(75) {
            let group = ops.iter().find_map(|&op| menu.group_of(op));
            menu.focus = group.or(menu.focus);
        }
        actors.push(ops);
    }
    actors
}

/// Returns the number of operations of each actor.
fn draw_lengths(menu: &mut Menu<'_>) -> Vec<usize> {
    let random = &mut menu.random;

    match random.among(1..=10) {
        1..=5 => vec![random.among(1..=3), random.among(1..=3)],
        6..=7 => vec![random.among(1..=2), random.among(1..=2), 1],
        // While one call is suspended, a state can change several times.
        _ => vec![1, random.among(LONG_ACTOR)],
    }
}

/// Draws operations that need nothing that other actors have `owned`.
fn draw_actor(menu: &mut Menu<'_>, length: usize, owned: &[Resource]) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut conflicts = 0;

    // Few operations other than a seek can bring back a state that a suspended call has seen.
    let rewinds = LONG_ACTOR.contains(&length) && menu.random.percent(50);
    let rewound = menu.focus.filter(|&it| rewinds && menu.world.has_group(it));

    while ops.len() < length && conflicts < MAX_CONFLICTS {
        let next = match rewound {
            Some(group) if ops.is_empty() || menu.random.percent(20) => menu.draw_rewind(group),
            _ => menu.draw(),
        };
        let mut needed = next.iter().flat_map(|&op| resources_of(menu, op));

        // The operations after one that sleeps could run at any time of the ending.
        let is_last = ops.len() + 1 == length;
        let sleeps_early = !is_last && next.iter().any(|op| op.may_sleep());

        if sleeps_early || needed.any(|resource| owned.contains(&resource)) {
            conflicts += 1;
        } else {
            ops.extend(next);
        }
    }
    ops
}

fn resources_of(menu: &Menu<'_>, op: Op) -> Vec<Resource> {
    match op {
        Op::Publish(_) if menu.world.settings.is_single_producer => vec![Resource::Producer],
        Op::Poll(wait) | Op::Cancel(wait) => vec![Resource::Future(wait)],
        Op::Member(id, _) => vec![Resource::Member(id)],
        Op::Receipt(index, _) => vec![Resource::Receipt(index)],
        Op::Select { members, .. } => members.map(Resource::Member).to_vec(),
        Op::Group(_, GroupOp::Create) => vec![Resource::NewGroup],
        Op::Table(TableOp::Get) => Vec::new(),
        Op::Table(op) => vec![Resource::Table(op)],
        _ => Vec::new(),
    }
}

//! A settle is accepted exactly if its member still has the record.

use std::ptr;

use super::evidence::{Group, possible_settles};
use crate::history::{Call, Delivery, Seen, Settle};
use crate::scenario::{GroupOp, Op};

pub(super) fn check(group: &Group<'_>) {
    for &delivery in &group.deliveries {
        let settles = delivery.settles.iter();
        let accepted = settles.filter(|settle| settle.is_accepted == Some(true));
        require!(
            accepted.count() <= 1,
            "a delivery was settled twice",
            delivery
        );

        for settle in &delivery.settles {
            match settle.is_accepted {
                Some(true) => check_accepted(group, delivery, settle),
                Some(false) => check_refused(group, delivery, settle),
                None => {}
            }
        }
    }
}

fn check_refused(group: &Group<'_>, delivery: &Delivery, settle: &Settle) {
    let may_be_second = possible_settles(delivery).any(|other| !settle.span.precedes(other.span));

    require!(
        may_be_second || group.may_be_fenced(delivery, settle.span.end),
        "a settle was refused for no reason",
        delivery
    );
}

fn check_accepted(group: &Group<'_>, delivery: &Delivery, settle: &Settle) {
    let mut between = group
        .calls
        .iter()
        .filter(|call| delivery.span.precedes(call.span) && call.span.precedes(settle.span));
    let fence = between.find(|call| fences(group, call, delivery));
    require!(
        fence.is_none(),
        "a fenced settle was accepted",
        delivery,
        fence
    );

    let mut others = group.deliveries_of(delivery.position);
    let successor = others.find(|&other| {
        !ptr::eq(other, delivery)
            && delivery.span.precedes(other.span)
            && other.span.precedes(settle.span)
    });
    require!(
        successor.is_none(),
        "a settle was accepted after its record was delivered again",
        delivery,
        successor
    );
}

fn fences(group: &Group<'_>, call: &Call, delivery: &Delivery) -> bool {
    match call.result {
        Seen::Moved(target) => target.partition == delivery.position.partition,
        Seen::Left(member) => member == delivery.member,
        _ => call.op == Op::Group(group.index, GroupOp::Delete),
    }
}

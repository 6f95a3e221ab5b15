//! What the log contains, and in which order.

use super::evidence::is_before;
use crate::history::{END, History, Publish, Seen, Time};
use crate::scenario::Op;
use crate::world::Ending;

pub(super) fn check(history: &History, ending: &Ending) {
    let ended = ended_by(history);

    for (id, publish) in history.publishes.iter().enumerate() {
        let is_delivered = publish.position.is_some();
        require!(
            publish.is_accepted || !is_delivered,
            "a refused record was delivered",
            id
        );
        require!(
            !publish.is_taken || !is_delivered,
            "a record that was taken back was delivered",
            id
        );
        require!(
            !publish.is_accepted || publish.span.start < ended,
            "a record was accepted after the end",
            id
        );

        for (earlier_id, earlier) in history.publishes[..id].iter().enumerate() {
            let is_reversed = match (publish.position, earlier.position) {
                (Some(position), Some(earlier)) => is_before(position, earlier),
                _ => false,
            };
            require!(
                !is_reversed || !must_precede(earlier, publish),
                "publishes are out of order",
                earlier_id,
                id
            );
        }
    }

    check_observed_lengths(history);
    check_length(history, ending);
}

/// Returns the time by which the topic had ended or closed.
fn ended_by(history: &History) -> Time {
    let calls = history.calls.iter();
    let ends = calls.filter(|call| call.op == Op::Finish || matches!(call.result, Seen::Closed(_)));

    ends.map(|call| call.span.end).min().unwrap_or(END)
}

/// Returns `true` if `earlier` must have the lower offset, if the two are in one partition.
fn must_precede(earlier: &Publish, later: &Publish) -> bool {
    match (earlier.due, later.due) {
        (Some(first), Some(second)) if first <= second => earlier.span.precedes(later.span),
        _ => earlier.appended_by < later.span.start,
    }
}

/// The stats of the topic count each record that was accepted before they were read.
fn check_observed_lengths(history: &History) {
    for call in &history.calls {
        let Seen::Length(length) = call.result else {
            continue;
        };

        let publishes = history.publishes.iter();
        let accepted =
            publishes.filter(|it| it.is_accepted && !it.is_taken && it.span.precedes(call.span));
        require!(
            length >= accepted.count() as u64,
            "the stats of the topic omit a record",
            call
        );
    }
}

/// Checks that each accepted record is in a partition or still delayed, and only once.
fn check_length(history: &History, ending: &Ending) {
    let publishes = history.publishes.iter();
    let accepted = publishes
        .filter(|it| it.is_accepted && !it.is_taken)
        .count() as u64;

    let Ending {
        appended, delayed, ..
    } = *ending;
    require!(
        appended + delayed == accepted,
        "the log has the wrong length",
        accepted,
        appended,
        delayed
    );

    if let Some(stored) = &ending.stored {
        require!(
            stored.end == appended,
            "a close has left a record unstored",
            stored.end,
            appended
        );
    }
}

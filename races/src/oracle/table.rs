//! A table has the latest value of each key, and reports the last change of each.

use super::evidence::{Group, is_before};
use crate::history::{Call, History, Seen, Span, TableUpdate};
use crate::payload::RecordId;
use crate::scenario::{GroupOp, KEYS, Key, Op, Settings, TableOp, TableSettings};

pub(super) fn check(settings: &Settings, history: &History, groups: &[Group<'_>]) {
    let Some(table) = &settings.table else {
        return;
    };

    check_updates(table, history, groups);
    check_all_received(settings, table, history);

    for key in 0..KEYS {
        let updates = history.table_updates.iter();
        let updates = Vec::from_iter(updates.filter(|it| settings.records.key(it.id) == key));

        check_reads(&reads_of(key, settings, history), &updates);
        check_last_change(&updates, history);
    }
}

/// The handler receives each record once, in order, and after its upstream groups.
fn check_updates(table: &TableSettings, history: &History, groups: &[Group<'_>]) {
    let position_of = |update: &TableUpdate| history.publishes[update.id].position;

    for (index, update) in history.table_updates.iter().enumerate() {
        for earlier in &history.table_updates[..index] {
            let positions = position_of(update).zip(position_of(earlier));
            let is_reversed = positions.is_some_and(|(later, earlier)| is_before(later, earlier));

            require!(
                update.id != earlier.id && !is_reversed,
                "a table's records are out of order",
                update,
                earlier
            );
        }

        for &upstream in &table.after {
            require!(
                groups[upstream].may_have_processed(update.id, update.span.start),
                "a table received a record that was not acknowledged upstream",
                update
            );
        }
    }
}

/// The handler receives every record that is published after the table's creation.
fn check_all_received(settings: &Settings, table: &TableSettings, history: &History) {
    let may_be_stopped = history
        .has_call(|call| call.op.is_close() || matches!(call.op, Op::Group(_, GroupOp::Delete)));
    if may_be_stopped || settings.is_lossy() || !table.after.is_empty() {
        return;
    }

    let is_creation =
        |call: &&Call| call.op == Op::Table(TableOp::Create) && call.result == Seen::Done;
    let created = match history.calls.iter().find(is_creation) {
        Some(call) => call.span.end,
        None if table.is_late => return,
        None => 0,
    };

    for (id, publish) in history.publishes.iter().enumerate() {
        let is_expected = publish.span.start > created && publish.position.is_some();
        let is_received = history.table_updates.iter().any(|update| update.id == id);

        require!(!is_expected || is_received, "a table missed a record", id);
    }
}

/// Returns each value of a key that a call has returned, with the call's span.
fn reads_of(key: Key, settings: &Settings, history: &History) -> Vec<(Span, Option<RecordId>)> {
    let reads = history.calls.iter().filter_map(|call| match call.result {
        Seen::Values(values) => Some((call.span, values[usize::from(key)])),
        Seen::Changed(id) if settings.records.key(id) == key => Some((call.span, Some(id))),
        _ => None,
    });
    reads.collect()
}

/// A read returns the last update that has finished, or a later one, and no older value than an
/// earlier read has returned.
fn check_reads(reads: &[(Span, Option<RecordId>)], updates: &[&TableUpdate]) {
    let version_of = |value| updates.iter().position(|update| Some(update.id) == value);

    for &(span, value) in reads {
        let version = version_of(value);
        let has_begun = version.is_some_and(|version| updates[version].span.start < span.end);
        require!(
            value.is_none() || has_begun,
            "a table returned a value that it was not given",
            span,
            value
        );

        let finished = updates
            .iter()
            .rposition(|update| update.span.precedes(span));
        let earlier = reads.iter().filter(|(earlier, _)| earlier.precedes(span));
        let already_read = earlier.filter_map(|&(_, value)| version_of(value)).max();
        require!(
            version >= finished.max(already_read),
            "a table returned an old value",
            span,
            value
        );
    }
}

/// The ending takes all changes, so the last value of a key is among them.
fn check_last_change(updates: &[&TableUpdate], history: &History) {
    let Some(last) = updates.last() else {
        return;
    };

    require!(
        history.has_call(|call| call.result == Seen::Changed(last.id)),
        "a table did not report a key's last change",
        last
    );
}

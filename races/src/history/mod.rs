//! What the operations of one execution have done and seen.
//!
//! All actors run on one thread of the system, so the history is a thread-local value. No scheduler
//! sees it, and recording an event lets no other actor run.

mod display;
mod events;

use std::cell::{Cell, RefCell};

use loom::sync::atomic::{Ordering, fence};
use ringlog::Position;

pub(crate) use events::{
    Call, Closed, Delivery, END, End, Publish, Seen, Settle, Span, TableUpdate, Tick, Time,
};

use crate::payload::RecordId;

#[derive(Default)]
pub(crate) struct History {
    /// In the order in which they began.
    pub(crate) calls: Vec<Call>,
    /// By the id of the record.
    pub(crate) publishes: Vec<Publish>,
    /// In the order in which the members have seen them.
    pub(crate) deliveries: Vec<Delivery>,
    pub(crate) ticks: Vec<Tick>,
    /// The number of each consumer whose token has been cancelled, and when that happened.
    pub(crate) cancellations: Vec<(usize, Span)>,
    pub(crate) table_updates: Vec<TableUpdate>,
    pub(crate) race: Option<Span>,
}

impl History {
    /// Returns the id of the record at `position`, if anything has revealed it.
    pub(crate) fn id_at(&self, position: Position) -> Option<RecordId> {
        let mut publishes = self.publishes.iter();

        publishes.position(|publish| publish.position == Some(position))
    }

    pub(crate) fn has_call(&self, matches: impl Fn(&Call) -> bool) -> bool {
        self.calls.iter().any(matches)
    }
}

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
    static TIME: Cell<Time> = const { Cell::new(0) };
}

/// Starts the history of another execution. It keeps the memory of the last one.
pub(crate) fn clear() {
    TIME.set(0);
    write(|history| {
        history.calls.clear();
        history.publishes.clear();
        history.deliveries.clear();
        history.ticks.clear();
        history.cancellations.clear();
        history.table_updates.clear();
        history.race = None;
    });
}

/// `read` must not call the library, because another actor could then run.
pub(crate) fn read<R>(read: impl FnOnce(&History) -> R) -> R {
    HISTORY.with_borrow(read)
}

/// `change` must not call the library, because another actor could then run.
pub(crate) fn write<R>(change: impl FnOnce(&mut History) -> R) -> R {
    HISTORY.with_borrow_mut(change)
}

/// Returns the history as text, even while a panic has interrupted a change of it.
pub(crate) fn describe() -> String {
    HISTORY.with(|history| match history.try_borrow() {
        Ok(history) => history.to_string(),
        Err(_) => "the history is being changed".to_owned(),
    })
}

/// Returns a time that is later than all earlier ones.
pub(crate) fn now() -> Time {
    // The oracle expects a call to see the effects of those that ended before it began. Under loom,
    // this fence makes that so. Calls that overlap can still read stale values.
    fence(Ordering::SeqCst);

    TIME.set(TIME.get() + 1);
    TIME.get()
}

/// Returns a span that has begun now, and has not ended.
pub(crate) fn begin() -> Span {
    Span {
        start: now(),
        end: END,
    }
}

pub(crate) fn since(start: Time) -> Span {
    Span { start, end: now() }
}

pub(crate) fn begin_race() {
    let span = begin();
    write(|history| history.race = Some(span));
}

pub(crate) fn end_race() {
    let end = now();
    write(|history| history.race = history.race.map(|race| Span { end, ..race }));
}

/// Records that a record was seen at `position`. Checks that it has no other, and that no other
/// record has this one.
pub(crate) fn locate(id: RecordId, position: Position) {
    let time = now();
    let (other, known) = read(|history| {
        let known = history.publishes.get(id).map(|publish| publish.position);
        (history.id_at(position), known)
    });

    let is_new = other.is_none() && known == Some(None);
    require!(
        is_new || other == Some(id),
        "a position has the wrong record",
        id,
        position
    );

    write(|history| {
        let publish = &mut history.publishes[id];
        publish.position = Some(position);
        publish.appended_by = publish.appended_by.min(time);
    });
}

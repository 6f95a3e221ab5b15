//! Accounts for the records of the in-memory topics.
//!
//! The checker keeps no history. All copies of a payload share a [`Trace`] of what each group did
//! with the record, and dropping the last copy adds that trace to the groups' totals. At the end
//! those totals must equal the broker's counters.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::atomic::{AtomicIsize, AtomicU8, AtomicU64};

use ringlog::stats::GroupStats;
use ringlog::{DeadLetter, DeliveryOrder, Overflow};

pub(super) const PUBLISHERS: usize = 3;
pub(super) const KEYS_PER_PUBLISHER: usize = 5;

/// The payloads that were created or cloned, minus those that were dropped.
pub(super) static LIVE_PAYLOADS: AtomicIsize = AtomicIsize::new(0);

pub(super) struct Event(pub(super) Arc<Trace>);

impl Event {
    pub(super) fn new(trace: Arc<Trace>) -> Self {
        LIVE_PAYLOADS.fetch_add(1, Relaxed);
        Self(trace)
    }
}

impl Clone for Event {
    fn clone(&self) -> Self {
        Self::new(self.0.clone())
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        assert!(
            LIVE_PAYLOADS.fetch_sub(1, Relaxed) > 0,
            "a payload was dropped twice"
        );
    }
}

/// A member has seen the record.
pub(super) const DELIVERED: u8 = 1;
/// A per-record handler has returned `Ok`. It cannot tell whether its lease had expired.
pub(super) const HANDLED: u8 = 2;
/// The broker has accepted an ack.
pub(super) const ACKED: u8 = 4;
const DEAD_LETTERED: u8 = 8;

/// The identity of a record, and its flags in each group of its topic.
pub(super) struct Trace {
    /// Each key belongs to one publisher.
    pub(super) key: usize,
    /// The publisher's count of its records, which therefore increases for each key.
    pub(super) sequence: u64,
    pub(super) flags: Box<[AtomicU8]>,
    pub(super) checkers: Arc<[Arc<Checker>]>,
}

impl Drop for Trace {
    fn drop(&mut self) {
        for (checker, flags) in self.checkers.iter().zip(&self.flags) {
            checker.add_to_totals(flags.load(Relaxed));
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupKind {
    pub(super) order: DeliveryOrder,
    pub(super) overflow: Option<Overflow>,
    pub(super) has_lease: bool,
}

impl GroupKind {
    /// Returns each order with each overflow policy, and a plain group, which uses the fast path.
    pub(super) fn all() -> Vec<Self> {
        let mut kinds = vec![Self {
            order: DeliveryOrder::Partition,
            overflow: None,
            has_lease: false,
        }];
        let policies = [
            Overflow::Block(12),
            Overflow::DropOldest(8),
            Overflow::DropNewest(8),
        ];
        for order in [
            DeliveryOrder::Partition,
            DeliveryOrder::Shared,
            DeliveryOrder::Key,
        ] {
            let policies = policies.map(Some).into_iter().chain([None]);
            kinds.extend(policies.map(|overflow| Self {
                order,
                overflow,
                has_lease: true,
            }));
        }
        kinds
    }

    pub(super) fn is_lossy(self) -> bool {
        matches!(
            self.overflow,
            Some(Overflow::DropOldest(_) | Overflow::DropNewest(_))
        )
    }

    /// Returns whether the group can lose a record that it has already delivered.
    pub(super) fn drops_oldest(self) -> bool {
        matches!(self.overflow, Some(Overflow::DropOldest(_)))
    }
}

/// The number of records with each final outcome, and of each kind of event.
#[derive(Debug, Default)]
pub(super) struct Totals {
    acked: AtomicU64,
    dead_lettered: AtomicU64,
    unsettled: AtomicU64,
    dead_letters_without_payload: AtomicU64,
    pub(super) gaps: AtomicU64,
    pub(super) hangs: AtomicU64,
    pub(super) panics: AtomicU64,
    pub(super) joins: AtomicU64,
}

/// Checks what the members of one group observe. It uses relaxed atomics while the members run, so
/// it hides no data race from ThreadSanitizer.
pub(super) struct Checker {
    pub(super) name: String,
    /// The group's index in [`Trace::flags`].
    pub(super) index: usize,
    pub(super) kind: GroupKind,
    /// For each key, the highest sequence that was delivered (key order) or acked (other orders).
    pub(super) latest: [AtomicU64; PUBLISHERS * KEYS_PER_PUBLISHER],
    pub(super) totals: Totals,
    /// The number of traces that were added to `totals`.
    pub(super) traces: AtomicU64,
}

impl Checker {
    pub(super) fn set_flag(&self, trace: &Trace, flag: u8) {
        const FINAL: u8 = ACKED | DEAD_LETTERED;
        let before = trace.flags[self.index].fetch_or(flag, Relaxed);
        assert!(
            flag & FINAL == 0 || before & FINAL == 0,
            "{}: settled twice",
            self.name
        );
    }

    pub(super) fn on_dead_letter(&self, dead_letter: &DeadLetter<Event>) {
        if let Some(Event(trace)) = dead_letter.payload() {
            self.set_flag(trace, DEAD_LETTERED);
            return;
        }

        assert!(
            self.kind.drops_oldest(),
            "the payload is missing: {dead_letter}"
        );
        self.totals
            .dead_letters_without_payload
            .fetch_add(1, Relaxed);
    }

    fn add_to_totals(&self, flags: u8) {
        let total = if flags & DEAD_LETTERED != 0 {
            &self.totals.dead_lettered
        } else if flags & (HANDLED | ACKED) != 0 {
            &self.totals.acked
        } else {
            let may_be_lost = self.kind.drops_oldest() || (self.kind.is_lossy() && flags == 0);
            assert!(
                may_be_lost,
                "{}: a record with flags {flags:#b} was lost",
                self.name
            );
            &self.totals.unsettled
        };
        total.fetch_add(1, Relaxed);
        self.traces.fetch_add(1, Release);
    }

    /// Compares the totals with the group's final stats.
    pub(super) fn check_totals(&self, stats: &GroupStats, published: u64) {
        let totals = &self.totals;
        let counters = stats.counters;
        let context = format!("{}: {totals:?}, {counters:?}", self.name);

        // A dead letter without a payload cannot set its flag, so its trace counts as unsettled.
        let without_payload = totals.dead_letters_without_payload.load(Relaxed);
        let dead_lettered = totals.dead_lettered.load(Relaxed) + without_payload;
        let dropped = totals.unsettled.load(Relaxed) - without_payload;

        assert_eq!(counters.acked, totals.acked.load(Relaxed), "{context}");
        assert_eq!(counters.dead_lettered, dead_lettered, "{context}");
        assert_eq!(counters.dropped, dropped, "{context}");
        assert_eq!(
            counters.acked + dead_lettered + dropped,
            published,
            "{context}"
        );
        assert_eq!(
            stats.dead_letters + stats.dead_letters_evicted,
            dead_lettered,
            "{context}"
        );
        assert!(totals.gaps.load(Relaxed) <= dropped, "{context}");

        // The run must have reached the case that the group is there to test.
        if self.kind.is_lossy() {
            assert!(dropped > 0, "{context}");
        } else {
            assert!(dead_lettered > 0, "{context}");
        }
    }
}

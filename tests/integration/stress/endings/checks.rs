//! The invariants, which compare the ledger with what the library has reported.

use std::collections::{BTreeSet, HashMap};

use ringlog::error::StorageErrorKind;
use ringlog::stats::GroupStats;
use ringlog::{DeliveryOrder, Error, RecvError};

use super::ledger::{Close, GroupLedger, Ledger, Outcome};
use super::plan::{Fault, Feed, Id, Plan, group_name, key_of};
use crate::support::CloseResultExt;

/// Checks a round whose threads have all ended.
pub(super) fn check_round(plan: &Plan, ledger: &Ledger, close: &Close, stats: &[GroupStats]) {
    let result = close.result.as_ref();
    let is_healthy = is_healthy(plan, ledger);

    for (group, stats) in GroupCheck::all(plan, ledger).zip(stats) {
        group.deliveries_are_valid();
        group.duplicates_have_cause();
        group.counters_match_ledger(stats);

        for outcome in &group.own.outcomes {
            match &outcome.result {
                Ok(()) => group.success_leaves_no_backlog(outcome, stats),
                Err(error) => group.error_has_cause(error, outcome),
            }
        }

        let at_close = &close.ledger.groups[group.index];
        if result.is_ok() {
            group.clean_close_loses_no_record(at_close, stats);
            group.clean_close_hides_no_failure(at_close, stats);
        }
        if is_healthy {
            group.assert_complete(at_close.handled.len(), stats, "a healthy round");
        }
    }

    let has_panicked = plan.feed == Feed::PanickingProducer;
    if has_panicked && plan.finish_at.is_none() && ledger.has_ended_before_close {
        assert!(result.is_err(), "the close hides the producer's panic");
        assert_eq!(close.result.report().panicked_producers, ["t"]);
    }

    let may_lose_dead_letter = GroupCheck::all(plan, ledger)
        .filter(|group| group.own.rejected.is_some() || group.may_lose_retry())
        .any(|group| !plan.is_stored(group.index));
    if is_healthy && !has_panicked && !may_lose_dead_letter {
        result.expect("a healthy round must close cleanly");
    }
}

/// Checks that a restart has delivered all that the stored groups had left, however they ended.
pub(super) fn check_restart(plan: &Plan, ledger: &Ledger) {
    for group in GroupCheck::all(plan, ledger) {
        group.deliveries_are_valid();
        group.duplicates_have_cause();

        if plan.is_stored(group.index) && !plan.is_lossy(group.index) {
            let missing = group.missing_after(group.own.handled.len());
            assert!(
                missing.is_empty(),
                "{} lacks {missing:?} after a restart",
                group.name
            );
        }
    }
}

/// Returns `true` if nothing has kept a group from settling all records before the close returned.
fn is_healthy(plan: &Plan, ledger: &Ledger) -> bool {
    let may_lack_member = ledger.groups.iter().any(|group| group.may_lack_member);

    !plan.interrupts_members() && !may_lack_member && !ledger.has_halted()
}

/// The invariants of one group.
struct GroupCheck<'a> {
    plan: &'a Plan,
    ledger: &'a Ledger,
    index: usize,
    name: String,
    own: &'a GroupLedger,
}

impl<'a> GroupCheck<'a> {
    fn all(plan: &'a Plan, ledger: &'a Ledger) -> impl Iterator<Item = Self> {
        (0..plan.groups.len()).map(move |index| Self {
            plan,
            ledger,
            index,
            name: group_name(index),
            own: &ledger.groups[index],
        })
    }

    /// The group gets only accepted records, after its upstream groups, and in its order.
    fn deliveries_are_valid(&self) {
        let name = &self.name;
        assert!(
            self.own.premature.is_empty(),
            "{name} has overtaken an upstream group"
        );

        let mut seen = BTreeSet::new();
        let mut last_offsets = HashMap::new();
        for &(id, position) in &self.own.handled {
            assert!(
                self.ledger.accepted.contains(&id),
                "{name} got the refused record {id}"
            );

            let sequence = match self.order() {
                DeliveryOrder::Partition => u64::from(position.partition),
                DeliveryOrder::Key => key_of(id),
                _ => continue,
            };
            if seen.insert(id) {
                let last = last_offsets.insert(sequence, position.offset);
                assert!(last < Some(position.offset), "{name} got {id} out of order");
            }
        }
    }

    /// A record is handled twice only if a close has fenced its ack.
    fn duplicates_have_cause(&self) {
        if self.plan.is_stored(self.index) && !is_healthy(self.plan, self.ledger) {
            return;
        }

        let mut seen = BTreeSet::new();
        for (id, _) in &self.own.handled {
            assert!(seen.insert(id), "{} has handled {id} twice", self.name);
        }
    }

    /// A failed record becomes a dead letter if it is overwritten before its retry.
    fn may_lose_retry(&self) -> bool {
        let fault = &self.plan.groups[self.index].fault;

        self.plan.is_lossy(self.index) && matches!(fault, Some(Fault::Transient))
    }

    fn counters_match_ledger(&self, stats: &GroupStats) {
        let counters = &stats.counters;
        let max_dead_letters = if self.may_lose_retry() {
            counters.retried
        } else {
            u64::from(self.own.rejected.is_some())
        };

        assert!(stats.is_consistent(), "{stats:?}");
        assert!(counters.acked <= self.own.handled.len() as u64, "{stats:?}");
        assert!(counters.dead_lettered <= max_dead_letters, "{stats:?}");

        if !self.plan.is_lossy(self.index) {
            assert_eq!(dropped(stats), 0, "{stats:?}");
        }
    }

    fn success_leaves_no_backlog(&self, outcome: &Outcome, stats: &GroupStats) {
        // Other members may own partitions, or still have records in flight after a close.
        let is_cut_short = outcome.was_closing && !is_healthy(self.plan, self.ledger);
        let is_partial =
            !outcome.was_only_member && (self.order() == DeliveryOrder::Partition || is_cut_short);

        if !is_partial {
            self.assert_complete(outcome.handled, stats, "a consumer's success");
        }
    }

    fn error_has_cause(&self, error: &Error, outcome: &Outcome) {
        let has_halted = self.here_or_upstream(self.index, &|group| group.has_halted);
        let is_cut_short = outcome.was_closing && !is_healthy(self.plan, self.ledger);

        // A repair can remove a halt just after that has ended the consumer.
        let is_repaired =
            has_halted && self.here_or_upstream(self.index, &|group| group.is_repaired);

        let has_cause = match error {
            Error::Halted(halt) => has_halted && halt.error == "planned halt",
            Error::Incomplete { .. } => is_cut_short || is_repaired,
            Error::Storage(error) => is_cut_short && error.kind() == StorageErrorKind::Closed,
            Error::Recv(RecvError::Storage(StorageErrorKind::Closed)) => is_cut_short,
            _ => false,
        };
        assert!(
            has_cause,
            "a consumer of {} has failed without cause: {error}",
            self.name
        );
    }

    fn clean_close_loses_no_record(&self, at_close: &GroupLedger, stats: &GroupStats) {
        let plan = &self.plan.groups[self.index];

        // An ephemeral group gives up its backlog if its last member is stopped, or returns the
        // halt of an upstream group.
        let is_halt = |outcome: &Outcome| matches!(outcome.result, Err(Error::Halted(_)));
        let may_have_left = self.own.may_lack_member || self.own.outcomes.iter().any(is_halt);

        let may_have_backlog = self.plan.is_stored(self.index)
            || plan.drops_records()
            || (plan.is_ephemeral && may_have_left);
        if !may_have_backlog {
            self.assert_complete(at_close.handled.len(), stats, "a clean close");
        }
    }

    fn clean_close_hides_no_failure(&self, at_close: &GroupLedger, stats: &GroupStats) {
        // The close may then not have waited for the nack that follows a handler's failure.
        if self.plan.interrupts_members() || self.own.may_lack_member {
            return;
        }

        let is_halted = at_close.has_halted && !at_close.is_repaired;
        assert!(!is_halted, "the close hides the halt of {}", self.name);

        let loses_dead_letter =
            stats.counters.dead_lettered > 0 && !self.plan.is_stored(self.index);
        assert!(
            !loses_dead_letter,
            "the close hides a dead letter of {}",
            self.name
        );
    }

    /// Asserts that the first `calls` have handled every record that is not counted as lost.
    fn assert_complete(&self, calls: usize, stats: &GroupStats, event: &str) {
        let missing = self.missing_after(calls);
        let mut dropped = dropped(stats);
        if self.may_lose_retry() {
            dropped += stats.counters.dead_lettered;
        }

        assert!(
            missing.len() as u64 <= dropped,
            "{} lacks {missing:?} after {event}, and has dropped {dropped}",
            self.name
        );
    }

    /// Returns the accepted records that are neither rejected nor handled by the first `calls`.
    fn missing_after(&self, calls: usize) -> BTreeSet<Id> {
        let mut missing = self.ledger.accepted.clone();
        for (id, _) in &self.own.handled[..calls] {
            missing.remove(id);
        }

        missing.retain(|&id| !self.here_or_upstream(self.index, &|g| g.rejected == Some(id)));
        missing
    }

    /// Returns `true` if `condition` holds for `group`, or for one that it runs after at any depth.
    fn here_or_upstream(&self, group: usize, condition: &dyn Fn(&GroupLedger) -> bool) -> bool {
        let upstream = &self.plan.groups[group].upstream;

        condition(&self.ledger.groups[group])
            || upstream
                .iter()
                .any(|&up| self.here_or_upstream(up, condition))
    }

    fn order(&self) -> DeliveryOrder {
        self.plan.groups[self.index].order
    }
}

/// Returns the number of records that a policy of the group or of the topic has dropped.
fn dropped(stats: &GroupStats) -> u64 {
    stats.counters.dropped + stats.counters.skipped
}

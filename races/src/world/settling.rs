//! Settling the records of a batch or a receipt, and recording that.

use std::io;

use ringlog::error::SettleError;
use ringlog::{Batch, Failure, Receipt};

use super::clock::PERIOD;
use crate::history::{self, Settle, Span};
use crate::payload::Payload;
use crate::scenario::{Outcome, Settlement};

type Settled = Result<(), SettleError>;

/// The methods that a batch and a receipt have in common.
pub(super) trait Settles {
    fn ack(self) -> Settled;
    fn nack(self, failure: Failure) -> Settled;
    fn release(self) -> Settled;
    fn settle(&self, offset: u64, result: Result<(), Failure>) -> Settled;
    fn ack_through(&self, offset: u64) -> Settled;
}

macro_rules! settles {
    ($type:ty) => {
        impl Settles for $type {
            fn ack(self) -> Settled {
                self.ack()
            }

            fn nack(self, failure: Failure) -> Settled {
                self.nack(failure)
            }

            fn release(self) -> Settled {
                self.release()
            }

            fn settle(&self, offset: u64, result: Result<(), Failure>) -> Settled {
                self.settle(offset, result)
            }

            fn ack_through(&self, offset: u64) -> Settled {
                self.ack_through(offset)
            }
        }
    };
}

settles!(Batch<'_, Payload>);
settles!(Receipt);

/// The deliveries of a batch or a receipt, as their indexes in the history.
pub(super) struct InFlight {
    pub(super) deliveries: Vec<usize>,
    /// If there are no deliveries, the index of the tick in the history.
    pub(super) tick: Option<usize>,
    pub(super) group: usize,
    /// Whether a failure of one record also releases the later ones.
    pub(super) is_partition_order: bool,
}

impl InFlight {
    /// Settles some or all of `records`, and returns them unless the call has consumed them.
    pub(super) fn settle<R: Settles>(&self, records: R, settlement: Settlement) -> Option<R> {
        let Settlement::Rest(outcome) = settlement else {
            self.settle_part(&records, settlement);
            return Some(records);
        };

        let open = self.open();
        let span = record_settle(&open, effect_on(&open, outcome), || match outcome {
            Outcome::Ack => records.ack(),
            Outcome::Release => records.release(),
            _ => records.nack(result_of(outcome).unwrap_err()),
        });

        self.record_end_of_tick(outcome, span);
        None
    }

    /// Records the outcome of a tick, if this is one.
    pub(super) fn record_end_of_tick(&self, outcome: Outcome, span: Span) {
        if let Some(tick) = self.tick
            && !matches!(outcome, Outcome::Ack | Outcome::Release | Outcome::Postpone)
        {
            history::write(|history| history.ticks[tick].failure = Some(span));
        }
    }

    /// Settles one record, or a first part of them.
    pub(super) fn settle_part(&self, records: &impl Settles, settlement: Settlement) {
        let open = self.open();
        if open.is_empty() {
            return;
        }

        let (chosen, later) = choose(&open, settlement);
        let last = chosen[chosen.len() - 1];
        let offset = history::read(|history| history.deliveries[last].position.offset);

        let outcome = outcome_of(settlement);
        let span = record_settle(chosen, outcome, || match settlement {
            Settlement::AckThrough => records.ack_through(offset),
            _ => records.settle(offset, result_of(outcome)),
        });

        if outcome.gives_back() && self.is_partition_order {
            record_unconfirmed(later, Outcome::Release, span);
        }
    }

    /// Returns the deliveries that are not settled yet.
    pub(super) fn open(&self) -> Vec<usize> {
        history::read(|history| {
            let deliveries = self.deliveries.iter().copied();
            Vec::from_iter(deliveries.filter(|&index| history.deliveries[index].is_open()))
        })
    }
}

/// Returns what happens to the `open` records if one call gives them all this outcome. A rejection of
/// several is an ordinary failure.
pub(super) fn effect_on(open: &[usize], outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Reject if open.len() > 1 => Outcome::Nack,
        outcome => outcome,
    }
}

/// Returns those of the `open` records that a settlement covers, and those after them.
pub(super) fn choose<T>(open: &[T], settlement: Settlement) -> (&[T], &[T]) {
    let last = open.len().saturating_sub(1);

    match settlement {
        _ if open.len() <= 1 => (open, &[]),
        Settlement::Rest(_) => (open, &[]),
        Settlement::First(_) => open.split_at(1),
        Settlement::Last(_) => (&open[last..], &[]),
        Settlement::AckThrough => open.split_at(last),
    }
}

pub(super) fn outcome_of(settlement: Settlement) -> Outcome {
    match settlement {
        Settlement::Rest(outcome) | Settlement::First(outcome) | Settlement::Last(outcome) => {
            outcome
        }
        Settlement::AckThrough => Outcome::Ack,
    }
}

pub(super) fn result_of(outcome: Outcome) -> Result<(), Failure> {
    match outcome {
        Outcome::Ack => Ok(()),
        Outcome::Nack => Err(io::Error::other("nack").into()),
        Outcome::Reject => Err(Failure::reject(io::Error::other("reject"))),
        Outcome::Postpone | Outcome::Release => Err(Failure::postpone(PERIOD)),
    }
}

/// Makes a call that settles `deliveries`, and records its result. Returns its span.
pub(super) fn record_settle(
    deliveries: &[usize],
    outcome: Outcome,
    settle: impl FnOnce() -> Settled,
) -> Span {
    let begun = history::begin();
    record_unconfirmed(deliveries, outcome, begun);

    let is_accepted = settle().is_ok();
    let span = history::since(begun.start);
    end_settles(deliveries, span, Some(is_accepted));
    span
}

/// Records a settle of `deliveries` whose result is not known.
pub(super) fn record_unconfirmed(deliveries: &[usize], outcome: Outcome, span: Span) {
    let settle = Settle {
        span,
        outcome,
        is_accepted: None,
    };

    history::write(|history| {
        for &index in deliveries {
            history.deliveries[index].settles.push(settle);
        }
    });
}

/// Completes the settles of `deliveries` that began at the start of `span`.
pub(super) fn end_settles(deliveries: &[usize], span: Span, is_accepted: Option<bool>) {
    history::write(|history| {
        for &index in deliveries {
            for settle in &mut history.deliveries[index].settles {
                if settle.span.start == span.start {
                    settle.span = span;
                    settle.is_accepted = is_accepted;
                }
            }
        }
    });
}

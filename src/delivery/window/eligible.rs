//! Finding the records in a window that may be delivered next.

use std::ops::Range;

use super::failures::Failures;
use super::spans::{Class, Deferral, Spans, State};
use crate::delivery::config::WindowConfig;
use crate::time::Timestamp;

/// Which records an attempt to acquire prefers. If it finds none, the next attempt uses the
/// [fallback](Self::fallback).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Only the records outside the retry queue.
    Others,
    /// The due record of the queue that follows the last one delivered, so that records which keep
    /// failing cannot starve the later ones.
    Retry,
    /// The lowest record of either kind. A retry that cannot be read must not hold that one up.
    Lowest,
}

impl Turn {
    #[inline]
    pub(in crate::delivery) fn fallback(self) -> Option<Self> {
        match self {
            Self::Others => Some(Self::Retry),
            Self::Retry => Some(Self::Lowest),
            Self::Lowest => None,
        }
    }
}

/// The lowest consecutive records in the window that may be delivered together.
pub(crate) struct Eligible {
    /// An empty range at the end of the window if there are none.
    pub(crate) offsets: Range<u64>,
    /// How many new records may join the delivery. If any may, `offsets` ends where the window
    /// does.
    pub(crate) room: u64,
    /// When the next retry is due, or `Timestamp::MAX`.
    pub(crate) next_due: Timestamp,
}

/// The new records that the next delivery could have, if the log had them all.
pub(crate) struct NextBatch {
    pub(crate) offsets: Range<u64>,
    /// When the next retry is due, or `Timestamp::MAX`.
    pub(crate) retry_due: Timestamp,
}

impl Eligible {
    #[inline]
    pub(super) fn new(offsets: Range<u64>, room: u64) -> Self {
        Self {
            offsets,
            room,
            next_due: Timestamp::MAX,
        }
    }

    /// Finds the eligible records of a window that has `room` for new ones.
    #[inline]
    pub(super) fn find(
        spans: &Spans,
        config: &WindowConfig,
        holds_postponed: bool,
        failures: Option<&Failures>,
        room: u64,
        now: Timestamp,
    ) -> Self {
        let only_new = Self::new(spans.next()..spans.next(), room);

        if spans.has(Class::Pending) {
            only_new.with_pending_spans(spans, config, holds_postponed, failures, now)
        } else {
            only_new
        }
    }

    /// Puts the window's own records before the new ones.
    fn with_pending_spans(
        self,
        spans: &Spans,
        config: &WindowConfig,
        holds_postponed: bool,
        failures: Option<&Failures>,
        now: Timestamp,
    ) -> Self {
        let assigns_blame = config.retry.max_attempts().is_some() || config.halts_on_failure;
        let rejected_end = failures.map_or(0, |failures| failures.rejected_end);

        let mut found: Option<Range<u64>> = None;
        let mut next_due = Timestamp::MAX;
        let mut reaches_end = true;

        for span in spans.of_class(Class::Pending) {
            // No record may overtake a halt, or a retry that waits in the window.
            let waits_until = match span.state {
                State::Halted => Some(Timestamp::MAX),
                _ => span.retry_time(holds_postponed).filter(|&due| due > now),
            };
            if let Some(due) = waits_until {
                next_due = due;
                reaches_end = false;
                break;
            }

            let first = span.offsets.start;

            // A record that has failed and could be exhausted, be rejected or halt is delivered alone,
            // so that its failure is not blamed on the records beside it. So is a deferred record: its
            // batch might never succeed, if the batch's output exceeds the capacity of a topic.
            let may_be_blamed = assigns_blame || first < rejected_end;
            let is_alone =
                (may_be_blamed && span.attempts > 0) || span.deferral == Deferral::Backpressure;

            if let Some(offsets) = &mut found {
                if is_alone || first != offsets.end {
                    reaches_end = false;
                    break;
                }

                offsets.end = span.offsets.end;
            } else if is_alone {
                found = Some(first..first + 1);
                reaches_end = false;
                break;
            } else {
                found = Some(span.offsets.clone());
            }
        }

        // A delivery is consecutive, so new records can only follow the window's last record.
        let offsets = found.unwrap_or(self.offsets);
        let has_room = reaches_end && offsets.end == spans.next();

        Self {
            offsets,
            room: if has_room { self.room } else { 0 },
            next_due,
        }
    }
}

//! Finding the records in a window that may be delivered next.

use std::ops::Range;

use super::spans::{Class, Spans, State};
use crate::delivery::config::WindowConfig;
use crate::time::Timestamp;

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

impl Eligible {
    /// Finds the eligible records, passing over the retries below `first_retry`.
    #[inline]
    pub(super) fn find(
        spans: &Spans,
        config: &WindowConfig,
        first_retry: u64,
        now: Timestamp,
    ) -> Self {
        let only_new = Self {
            offsets: spans.next()..spans.next(),
            room: config.max_in_flight.saturating_sub(spans.unsettled()),
            next_due: Timestamp::MAX,
        };

        if spans.has(Class::Pending) {
            only_new.with_pending_spans(spans, config, first_retry, now)
        } else {
            only_new
        }
    }

    /// Puts the window's own records before the new ones. Apart from retries, this visits at most
    /// two spans, because equal neighbors are merged.
    fn with_pending_spans(
        self,
        spans: &Spans,
        config: &WindowConfig,
        first_retry: u64,
        now: Timestamp,
    ) -> Self {
        let can_exhaust = config.retry.max_attempts().is_some();

        let mut found: Option<Range<u64>> = None;
        let mut next_due = Timestamp::MAX;
        let mut reaches_end = true;

        for span in spans.of_class(Class::Pending) {
            // Equal retries share a span, so `first_retry` can be in the middle of one.
            let first_due = match span.state {
                State::Pending => Some(span.offsets.start),
                State::Retry(due) if due <= now => {
                    let first = span.offsets.start.max(first_retry);
                    (first < span.offsets.end).then_some(first)
                }
                State::Retry(due) => {
                    next_due = next_due.min(due);

                    // In partition order, no record may overtake a retry.
                    if config.is_partition_order() {
                        reaches_end = false;
                        break;
                    }
                    None
                }
                _ => None,
            };

            // A record that has failed and could be exhausted is delivered alone, so that its
            // failure is not blamed on the records beside it. So is a deferred record: its batch
            // might never succeed, if the batch's output exceeds the capacity of a topic.
            let is_alone = (can_exhaust && span.attempts > 0) || span.was_deferred;

            if let Some(offsets) = &mut found {
                if is_alone || first_due != Some(offsets.end) {
                    reaches_end = false;
                    break;
                }

                offsets.end = span.offsets.end;
            } else if let Some(first) = first_due {
                if is_alone {
                    found = Some(first..first + 1);
                    reaches_end = false;
                    break;
                }

                found = Some(first..span.offsets.end);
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

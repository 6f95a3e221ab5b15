//! Applies a group's filter and conflation to the new records of one partition.
//!
//! # Protocol
//!
//! 1. A thread reads the end of the group's queue under the window's lock.
//! 2. It borrows the next records and computes a [`FilterResult`] for each, without a lock, because that
//!    runs user code.
//! 3. It offers the results to the window, which ignores those that another thread has offered.
//!
//! A member does this before each acquire. If the group has a capacity of its own, so does a
//! publisher that has reached the group's limit, because filtered records use none of that
//! capacity. It then waits for the window's lock. If a blocking group is still full, the publisher
//! applies the filter to its own record, which passes the limit if the filter rejects it.
//!
//! A member filters a long backlog in several steps, so that its task can yield between them.

use std::any::Any;
use std::cell::Cell;
use std::iter;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use super::history::{History, Loaded};
use super::membership::Membership;
use crate::delivery::cursor::{Cursor, Effects, UpstreamState};
use crate::delivery::intake::FilterResult;
use crate::delivery::progress::Progress;
use crate::log::Log;
use crate::ring::{Advance, AdvanceSequence, Reader};
use crate::sync::unwind;

/// Applies a group's filters to a value of the topic's payload type. It can panic.
pub(crate) type AnyFilter = dyn Fn(&dyn Any) -> bool + Send + Sync;

/// Appends the filter's results for the records that a reader has borrowed. It does not panic.
pub(crate) type BatchFilter = dyn Fn(&Reader, &mut Vec<FilterResult>) + Send + Sync;

#[cfg(ringlog_loom)]
use loom::thread_local;

/// How deeply calls to filters and to `clone` may nest. Either can publish, and that publish can
/// need to call them again.
const MAX_DEPTH: u32 = 2;

thread_local! {
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static DEPTH: Cell<u32> = Cell::new(0);
}

/// Calls `f`, which must not unwind, with `false` if it is nested too deeply to run user code.
pub(super) fn limit_nesting<R>(f: impl FnOnce(bool) -> R) -> R {
    let depth = DEPTH.with(|depth| depth.replace(depth.get() + 1));
    let result = f(depth < MAX_DEPTH);
    DEPTH.with(|current| current.set(depth));
    result
}

pub(super) struct Selector {
    pub(super) select: Arc<BatchFilter>,
    /// The group's filter, which a blocked publisher applies to a record that is not published yet.
    pub(super) early_filter: Option<Arc<AnyFilter>>,
    pub(super) cursor: Arc<Cursor>,
    pub(super) log: Arc<Log>,
    pub(super) history: Option<Arc<History>>,
    pub(super) partition: u32,
    /// Set before the group can have members.
    pub(super) membership: OnceLock<Weak<Membership>>,
}

impl Selector {
    /// Offers the new records below `end` to the window, as far as they are published and the
    /// upstream groups have committed them. Returns the first offset that is left.
    ///
    /// Each record is subtracted from `budget`, and the call returns when that reaches zero.
    pub(super) fn filter_new_records(
        &self,
        reader: &mut Reader,
        end: u64,
        budget: &mut u64,
        apply: impl Fn(Effects),
    ) -> u64 {
        self.filter_with(
            |offset| self.cursor.upstream_state(offset),
            reader,
            end,
            budget,
            apply,
        )
    }

    /// Does what [`filter_new_records`](Self::filter_new_records) does, for the records that `upstream_state` allows.
    fn filter_with(
        &self,
        upstream_state: impl Fn(u64) -> UpstreamState,
        reader: &mut Reader,
        end: u64,
        budget: &mut u64,
        apply: impl Fn(Effects),
    ) -> u64 {
        let mut results = Vec::new();
        // A group can be far behind in an external log. Its queue must not grow with its lag.
        let max_queued = self
            .history
            .as_ref()
            .map_or(u64::MAX, |_| self.log.ring().capacity());
        let unfiltered = |progress: &Progress| match progress.queued() < max_queued {
            true => progress.unfiltered(end),
            false => u64::MAX..u64::MAX,
        };
        let mut offsets = self.cursor.inspect(unfiltered);
        while !offsets.is_empty() && *budget > 0 {
            let first = offsets.start;
            match upstream_state(first) {
                UpstreamState::Withheld(_) => {
                    self.trim(&apply);
                    results.push(FilterResult::Withheld);
                }
                UpstreamState::Processed(limit) => {
                    let max = (limit.min(offsets.end) - first).min(*budget);
                    match reader.fetch_with_copies(first, max) {
                        Some(0) => break,
                        Some(count) => self.call_filter(reader, count, &mut results),
                        None => match self.history.as_ref().map(|h| h.load(first, reader)) {
                            Some(Loaded::Copies) => continue,
                            Some(Loaded::Unavailable) => break,
                            Some(Loaded::Unreadable) => return u64::MAX,
                            // The record is lost, but a member that has pinned its page could
                            // deliver it. Only a group that keeps copies still needs a result
                            // after the trim.
                            Some(Loaded::Removed) | None => {
                                self.trim(&apply);
                                results.push(FilterResult::Accept);
                            }
                        },
                    }
                }
            }
            *budget = budget.saturating_sub(results.len() as u64);

            let effects;
            (offsets, effects) = self.cursor.update(|progress| {
                progress.apply_filter_results(first, results.drain(..));
                unfiltered(progress)
            });
            apply(effects);
        }
        offsets.start
    }

    /// Appends the filter's results for the `count` records that `reader` has borrowed.
    fn call_filter(&self, reader: &Reader, count: u64, results: &mut Vec<FilterResult>) {
        limit_nesting(|may_run| {
            if may_run {
                (self.select)(reader, results);
            } else {
                let message = "filters that call into the broker are nested too deeply";
                results.extend(iter::repeat_n(
                    FilterResult::Failed(message.into()),
                    count as usize,
                ));
            }
        });
    }

    /// Calls the filter again for the one record that `reader` has borrowed.
    pub(super) fn repeat_filter(&self, reader: &Reader) -> FilterResult {
        let mut results = Vec::new();
        self.call_filter(reader, 1, &mut results);

        debug_assert_eq!(results.len(), 1);
        results.swap_remove(0)
    }

    /// Skips the records that the log has lost.
    fn trim(&self, apply: impl Fn(Effects)) {
        let (start, _) = self.log.bounds_for(self.cursor.sequence());
        if self.cursor.sequence().offset() < start.offset {
            self.log.count_dropped(start.offset);
            apply(self.cursor.update(|progress| progress.skip_to(start)).1);
        }
    }

    fn filter_as_publisher(&self, end: u64) -> u64 {
        let mut reader = Reader::new(self.log.ring().clone());
        let mut budget = u64::MAX;

        // A record that the filter rejects must use no capacity while it waits to be stored. The
        // ring still has it, and members acquire only stored records, whatever the results are.
        let upstream_state = |offset| self.cursor.upstream_state_below(offset, u64::MAX);
        let apply = |effects| self.apply_as_publisher(effects);
        self.filter_with(upstream_state, &mut reader, end, &mut budget, apply)
    }

    fn apply_as_publisher(&self, effects: Effects) {
        if effects.sequence_moved {
            self.log.after_commit();
        }
        let membership = self.membership.get().and_then(Weak::upgrade);
        membership.inspect(|membership| membership.apply(self.partition, effects));
    }

    /// Returns why a publisher cannot continue after it has filtered the records below
    /// `first_unfiltered`, in a log that ends at `end`.
    pub(super) fn why_blocked(&self, first_unfiltered: u64, end: u64) -> Advance {
        let is_unpublished =
            first_unfiltered < end && !self.cursor.awaits_upstream(first_unfiltered);
        if is_unpublished {
            Advance::Unpublished
        } else {
            Advance::Full
        }
    }

    /// Filters the records below `end`. Returns how far it got, and the records that the group
    /// still needs.
    pub(super) fn needed_records(&self, end: u64) -> (u64, Vec<Range<u64>>) {
        let end = end.min(self.filter_as_publisher(end));
        self.cursor
            .inspect(|progress| (end, progress.needed_records(progress.accepted_end())))
    }
}

impl AdvanceSequence for Selector {
    fn advance(&self, end: u64) -> Advance {
        // The sequence is not the offset of the oldest queued record, so the log cannot tell which
        // capacity an expiry has freed.
        self.skip_expired();
        let first_unfiltered = self.filter_as_publisher(end);
        let sequence = self
            .cursor
            .queue_sequence()
            .expect("the group's overflow policy blocks");
        match sequence.offset() + sequence.capacity > end {
            true => Advance::Done,
            false => self.why_blocked(first_unfiltered, end),
        }
    }

    fn skip_expired(&self) {
        self.trim(|effects| self.apply_as_publisher(effects));
    }

    fn has_exemptions(&self) -> bool {
        self.early_filter.is_some()
    }

    fn exempts(&self, value: &dyn Any) -> bool {
        let Some(filter) = &self.early_filter else {
            return false;
        };

        // A record whose filter fails needs a place in the queue, where it is retried.
        limit_nesting(|may_run| may_run && unwind::contain(|| filter(value)) == Some(false))
    }
}

//! Applies a group's filter and conflation to the new records of one partition.
//!
//! # Protocol
//!
//! 1. A thread reads the end of the group's queue under the window's lock.
//! 2. It borrows the next records and computes a [`Verdict`] for each, without a lock, because that
//!    runs user code.
//! 3. It offers the verdicts to the window, which ignores those that another thread has offered.
//!
//! A member does this before each acquire. If the group has a capacity of its own, so does a
//! publisher that has reached the group's limit, because filtered records use none of that
//! capacity. It then waits for the window's lock. If a blocking group is still full, the publisher
//! applies the filter to its own record, which passes the limit if the filter rejects it.
//!
//! A member examines a long backlog in several steps, so that its task can yield between them.

use std::any::Any;
use std::cell::Cell;
use std::iter;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use super::history::{History, Loaded};
use super::membership::Membership;
use crate::delivery::cursor::{Cursor, Effects, UpstreamState};
use crate::delivery::window::{Verdict, Window};
use crate::log::Log;
use crate::ring::{Advance, AdvanceSequence, Reader};
use crate::sync::unwind;

/// Applies a group's filters to a value of the topic's payload type. It can panic.
pub(crate) type AnyFilter = dyn Fn(&dyn Any) -> bool + Send + Sync;

/// Appends the verdicts for the records that a reader has borrowed. It does not panic.
pub(crate) type ComputeVerdicts = dyn Fn(&Reader, &mut Vec<Verdict>) + Send + Sync;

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
    pub(super) select: Arc<ComputeVerdicts>,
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
    pub(super) fn examine(
        &self,
        reader: &mut Reader,
        end: u64,
        budget: &mut u64,
        apply: impl Fn(Effects),
    ) -> u64 {
        self.examine_with(
            |offset| self.cursor.upstream_state(offset),
            reader,
            end,
            budget,
            apply,
        )
    }

    /// Does what [`examine`](Self::examine) does, for the records that `upstream_state` allows.
    fn examine_with(
        &self,
        upstream_state: impl Fn(u64) -> UpstreamState,
        reader: &mut Reader,
        end: u64,
        budget: &mut u64,
        apply: impl Fn(Effects),
    ) -> u64 {
        let mut verdicts = Vec::new();
        // A group can be far behind in an external log. Its queue must not grow with its lag.
        let max_queued = self
            .history
            .as_ref()
            .map_or(u64::MAX, |_| self.log.ring().capacity());
        let unexamined = |window: &Window| match window.queued() < max_queued {
            true => window.unexamined(end),
            false => u64::MAX..u64::MAX,
        };
        let mut offsets = self.cursor.inspect(unexamined);
        while !offsets.is_empty() && *budget > 0 {
            let first = offsets.start;
            match upstream_state(first) {
                UpstreamState::Withheld(_) => {
                    self.trim(&apply);
                    verdicts.push(Verdict::Withheld);
                }
                UpstreamState::Processed(limit) => {
                    let max = (limit.min(offsets.end) - first).min(*budget);
                    match reader.fetch_with_copies(first, max) {
                        Some(0) => break,
                        Some(count) => self.compute_verdicts(reader, count, &mut verdicts),
                        None => match self.history.as_ref().map(|h| h.load(first, reader)) {
                            Some(Loaded::Copies) => continue,
                            Some(Loaded::Unavailable) => break,
                            Some(Loaded::Unreadable) => return u64::MAX,
                            // The record is lost, but a member that has pinned its page could
                            // deliver it. Only a group that keeps copies still needs a verdict
                            // after the trim.
                            Some(Loaded::Removed) | None => {
                                self.trim(&apply);
                                verdicts.push(Verdict::Accept);
                            }
                        },
                    }
                }
            }
            *budget = budget.saturating_sub(verdicts.len() as u64);

            let effects;
            (offsets, effects) = self.cursor.update(|window| {
                window.apply_verdicts(first, verdicts.drain(..));
                unexamined(window)
            });
            apply(effects);
        }
        offsets.start
    }

    /// Appends the verdicts for the `count` records that `reader` has borrowed.
    fn compute_verdicts(&self, reader: &Reader, count: u64, verdicts: &mut Vec<Verdict>) {
        limit_nesting(|may_run| {
            if may_run {
                (self.select)(reader, verdicts);
            } else {
                let message = "filters that call into the broker are nested too deeply";
                verdicts.extend(iter::repeat_n(
                    Verdict::Failed(message.into()),
                    count as usize,
                ));
            }
        });
    }

    /// Computes the verdict again for the one record that `reader` has borrowed.
    pub(super) fn repeat_verdict(&self, reader: &Reader) -> Verdict {
        let mut verdicts = Vec::new();
        self.compute_verdicts(reader, 1, &mut verdicts);

        debug_assert_eq!(verdicts.len(), 1);
        verdicts.swap_remove(0)
    }

    /// Skips the records that the log has lost.
    fn trim(&self, apply: impl Fn(Effects)) {
        let (start, _) = self.log.bounds_for(self.cursor.sequence());
        if self.cursor.sequence().offset() < start.offset {
            self.log.count_dropped(start.offset);
            apply(self.cursor.update(|window| window.trim(start)).1);
        }
    }

    fn examine_as_publisher(&self, end: u64) -> u64 {
        let mut reader = Reader::new(self.log.ring().clone());
        let mut budget = u64::MAX;

        // A record that the filter rejects must use no capacity while it waits to be stored. The
        // ring still has it, and members acquire only stored records, whatever the verdicts are.
        let upstream_state = |offset| self.cursor.upstream_state_below(offset, u64::MAX);
        let apply = |effects| self.apply_as_publisher(effects);
        self.examine_with(upstream_state, &mut reader, end, &mut budget, apply)
    }

    fn apply_as_publisher(&self, effects: Effects) {
        if effects.sequence_moved {
            self.log.after_commit();
        }
        let membership = self.membership.get().and_then(Weak::upgrade);
        membership.inspect(|membership| membership.apply(self.partition, effects));
    }

    /// Returns why a publisher cannot continue after it has examined the records below
    /// `examined_end`, in a log that ends at `end`.
    pub(super) fn obstacle(&self, examined_end: u64, end: u64) -> Advance {
        let is_unpublished = examined_end < end && !self.cursor.awaits_upstream(examined_end);
        if is_unpublished {
            Advance::Unpublished
        } else {
            Advance::Full
        }
    }

    /// Examines the records below `end`. Returns how far it got, and the records that the group
    /// still needs.
    pub(super) fn needed_records(&self, end: u64) -> (u64, Vec<Range<u64>>) {
        let end = end.min(self.examine_as_publisher(end));
        self.cursor
            .inspect(|window| (end, window.needed_records(window.accepted_end())))
    }
}

impl AdvanceSequence for Selector {
    fn advance(&self, end: u64) -> Advance {
        // The sequence is not the offset of the oldest queued record, so the log cannot tell which
        // capacity an expiry has freed.
        self.skip_expired();
        let examined_end = self.examine_as_publisher(end);
        let sequence = self
            .cursor
            .queue_sequence()
            .expect("the group's overflow policy blocks");
        match sequence.offset() + sequence.capacity > end {
            true => Advance::Done,
            false => self.obstacle(examined_end, end),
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

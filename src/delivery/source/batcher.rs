//! Batches by size or time.
//!
//! A member with a [`Batcher`] leaves new records in the log until their batch is *due*. It holds
//! nothing meanwhile, so no lease runs, and a seek, a pause, a rebalance or a stop needs no special
//! treatment. A batch is due when one of these is true:
//!
//! - It has its full size, or as many records as the window could deliver.
//! - `max_wait` has passed since the member first saw one of its records. On a topic with a
//!   `max_age`, that time counts from the publish, so that no record expires because of the wait.
//! - The group's backlog is at its limit, and an upstream group has yet to commit the rest. That
//!   group may be waiting for a batch too.
//! - Its records use half of the topic's byte limit, so that publishers may soon have to wait. A
//!   publisher that needs more than the other half makes the batch due itself.
//!
//! The window does not ask the batcher about redeliveries, or about records that a drain or a close
//! has made due. It decides under the cursor's lock, so another member cannot shorten a batch
//! between the decision and the delivery.
//!
//! Some records of a batch may have to be read from storage, which the window's fetch cannot do.
//! The member borrows those after unlocking.

use std::ops::Range;
use std::time::Duration;

use crate::delivery::acquire::NewRecords;
use crate::delivery::wake_on::WakeOn;
use crate::log::{ClockReading, Log};
use crate::ring::Reader;
use crate::time::Timestamp;

/// The setting of `MemberConfig::batch`.
#[derive(Clone, Copy)]
pub(crate) struct BatchLimits {
    pub(crate) size: u64,
    pub(crate) max_wait: Duration,
}

/// The limits of a topic and a group that a batch must not reach while it waits.
#[derive(Clone, Copy)]
pub(crate) struct BacklogLimits {
    /// The number of uncommitted records at which publishers wait or records are dropped.
    pub(crate) records: Option<u64>,
    pub(crate) bytes: Option<u64>,
    pub(crate) has_max_age: bool,
}

/// Decides when one member's next batch in one partition is due.
pub(crate) struct Batcher {
    limits: BatchLimits,
    backlog: BacklogLimits,
    /// The number of records that fill a batch in the current acquire.
    size: u64,
    /// The end of the published records that the member has seen.
    seen_end: u64,
    /// When the records below `seen_end` are due. A redelivery sees records without waiting.
    deadline: Timestamp,
    /// On a topic with a `max_age`, the clocks at the start of the current acquire.
    clock: ClockReading,
}

impl Batcher {
    pub(crate) fn new(limits: BatchLimits, backlog: BacklogLimits) -> Self {
        Self {
            limits,
            backlog,
            size: limits.size,
            seen_end: 0,
            deadline: Timestamp::ZERO,
            clock: ClockReading::default(),
        }
    }

    /// Prepares for an acquire of up to `max` records. A `max` of zero checks for a whole batch.
    pub(crate) fn begin_acquire(&mut self, max: u64, log: &Log) {
        debug_assert!(max <= self.limits.size);

        self.size = if max == 0 { self.limits.size } else { max };

        // A clock is user code, so it cannot be read later, under the cursor's lock.
        if self.backlog.has_max_age {
            self.clock = log.read_clock();
        }
    }

    /// Returns what to wait for, or `None` if the batch of `new` records is due. The group may not
    /// have the records from `upstream_limit` on yet.
    pub(super) fn wait_for_more(
        &mut self,
        new: NewRecords,
        upstream_limit: u64,
        reader: &mut Reader,
        now: Timestamp,
    ) -> Option<WakeOn> {
        // The wait starts again only when all records that it was for are gone. Otherwise records
        // that expire, or go to other members, could delay the later ones forever.
        if new.first >= self.seen_end {
            self.deadline = now.saturating_add(self.limits.max_wait);
        }

        let full_end = new.first + self.size.min(new.max_len);
        let limit = full_end.min(new.offered_end).min(upstream_limit);
        let end = self.published_end(new.first..limit.max(new.first), reader);

        if end == new.first {
            return Some(WakeOn::record(end));
        }

        if end == full_end {
            return None;
        }

        let is_heavy = |max_bytes| reader.ring().weight_from(new.first) >= max_bytes / 2;
        if now >= self.deadline || self.backlog.bytes.is_some_and(is_heavy) {
            return None;
        }

        // The offset of the publish that takes the backlog to its limit, while the batch waits for
        // an upstream group.
        let last_publish = match self.backlog.records {
            Some(records) if end == upstream_limit => Some(new.first + records - 1),
            _ => None,
        };
        if last_publish.is_some_and(|last| reader.end() > last) {
            return None;
        }

        Some(WakeOn {
            at: self.deadline,
            publish: last_publish,
            ..WakeOn::record(end)
        })
    }

    /// Returns the first of `offsets` that is not published yet, or their end. This replaces what
    /// `reader` borrows.
    ///
    /// The end of the ring would also count the claimed slots that are still being written. Each
    /// slot is checked once, so a batch costs the same however often the member is woken.
    pub(super) fn published_end(&mut self, offsets: Range<u64>, reader: &mut Reader) -> u64 {
        let mut next = self.seen_end.max(offsets.start);

        while next < offsets.end {
            let end = match reader.fetch(next, offsets.end - next) {
                Some(0) => break,
                Some(count) => next + count,
                // The records that have left the ring are stored, copied or lost.
                None => reader
                    .ring()
                    .start(reader.end())
                    .clamp(next + 1, offsets.end),
            };

            if self.backlog.has_max_age {
                self.count_wait_from_publish(next..end, reader);
            }
            next = end;
        }

        self.seen_end = next;
        next.min(offsets.end)
    }

    /// Lowers the deadline to that of the oldest of `offsets`. That need not be the first, because
    /// a publish that has waited is older than those that have overtaken it.
    fn count_wait_from_publish(&mut self, offsets: Range<u64>, reader: &Reader) {
        for offset in offsets {
            // The age of a record that has left the ring is unknown here, so it must not wait.
            let Some(published) = reader.timestamp(offset) else {
                self.deadline = Timestamp::ZERO;
                return;
            };

            let deadline = self.clock.time_after(published, self.limits.max_wait);
            self.deadline = self.deadline.min(deadline);
        }
    }
}

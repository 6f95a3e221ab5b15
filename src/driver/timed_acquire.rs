//! Acquiring for a member that has a [timer](super::timer).
//!
//! # Waking a member that lingers
//!
//! It waits for the last record of a full batch as it would for any record, and its sleep ends at the
//! linger's deadline. These events also end the linger. Each changes its state first, and then wakes
//! the member through a fence, so the acquire that follows sees that state.
//!
//! | Event | Wake-up |
//! |---|---|
//! | The topic ends, the group is deleted, or a record returns | The change of the window |
//! | A close or an `unsubscribe` begins | `Membership::wake_workers` |
//! | An upstream group halts | The one that [stages](super::wakeups#stages) get |
//! | The consumer's token is cancelled | The token |

use super::no_records::NoRecords;
use super::partition_reader::PartitionReader;
use super::timer::{Linger, Ticks, Timer};
use crate::delivery::source::{Source, UpstreamState};
use crate::delivery::wake_on::WakeOn;
use crate::delivery::window::NextBatch;
use crate::time::Timestamp;
use crate::wait::Sleep;

impl PartitionReader {
    /// Does what [`acquire`](Self::acquire) does, for a reader that has `timer`.
    pub(super) fn acquire_with_timer(
        &mut self,
        timer: &mut Timer,
        max: u64,
        scan_budget: u64,
    ) -> Result<(), NoRecords> {
        let is_cancelled = timer.is_cancelled();
        let linger = timer.linger.as_mut().filter(|_| !is_cancelled);
        let Some(ticks) = timer.ticks.as_mut().filter(|_| !is_cancelled) else {
            return self.acquire_after_linger(linger, max, scan_budget);
        };

        let now = self.group.runtime().clock.now();
        if now >= ticks.due && !self.may_tick(ticks) {
            ticks.advance(now);
        }
        let is_due = now >= ticks.due;
        if is_due && !ticks.was_last {
            return self.acquire_tick(ticks, max, now);
        }

        match self.acquire_after_linger(linger, max, scan_budget) {
            Ok(()) => {
                ticks.was_last = false;
                Ok(())
            }
            Err(NoRecords::Empty(_)) if is_due => self.acquire_tick(ticks, max, now),
            Err(NoRecords::Empty(sleep)) => {
                Err(NoRecords::Empty(sleep.earlier(Sleep::until(ticks.due))))
            }
            Err(reason) => Err(reason),
        }
    }
}

/// Ticks.
impl PartitionReader {
    fn may_tick(&self, ticks: &Ticks) -> bool {
        let view = self.view();
        let is_stopped = self.group.runtime().shutdown.is_closing()
            || self.group.is_paused()
            || self.group.deleted.is_cancelled()
            || view.is_halted()
            || (view.may_be_at_halt() && view.halted_upstream().is_some())
            || view.storage_error().is_some();

        // Only a sealed partition can be finished, and asking an open one would take its lock.
        let is_finished = self.log.ring().is_sealed() && view.is_finished();

        // One tick follows the last records. More of them could keep the consumer from finding its end.
        let has_had_last_tick = ticks.was_last && self.has_had_last_record();

        !is_stopped && !is_finished && !has_had_last_tick
    }

    /// Returns `true` if all records before the end of the topic or an upstream halt have been delivered.
    fn has_had_last_record(&self) -> bool {
        let view = self.view();

        (self.log.ring().is_sealed() && view.has_delivered_all())
            || (view.has_halt_ahead() && view.error_after_deliveries().is_some())
    }

    /// Makes the tick that is due the current batch, unless the caller only checks for one.
    fn acquire_tick(
        &mut self,
        ticks: &mut Ticks,
        max: u64,
        now: Timestamp,
    ) -> Result<(), NoRecords> {
        if max == 0 {
            return Err(NoRecords::Ready);
        }

        ticks.advance(now);
        ticks.was_last = true;

        self.end_borrow_and_drop_copies();
        self.member.gap = 0;
        self.on_fast_path = false;
        self.delivery.open_tick(self.cursor.committed());
        Ok(())
    }
}

/// Lingering.
impl PartitionReader {
    fn acquire_after_linger(
        &mut self,
        linger: Option<&mut Linger>,
        max: u64,
        scan_budget: u64,
    ) -> Result<(), NoRecords> {
        let Some(linger) = linger else {
            return self.acquire_now(max, scan_budget);
        };

        if self.may_linger()
            && let Some(next) = self.next_batch(scan_budget)?
        {
            self.wait_until_full(linger, next, max)?;
        }

        // A batch ends with its decoded copies, and those that were made before the wait are too few.
        if linger.take_has_waited()
            && let Source::Storage(stored) = self.view().source()
        {
            stored.drop_copies();
        }

        self.acquire_now(max, scan_budget)
    }

    /// Returns `false` if a thread waits for the member to finish, or a halt may keep its batch short.
    fn may_linger(&self) -> bool {
        let is_stopping = self.group.runtime().shutdown.is_closing()
            || self.worker.member.unsubscribe_ends.get().is_some();

        !is_stopping && !self.view().has_halt_ahead()
    }

    /// Returns the new records for which the group has room, or `None` if it has earlier ones to
    /// deliver. Off the fast path, this fails as an acquire would if there is no record.
    fn next_batch(&mut self, scan_budget: u64) -> Result<Option<NextBatch>, NoRecords> {
        // A check for records would make a stage leave the fast path.
        if self.member.permit().is_some()
            && let Some(first) = self.cursor.next_fast_offset()
            && let UpstreamState::Processed(_) = self.view().upstream().state(first)
        {
            return Ok(Some(NextBatch {
                offsets: first..u64::MAX,
                retry_due: Timestamp::MAX,
            }));
        }

        self.check_for_records(scan_budget)?;
        let next = self.cursor.inspect(|progress| progress.window.next_batch());

        // Another member may have taken the record since the check, which then says what to wait for.
        let is_empty = |next: &NextBatch| self.available_end() <= next.offsets.start;
        if next.as_ref().is_some_and(is_empty) {
            self.check_for_records(scan_budget)?;
        }
        Ok(next)
    }

    fn check_for_records(&mut self, scan_budget: u64) -> Result<(), NoRecords> {
        match self.acquire_now(0, scan_budget) {
            Ok(()) | Err(NoRecords::Ready) => {}
            Err(reason) => return Err(reason),
        }

        // A batch ends with the known keys, and that check has hashed only the first few.
        if let Some(keys) = &mut self.keys {
            keys.clear();
        }
        Ok(())
    }

    /// Fails while the `next` batch must wait for more records.
    fn wait_until_full(
        &mut self,
        linger: &mut Linger,
        next: NextBatch,
        max: u64,
    ) -> Result<(), NoRecords> {
        let first = next.offsets.start;
        let full_end = self.full_end(&next, linger.wanted(max));

        let mut end = self.available_end();
        if end >= full_end && end > first && self.is_being_published(full_end - 1) {
            end = full_end - 1;
        }

        if end <= first {
            self.end_borrow_and_drop_copies();
            return Err(self.wait_for(WakeOn::record(first)));
        }

        // The clock is read last, so that a wait cannot begin before its record was there.
        let now = self.group.runtime().clock.now();

        match linger.deadline(first..end, full_end, now) {
            Some(due) if now < next.retry_due => Err(self.wait_for(WakeOn {
                at: due.min(next.retry_due),
                upstream_halt: true,
                ..WakeOn::record(full_end - 1)
            })),
            _ => Ok(()),
        }
    }

    /// Returns the offset at which the `next` batch is full. It never lies beyond the records that the
    /// topic and the group can hold, because those could not arrive.
    fn full_end(&self, next: &NextBatch, wanted: u64) -> u64 {
        let first = next.offsets.start;
        let len = wanted.min(self.prefetch()).min(self.group.max_lingering());

        // The records that are still in flight use up part of the ring. The buffer of a remote
        // partition also has a limit in bytes.
        let log_end = if self.log.external().is_some_and(|log| log.records.is_full()) {
            self.available_end()
        } else {
            self.cursor.sequence().offset() + self.log.max_lingering()
        };

        let end = first.saturating_add(len).min(log_end);
        end.min(next.offsets.end).max(first + 1)
    }

    /// Returns the end of the records that count towards a batch.
    fn available_end(&self) -> u64 {
        self.log.ring().end().min(self.view().upstream().limit())
    }

    /// Returns `true` if a publisher has claimed `offset`, and has yet to write its record.
    fn is_being_published(&mut self, offset: u64) -> bool {
        // Whatever is upstream passes only published records.
        if !self.view().upstream().is_empty() {
            return false;
        }

        let count = self.reader.fetch(offset, 1);
        self.end_borrow();
        count == Some(0)
    }
}

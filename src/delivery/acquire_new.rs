//! Acquiring new records while nothing else must come first.
//!
//! That is the usual state of a work queue, with or without a lease, keys, upstream groups or records
//! that wait for a retry. The result is that of a full [acquire](super::acquire), which the window's
//! property test checks in each state that it reaches. This only leaves out the steps that would do
//! nothing.

use std::ops::Range;

use super::MemberId;
use super::acquire::{Available, MIN_KEYS};
use super::progress::Progress;
use super::wake_on::WakeOn;
use super::window::DeliveryId;
use crate::time::Timestamp;

/// The result of [`Progress::acquire_new`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NewRecords {
    /// These records are in flight on their first attempt, and report no gap.
    Acquired { id: DeliveryId, offsets: Range<u64> },
    /// The caller must compute the key hashes of the records that were fetched, and try again.
    NeedsKeys,
    /// The next record is not available until one of these events.
    Empty(WakeOn),
}

impl Progress {
    /// Delivers up to `max` new records to `member`. Returns `None`, and changes nothing, if the caller
    /// needs a full acquire.
    ///
    /// The group must be a [work queue](super::config::WindowConfig::is_work_queue), and `max` must not be
    /// zero. `now` is `Timestamp::MAX` if the caller has not read the clock, which it must do in a group
    /// with a lease.
    // Part of the inlined path of `PartitionReader::acquire_new`.
    #[inline(always)]
    pub(super) fn acquire_new(
        &mut self,
        member: MemberId,
        available: &mut impl Available,
        max: u64,
        now: Timestamp,
    ) -> Option<NewRecords> {
        debug_assert!(self.window.config().is_work_queue() && max > 0);

        if !self.intake.is_idle() {
            return None;
        }
        let room = self.window.room_for_new_records(now)?;
        let first = self.window.next();

        let needs_keys = self.window.is_key_order() && available.key_hash(first).is_none();
        let wanted = if needs_keys { max.max(MIN_KEYS) } else { max };

        let count = available.fetch(first, wanted.min(room))?;
        if count == 0 {
            self.window.note_wait(member);

            let eligible = self.window.only_new_records(room);
            return Some(NewRecords::Empty(self.begin_wait(&eligible, true)));
        }
        if needs_keys {
            let has_failed = available.key_failure(first).is_some();
            return (!has_failed).then_some(NewRecords::NeedsKeys);
        }

        let mut end = first + count;
        if self.window.is_key_order() {
            end = self
                .window
                .reserve_free_keys(end, |offset| available.key_hash(offset));

            // A record whose key is busy must enter the window as Blocked.
            if end == first {
                return None;
            }
            available.truncate(end);
        }

        let id = self.window.deliver_new(end, member, now);
        self.debug_assert_invariants();

        Some(NewRecords::Acquired {
            id,
            offsets: first..end,
        })
    }
}

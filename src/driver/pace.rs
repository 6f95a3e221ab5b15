//! How many records a per-record handler handles before their payloads are dropped.
//!
//! Dropping each payload after its call would cost more than a quick call does. Dropping them at the
//! end of a batch would keep a permit or a reply channel alive behind hundreds of slow calls. A batch
//! is therefore handled in *parts*. A part has one record at first, and parts grow only while they
//! are quick.

use std::mem;
use std::time::Duration;

use crate::time::Timestamp;

/// After a part that has taken longer, the next one has a single record.
const QUICK_PART: Duration = Duration::from_micros(50);
const GROWTH: u32 = 4;
const MAX_PART_LEN: u32 = 256;

#[derive(Default)]
pub(super) struct Pace {
    /// The most records that the last part could have, or zero if the member has waited since.
    len: u32,
    began: Timestamp,
}

impl Pace {
    /// Returns the most records for a part that begins `now`.
    #[inline]
    pub(super) fn begin_part(&mut self, now: Timestamp) -> u32 {
        let began = mem::replace(&mut self.began, now);
        let was_quick = now.saturating_sub(QUICK_PART) <= began;

        self.len = if was_quick {
            (self.len * GROWTH).clamp(1, MAX_PART_LEN)
        } else {
            1
        };
        self.len
    }

    /// Makes the next part a single record.
    #[inline]
    pub(super) fn restart(&mut self) {
        self.len = 0;
    }
}

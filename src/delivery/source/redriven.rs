//! The payload of a redriven record.

use std::sync::Arc;

use crate::dead_letter::AnyDeadLetter;
use crate::delivery::window::RecordCopy;
use crate::ring::CopiedRecords;

/// What the retry queue keeps for a redriven record, in place of a clone.
pub(crate) struct Redriven {
    /// One record, which has the payload of the dead letter.
    pub(crate) records: Arc<CopiedRecords>,
    pub(crate) dead_letter: AnyDeadLetter,
}

impl Redriven {
    /// Returns `None` if `copy` is an ordinary clone.
    pub(crate) fn of(copy: &RecordCopy) -> Option<&Self> {
        copy.payload.downcast_ref()
    }
}

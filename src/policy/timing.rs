//! The settings that make a member's batches depend on the time.

use std::time::Duration;

use crate::error::Error;

/// A member's `linger` and `tick`. The default has neither.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Timing {
    pub(crate) linger: Option<Duration>,
    pub(crate) tick: Option<Duration>,
}

impl Timing {
    /// Checks that a member which passes on single records can apply the settings.
    pub(crate) fn validate_for_single_records(self) -> Result<(), Error> {
        let reason = "it needs batches, so use `subscribe_batch`, `for_each_batch` or a receive";

        Error::require(self.linger.is_none(), "linger", reason)?;
        Error::require(self.tick.is_none(), "tick", reason)
    }
}

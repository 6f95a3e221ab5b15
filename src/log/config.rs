//! The settings that all logs of a topic share.

use std::sync::Arc;
use std::time::Duration;

use crate::policy::{RetentionPolicy, WhenFull};
use crate::ring::{RingConfig, SlotLayout};
use crate::sync::unwind::FirstPanic;

/// What a ring does with the records that every group has [finished](super::finished).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinishedRecords {
    /// They stay until the ring needs their slots.
    Kept,
    Removed,
    /// They are removed once a group has had a member, and the log then refuses to replay.
    KeptUntilFirstMember,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LogConfig {
    pub(crate) capacity: usize,
    pub(crate) when_full: WhenFull,
    /// What storage keeps, and whether a log without groups becomes full.
    pub(crate) retention: RetentionPolicy,
    pub(crate) finished: FinishedRecords,
    pub(crate) max_age: Option<Duration>,
    /// Always set if there is a `max_age`.
    pub(crate) timestamps: bool,
}

impl LogConfig {
    /// Returns the settings of a ring with several producers and no factory.
    pub(crate) fn ring(&self, layout: SlotLayout, first_panic: &Arc<FirstPanic>) -> RingConfig {
        RingConfig {
            layout,
            capacity: self.capacity,
            first_offset: 0,
            timestamps: self.timestamps,
            eager_drop: self.finished != FinishedRecords::Kept && layout.needs_drop(),
            single_producer: None,
            preparation: None,
            first_panic: first_panic.clone(),
        }
    }
}

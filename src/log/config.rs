//! The settings that all logs of a topic share.

use std::time::Duration;

use crate::policy::{RetentionPolicy, WhenFull};
use crate::ring::{RingConfig, SlotLayout};

#[derive(Clone, Copy, Debug)]
pub(crate) struct LogConfig {
    pub(crate) capacity: usize,
    pub(crate) when_full: WhenFull,
    pub(crate) retention: RetentionPolicy,
    pub(crate) max_age: Option<Duration>,
    /// Always set if there is a `max_age`.
    pub(crate) timestamps: bool,
}

impl LogConfig {
    /// Returns the settings of a ring with several producers and no factory.
    pub(crate) fn ring(&self, layout: SlotLayout) -> RingConfig {
        RingConfig {
            layout,
            capacity: self.capacity,
            first_offset: 0,
            timestamps: self.timestamps,
            eager_drop: self.removes_early(),
            single_producer: None,
            preparation: None,
        }
    }

    /// Returns `true` under `Unacked` retention, which removes records and drops their values
    /// before the ring needs their slots.
    pub(crate) fn removes_early(&self) -> bool {
        self.retention == RetentionPolicy::Unacked
    }
}

//! What ends the wait of a member that has found no records.

use crate::time::Timestamp;

/// The events after which an empty acquire may succeed. Any one of them ends the wait.
///
/// The window states what it is waiting for, the layers above it add what they know, and the driver
/// registers the result with the wait lists.
///
/// Changes of the window itself, such as an ack that frees a key, a seek or a rebalance, are not
/// listed. They need no registration, because the operation that makes the change wakes the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WakeOn {
    /// The record at this offset becomes available: it is published, every upstream group has
    /// committed it, and it is below the high watermark.
    pub(crate) record: Option<u64>,
    /// This offset is published, even if the group may not acquire it yet.
    pub(crate) publish: Option<u64>,
    /// The clock reaches this time. It is [`Timestamp::MAX`] if time cannot end the wait.
    pub(crate) at: Timestamp,
    /// Retention removes a record. No wait list reports that, so the driver adds the publish and
    /// the time that could cause it.
    pub(crate) removal: bool,
    /// An upstream group stops for good, which finishes the stages that have caught up with it.
    pub(crate) upstream_stop: bool,
    /// One of the events has already happened, so the member must acquire again before it sleeps.
    pub(crate) immediately: bool,
}

impl WakeOn {
    /// Only a change of the window ends the wait.
    pub(crate) const WINDOW: Self = Self {
        record: None,
        publish: None,
        at: Timestamp::MAX,
        removal: false,
        upstream_stop: false,
        immediately: false,
    };
}

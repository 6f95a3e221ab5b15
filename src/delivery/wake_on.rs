//! What ends the wait of a member that has found no records.

use crate::time::Timestamp;

/// The events after which an empty acquire may succeed. Any one of them ends the wait.
///
/// The window states what it is waiting for, the layers above it add what they know, and the driver
/// registers the result with the wait lists.
///
/// Changes of the window itself, such as an ack that frees a key, a seek or a rebalance, are not
/// listed. They need no registration, because the operation that makes the change wakes the
/// members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WakeOn {
    /// The record at this offset becomes available: it is published, every upstream group has
    /// committed it, and it is below the high watermark.
    pub(crate) record: Option<u64>,
    /// This offset is published, even if the group may not acquire it yet. A member waits for that
    /// if the publish could cause a `removal`.
    pub(crate) publish: Option<u64>,
    /// The clock reaches this time. It is [`Timestamp::MAX`] if time cannot end the wait.
    pub(crate) at: Timestamp,
    /// Retention removes a record. No wait list reports that, so the driver adds the publish and
    /// the time that could cause it.
    pub(crate) removal: bool,
    /// An upstream group stops for good, which finishes the stages that have caught up with it.
    pub(crate) upstream_stop: bool,
    /// An upstream group halts, even ahead of the stage. That ends the wait for a full batch.
    pub(crate) upstream_halt: bool,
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
        upstream_halt: false,
        immediately: false,
    };

    pub(crate) fn record(offset: u64) -> Self {
        Self {
            record: Some(offset),
            ..Self::WINDOW
        }
    }

    pub(crate) fn at(time: Timestamp) -> Self {
        Self {
            at: time,
            ..Self::WINDOW
        }
    }

    /// Returns `true` if an event needs an entry in a wait list.
    pub(crate) fn needs_wait_list(&self) -> bool {
        self.record.is_some() || self.publish.is_some() || self.upstream_stop
    }

    /// Returns `true` if `record` is the only event that needs an entry, and none has happened.
    pub(crate) fn needs_only_record(&self) -> bool {
        let needs_upstream = self.upstream_stop || self.upstream_halt;

        self.record.is_some() && self.publish.is_none() && !needs_upstream && !self.immediately
    }

    /// Makes the events of `other` end the wait too.
    pub(crate) fn merge(&mut self, other: Self) {
        // Offsets become available in order, so the lower of two is the earlier event.
        self.record = lowest(self.record, other.record);
        self.publish = lowest(self.publish, other.publish);
        self.at = self.at.min(other.at);

        self.removal |= other.removal;
        self.upstream_stop |= other.upstream_stop;
        self.upstream_halt |= other.upstream_halt;
        self.immediately |= other.immediately;
    }
}

fn lowest(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}

//! The arguments and the results of settling a delivery.

use std::ops::Range;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::spans::DeliveryId;
use crate::delivery::MemberId;
use crate::time::Timestamp;
use crate::trace;

/// What a member does with records that it has in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ack,
    /// Uses an attempt. A delay replaces the retry policy's backoff.
    Nack(Option<Duration>),
    /// Uses an attempt, and exhausts the records even if they have more.
    Reject,
    /// Returns the records without using an attempt.
    Release,
    /// Retries after this delay without using an attempt, because of backpressure.
    Defer(Duration),
    /// Does the same because the handler has asked for it.
    Postpone(Duration),
    /// Moves the deadline to at least this long from now.
    Extend(Duration),
}

/// The time and the source of jitter for an operation that may schedule a retry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: Timestamp,
    pub(crate) seed: u64,
}

impl Moment {
    /// Returns a random number that depends only on the time and the seed.
    pub(super) fn jitter(self) -> u64 {
        xxh3_64_with_seed(&self.now.as_nanos().to_le_bytes(), self.seed)
    }
}

/// The new records that a member could start without reading the log again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadAhead<'a> {
    /// The end of the records that the member has borrowed.
    pub(crate) end: u64,
    /// In key order, the key hashes of the records just below `end`.
    pub(crate) key_hashes: &'a [u64],
}

impl ReadAhead<'_> {
    /// Returns the key hash of a record below `end`, if it is known.
    #[inline]
    pub(super) fn key_hash(&self, offset: u64) -> Option<u64> {
        let index = (self.key_hashes.len() as u64).checked_sub(self.end - offset)?;

        self.key_hashes.get(index as usize).copied()
    }
}

/// The result of a settle that was accepted.
#[derive(Debug, Default)]
pub(crate) struct Settled {
    /// Whether any record of the delivery is still in flight.
    pub(crate) has_remaining: bool,
    /// Whether the member should give back the records that it has not started, because the group
    /// is paused, has halted at an earlier record, or is handing the partition over.
    pub(crate) interrupted: bool,
    pub(crate) exhausted: Vec<Exhausted>,
}

/// The reason why a settle was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettleErrorKind {
    /// No record is in flight with this id.
    Fenced,
    /// The delivery is live, but none of these offsets is in flight with it.
    NotInFlight,
}

/// A record that needs a dead letter. It stays unsettled until the caller has built that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exhausted {
    pub(crate) id: DeliveryId,
    pub(crate) offset: u64,
    pub(crate) attempts: u32,
}

/// The number of failed attempts of each run of redelivered records in a delivery.
pub(crate) type FailedAttempts = Vec<(Range<u64>, u32)>;

/// The records that a skip has marked as Done. They need not be consecutive.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Skipped {
    pub(crate) count: u64,
    /// The offset after the last of them.
    pub(crate) end: u64,
}

/// What the caller must do after it has unlocked the window.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifications {
    /// A member that found nothing to acquire should try again.
    pub(crate) wake: bool,
    /// This member let a lease expire. That can halt its group, and in partition order its
    /// partitions should go to other members.
    pub(crate) expired_member: Option<MemberId>,
    pub(crate) expired: trace::List<ExpiredLease>,
}

/// A delivery whose lease has expired.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiredLease {
    pub(crate) member: MemberId,
    /// The lowest offset that was still in flight.
    pub(crate) offset: u64,
    /// The number of records that were still in flight.
    pub(crate) count: u64,
}

//! What the records of one delivery have in common.

use std::ops::Range;

use rustc_hash::FxHashMap;

use super::spans::DeliveryId;
use crate::time::Timestamp;
use crate::types::MemberId;

/// The deliveries that have records in flight.
pub(super) type DeliveryMap = FxHashMap<DeliveryId, DeliveryInfo>;

#[derive(Clone, Debug)]
pub(super) struct DeliveryInfo {
    pub(super) member: MemberId,
    /// A range that contains all records that are still in flight with this delivery.
    pub(super) offsets: Range<u64>,
    /// When the records were delivered.
    pub(super) since: Timestamp,
    /// `Timestamp::MAX` if there is no lease. Only [`Leases`](super::leases::Leases) reads and
    /// changes this, because it orders the deliveries by it.
    pub(super) deadline: Timestamp,
    /// Whether the member has waited for more records, during a close, instead of settling these.
    pub(super) is_collected: bool,
}

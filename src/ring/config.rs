//! The settings of a ring.

use super::slot::SlotLayout;
use crate::sync::AsymmetricBarrier;

/// A claim limit that producers never reach: it takes 73 years at a billion records per second.
pub(crate) const UNLIMITED: u64 = 1 << 61;

pub(crate) struct RingConfig {
    pub(crate) layout: SlotLayout,
    pub(crate) capacity: usize,
    /// The offset of the first record. With [`UNLIMITED`], the ring stores no records, and its end
    /// starts at zero.
    pub(crate) first_offset: u64,
    pub(crate) timestamps: bool,
    /// Whether records below the retention start are dropped without waiting to be overwritten.
    pub(crate) eager_drop: bool,
    /// Whether the ring counts the weights of its records. This needs `eager_drop`.
    pub(crate) weights: bool,
    /// The barrier of a single-producer ring, or `None` for multiple producers.
    pub(crate) single_producer: Option<AsymmetricBarrier>,
}

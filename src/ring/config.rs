//! The settings of a ring.

use std::sync::Arc;

use super::factory::Factory;
use super::slot::SlotLayout;
use crate::sync::AsymmetricBarrier;
use crate::sync::unwind::FirstPanic;

/// A claim limit that producers never reach: it takes 73 years at a billion records per second.
pub(crate) const UNLIMITED: u64 = 1 << 61;

#[derive(Clone)]
pub(crate) struct RingConfig {
    pub(crate) layout: SlotLayout,
    pub(crate) capacity: usize,
    /// The offset of the first record. With [`UNLIMITED`], the ring stores no records, and its end
    /// starts at zero.
    pub(crate) first_offset: u64,
    pub(crate) timestamps: bool,
    /// Whether records below the retention start are dropped without waiting to be overwritten. Only
    /// payloads with destructors need that.
    pub(crate) eager_drop: bool,
    /// The barrier of a single-producer ring, or `None` for multiple producers.
    pub(crate) single_producer: Option<AsymmetricBarrier>,
    /// Present if the ring is prepared. This excludes `eager_drop`.
    pub(crate) preparation: Option<Preparation>,
    /// Where to note a panic of a payload's destructor. The rings of a topic share this.
    pub(crate) first_panic: Arc<FirstPanic>,
}

/// How a ring gets the memory and the values that its publishes will need.
#[derive(Clone)]
pub(crate) struct Preparation {
    pub(crate) factory: Factory,
    /// The number of spare pages to allocate in advance.
    pub(crate) spares: usize,
}

//! The payload of the durable topic.

use std::iter;

use ringlog::Position;
use serde::{Deserialize, Serialize};

pub(super) const TOPIC: &str = "jobs";
pub(super) const PARTITIONS: u32 = 2;
pub(super) const KEYS_PER_PARTITION: u64 = 8;

/// A job depends only on its position, so a member can verify it without a copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) key: u64,
    /// Text that does not compress, so that the log soon reaches its limit.
    text: String,
}

impl Job {
    pub(super) fn at(position: Position) -> Self {
        let seed = position.offset * u64::from(PARTITIONS) + u64::from(position.partition);
        let mut rng = fastrand::Rng::with_seed(seed);

        Self {
            key: key_at(position),
            text: iter::repeat_with(|| rng.alphanumeric()).take(100).collect(),
        }
    }
}

pub(super) fn key_at(position: Position) -> u64 {
    u64::from(position.partition) * KEYS_PER_PARTITION + position.offset % KEYS_PER_PARTITION
}

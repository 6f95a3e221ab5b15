//! Checking that the allocator can provide the memory which a new topic takes at once.

use super::config::LogConfig;
use crate::ring::{SlotLayout, initial_bytes};
use crate::types::error::Error;

/// The most bytes that the page tables of a topic with several producers may take.
///
/// Such a topic allocates its pages as it fills, but writes its page tables at once.
const MAX_TABLE_BYTES: usize = 1 << 30;

/// Checks that the memory which the logs of a new topic take in advance can be allocated.
pub(crate) fn check_memory(
    config: &LogConfig,
    layout: &SlotLayout,
    single_producer: bool,
    partitions: u32,
) -> Result<(), Error> {
    let words_per_slot = usize::from(config.timestamps) + usize::from(config.max_bytes.is_some());
    let bytes_per_log = initial_bytes(
        layout,
        words_per_slot,
        config.capacity,
        single_producer,
        config.removes_early(),
    );
    let bytes = bytes_per_log.saturating_mul(partitions as usize);

    let reason = "the page tables of all partitions would take more than 1 GiB";
    let has_small_tables = single_producer || bytes <= MAX_TABLE_BYTES;
    Error::require(has_small_tables, "capacity", reason)?;

    // One request for all of it fails at once and touches nothing. Allocating pages until one fails
    // would exhaust the memory, so that an allocation on any other thread could abort the process.
    let mut probe = Vec::<u8>::new();
    probe
        .try_reserve_exact(bytes)
        .map_err(|_| not_enough_memory())?;

    // The compiler may otherwise remove the allocation, and assume that it succeeds.
    std::hint::black_box(&mut probe);
    Ok(())
}

pub(super) fn not_enough_memory() -> Error {
    Error::invalid(
        "capacity",
        "there is not enough memory for the topic's partitions",
    )
}

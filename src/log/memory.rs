//! Checking that the allocator can provide the memory which a new topic takes at once.

use crate::error::Error;
use crate::ring::RingConfig;

/// The most bytes that the page tables may take if a topic allocates its pages as it fills.
///
/// Such a topic still writes its page tables at once.
const MAX_TABLE_BYTES: usize = 1 << 30;

/// Checks that the memory which the logs of a new topic take in advance can be allocated.
pub(crate) fn check_memory(ring: &RingConfig, partitions: u32) -> Result<(), Error> {
    let bytes = ring.initial_bytes().saturating_mul(partitions as usize);

    let reason = "the page tables of all partitions would take more than 1 GiB";
    let has_small_tables = ring.allocates_in_advance() || bytes <= MAX_TABLE_BYTES;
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

/// Returns the error of a ring that could not be created.
pub(super) fn creation_error(has_factory: bool) -> Error {
    if !has_factory {
        return not_enough_memory();
    }

    let reason = "it has panicked, or there is not enough memory for the topic's partitions";
    Error::invalid("factory", reason)
}

fn not_enough_memory() -> Error {
    Error::invalid(
        "capacity",
        "there is not enough memory for the topic's partitions",
    )
}

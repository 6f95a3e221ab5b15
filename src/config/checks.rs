//! The checks that several kinds of settings share.

use crate::error::Error;
use crate::log::LogConfig;
use crate::policy::Overflow;

/// Checks a topic, group or member name. Names become thread names and appear in messages.
pub(crate) fn validate_name(field: &'static str, name: &str) -> Result<(), Error> {
    Error::require(!name.is_empty(), field, "must not be empty")?;

    let is_printable = !name.contains(char::is_control);
    Error::require(is_printable, field, "must not contain control characters")
}

/// Checks that a topic can hold a group's queue and the records that a member has prefetched.
pub(super) fn validate_capacity(
    overflow: Option<Overflow>,
    prefetch: usize,
    log: &LogConfig,
) -> Result<(), Error> {
    let Some(capacity) = overflow.map(Overflow::capacity) else {
        return Ok(());
    };
    Error::require(capacity > 0, "overflow", "the capacity must be at least 1")?;

    if capacity.saturating_add(prefetch as u64) > log.capacity as u64 {
        let reason = format!(
            "the group's limit of {capacity} plus a member's prefetch or batch of {prefetch} \
             exceeds the topic's capacity of {}",
            log.capacity
        );
        return Err(Error::invalid("overflow", reason));
    }

    Ok(())
}

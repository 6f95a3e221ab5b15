//! Passing dead letters to a handler again.

use super::record::Record;
use crate::types::dead_letter::AnyDeadLetter;
#[cfg(feature = "async")]
use crate::{sync::unwind, types::failure::Failure};

/// Returns the record for the next attempt, unless the dead letter has no payload.
pub(crate) fn record_of<T: 'static>(dead_letter: &AnyDeadLetter) -> Option<Record<'_, T>> {
    let value = dead_letter.payload()?.downcast_ref()?;
    let details = &dead_letter.details;

    Some(Record {
        value,
        topic: &details.topic,
        position: details.position,
        attempt: details.attempts.saturating_add(1),
        gap: 0,
        timestamp: details.timestamp,
    })
}

/// Runs a call of an async handler, and turns a panic into a failure.
#[cfg(feature = "async")]
pub(crate) async fn call_async(
    call: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    // The future is boxed so that it can be moved, to contain a panic in its destructor.
    let mut call = Box::pin(call);
    let result = std::future::poll_fn(|cx| super::handler::poll_call(call.as_mut(), cx)).await;

    unwind::drop_contained(call);
    result
}

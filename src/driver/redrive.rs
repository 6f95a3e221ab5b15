//! Passing dead letters to a handler again.

use super::record::Record;
use crate::group::{GroupState, ReadOnly};
use crate::sync::unwind;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::failure::Failure;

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

/// A dead letter that has been taken from its group's queue. Dropping this queues it again.
pub(crate) struct Redrive<'a> {
    group: &'a GroupState,
    id: u64,
    /// `None` once the redrive has finished.
    dead_letter: Option<AnyDeadLetter>,
}

impl<'a> Redrive<'a> {
    /// Takes the oldest dead letter, if there is one with an id below `end`.
    pub(crate) fn begin(group: &'a GroupState, end: u64) -> Result<Option<Self>, ReadOnly> {
        let Some((id, dead_letter)) = group.dead_letters.begin_redrive(end)? else {
            return Ok(None);
        };

        Ok(Some(Self {
            group,
            id,
            dead_letter: Some(dead_letter),
        }))
    }

    pub(crate) fn dead_letter(&self) -> Option<&AnyDeadLetter> {
        self.dead_letter.as_ref()
    }

    /// Records the result of the attempt, and returns `true` if it has succeeded.
    pub(crate) fn finish(mut self, result: Result<(), Failure>) -> Result<bool, ReadOnly> {
        let Err(failure) = result else {
            drop(self.dead_letter.take());
            self.end(None)?;
            return Ok(true);
        };

        self.record_failure(failure);

        let failed = self.dead_letter.take();
        self.end(failed)?;
        Ok(false)
    }

    /// Updates the dead letter with the failure of this attempt.
    fn record_failure(&mut self, failure: Failure) {
        // The record has not caused a refused publish, so its dead letter keeps its attempts and
        // its error.
        if failure.refusal().is_some() {
            unwind::drop_contained(failure);
            return;
        }

        let dead_letter = self.dead_letter.as_mut().expect("the redrive is running");
        let details = &mut dead_letter.details;

        let (kind, error) = failure.into_parts();
        details.kind = kind;
        details.error = error.into();
        details.attempts = details.attempts.saturating_add(1);
        details.failed_at = self.group.log(0).read_clock().timestamp;
    }

    /// Ends the redrive, and queues the dead letter again if it has `failed`.
    fn end(&self, failed: Option<AnyDeadLetter>) -> Result<(), ReadOnly> {
        self.group.dead_letters.end_redrive(self.id, failed)?;
        self.group.notify_storage();
        Ok(())
    }
}

impl Drop for Redrive<'_> {
    fn drop(&mut self) {
        if let Some(unchanged) = self.dead_letter.take() {
            // A read-only queue takes the dead letter back too.
            let _ = self.end(Some(unchanged));
        }
    }
}

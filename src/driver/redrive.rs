//! Passing dead letters to a handler again.

use super::record::Record;
use crate::group::{GroupState, ReadOnly};
use crate::types::dead_letter::{AnyDeadLetter, Details};
use crate::types::failure::Failure;

/// Returns the record for the next attempt, unless the dead letter has no payload.
pub(crate) fn record_of<T: 'static>(dead_letter: &AnyDeadLetter) -> Option<Record<'_, T>> {
    let Details {
        ref topic,
        position,
        timestamp,
        attempts,
        ..
    } = dead_letter.details;
    let (value, attempt) = (
        dead_letter.payload()?.downcast_ref()?,
        attempts.saturating_add(1),
    );
    Some(Record {
        value,
        topic,
        position,
        attempt,
        gap: 0,
        timestamp,
    })
}

/// Runs a call of an async handler, and turns a panic into a failure.
#[cfg(feature = "async")]
pub(crate) async fn call_async(
    call: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut call = Box::pin(call);
    let result = std::future::poll_fn(|cx| super::push::poll_call(call.as_mut(), cx)).await;
    crate::sync::unwind::drop_contained(call);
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
    /// Takes the oldest dead letter, if there is one.
    pub(crate) fn begin(group: &'a GroupState) -> Result<Option<Self>, ReadOnly> {
        let Some((id, dead_letter)) = group.dead_letters.begin_redrive()? else {
            return Ok(None);
        };
        Ok(Some(Self {
            group,
            id,
            dead_letter: Some(dead_letter),
        }))
    }

    pub(crate) fn record<T: 'static>(&self) -> Option<Record<'_, T>> {
        record_of(self.dead_letter.as_ref()?)
    }

    /// Records the result of the attempt, and returns `true` if it has succeeded.
    pub(crate) fn finish(mut self, result: Result<(), Failure>) -> Result<bool, ReadOnly> {
        let has_succeeded = result.is_ok();
        if let Err(failure) = result {
            self.record_failure(failure);
        }

        let failed = self.dead_letter.take().filter(|_| !has_succeeded);
        self.end(failed)?;
        Ok(has_succeeded)
    }

    fn record_failure(&mut self, failure: Failure) {
        if failure.refusal().is_some() {
            // The record is not to blame, so its dead letter keeps its attempts and its error.
            crate::sync::unwind::drop_contained(failure);
            return;
        }

        let details = &mut self
            .dead_letter
            .as_mut()
            .expect("the redrive is running")
            .details;
        let (kind, error) = failure.into_parts();
        details.kind = kind;
        details.error = error.into();
        details.attempts = details.attempts.saturating_add(1);
        details.failed_at = self.group.runtime().clock.now();
    }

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

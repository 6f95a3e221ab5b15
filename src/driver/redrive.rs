//! Passing dead letters to a handler again.

use super::record::Record;
use crate::group::Group;
use crate::types::dead_letter::{AnyDeadLetter, Details};
use crate::types::failure::Failure;

/// Returns the record for the next attempt, unless the dead letter has no payload.
pub(crate) fn record_of<T: 'static>(dead_letter: &AnyDeadLetter) -> Option<Record<'_, T>> {
    let Details { ref topic, position, timestamp, attempts, .. } = dead_letter.details;
    let (value, attempt) = (dead_letter.payload()?.downcast_ref()?, attempts.saturating_add(1));
    Some(Record { value, topic, position, attempt, gap: 0, timestamp })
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
    group: &'a Group,
    id: u64,
    /// `None` once the handler has succeeded.
    dead_letter: Option<AnyDeadLetter>,
}

impl<'a> Redrive<'a> {
    /// Takes the dead letters one at a time, and at most as many as are queued now.
    pub(crate) fn all(group: &'a Group) -> impl Iterator<Item = Self> + Send {
        let queue = &group.dead_letters;
        let dead_letters = (0..queue.counts().0).map_while(|_| queue.begin_redrive());
        dead_letters.map(move |(id, dead_letter)| Self {
            group,
            id,
            dead_letter: Some(dead_letter),
        })
    }

    pub(crate) fn record<T: 'static>(&self) -> Option<Record<'_, T>> {
        record_of(self.dead_letter.as_ref()?)
    }

    /// Records the result of the attempt, and returns `true` if it has succeeded.
    pub(crate) fn finish(mut self, result: Result<(), Failure>) -> bool {
        let (Err(failure), Some(AnyDeadLetter { details, .. })) = (result, &mut self.dead_letter)
        else {
            self.dead_letter = None;
            return true;
        };
        if failure.refusal().is_some() {
            // The record is not to blame, so its dead letter keeps its attempts and its error.
            crate::sync::unwind::drop_contained(failure);
            return false;
        }

        let (kind, error) = failure.into_parts();
        (details.kind, details.error) = (kind, error.into());
        details.attempts = details.attempts.saturating_add(1);
        details.failed_at = self.group.runtime().clock.now();
        false
    }
}

impl Drop for Redrive<'_> {
    fn drop(&mut self) {
        self.group.dead_letters.end_redrive(self.id, self.dead_letter.take());
        self.group.notify_storage();
    }
}

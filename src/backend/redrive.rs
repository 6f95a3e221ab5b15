//! Passing a group's dead letters to a handler, wherever they are kept.

use std::vec;

use super::operation::{Operation, ready};
use crate::executor::mode::Waits;
use crate::group::GroupState;
use crate::sync::unwind;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::error::Error;
use crate::types::failure::Failure;

/// One pass over the dead letters that a group had when the pass began.
///
/// A dead letter stays with its group, unchanged, unless [`finish`](Self::finish) is called for it.
pub(crate) trait RedrivePass: Send {
    /// Moves to the next dead letter and returns it.
    fn advance(&mut self) -> Result<Option<&AnyDeadLetter>, Error>;

    /// Removes the current dead letter if its handler has succeeded. Otherwise the dead letter
    /// stays, and the backend may record the failure in it.
    fn finish<'a>(&'a mut self, result: Result<(), Failure>, waits: Waits<'a>)
    -> Operation<'a, ()>;
}

/// A pass over copies of the dead letters in a group's queue.
pub(super) struct QueuePass<'g> {
    group: &'g GroupState,
    remaining: vec::IntoIter<AnyDeadLetter>,
    current: Option<AnyDeadLetter>,
}

impl<'g> QueuePass<'g> {
    pub(super) async fn begin(
        group: &'g GroupState,
        waits: Waits<'g>,
    ) -> Result<Box<dyn RedrivePass + 'g>, Error> {
        // This fails if the queue refuses removals.
        group.dead_letters.delete(&[])?;
        let all = group.dead_letters.page(None, usize::MAX, waits).await?;

        Ok(Box::new(Self {
            group,
            remaining: all.into_iter(),
            current: None,
        }))
    }

    fn record(&mut self, result: Result<(), Failure>) -> Result<(), Error> {
        let mut dead_letter = self.current.take().expect("there is a current dead letter");
        let id = dead_letter.id.expect("a queued dead letter has an id");

        let Err(failure) = result else {
            return self.group.dead_letters.delete(&[id]).map(drop);
        };

        // The record has not caused a refused publish, so it keeps its attempts and its error.
        if failure.refusal().is_some() {
            unwind::drop_contained(failure);
            return Ok(());
        }

        let (kind, error) = failure.into_parts();
        let details = &mut dead_letter.details;
        details.kind = kind;
        details.error = error.into();
        details.attempts = details.attempts.saturating_add(1);
        details.failed_at = self.group.log(0).read_clock().timestamp;

        self.group.dead_letters.replace(id, dead_letter)
    }
}

impl RedrivePass for QueuePass<'_> {
    fn advance(&mut self) -> Result<Option<&AnyDeadLetter>, Error> {
        self.current = self.remaining.next();
        Ok(self.current.as_ref())
    }

    fn finish<'a>(&'a mut self, result: Result<(), Failure>, _: Waits<'a>) -> Operation<'a, ()> {
        let recorded = self.record(result);
        self.group.notify_storage();

        ready(recorded)
    }
}

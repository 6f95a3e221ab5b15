//! Passing a group's dead letters to a handler, wherever they are kept.

use super::operation::{Operation, ready};
use crate::driver::redrive::Redrive;
use crate::executor::mode::Waits;
use crate::group::{GroupState, ReadOnly};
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

/// A pass over the queue of a group that keeps its dead letters in memory.
pub(super) struct QueuePass<'g> {
    group: &'g GroupState,
    /// The pass takes only the ids below this one. A dead letter that fails again is queued with a
    /// new id, so it is not tried twice.
    end: u64,
    current: Option<Redrive<'g>>,
}

impl<'g> QueuePass<'g> {
    pub(super) fn begin(group: &'g GroupState) -> Result<Box<dyn RedrivePass + 'g>, Error> {
        Ok(Box::new(Self {
            group,
            end: group.dead_letters.redrivable_end().map_err(closed)?,
            current: None,
        }))
    }
}

impl RedrivePass for QueuePass<'_> {
    fn advance(&mut self) -> Result<Option<&AnyDeadLetter>, Error> {
        // This queues an unfinished dead letter again.
        self.current = None;

        self.current = Redrive::begin(self.group, self.end).map_err(closed)?;
        Ok(self.current.as_ref().and_then(Redrive::dead_letter))
    }

    fn finish<'a>(&'a mut self, result: Result<(), Failure>, _: Waits<'a>) -> Operation<'a, ()> {
        let current = self.current.take().expect("there is a current dead letter");

        ready(current.finish(result).map(drop).map_err(closed))
    }
}

fn closed(_: ReadOnly) -> Error {
    Error::Closed
}

//! The attempts that the first record of a window has used in another process.
//!
//! That record must still pass the intake, and in key order it needs its key. The window therefore
//! keeps its attempts aside, and applies them when the record is first delivered. From then on it
//! is an ordinary record that has failed.

use super::Window;
use super::attempts::{Inherited, UsedAttempts};
use super::outcome::Exhausted;
use super::spans::{Class, DeliveryId, Span, State};

impl Window {
    /// Returns the attempts of the record at the committed offset, if it has failed.
    pub(crate) fn used_attempts(&self) -> Option<UsedAttempts> {
        let Some(oldest) = self.span_of(self.committed()) else {
            return self.inherited_at(self.committed());
        };

        (oldest.attempts > 0).then_some(UsedAttempts {
            failed: oldest.attempts,
            exhausted: oldest.state == State::Exhausted(None),
        })
    }

    /// Sets the attempts of the next record. The window must be empty.
    pub(crate) fn inherit(&mut self, attempts: UsedAttempts) {
        // A window that is read-only has ignored the move that would have emptied it.
        if self.read_only {
            return;
        }
        debug_assert_eq!(self.committed(), self.next(), "the window is empty");

        let offset = self.next();
        self.inherited = Some(Box::new(Inherited { offset, attempts }));
    }

    /// Returns the attempts that a record has inherited, unless it has entered the window.
    #[inline]
    pub(in crate::delivery) fn inherited_at(&self, offset: u64) -> Option<UsedAttempts> {
        let inherited = self.inherited.as_deref()?;
        let is_next = inherited.offset == offset && offset == self.next();

        is_next.then_some(inherited.attempts)
    }

    /// Adds the next record as Pending, with the attempts that it has inherited.
    #[cold]
    pub(super) fn admit_inherited(&mut self, attempts: UsedAttempts) {
        let offset = self.next();
        self.spans.extend_to(offset + 1, State::Pending);

        let span = self
            .spans
            .take(Class::Pending, offset..offset + 1, |_| true);
        self.spans.put(Span {
            // The stored number can be anything, and the next attempt must not overflow it.
            attempts: attempts.failed.min(u32::MAX - 1),
            ..span.expect("the record has just been added")
        });
    }

    /// Ends the delivery of a record that has arrived exhausted. The caller builds its dead letter.
    #[cold]
    pub(in crate::delivery) fn exhaust(&mut self, id: DeliveryId, offset: u64) -> Exhausted {
        self.spans
            .set_state(Class::InFlight, offset, State::Exhausted(Some(id)));
        self.update_delivery(id);

        Exhausted {
            id,
            offset,
            attempts: self.failed_attempts(offset),
        }
    }
}

//! Settling records under the cursor's lock, and building the dead letters of those that fail.

use std::ops::Range;
use std::time::Duration;

use super::deadlock::{self, HeldRecord};
use super::loading::DiskAccess;
use super::state::GroupState;
use crate::delivery::intake::{Check, FilterResult};
use crate::delivery::window::{DeliveryId, Exhausted, Outcome, SettleErrorKind, Settled};
use crate::ring::Reader;
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;
use crate::types::dead_letter::{Details, Undecodable};
use crate::types::error::SettleError;
use crate::types::failure::Failure;
use crate::types::{MemberId, Position};

/// The delay of a deferred record whose failure has none.
pub(super) const DEFAULT_DELAY: Duration = Duration::from_millis(100);

/// What a member does with records that it has received.
pub(crate) enum Action {
    Ack,
    Fail(Failure),
    Release,
    /// Retries after a pause, without using an attempt.
    Defer,
    Extend(Duration),
}

impl GroupState {
    /// Settles records under the lock, and dead-letters those that this exhausts. `reader` is the
    /// reader that is borrowing the records, if there is one.
    pub(crate) fn settle(
        &self,
        partition: u32,
        id: DeliveryId,
        offsets: Range<u64>,
        action: Action,
        reader: Option<&Reader>,
    ) -> Result<Settled, SettleErrorKind> {
        let outcome = match action {
            Action::Ack => Outcome::Ack,
            Action::Release => Outcome::Release,
            Action::Defer => Outcome::Defer(DEFAULT_DELAY),
            Action::Extend(by) => Outcome::Extend(by),
            Action::Fail(failure) => return self.fail(partition, id, offsets, failure, reader),
        };

        let moment = self.membership.moment(partition);
        let result = self.update(partition, |progress| {
            progress.window.settle(id, offsets, outcome, moment)
        });

        if matches!(outcome, Outcome::Release | Outcome::Defer(_)) {
            self.after_return(partition);
        }
        result
    }

    /// Does what [`settle`](Self::settle) does for records that have failed.
    #[cold]
    fn fail(
        &self,
        partition: u32,
        id: DeliveryId,
        offsets: Range<u64>,
        failure: Failure,
        reader: Option<&Reader>,
    ) -> Result<Settled, SettleErrorKind> {
        let first = offsets.start;
        let last = Position {
            partition,
            offset: offsets.end - 1,
        };
        let (outcome, member_to_stop) = self.outcome_of(&failure, id, last);

        let moment = self.membership.moment(partition);
        let (receiver, result) = self.update(partition, |progress| {
            // A member cannot receive while its reader is in use, which a hook's publish must know.
            let receiver = reader.and_then(|_| progress.window.holder_of(id));
            (
                receiver,
                progress.window.settle(id, offsets, outcome, moment),
            )
        });

        if let Some(member) = member_to_stop {
            self.stop_member(&member);
        }
        self.after_return(partition);

        // The failure owns the user's error, whose destructor may panic.
        match &result {
            Ok(Settled { exhausted, .. }) if !exhausted.is_empty() => {
                self.dead_letter(partition, exhausted, failure, moment.now, reader, receiver);
            }
            Ok(_) if matches!(outcome, Outcome::Nack(_)) => {
                trace::retry(self.membership.origin(partition), first, &failure);
                unwind::drop_contained(failure);
            }
            _ => unwind::drop_contained(failure),
        }
        result
    }

    /// Wakes the publishers whose wait can end because a record has been released or has failed.
    fn after_return(&self, partition: u32) {
        // A record that has left the log can be skipped now that it is no longer in flight. And if
        // only a blocked member can receive the record again, that may complete a deadlock.
        if self.is_lossy() || !self.topic.blocked_calls.is_empty() {
            self.log(partition).wake_commit_waiters();
        }
    }

    /// Acknowledges the records that `member` has in flight, up to and including `position`.
    pub(crate) fn ack_through(
        &self,
        member: MemberId,
        position: Position,
    ) -> Result<(), SettleError> {
        let Position { partition, offset } = position;
        if !self.partitions().contains(&partition) {
            return Err(self.not_in_flight(position));
        }

        let moment = self.membership.moment(partition);
        let is_acked = self.update(partition, |progress| {
            progress.window.ack_through(member, offset, moment)
        });

        if is_acked {
            Ok(())
        } else {
            Err(self.not_in_flight(position))
        }
    }

    /// Returns the error for a position that cannot be settled. Its partition need not exist.
    pub(crate) fn not_in_flight(&self, Position { partition, offset }: Position) -> SettleError {
        let state = self.partitions.get(partition as usize);
        let in_flight = state.and_then(|state| {
            state
                .cursor
                .inspect(|progress| progress.window.in_flight_bounds())
        });

        SettleError::NotInFlight {
            offset,
            group: self.name.clone(),
            in_flight,
        }
    }

    /// Carries out the check of a record whose filter or key function has failed, and ends its
    /// delivery. `reader` borrows the record. Returns `true` if it has failed and will be retried.
    #[cold]
    pub(crate) fn check_record(
        &self,
        Position { partition, offset }: Position,
        id: DeliveryId,
        check: Check,
        reader: &Reader,
    ) -> bool {
        let failure = match check {
            Check::Fail(message) => Failure::panicked(&message),
            Check::Reject(message) => Failure::panicked(&message).into_rejection(),
            Check::Repeat => {
                let filter = self.filter(partition);
                let result = filter.expect("the group has a filter").repeat(reader);

                let FilterResult::Failed(message) = result else {
                    let is_accepted = result != FilterResult::Filtered;
                    self.update(partition, |progress| {
                        progress.pass_check(id, offset, is_accepted)
                    });
                    return false;
                };
                Failure::panicked(&message)
            }
        };

        let action = Action::Fail(failure);
        let settled = self.settle(partition, id, offset..offset + 1, action, Some(reader));
        settled.is_ok_and(|settled| settled.exhausted.is_empty())
    }

    /// Builds and stores the dead letters of exhausted records, and commits those records. This
    /// must not unwind, because no other thread would finish them.
    ///
    /// `receiver` is the member that cannot receive until this returns, if there is one.
    pub(crate) fn dead_letter(
        &self,
        partition: u32,
        records: &[Exhausted],
        failure: Failure,
        failed_at: Timestamp,
        reader: Option<&Reader>,
        receiver: Option<MemberId>,
    ) {
        let (kind, error) = failure.into_parts();
        let log = self.log(partition);
        let mut own_reader = None;

        // No reader can borrow such a record.
        let undecodable = error.downcast_ref::<Undecodable>();
        let stored_timestamp = undecodable.map(|record| record.timestamp);

        for &record in records {
            let offset = record.offset;
            let position = Position { partition, offset };

            let reader = match reader {
                Some(reader) => reader.part_with(offset),
                None => {
                    let reader = own_reader.get_or_insert_with(|| Reader::new(log.ring().clone()));
                    self.borrow_if_retained(position, reader);
                    reader
                }
            };

            let details = Details {
                topic: self.topic.name.clone(),
                group: self.name.clone(),
                position,
                timestamp: stored_timestamp.or(reader.timestamp(offset)),
                attempts: record.attempts,
                kind,
                error: error.clone().into(),
                failed_at,
            };

            if self.store_dead_letter(record, details, reader, receiver) {
                let origin = self.membership.origin(partition);
                trace::dead_letter(origin, offset, record.attempts, kind, &*error);
            }
        }

        if let Some(mut reader) = own_reader {
            let must_reclaim = reader.release();
            drop(reader);

            if must_reclaim {
                log.reclaim();
            }
        }
        unwind::drop_contained(error);
    }

    /// Makes `reader` borrow one record. If the record is gone, its dead letter has no payload.
    fn borrow_if_retained(&self, position: Position, reader: &mut Reader) {
        let offset = position.offset;
        if reader.fetch(offset, 1).is_some() {
            return;
        }

        if self.load_copy(position, reader, DiskAccess::Blocking) {
            reader.fetch_with_copies(offset, 1);
        }
    }

    /// Builds and stores one dead letter. Returns `false` if the record has been fenced meanwhile.
    fn store_dead_letter(
        &self,
        record: Exhausted,
        details: Details,
        reader: &Reader,
        receiver: Option<MemberId>,
    ) -> bool {
        let position = details.position;
        let held = HeldRecord {
            position,
            id: record.id,
        };
        let build = || self.settings.dead_letters.build(reader, details);
        let dead_letter = deadlock::while_building(self, held, receiver, build);

        // The dead letter is stored in the critical section that commits the record, so a thread
        // that sees the commit also finds the dead letter.
        let (is_stored, discarded) = self.update(position.partition, |progress| {
            if progress.dead_letter(record) {
                (true, self.dead_letters.push(dead_letter))
            } else {
                (false, Some(dead_letter))
            }
        });

        // Dropping a payload runs user code, so it must happen outside the lock.
        drop(discarded);
        is_stored
    }
}

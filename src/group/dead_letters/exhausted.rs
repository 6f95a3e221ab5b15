//! Building the dead letters of the records that have used their last attempt.
//!
//! The window keeps such a record in flight until its dead letter is stored. The thread that has
//! exhausted the record builds the dead letter, unless it may be running an async task and the
//! payload is only on disk. It then adds the record to its partition's [`ExhaustedQueue`], and a
//! background job builds the dead letter, so that the task does not block.

use std::sync::Arc;

use super::exhausted_queue::{Cause, ExhaustedQueue};
use super::queue::SettledRedrive;
use crate::dead_letter::{AnyDeadLetter, Details, Undecodable};
use crate::delivery::source::{Fetched, Redriven};
use crate::delivery::window::Exhausted;
use crate::error::Failure;
use crate::executor::OneShot;
use crate::group::current::{HandlerScope, RunningHandler};
use crate::group::loading::READ_THREAD;
use crate::group::membership::Worker;
use crate::group::state::{GroupState, PartitionView};
use crate::position::Position;
use crate::ring::Reader;
use crate::trace;

/// Where the dead letters of a delivery get their payloads.
#[derive(Clone, Copy)]
pub(crate) enum Payloads<'a> {
    /// This reader is borrowing the records.
    Borrowed(&'a Reader),
    /// The records must be fetched again, for the worker that has received them.
    Released(&'a Worker),
}

/// The result of [`GroupState::fetch_and_store`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Built {
    Stored,
    /// A seek, a deletion or another owner has taken the record back.
    Fenced,
    /// The record is only on disk, and the caller may not read it.
    NeedsDisk,
}

impl GroupState {
    /// Fetches a record and stores its dead letter.
    fn fetch_and_store(&self, record: Exhausted, cause: &Cause, may_read_disk: bool) -> Built {
        let log = self.partition(cause.partition).log();
        let mut reader = Reader::new(log.ring().clone());
        let position = cause.position_of(record);

        let built = match self.borrow_if_retained(position, &mut reader, may_read_disk) {
            Fetched::Loading => Built::NeedsDisk,
            // A remote partition has discarded its records, and is about to fence this one.
            Fetched::NotYet => Built::Fenced,
            // If the record is gone, its dead letter has no payload.
            _ => self.store_dead_letter(record, cause, &reader),
        };

        log.end_borrow(&mut reader);
        built
    }

    /// Makes `reader` borrow one record, if it can. The result is [`Fetched::Loading`] if the record
    /// must be read from the disk, and that is not allowed.
    fn borrow_if_retained(
        &self,
        position: Position,
        reader: &mut Reader,
        may_read_disk: bool,
    ) -> Fetched {
        let Position { partition, offset } = position;
        if reader.fetch(offset, 1).is_some() {
            return Fetched::Records;
        }

        if !may_read_disk && self.partition(partition).source().on_disk().is_some() {
            return Fetched::Loading;
        }

        let fetched = self.load_copy(position, reader);
        if matches!(fetched, Fetched::Records) {
            reader.fetch_with_copies(offset, 1);
        }
        fetched
    }

    fn store_in_background(&self, records: &[Exhausted], cause: Cause) {
        let view = self.partition(cause.partition);
        let needs_job = view.exhausted().push(records, &cause);
        if !needs_job {
            return;
        }

        let group = self.this.upgrade().expect("the caller has the group");
        let partition = cause.partition;
        let finished = self.runtime().shutdown.begin_dead_letter_job();
        let store_once = move || {
            if !finished.is_cancelled() {
                group.store_exhausted_queue(partition);
                finished.cancel();
            }
        };

        let stored = view.source().on_disk();
        let payload_size = stored.map_or(0, |stored| stored.payload_size());

        // No other thread would finish these records. So if there is no thread for the job, or the
        // executor drops it, its destructor does the work.
        let job = OneShot::new(store_once.clone())
            .with_payload_size(payload_size)
            .disk_read()
            .on_drop(store_once);
        let _ = self.runtime().spawn(READ_THREAD, job);
    }

    /// Reads the records of a partition's [`ExhaustedQueue`] from the disk, and stores their dead
    /// letters, until that queue is empty.
    fn store_exhausted_queue(&self, partition: u32) {
        let queue = self.partition(partition).exhausted();
        let may_read_disk = true;

        loop {
            let (record, cause) = queue.first();

            let built = self.fetch_and_store(record, &cause, may_read_disk);
            debug_assert!(built != Built::NeedsDisk);

            if queue.finish_first() {
                break;
            }
        }

        // A close or a later stage may now have nothing left to wait for.
        self.topic.fence_and_wake_commit_waiters();
    }

    /// Builds and stores one dead letter, unless the record has been fenced meanwhile.
    fn store_dead_letter(&self, record: Exhausted, cause: &Cause, reader: &Reader) -> Built {
        let position = cause.position_of(record);
        let details = self.describe_failure(record, cause, reader);
        let view = self.partition(position.partition);
        let cursor = view.cursor();
        let copy = cursor.retry_copy(record.offset);
        let redriven = copy.as_ref().and_then(Redriven::of);

        let dead_letter = self.build_dead_letter(redriven, reader, details);

        // The dead letter is stored in the critical section that commits the record, so a thread
        // that sees the commit also finds the dead letter. The checkpoint lock makes a durable
        // topic store the dead letter together with that commit.
        let checkpoint_guard = self.checkpoint_lock.lock();
        let ((is_stored, discarded), effects) = cursor.update(|progress| {
            if progress.dead_letter(record) {
                (true, self.queue_dead_letter(dead_letter))
            } else {
                (false, Some(dead_letter))
            }
        });
        drop(checkpoint_guard);

        // The effects and a payload's destructor run user code, so they must be outside the locks.
        view.apply(effects);
        drop(discarded);

        if redriven.is_some() {
            view.after_redrive();
        }

        if !is_stored {
            return Built::Fenced;
        }

        let origin = self.membership.origin(position.partition);
        let Cause { kind, error, .. } = cause;
        trace::dead_letter(origin, record.offset, record.attempts, kind, &**error);
        Built::Stored
    }

    /// Queues a dead letter under the cursor's lock, and removes the one that it replaces after a
    /// [redrive](super::redrive). The caller must drop the result without holding a lock.
    #[must_use]
    fn queue_dead_letter(&self, dead_letter: AnyDeadLetter) -> Option<AnyDeadLetter> {
        let Some(old) = dead_letter
            .details
            .replaces
            .filter(|_| !self.owns_dead_letters())
        else {
            return self.dead_letters.push(dead_letter);
        };

        // The backend sends the new dead letter before it removes the old one.
        let partition = &self.partitions[dead_letter.position().partition as usize];
        self.dead_letters.push_replacement(dead_letter);
        partition
            .settled_redrives
            .lock()
            .push(SettledRedrive::Failed(old));
        None
    }

    /// Copies the payload and calls the group's hook, which counts as a handler.
    fn build_dead_letter(
        &self,
        redriven: Option<&Redriven>,
        reader: &Reader,
        details: Details,
    ) -> AnyDeadLetter {
        let mut hook = self.this.upgrade().map(RunningHandler::hook);
        let scope = HandlerScope::enter(&mut hook);

        let config = &self.settings.dead_letters;
        let mut dead_letter = match redriven {
            Some(redriven) => config.rebuild(&redriven.dead_letter, details),
            None => config.build(reader, details),
        };
        drop(scope);

        // A hook that could not pass the dead letter on has not handled it.
        if hook.is_some_and(|hook| hook.has_failed()) {
            dead_letter.details.is_handled = false;
        }
        dead_letter
    }

    fn describe_failure(&self, record: Exhausted, cause: &Cause, reader: &Reader) -> Details {
        // No reader can borrow an undecodable record, so its error has its timestamp and its bytes.
        let undecodable = cause.error.downcast_ref::<Undecodable>();
        let timestamp = match undecodable {
            Some(undecodable) => Some(undecodable.timestamp),
            None => reader.timestamp(record.offset),
        };

        Details {
            topic: self.topic.name.clone(),
            group: self.name.clone(),
            position: cause.position_of(record),
            timestamp,
            attempts: record.attempts,
            kind: cause.kind,
            error: cause.error.clone(),
            failed_at: cause.failed_at,
            bytes: undecodable.and_then(|record| record.bytes.as_deref().map(Arc::from)),
            replaces: None,
            is_handled: false,
        }
    }
}

impl<'a> PartitionView<'a> {
    pub(in crate::group) fn exhausted(self) -> &'a ExhaustedQueue {
        &self.group.partitions[self.index as usize].exhausted
    }

    /// Builds and stores the dead letters of exhausted records, and commits those records. This
    /// must not unwind, because no other thread would finish them.
    pub(crate) fn dead_letter(
        self,
        records: &[Exhausted],
        failure: Failure,
        payloads: Payloads<'_>,
    ) {
        let cause = self.cause_of(failure);

        match payloads {
            Payloads::Borrowed(reader) => {
                for &record in records {
                    let reader = reader.part_with(record.offset);
                    self.group.store_dead_letter(record, &cause, reader);
                }
            }
            Payloads::Released(worker) => {
                let may_read_disk = !worker.polls.has_task();

                for (index, &record) in records.iter().enumerate() {
                    let built = self.group.fetch_and_store(record, &cause, may_read_disk);
                    if built == Built::NeedsDisk {
                        return self.group.store_in_background(&records[index..], cause);
                    }
                }
            }
        }
    }

    /// Does what [`dead_letter`](Self::dead_letter) does for one record that no member has, and can
    /// block to read it. Returns `false` if the record has been fenced meanwhile.
    pub(in crate::group) fn dead_letter_blocking(
        self,
        record: Exhausted,
        failure: Failure,
    ) -> bool {
        let cause = self.cause_of(failure);
        let may_read_disk = true;

        self.group.fetch_and_store(record, &cause, may_read_disk) == Built::Stored
    }

    fn cause_of(self, failure: Failure) -> Cause {
        let (kind, error) = failure.into_parts();

        Cause {
            partition: self.index,
            kind,
            error: error.into(),
            failed_at: self.log().read_clock().timestamp,
        }
    }
}

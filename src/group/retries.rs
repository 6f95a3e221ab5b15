//! Listing the records that wait for a retry, and ending the wait of one of them.

use super::loading::DiskAccess;
use super::state::{GroupState, PartitionView};
use crate::delivery::progress::Progress;
use crate::error::{Error, Failure};
use crate::position::Position;
use crate::ring::Reader;
use crate::stats::Retry;

impl GroupState {
    /// Returns up to `limit` waiting records of one partition, from a position on.
    pub(crate) fn retries(&self, from: Position, limit: usize) -> Result<Vec<Retry>, Error> {
        let partition = from.partition;
        self.check_partition(partition)?;
        let view = self.partition(partition);
        view.trim();

        let cursor = view.cursor();
        let mut retries = cursor.inspect(|progress| progress.window.retries(from, limit));

        view.add_missing_keys(&mut retries);
        Ok(retries)
    }

    /// Makes a record's retry due now. Returns `false` unless it is waiting for one.
    pub(crate) fn retry_now(&self, position: Position) -> Result<bool, Error> {
        let now = self.runtime().clock.now();

        self.change_waiting(position.partition, |progress| {
            progress.window.retry_now(position.offset, now)
        })
    }

    /// Makes a waiting record a dead letter. Returns `false` unless it is waiting. This runs the
    /// group's hook, and can read from the disk.
    pub(crate) fn dead_letter_now(&self, position: Position) -> Result<bool, Error> {
        let Position { partition, offset } = position;
        self.check_partition(partition)?;
        self.filter_inherited(position);

        let view = self.partition(partition);
        let (record, exhausted) = self.change_waiting(partition, |progress| {
            // The new owner of a remote partition may not have fetched the payload yet.
            if view.upstream().is_unstored(offset) {
                return (None, None);
            }

            let record = progress.window.waiting_record(offset);
            (record, progress.exhaust_now(offset))
        })?;
        let (Some(record), Some(exhausted)) = (record, exhausted) else {
            return Ok(false);
        };

        let message = match record.error {
            Some(error) => format!("its last error was {}: {}", error.kind, error.message),
            None if record.attempts > 0 => "its last error is not known".into(),
            None => "it had not failed".into(),
        };
        let message = format!("the record was dead-lettered on request; {message}");
        let failure = Failure::internal("Requested", &message);

        Ok(view.dead_letter_blocking(exhausted, failure))
    }

    /// Runs the group's filter as far as an inherited record, in case no member has done so yet.
    fn filter_inherited(&self, Position { partition, offset }: Position) {
        let view = self.partition(partition);
        let mut budget = view.cursor().inspect(|progress| {
            if progress.window.is_in_retry_queue(offset) {
                (offset + 1).saturating_sub(progress.accepted_end())
            } else {
                0
            }
        });

        let log = view.log();
        let mut reader = Reader::new(log.ring().clone());
        view.filter_new_records(&mut reader, DiskAccess::Blocking, &mut budget);

        log.end_borrow(&mut reader);
    }

    /// Runs `operation` on a partition, unless the group could not keep its result.
    fn change_waiting<R>(
        &self,
        partition: u32,
        operation: impl FnOnce(&mut Progress) -> R,
    ) -> Result<R, Error> {
        self.check_partition(partition)?;
        let view = self.partition(partition);
        view.trim();

        view.update(|progress| {
            if progress.window.is_read_only() {
                return Err(Error::Closed);
            }
            Ok(operation(progress))
        })
    }
}

impl PartitionView<'_> {
    /// Looks up the keys that the window does not know, as in partition order.
    pub(crate) fn add_missing_keys(self, retries: &mut [Retry]) {
        let Some(describe_key) = &self.group.settings.describe_key else {
            return;
        };
        let log = self.log();
        let mut reader = Reader::new(log.ring().clone());

        for retry in retries.iter_mut().filter(|retry| retry.key.is_none()) {
            let offset = retry.position.offset;

            // In shared order, the new owner of a remote partition has not decoded what it inherits.
            if !self.borrow_from_memory(offset, &mut reader) {
                self.source().decode_fetched(offset, &mut reader);
            }

            if reader.fetch_with_copies(offset, 1) == Some(1) {
                retry.key = describe_key(&reader, offset).map(|key| key.to_string());
            }
        }

        log.end_borrow(&mut reader);
    }
}

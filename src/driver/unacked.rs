//! Reading the records that a group has not settled, without delivering them.

use super::record::Record;
use crate::backend_kind::BackendKind;
use crate::delivery::intake::FilterResult;
use crate::delivery::progress::Progress;
use crate::delivery::source::UpstreamState;
use crate::error::Error;
use crate::executor::mode::Waits;
use crate::executor::offload;
use crate::group::{GroupState, PartitionView};
use crate::log::Read;
use crate::position::Position;
use crate::ring::Reader;

/// Calls `visit` for each unsettled record of a partition. If some cannot be read from storage, it
/// continues with those in memory, and then returns the error.
pub(crate) async fn visit_partition<T: 'static>(
    group: &GroupState,
    partition: u32,
    waits: Waits<'_>,
    visit: &mut impl FnMut(Record<'_, T>),
) -> Result<(), Error> {
    let view = group.partition(partition);
    let log = view.log();
    let end = readable_end(view);

    // `visit` is user code, so this works on a copy of the progress instead of holding its lock.
    let progress = view.cursor().inspect(Progress::clone);

    let mut borrow = Borrow {
        group,
        partition,
        reader: Reader::new(log.ring().clone()),
    };
    let mut result = Ok(());
    let mut next = 0;

    for offsets in progress.needed_records(end) {
        next = next.max(offsets.start);

        while next < offsets.end.min(end) {
            let offset = next;
            next += 1;

            match borrow.fetch::<T>(offset, waits).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) => {
                    // Keep the first error, and continue with the records that are in memory.
                    result = result.and(Err(error));
                    next = next.max(log.ring().start(log.ring().end()));
                    continue;
                }
            }

            // The group has not looked at this record yet, and may turn out not to need it.
            if offset >= progress.accepted_end() && borrow.would_be_skipped(offset) {
                continue;
            }

            let attempt = progress.window.failed_attempts(offset).saturating_add(1);
            visit(borrow.record(offset, attempt));
        }
    }

    result
}

/// Returns the end of the records of a partition that this process can read.
fn readable_end(view: PartitionView<'_>) -> u64 {
    let log = view.log();
    let end = view.stats().end;

    match log.external() {
        // The records beyond the high watermark have not been fetched from the server.
        Some(external) if external.backend == BackendKind::JetStream => {
            end.min(external.high_watermark.offset())
        }
        _ => end,
    }
}

/// A reader that borrows one record at a time.
struct Borrow<'a> {
    group: &'a GroupState,
    partition: u32,
    reader: Reader,
}

impl Borrow<'_> {
    /// Borrows a record. Returns `false` if it has been removed, or is still being published.
    async fn fetch<T>(&mut self, offset: u64, waits: Waits<'_>) -> Result<bool, Error> {
        if let Some(count) = self.reader.fetch_with_copies(offset, 1) {
            return Ok(count > 0);
        }

        let log = self.group.partition(self.partition).log();
        if log.external().is_some() {
            let (start, _) = log.bounds();
            if offset < start.offset {
                return Ok(false);
            }

            // The caller may stop polling, and a borrowed record would then block publishers.
            self.release();

            // This bypasses the group's source, in which a failed read would stop delivery.
            let log = self.group.topic.logs[self.partition as usize].clone();
            let read = move || {
                let external = log.external().expect("the log is stored");
                Ok(external.records.read(offset, usize::MAX)?)
            };
            match offload(waits, size_of::<T>(), read).await? {
                Read::Records(copies) => self.reader.set_copies(Some(copies)),
                Read::Undecodable(record) => return Err(record.error.clone().into()),
                Read::NotYet | Read::Lost(_) => return Ok(false),
            }
        } else {
            let partition = self.partition;
            let position = Position { partition, offset };
            self.group.load_copy(position, &mut self.reader);
        }

        Ok(self.reader.fetch_with_copies(offset, 1) == Some(1))
    }

    /// Returns the record that [`fetch`](Self::fetch) has borrowed.
    fn record<T: 'static>(&self, offset: u64, attempt: u32) -> Record<'_, T> {
        let records = self.reader.records::<T>().expect("the record is borrowed");
        let (value, timestamp) = records.get(offset).expect("the record is borrowed");

        Record {
            value,
            topic: &self.group.topic.name,
            position: Position {
                partition: self.partition,
                offset,
            },
            attempt,
            gap: 0,
            timestamp,
        }
    }

    /// Returns `true` if the group will pass over the borrowed record when it gets that far.
    fn would_be_skipped(&self, offset: u64) -> bool {
        let view = self.group.partition(self.partition);
        let upstream = view.upstream().state(offset);
        if matches!(upstream, UpstreamState::Withheld(_)) {
            return true;
        }

        let Some(filter) = &self.group.settings.batch_filter else {
            return false;
        };

        let mut results = Vec::new();
        filter(&self.reader, &mut results);

        matches!(results[..], [FilterResult::Filtered])
    }

    fn release(&mut self) {
        let log = self.group.partition(self.partition).log();
        log.end_borrow(&mut self.reader);
    }
}

impl Drop for Borrow<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

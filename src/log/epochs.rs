//! Which broker has appended which records of a stored partition.
//!
//! A crash, or restoring a backup, can shorten a log, and its offsets are then used again. Each
//! broker therefore appends in an *epoch* of its own, whose id is random. An epoch and an offset
//! together identify one record. Kafka's leader epochs (KIP-101) solve the same problem.

/// The first offset and the id of each epoch, in order. The last one is that of this broker.
#[derive(Default)]
pub(crate) struct Epochs(Vec<(u64, u64)>);

impl Epochs {
    /// Adds an epoch that begins at `start`, which ends the previous one.
    pub(crate) fn push(&mut self, start: u64, id: u64) {
        debug_assert!(self.0.last().is_none_or(|&(last, _)| last <= start));

        self.0.push((start, id));
    }

    /// Returns the id of the epoch that has the record at `offset`, or will append it.
    pub(crate) fn of(&self, offset: u64) -> Option<u64> {
        let later = self.0.partition_point(|&(start, _)| start <= offset);

        self.0[..later].last().map(|&(_, id)| id)
    }

    /// Returns the offset after the records of an epoch, or `None` if the log never had it. The
    /// current epoch ends at `u64::MAX`.
    pub(crate) fn end_of(&self, id: u64) -> Option<u64> {
        let index = self.0.iter().position(|&(_, other)| other == id)?;
        let next = self.0.get(index + 1);

        Some(next.map_or(u64::MAX, |&(start, _)| start))
    }
}

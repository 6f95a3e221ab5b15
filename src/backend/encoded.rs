//! Stored records as an operator reads them: without decoding, and without moving any group.

use std::ops::Range;

use crate::time::Timestamp;

/// The result of one bounded read.
pub(crate) struct EncodedRecords {
    /// The records in offset order. Those that retention has removed are left out.
    pub(crate) records: Vec<EncodedRecord>,
    /// The offset at which the next read starts. It is above the one at which this read started.
    pub(crate) next: u64,
}

pub(crate) struct EncodedRecord {
    pub(crate) offset: u64,
    pub(crate) timestamp: Option<Timestamp>,
    /// What the topic's codec has written, or the reason why that is not available.
    pub(crate) bytes: Result<Vec<u8>, String>,
}

impl EncodedRecords {
    /// Returns one record that stands for all of `offsets`, so that a reader soon passes them.
    pub(crate) fn unavailable(offsets: Range<u64>, reason: &str) -> Self {
        let Range { start, end } = offsets;
        let last = end.saturating_sub(1);

        let records = if start < last {
            format!("the records at offsets {start} to {last}")
        } else {
            format!("the record at offset {start}")
        };
        let reason = format!("{records} cannot be read: {reason}");

        let record = EncodedRecord {
            offset: start,
            timestamp: None,
            bytes: Err(reason),
        };
        Self {
            records: vec![record],
            next: end,
        }
    }
}

//! What one member can offer to the window during one acquire.
//!
//! The window asks for records under the cursor's lock, so nothing here blocks or runs user code.
//! If a record or its key is missing, the acquire returns, and the member gets it and tries again.

use std::sync::Arc;

use super::redriven::Redriven;
use super::upstream::{Upstream, UpstreamState};
use crate::delivery::acquire::Available;
use crate::delivery::window::RecordCopy;
use crate::ring::Reader;

/// The key hashes of consecutive records.
#[derive(Default)]
pub(crate) struct KeyHashes {
    pub(crate) first_offset: u64,
    pub(crate) hashes: Vec<u64>,
    /// The message with which the key function has panicked for the record after those.
    pub(crate) failure: Option<Arc<str>>,
}

impl KeyHashes {
    /// Forgets all hashes, and keeps their memory.
    pub(crate) fn clear(&mut self) {
        self.hashes.clear();
        self.failure = None;
    }

    /// Returns the offset after the last record for which the key function was called.
    pub(crate) fn end(&self) -> u64 {
        let hashed_end = self.first_offset + self.hashes.len() as u64;

        hashed_end + u64::from(self.failure.is_some())
    }

    /// Returns the hashes of the records from `offset` on, or none if that of `offset` is unknown.
    pub(crate) fn hashes_from(&self, offset: u64) -> &[u64] {
        let index = offset.checked_sub(self.first_offset);
        let index = index.and_then(|index| usize::try_from(index).ok());

        index
            .and_then(|index| self.hashes.get(index..))
            .unwrap_or_default()
    }
}

/// The records and the key hashes that one member can supply to the window.
pub(crate) struct Supply<'a> {
    pub(crate) reader: &'a mut Reader,
    pub(crate) upstream: &'a Upstream,
    pub(crate) log_start: u64,
    /// In key order, the key hashes that the member computed last.
    pub(crate) keys: Option<&'a KeyHashes>,
    /// Whether this acquire continues one that stopped to compute `keys`.
    pub(crate) has_new_keys: bool,
    /// The lowest record that the member has just failed to read from storage. It tries no later
    /// one.
    pub(crate) unreadable: Option<u64>,
    /// The record that the member has just failed to decode, if its group dead-letters those.
    pub(crate) undecodable: Option<u64>,
}

impl Supply<'_> {
    // Part of the inlined path of `PartitionReader::acquire_new` and `acquire_locked`.
    #[inline(always)]
    fn borrow(&mut self, offset: u64, max: u64) -> Option<u64> {
        match self.reader.fetch_with_copies(offset, max)? {
            0 => Some(0),
            _ => Some(self.reader.extend_batch(max) - offset),
        }
    }
}

impl Available for Supply<'_> {
    fn end(&self) -> u64 {
        self.reader.end().min(self.upstream.limit())
    }

    // Part of the inlined path of `PartitionReader::acquire_new` and `acquire_locked`.
    #[inline(always)]
    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64> {
        // The ring of a remote topic would report a record that has not been fetched as lost.
        if self.upstream.is_unstored(offset) {
            return Some(0);
        }

        // A record below the start is a copy, which had passed the upstream groups when it was
        // made.
        if self.upstream.is_empty() || offset < self.log_start {
            return self.borrow(offset, max);
        }

        // The member skips a withheld record when the window reports it as lost.
        let UpstreamState::Processed(end) = self.upstream.state(offset) else {
            return None;
        };

        // A stage must not load a record before it knows whether that is withheld.
        let is_undecided = end == offset && self.upstream.has_high_watermark();
        if is_undecided || self.unreadable.is_some_and(|first| offset >= first) {
            return Some(0);
        }
        self.borrow(offset, max.min(end - offset))
    }

    fn fetch_copy(&mut self, offset: u64, copy: &RecordCopy) -> Option<u64> {
        // An ordinary copy equals the log's record, so either will do. A dead letter's may not.
        let Some(redriven) = Redriven::of(copy) else {
            return self.reader.fetch_with_copies(offset, 1);
        };

        // A process that is handing a remote partition over must deliver nothing.
        if self.upstream.is_unstored(offset) {
            return Some(0);
        }

        self.reader.fetch_substitute(offset, &redriven.records)
    }

    fn truncate(&mut self, end: u64) {
        self.reader.truncate(end);
    }

    fn has_new_keys(&self) -> bool {
        self.has_new_keys
    }

    fn key_hash(&self, offset: u64) -> Option<u64> {
        let keys = self.keys?;
        let index = offset.checked_sub(keys.first_offset)?;

        keys.hashes.get(usize::try_from(index).ok()?).copied()
    }

    fn is_undecodable(&self, offset: u64) -> bool {
        self.undecodable == Some(offset) && self.has_passed_upstream(offset)
    }

    fn has_passed_upstream(&self, offset: u64) -> bool {
        // A record below the start is a copy, as in `fetch`.
        if !self.upstream.has_groups() || offset < self.log_start {
            return true;
        }

        matches!(self.upstream.state(offset), UpstreamState::Processed(end) if end > offset)
    }

    fn key_failure(&self, offset: u64) -> Option<Arc<str>> {
        let keys = self.keys?;
        let failed_offset = keys.first_offset + keys.hashes.len() as u64;

        if offset == failed_offset {
            keys.failure.clone()
        } else {
            None
        }
    }
}

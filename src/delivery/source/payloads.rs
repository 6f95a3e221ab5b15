//! Where the payloads are that a group needs and the ring no longer has.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::copies::Copies;
use super::fetched::Fetched;
use super::stored::StoredRecords;
use crate::backend_kind::BackendKind;
use crate::delivery::cursor::Cursor;
use crate::error::StorageError;
use crate::log::{Log, expiry};
use crate::ring::{GatingSequence, Reader};
use crate::time::Timestamp;

/// Where one group finds the records of one partition.
#[derive(Clone)]
pub(crate) enum Source {
    /// Only in the ring. A record that has left it is gone.
    Ring,
    /// In the ring, or among the copies that publishers make before they overwrite them.
    Copies(Arc<Copies>),
    /// In the ring, or in the external log of a durable or remote topic.
    Storage(Arc<StoredRecords>),
}

impl Source {
    /// Returns the source of a group that reads what `log` has, and keeps no copies.
    pub(crate) fn of_log(log: &Arc<Log>, takes_undecodable: bool) -> Self {
        match log.external() {
            Some(_) => Self::Storage(Arc::new(StoredRecords::new(log.clone(), takes_undecodable))),
            None => Self::Ring,
        }
    }

    pub(crate) fn is_storage(&self) -> bool {
        matches!(self, Self::Storage(_))
    }

    /// Returns the stored records, if reading them needs I/O. A remote topic has fetched its own.
    pub(crate) fn on_disk(&self) -> Option<&Arc<StoredRecords>> {
        match self {
            Self::Storage(stored) if stored.external().backend == BackendKind::Disk => Some(stored),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn copies(&self) -> Option<&Copies> {
        match self {
            Self::Copies(copies) => Some(copies),
            Self::Ring | Self::Storage(_) => None,
        }
    }

    /// Returns the gating sequence that the source needs in its log, if any.
    pub(crate) fn sequence(&self) -> Option<&Arc<GatingSequence>> {
        self.copies().map(Copies::sequence)
    }

    /// Gives `reader` a copy of a record that it has not found in the ring.
    ///
    /// Reading from storage blocks and runs the codec, so the caller must hold no lock.
    pub(crate) fn fetch(&self, offset: u64, reader: &mut Reader) -> Fetched {
        match self {
            Self::Ring => Fetched::Gone,
            Self::Copies(copies) => copies.fetch(offset, reader),
            Self::Storage(stored) => stored.fetch(offset, reader),
        }
    }

    /// Does what [`fetch`](Self::fetch) does, unless that would have to read or decode.
    pub(crate) fn fetch_from_memory(&self, offset: u64, reader: &mut Reader) -> Option<Fetched> {
        match self {
            Self::Storage(stored) => stored.fetch_loaded(offset, reader),
            Self::Ring | Self::Copies(_) => Some(self.fetch(offset, reader)),
        }
    }

    /// Gives `reader` a copy of a record whose bytes a remote topic has fetched. This runs the codec,
    /// and changes nothing.
    pub(crate) fn decode_fetched(&self, offset: u64, reader: &mut Reader) {
        match self {
            Self::Storage(stored) if stored.external().backend == BackendKind::JetStream => {
                stored.peek(offset, reader)
            }
            _ => {}
        }
    }

    /// Returns the failure of storage that keeps the record at `offset` from being delivered.
    pub(crate) fn error_at(&self, offset: u64) -> Option<StorageError> {
        match self {
            Self::Storage(stored) => stored.error_at(offset),
            Self::Ring | Self::Copies(_) => None,
        }
    }

    /// Returns the records that could not be read from storage, with their errors.
    pub(crate) fn unreadable(&self) -> BTreeMap<u64, StorageError> {
        match self {
            Self::Storage(stored) => stored.unreadable(),
            Self::Ring | Self::Copies(_) => BTreeMap::new(),
        }
    }

    /// If the source has copies that can become too old for `log`, returns the end of those that
    /// are, and the time at which the next one will be. `now` is called only in that case.
    pub(crate) fn expired_copies(
        &self,
        log: &Log,
        now: impl FnOnce() -> Timestamp,
    ) -> Option<(u64, Timestamp)> {
        let Self::Copies(copies) = self else {
            return None;
        };
        let max_age = log.config().max_age?;

        let (end, next) = copies.find_time(now().saturating_sub(max_age));
        let next_expiry = next.map_or(Timestamp::MAX, |time| expiry(time, max_age));
        Some((end, next_expiry))
    }

    /// Returns the timestamp of a record of `log`, or of a later one if it has been overwritten.
    #[cfg(feature = "metrics")]
    pub(crate) fn timestamp(&self, log: &Log, offset: u64) -> Option<Timestamp> {
        let ring = log.ring();

        match self {
            Self::Copies(copies) => {
                if let Some(copy) = copies.find(offset) {
                    return copy.timestamp(offset);
                }
            }
            Self::Storage(stored) if offset < ring.start(ring.end()) => {
                return stored.timestamp(offset);
            }
            Self::Ring | Self::Storage(_) => {}
        }

        let (_, timestamp) = ring.find_time(offset, Timestamp::ZERO);
        timestamp
    }

    /// Frees what the group no longer needs after `cursor` has moved. Returns `true` if the members
    /// must be woken.
    #[inline]
    pub(crate) fn after_commit(&self, cursor: &Cursor) -> bool {
        match self {
            Self::Ring => false,
            Self::Copies(copies) => {
                copies.after_commit();
                false
            }
            Self::Storage(stored) => stored.after_commit(cursor.sequence().offset()),
        }
    }

    /// Forgets what has been read from storage, so that a record that failed is tried again.
    pub(crate) fn before_seek(&self) {
        if let Self::Storage(stored) = self {
            stored.clear();
        }
    }

    /// Drops all copies, because the group is deleted.
    pub(crate) fn clear(&self) {
        match self {
            Self::Ring => {}
            Self::Copies(copies) => copies.clear(),
            Self::Storage(stored) => stored.clear(),
        }
    }
}

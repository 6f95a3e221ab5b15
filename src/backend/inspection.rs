//! What the admin API asks of a backend that stores records. None of it changes any state.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use super::any_codec::AnyCodec;
use super::encoded::EncodedRecords;
use super::operation::{BoxFuture, Operation};
use crate::executor::mode::Waits;
use crate::log::ClockReading;
use crate::time::Timestamp;
use crate::types::envelope::Envelope;
use crate::types::error::Error;
use crate::types::policy::Order;

/// The stored records of one topic.
pub(crate) trait Inspect: Sync {
    fn codec(&self) -> &dyn AnyCodec;

    /// Reads the first of `offsets`, which the backend has stored, and perhaps more of them.
    fn read<'a>(
        &'a self,
        partition: u32,
        offsets: Range<u64>,
        _: Waits<'a>,
    ) -> Operation<'a, EncodedRecords>;

    /// Reads the stored groups that `query` selects. A server gets its first request before the
    /// future is polled, and the last one within one request timeout.
    fn unopened_groups<'a>(
        &'a self,
        query: GroupQuery,
        _: Waits<'a>,
    ) -> Operation<'a, Vec<UnopenedGroup>>;

    /// Returns the envelope and the encoded payload of a `Message`, if the backend keeps them apart.
    fn split_envelope<'b>(&self, _bytes: &'b [u8]) -> Option<(Envelope, &'b [u8])> {
        None
    }

    /// Returns the topic's state on the server, if it is a remote topic.
    fn server(&self) -> Option<&dyn InspectServer> {
        None
    }
}

/// The state of a topic that other processes share. No request is repeated if it fails.
pub(crate) trait InspectServer {
    /// Returns the name under which this process owns partitions.
    fn process_name(&self) -> &str;

    /// Returns the offsets of a partition's records.
    fn retained<'a>(&'a self, partition: u32, _: Waits<'a>) -> Operation<'a, Range<u64>>;

    /// Asks for the state of the topic, and of those of `groups` that this process has opened.
    ///
    /// The requests are sent before the future is polled, and end within one request timeout. The
    /// queries of several topics therefore run at the same time.
    fn status<'a>(&'a self, groups: &[Arc<str>], _: Waits<'a>) -> BoxFuture<'a, ServerStatus>;
}

pub(crate) struct ServerStatus {
    /// The offsets of each partition's records. After an error, these are the last known ones.
    pub(crate) partitions: Vec<Range<u64>>,
    pub(crate) groups: Result<HashMap<Arc<str>, GroupOnServer>, Error>,
}

pub(crate) struct GroupOnServer {
    /// The number of dead letters that the server has confirmed.
    pub(crate) dead_letters: u64,
    /// `None` for a partition that this process owns, whose local state is newer than the server's.
    pub(crate) partitions: Vec<Option<StoredProgress>>,
}

/// Selects among the stored groups of a topic that this process has not opened.
#[cfg_attr(
    not(any(feature = "durable", feature = "jetstream")),
    allow(dead_code, reason = "only the storage backends read it")
)]
pub(crate) struct GroupQuery {
    pub(crate) open: HashSet<Arc<str>>,
    /// The name of the only group to read. It is untrusted, so it must not become part of a key.
    pub(crate) only: Option<String>,
    pub(crate) clock: ClockReading,
}

impl GroupQuery {
    #[cfg(any(feature = "durable", feature = "jetstream"))]
    pub(crate) fn selects(&self, name: &str) -> bool {
        !self.open.contains(name) && self.only.as_ref().is_none_or(|only| only == name)
    }
}

/// What is stored about a group that this process has not opened.
#[derive(Clone)]
pub(crate) struct UnopenedGroup {
    pub(crate) name: Arc<str>,
    /// The time on the broker's clock at which it was read.
    pub(crate) time: Timestamp,
    pub(crate) order: Order,
    pub(crate) dead_letters: u64,
    pub(crate) partitions: Vec<StoredProgress>,
}

/// What the last owner of a partition has committed.
#[derive(Clone)]
pub(crate) struct StoredProgress {
    /// The name of the process that has claimed it, which may have died since.
    pub(crate) owner: Option<String>,
    pub(crate) committed: u64,
    /// The end of the log.
    pub(crate) end: u64,
    pub(crate) unsettled: u64,
    /// The offset below which every record is settled or has been given to the retry queue.
    pub(crate) cursor: u64,
    /// The offset and the due time of each record that has failed. Only a server reports them.
    pub(crate) failed: Vec<(u64, Timestamp)>,
}

impl StoredProgress {
    /// Returns the number of records that are known to be in the retry queue.
    pub(crate) fn waiting(&self, order: Order) -> u64 {
        // In partition order, a failed record is not in the retry queue.
        match order {
            Order::Partition => 0,
            _ => self.failed.len() as u64,
        }
    }
}

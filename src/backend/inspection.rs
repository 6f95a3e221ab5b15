//! What the admin API asks of a backend that stores records. None of it changes any state.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use super::any_codec::AnyCodec;
use super::encoded::EncodedRecords;
use super::operation::{BoxFuture, Operation};
use crate::error::Error;
use crate::executor::mode::Waits;
use crate::message::envelope::Envelope;
use crate::policy::StartAt;
use crate::time::Timestamp;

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

    /// Returns the offset at which a seek to `target` would continue in an existing partition.
    fn resolve<'a>(&'a self, partition: u32, target: StartAt, _: Waits<'a>) -> Operation<'a, u64>;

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
    pub(crate) partitions: Vec<Option<PartitionOnServer>>,
}

/// What the last owner of a partition has committed.
pub(crate) struct PartitionOnServer {
    /// The name of the process that has claimed it, which may have died since.
    pub(crate) owner: Option<String>,
    pub(crate) committed: u64,
    pub(crate) unsettled: u64,
    /// The offset below which every record is settled or has been given to the retry queue.
    pub(crate) window_start: u64,
    /// The offset and the due time of each record that has failed or is postponed.
    pub(crate) waiting: Vec<(u64, Timestamp)>,
    /// The number of those that are postponed.
    pub(crate) postponed: usize,
}

//! What a stream's leader knows about a subject without reading a file (invariant 9).

use async_nats::jetstream::stream::Stream;
use futures_util::TryStreamExt;

use super::server::{check_leader, request_failed};
use crate::error::StorageError;

/// The parts of one reply, which therefore agree even while messages are being deleted.
pub(super) struct SubjectState {
    /// The number of messages that have the subject.
    count: usize,
    first_sequence: u64,
    last_sequence: u64,
    /// The deleted messages between those two, in order. It is empty unless it was asked for.
    deleted: Vec<u64>,
}

impl SubjectState {
    pub(super) async fn query(
        stream: &Stream,
        subject: &str,
        with_deleted: bool,
    ) -> Result<Self, StorageError> {
        let name = &stream.cached_info().config.name;
        let failed = |error| request_failed(format_args!("query the stream `{name}`"), &error);

        let query = stream.info_builder().subjects(subject);
        let mut reply = query
            .with_deleted(with_deleted)
            .fetch()
            .await
            .map_err(failed)?;
        check_leader(&reply.info)?;

        let count = reply.try_next().await.map_err(failed)?;
        let state = reply.info.state;
        let mut deleted = state.deleted.unwrap_or_default();
        deleted.sort_unstable();

        Ok(Self {
            count: count.map_or(0, |(_subject, count)| count),
            first_sequence: state.first_sequence,
            last_sequence: state.last_sequence,
            deleted,
        })
    }

    /// Returns `true` if a message is known to have been deleted.
    pub(super) fn is_deleted(&self, sequence: u64) -> bool {
        sequence < self.first_sequence || self.deleted.binary_search(&sequence).is_ok()
    }

    /// Returns `true` if the subject has no message from a sequence number on. `earlier` are messages
    /// before that number which were found before this state was queried.
    pub(super) fn has_none_from(&self, sequence: u64, earlier: &[u64]) -> bool {
        let remaining = earlier.iter().filter(|&&it| !self.is_deleted(it));

        sequence > self.last_sequence || remaining.count() >= self.count
    }
}

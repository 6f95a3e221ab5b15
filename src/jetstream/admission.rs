//! Recognizing the records that a stream can never store.
//!
//! The reply to a publish does not distinguish a deleted stream from one without a leader. After a
//! failed attempt, a task therefore queries the partition's stream and the user's permissions. If
//! it finds a [`Restriction`], it repeats the queries until that has been lifted. A full stream or
//! server is not a restriction, because space can become free.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::permissions::PublishPermissions;
use super::streams::Streams;
use crate::error::{StorageError, StorageErrorKind};
use crate::sync::Mutex;

/// The part of a size limit that is reserved for the message id.
pub(super) const HEADER_LEN: usize = 128;

const QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// What the last query has shown of a stream.
#[derive(Clone, Copy)]
enum Restriction {
    /// No query has been answered yet.
    Unknown,
    /// A cluster also reports this while a server starts, so it may be temporary.
    MissingSince(Instant),
    Deleted,
    Sealed,
    Forbidden,
    MaxMessageSize(usize),
}

#[derive(Default)]
pub(super) struct Admission {
    /// The partitions to query.
    restrictions: Mutex<BTreeMap<u32, Restriction>>,
    wake: Notify,
}

impl Admission {
    pub(super) fn note_failed_attempt(&self, partition: u32) {
        let mut restrictions = self.restrictions.lock();
        restrictions
            .entry(partition)
            .or_insert(Restriction::Unknown);
        drop(restrictions);

        self.wake.notify_one();
    }

    /// Fails if a partition cannot store a payload of this length until an operator intervenes.
    pub(super) fn check(
        &self,
        streams: &Streams,
        partition: u32,
        payload_len: usize,
    ) -> Result<(), StorageError> {
        let restriction = self.restrictions.lock().get(&partition).copied();

        // The client may have moved to a server with a lower limit since the record was accepted.
        let mut max_len = streams.server.client.max_payload();
        if let Some(Restriction::MaxMessageSize(max)) = restriction {
            max_len = max_len.min(max);
        }

        let reason = match restriction {
            Some(Restriction::Deleted) => "it has been deleted".into(),
            Some(Restriction::Sealed) => "it is sealed".into(),
            Some(Restriction::Forbidden) => "the user lacks the permission".into(),
            _ if payload_len + HEADER_LEN > max_len => {
                format!("the record is too large for the limit of {max_len} bytes")
            }
            _ => return Ok(()),
        };

        let name = streams.partitions[partition as usize].name();
        let details = format!("failed to publish to the stream `{name}`: {reason}");
        Err(StorageError::new(StorageErrorKind::Rejected, details))
    }

    /// Queries the partitions that have had a failed attempt, or that have a restriction.
    pub(super) async fn run(&self, streams: &Streams) {
        loop {
            let restrictions = self.restrictions.lock().clone();
            if restrictions.is_empty() {
                self.wake.notified().await;
                continue;
            }

            self.refresh(streams, restrictions).await;
            sleep(QUERY_INTERVAL).await;
        }
    }

    async fn refresh(&self, streams: &Streams, previous: BTreeMap<u32, Restriction>) {
        let queries = previous
            .iter()
            .map(|(&partition, &previous)| query(streams, partition, previous));
        let permissions = PublishPermissions::request(&streams.server);
        let (results, permissions) = join(join_all(queries), permissions).await;

        let mut restrictions = self.restrictions.lock();
        for (partition, result) in previous.into_keys().zip(results) {
            let subject = &streams.partitions[partition as usize].subject;
            let is_forbidden = permissions.as_ref().is_some_and(|p| !p.allows(subject));

            if is_forbidden {
                restrictions.insert(partition, Restriction::Forbidden);
            } else if let Some(restriction) = result {
                restrictions.insert(partition, restriction);
            } else {
                restrictions.remove(&partition);
            }
        }
    }
}

/// Returns the restriction of a partition's stream, or `None` if it need not be queried again.
async fn query(streams: &Streams, partition: u32, previous: Restriction) -> Option<Restriction> {
    use Restriction::{Deleted, Forbidden, MaxMessageSize, MissingSince, Sealed, Unknown};

    let server = &streams.server;
    let name = streams.partitions[partition as usize].name();
    let timeout = server.config.session_timeout;

    match (server.find_stream(name).await, previous) {
        (Ok(Some(stream)), _) => {
            let config = &stream.cached_info().config;
            if config.sealed {
                return Some(Sealed);
            }

            let max = usize::try_from(config.max_message_size).ok();
            max.filter(|&max| max > 0).map(MaxMessageSize)
        }

        (Ok(None), MissingSince(since)) if since.elapsed() >= timeout => Some(Deleted),
        (Ok(None), MissingSince(_) | Deleted) => Some(previous),
        (Ok(None), _) => Some(MissingSince(Instant::now())),

        // The next failed attempt starts the queries again.
        (Err(_), Unknown | MissingSince(_) | Forbidden) => None,
        (Err(_), _) => Some(previous),
    }
}

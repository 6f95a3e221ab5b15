//! Reading the groups of a remote topic that this process has not opened.
//!
//! Other processes decide how many of those there are, and each takes a request for each partition.
//! A reading therefore has few requests in flight, and a reading of all groups is used again for a
//! time that is proportional to the number of its requests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use tokio::sync::Semaphore;

use super::catalog::group_names;
use super::partition::Entry;
use super::status::{count_dead_letters, describe_partition, in_time, read_bounds};
use super::streams::Streams;
use super::{dead_letters, stored_settings};
use crate::backend::inspection::{GroupQuery, StoredProgress, UnopenedGroup};
use crate::group::StoredSettings;
use crate::sync::Mutex;
use crate::time::Timestamp;
use crate::types::storage::StorageError;

const MAX_IN_FLIGHT: usize = 32;

/// With this, repeated overviews send at most 100 requests a second for the groups of a topic.
const REUSE_PER_REQUEST: Duration = Duration::from_millis(10);

type Outcome = Result<Vec<UnopenedGroup>, StorageError>;

pub(super) struct UnopenedGroups {
    streams: Arc<Streams>,
    /// The last reading of all groups, and the time until which it is used again. A failure is kept
    /// too, because it can be the timeout of a reading that has sent many requests.
    latest: Mutex<Option<(Outcome, Timestamp)>>,
}

impl UnopenedGroups {
    pub(super) fn new(streams: Arc<Streams>) -> Self {
        Self {
            streams,
            latest: Mutex::new(None),
        }
    }

    pub(super) async fn get(&self, query: &GroupQuery) -> Outcome {
        let now = query.clock.now;
        let wants_all = query.only.is_none();

        if wants_all && let Some(outcome) = self.reusable(now) {
            let mut groups = outcome?;

            // This process may have opened some of them since.
            groups.retain(|group| query.selects(&group.name));
            return Ok(groups);
        }

        let reading = Reading {
            streams: &self.streams,
            query,
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            requests: AtomicU32::new(0),
        };
        let outcome = in_time(&self.streams.server, reading.read_groups()).await;

        if wants_all {
            let reuse = REUSE_PER_REQUEST * reading.requests.into_inner();
            *self.latest.lock() = Some((outcome.clone(), now.saturating_add(reuse)));
        }
        outcome
    }

    fn reusable(&self, now: Timestamp) -> Option<Outcome> {
        let latest = self.latest.lock();
        let (outcome, until) = latest.as_ref()?;

        (now < *until).then(|| outcome.clone())
    }
}

struct Reading<'a> {
    streams: &'a Streams,
    query: &'a GroupQuery,
    in_flight: Semaphore,
    /// The number of requests that have been [limited](Self::limit). It orders nothing.
    requests: AtomicU32,
}

impl Reading<'_> {
    async fn limit<T>(&self, request: impl Future<Output = T>) -> T {
        let _permit = self.in_flight.acquire().await;
        self.requests.fetch_add(1, Relaxed);

        request.await
    }

    async fn read_groups(&self) -> Outcome {
        let streams = self.streams;

        let mut names = group_names(&streams.server, &streams.bucket, &streams.topic).await?;
        names.retain(|name| self.query.selects(name));
        if names.is_empty() {
            return Ok(Vec::new());
        }

        let indexes = 0..streams.partitions.len();
        let (bounds, dead_letters) = try_join(
            try_join_all(indexes.map(|index| self.limit(read_bounds(streams, index)))),
            self.limit(count_dead_letters(streams)),
        )
        .await?;

        let mut reads = Vec::new();
        for name in &names {
            let count = dead_letters.get(&dead_letters::subject(&streams.topic, name));
            reads.push(self.read_group(name, &bounds, count.map_or(0, |&count| count as u64)));
        }
        Ok(try_join_all(reads).await?.into_iter().flatten().collect())
    }

    /// Returns `None` if the group's keys have been deleted.
    async fn read_group(
        &self,
        name: &str,
        bounds: &[Range<u64>],
        dead_letters: u64,
    ) -> Result<Option<UnopenedGroup>, StorageError> {
        let streams = self.streams;

        let keys = Vec::from_iter((0..bounds.len()).map(|index| streams.key(name, index)));
        let mut reads = Vec::new();
        for key in &keys {
            reads.push(self.limit(streams.read::<Entry>(key)));
        }

        let entries = try_join_all(reads).await?;
        if entries.iter().all(|(_, entry)| entry.is_none()) {
            return Ok(None);
        }

        let key = streams.key(name, stored_settings::KEY);
        let (_, settings) = self.limit(streams.read::<StoredSettings>(&key)).await?;

        let mut partitions = Vec::new();
        for (index, (_, entry)) in entries.into_iter().enumerate() {
            let log_id = streams.partitions[index].log_id();
            let bounds = bounds[index].clone();

            partitions.push(match entry.filter(|entry| entry.log_id == log_id) {
                Some(entry) => describe_partition(&entry, bounds, self.query.clock),
                None => not_started(bounds),
            });
        }

        Ok(Some(UnopenedGroup {
            name: name.into(),
            time: self.query.clock.now,
            order: settings.and_then(|it| it.order).unwrap_or_default(),
            dead_letters,
            partitions,
        }))
    }
}

/// Without an entry for a stream, a group has received none of its records.
fn not_started(bounds: Range<u64>) -> StoredProgress {
    StoredProgress {
        owner: None,
        committed: bounds.start,
        end: bounds.end,
        unsettled: bounds.end - bounds.start,
        cursor: bounds.start,
        failed: Vec::new(),
    }
}

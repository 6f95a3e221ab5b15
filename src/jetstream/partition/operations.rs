//! What any process can do with a partition's entry, whether or not it is the owner.
//!
//! It can create and read the entry, move the group with a seek, and leave requests for the owner.

use std::ops::Range;

use super::entry::Entry;
use super::state::Partition;
use crate::backend::Backlog;
use crate::backend::group::WaitingRecord;
use crate::error::{StorageError, StorageErrorKind};
use crate::jetstream::checkpoint::MAX_OFFSET;
use crate::jetstream::conflicts::Conflicts;
use crate::jetstream::control::Action;
use crate::jetstream::redrive::{Candidate, add_redrives};
use crate::jetstream::requests::max_requests;
use crate::jetstream::streams::Streams;
use crate::jetstream::tasks::unique_id;
use crate::policy::StartAt;
use crate::position::Position;
use crate::stats::{RedriveReport, Retry};

impl Partition {
    /// Returns the offsets of the stored records, or `None` if the group has an entry.
    pub(in crate::jetstream) async fn bounds_if_new(
        streams: &Streams,
        group: &str,
        index: u32,
    ) -> Result<Option<Range<u64>>, StorageError> {
        let (_, entry) = streams.read::<Entry>(&streams.key(group, index)).await?;
        if entry.is_some() {
            return Ok(None);
        }

        streams.partitions[index as usize].bounds().await.map(Some)
    }

    /// Creates the partition's entry, unless it has one for the current stream.
    pub(in crate::jetstream) async fn create(
        streams: &Streams,
        group: &str,
        index: u32,
        start: StartAt,
    ) -> Result<(), StorageError> {
        let key = streams.key(group, index);
        let stream = &streams.partitions[index as usize];

        let mut conflicts = Conflicts::new(&key);
        loop {
            let (revision, existing) = streams.read::<Entry>(&key).await?;
            let start = match existing {
                Some(entry) if entry.log_id == stream.log_id() => return Ok(()),
                // The group has received no record of the stream that has replaced the old one.
                Some(_) => StartAt::Earliest,
                None => start,
            };

            let committed = match start {
                // If the stream has lost these records, the first owner counts them as a gap.
                StartAt::Offset(offset) => offset.min(stream.bounds().await?.end),
                _ => stream.resolve(start).await?,
            };

            let entry = Entry {
                owner: None,
                committed,
                last_record: stream.record_before(committed).await?,
                checkpoint: None,
                requests: Vec::new(),
                epoch: unique_id(),
                log_id: stream.log_id().into(),
            };
            if streams.write(&key, revision, &entry).await?.is_some() {
                return Ok(());
            }
            conflicts.add()?;
        }
    }

    /// Returns the partition's entry and its revision.
    pub(in crate::jetstream) async fn read(&self) -> Result<(u64, Entry), StorageError> {
        let (revision, entry) = self.shared.streams.read::<Entry>(&self.key).await?;

        let Some(entry) = entry else {
            let details = format!("the key `{}` has been deleted", self.key);
            return Err(StorageError::new(StorageErrorKind::Closed, details));
        };

        if entry.log_id != self.stream().log_id() {
            let error = self.obsolete.get_or_init(|| self.stream().recreated());
            return Err(error.clone());
        }

        if entry.committed >= MAX_OFFSET {
            let details = format!("the key `{}` has an impossible offset", self.key);
            return Err(StorageError::new(StorageErrorKind::Corrupt, details));
        }

        Ok((revision, entry))
    }

    /// Returns the stored records that the group has not committed.
    pub(in crate::jetstream) async fn backlog(&self) -> Result<Backlog, StorageError> {
        let (_, entry) = self.read().await?;
        let bounds = self.stream().bounds().await?;

        Ok(entry.backlog(bounds))
    }

    /// Returns `true` if the group has stored records below `end` to commit, or any requests.
    pub(in crate::jetstream) async fn has_work_below(
        &self,
        end: u64,
    ) -> Result<bool, StorageError> {
        let (_, entry) = self.read().await?;
        let backlog = entry.backlog(self.stream().bounds().await?);

        Ok(backlog.offsets.start < end || !entry.requests.is_empty())
    }

    /// Sets the committed offset, whichever process owns the partition, and returns that owner.
    pub(in crate::jetstream) async fn seek(
        &self,
        committed: u64,
    ) -> Result<Option<String>, StorageError> {
        let streams = &self.shared.streams;
        let last_record = self.stream().record_before(committed).await?;

        let mut conflicts = Conflicts::new(&self.key);
        loop {
            let (revision, entry) = self.read().await?;

            // The new epoch fences the commits of earlier deliveries (invariant 2).
            let entry = Entry {
                committed,
                last_record,
                checkpoint: None,
                requests: Vec::new(),
                epoch: unique_id(),
                ..entry
            };
            if streams.write(&self.key, revision, &entry).await?.is_some() {
                return Ok(entry.owner);
            }
            conflicts.add()?;
        }
    }

    /// Describes up to `limit` of the failed records that the entry lists, from an offset on.
    pub(in crate::jetstream) async fn retries(
        &self,
        from: u64,
        limit: usize,
    ) -> Result<Vec<Retry>, StorageError> {
        let (_, entry) = self.read().await?;
        let partition = self.index;

        let failed = self.failed_records(&entry).into_iter();
        let page = failed.filter(|&(offset, _)| offset >= from).take(limit);
        let retries = page.map(|(offset, record)| Retry {
            position: Position { partition, offset },
            key: None,
            failed_attempts: record.attempts,
            retry_at: (!record.is_exhausted).then_some(record.due),
            is_halted: false,
            is_postponed: record.is_postponed,
            error_kind: None,
            error: None,
        });
        Ok(retries.collect())
    }

    fn failed_records(&self, entry: &Entry) -> Vec<(u64, WaitingRecord)> {
        match entry.checkpoint() {
            Some(checkpoint) => checkpoint.restore(self.log().read_clock()).waiting,
            None => Vec::new(),
        }
    }

    /// Asks the partition's owner to end the wait of a record, and also returns that owner. The
    /// result is `false` unless the entry has a retry for the record.
    pub(in crate::jetstream) async fn request_action(
        &self,
        action: Action,
        offset: u64,
    ) -> Result<(bool, Option<String>), StorageError> {
        self.add_requests(|entry, limit| {
            let mut failed = self.failed_records(entry).into_iter();
            let waiting = failed.find(|(at, record)| *at == offset && !record.is_exhausted);
            let Some((_, record)) = waiting else {
                return Ok(false);
            };

            let request = action.request(offset, &record);
            if request.add_to(&mut entry.requests, limit) {
                return Ok(true);
            }

            let details = format!("the key `{}` has no room for more requests", self.key);
            Err(StorageError::new(StorageErrorKind::Rejected, details))
        })
        .await
    }

    /// Asks the partition's owner to redrive dead letters, and also returns that owner.
    pub(in crate::jetstream) async fn request_redrives(
        &self,
        candidates: &[Candidate],
    ) -> Result<(RedriveReport, Option<String>), StorageError> {
        self.add_requests(|entry, limit| {
            let requests = &mut entry.requests;

            Ok(add_redrives(
                requests,
                limit,
                &entry.epoch,
                entry.committed,
                candidates,
            ))
        })
        .await
    }

    /// Stores the requests that `add` appends to the entry, and returns its result and the owner.
    /// The second argument of `add` is the most requests that the entry may have.
    async fn add_requests<R>(
        &self,
        add: impl Fn(&mut Entry, usize) -> Result<R, StorageError>,
    ) -> Result<(R, Option<String>), StorageError> {
        let streams = &self.shared.streams;
        let limit = max_requests(streams.server.client.max_payload());

        let mut conflicts = Conflicts::new(&self.key);
        loop {
            let (revision, mut entry) = self.read().await?;
            let known = entry.requests.len();
            let result = add(&mut entry, limit)?;

            let is_unchanged = entry.requests.len() == known;
            if is_unchanged || streams.write(&self.key, revision, &entry).await?.is_some() {
                return Ok((result, entry.owner));
            }
            conflicts.add()?;
        }
    }
}

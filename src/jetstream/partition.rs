//! Claiming a partition, committing its progress and releasing it.

use std::mem;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_nats::Subject;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::buffer::{Buffer, Generation, SessionDeadline};
use super::checkpoint::{MAX_OFFSET, Snapshot, StoredCheckpoint};
use super::conflicts::Conflicts;
use super::control::{Action, Control};
use super::dead_letters::DeadLetterStream;
use super::dependents::{GroupId, Publishes};
use super::outbox::Outboxes;
use super::redrive::{Candidate, Redrives, add_redrives};
use super::requests::{Request, max_requests};
use super::sessions::Sessions;
use super::stream_reader::{Needed, StreamReader};
use super::streams::{PartitionStream, RecordId, Streams};
use super::tasks::{AbortOnDrop, BackgroundError, POLL_INTERVAL, unique_id};
use crate::backend::Backlog;
use crate::backend::group::{PartitionHandle, Unsettled, WaitingRecord};
use crate::error::{StorageError, StorageErrorKind};
use crate::group::GroupState;
use crate::log::Log;
use crate::policy::StartAt;
use crate::position::Position;
use crate::stats::{RedriveReport, Retry};
use crate::sync::Mutex;

/// An owner that has no reason to expect a change reads its entry once in this many heartbeats. That
/// reveals a deleted key, or a seek whose process has died before it could announce it.
const HEARTBEATS_PER_IDLE_READ: u32 = 60;

/// The value of a partition's key in the bucket.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The id of the session that may commit.
    pub(super) owner: Option<String>,
    pub(super) committed: u64,
    /// The last record that is settled or in the checkpoint, or a later one (invariant 6).
    last_record: Option<RecordId>,
    /// The records from that offset on, if some have failed or are settled. It may be invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<StoredCheckpoint>,
    /// What processes have [asked](super::requests) the owner to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    requests: Vec<Request>,
    /// A random id, which each seek replaces.
    epoch: String,
    /// The stream that the offset refers to.
    pub(super) log_id: String,
}

impl Entry {
    /// Returns the checkpoint, unless it is invalid. Ignoring it then only repeats records.
    pub(super) fn checkpoint(&self) -> Option<&StoredCheckpoint> {
        let checkpoint = self.checkpoint.as_ref();

        checkpoint.filter(|checkpoint| checkpoint.is_valid(self.committed))
    }

    /// Returns what the group has left of a stream that has the records `bounds`.
    pub(super) fn backlog(&self, bounds: Range<u64>) -> Backlog {
        let settled = self.checkpoint().map(StoredCheckpoint::settled);
        let settled = settled.unwrap_or_default();

        // Retention may have removed the oldest unsettled records.
        let first = self.committed.max(bounds.start);
        let start = settled.get(&first).map_or(first, |offsets| offsets.end);

        Backlog {
            offsets: start..bounds.end,
            settled,
        }
    }

    fn has(&self, commit: &Commit) -> bool {
        self.committed == commit.offset && self.checkpoint == commit.checkpoint
    }
}

/// What the partitions of a group have in common.
pub(super) struct Shared {
    pub(super) group: Arc<GroupState>,
    pub(super) streams: Arc<Streams>,
    pub(super) outboxes: Arc<Outboxes>,
    pub(super) dead_letters: Arc<DeadLetterStream>,
    pub(super) sessions_key: Subject,
    pub(super) runtime: Handle,
}

impl Shared {
    fn needed_publishes(&self) -> Publishes {
        Publishes::NeededBy(GroupId::of(Arc::as_ptr(&self.group)))
    }

    fn failed_publishes(&self) -> u64 {
        self.outboxes.failures(self.needed_publishes())
    }
}

/// The part of the process's assignment that concerns one partition.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Placement {
    pub(super) session: Option<Arc<str>>,
    pub(super) is_assigned: bool,
}

/// The progress to store in the entry.
struct Commit {
    offset: u64,
    last_record: Option<RecordId>,
    checkpoint: Option<StoredCheckpoint>,
    /// The window's number of changes when the commit was prepared.
    changes: u64,
}

/// The reason why an owner starts to deliver from its entry.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    Claim,
    Seek,
}

/// The state of the local group in a partition at one moment.
struct LocalProgress {
    /// Whether no delivery is in flight.
    is_idle: bool,
    changes: u64,
}

struct Ownership {
    /// The last state of the entry that this process knows, and when it learned it.
    revision: u64,
    entry: Entry,
    verified: Instant,
    /// A task that returns a commit once invariant 4 allows it.
    next_commit: Option<AbortOnDrop<Result<Option<Commit>, StorageError>>>,
    /// The last commit that such a task has returned.
    committable: Commit,
    /// The window's number of changes when the buffer was last trimmed.
    trimmed: u64,
    /// How many publishes that the group depends on had failed before the first delivery.
    failed_publishes: u64,
    redrives: Redrives,
    control: Control,
    generation: Generation,
    _reader: AbortOnDrop,
}

#[derive(Default)]
struct State {
    ownership: Option<Ownership>,
    /// Since when the ownership has differed from the assignment.
    handover_start: Option<Instant>,
    /// Set when the entry may have changed, until the owner has read or written it.
    must_verify: bool,
}

pub(super) struct Partition {
    shared: Arc<Shared>,
    index: u32,
    key: Subject,
    buffer: Arc<Buffer>,
    pub(super) assignment: tokio::sync::watch::Sender<Placement>,
    /// This lock is held during requests. A cancelled operation leaves the same state as a failed
    /// one.
    state: tokio::sync::Mutex<State>,
    /// The window's number of changes in the commit that the server has, while this process owns
    /// the partition.
    stored_changes: Mutex<Option<u64>>,
    /// Set when a heartbeat has reported a seek. Only the connection's thread uses it.
    has_seek: AtomicBool,
    commit_error: BackgroundError,
    fetch_error: Arc<BackgroundError>,
    /// Set when another process has moved the group to a new stream with the same name.
    pub(super) obsolete: OnceLock<StorageError>,
}

impl Partition {
    pub(super) fn new(shared: Arc<Shared>, index: u32, buffer: Arc<Buffer>) -> Self {
        Self {
            key: shared.streams.key(&shared.group.name, index),
            shared,
            index,
            buffer,
            assignment: tokio::sync::watch::Sender::default(),
            state: tokio::sync::Mutex::default(),
            stored_changes: Mutex::default(),
            has_seek: AtomicBool::new(false),
            commit_error: BackgroundError::default(),
            fetch_error: Arc::default(),
            obsolete: OnceLock::new(),
        }
    }

    pub(super) fn stream(&self) -> &PartitionStream {
        &self.shared.streams.partitions[self.index as usize]
    }

    fn log(&self) -> &Log {
        self.shared.group.partition(self.index).log()
    }

    pub(super) fn set_deadline(&self, deadline: Option<SessionDeadline>) {
        self.buffer.set_deadline(self.log(), deadline);
    }

    /// Makes the owner's next step check its entry.
    pub(super) fn request_verification(&self) {
        self.has_seek.store(true, Relaxed);
    }

    fn stored_changes(&self) -> Option<u64> {
        *self.stored_changes.lock()
    }

    pub(super) fn is_assigned(&self) -> bool {
        self.assignment.borrow().is_assigned
    }

    pub(super) fn is_owned(&self) -> bool {
        self.stored_changes().is_some()
    }

    /// Returns `true` if records have been settled or have failed since the last commit.
    pub(super) fn has_uncommitted(&self) -> bool {
        self.stored_changes()
            .is_some_and(|stored| stored < self.progress().changes)
    }

    /// Returns `true` if this process owns the partition, and fails to fetch or to decode a record.
    pub(super) fn is_unreadable(&self) -> bool {
        let view = self.shared.group.partition(self.index);
        let is_undecodable = || view.storage_error_to_report().is_some();

        self.is_owned() && (self.fetch_error.get().is_some() || is_undecodable())
    }

    pub(super) fn errors(&self) -> Vec<StorageError> {
        let mut errors = Vec::from_iter(self.commit_error.get());

        // The reader ends with the ownership, and then nothing clears its last error.
        if self.is_owned() {
            errors.extend(self.fetch_error.get());
        }

        errors.extend(self.obsolete.get().cloned());
        errors
    }

    /// Returns the offsets of the stored records, or `None` if the group has an entry.
    pub(super) async fn bounds_if_new(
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
    pub(super) async fn create(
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
    pub(super) async fn read(&self) -> Result<(u64, Entry), StorageError> {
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
    pub(super) async fn backlog(&self) -> Result<Backlog, StorageError> {
        let (_, entry) = self.read().await?;
        let bounds = self.stream().bounds().await?;

        Ok(entry.backlog(bounds))
    }

    /// Returns `true` if the group has stored records below `end` to commit, or any requests.
    pub(super) async fn has_work_below(&self, end: u64) -> Result<bool, StorageError> {
        let (_, entry) = self.read().await?;
        let backlog = entry.backlog(self.stream().bounds().await?);

        Ok(backlog.offsets.start < end || !entry.requests.is_empty())
    }

    /// Sets the committed offset, whichever process owns the partition, and returns that owner.
    pub(super) async fn seek(&self, committed: u64) -> Result<Option<String>, StorageError> {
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
    pub(super) async fn retries(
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
    pub(super) async fn request_action(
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
    pub(super) async fn request_redrives(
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

    /// Keeps the ownership in line with the assignment, and commits.
    pub(super) async fn run(&self) {
        let mut assignment = self.assignment.subscribe();

        loop {
            let is_assigned = assignment.borrow_and_update().is_assigned;

            // A step that gives up the partition can fail, and only another one clears its error.
            let has_failed = self.reconcile(false).await.is_err();
            if is_assigned || has_failed || self.is_owned() {
                let _ = timeout(POLL_INTERVAL, assignment.changed()).await;
            } else {
                let _ = assignment.changed().await;
            }
        }
    }

    /// Takes the next step towards the assignment. With `verify`, an owner checks its entry even
    /// if it has done so recently.
    pub(super) async fn reconcile(&self, verify: bool) -> Result<(), StorageError> {
        let state = &mut *self.state.lock().await;
        let Placement {
            session,
            is_assigned,
        } = self.assignment.borrow().clone();

        // A claim ends with the session that has made it.
        if let Some(own) = &state.ownership
            && own.entry.owner.as_deref() != session.as_deref()
        {
            self.revoke(state);
        }

        let is_owned = state.ownership.is_some();
        if is_owned == is_assigned {
            state.handover_start = None;
        } else if state.handover_start.is_none() {
            state.handover_start = Some(Instant::now());
        }

        let result = if is_owned {
            // A seek that is reported during this step is left for the next one.
            let has_seek = self.has_seek.swap(false, Relaxed);
            state.must_verify |= verify || has_seek;

            self.commit(state).await
        } else {
            // A process that is closing claims no partitions.
            let should_claim = is_assigned && !self.log().ring().is_sealed();
            match session {
                Some(session) if should_claim => self.claim(state, &session).await,
                _ => Ok(()),
            }
        };

        self.commit_error.record(result)
    }

    /// Commits the records that are settled now, unless that fails or takes the request timeout.
    pub(super) async fn flush(&self) {
        let request_timeout = self.shared.streams.server.config.request_timeout;
        let start = Instant::now();

        let changes = self.progress().changes;
        let is_behind = |stored: u64| stored < changes;

        while self.stored_changes().is_some_and(is_behind) && start.elapsed() < request_timeout {
            if self.reconcile(false).await.is_err() {
                return;
            }
        }
    }

    /// Raises the end of the local log to that of the stream, if this process owns the partition.
    pub(super) async fn update_end(&self) -> Result<(), StorageError> {
        let state = self.state.lock().await;
        let Some(own) = &state.ownership else {
            return Ok(());
        };

        let end = self.stream().bounds().await?.end;
        self.buffer.append(self.log(), own.generation, [], end);
        Ok(())
    }

    /// Becomes the owner, unless the previous one is still handing the partition over.
    async fn claim(&self, state: &mut State, session: &str) -> Result<(), StorageError> {
        let streams = &self.shared.streams;
        let (revision, entry) = self.read().await?;

        let other_owner = entry.owner.as_deref().filter(|&owner| owner != session);
        if let Some(owner) = other_owner {
            // The sessions are read after the entry, so an owner that is missing from them has left
            // or expired.
            let (_, sessions) = streams.read::<Sessions>(&self.shared.sessions_key).await?;
            let sessions = sessions.unwrap_or_default();

            // A live owner releases the partition within its timeout, unless it cannot write or
            // has not learned that its claim succeeded. After a further timeout, this process takes
            // the partition anyway.
            let waited = state
                .handover_start
                .map_or(Duration::ZERO, |start| start.elapsed());
            let must_wait = sessions.timeout(owner).is_some_and(|timeout| {
                let handover_timeout = self.handover_timeout(&entry, timeout);
                waited < handover_timeout.saturating_add(timeout)
            });

            // The assignment may have changed since this process's last heartbeat.
            let is_still_assigned = sessions.partitions(session).contains(&self.index);
            if must_wait || !is_still_assigned {
                return Ok(());
            }
        }

        let has_failed_owner = other_owner.is_some();
        let mut entry = Entry {
            owner: Some(session.into()),
            ..entry
        };
        if has_failed_owner {
            // A redriven record may be what has killed that owner.
            entry
                .requests
                .retain(|request| request.as_redrive().is_none());
        }

        if let Some(revision) = streams.write(&self.key, revision, &entry).await? {
            self.start(state, revision, entry, Start::Claim);
            state.handover_start = None;
        }
        Ok(())
    }

    /// Starts to deliver the records that the entry leaves unsettled, and fences earlier deliveries.
    fn start(&self, state: &mut State, revision: u64, entry: Entry, cause: Start) {
        let Shared {
            group,
            streams,
            dead_letters,
            ..
        } = &*self.shared;
        let log = self.log();
        let offset = entry.committed;
        let last_record = entry.last_record;
        let failed_publishes = self.shared.failed_publishes();

        self.buffer.close(log);

        let unsettled = match entry.checkpoint() {
            Some(checkpoint) => checkpoint.restore(log.read_clock()),
            None => Unsettled::default(),
        };
        log.ring().extend(offset.max(unsettled.end));
        let view = group.partition(self.index);
        view.restart(offset, unsettled, cause == Start::Seek);
        dead_letters.set_epoch(self.index, entry.epoch.clone());

        // No record can be delivered until the buffer is open, so the entry is still up to date.
        let mut needed = self.handle().read(Needed::of);
        let changes = self.progress().changes;
        let committable = Commit {
            offset,
            last_record,
            checkpoint: entry.checkpoint().cloned(),
            changes,
        };

        let session = entry.owner.as_deref().expect("this process is the owner");
        let generation = self.buffer.open(log, session.into());
        let reader = StreamReader {
            group: group.clone(),
            partition: self.index,
            streams: streams.clone(),
            dead_letters: dead_letters.clone(),
            buffer: self.buffer.clone(),
            generation,
            last_error: self.fetch_error.clone(),
            next: needed.advance_to(offset),
            needed,
            last_record,
        };

        *self.stored_changes.lock() = Some(changes);
        state.ownership = Some(Ownership {
            revision,
            entry,
            verified: Instant::now(),
            next_commit: None,
            committable,
            trimmed: changes,
            failed_publishes,
            redrives: Redrives::new(group.clone(), dead_letters.clone(), self.index),
            control: Control::new(group.clone(), self.index),
            generation,
            _reader: AbortOnDrop(self.shared.runtime.spawn(reader.run())),
        });
    }

    /// Stops delivering records, and fences the deliveries in flight.
    fn revoke(&self, state: &mut State) {
        *state = State::default();
        *self.stored_changes.lock() = None;
        self.buffer.close(self.log());

        // The window of a partition that the process does not own stays at the end of its log.
        let end = self.log().ring().end();
        self.shared
            .group
            .partition(self.index)
            .restart(end, Unsettled::default(), false);
    }

    /// Stops the reader after a close.
    pub(super) async fn stop(&self) {
        self.state.lock().await.ownership = None;
        self.buffer.close(self.log());
    }

    /// Commits the group's progress. During a handover, this also releases the partition once all
    /// deliveries are settled and committed, or after the session timeout.
    async fn commit(&self, state: &mut State) -> Result<(), StorageError> {
        let streams = &self.shared.streams;
        let config = &streams.server.config;
        let own = state.ownership.as_mut().expect("this process is the owner");

        // A handover stops further deliveries, and then waits for those that are in flight.
        self.buffer
            .set_handing_over(self.log(), state.handover_start.is_some());
        own.control.advance(&own.entry.requests);
        let local = self.progress();

        if mem::replace(&mut own.trimmed, local.changes) != local.changes {
            self.buffer.trim_all(&self.shared.group);
        }

        // A failure leaves `committable` as it is, which can still be written.
        let advanced = self.advance_commit(own, local.changes).await;
        let advanced = advanced.and(self.advance_redrives(own).await);

        let is_current = own.committable.changes == local.changes;
        let is_drained = local.is_idle && is_current && !own.redrives.has_settled();
        let handover_timeout = self.handover_timeout(&own.entry, config.session_timeout);
        let is_release = state
            .handover_start
            .is_some_and(|start| is_drained || start.elapsed() >= handover_timeout);

        let mut new = own.entry.clone();
        new.committed = own.committable.offset;
        new.last_record = own.committable.last_record;
        new.checkpoint.clone_from(&own.committable.checkpoint);
        own.redrives.remove_finished(&mut new.requests);
        own.control
            .remove_finished(&mut new.requests, own.committable.changes);

        if is_release || self.has_lost_publish(own) {
            new.owner = None;
        }

        // An owner with nothing to write still reads the entry.
        let read_interval = self.read_interval(state.handover_start.is_some());

        // Not every change of the window changes the entry.
        self.note_if_stored(own);

        let has_changed = new != own.entry;
        let must_verify = state.must_verify || own.verified.elapsed() >= read_interval;
        let written = if has_changed {
            streams.write(&self.key, own.revision, &new).await
        } else if must_verify {
            Ok(None)
        } else {
            return advanced;
        };
        let is_refused = has_changed && matches!(written, Ok(None));

        // Unless the write is known to have succeeded, the entry is read again (invariant 1).
        let (revision, entry) = match written {
            Ok(Some(revision)) => (revision, new),
            _ => match self.read().await {
                Err(error) if error.kind() != StorageErrorKind::Unreachable => {
                    self.revoke(state);
                    return Err(error);
                }
                result => result?,
            },
        };

        // An older revision is from a server that is no longer the leader. After a refused write,
        // the bucket has more likely lost its last revisions in a power failure.
        let is_stale = revision < own.revision && !is_refused;
        if !is_stale {
            state.must_verify = false;
            self.follow_entry(state, revision, entry);
        }

        written.and(advanced)
    }

    /// Continues the redrives, whose dead letters may be deleted once invariant 4 would allow a
    /// commit of their records.
    async fn advance_redrives(&self, own: &mut Ownership) -> Result<(), StorageError> {
        let shared = self.shared.clone();
        let failed_before = own.failed_publishes;

        let outputs = move || {
            let publishes = shared.outboxes.finished(shared.needed_publishes());

            async move {
                publishes.await?;
                Ok(shared.failed_publishes() <= failed_before)
            }
        };
        own.redrives.advance(&own.entry.requests, outputs).await
    }

    /// Returns how often an owner reads its entry while it has nothing to write.
    fn read_interval(&self, is_handing_over: bool) -> Duration {
        let heartbeat_interval = self.shared.streams.server.config.heartbeat_interval();

        // Another process may take the entry over during a handover, or replace it if the stream
        // cannot be read.
        let expects_change = is_handing_over || self.fetch_error.get().is_some();
        if expects_change {
            heartbeat_interval
        } else {
            heartbeat_interval * HEARTBEATS_PER_IDLE_READ
        }
    }

    /// Returns how long an owner with this session timeout waits for its deliveries in a handover.
    fn handover_timeout(&self, entry: &Entry, session_timeout: Duration) -> Duration {
        // An attempt that a handover interrupts does not count, so the retry of a failed record
        // gets a whole lease. Otherwise a slow record might never use up its attempts: it stalls
        // its process, and each recovery from that causes another handover.
        let checkpoint = entry.checkpoint.as_ref();
        let has_failed = checkpoint.is_some_and(StoredCheckpoint::has_failed_records);

        match self.shared.group.settings.window.lease {
            Some(lease) if has_failed => session_timeout.saturating_add(lease),
            _ => session_timeout,
        }
    }

    fn handle(&self) -> PartitionHandle<'_> {
        PartitionHandle::new(&self.shared.group, self.index)
    }

    fn progress(&self) -> LocalProgress {
        self.handle().read(|state| LocalProgress {
            is_idle: state.is_idle(),
            changes: state.version().changes(),
        })
    }

    /// Notes that `own.committable` is stored, if the entry has it.
    fn note_if_stored(&self, own: &Ownership) {
        if own.entry.has(&own.committable) {
            *self.stored_changes.lock() = Some(own.committable.changes);
        }
    }

    /// Returns `true` if a publish has failed that may be the result of a record which this owner
    /// has delivered. The partition must then be released, so that the next claim delivers the
    /// record again (invariant 4).
    fn has_lost_publish(&self, own: &Ownership) -> bool {
        self.shared.failed_publishes() > own.failed_publishes
    }

    /// Makes the ownership agree with the entry that the server has.
    fn follow_entry(&self, state: &mut State, revision: u64, entry: Entry) {
        let own = state.ownership.as_mut().expect("this process is the owner");

        if entry.owner != own.entry.owner {
            // This process has released the partition, or another one has claimed it.
            self.revoke(state);
        } else if entry.epoch != own.entry.epoch {
            // Some process has moved the group with a seek.
            self.start(state, revision, entry, Start::Seek);
        } else {
            own.revision = revision;
            own.entry = entry;
            own.verified = Instant::now();
            self.note_if_stored(own);
        }
    }

    /// Returns the group's current progress. `previous` is the last commit.
    fn prepare_commit(&self, previous: &Commit) -> Commit {
        let snapshot = self.handle().read(Snapshot::take);
        let checkpoint = snapshot.encode(self.log().read_clock());
        let end = checkpoint
            .as_ref()
            .map_or(snapshot.committed, StoredCheckpoint::end);

        Commit {
            offset: snapshot.committed,
            last_record: RecordId::later(self.buffer.last_record(end), previous.last_record),
            checkpoint,
            changes: snapshot.changes,
        }
    }

    /// Tries to make `own.committable` include the window's `changes`. If the server needs longer to
    /// confirm what the members have produced, a later call continues the wait.
    async fn advance_commit(&self, own: &mut Ownership, changes: u64) -> Result<(), StorageError> {
        let shared = &*self.shared;

        // The dead letters are shared by all partitions, and must not make each of them write.
        let has_changed = changes > own.committable.changes;
        let has_work = has_changed || shared.dead_letters.unsent() > 0;

        if has_work && own.next_commit.is_none() {
            let commit = has_changed.then(|| self.prepare_commit(&own.committable));

            // The commit has been prepared already, so both waits cover its records (invariant 4).
            let publishes = shared.outboxes.finished(shared.needed_publishes());
            let dead_letters = shared.dead_letters.clone();

            let task = shared.runtime.spawn(async move {
                dead_letters.flush().await?;
                publishes.await?;
                Ok(commit)
            });
            own.next_commit = Some(AbortOnDrop(task));
        }

        let Some(AbortOnDrop(task)) = &mut own.next_commit else {
            return Ok(());
        };
        let Ok(joined) = timeout(POLL_INTERVAL, task).await else {
            return Ok(());
        };
        own.next_commit = None;

        // The task is cancelled only if the runtime shuts down.
        let Ok(result) = joined else {
            return Ok(());
        };

        // The wait also ends if a publish fails.
        if let Some(commit) = result?.filter(|_| !self.has_lost_publish(own)) {
            own.committable = commit;
        }
        Ok(())
    }
}

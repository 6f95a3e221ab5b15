//! One process's part in a group: its session, and the operations that span the partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::buffer::{Buffer, SessionDeadline};
use super::conflicts::Conflicts;
use super::control::Action;
use super::dead_letters::DeadLetterStream;
use super::outbox::Outboxes;
use super::partition::{Partition, Placement, Shared};
use super::redrive::Candidate;
use super::sessions::{Observations, ReadFailures, Sessions};
use super::streams::Streams;
use super::tasks::{AbortOnDrop, BackgroundError, POLL_INTERVAL, unfinished, unique_id};
use crate::backend::{AnyCodec, Backlog, Extent};
use crate::dead_letter::DeadLetterId;
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::group::GroupState;
use crate::policy::StartAt;
use crate::position::Position;
use crate::stats::Retry;
use crate::stats::redrive::RedriveReport;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;

/// The owner and the committed offset of one partition of a remote group, as the server has them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PartitionOwner {
    /// The [name](crate::jetstream::JetStreamConfig::process_name) of the process that has claimed
    /// the partition. A process that has died stays the owner until another one takes over.
    pub process: Option<String>,
    /// The offset of the oldest unsettled record, at which the next owner would start.
    pub committed: u64,
}

struct Session {
    /// The id under which the last successful heartbeat has listed this process.
    id: Option<Arc<str>>,
    /// The id to use if that session has ended. A failed heartbeat may have listed it already.
    next_id: Arc<str>,
    observations: Observations,
    read_failures: ReadFailures,
}

pub(crate) struct Coordinator {
    shared: Arc<Shared>,
    partitions: Vec<Partition>,
    session: tokio::sync::Mutex<Session>,
    /// Asks for a heartbeat now.
    wake: Notify,
    last_error: BackgroundError,
    tasks: Mutex<Vec<AbortOnDrop>>,
}

impl Coordinator {
    /// Creates the entries of a group, unless the server has them.
    pub(super) async fn create_entries(
        streams: &Streams,
        name: &str,
        start: StartAt,
    ) -> Result<(), Error> {
        let server = &streams.server;
        let partitions = 0..streams.partitions.len() as u32;

        // A start that is rejected must create no entry, so all partitions are checked first.
        if let StartAt::Offset(offset) = start {
            let read = |index| server.retry(move || Partition::bounds_if_new(streams, name, index));
            let all_bounds = try_join_all(partitions.clone().map(read)).await?;

            for bounds in all_bounds.into_iter().flatten() {
                if offset > bounds.end {
                    return Err(Error::OffsetOutOfRange {
                        offset,
                        valid: bounds.start..=bounds.end,
                    });
                }
            }
        }

        let create = |index| server.retry(move || Partition::create(streams, name, index, start));
        try_join_all(partitions.map(create)).await?;
        Ok(())
    }

    /// Creates the coordinator of a local group whose logs read from `buffers`.
    pub(super) fn new(
        group: Arc<GroupState>,
        streams: Arc<Streams>,
        buffers: Vec<Arc<Buffer>>,
        codec: ContainedArc<dyn AnyCodec>,
        outboxes: Arc<Outboxes>,
        runtime: Handle,
    ) -> Arc<Self> {
        let session = Session {
            id: None,
            next_id: session_id(&streams),
            observations: Observations::new(),
            read_failures: ReadFailures::default(),
        };

        let dead_letters = DeadLetterStream::new(group.clone(), streams.clone(), codec);
        let shared = Arc::new(Shared {
            dead_letters: Arc::new(dead_letters),
            sessions_key: streams.key(&group.name, "sessions"),
            outboxes,
            runtime,
            group,
            streams,
        });

        let mut partitions = Vec::new();
        for (index, buffer) in (0..).zip(buffers) {
            partitions.push(Partition::new(shared.clone(), index, buffer));
        }

        Arc::new(Self {
            shared,
            partitions,
            session: tokio::sync::Mutex::new(session),
            wake: Notify::new(),
            last_error: BackgroundError::default(),
            tasks: Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>) {
        let runtime = &self.shared.runtime;
        let mut tasks = self.tasks.lock();

        let heartbeats = runtime.spawn(self.clone().send_heartbeats());
        tasks.push(AbortOnDrop(heartbeats));

        for index in 0..self.partitions.len() {
            let this = self.clone();
            let task = runtime.spawn(async move { this.partitions[index].run().await });
            tasks.push(AbortOnDrop(task));
        }
    }

    pub(crate) fn dead_letters(&self) -> &Arc<DeadLetterStream> {
        &self.shared.dead_letters
    }

    #[cfg(feature = "admin")]
    pub(super) fn group(&self) -> &GroupState {
        &self.shared.group
    }

    pub(crate) fn is_owned(&self, partition: u32) -> bool {
        self.partitions[partition as usize].is_owned()
    }

    /// Makes the process join the group without delay, because it has a new member.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    async fn send_heartbeats(self: Arc<Self>) {
        let interval = self.shared.streams.server.config.heartbeat_interval();

        loop {
            let delay = match self.heartbeat().await {
                Ok(_) => interval,
                Err(_) => POLL_INTERVAL,
            };

            // The jitter keeps processes from writing the entry at the same moments.
            let delay = delay.mul_f64(1.0 - fastrand::f64() / 4.0);
            let _ = timeout(delay, self.wake.notified()).await;
        }
    }

    /// Returns `true` if the process should own partitions.
    fn wants_partitions(&self, session: &Session) -> bool {
        let group = &self.shared.group;
        let is_closing = group.partition(0).log().ring().is_sealed();

        if group.deleted.is_cancelled() {
            return false;
        }

        // The process could never claim such a partition, so it must leave it to the others.
        if self.partitions.iter().any(|p| p.obsolete.get().is_some()) {
            return false;
        }

        // A close stops the members, and then reports what they have left in their partitions.
        if is_closing {
            return session.id.is_some();
        }

        let members = group.membership.members();
        members.iter().any(|member| !member.stopping.is_cancelled())
    }

    /// Probes the members, if the group has a lease. Returns `true` if they are stalled, because
    /// they have not asked for records within that lease.
    fn probe_members(&self) -> bool {
        let group = &self.shared.group;

        match group.settings.window.lease {
            Some(lease) => group.membership.probe(lease),
            None => false,
        }
    }

    fn partitions_to_decline(&self, session: &mut Session) -> BTreeSet<u32> {
        let timeout = self.shared.streams.server.config.session_timeout;

        let mut unreadable = BTreeSet::new();
        for (index, partition) in (0..).zip(&self.partitions) {
            if partition.is_unreadable() {
                unreadable.insert(index);
            }
        }

        session
            .read_failures
            .note(&unreadable, Instant::now(), timeout)
    }

    fn assign(&self, session: &Option<Arc<str>>, partitions: &BTreeSet<u32>) {
        for (index, partition) in (0..).zip(&self.partitions) {
            let new = Placement {
                session: session.clone(),
                is_assigned: partitions.contains(&index),
            };

            // Most heartbeats change nothing, and need not wake the partition's task.
            partition.assignment.send_if_modified(|current| {
                let has_changed = *current != new;
                *current = new;
                has_changed
            });
        }
    }

    /// Joins the group, renews the session or leaves. Returns `true` if the process has a session.
    async fn heartbeat(&self) -> Result<bool, StorageError> {
        let session = &mut *self.session.lock().await;

        let mut conflicts = Conflicts::new(&self.shared.sessions_key);
        let result = loop {
            match self.try_heartbeat(session).await {
                Ok(true) => break Ok(session.id.is_some()),
                Ok(false) => {
                    if let Err(error) = conflicts.add() {
                        break Err(error);
                    }
                    sleep(POLL_INTERVAL.mul_f64(fastrand::f64() / 10.0)).await;
                }
                Err(error) => {
                    // The other processes may have been unable to write too.
                    session.observations.clear();
                    session.read_failures.interrupt();
                    self.shared.streams.server.note_failure(&error);
                    break Err(error);
                }
            }
        };

        self.last_error.record(result)
    }

    /// Returns `false` if another process has written the entry first.
    async fn try_heartbeat(&self, session: &mut Session) -> Result<bool, StorageError> {
        let streams = &self.shared.streams;
        let key = &self.shared.sessions_key;
        let session_timeout = streams.server.config.session_timeout;

        let wants_partitions = self.wants_partitions(session);
        if !wants_partitions {
            self.assign(&session.id, &BTreeSet::new());
            if session.id.is_none() {
                return Ok(true);
            }
        }

        let requested = Instant::now();
        let (revision, sessions) = streams.read::<Sessions>(key).await?;
        let mut sessions = sessions.unwrap_or_default();

        // The client may have reconnected to an older server.
        streams.server.check_version()?;

        // The id of a session that has ended is never used again.
        let id = match &session.id {
            Some(id) if sessions.timeout(id).is_some() => id.clone(),
            _ => session.next_id.clone(),
        };

        // The write can remove the seeks from the entry even if it reports a failure, so the
        // partitions are told of them first.
        for index in sessions.take_seeks(&id) {
            if let Some(partition) = self.partitions.get(index as usize) {
                partition.request_verification();
            }
        }

        // The session keeps other processes from claiming a partition until it is released.
        let stays = wants_partitions || self.partitions.iter().any(Partition::is_owned);
        if stays {
            sessions.renew(&id, session_timeout);

            let is_stalled = self.probe_members();
            sessions.set_stalled(&id, is_stalled);
            sessions.set_declined(&id, self.partitions_to_decline(session));
        } else {
            sessions.remove(&id);
        }

        sessions.expire(&mut session.observations, requested, Instant::now());
        sessions.rebalance(self.partitions.len() as u32);

        // The deadline counts from before the write, which no other process can see earlier
        // (invariant 5).
        let until = Instant::now() + session_timeout;
        if streams.write(key, revision, &sessions).await?.is_none() {
            return Ok(false);
        }

        if id == session.next_id {
            session.next_id = session_id(streams);
        }
        let assigned = if wants_partitions {
            sessions.partitions(&id)
        } else {
            BTreeSet::new()
        };
        session.id = stays.then_some(id);

        let deadline = session
            .id
            .clone()
            .map(|session| SessionDeadline { session, until });
        for partition in &self.partitions {
            partition.set_deadline(deadline.clone());
        }

        self.assign(&session.id, &assigned);
        Ok(true)
    }

    async fn reconcile(&self, verify: bool) -> Result<(), StorageError> {
        let results = join_all(self.partitions.iter().map(|p| p.reconcile(verify))).await;
        results.into_iter().collect()
    }

    /// Waits until the group has committed all stored records or, for a close, until the local logs
    /// end where the streams of the owned partitions do.
    pub(super) async fn synchronize(&self, extent: Extent) -> Result<(), StorageError> {
        // The process has left the group, and no longer knows what the others have committed.
        if self.shared.group.deleted.is_cancelled() {
            let details = "the broker has closed";
            return Err(StorageError::new(StorageErrorKind::Closed, details));
        }

        self.heartbeat().await?;
        self.reconcile(true).await?;

        if let Extent::All = extent {
            self.wait_for_commits().await
        } else {
            self.update_ends().await
        }
    }

    /// Waits until the group has committed the records that the streams have now, and has no
    /// request left.
    async fn wait_for_commits(&self) -> Result<(), StorageError> {
        let group = &self.shared.group;
        let all_bounds = self.stream_bounds().await?;

        for ((index, partition), bounds) in (0..).zip(&self.partitions).zip(all_bounds) {
            while partition.has_work_below(bounds.end).await? {
                // The caller reports a record that cannot be decoded.
                if group.partition(index).storage_error().is_some() {
                    break;
                }

                sleep(POLL_INTERVAL / 5).await;
                partition.reconcile(false).await?;
            }
        }

        Ok(())
    }

    /// Raises the ends of the owned partitions' local logs to those of their streams.
    async fn update_ends(&self) -> Result<(), StorageError> {
        try_join_all(self.partitions.iter().map(Partition::update_end)).await?;
        Ok(())
    }

    /// Returns the offsets of the stored records of each partition.
    async fn stream_bounds(&self) -> Result<Vec<Range<u64>>, StorageError> {
        try_join_all(self.partitions.iter().map(|p| p.stream().bounds())).await
    }

    /// Moves the group on the server, and then in this process if it owns the partition.
    pub(crate) async fn seek(
        self: Arc<Self>,
        index: u32,
        to: StartAt,
    ) -> Result<u64, StorageError> {
        let server = &self.shared.streams.server;
        let partition = &self.partitions[index as usize];

        let offset = server.retry(|| partition.stream().resolve(to)).await?;
        if let Some(owner) = server.retry(|| partition.seek(offset)).await? {
            server.retry(|| self.announce_seek(&owner, index)).await?;
        }
        server.retry(|| partition.reconcile(true)).await?;

        Ok(offset)
    }

    /// Asks the owners of their partitions to redrive dead letters.
    pub(crate) async fn redrive(
        self: Arc<Self>,
        ids: Vec<DeadLetterId>,
    ) -> Result<RedriveReport, StorageError> {
        let server = &self.shared.streams.server;
        let mut report = RedriveReport::default();

        let mut by_partition = BTreeMap::<u32, Vec<Candidate>>::new();
        for id in ids {
            match server
                .retry(|| self.dead_letters().prepare_redrive(id))
                .await?
            {
                Ok(stored) => {
                    let candidates = by_partition
                        .entry(stored.record.position.partition)
                        .or_default();
                    candidates.push(Candidate::new(id, stored));
                }
                Err(refusal) => report.add(id, Err(refusal)),
            }
        }

        for (index, candidates) in by_partition {
            let partition = &self.partitions[index as usize];
            let (added, owner) = server
                .retry(|| partition.request_redrives(&candidates))
                .await?;
            report.accepted += added.accepted;
            report.refused.extend(added.refused);

            self.announce_requests(owner, index).await?;
        }
        Ok(report)
    }

    /// Describes up to `limit` of the failed records that the server knows, from a position on.
    pub(super) async fn retries(
        self: Arc<Self>,
        from: Position,
        limit: usize,
    ) -> Result<Vec<Retry>, StorageError> {
        let server = &self.shared.streams.server;
        let partition = &self.partitions[from.partition as usize];

        server.retry(|| partition.retries(from.offset, limit)).await
    }

    /// Asks the owner of its partition to end the wait of a record. Returns `false` unless the
    /// server has a retry for that record.
    pub(super) async fn request_action(
        self: Arc<Self>,
        action: Action,
        position: Position,
    ) -> Result<bool, StorageError> {
        let server = &self.shared.streams.server;
        let partition = &self.partitions[position.partition as usize];

        // If this process is the owner, the caller may know of a failure that is not committed.
        partition.flush().await;

        let request = || partition.request_action(action, position.offset);
        let (is_requested, owner) = server.retry(request).await?;
        if is_requested {
            self.announce_requests(owner, position.partition).await?;
        }
        Ok(is_requested)
    }

    /// Makes the owner of a partition, if it has one, read the requests in its entry.
    async fn announce_requests(
        &self,
        owner: Option<String>,
        index: u32,
    ) -> Result<(), StorageError> {
        if let Some(owner) = owner {
            let server = &self.shared.streams.server;
            server.retry(|| self.announce_seek(&owner, index)).await?;
        }

        // If this process is the owner, it need not wait for its heartbeat.
        self.partitions[index as usize].request_verification();
        Ok(())
    }

    /// Makes the session that owns a partition read its entry after the next heartbeat.
    async fn announce_seek(&self, owner: &str, index: u32) -> Result<(), StorageError> {
        let streams = &self.shared.streams;
        let key = &self.shared.sessions_key;

        let mut conflicts = Conflicts::new(key);
        loop {
            let (revision, sessions) = streams.read::<Sessions>(key).await?;
            let mut sessions = sessions.unwrap_or_default();

            // If the session has ended, the next owner reads the entry when it claims the
            // partition.
            let has_session = sessions.add_seek(owner, index);
            if !has_session {
                return Ok(());
            }

            let new_revision = streams.write(key, revision, &sessions).await?;
            if new_revision.is_some() {
                return Ok(());
            }
            conflicts.add()?;
        }
    }

    /// Commits what this process has settled, if it can, and then returns the stored records that
    /// the group has not committed in each partition.
    pub(crate) async fn backlogs(self: Arc<Self>) -> Result<Vec<Backlog>, StorageError> {
        join_all(self.partitions.iter().map(Partition::flush)).await;

        let read = || try_join_all(self.partitions.iter().map(Partition::backlog));
        self.shared.streams.server.retry(read).await
    }

    /// Returns the end of each stream.
    pub(crate) async fn stream_ends(self: Arc<Self>) -> Result<Vec<u64>, StorageError> {
        let server = &self.shared.streams.server;
        let all_bounds = server.retry(|| self.stream_bounds()).await?;
        Ok(all_bounds.into_iter().map(|bounds| bounds.end).collect())
    }

    /// Waits until the process owns the partitions that are assigned to it, and their local logs
    /// end where the streams do. Returns whether each partition is assigned to it.
    pub(crate) async fn claim_assigned(self: Arc<Self>) -> Result<Vec<bool>, StorageError> {
        let server = &self.shared.streams.server;
        server.retry(|| self.heartbeat()).await?;

        loop {
            server.retry(|| self.reconcile(false)).await?;

            let is_assigned: Vec<_> = self.partitions.iter().map(Partition::is_assigned).collect();
            let awaits_claim = |(partition, &is_assigned): (&Partition, &bool)| {
                is_assigned && !partition.is_owned()
            };
            if !self.partitions.iter().zip(&is_assigned).any(awaits_claim) {
                server.retry(|| self.update_ends()).await?;
                return Ok(is_assigned);
            }

            // A process that is closing claims no partitions.
            if self.shared.group.partition(0).log().ring().is_sealed() {
                return Err(StorageError::new(
                    StorageErrorKind::Closed,
                    "the broker is closing",
                ));
            }
            sleep(POLL_INTERVAL / 5).await;
        }
    }

    pub(crate) async fn owners(&self) -> Result<Vec<PartitionOwner>, StorageError> {
        let read = || try_join_all(self.partitions.iter().map(Partition::read));
        let entries = self.shared.streams.server.retry(read).await?;

        let mut owners = Vec::new();
        for (_, entry) in entries {
            owners.push(PartitionOwner {
                process: entry.owner.as_deref().map(process_name),
                committed: entry.committed,
            });
        }
        Ok(owners)
    }

    pub(super) fn errors(&self) -> Vec<StorageError> {
        let mut errors = Vec::from_iter(self.last_error.get());
        for partition in &self.partitions {
            errors.extend(partition.errors());
        }
        errors
    }

    /// Fences the deliveries, so that the offsets are final, and lets the consumers finish.
    pub(super) fn stop_delivery(&self) {
        self.shared.group.delete();
    }

    /// Commits, releases the partitions and ends the session. Call `stop_delivery` first.
    pub(super) async fn leave(&self) {
        for partition in &self.partitions {
            partition
                .assignment
                .send_modify(|assignment| assignment.is_assigned = false);
        }

        // The caller limits the time, so failures are retried too.
        while !matches!(self.try_leave().await, Ok(true)) {
            sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Takes the next step towards leaving. Returns `true` if the session has ended.
    async fn try_leave(&self) -> Result<bool, StorageError> {
        self.reconcile(false).await?;
        self.shared.dead_letters.flush().await?;

        let has_session = self.heartbeat().await?;
        Ok(!has_session)
    }

    /// Stops all tasks.
    pub(super) async fn stop(&self) {
        self.tasks.lock().clear();
        join_all(self.partitions.iter().map(Partition::stop)).await;
    }

    pub(super) fn unfinished(&self) -> Option<StorageError> {
        let has_unsent = self.shared.dead_letters.unsent() > 0;
        if !has_unsent && !self.partitions.iter().any(Partition::has_uncommitted) {
            return None;
        }

        let group = &self.shared.group;
        let what = format!(
            "{}/{} has not committed its last records",
            group.topic.name, group.name
        );
        Some(unfinished(what, self.errors().into_iter().next()))
    }
}

fn session_id(streams: &Streams) -> Arc<str> {
    format!("{}/{}", streams.server.config.process_name, unique_id()).into()
}

/// Returns the name of the process that has created a session id.
pub(super) fn process_name(session_id: &str) -> String {
    match session_id.rsplit_once('/') {
        Some((name, _)) => name.to_owned(),
        None => session_id.to_owned(),
    }
}

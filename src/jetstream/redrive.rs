//! Redriving dead letters in a partition that any process may own.
//!
//! # Protocol
//!
//! 1. The caller adds a [request](super::requests) to the partition's entry.
//! 2. The owner reads the dead letter, finds its [duplicates](super::duplicates), and gives its
//!    record to the local group as soon as the record is settled there. After a takeover, it may
//!    first have to be delivered again.
//! 3. When a member has settled the record again, the owner waits until the server has confirmed
//!    its outputs and its new dead letter, if any. It then deletes the old dead letter. After an
//!    ack it deletes the duplicates first, so that the request stays valid until they are gone.
//! 4. The owner removes the request from the entry. It also does so if it cannot redrive the
//!    dead letter, for example because that is gone.
//!
//! A claim that replaces a failed owner removes these requests, because a redriven record may have
//! killed that owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::timeout;

use super::dead_letters::{DeadLetterStream, StoredRedrive};
use super::requests::Request;
use super::tasks::{AbortOnDrop, POLL_INTERVAL};
use crate::dead_letter::DeadLetterId;
use crate::error::StorageError;
use crate::group::dead_letters::queue::SettledRedrive;
use crate::group::{GroupState, PreparedRedrive};
use crate::position::Position;
use crate::stats::redrive::{RedriveRefusal, RedriveReport};

/// The most requests that one task starts, and that it finishes. A task that fails starts again.
const MAX_PER_TASK: usize = 128;

/// What a caller knows about a dead letter before it has read the partition's entry.
pub(super) struct Candidate {
    id: DeadLetterId,
    offset: u64,
    /// The epoch of the partition in which the record has failed.
    epoch: String,
}

impl Candidate {
    pub(super) fn new(id: DeadLetterId, stored: StoredRedrive) -> Self {
        Self {
            id,
            offset: stored.record.position.offset,
            epoch: stored.epoch,
        }
    }
}

/// Adds `candidates` to the `requests` of an entry that has this epoch and committed offset, up to
/// `limit` requests.
pub(super) fn add_redrives(
    requests: &mut Vec<Request>,
    limit: usize,
    epoch: &str,
    committed: u64,
    candidates: &[Candidate],
) -> RedriveReport {
    let mut report = RedriveReport::default();
    let mut accepted = BTreeSet::new();

    for candidate in candidates {
        let Candidate { id, offset, .. } = *candidate;

        // Without a seek, a record that has a dead letter is settled even if it is not committed.
        let is_settled = offset < committed || candidate.epoch == epoch;

        let mut redrives = requests.iter().filter_map(Request::as_redrive);
        let result = match redrives.find(|&(_, other)| other == offset) {
            // One delivery serves all dead letters of a record.
            Some((other, _)) if other == id || accepted.contains(&other) => Ok(()),
            Some(_) => Err(RedriveRefusal::NotSettled),
            None if !is_settled => Err(RedriveRefusal::NotSettled),
            None => {
                let is_added = Request::Redrive(id, offset).add_to(requests, limit);
                is_added.then_some(()).ok_or(RedriveRefusal::TooMany)
            }
        };
        if result.is_ok() {
            accepted.insert(id);
        }
        report.add(id, result);
    }
    report
}

/// What the server has done for one task.
struct TaskResult {
    deleted: Vec<DeadLetterId>,
    /// The dead letters that were read, with their records unless they cannot be redriven.
    read: Vec<(DeadLetterId, Option<Found>)>,
}

struct Found {
    prepared: PreparedRedrive,
    /// The other dead letters of the record.
    duplicates: Vec<DeadLetterId>,
}

/// One owner's progress with the requests of its partition.
pub(super) struct Redrives {
    group: Arc<GroupState>,
    dead_letters: Arc<DeadLetterStream>,
    partition: u32,
    /// The requests that have passed step 2, each with the duplicates that step 3 deletes.
    started: BTreeMap<DeadLetterId, Vec<DeadLetterId>>,
    /// Those of them that wait for step 3.
    settled: BTreeSet<DeadLetterId>,
    /// The requests that wait for step 4.
    finished: BTreeSet<DeadLetterId>,
    task: Option<AbortOnDrop<Result<TaskResult, StorageError>>>,
}

impl Redrives {
    /// Starts an ownership. The caller has fenced the deliveries of earlier ones.
    pub(super) fn new(
        group: Arc<GroupState>,
        dead_letters: Arc<DeadLetterStream>,
        partition: u32,
    ) -> Self {
        // The outputs of those deliveries may have been lost, so their dead letters stay.
        group.partition(partition).take_settled_redrives();

        Self {
            group,
            dead_letters,
            partition,
            started: BTreeMap::new(),
            settled: BTreeSet::new(),
            finished: BTreeSet::new(),
            task: None,
        }
    }

    /// Returns `true` if a new owner would deliver a record that this one has settled again.
    pub(super) fn has_settled(&self) -> bool {
        !self.settled.is_empty()
    }

    /// Continues with steps 2 and 3, for a limited time.
    ///
    /// `outputs` returns a future that waits for the publishes so far, and returns `false` if one
    /// of them is lost.
    pub(super) async fn advance<F>(
        &mut self,
        requests: &[Request],
        outputs: impl FnOnce() -> F,
    ) -> Result<(), StorageError>
    where
        F: Future<Output = Result<bool, StorageError>> + Send + 'static,
    {
        self.take_settled();

        // A request that has left the entry can be made again.
        let requests = Vec::from_iter(requests.iter().filter_map(Request::as_redrive));
        let requested = BTreeSet::from_iter(requests.iter().map(|&(id, _)| id));
        self.finished.retain(|id| requested.contains(id));

        if self.task.is_none() {
            self.spawn_task(&requests, outputs);
        }
        let Some(AbortOnDrop(task)) = &mut self.task else {
            return Ok(());
        };
        let Ok(joined) = timeout(POLL_INTERVAL, task).await else {
            return Ok(());
        };
        self.task = None;

        // The task is cancelled only if the runtime shuts down.
        if let Ok(result) = joined {
            self.apply(result?);
        }
        Ok(())
    }

    /// Takes step 4 in the next value of the entry.
    pub(super) fn remove_finished(&self, requests: &mut Vec<Request>) {
        requests.retain(|request| match request {
            Request::Redrive(id, _) => !self.finished.contains(id),
            _ => true,
        });
    }

    fn take_settled(&mut self) {
        for redrive in self.group.partition(self.partition).take_settled_redrives() {
            let id = match redrive {
                SettledRedrive::Acked(id) => id,
                SettledRedrive::Failed(id) => {
                    // Only an ack makes the duplicates obsolete.
                    self.started.insert(id, Vec::new());
                    id
                }
            };
            self.settled.insert(id);
        }
    }

    fn spawn_task<F>(&mut self, requests: &[(DeadLetterId, u64)], outputs: impl FnOnce() -> F)
    where
        F: Future<Output = Result<bool, StorageError>> + Send + 'static,
    {
        let can_start = |&&(id, offset): &&(DeadLetterId, u64)| {
            let is_new = !self.started.contains_key(&id) && !self.finished.contains(&id);
            is_new && self.group.partition(self.partition).can_redrive(offset)
        };
        let new = requests.iter().filter(can_start).take(MAX_PER_TASK);
        let new = Vec::from_iter(new.copied());
        let settled = Vec::from_iter(self.settled.iter().copied().take(MAX_PER_TASK));
        if new.is_empty() && settled.is_empty() {
            return;
        }

        let duplicates = settled.iter().filter_map(|id| self.started.get(id));
        let obsolete = Vec::from_iter(duplicates.flatten().chain(&settled).copied());

        // The records are settled already, so this wait covers their outputs.
        let outputs = (!settled.is_empty()).then(outputs);
        let dead_letters = self.dead_letters.clone();
        let partition = self.partition;

        self.task = Some(AbortOnDrop(tokio::spawn(async move {
            let mut deleted = Vec::new();
            if let Some(outputs) = outputs {
                dead_letters.flush().await?;
                if outputs.await? {
                    delete(&dead_letters, obsolete).await?;
                    deleted = settled;
                }
            }

            let read = read(&dead_letters, partition, new).await?;
            Ok(TaskResult { deleted, read })
        })));
    }

    fn apply(&mut self, result: TaskResult) {
        for id in result.deleted {
            self.started.remove(&id);
            self.settled.remove(&id);
            self.finished.insert(id);
        }

        for (id, found) in result.read {
            let Some(found) = found else {
                self.finished.insert(id);
                continue;
            };

            // Otherwise the request waits, for a later step or for the next owner.
            if let Ok(Ok(())) = self.group.start_redrive(&found.prepared) {
                self.started.insert(id, found.duplicates);
            }
        }
    }
}

async fn delete(stream: &DeadLetterStream, ids: Vec<DeadLetterId>) -> Result<(), StorageError> {
    for id in ids {
        stream.remove(id.0).await?;
        stream.duplicates.lock().await.forget(id);
    }
    Ok(())
}

/// Reads the dead letters of some requests, each of which has an id and an offset.
async fn read(
    stream: &DeadLetterStream,
    partition: u32,
    requests: Vec<(DeadLetterId, u64)>,
) -> Result<Vec<(DeadLetterId, Option<Found>)>, StorageError> {
    if !requests.is_empty() {
        index_new_dead_letters(stream).await?;
    }

    let mut read = Vec::new();
    for (id, offset) in requests {
        // Any NATS client can write a request.
        let stored = stream.prepare_redrive(id).await?.ok();
        let stored =
            stored.filter(|stored| stored.record.position == Position { partition, offset });

        let known = stream.duplicates.lock().await;
        let found = stored.map(|stored| Found {
            duplicates: known.of(id, stored.record),
            prepared: stored.prepared,
        });
        read.push((id, found));
    }
    Ok(read)
}

/// A call that fails or is cancelled keeps what it has read.
async fn index_new_dead_letters(stream: &DeadLetterStream) -> Result<(), StorageError> {
    let mut known = stream.duplicates.lock().await;

    // Otherwise the index would grow for as long as the process runs.
    if let Some(oldest) = stream.page(None, 1).await?.first().and_then(|it| it.id) {
        known.forget_before(oldest);
    }

    // The end is fixed, so that members which keep failing cannot prolong the call.
    let end = stream.last_sequence().await?;

    while known.last().is_none_or(|last| last.0 < end) {
        let page = stream.page(known.last(), MAX_PER_TASK).await?;
        known.add(&page);

        if page.len() < MAX_PER_TASK {
            break;
        }
    }
    Ok(())
}

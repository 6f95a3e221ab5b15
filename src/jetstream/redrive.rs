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
//!
//! Steps 2 and 3 each have a task, so that neither waits for the other. A request whose step fails
//! stays in the entry, and is tried again. The others pass it if the failure concerns only its own
//! dead letter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join;
use tokio::time::timeout;

use super::dead_letters::{Answer, DeadLetterStream, StoredRedrive};
use super::requests::Request;
use super::tasks::{AbortOnDrop, POLL_INTERVAL};
use crate::dead_letter::DeadLetterId;
use crate::error::StorageError;
use crate::group::dead_letters::queue::SettledRedrive;
use crate::group::{GroupState, PreparedRedrive};
use crate::position::Position;
use crate::stats::redrive::{RedriveRefusal, RedriveReport};

/// The most requests that one task starts or finishes.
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

/// What a task has done. It stops at the first dead letter that fails.
struct Outcome<T> {
    done: Vec<T>,
    failure: Option<(DeadLetterId, StorageError)>,
}

impl<T> Outcome<T> {
    fn new() -> Self {
        Self {
            done: Vec::new(),
            failure: None,
        }
    }
}

type Task<T> = AbortOnDrop<Result<Outcome<T>, StorageError>>;

/// A dead letter that has been read, with its record unless it cannot be redriven.
type Read = (DeadLetterId, Option<Found>);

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
    /// How often each request has stopped a task. The next task takes those with the fewest first.
    failures: BTreeMap<DeadLetterId, u64>,
    reading: Option<Task<Read>>,
    deleting: Option<Task<DeadLetterId>>,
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
            failures: BTreeMap::new(),
            reading: None,
            deleting: None,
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
        self.failures.retain(|id, _| requested.contains(id));

        if self.reading.is_none() {
            self.reading = self.spawn_read(requests);
        }
        if self.deleting.is_none() {
            self.deleting = self.spawn_delete(outputs);
        }

        let (read, deleted) = join(wait_for(&mut self.reading), wait_for(&mut self.deleting)).await;
        let started = read.and_then(|outcome| self.start(outcome));
        let finished = deleted.and_then(|outcome| self.finish(outcome));
        started.and(finished)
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

    /// Spawns the task for step 2, if any of `requests` is ready for it.
    fn spawn_read(&self, mut requests: Vec<(DeadLetterId, u64)>) -> Option<Task<Read>> {
        requests.retain(|&(id, offset)| {
            let is_new = !self.started.contains_key(&id) && !self.finished.contains(&id);
            is_new && self.group.partition(self.partition).can_redrive(offset)
        });
        if requests.is_empty() {
            return None;
        }

        // In key order, the first record to arrive takes its key's turn.
        requests.sort_by_key(|&(id, offset)| (self.failures.get(&id), offset));
        requests.truncate(MAX_PER_TASK);

        let dead_letters = self.dead_letters.clone();
        let partition = self.partition;
        let task = tokio::spawn(async move { read(&dead_letters, partition, requests).await });
        Some(AbortOnDrop(task))
    }

    /// Spawns the task for step 3, if any request is ready for it.
    fn spawn_delete<F>(&self, outputs: impl FnOnce() -> F) -> Option<Task<DeadLetterId>>
    where
        F: Future<Output = Result<bool, StorageError>> + Send + 'static,
    {
        if self.settled.is_empty() {
            return None;
        }

        let mut ids = Vec::from_iter(self.settled.iter().copied());
        ids.sort_by_key(|id| self.failures.get(id));
        ids.truncate(MAX_PER_TASK);

        let with_duplicates = |id| (id, self.started.get(&id).cloned().unwrap_or_default());
        let settled = Vec::from_iter(ids.into_iter().map(with_duplicates));

        // The records are settled already, so this wait covers their outputs.
        let outputs = outputs();
        let dead_letters = self.dead_letters.clone();

        Some(AbortOnDrop(tokio::spawn(async move {
            let mut outcome = Outcome::new();

            dead_letters.flush().await?;
            if !outputs.await? {
                return Ok(outcome);
            }

            for (id, duplicates) in settled {
                if let Err(error) = delete(&dead_letters, id, duplicates).await {
                    outcome.failure = Some((id, error));
                    break;
                }
                outcome.done.push(id);
            }
            Ok(outcome)
        })))
    }

    /// Gives the records of the dead letters that have been read to the local group.
    fn start(&mut self, read: Outcome<Read>) -> Result<(), StorageError> {
        for (id, found) in read.done {
            let Some(found) = found else {
                self.finished.insert(id);
                continue;
            };

            // Otherwise the request waits, for a later step or for the next owner.
            if let Ok(Ok(())) = self.group.start_redrive(&found.prepared) {
                self.started.insert(id, found.duplicates);
            }
        }

        self.count_failure(read.failure)
    }

    /// Makes the requests whose dead letters have been deleted ready for step 4.
    fn finish(&mut self, deleted: Outcome<DeadLetterId>) -> Result<(), StorageError> {
        for id in deleted.done {
            self.started.remove(&id);
            self.settled.remove(&id);
            self.finished.insert(id);
        }

        self.count_failure(deleted.failure)
    }

    /// Moves the request that has stopped a task behind the others, and returns its error.
    fn count_failure(
        &mut self,
        failure: Option<(DeadLetterId, StorageError)>,
    ) -> Result<(), StorageError> {
        let Some((id, error)) = failure else {
            return Ok(());
        };

        *self.failures.entry(id).or_default() += 1;
        Err(error)
    }
}

/// Waits for a task for a limited time, and removes it if it ends. Until then the outcome is empty.
async fn wait_for<T>(task: &mut Option<Task<T>>) -> Result<Outcome<T>, StorageError> {
    let Some(AbortOnDrop(handle)) = task else {
        return Ok(Outcome::new());
    };
    let Ok(joined) = timeout(POLL_INTERVAL, handle).await else {
        return Ok(Outcome::new());
    };
    *task = None;

    // The task is cancelled only if the runtime shuts down.
    joined.unwrap_or_else(|_| Ok(Outcome::new()))
}

/// Deletes the duplicates of a dead letter, and then the dead letter itself.
async fn delete(
    stream: &DeadLetterStream,
    id: DeadLetterId,
    duplicates: Vec<DeadLetterId>,
) -> Result<(), StorageError> {
    for duplicate in duplicates {
        let Err(error) = stream.remove(duplicate).await else {
            continue;
        };

        // The server cannot delete a damaged message, so such a duplicate stays.
        if !matches!(stream.look_up(duplicate).await?, Answer::Unreadable) {
            return Err(error);
        }
    }

    stream.remove(id).await
}

/// Reads the dead letters of some requests, each of which has an id and an offset.
async fn read(
    stream: &DeadLetterStream,
    partition: u32,
    requests: Vec<(DeadLetterId, u64)>,
) -> Result<Outcome<Read>, StorageError> {
    let mut read = Vec::new();
    let mut failure = None;

    for (id, offset) in requests {
        // Any other error fails the whole task, so that an outage does not change the order.
        let stored = match stream.look_up(id).await? {
            Answer::Found(message) => stream.to_redrive(message).ok(),
            Answer::Absent => None,
            Answer::Unreadable => {
                failure = Some((id, stream.unreadable()));
                break;
            }
        };

        // Any NATS client can write a request.
        let position = Position { partition, offset };
        let stored = stored.filter(|stored| stored.record.position == position);
        read.push((id, stored));
    }

    // The index leaves out what is unreadable, so it must not be built while everything is.
    if read.iter().any(|(_, stored)| stored.is_some()) {
        stream.index_new_dead_letters().await?;
    }

    let mut done = Vec::new();
    for (id, stored) in read {
        let found = stored.map(|stored| Found {
            duplicates: stream.duplicates_of(id, stored.record),
            prepared: stored.prepared,
        });
        done.push((id, found));
    }
    Ok(Outcome { done, failure })
}

//! The job that writes everything to the store.
//!
//! # Protocol
//!
//! In each round, the writer:
//!
//! 1. takes the requests to add, remove and flush;
//! 2. reads the offsets and the dead letters of every group of every topic;
//! 3. adds the topics that have been created since step 1, and reads the end of every partition;
//! 4. reads the start offsets of the groups that have been created since step 2;
//! 5. encodes the new records, applies retention, and commits;
//! 6. raises the high watermarks, and completes the requests.
//!
//! Records that are published during a round share the next one. If the records are too large for
//! one transaction, steps 5 and 6 repeat, and only the last transaction has the acknowledgements.
//!
//! # Invariants
//!
//! 1. A handler publishes its output before it acknowledges its input, and step 2 precedes step 3.
//!    So if an acknowledgement is stored, the handler's output to any durable topic is stored too.
//! 2. A group's start is stored no later than any record that is published after its creation
//!    (step 4). So a group that starts at the latest record misses none after a restart.
//! 3. No stored offset is above the stored end of its partition.
//! 4. Step 2 reads a stage before its upstream groups. So if a stage's stored offset has passed a
//!    record that an upstream group has dead-lettered, that dead letter is stored too.

use std::cell::Cell;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use super::config::StorageConfig;
use super::format::Key;
use super::partition::PartitionWriter;
use super::storage::{Request, Storage};
use super::store::Change;
use super::topic::TopicWriter;
use crate::executor::{Job, Runtime, Step};
use crate::group::GroupState;
use crate::time::Timestamp;
use crate::types::error::Error;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::{Registration, Sleep};

#[cfg(ringlog_loom)]
use loom::thread_local;

/// The longest time for which a round waits for a burst of publishes to end. Loom has no clock.
const MAX_LINGER: Duration = Duration::from_millis(if cfg!(ringlog_loom) { 0 } else { 1 });
/// A burst has ended after this time without a publish. It exceeds the pause in which a publisher
/// drops the records of a page.
const BURST_GAP: Duration = Duration::from_micros(50);
/// Reading the end of a ring slows its publishers down, so a lingering writer does it rarely.
const LINGER_INTERVAL: Duration = Duration::from_micros(5);

thread_local! {
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static IS_WRITING: Cell<bool> = Cell::new(false);
}

/// Returns `true` if the caller is user code that a writer runs. It must not wait for the writer.
pub(crate) fn is_writer_thread() -> bool {
    IS_WRITING.with(Cell::get)
}

/// Opens a directory and starts its writer.
pub(crate) fn open(config: StorageConfig, runtime: &Runtime) -> Result<Arc<Storage>, Error> {
    let storage = Storage::open(config, runtime.clock.clone())?;
    runtime.spawn("ringlog-storage", Writer::new(storage.clone()))?;

    Ok(storage)
}

struct Writer {
    storage: Arc<Storage>,
    topics: Vec<TopicWriter>,
    /// When the changes to groups are saved if no record needs a transaction before.
    save_at: Option<Timestamp>,
    request_waiter: Option<Registration>,
    /// The reason for stopping. The destructor reports it.
    outcome: Result<(), StorageError>,
}

impl Writer {
    fn new(storage: Arc<Storage>) -> Self {
        let outcome = Err(StorageError::new(
            StorageErrorKind::Io,
            "the storage thread has stopped",
        ));
        Self {
            storage,
            topics: Vec::new(),
            save_at: None,
            request_waiter: None,
            outcome,
        }
    }

    fn partitions(&mut self) -> impl Iterator<Item = &mut PartitionWriter> {
        self.topics
            .iter_mut()
            .flat_map(|topic| &mut topic.partitions)
    }

    /// Returns when the next round is due. If that is in the future, `waker` will be woken
    /// when a request or a change to a group makes it earlier.
    fn next_round(&mut self, waker: Option<&Waker>) -> Result<Timestamp, StorageError> {
        if self.storage.has_requests(&mut self.request_waiter, waker)
            || self
                .partitions()
                .any(|partition| partition.new_records() > 0)
        {
            return Ok(Timestamp::ZERO);
        }
        if self.save_at.is_none() {
            // After the first change, further commits need not wake the writer.
            waker.inspect(|waker| self.partitions().for_each(|p| p.wait_for_commit(waker)));
            if self.topics.iter().any(TopicWriter::has_changed_group) {
                self.save_at = Some(
                    self.storage
                        .now()
                        .saturating_add(self.storage.save_interval),
                );
            }
        }
        let save_at = self.save_at.unwrap_or(Timestamp::MAX);
        self.partitions().try_fold(save_at, |due, partition| {
            Ok(due.min(partition.next_removal()?))
        })
    }

    /// Spins while records keep arriving and no caller waits for them. Otherwise the first record
    /// of a burst would get a sync of its own, and the others would have to wait for that.
    fn linger(&mut self) {
        let start = Instant::now();
        let (mut now, mut last_publish, mut seen) = (start, start, 0);
        while now - start < MAX_LINGER
            && now - last_publish < BURST_GAP
            && !self.storage.has_requests(&mut self.request_waiter, None)
            && !self.partitions().any(|partition| partition.is_urgent())
        {
            match self
                .partitions()
                .map(|partition| partition.new_records())
                .sum()
            {
                0 => return,
                count if count > seen => (seen, last_publish) = (count, now),
                _ => {}
            }
            while now.elapsed() < LINGER_INTERVAL {
                std::hint::spin_loop();
            }
            now = Instant::now();
        }
    }

    /// Runs one round. Returns `false` if it was the last one.
    fn run_round(&mut self) -> Result<bool, StorageError> {
        let (requests, ticket) = self.storage.take_requests();
        let (mut changes, mut released, mut is_last) = (Vec::new(), Vec::new(), false);
        for request in requests {
            match request {
                Request::AddTopic(topic) => self.add_topic(topic, &mut changes),
                Request::RemoveTopic { name, erase } => {
                    self.remove_topic(&name, erase, &mut changes);
                    released.push((name, erase));
                }
                Request::EraseGroup(group) => self.erase_group(&group, &mut changes),
                Request::Flush => {}
                Request::Stop => is_last = true,
            }
        }
        self.store_topics(changes)?;
        self.save_at = None;
        self.storage.complete(ticket, released);
        Ok(!is_last)
    }

    fn add_topic(&mut self, topic: TopicWriter, changes: &mut Vec<Change>) {
        changes.push(Key::topic(&topic.row.name).put(&topic.row));
        self.topics.push(topic);
    }

    fn remove_topic(&mut self, name: &str, erase: bool, changes: &mut Vec<Change>) {
        if let Some(index) = self.topics.iter().position(|topic| topic.row.name == name) {
            let error = format!("topic `{name}` has been deleted");
            self.topics
                .remove(index)
                .fail(&StorageError::new(StorageErrorKind::Closed, error));
        }
        if erase {
            let prefixes = [Key::topic(name), Key::chunks(name)];
            changes.extend(prefixes.map(|prefix| Change::Remove(prefix.prefixed())));
        }
    }

    fn erase_group(&mut self, group: &GroupState, changes: &mut Vec<Change>) {
        if let Some(topic) = self
            .topics
            .iter_mut()
            .find(|t| t.row.log_id == group.topic.log_id)
        {
            // If the name already has a new group, this makes the writer save all of it again.
            topic.groups.remove(&group.name);
            changes.push(Change::Remove(
                Key::group(&topic.row.name, &group.name).prefixed(),
            ));
        }
    }

    /// Performs steps 2 to 6. `changes` are those of the requests.
    fn store_topics(&mut self, mut changes: Vec<Change>) -> Result<(), StorageError> {
        let snapshots = self
            .topics
            .iter_mut()
            .map(|topic| topic.snapshots(&*self.storage.store, false));
        let mut snapshots = snapshots.collect::<Result<Vec<_>, _>>()?;
        for topic in self.storage.take_new_topics() {
            self.add_topic(topic, &mut changes);
            snapshots.push(Vec::new());
        }
        let ends_of = |topic: &TopicWriter| -> Vec<_> {
            topic
                .partitions
                .iter()
                .map(|partition| partition.log.ring().end())
                .collect()
        };
        let ends: Vec<_> = self.topics.iter().map(ends_of).collect();
        for (topic, snapshots) in self.topics.iter_mut().zip(&mut snapshots) {
            snapshots.extend(topic.snapshots(&*self.storage.store, true)?);
        }
        loop {
            // The records before one that cannot be encoded are still committed.
            let (now, mut encoded, mut is_last) = (self.storage.now(), Ok(()), true);
            for (topic, ends) in self.topics.iter_mut().zip(&ends) {
                topic.append(ends, now, &mut encoded, &mut changes)?;
                is_last &= topic.prepared_ends() == *ends;
            }
            for (topic, snapshots) in self.topics.iter_mut().zip(&snapshots) {
                topic.save_groups(snapshots, is_last, &mut changes)?;
            }
            if !changes.is_empty() {
                self.storage.store.commit(std::mem::take(&mut changes))?;
            }
            self.partitions().for_each(PartitionWriter::finish_commit);
            if is_last || encoded.is_err() {
                return encoded;
            }
        }
    }

    fn step(&mut self, waker: Option<&Waker>) -> Result<Step, StorageError> {
        // A publish that has already begun may not notice the waker.
        let recheck = waker.is_some_and(|w| self.partitions().any(|p| p.wait_for_record(w)));
        let due = self.next_round(waker)?;
        if due == Timestamp::MAX || due > self.storage.now() {
            return Ok(Step::Idle(Sleep {
                until: due,
                recheck,
            }));
        }
        self.linger();
        Ok(if self.run_round()? {
            Step::Progress
        } else {
            Step::Done
        })
    }
}

impl Job for Writer {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        let outer = IS_WRITING.with(|is_writing| is_writing.replace(true));
        let step = self.step(waker);
        IS_WRITING.with(|is_writing| is_writing.set(outer));
        if matches!(step, Ok(Step::Done) | Err(_)) {
            self.outcome = step.clone().map(drop);
        }
        step.unwrap_or(Step::Done)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.storage
            .finish(self.outcome.clone(), std::mem::take(&mut self.topics));
    }
}

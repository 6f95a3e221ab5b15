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

/// Marks the thread as a writer until it is dropped. The clock can make a poll unwind, after which
/// the thread may run other code.
struct Writing {
    was_writing: bool,
}

impl Writing {
    fn begin() -> Self {
        let was_writing = IS_WRITING.with(|is_writing| is_writing.replace(true));

        Self { was_writing }
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        IS_WRITING.with(|is_writing| is_writing.set(self.was_writing));
    }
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
        // This is the outcome if the job is dropped before it finishes.
        let stopped = StorageError::new(StorageErrorKind::Io, "the storage thread has stopped");

        Self {
            storage,
            topics: Vec::new(),
            save_at: None,
            request_waiter: None,
            outcome: Err(stopped),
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
        let has_requests = self.storage.has_requests(&mut self.request_waiter, waker);
        if has_requests || self.partitions().any(|p| p.new_records() > 0) {
            return Ok(Timestamp::ZERO);
        }

        // After the first change, further commits need not wake the writer.
        if self.save_at.is_none() {
            if let Some(waker) = waker {
                for partition in self.partitions() {
                    partition.wait_for_commit(waker);
                }
            }

            if self.topics.iter().any(TopicWriter::has_changed_group) {
                let now = self.storage.now();
                self.save_at = Some(now.saturating_add(self.storage.save_interval));
            }
        }

        let mut due = self.save_at.unwrap_or(Timestamp::MAX);
        for partition in self.partitions() {
            due = due.min(partition.next_removal()?);
        }
        Ok(due)
    }

    /// Arranges for the next publish to wake `waker`. Returns `true` if one has already begun, and
    /// may not notice the waker.
    fn wait_for_record(&mut self, waker: &Waker) -> bool {
        for partition in self.partitions() {
            if partition.wait_for_record(waker) {
                return true;
            }
        }
        false
    }

    /// Spins while records keep arriving and no caller waits for them. Otherwise the first record
    /// of a burst would get a sync of its own, and the others would have to wait for that.
    fn linger(&mut self) {
        let start = Instant::now();
        let mut now = start;
        let mut last_publish = start;
        let mut seen = 0;

        while now - start < MAX_LINGER && now - last_publish < BURST_GAP {
            let has_requests = self.storage.has_requests(&mut self.request_waiter, None);
            if has_requests || self.partitions().any(|p| p.is_urgent()) {
                return;
            }

            let count: u64 = self.partitions().map(|p| p.new_records()).sum();
            if count == 0 {
                return;
            }
            if count > seen {
                seen = count;
                last_publish = now;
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

        let mut changes = Vec::new();
        let mut released = Vec::new();
        let mut is_last = false;
        for request in requests {
            match request {
                Request::AddTopic(topic) => self.add_topic(topic, &mut changes),
                Request::RemoveTopic { name, erase } => {
                    self.remove_topic(&name, erase, &mut changes);
                    released.push((name, erase));
                }
                Request::EraseGroup(group) => self.erase_group(&group, &mut changes),
                // Every round stores everything that has happened before it.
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
            let topic = self.topics.remove(index);
            let details = format!("topic `{name}` has been deleted");
            topic.fail(&StorageError::new(StorageErrorKind::Closed, details));
        }

        // A stored topic can be erased although it has not been declared.
        if erase {
            changes.push(Change::Remove(Key::topic(name).prefixed()));
            changes.push(Change::Remove(Key::chunks(name).prefixed()));
        }
    }

    fn erase_group(&mut self, group: &GroupState, changes: &mut Vec<Change>) {
        let log_id = group.topic.log_id;
        let Some(topic) = self.topics.iter_mut().find(|t| t.row.log_id == log_id) else {
            return;
        };

        // If the name already has a new group, this makes the writer save all of it again.
        topic.groups.remove(&group.name);

        let key = Key::group(&topic.row.name, &group.name);
        changes.push(Change::Remove(key.prefixed()));
    }

    /// Performs steps 2 to 6. `changes` are those of the requests.
    fn store_topics(&mut self, mut changes: Vec<Change>) -> Result<(), StorageError> {
        // Step 2. Acknowledgements are read before the ends of the partitions (invariant 1).
        let mut snapshots = Vec::new();
        for topic in &mut self.topics {
            snapshots.push(topic.snapshots(&*self.storage.store, false)?);
        }

        // Step 3. A handler may have published its output to a new topic.
        for topic in self.storage.take_new_topics() {
            self.add_topic(topic, &mut changes);
            snapshots.push(Vec::new());
        }
        let ends: Vec<_> = self.topics.iter().map(TopicWriter::log_ends).collect();
        debug_assert_eq!(snapshots.len(), ends.len());

        // Step 4. New groups are read after the ends (invariant 2).
        for (topic, snapshots) in self.topics.iter_mut().zip(&mut snapshots) {
            snapshots.extend(topic.snapshots(&*self.storage.store, true)?);
        }

        loop {
            // Step 5. The records before one that cannot be encoded are still committed.
            let now = self.storage.now();
            let mut encoded = Ok(());
            let mut is_last = true;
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

            // Step 6.
            for partition in self.partitions() {
                partition.finish_commit();
            }

            if is_last || encoded.is_err() {
                return encoded;
            }
        }
    }

    fn step(&mut self, waker: Option<&Waker>) -> Result<Step, StorageError> {
        let recheck = match waker {
            Some(waker) => self.wait_for_record(waker),
            None => false,
        };

        let until = self.next_round(waker)?;
        if until == Timestamp::MAX || until > self.storage.now() {
            return Ok(Step::Idle(Sleep { until, recheck }));
        }

        self.linger();

        if self.run_round()? {
            Ok(Step::Progress)
        } else {
            Ok(Step::Done)
        }
    }
}

impl Job for Writer {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        let _writing = Writing::begin();

        self.outcome = match self.step(waker) {
            Ok(Step::Done) => Ok(()),
            Ok(step) => return step,
            Err(error) => Err(error),
        };
        Step::Done
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let topics = std::mem::take(&mut self.topics);
        self.storage.finish(self.outcome.clone(), topics);
    }
}

#[cfg(all(test, feature = "testing", not(ringlog_loom)))]
mod tests {
    use super::*;
    use crate::sync::unwind;
    use crate::testing::SimulatedDisk;
    use crate::time::Clock;

    struct PanickingClock;

    impl Clock for PanickingClock {
        fn now(&self) -> Timestamp {
            panic!("the clock fails");
        }
    }

    #[test]
    fn thread_is_no_longer_a_writer_after_a_poll_has_panicked() {
        let config = SimulatedDisk::new(0).storage();
        let storage = Storage::open(config, Arc::new(PanickingClock)).unwrap();
        let mut writer = Writer::new(storage.clone());

        // The writer reads the clock only if it has work.
        let _ticket = storage.flush();
        assert!(unwind::contain(|| writer.poll(None)).is_none());

        assert!(!is_writer_thread());
    }
}

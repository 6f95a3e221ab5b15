//! The state that a broker shares with the writer: the names of the stored topics, and requests.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::config::{StorageConfig, StoredTopicConfig};
use super::format::{Key, PartitionRow, TopicRow, parse};
use super::group::{read_rows, restore};
use super::partition::{Chunks, PartitionWriter};
use super::store::Store;
use super::topic::TopicWriter;
use crate::backend::TopicHost;
use crate::group::{GroupState, RestoredGroup, TopicLogs};
use crate::log::ExternalLog;
use crate::sync::Mutex;
use crate::time::{Clock, Timestamp};
use crate::trace;
use crate::types::LogStart;
use crate::types::error::Error;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::{CancellationToken, Registration, Sleep, WaitList};

pub(super) enum Request {
    AddTopic(TopicWriter),
    /// Stops writing a topic and frees its name.
    RemoveTopic {
        name: String,
        erase: bool,
    },
    EraseGroup(Arc<GroupState>),
    Flush,
    Stop,
}

/// The number of a request. Requests are completed in order.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub(crate) struct Ticket(u64);

pub(crate) struct Storage {
    pub(super) store: Arc<dyn Store>,
    pub(super) save_interval: Duration,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// The writer, while it waits for a request.
    writer: Arc<WaitList>,
    /// The callers that wait for their requests.
    waiters: Arc<WaitList>,
    /// Cancelled when the writer has finished and the directory is free.
    pub(crate) finished: CancellationToken,
}

#[derive(Default)]
struct State {
    topics: BTreeMap<String, CatalogEntry>,
    requests: Vec<Request>,
    requested: Ticket,
    completed: Ticket,
    /// Why the writer has finished. The kind is `Closed` if nothing has failed.
    end: Option<StorageError>,
}

struct CatalogEntry {
    row: TopicRow,
    /// Whether a topic of this name has been declared, or is being deleted.
    is_open: bool,
}

impl CatalogEntry {
    fn closed(row: TopicRow) -> Self {
        Self {
            row,
            is_open: false,
        }
    }
}

impl Storage {
    /// Opens the store, and reads the names of its topics.
    pub(super) fn open(config: StorageConfig, clock: Arc<dyn Clock>) -> Result<Arc<Self>, Error> {
        let store = config.open_store()?;
        let state = State {
            topics: read_catalog(&*store)?,
            ..State::default()
        };

        Ok(Arc::new(Self {
            store,
            save_interval: config.save_interval,
            clock,
            state: Mutex::new(state),
            writer: Arc::default(),
            waiters: Arc::default(),
            finished: CancellationToken::new(),
        }))
    }

    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns `true` if the directory has a topic with this name.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.state.lock().topics.contains_key(name)
    }

    /// Reserves a topic's name and reads the state of its partitions. A new topic gets a log id
    /// that is derived from `random`.
    pub(crate) fn reserve_topic(
        self: &Arc<Self>,
        name: &str,
        partitions: u32,
        config: StoredTopicConfig,
        random: u64,
    ) -> Result<StoredTopic, Error> {
        // A seeded broker repeats its random numbers after a restart.
        let log_id = xxh3_64_with_seed(name.as_bytes(), random);

        let mut state = self.state.lock();
        if let Some(end) = &state.end {
            return Err(end.clone().into());
        }

        let is_new = !state.topics.contains_key(name);
        let new_row = TopicRow {
            name: name.into(),
            log_id,
            partitions,
        };
        let entry = state
            .topics
            .entry(name.into())
            .or_insert(CatalogEntry::closed(new_row));

        if entry.is_open {
            return Err(Error::TopicExists(name.into()));
        }

        let stored = entry.row.partitions;
        if stored != partitions {
            let details = format!(
                "topic `{name}` is stored with {stored} partitions and declared with {partitions}"
            );
            return Err(StorageError::new(StorageErrorKind::PartitionCount, details).into());
        }

        entry.is_open = true;
        let row = entry.row.clone();
        drop(state);

        Ok(StoredTopic {
            storage: self.clone(),
            row,
            config,
            is_new,
        })
    }

    /// Requests that a stored topic is erased. Returns `None` if there is none, or if the topic has
    /// been declared and `is_declared` is `false`.
    pub(crate) fn request_erase_topic(&self, name: &str, is_declared: bool) -> Option<Ticket> {
        let mut state = self.state.lock();
        let entry = state.topics.get_mut(name)?;
        if entry.is_open != is_declared {
            return None;
        }

        // The name stays reserved until the writer has erased the topic.
        entry.is_open = true;
        drop(state);

        Some(self.request(Request::RemoveTopic {
            name: name.into(),
            erase: true,
        }))
    }

    /// Requests that the state of a deleted group is erased.
    pub(crate) fn erase_group(&self, group: Arc<GroupState>) -> Ticket {
        self.request(Request::EraseGroup(group))
    }

    /// Requests that everything which has happened so far is stored.
    pub(crate) fn flush(&self) -> Ticket {
        self.request(Request::Flush)
    }

    /// Requests a last transaction, after which the writer closes the store.
    pub(crate) fn stop(&self) {
        self.request(Request::Stop);
    }

    fn request(&self, request: Request) -> Ticket {
        let mut state = self.state.lock();
        state.requested.0 += 1;
        let ticket = state.requested;

        // The ticket is never completed, so a wait for it returns the same error.
        if let Some(end) = state.end.clone() {
            drop(state);
            fail_request(request, &end);
            return ticket;
        }

        state.requests.push(request);
        drop(state);

        self.writer.fence_and_wake();
        ticket
    }

    /// Returns a condition for a wait. It holds when a request has been completed or never will be.
    pub(crate) fn completion(
        &self,
        ticket: Ticket,
    ) -> impl FnMut(Option<&Waker>) -> Result<Result<(), StorageError>, Sleep> + use<'_> {
        let mut registration = None;

        move |waker| {
            if let Some(waker) = waker {
                self.waiters.arm_and_fence(&mut registration, waker);
            }

            let state = self.state.lock();
            if state.completed >= ticket {
                return Ok(Ok(()));
            }

            match &state.end {
                Some(end) => Ok(Err(end.clone())),
                None => Err(Sleep::UNTIL_WOKEN),
            }
        }
    }

    /// Returns the error with which the writer has finished, if any.
    pub(crate) fn failure(&self) -> Option<StorageError> {
        let end = self.state.lock().end.clone();
        end.filter(|end| end.kind() != StorageErrorKind::Closed)
    }

    /// Returns `true` if there are requests. Otherwise the next one wakes `waker`.
    pub(super) fn has_requests(
        &self,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
    ) -> bool {
        if let Some(waker) = waker {
            self.writer.arm_and_fence(registration, waker);
        }

        !self.state.lock().requests.is_empty()
    }

    /// Returns the requests and the ticket of the last one.
    pub(super) fn take_requests(&self) -> (Vec<Request>, Ticket) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.requests), state.requested)
    }

    /// Returns the topics that requests add, and leaves the other requests for the next round.
    pub(super) fn take_new_topics(&self) -> Vec<TopicWriter> {
        let mut state = self.state.lock();

        let mut topics = Vec::new();
        for request in std::mem::take(&mut state.requests) {
            match request {
                Request::AddTopic(topic) => topics.push(topic),
                other => state.requests.push(other),
            }
        }
        topics
    }

    /// Completes the requests up to `ticket`. `removed` has the names of the topics that they have
    /// removed, and whether each was erased.
    pub(super) fn complete(&self, ticket: Ticket, removed: Vec<(String, bool)>) {
        let mut state = self.state.lock();
        debug_assert!(ticket >= state.completed, "requests are completed in order");
        state.completed = ticket;

        for (name, is_erased) in removed {
            if is_erased {
                state.topics.remove(&name);
            } else if let Some(entry) = state.topics.get_mut(&name) {
                entry.is_open = false;
            }
        }
        drop(state);

        self.waiters.fence_and_wake();
    }

    /// Closes the store, and reports the writer's `outcome` to its topics and to all requests.
    pub(super) fn finish(&self, outcome: Result<(), StorageError>, topics: Vec<TopicWriter>) {
        // Once a caller has seen the failure, no ack may succeed on any topic. The steps below show
        // it, so this comes first. Without a failure, the close has already stopped the groups.
        if outcome.is_err() {
            for topic in &topics {
                topic.make_read_only();
            }
        }

        let closing = self.store.close(outcome.as_ref().err());
        let end = match outcome.and(closing) {
            Ok(()) => StorageError::new(StorageErrorKind::Closed, "the broker has closed"),
            Err(failure) => {
                trace::storage_failed(&failure);
                failure
            }
        };

        for topic in &topics {
            topic.fail(&end);
        }

        // Once `end` is set, `request` fails each new request itself.
        let mut state = self.state.lock();
        state.end = Some(end.clone());
        let requests = std::mem::take(&mut state.requests);
        drop(state);

        for request in requests {
            fail_request(request, &end);
        }

        self.waiters.fence_and_wake();
        self.finished.cancel();
    }
}

fn fail_request(request: Request, error: &StorageError) {
    if let Request::AddTopic(topic) = request {
        topic.fail(error);
    }
}

fn read_catalog(store: &dyn Store) -> Result<BTreeMap<String, CatalogEntry>, StorageError> {
    let mut topics = BTreeMap::new();
    let Range { mut start, end } = Key::topics().prefixed();

    loop {
        // A topic's own row is its first one.
        let mut next = None;
        store.scan(&start[..]..&end[..], &mut |_, value| {
            next = Some(parse::<TopicRow>(value));
            ControlFlow::Break(())
        })?;
        let Some(row) = next.transpose()? else {
            return Ok(topics);
        };

        // Skip the rows of the topic's groups and partitions.
        start = Key::topic(&row.name).prefixed().end;
        topics.insert(row.name.clone(), CatalogEntry::closed(row));
    }
}

/// A durable topic whose name is reserved.
pub(crate) struct StoredTopic {
    pub(crate) storage: Arc<Storage>,
    pub(super) row: TopicRow,
    pub(super) config: StoredTopicConfig,
    is_new: bool,
}

impl StoredTopic {
    fn partition(&self, partition: u32) -> Result<(Chunks, PartitionRow), StorageError> {
        let chunks = Chunks {
            store: self.storage.store.clone(),
            config: self.config.clone(),
            topic: Arc::from(&*self.row.name),
            partition,
        };

        // A partition has no row until its first record is stored.
        let rows = read_rows(&*chunks.store, &Key::partition(&chunks.topic, partition))?;
        let row = match rows.first() {
            Some(value) => parse(value)?,
            None => PartitionRow::default(),
        };

        Ok((chunks, row))
    }

    /// Returns the external log of a partition whose ring has this capacity.
    pub(crate) fn open_log(
        &self,
        partition: u32,
        capacity: usize,
    ) -> Result<Box<ExternalLog>, StorageError> {
        let (chunks, row) = self.partition(partition)?;
        let start = LogStart {
            offset: row.start,
            expired_end: row.expired_end,
        };

        Ok(ExternalLog::new(Box::new(chunks), start, row.end, capacity))
    }

    /// Makes the writer store the records and the groups of `topic`.
    pub(crate) fn add_to_writer(
        &self,
        topic: &TopicLogs,
        host: Arc<dyn TopicHost>,
    ) -> Result<(), StorageError> {
        let mut partitions = Vec::new();
        for (partition, log) in (0..).zip(topic.logs.iter()) {
            let (chunks, row) = self.partition(partition)?;
            partitions.push(PartitionWriter::new(chunks, log.clone(), row));
        }

        self.storage.request(Request::AddTopic(TopicWriter {
            row: self.row.clone(),
            codec: self.config.codec.clone(),
            host,
            partitions,
            groups: BTreeMap::new(),
        }));
        Ok(())
    }

    /// Frees the name of a topic that could not be created. What was stored before stays.
    pub(crate) fn request_removal(&self) -> Ticket {
        self.storage.request(Request::RemoveTopic {
            name: self.row.name.clone(),
            erase: self.is_new,
        })
    }

    /// Reads the offsets and the dead letters of a group.
    pub(crate) fn restore_group(
        &self,
        topic: &TopicLogs,
        name: &Arc<str>,
    ) -> Result<RestoredGroup, StorageError> {
        restore(&*self.storage.store, &*self.config.codec, topic, name)
    }
}

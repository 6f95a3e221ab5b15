//! The tasks that connect a broker to NATS JetStream. This layer does not know the payload type.
//!
//! Each process has an ordinary [group](crate::group::GroupState) for a remote one. Its logs have no
//! records of their own: members read decoded copies from the [`buffer`], as a group that is behind
//! on a durable topic reads them from disk. The window of a partition that the process does not own
//! stays at the end of its log.
//!
//! # Invariants
//!
//! 1. Every write to the bucket is a compare-and-set, and no entry expires. After a write whose
//!    result is unknown, the writer reads the entry again.
//! 2. A process writes an offset only at a revision at which the partition's entry names its
//!    session and has the epoch that it started with. A claim or a seek therefore fences
//!    all later commits of records that were delivered before it.
//! 3. A new owner starts at the committed offset, and all earlier records are settled. Each key's
//!    records are therefore first delivered in order, even if a fenced owner is still running.
//! 4. An offset is committed only after the server has confirmed the dead letters and the remote
//!    publishes that the process made before it settled those records.
//! 5. A process delivers records only until one session timeout after it sent its last successful
//!    heartbeat. Others remove its session no earlier than that. This only limits duplicates;
//!    invariants 2 and 3 depend on no clock.

mod buffer;
pub(crate) mod config;
mod dead_letters;
mod fetcher;
mod group;
mod outbox;
mod partition;
mod sessions;
mod streams;

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use async_nats::Client;
use futures_util::future::join_all;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub(crate) use buffer::Buffer;
pub(crate) use group::Coordinator;
pub use group::PartitionOwner;
pub use outbox::Confirmation;
pub(crate) use outbox::{Outbox, OutgoingRecord};
pub(crate) use streams::{StreamLimits, Streams};

use crate::sync::Mutex;
use crate::trace;
use crate::types::Extent;
use crate::types::error::Error;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::CancellationToken;
use config::JetStreamConfig;
use streams::Server;

/// The time between commits, and between attempts after a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a random 64-bit id in hexadecimal.
fn unique_id() -> String {
    format!("{:016x}", RandomState::new().hash_one(()))
}

/// Returns the error for work that the server had not stored when the broker closed.
fn unfinished(what: String, cause: Option<StorageError>) -> StorageError {
    match cause {
        Some(cause) => StorageError::new(cause.kind(), format_args!("{what}: {}", cause.details())),
        None => StorageError::new(StorageErrorKind::Closed, what),
    }
}

/// A tokio task that is aborted when this is dropped.
pub(crate) struct AbortOnDrop<T = ()>(JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs an operation that takes a lock which commits need. It gets its own task, because the caller
/// may stop polling without dropping the future.
async fn run_in_task<T: Send + 'static>(
    runtime: &Handle,
    operation: impl Future<Output = Result<T, StorageError>> + Send + 'static,
) -> Result<T, StorageError> {
    let mut task = AbortOnDrop(runtime.spawn(operation));
    (&mut task.0)
        .await
        .map_err(|error| StorageError::new(StorageErrorKind::Closed, error))?
}

/// Calls a function when it is dropped. In a task, that also happens if the runtime shuts down.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// The failure of the last attempt of an operation that is repeated in the background.
#[derive(Default)]
struct LastError(Mutex<Option<StorageError>>);

impl LastError {
    /// Stores the result of an attempt, and reports the first failure of a series.
    fn update<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        let previous = std::mem::replace(&mut *self.0.lock(), result.as_ref().err().cloned());
        result.inspect_err(|error| _ = previous.is_none().then(|| trace::storage_failed(error)))
    }

    fn get(&self) -> Option<StorageError> {
        self.0.lock().clone()
    }
}

/// The outboxes of all remote topics of a broker.
#[derive(Default)]
struct Outboxes(Mutex<Vec<Arc<Outbox>>>);

impl Outboxes {
    fn all(&self) -> Vec<Arc<Outbox>> {
        self.0.lock().clone()
    }

    /// Waits for the confirmation of the records that were accepted before this call.
    fn flush(&self) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let flushes = join_all(self.all().iter().map(Outbox::flush));
        async { flushes.await.into_iter().collect() }
    }
}

/// A broker's connection, with its remote topics and groups.
pub(crate) struct Connection {
    server: Server,
    runtime: Handle,
    /// The only thread that runs the tasks, if the runtime has no others.
    runtime_thread: Option<ThreadId>,
    outboxes: Arc<Outboxes>,
    /// Adding a topic or a group holds this lock, so that a close cannot miss one.
    is_open: Mutex<bool>,
    groups: Mutex<Vec<Arc<Coordinator>>>,
}

impl Connection {
    pub(crate) async fn new(client: Client, config: JetStreamConfig) -> Result<Self, Error> {
        config.validate()?;
        let runtime = Handle::try_current()
            .map_err(|_| Error::invalid("runtime", "`connect` must run on a tokio runtime"))?;
        let is_single = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        Ok(Self {
            runtime_thread: is_single.then(|| thread::current().id()),
            server: Server::connect(client, config).await?,
            runtime,
            outboxes: Arc::default(),
            is_open: Mutex::new(true),
            groups: Mutex::default(),
        })
    }

    /// Creates the streams and the bucket of a topic, or checks the existing ones.
    pub(crate) async fn open_streams(
        &self,
        topic: &str,
        limits: StreamLimits,
    ) -> Result<Arc<Streams>, StorageError> {
        Streams::open(self.server.clone(), topic, limits)
            .await
            .map(Arc::new)
    }

    /// Starts to send the records of a topic.
    pub(crate) fn add_outbox(
        &self,
        streams: &Arc<Streams>,
        capacity: usize,
    ) -> Result<Arc<Outbox>, Error> {
        let is_open = self.is_open.lock();
        if !*is_open {
            return Err(Error::Closed);
        }
        let mut outboxes = self.outboxes.0.lock();
        if outboxes
            .iter()
            .any(|outbox| outbox.streams.topic == streams.topic)
        {
            return Err(Error::TopicExists(streams.topic.to_string()));
        }
        let outbox = Outbox::start(streams.clone(), capacity, &self.runtime);
        outboxes.push(outbox.clone());
        Ok(outbox)
    }

    /// Starts to coordinate a group with the other processes.
    pub(crate) fn add_group(&self, group: &Arc<Coordinator>) -> Result<(), Error> {
        let is_open = self.is_open.lock();
        if !*is_open {
            return Err(Error::Closed);
        }
        group.start();
        self.groups.lock().push(group.clone());
        Ok(())
    }

    pub(crate) fn has_topic(&self, name: &str) -> bool {
        self.outboxes
            .0
            .lock()
            .iter()
            .any(|outbox| &*outbox.streams.topic == name)
    }

    fn groups(&self) -> Vec<Arc<Coordinator>> {
        self.groups.lock().clone()
    }

    /// Lets other threads run the tasks that the calling thread has spawned or woken. Returns
    /// `false` if the runtime has no other threads.
    pub(crate) fn prepare_to_block(&self) -> bool {
        // A worker keeps the last such task in its LIFO slot, from which no other worker can steal.
        // An empty task displaces it. Unlike `block_in_place`, this works in any context.
        self.runtime.spawn(async {});
        self.runtime_thread != Some(thread::current().id())
    }

    /// Returns the number of records that the remote topics have accepted.
    pub(crate) fn published(&self) -> u64 {
        self.outboxes
            .all()
            .iter()
            .map(|outbox| outbox.accepted())
            .sum()
    }

    /// Returns the failures of the operations that are being retried.
    pub(crate) fn errors(&self) -> Vec<StorageError> {
        let sends = self
            .outboxes
            .all()
            .into_iter()
            .filter_map(|outbox| outbox.error());
        sends
            .chain(self.groups().iter().flat_map(|group| group.errors()))
            .collect()
    }

    /// Starts a task that stores the output of `operation` in `output`. It cancels `ended` even if
    /// the runtime shuts down first.
    pub(crate) fn spawn<T: Send + Sync + 'static>(
        &self,
        operation: impl Future<Output = T> + Send + 'static,
        output: Arc<OnceLock<T>>,
        ended: CancellationToken,
    ) -> AbortOnDrop {
        let guard = OnDrop(move || ended.cancel());
        AbortOnDrop(self.runtime.spawn(async move {
            let _guard = guard;
            let _ = output.set(operation.await);
        }))
    }

    /// Starts a task that waits for all publishes, synchronizes the groups, and cancels `done`.
    /// It cancels `ended` even if that fails permanently or the runtime shuts down.
    pub(crate) fn synchronize(
        &self,
        extent: Extent,
        done: CancellationToken,
        ended: CancellationToken,
    ) -> AbortOnDrop {
        let (flush, groups) = (self.outboxes.flush(), self.groups());
        let guard = OnDrop(move || ended.cancel());
        AbortOnDrop(self.runtime.spawn(async move {
            let _guard = guard;
            // This fails only after a close, which has left records unconfirmed.
            if flush.await.is_err() {
                return;
            }

            let synchronize = async |group: &Arc<Coordinator>| loop {
                use StorageErrorKind::{Closed, Corrupt, SettingsMismatch};
                match group
                    .synchronize(extent)
                    .await
                    .map_err(|error| error.kind())
                {
                    Ok(()) => return true,
                    // A key or a stream has been deleted or replaced, so a retry would not help.
                    Err(Closed | Corrupt | SettingsMismatch) => return false,
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            };
            if !join_all(groups.iter().map(synchronize))
                .await
                .contains(&false)
            {
                done.cancel();
            }
        }))
    }

    /// Stops accepting and delivering records. A task then sends the remaining ones, commits and
    /// leaves the groups. It cancels the returned token when it has finished or given up.
    pub(crate) fn close(&self) -> CancellationToken {
        *self.is_open.lock() = false;
        let (outboxes, groups) = (self.outboxes.clone(), self.groups());
        outboxes.all().iter().for_each(|outbox| outbox.seal());
        groups.iter().for_each(|group| group.stop_delivery());
        let (done, timeout) = (CancellationToken::new(), self.close_timeout());
        let (token, to_stop) = (done.clone(), outboxes.all());
        let stop_sending = OnDrop(move || to_stop.iter().for_each(|outbox| outbox.stop()));
        let guards = (stop_sending, OnDrop(move || token.cancel()));
        self.runtime.spawn(async move {
            let (stop_sending, _cancel) = { guards };
            let leave = join_all(groups.iter().map(|group| group.leave()));
            let finish = futures_util::future::join(outboxes.flush(), leave);
            let _ = tokio::time::timeout(timeout, finish).await;
            drop(stop_sending);
            join_all(groups.iter().map(|group| group.stop())).await;
        });
        done
    }

    /// Returns the time after which the task of [`close`](Self::close) gives up.
    pub(crate) fn close_timeout(&self) -> Duration {
        self.server.config.request_timeout * 2
    }

    /// Returns what the server has not stored of the work that was done before a close.
    pub(crate) fn unfinished(&self) -> Vec<StorageError> {
        let sends = self
            .outboxes
            .all()
            .into_iter()
            .filter_map(|outbox| outbox.unfinished());
        sends
            .chain(self.groups().iter().filter_map(|group| group.unfinished()))
            .collect()
    }
}

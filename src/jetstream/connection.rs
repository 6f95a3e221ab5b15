//! A broker's connection, with the outboxes of its topics and the coordinators of its groups.

use std::sync::Arc;
use std::time::Duration;

use async_nats::ServerAddr;
use futures_util::future::{join, join_all};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::config::JetStreamConfig;
use super::dependents::Publishes;
use super::group::Coordinator;
use super::outbox::{Outbox, Outboxes};
use super::server::{Server, connect_failed};
use super::streams::Streams;
use super::tasks::{POLL_INTERVAL, Tasks};
use crate::backend::Extent;
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::executor::mode::Waits;
use crate::sync::Mutex;

pub(crate) struct Connection {
    pub(super) server: Server,
    pub(crate) tasks: Tasks,
    pub(super) outboxes: Arc<Outboxes>,
    /// Adding a topic or a group holds this lock, so that a close cannot miss one.
    is_open: Mutex<bool>,
    groups: Mutex<Vec<Arc<Coordinator>>>,
}

impl Connection {
    pub(crate) async fn new(
        addresses: Vec<ServerAddr>,
        config: JetStreamConfig,
        waits: Waits<'_>,
    ) -> Result<Arc<Self>, Error> {
        config.validate()?;

        // A client runs on the runtime that creates it, so one of our tasks must connect.
        let tasks = Tasks::start()?;
        let connect = async move {
            let options = config.connect_options.clone();
            let client = options.connect(addresses).await.map_err(connect_failed)?;
            Ok(Server::connect(client, config).await?)
        };
        let server = tasks.run(waits, connect).await?;

        Ok(Arc::new(Self {
            server,
            tasks,
            outboxes: Arc::default(),
            is_open: Mutex::new(true),
            groups: Mutex::default(),
        }))
    }

    /// Starts to send the records of a topic.
    pub(super) fn add_outbox(
        &self,
        streams: Streams,
        capacity: usize,
    ) -> Result<Arc<Outbox>, Error> {
        let is_open = self.is_open.lock();
        if !*is_open {
            return Err(Error::Closed);
        }

        let outboxes = self.outboxes.all();
        if outboxes
            .iter()
            .any(|outbox| outbox.streams.topic == streams.topic)
        {
            return Err(Error::TopicExists(streams.topic.to_string()));
        }

        let outbox = Outbox::start(Arc::new(streams), capacity, &self.tasks.runtime);
        self.outboxes.add(outbox.clone());
        Ok(outbox)
    }

    /// Starts to coordinate a group with the other processes.
    pub(super) fn add_group(&self, group: &Arc<Coordinator>) -> Result<(), Error> {
        let is_open = self.is_open.lock();
        if !*is_open {
            return Err(Error::Closed);
        }

        group.start();
        self.groups.lock().push(group.clone());
        Ok(())
    }

    pub(super) fn groups(&self) -> Vec<Arc<Coordinator>> {
        self.groups.lock().clone()
    }

    /// Returns an operation that waits for the publishes so far, and then synchronizes the groups.
    pub(super) fn synchronize_groups(
        &self,
        extent: Extent,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let publishes = self.outboxes.finished(Publishes::All);
        let groups = self.groups();

        async move {
            // This fails only after a close, which has left records unconfirmed.
            publishes.await?;

            let results = join_all(groups.iter().map(|group| synchronize(group, extent))).await;
            results.into_iter().collect()
        }
    }

    /// Stops accepting and delivering records. The returned task then sends the remaining ones,
    /// commits and leaves the groups, or gives up after [`close_timeout`](Self::close_timeout).
    pub(super) fn begin_close(self: &Arc<Self>) -> JoinHandle<()> {
        *self.is_open.lock() = false;

        for outbox in self.outboxes.all() {
            outbox.seal();
        }
        let groups = self.groups();
        for group in &groups {
            group.stop_delivery();
        }

        // The task keeps the thread running, even if the broker is dropped in the meantime.
        let this = self.clone();
        self.tasks.runtime.spawn(async move {
            let leave = join_all(groups.iter().map(|group| group.leave()));
            let publishes = this.outboxes.finished(Publishes::All);
            let _ = timeout(this.close_timeout(), join(publishes, leave)).await;

            for outbox in this.outboxes.all() {
                outbox.stop();
            }
            join_all(groups.iter().map(|group| group.stop())).await;
        })
    }

    pub(super) fn close_timeout(&self) -> Duration {
        self.server.config.request_timeout * 2
    }

    /// Returns what the server has not stored of the work that was done before a close.
    pub(super) fn unfinished(&self) -> Vec<StorageError> {
        let mut errors = Vec::new();
        for outbox in self.outboxes.all() {
            errors.extend(outbox.unfinished());
        }
        for group in self.groups() {
            errors.extend(group.unfinished());
        }
        errors
    }
}

/// Synchronizes a group, and retries until that succeeds or fails permanently.
async fn synchronize(group: &Coordinator, extent: Extent) -> Result<(), Error> {
    use StorageErrorKind::{Closed, Corrupt, SettingsMismatch};

    loop {
        let Err(error) = group.synchronize(extent).await else {
            return Ok(());
        };

        // A key or a stream has been deleted or replaced, so a retry would not help.
        if matches!(error.kind(), Closed | Corrupt | SettingsMismatch) {
            return Err(error.into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

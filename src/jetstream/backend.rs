//! The server as a [`Backend`]. Each operation on a group is a task that its [`Coordinator`] runs.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::buffer::{Buffer, MAX_WAITING_BYTES};
#[cfg(feature = "admin")]
use super::catalog::describe_topics;
use super::connection::Connection;
use super::control::Action;
use super::dependents::Publishes;
use super::group::{Coordinator, PartitionOwner};
#[cfg(feature = "admin")]
use super::inspection::Inspector;
use super::layout::Layout;
use super::outbox::Outbox;
use super::streams::{Streams, delete_topic};
#[cfg(feature = "admin")]
use crate::backend::catalog::StoredTopicInfo;
use crate::backend::dead_letter::encode_uncopied_payloads;
use crate::backend::group::PartitionHandle;
use crate::backend::operation::{BoxFuture, Operation, ready};
use crate::backend::topic_settings::TopicSettings;
use crate::backend::{
    AnyCodec, Backend, Backlog, Capability, Extent, NewGroup, NewTopic, TopicBackend,
};
use crate::backend_kind::BackendKind;
use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::executor::mode::Waits;
use crate::group::{GroupState, Member, RestoredGroup, TopicLogs};
use crate::log::{Log, LogConfig};
use crate::policy::{RetentionPolicy, StartAt, WhenFull};
use crate::position::Position;
use crate::ring::SlotLayout;
use crate::stats::{Diagnosis, Limit, PartitionStatus, RedriveReport, Retry};
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;

/// Returns the error for a setting or a call that a remote topic does not have.
pub(crate) fn unsupported(field: &'static str) -> Error {
    Error::invalid(field, "a remote topic does not support it")
}

impl Backend for Arc<Connection> {
    fn open_topic<'a>(
        &'a self,
        topic: NewTopic<'a>,
        waits: Waits<'a>,
    ) -> Operation<'a, Arc<dyn TopicBackend>> {
        let Some(codec) = topic.codec.clone() else {
            return ready(Err(Error::invalid(
                "durable",
                "a remote topic needs a codec",
            )));
        };

        if topic.log.retention == RetentionPolicy::Unacked {
            return ready(Err(unsupported("retention")));
        }

        let overwrites = topic.log.when_full == WhenFull::OverwriteOldest;
        if topic.max_disk_bytes.is_some() && !overwrites {
            let reason = "at this limit, the server deletes the oldest records even if a group has \
                          not read them. To accept that, call `TopicConfig::overwrite_oldest`";
            return ready(Err(Error::invalid("max_disk_bytes", reason)));
        }

        // The server overwrites only what it has stored, so a publish still waits for it.
        let when_full = if overwrites {
            WhenFull::DEFAULT
        } else {
            topic.log.when_full
        };

        let server = self.server.clone();
        let name = topic.name.to_owned();
        let settings = TopicSettings::declared(&topic, &*codec);
        let declaration = topic.declaration.clone();
        let layout = Layout::of(codec.payload_type());
        let open = async move { Streams::open(server, &name, settings, declaration, layout).await };

        Box::pin(async move {
            let streams = self.tasks.run(waits, open).await?;
            let outbox = self.add_outbox(streams, topic.log.capacity)?;

            let backend = ServerTopic {
                connection: self.clone(),
                #[cfg(feature = "admin")]
                inspector: Inspector::new(self.clone(), outbox.streams.clone(), codec.clone()),
                outbox,
                codec,
                // The server removes the old records.
                log: LogConfig {
                    max_age: None,
                    when_full,
                    ..topic.log
                },
                layout: topic.layout,
                coordinators: Mutex::default(),
            };

            Ok(Arc::new(backend) as Arc<dyn TopicBackend>)
        })
    }

    fn erase_topic<'a>(&'a self, name: &str, _: bool, waits: Waits<'a>) -> Operation<'a, bool> {
        let outboxes = self.outboxes.all();
        if outboxes.iter().any(|outbox| &*outbox.streams.topic == name) {
            let reason = "this broker has opened the topic, so delete it with another broker";
            return ready(Err(Error::invalid("topic name", reason)));
        }

        let server = self.server.clone();
        let name = name.to_owned();
        let delete = async move { Ok(delete_topic(&server, &name).await?) };

        Box::pin(self.tasks.run(waits, delete))
    }

    fn published(&self) -> u64 {
        let outboxes = self.outboxes.all();
        outboxes.iter().map(|outbox| outbox.accepted()).sum()
    }

    fn synchronize<'a>(&'a self, extent: Extent, waits: Waits<'a>) -> Operation<'a, ()> {
        Box::pin(self.tasks.run(waits, self.synchronize_groups(extent)))
    }

    fn errors(&self) -> Vec<StorageError> {
        let mut errors = Vec::new();
        for outbox in self.outboxes.all() {
            errors.extend(outbox.error());
        }
        for group in self.groups() {
            errors.extend(group.errors());
        }
        errors
    }

    #[cfg(feature = "admin")]
    fn stored_topics<'a>(&'a self, waits: Waits<'a>) -> Operation<'a, Vec<StoredTopicInfo>> {
        let server = self.server.clone();
        let describe = async move { Ok(describe_topics(&server).await?) };

        Box::pin(self.tasks.run(waits, describe))
    }

    fn close<'a>(&'a self, waits: Waits<'a>) -> BoxFuture<'a, Vec<StorageError>> {
        let task = self.begin_close();

        Box::pin(async move {
            // The task gives up by itself, so this limit matters only if a codec blocks it.
            let waits = waits.for_at_least(self.close_timeout() * 2);
            let _ = self.tasks.wait(waits, task).await;

            self.unfinished()
        })
    }
}

/// A topic on the server, and the groups of it that this process has opened.
pub(crate) struct ServerTopic {
    pub(crate) connection: Arc<Connection>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) codec: ContainedArc<dyn AnyCodec>,
    /// The settings of the groups' logs.
    pub(crate) log: LogConfig,
    layout: SlotLayout,
    #[cfg(feature = "admin")]
    inspector: Inspector,
    coordinators: Mutex<HashMap<Arc<str>, Arc<Coordinator>>>,
}

/// Returns the backend of a topic if that is a server.
pub(super) fn as_server_topic(backend: &Arc<dyn TopicBackend>) -> Option<Arc<ServerTopic>> {
    let backend: Arc<dyn Any + Send + Sync> = backend.clone();

    backend.downcast().ok()
}

impl ServerTopic {
    pub(crate) fn client(&self) -> async_nats::Client {
        self.connection.server.client.clone()
    }

    /// Returns the owner and the committed offset of each partition of a group.
    pub(crate) fn owners<'a>(
        &'a self,
        group: &GroupState,
        waits: Waits<'a>,
    ) -> Operation<'a, Vec<PartitionOwner>> {
        self.run(group, waits, async |group| group.owners().await)
    }

    fn coordinator(&self, group: &GroupState) -> Arc<Coordinator> {
        self.coordinators.lock()[&group.name].clone()
    }

    /// Ends the wait of a record, in the local group if that can deliver it, and otherwise with a
    /// request to the partition's owner.
    async fn end_wait(
        &self,
        group: &GroupState,
        action: Action,
        position: Position,
        waits: Waits<'_>,
    ) -> Result<bool, Error> {
        group.check_partition(position.partition)?;
        if group.deleted.is_cancelled() {
            return Err(Error::Closed);
        }

        // This is `false` in other processes than the owner, during a handover, and until a new
        // owner has fetched the record.
        let handle = PartitionHandle::new(group, position.partition);
        let can_deliver = || handle.is_available(position.offset);

        if can_deliver() {
            let is_done = match action {
                Action::Retry => group.retry_now(position)?,
                Action::DeadLetter => group.dead_letter_now(position)?,
            };

            // The partition may have moved during the call.
            if is_done || can_deliver() {
                return Ok(is_done);
            }
        }

        self.run(group, waits, |group| group.request_action(action, position))
            .await
    }

    /// Runs an operation of a group's coordinator in a task.
    fn run<'a, T, F>(
        &'a self,
        group: &GroupState,
        waits: Waits<'a>,
        operation: impl FnOnce(Arc<Coordinator>) -> F,
    ) -> Operation<'a, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StorageError>> + Send + 'static,
    {
        let future = operation(self.coordinator(group));
        let tasks = &self.connection.tasks;

        Box::pin(tasks.run(waits, async { Ok(future.await?) }))
    }
}

impl TopicBackend for ServerTopic {
    fn kind(&self) -> BackendKind {
        BackendKind::JetStream
    }

    fn require(&self, capability: Capability) -> Result<(), Error> {
        Err(unsupported(capability.name()))
    }

    fn can_block(&self) -> bool {
        self.connection.tasks.can_block()
    }

    fn log_id(&self) -> Option<u64> {
        Some(self.outbox.streams.log_id())
    }

    fn max_age(&self) -> Option<Duration> {
        self.outbox.streams.settings.max_age
    }

    #[cfg(feature = "admin")]
    fn inspect(&self) -> Option<&dyn crate::backend::inspection::Inspect> {
        Some(&self.inspector)
    }

    fn abandon<'a>(&'a self, _: Waits<'a>) -> Operation<'a, ()> {
        self.connection.outboxes.remove(&self.outbox);
        ready(Ok(()))
    }

    fn flush<'a>(&'a self, waits: Waits<'a>) -> Operation<'a, ()> {
        Box::pin(async move {
            let tasks = &self.connection.tasks;
            let flushed = tasks.wait(waits, self.outbox.flush()).await?;

            flushed.map_err(|error| match error.kind() {
                StorageErrorKind::Closed => Error::Closed,
                _ => error.into(),
            })
        })
    }

    /// The caller has created the group's entries, and opens each group only once.
    fn open_group(&self, mut group: NewGroup) -> Result<Arc<GroupState>, Error> {
        encode_uncopied_payloads(&mut group.settings.dead_letters, self.codec.clone());

        let streams = &self.outbox.streams;

        // Groups do not share their logs, because the process owns different partitions in each.
        let mut buffers = Vec::new();
        let mut logs = Vec::new();
        for partition in 0..streams.partitions.len() as u32 {
            let (buffer, external) =
                Buffer::new(self.codec.clone(), streams.topic.clone(), partition);
            let clock = group.runtime.clock.clone();
            let ring = self.log.ring(self.layout, &group.topic.first_panic);
            let log = Log::new(self.log, ring, clock, Some(external))?;

            buffers.push(buffer);
            logs.push(Arc::new(log));
        }

        group.topic = Arc::new(TopicLogs {
            name: group.topic.name.clone(),
            log_id: group.topic.log_id,
            backend: group.topic.backend,
            logs: logs.into(),
            priority_weights: Box::default(),
            max_age: group.topic.max_age,
            tracer: group.topic.tracer.clone(),
            first_panic: group.topic.first_panic.clone(),
        });
        let group = group.build(RestoredGroup::default())?;

        let coordinator = Coordinator::new(
            group.clone(),
            streams.clone(),
            buffers,
            self.codec.clone(),
            self.connection.outboxes.clone(),
            self.connection.tasks.runtime.clone(),
        );
        self.connection.add_group(&coordinator)?;
        self.coordinators
            .lock()
            .insert(group.name.clone(), coordinator);

        Ok(group)
    }

    fn member_joined(&self, group: &GroupState) {
        self.coordinator(group).wake();
    }

    fn diagnose(&self, group: &GroupState, partition: u32) -> Result<Diagnosis, Error> {
        let mut diagnosis = group.diagnose(partition)?;
        let coordinator = self.coordinator(group);

        // The window knows only that the buffer has reached its limit.
        if let Some(Limit::MaxBytes(max)) = &mut diagnosis.limit {
            *max = MAX_WAITING_BYTES as u64;
        }

        if !coordinator.is_owned(partition) {
            diagnosis.status = PartitionStatus::NotOwned;
        }
        Ok(diagnosis)
    }

    fn seek<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        partition: u32,
        to: StartAt,
        waits: Waits<'a>,
    ) -> Operation<'a, u64> {
        Box::pin(async move {
            group.check_partition(partition)?;
            if to == StartAt::Committed {
                return Err(unsupported("`StartAt::Committed`"));
            }
            if group.deleted.is_cancelled() {
                return Err(Error::Closed);
            }

            self.run(group, waits, move |group| group.seek(partition, to))
                .await
        })
    }

    fn backlogs<'a>(
        &'a self,
        group: &'a GroupState,
        waits: Waits<'a>,
    ) -> Operation<'a, Vec<Backlog>> {
        self.run(group, waits, Coordinator::backlogs)
    }

    /// The local logs have only the records that the process has heard of, in the partitions that
    /// it owns, so the server supplies the ends.
    fn fetch_backlog<'a>(
        &'a self,
        group: &'a GroupState,
        member: &'a Member,
        waits: Waits<'a>,
    ) -> Operation<'a, Option<Vec<u64>>> {
        Box::pin(async move {
            // The backlog includes the records that this process has published to the topic.
            let published = self.outbox.finished(Publishes::All);
            self.connection.tasks.wait(waits, published).await??;

            let mut ends = self.run(group, waits, Coordinator::stream_ends).await?;
            let is_assigned = self.run(group, waits, Coordinator::claim_assigned).await?;

            // A process whose members have stopped gives up its partitions, so its assignment no
            // longer shows which ones were the member's.
            if member.stopping.is_cancelled() {
                return Ok(Some(ends));
            }

            for (end, is_assigned) in ends.iter_mut().zip(is_assigned) {
                if !is_assigned {
                    *end = 0;
                }
            }
            Ok(Some(ends))
        })
    }

    fn retries<'a>(
        &'a self,
        group: &'a GroupState,
        from: Position,
        limit: usize,
        waits: Waits<'a>,
    ) -> Operation<'a, Vec<Retry>> {
        Box::pin(async move {
            group.check_partition(from.partition)?;
            let coordinator = self.coordinator(group);

            if coordinator.is_owned(from.partition) {
                let retries = group.retries(from, limit)?;

                // The window is empty if the partition has moved during the call.
                if coordinator.is_owned(from.partition) {
                    return Ok(retries);
                }
            }

            self.run(group, waits, |group| group.retries(from, limit))
                .await
        })
    }

    fn retry_now<'a>(
        &'a self,
        group: &'a GroupState,
        position: Position,
        waits: Waits<'a>,
    ) -> Operation<'a, bool> {
        Box::pin(self.end_wait(group, Action::Retry, position, waits))
    }

    fn dead_letter_now<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        position: Position,
        waits: Waits<'a>,
    ) -> Operation<'a, bool> {
        Box::pin(self.end_wait(group, Action::DeadLetter, position, waits))
    }

    fn dead_letters<'a>(
        &'a self,
        group: &'a GroupState,
        after: Option<DeadLetterId>,
        limit: usize,
        waits: Waits<'a>,
    ) -> Operation<'a, Vec<AnyDeadLetter>> {
        self.run(group, waits, async move |group| {
            group.dead_letters().page(after, limit).await
        })
    }

    fn delete_dead_letters<'a>(
        &'a self,
        group: &'a GroupState,
        ids: Vec<DeadLetterId>,
        waits: Waits<'a>,
    ) -> Operation<'a, usize> {
        self.run(group, waits, async move |group| {
            group.dead_letters().delete(&ids).await
        })
    }

    fn redrive<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        ids: Vec<DeadLetterId>,
        waits: Waits<'a>,
    ) -> Operation<'a, RedriveReport> {
        self.run(group, waits, move |group| group.redrive(ids))
    }
}

//! Reading the records and the state of a remote topic for an operator.
//!
//! This only queries streams and reads [single messages](super::subject_reader). It thus needs no
//! permission that a member lacks, and can read a record with malformed [headers](super::headers).

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::{try_join_all, try_join3};
use tokio::time::timeout;

use super::connection::Connection;
use super::dead_letters;
use super::group::{Coordinator, process_name};
use super::layout::{Layout, split_envelope};
use super::partition::Entry;
use super::streams::Streams;
use super::tasks::AbortOnDrop;
use crate::backend::AnyCodec;
use crate::backend::encoded::{EncodedRecord, EncodedRecords};
use crate::backend::inspection::{
    GroupOnServer, Inspect, InspectServer, PartitionOnServer, ServerStatus,
};
use crate::backend::operation::{BoxFuture, Operation, ready};
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::executor::mode::Waits;
use crate::message::envelope::Envelope;
use crate::policy::StartAt;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;

/// The most messages that one read requests at the same time.
const READ_LEN: u64 = 32;

pub(super) struct Inspector {
    connection: Arc<Connection>,
    streams: Arc<Streams>,
    codec: ContainedArc<dyn AnyCodec>,
    /// The offsets of each partition in the last answer.
    last_bounds: Mutex<Vec<Range<u64>>>,
}

type Groups = HashMap<Arc<str>, GroupOnServer>;

impl Inspector {
    pub(super) fn new(
        connection: Arc<Connection>,
        streams: Arc<Streams>,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        Self {
            last_bounds: Mutex::new(vec![0..0; streams.partitions.len()]),
            connection,
            streams,
            codec,
        }
    }

    /// Runs an operation in a task, unless the client is disconnected.
    fn run<'a, T, F>(
        &'a self,
        waits: Waits<'a>,
        operation: impl FnOnce(Arc<Streams>) -> F,
    ) -> Operation<'a, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StorageError>> + Send + 'static,
    {
        if let Err(error) = self.streams.server.check_connected() {
            return ready(Err(error.into()));
        }

        let future = operation(self.streams.clone());
        Box::pin(
            self.connection
                .tasks
                .run(waits, async { Ok(future.await?) }),
        )
    }

    /// Returns the last known offsets, extended by the later records that `groups` know about.
    fn local_bounds(&self, groups: &[Arc<Coordinator>]) -> Vec<Range<u64>> {
        let mut partitions = self.last_bounds.lock().clone();

        for (index, bounds) in (0..).zip(&mut partitions) {
            for group in groups {
                let view = group.group().partition(index);
                bounds.end = bounds.end.max(view.log().ring().end());
            }
        }
        partitions
    }
}

impl Inspect for Inspector {
    fn codec(&self) -> &dyn AnyCodec {
        &*self.codec
    }

    fn read<'a>(
        &'a self,
        partition: u32,
        offsets: Range<u64>,
        waits: Waits<'a>,
    ) -> Operation<'a, EncodedRecords> {
        self.run(waits, async move |streams| {
            read_records(&streams, partition, offsets).await
        })
    }

    fn split_envelope<'b>(&self, bytes: &'b [u8]) -> Option<(Envelope, &'b [u8])> {
        match self.streams.layout {
            Layout::Body => None,
            Layout::HeadersAndBody => split_envelope(bytes).ok(),
        }
    }

    fn server(&self) -> Option<&dyn InspectServer> {
        Some(self)
    }
}

impl InspectServer for Inspector {
    fn process_name(&self) -> &str {
        &self.streams.server.config.process_name
    }

    fn retained<'a>(&'a self, partition: u32, waits: Waits<'a>) -> Operation<'a, Range<u64>> {
        if partition as usize >= self.streams.partitions.len() {
            return ready(Err(Error::PartitionNotFound(partition)));
        }

        self.run(waits, async move |streams| {
            read_bounds(&streams, partition as usize).await
        })
    }

    fn resolve<'a>(
        &'a self,
        partition: u32,
        target: StartAt,
        waits: Waits<'a>,
    ) -> Operation<'a, u64> {
        self.run(waits, async move |streams| {
            streams.partitions[partition as usize].resolve(target).await
        })
    }

    fn status<'a>(&'a self, names: &[Arc<str>], waits: Waits<'a>) -> BoxFuture<'a, ServerStatus> {
        let mut groups = self.connection.groups();
        groups.retain(|group| {
            let group = group.group();
            group.topic.name == self.streams.topic && names.contains(&group.name)
        });

        let tasks = &self.connection.tasks;
        let query = query_status(self.streams.clone(), groups.clone());
        let mut task = AbortOnDrop(tasks.runtime.spawn(query));

        Box::pin(async move {
            match tasks.join(waits, &mut task).await {
                Ok((partitions, groups)) => {
                    self.last_bounds.lock().clone_from(&partitions);
                    let groups = Ok(groups);
                    ServerStatus { partitions, groups }
                }
                Err(error) => ServerStatus {
                    partitions: self.local_bounds(&groups),
                    groups: Err(error),
                },
            }
        })
    }
}

async fn read_bounds(streams: &Streams, index: usize) -> Result<Range<u64>, StorageError> {
    let Range { start, end } = streams.partitions[index].bounds().await?;

    Ok(start.min(end)..end)
}

async fn read_records(
    streams: &Streams,
    partition: u32,
    offsets: Range<u64>,
) -> Result<EncodedRecords, StorageError> {
    let stream = &streams.partitions[partition as usize];
    let next = offsets.end.min(offsets.start.saturating_add(READ_LEN));

    let offsets = Vec::from_iter(offsets.start..next);
    let messages = stream.next_stored_each(&offsets).await?;

    let mut records = Vec::new();
    for message in messages.into_iter().flatten() {
        // A later record takes the place of those that retention has removed.
        let offset = message.offset();
        if offset >= next {
            break;
        }

        let timestamp = message.timestamp;
        let payload = streams.to_payload(stream, offset, timestamp, message.headers, &message.body);
        records.push(EncodedRecord {
            offset,
            timestamp: Some(timestamp),
            bytes: Ok(payload.to_vec()),
        });
    }
    Ok(EncodedRecords { records, next })
}

/// Sends all requests at once: one for the dead letters, one for each partition, and one for each
/// partition of a group that this process does not own.
async fn query_status(
    streams: Arc<Streams>,
    groups: Vec<Arc<Coordinator>>,
) -> Result<(Vec<Range<u64>>, Groups), Error> {
    let server = &streams.server;
    server.check_connected()?;

    let partitions = 0..streams.partitions.len();
    let requests = try_join3(
        try_join_all(partitions.map(|index| read_bounds(&streams, index))),
        try_join_all(groups.iter().map(|group| read_entries(&streams, group))),
        count_dead_letters(&streams),
    );

    // The client's own timeout does not cover the wait for room in its queue.
    let Ok(answers) = timeout(server.config.request_timeout, requests).await else {
        let details = "the server has not answered in time";
        return Err(StorageError::new(StorageErrorKind::Unreachable, details).into());
    };
    let (bounds, entries, dead_letters) = answers?;

    let mut described = Groups::new();
    for (coordinator, entries) in groups.iter().zip(entries) {
        let mut partitions = Vec::new();
        for ((index, entry), bounds) in (0..).zip(entries).zip(&bounds) {
            let describe = |entry| describe_partition(coordinator, index, &entry, bounds.clone());
            partitions.push(entry.map(describe));
        }

        let name = &coordinator.group().name;
        let count = dead_letters.get(&dead_letters::subject(&streams.topic, name));
        let group = GroupOnServer {
            dead_letters: count.map_or(0, |&count| count as u64),
            partitions,
        };
        described.insert(name.clone(), group);
    }
    Ok((bounds, described))
}

/// Returns a group's entries for the partitions that this process does not own.
async fn read_entries(
    streams: &Streams,
    coordinator: &Coordinator,
) -> Result<Vec<Option<Entry>>, StorageError> {
    let group = coordinator.group();

    let read = async |index: u32| {
        if coordinator.is_owned(index) {
            return Ok(None);
        }

        let key = streams.key(&group.name, index);
        let (_, entry) = streams.read::<Entry>(&key).await?;

        let stream = &streams.partitions[index as usize];
        match entry {
            Some(entry) if entry.log_id == stream.log_id() => Ok(Some(entry)),
            Some(_) => Err(stream.recreated()),
            None => {
                let details = format!("the key `{key}` has been deleted");
                Err(StorageError::new(StorageErrorKind::Closed, details))
            }
        }
    };
    try_join_all(group.partitions().map(read)).await
}

/// Returns the number of dead letters that each subject has.
async fn count_dead_letters(streams: &Streams) -> Result<HashMap<String, usize>, StorageError> {
    let subjects = dead_letters::subject(&streams.topic, "*");

    streams
        .server
        .subjects(&streams.dead_letters, &subjects)
        .await
}

fn describe_partition(
    coordinator: &Coordinator,
    index: u32,
    entry: &Entry,
    bounds: Range<u64>,
) -> PartitionOnServer {
    let backlog = entry.backlog(bounds.clone());
    let committed = backlog.offsets.start;

    let clock = coordinator.group().partition(index).log().read_clock();
    let checkpoint = entry.checkpoint().map(|stored| stored.restore(clock));
    let checkpoint = checkpoint.unwrap_or_default();

    let waiting = checkpoint.waiting.iter();
    let waiting = waiting.filter(|&&(offset, _)| offset >= committed);

    PartitionOnServer {
        owner: entry.owner.as_deref().map(process_name),
        committed,
        unsettled: backlog.unsettled_below(bounds.end),
        window_start: checkpoint.end.max(committed),
        postponed: waiting.clone().filter(|(_, it)| it.is_postponed).count(),
        waiting: Vec::from_iter(waiting.map(|(offset, record)| (*offset, record.due))),
    }
}

//! Listing the topics and groups of a server, without their payload types. This only reads.

use std::ops::Range;

use async_nats::jetstream::stream::Stream;
use futures_util::future::try_join_all;

use super::group::process_name;
use super::partition::Entry;
use super::server::Server;
use super::streams::{PartitionStream, read_key};
use super::{stored_settings, stream_config};
use crate::backend::catalog::{StoredGroupInfo, StoredTopicInfo};
use crate::backend_kind::BackendKind;
use crate::error::StorageError;
use crate::group::StoredSettings;

/// The state of a partition's stream. The default is that of one which is missing, as it is while
/// its topic is being created or deleted.
#[derive(Default)]
struct StoredPartition {
    log_id: String,
    bounds: Range<u64>,
}

/// Returns the topics of a server in name order.
pub(super) async fn describe_topics(server: &Server) -> Result<Vec<StoredTopicInfo>, StorageError> {
    // A user without this permission gets no answer. Retries would look like an outage, and make the
    // process move to another server.
    let streams = server.stream_names().await?;

    let mut topics = Vec::new();
    for stream in &streams {
        if let Some(name) = stream_config::topic_of_first_partition(stream) {
            topics.extend(server.retry(|| describe_topic(server, name)).await?);
        }
    }

    topics.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(topics)
}

/// Returns `None` if the topic has been deleted, or if its first stream is not one of ringlog's.
async fn describe_topic(
    server: &Server,
    name: &str,
) -> Result<Option<StoredTopicInfo>, StorageError> {
    let Some(first) = PartitionStream::find(server, name, 0).await? else {
        return Ok(None);
    };
    let Ok(settings) = stream_config::read_settings(&first.stream.cached_info().config) else {
        return Ok(None);
    };

    let mut partitions = Vec::new();
    for index in 0..settings.partitions {
        partitions.push(read_partition(server, name, index).await?);
    }

    let bucket_name = stream_config::bucket(name).name;
    let mut groups = Vec::new();
    if let Some(bucket) = server.find_stream(&bucket_name).await? {
        for group in group_names(server, &bucket, name).await? {
            groups.extend(describe_group(server, &bucket, name, group, &partitions).await?);
        }
    }

    Ok(Some(StoredTopicInfo {
        name: name.into(),
        backend: BackendKind::JetStream,
        codec: settings.codec,
        schema: settings.schema,
        max_disk_bytes: settings.max_bytes,
        max_age: settings.max_age,
        partitions: partitions.into_iter().map(|stored| stored.bounds).collect(),
        disk_bytes: None,
        delayed: 0,
        groups,
    }))
}

async fn read_partition(
    server: &Server,
    topic: &str,
    index: u32,
) -> Result<StoredPartition, StorageError> {
    let Some(stream) = PartitionStream::find(server, topic, index).await? else {
        return Ok(StoredPartition::default());
    };

    Ok(StoredPartition {
        log_id: stream.log_id().into(),
        bounds: stream.bounds().await?,
    })
}

/// Returns the names of the groups that have or had an entry for the first partition, in order.
async fn group_names(
    server: &Server,
    bucket: &Stream,
    topic: &str,
) -> Result<Vec<String>, StorageError> {
    let pattern = stream_config::key(topic, "*", 0);

    let mut names = Vec::new();
    for key in server.subjects(bucket, &pattern).await?.keys() {
        // A key ends with its group and its partition.
        names.extend(key.rsplit('.').nth(1).map(String::from));
    }

    names.sort();
    Ok(names)
}

/// Returns `None` if the group's keys have been deleted.
async fn describe_group(
    server: &Server,
    bucket: &Stream,
    topic: &str,
    name: String,
    partitions: &[StoredPartition],
) -> Result<Option<StoredGroupInfo>, StorageError> {
    let keys = (0..partitions.len()).map(|index| stream_config::key(topic, &name, index));
    let keys: Vec<_> = keys.collect();
    let read = |key| read_key::<Entry>(server, bucket, key);
    let entries = try_join_all(keys.iter().map(read)).await?;

    if entries.iter().all(|(_, entry)| entry.is_none()) {
        return Ok(None);
    }

    let key = stream_config::key(topic, &name, stored_settings::KEY);
    let (_, settings) = read_key::<StoredSettings>(server, bucket, &key).await?;

    let mut group = StoredGroupInfo {
        name,
        order: settings.map(|settings| settings.order.unwrap_or_default()),
        overflow: None,
        committed: Vec::new(),
        owners: Vec::new(),
        unacked: 0,
        dead_letters: None,
    };
    for ((_, entry), StoredPartition { log_id, bounds }) in entries.into_iter().zip(partitions) {
        // Without an entry for this stream, the group has received none of its records.
        let entry = entry.filter(|entry| entry.log_id == *log_id);
        let Some(entry) = entry else {
            group.committed.push(bounds.start);
            group.owners.push(None);
            group.unacked += bounds.end.saturating_sub(bounds.start);
            continue;
        };

        group.committed.push(entry.committed);
        group.owners.push(entry.owner.as_deref().map(process_name));
        group.unacked += entry.backlog(bounds.clone()).unsettled_below(bounds.end);
    }
    Ok(Some(group))
}

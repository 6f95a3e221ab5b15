//! Reading which topics and groups a store has, without their payload types.

use std::ops::Range;

use serde::de::DeserializeOwned;

use super::delayed::DelayedRows;
use super::format::{
    GroupField, GroupRow, Key, PartitionRow, TopicField, TopicRow, UnsettledRow, corrupt,
    count_ids, parse,
};
use super::store::Store;
use crate::backend::catalog::{StoredGroupInfo, StoredTopicInfo};
use crate::backend_kind::BackendKind;
use crate::error::StorageError;

/// The topics of a store.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    pub(super) topics: Vec<TopicRow>,
    /// The log ids of the deleted topics.
    pub(super) deleted: Vec<u64>,
}

impl Catalog {
    pub(super) fn read(store: &dyn Store) -> Result<Self, StorageError> {
        let mut catalog = Self::default();
        let Range { mut start, end } = Key::topics().prefixed();

        // A topic's own row is its first one.
        while let Some((log_id, row)) = store.first(start..end.clone(), |row| {
            let log_id = Key::log_id_in(row.key).ok_or_else(|| corrupt("a key is malformed"))?;
            Ok((log_id, parse::<Option<TopicRow>>(row.value?)?))
        })? {
            match row {
                Some(row) => catalog.topics.push(row),
                None => catalog.deleted.push(log_id),
            }
            start = Key::topic(log_id).prefixed().end;
        }

        catalog.topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(catalog)
    }
}

/// Returns the value of the row with this key, if there is one.
pub(super) fn read_row<R: DeserializeOwned>(
    store: &dyn Store,
    key: &Key,
) -> Result<Option<R>, StorageError> {
    store.first(key.prefixed(), |row| parse(row.value?))
}

/// Returns the values of the rows whose keys start with `prefix`.
pub(super) fn read_rows<R: DeserializeOwned>(
    store: &dyn Store,
    prefix: &Key,
) -> Result<Vec<R>, StorageError> {
    store.collect(prefix.prefixed(), |row| parse(row.value?))
}

pub(super) fn read_partition(
    store: &dyn Store,
    log_id: u64,
    partition: u32,
) -> Result<PartitionRow, StorageError> {
    // A partition has no row until its first record is stored.
    let row = read_row(store, &Key::partition(log_id, partition))?;

    Ok(row.unwrap_or_default())
}

/// Returns the row of the group with this prefix, unless that group is deleted or was never stored.
pub(super) fn read_group(store: &dyn Store, key: &Key) -> Result<Option<GroupRow>, StorageError> {
    let row = read_row::<Option<GroupRow>>(store, &key.field(GroupField::Row))?;

    Ok(row.flatten())
}

/// Returns `true` if an operator has paused the group with this prefix.
pub(super) fn read_paused(store: &dyn Store, group: &Key) -> Result<bool, StorageError> {
    let row = read_row(store, &group.field(GroupField::Paused))?;

    Ok(row.unwrap_or(false))
}

/// Returns the number of a group's unsettled records in `partitions`, given its `committed` offsets.
pub(super) fn backlog(
    store: &dyn Store,
    group: &Key,
    committed: &[u64],
    partitions: &[Range<u64>],
) -> Result<u64, StorageError> {
    let mut backlog = 0_u64;

    for (partition, (&committed, offsets)) in (0_u32..).zip(committed.iter().zip(partitions)) {
        let first = committed.max(offsets.start);
        let mut count = offsets.end.saturating_sub(first);

        // Any record that retention has removed may have been one of the settled ones.
        let key = group.field(GroupField::Unsettled).number(partition);
        if let Some(row) = read_row::<UnsettledRow>(store, &key)? {
            let retained = row.settled.saturating_sub(first - committed);
            count = count.saturating_sub(retained);
        }

        backlog = backlog.saturating_add(count);
    }
    Ok(backlog)
}

pub(super) fn describe_topic(
    store: &dyn Store,
    row: &TopicRow,
) -> Result<StoredTopicInfo, StorageError> {
    let mut partitions = Vec::new();
    let mut disk_bytes = 0_u64;
    for partition in 0..row.settings.partitions {
        let stored = read_partition(store, row.log_id, partition)?;

        partitions.push(stored.start..stored.end);
        disk_bytes = disk_bytes.saturating_add(stored.footprint);
    }

    let mut delayed = 0_u64;
    for (_, summary) in DelayedRows::summaries(store, row)? {
        delayed = delayed.saturating_add(summary.len);
    }

    let mut groups = Vec::new();
    for name in group_names(store, row.log_id)? {
        groups.extend(describe_group(store, row.log_id, name, &partitions)?);
    }

    Ok(StoredTopicInfo {
        name: row.name.clone(),
        backend: BackendKind::Disk,
        codec: row.settings.codec.clone(),
        schema: row.settings.schema.clone(),
        max_disk_bytes: row.settings.max_bytes,
        max_age: row.settings.max_age,
        partitions,
        disk_bytes: Some(disk_bytes),
        delayed,
        groups,
    })
}

/// Returns the names of a topic's groups, including the deleted ones.
pub(super) fn group_names(store: &dyn Store, log_id: u64) -> Result<Vec<String>, StorageError> {
    let mut names = Vec::new();
    let Range { mut start, end } = Key::of_topic(log_id, TopicField::Group).prefixed();

    while let Some(name) = store.first(start..end.clone(), |row| {
        let name = Key::group_name_in(row.key).ok_or_else(|| corrupt("a key is malformed"))?;
        Ok(name.to_owned())
    })? {
        start = Key::group(log_id, &name).prefixed().end;
        names.push(name);
    }
    Ok(names)
}

/// Returns the names of a topic's groups if the one called `upstream` has ever had a stage.
pub(super) fn possible_stages(
    store: &dyn Store,
    log_id: u64,
    upstream: &str,
) -> Result<Vec<String>, StorageError> {
    let row_of = |name: &str| read_group(store, &Key::group(log_id, name));
    let mut names = Vec::new();

    if row_of(upstream)?.is_some_and(|row| row.has_stages) {
        for name in group_names(store, log_id)? {
            if row_of(&name)?.is_some() {
                names.push(name);
            }
        }
    }
    Ok(names)
}

fn describe_group(
    store: &dyn Store,
    log_id: u64,
    name: String,
    partitions: &[Range<u64>],
) -> Result<Option<StoredGroupInfo>, StorageError> {
    let key = Key::group(log_id, &name);
    let Some(GroupRow { settings, .. }) = read_group(store, &key)? else {
        return Ok(None);
    };

    let committed = read_rows(store, &key.field(GroupField::Offset))?;
    let ids = read_rows::<Vec<Range<u64>>>(store, &key.field(GroupField::DeadLetterIds))?;

    Ok(Some(StoredGroupInfo {
        name,
        order: Some(settings.order.unwrap_or_default()),
        overflow: settings.overflow,
        unacked: backlog(store, &key, &committed, partitions)?,
        committed,
        owners: Vec::new(),
        dead_letters: Some(count_ids(&ids.concat())),
    }))
}

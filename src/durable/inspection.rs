//! Reading the records and the undeclared groups of a durable topic for an operator.

use std::ops::Range;
use std::sync::Arc;

use super::catalog::{describe_group, group_names, partition_backlog, read_partition};
use super::chunks::Chunks;
use super::format::{Key, TopicRow};
use super::store::Store;
use crate::backend::AnyCodec;
use crate::backend::encoded::EncodedRecords;
use crate::backend::inspection::{GroupQuery, Inspect, StoredProgress, UnopenedGroup};
use crate::backend::operation::{Operation, ready};
use crate::executor::mode::Waits;
use crate::sync::unwind::ContainedArc;
use crate::types::storage::StorageError;

pub(super) struct Inspector {
    store: Arc<dyn Store>,
    row: TopicRow,
    codec: ContainedArc<dyn AnyCodec>,
}

impl Inspector {
    pub(super) fn new(
        store: Arc<dyn Store>,
        row: TopicRow,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        Self { store, row, codec }
    }

    fn read_groups(&self, query: &GroupQuery) -> Result<Vec<UnopenedGroup>, StorageError> {
        let store = &*self.store;
        let log_id = self.row.log_id;

        let mut names = group_names(store, log_id)?;
        names.retain(|name| query.selects(name));
        if names.is_empty() {
            return Ok(Vec::new());
        }

        let mut bounds = Vec::new();
        for partition in 0..self.row.settings.partitions {
            let row = read_partition(store, log_id, partition)?;
            bounds.push(row.start..row.end);
        }

        let mut groups = Vec::new();
        for name in names {
            let key = Key::group(log_id, &name);
            let Some(info) = describe_group(store, log_id, name, &bounds)? else {
                continue;
            };

            let mut partitions = Vec::new();
            for (index, (&committed, offsets)) in (0..).zip(info.committed.iter().zip(&bounds)) {
                let unsettled = partition_backlog(store, &key, index, committed, offsets)?;
                let committed = committed.max(offsets.start);

                partitions.push(StoredProgress {
                    owner: None,
                    committed,
                    end: offsets.end,
                    unsettled,
                    cursor: committed,
                    failed: Vec::new(),
                });
            }

            // The reads are not one transaction, so the group may have been deleted between them.
            if partitions.len() < bounds.len() {
                continue;
            }

            groups.push(UnopenedGroup {
                name: info.name.into(),
                time: query.clock.now,
                order: info.order.unwrap_or_default(),
                dead_letters: info.dead_letters.unwrap_or(0),
                partitions,
            });
        }
        Ok(groups)
    }
}

/// The admin API blocks, so this reads on the caller's thread.
impl Inspect for Inspector {
    fn codec(&self) -> &dyn AnyCodec {
        &*self.codec
    }

    fn read<'a>(
        &'a self,
        partition: u32,
        offsets: Range<u64>,
        _: Waits<'a>,
    ) -> Operation<'a, EncodedRecords> {
        let chunks = Chunks::new(self.store.clone(), &self.row, partition);

        ready(chunks.read_encoded(offsets).map_err(Into::into))
    }

    fn unopened_groups<'a>(
        &'a self,
        query: GroupQuery,
        _: Waits<'a>,
    ) -> Operation<'a, Vec<UnopenedGroup>> {
        ready(self.read_groups(&query).map_err(Into::into))
    }
}

//! Reading the records of a durable topic for an operator.

use std::collections::{BTreeSet, HashMap};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use rangemap::RangeSet;

use super::catalog::{group_names, read_row};
use super::chunks::Chunks;
use super::format::{GroupField, Key, TopicRow, parse};
use super::store::Store;
use crate::backend::AnyCodec;
use crate::backend::dead_letter::DeadLetterRow;
use crate::backend::encoded::EncodedRecords;
use crate::backend::inspection::Inspect;
use crate::backend::operation::{Operation, ready};
use crate::delivery::recovery::Crashes;
use crate::executor::mode::Waits;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;
use crate::types::Position;
use crate::types::storage::StorageError;

pub(super) struct Inspector {
    store: Arc<dyn Store>,
    row: TopicRow,
    codec: ContainedArc<dyn AnyCodec>,
    poison: Mutex<KnownPoison>,
}

/// The poison records among the dead letters that have been searched. Each dead letter is read once.
#[derive(Default)]
struct KnownPoison {
    positions: BTreeSet<Position>,
    /// For each group, the id at which the search continues.
    next_ids: HashMap<String, u64>,
}

impl Inspector {
    pub(super) fn new(
        store: Arc<dyn Store>,
        row: TopicRow,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        Self {
            store,
            row,
            codec,
            poison: Mutex::default(),
        }
    }

    /// This includes the groups that the program has not declared.
    fn read_suspects(&self, partition: u32) -> Result<RangeSet<u64>, StorageError> {
        let store = &*self.store;
        let mut suspects = RangeSet::new();

        for name in group_names(store, self.row.log_id)? {
            let group = Key::group(self.row.log_id, &name);
            let key = |field| group.field(field).number(partition);

            // A record stays among the crashes until its dead letter is stored, so they come first.
            if let Some(crashes) = read_row::<Crashes>(store, &key(GroupField::Crashes))? {
                let committed = read_row(store, &key(GroupField::Offset))?;
                suspects.extend(crashes.suspects(committed.unwrap_or(0)));
            }
            self.search_dead_letters(name, &group)?;
        }

        for position in &self.poison.lock().positions {
            if position.partition == partition {
                suspects.insert(position.offset..position.offset + 1);
            }
        }
        Ok(suspects)
    }

    fn search_dead_letters(&self, name: String, group: &Key) -> Result<(), StorageError> {
        let store = &*self.store;
        let bounds = group.field(GroupField::DeadLetterBounds);
        let Some(ids) = read_row::<Range<u64>>(store, &bounds)? else {
            return Ok(());
        };

        // A group that is created again has unrelated ids, which can be lower.
        let next = self.poison.lock().next_ids.get(&name).copied();
        let first = next.filter(|&next| next <= ids.end).unwrap_or(0);

        let mut found = Vec::new();
        let keys = group.field(GroupField::DeadLetter).numbered(first..ids.end);
        store.scan(keys, &mut |row| {
            // A damaged dead letter says nothing about any record.
            if let Ok(row) = row.value.and_then(parse::<DeadLetterRow>) {
                found.extend(row.poison());
            }
            Ok(ControlFlow::Continue(()))
        })?;

        let mut poison = self.poison.lock();
        poison.positions.extend(found);
        poison.next_ids.insert(name, ids.end);
        Ok(())
    }
}

/// The admin API blocks, so these read on the caller's thread.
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

    fn suspects<'a>(&'a self, partition: u32, _: Waits<'a>) -> Operation<'a, RangeSet<u64>> {
        ready(self.read_suspects(partition).map_err(Into::into))
    }
}

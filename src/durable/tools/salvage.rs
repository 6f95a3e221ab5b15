//! Building a consistent directory from the rows that were found in a damaged one.
//!
//! The rows can include removed ones, and an earlier version of a row can stand in for a damaged
//! one. The rules below use the traces that removals leave (see the format), and prefer repeating a
//! record to losing it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use rangemap::RangeSet;
use serde::de::DeserializeOwned;

use super::progress::Reporter;
use super::salvage_delayed::FoundDelayed;
use crate::backend::group::Withheld;
use crate::backend::topic_settings::TopicSettings;
use crate::durable::catalog::Catalog;
use crate::durable::database::{Access, CarvedRows, NewFile, RedbStore};
use crate::durable::dead_letters::{block_key, id_rows};
use crate::durable::format::{
    Chunk, GroupField, GroupRow, Key, PartitionRow, TopicField, TopicRow, WithheldRow, count_ids,
    parse,
};
use crate::durable::store::Change;
use crate::durable::withheld;
use crate::error::{StorageError, StorageErrorKind};
use crate::group::dead_letters::queue::DeadLetterIds;
use crate::policy::RetentionPolicy;
use crate::position::MAX_PARTITIONS;

/// What a [salvage](crate::durable::Directory::salvage) could not recover.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
#[must_use = "the report lists the data that is lost"]
pub struct SalvageReport {
    /// The records that are lost, by topic, partition and offset. If the file has lost its end, it
    /// may also have lost later records, of which no trace is left.
    pub lost_records: Vec<LostRecords>,
    /// The groups, as `topic/group`, that have lost dead letters, with the number of those.
    pub lost_dead_letters: Vec<(String, u64)>,
    /// The partitions, as `topic/partition`, that have lost [delayed](crate::Topic::publish_after)
    /// records, with the number of those.
    pub lost_delayed: Vec<(String, u64)>,
    /// The groups, as `topic/group`, that have lost an offset, and start again at the oldest record
    /// of that partition.
    pub reset_groups: Vec<String>,
    /// The names that were generated for topics that have lost their name and settings. Declare such
    /// a topic with [`replace_stored_settings`](crate::TopicConfig::replace_stored_settings).
    pub renamed_topics: Vec<String>,
}

/// Consecutive records that a salvage has not found.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct LostRecords {
    /// The name of their topic.
    pub topic: String,
    /// Their partition.
    pub partition: u32,
    /// Their offsets.
    pub offsets: Range<u64>,
}

pub(super) fn salvage(
    damaged: &Path,
    target: &Path,
    reporter: &mut Reporter,
) -> Result<SalvageReport, StorageError> {
    // After a crash, the last transaction may be incomplete, and an acknowledgement must not
    // survive without the output that was stored with it. The groups' progress in that transaction
    // is therefore left out. A group that it has created is kept, and is reported as reset.
    // Likewise, the removal of a delayed record must not survive without the chunk that has it.
    let is_progress = |key: &[u8]| {
        let is_setting = Key::is_group_field(key, GroupField::Row)
            || Key::is_group_field(key, GroupField::Paused);
        let is_of_group = Key::group_name_in(key).is_some() && !is_setting;

        is_of_group || Key::is_delay_summary(key)
    };

    // The file is read once to find the rows, and once to copy them.
    let search = CarvedRows::search(damaged, is_progress, &mut |searched, file_len| {
        reporter.set_total(2 * file_len);
        reporter.advance_to(searched);
    });
    let rows = match search {
        // Without any row, the search cannot tell which version has written the file.
        Err(error) if error.kind() == StorageErrorKind::UnknownVersion && is_empty(damaged) => {
            NewFile::create(target)?.finish()?;
            return Ok(SalvageReport::default());
        }
        search => search?,
    };

    let mut salvage = Salvage {
        rows: &rows,
        target: NewFile::create(target)?,
        reporter,
        report: SalvageReport::default(),
    };
    for topic in salvage.find_topics() {
        salvage.copy_topic(&topic)?;
    }

    salvage.target.finish()?;
    Ok(salvage.report)
}

/// Returns whether a directory can be opened, and has no topic.
fn is_empty(directory: &Path) -> bool {
    // The catalog is read only once, so it needs no cache.
    let catalog = RedbStore::open(directory, Access::Read, 0).and_then(|it| Catalog::read(&it));

    catalog.is_ok_and(|catalog| catalog.topics.is_empty())
}

struct Salvage<'a> {
    rows: &'a CarvedRows,
    target: NewFile,
    reporter: &'a mut Reporter,
    report: SalvageReport,
}

impl Salvage<'_> {
    fn row<R: DeserializeOwned>(&self, key: &Key) -> Option<R> {
        parse(&self.rows.value(&key.0)?).ok()
    }

    /// Copies a row, and returns `false` if it was not found.
    fn copy_row(&mut self, key: &[u8]) -> Result<bool, StorageError> {
        let Some(value) = self.rows.value(key) else {
            return Ok(false);
        };

        self.target.apply(Change::Put(key.to_vec(), value))?;
        Ok(true)
    }

    /// Returns the topics that have not been deleted, in name order.
    fn find_topics(&mut self) -> Vec<TopicRow> {
        let log_ids = BTreeSet::from_iter(self.rows.keys(Key::all()).filter_map(Key::log_id_in));
        let mut topics = Vec::new();

        for log_id in log_ids {
            let key = Key::of_topic(log_id, TopicField::Row);
            let row = match self.row::<Option<TopicRow>>(&key) {
                Some(row) => row,
                None => self.unnamed_topic(log_id),
            };

            let is_valid =
                |row: &TopicRow| row.log_id == log_id && row.settings.partitions <= MAX_PARTITIONS;
            if let Some(row) = row.filter(is_valid) {
                topics.push((self.rows.transaction(&key.0), row));
            }
        }

        // If the deletion of a topic is lost, a later topic can have its name, and replaces it.
        topics.sort_by_key(|&(transaction, _)| transaction);

        let mut by_name = BTreeMap::new();
        for (_, row) in topics {
            by_name.insert(row.name.clone(), row);
        }
        by_name.into_values().collect()
    }

    /// Returns a row for a topic whose own row is lost, if it has a row of any partition.
    fn unnamed_topic(&mut self, log_id: u64) -> Option<TopicRow> {
        // The last partition may have lost its records too, or may never have had any.
        let chunk_keys = self.rows.keys(Key::chunks(log_id).prefixed());
        let other_keys = self.rows.keys(Key::topic(log_id).prefixed());
        let delayed_keys = self.rows.keys(Key::delayed(log_id).prefixed());
        let keys = chunk_keys.chain(other_keys).chain(delayed_keys);
        let partitions = keys.filter_map(Key::partition_in);
        let last_partition = partitions.max()?;

        let name = format!("salvaged-{log_id:016x}");
        self.report.renamed_topics.push(name.clone());

        Some(TopicRow {
            name,
            log_id,
            settings: TopicSettings {
                partitions: last_partition.saturating_add(1),
                codec: "unknown".into(),
                schema: None,
                max_bytes: None,
                max_age: None,
            },
            retention: RetentionPolicy::default(),
            may_overwrite: false,
        })
    }

    fn copy_topic(&mut self, topic: &TopicRow) -> Result<(), StorageError> {
        let key = Key::of_topic(topic.log_id, TopicField::Row);
        self.target.apply(key.put(&Some(topic)))?;

        let group_keys = Key::of_topic(topic.log_id, TopicField::Group).prefixed();
        let names = self.rows.keys(group_keys).filter_map(Key::group_name_in);

        // A group's offset also shows how long its partition was.
        let mut min_ends = vec![0; topic.settings.partitions as usize];
        for name in BTreeSet::from_iter(names) {
            self.copy_group(topic, name, &mut min_ends)?;
        }

        for (partition, min_end) in (0..).zip(min_ends) {
            self.copy_partition(topic, partition, min_end)?;
        }
        Ok(())
    }

    /// Copies a group unless it has been deleted, and raises `min_ends` to its offsets.
    fn copy_group(
        &mut self,
        topic: &TopicRow,
        name: &str,
        min_ends: &mut [u64],
    ) -> Result<(), StorageError> {
        let key = Key::group(topic.log_id, name);
        let label = format!("{}/{name}", topic.name);

        let row = match self.row::<Option<GroupRow>>(&key.field(GroupField::Row)) {
            Some(None) => return Ok(()),
            Some(Some(row)) => row,
            // Assuming that the group has stages only makes it keep more withheld ranges.
            None => GroupRow {
                has_stages: true,
                ..GroupRow::default()
            },
        };
        self.target
            .apply(key.field(GroupField::Row).put(&Some(row)))?;
        self.copy_row(&key.field(GroupField::HasOwnOffsets).0)?;
        self.copy_row(&key.field(GroupField::Paused).0)?;

        let mut is_reset = false;
        for (partition, min_end) in (0_u32..).zip(min_ends) {
            let offset_key = key.field(GroupField::Offset).number(partition);

            // Without the withheld records, a stage would receive what this group has rejected.
            let withheld = self.withheld(&key, partition);
            let position = self.row::<u64>(&offset_key).zip(withheld);
            is_reset |= position.is_none();

            // The rows of the unsettled records are left out. They could be from different
            // transactions, and a record that none of them mentions would count as settled.
            let (offset, withheld) = position.unwrap_or((0, Withheld::new(0)));
            *min_end = offset.max(*min_end);
            self.target.apply(offset_key.put(&offset))?;

            let mut changes = Vec::new();
            withheld::save(&key, partition, None, &withheld, &mut changes);
            for change in changes {
                self.target.apply(change)?;
            }
        }

        if is_reset {
            self.report.reset_groups.push(label.clone());
        }

        let lost = self.copy_dead_letters(&key)?;
        if lost > 0 {
            self.report.lost_dead_letters.push((label, lost));
        }
        Ok(())
    }

    /// Returns the records that a group withholds in a partition, if all of their rows are found.
    fn withheld(&mut self, group: &Key, partition: u32) -> Option<Withheld> {
        let key = group.field(GroupField::Withheld).number(partition);
        let row: WithheldRow = self.row(&key)?;

        // Other blocks have been removed.
        let rows = self.rows;
        let keys = withheld::block_prefix(group, partition).numbered(row.blocks.clone());
        if keys.is_empty() {
            return withheld::join(row, Vec::new());
        }

        let mut blocks = Vec::new();
        for key in rows.keys(keys) {
            blocks.push(self.row(&Key(key.to_vec()))?);
        }
        withheld::join(row, blocks)
    }

    /// Copies the dead letters that a group has not removed. Returns the number that are lost.
    fn copy_dead_letters(&mut self, group: &Key) -> Result<u64, StorageError> {
        let rows = self.rows;
        let bounds_key = group.field(GroupField::DeadLetterBounds);
        let bounds = self.row::<Range<u64>>(&bounds_key).unwrap_or_default();
        let bounds_saved_in = rows.transaction(&bounds_key.0);

        // Other rows have been removed, or belong to an earlier group with this name. The bounds can
        // be missing, or older than the row.
        let is_current =
            |key: &[u8], id: u64| bounds.contains(&id) || rows.transaction(key) > bounds_saved_in;

        let mut listed = RangeSet::new();
        for key in rows.keys(group.field(GroupField::DeadLetterIds).prefixed()) {
            let ranges = self.row::<Vec<Range<u64>>>(&Key(key.to_vec()));

            for ids in ranges.unwrap_or_default() {
                if !ids.is_empty() && is_current(key, ids.start) {
                    listed.insert(ids);
                }
            }
        }

        let mut kept = DeadLetterIds {
            next: bounds.end,
            present: RangeSet::new(),
        };
        let mut lost = count_ids(&Vec::from_iter(listed.iter().cloned()));

        for key in rows.keys(group.field(GroupField::DeadLetter).prefixed()) {
            let Some(id) = Key::last_number_in(key).filter(|&id| id < u64::MAX) else {
                continue;
            };

            // The block can also be missing, or older than the dead letter.
            let is_listed = listed.contains(&id);
            let is_later = rows.transaction(key) > rows.transaction(&block_key(group, id).0);
            let is_present = is_listed || (is_later && is_current(key, id));

            if is_present && self.copy_row(key)? {
                kept.present.insert(id..id + 1);
                kept.next = kept.next.max(id + 1);
                lost -= u64::from(is_listed);
            }
        }

        // Without any ids, the group starts at a random one.
        if kept.next > 0 {
            for row in id_rows(group, &kept) {
                self.target.apply(row)?;
            }
        }
        Ok(lost)
    }

    /// Copies a partition's chunks, epochs and delayed records, and fills the holes up to at least
    /// `min_end`.
    fn copy_partition(
        &mut self,
        topic: &TopicRow,
        partition: u32,
        min_end: u64,
    ) -> Result<(), StorageError> {
        let rows = self.rows;
        let key = Key::partition(topic.log_id, partition);
        let stored = self.row::<PartitionRow>(&key).unwrap_or_default();

        let mut copy = PartitionCopy {
            topic,
            partition,
            row: PartitionRow {
                end: stored.start,
                footprint: 0,
                max_time: 0,
                ..stored
            },
        };

        let mut delayed = FoundDelayed::search(rows, topic.log_id, partition);

        for key in rows.keys(Key::chunks(topic.log_id).number(partition).prefixed()) {
            let Some(value) = rows.value(key) else {
                continue;
            };
            let Ok(chunk) = Chunk::parse(&value) else {
                continue;
            };
            self.reporter.advance(value.len() as u64);
            delayed.remove_published(&chunk);

            // Retention has removed the chunks before the start.
            if chunk.offsets.start < copy.row.end {
                continue;
            }

            self.fill_hole(&mut copy, chunk.offsets.start)?;
            copy.row.max_time = copy.row.max_time.max(chunk.max_time.as_nanos());

            let end = chunk.offsets.end;
            self.add_chunk(&mut copy, end, value)?;
        }
        self.fill_hole(&mut copy, stored.end.max(min_end))?;

        for key in rows.keys(Key::epochs(topic.log_id, partition).numbered(0..copy.row.end)) {
            self.copy_row(key)?;
        }

        let lost = delayed.copy_to(&mut self.target)?;
        if lost > 0 {
            let label = format!("{}/{partition}", topic.name);
            self.report.lost_delayed.push((label, lost));
        }
        self.target.apply(key.put(&copy.row))
    }

    /// Notes the records from the end of `copy` up to `end` as lost, if there are any.
    fn fill_hole(&mut self, copy: &mut PartitionCopy<'_>, end: u64) -> Result<(), StorageError> {
        let offsets = copy.row.end..end;
        if offsets.is_empty() {
            return Ok(());
        }

        self.report.lost_records.push(LostRecords {
            topic: copy.topic.name.clone(),
            partition: copy.partition,
            offsets: offsets.clone(),
        });

        let value = Chunk::lost(offsets, copy.row.max_time);
        self.add_chunk(copy, end, value)
    }

    fn add_chunk(
        &mut self,
        copy: &mut PartitionCopy<'_>,
        end: u64,
        value: Vec<u8>,
    ) -> Result<(), StorageError> {
        let key = Key::chunks(copy.topic.log_id)
            .number(copy.partition)
            .number(end);

        copy.row.end = end;
        copy.row.footprint += self.target.footprint(key.0.len(), value.len());
        self.target.apply(Change::Put(key.0, value))
    }
}

/// A partition whose chunks are being copied.
struct PartitionCopy<'a> {
    topic: &'a TopicRow,
    partition: u32,
    /// The row for the chunks so far.
    row: PartitionRow,
}

//! Inspecting and repairing a directory that no broker has open.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, iter};

use super::copy::{CompactReport, compact};
use super::progress::{Progress, Reporter, with_progress};
use super::salvage::{SalvageReport, salvage};
use crate::backend::dead_letter::DeadLetterRow;
use crate::durable::catalog::{Catalog, TopicInfo, describe_topic, read_group, read_partition};
use crate::durable::chunks::Chunks;
use crate::durable::database::{Access, RedbStore};
use crate::durable::delayed::DelayedRows;
use crate::durable::format::{
    Chunk, DelayKey, DelayedRow, GroupField, Key, TopicRow, corrupt, parse,
};
use crate::durable::store::{Change, Store};
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::dead_letter::DeadLetterId;
use crate::types::error::Error;
use crate::types::storage::StorageError;

const CACHE_BYTES: usize = 16 << 20;

/// The directory of a broker that is not running, for inspection and repair.
///
/// It needs no payload types. An open `Directory` changes no byte, even after a crash, and a broker
/// cannot open the directory until it is dropped. All methods block.
///
/// Its reading methods return exactly what is stored, with whole payloads, for example to export or
/// decode them. To show a directory to a person, or to move its groups, use `Admin::open` of the
/// `admin` feature or the `ringlog` command.
///
/// # Examples
///
/// ```
/// use ringlog::codec::Json;
/// use ringlog::durable::Directory;
/// use ringlog::{Broker, GroupConfig, TopicConfig};
///
/// # let path = tempfile::tempdir().unwrap();
/// let broker = Broker::open(&path)?;
/// let jobs = broker.create_topic("jobs", TopicConfig::<[u32; 2]>::new().durable_with(Json))?;
/// jobs.group("workers", GroupConfig::earliest())?;
/// jobs.publish([7, 8])?;
/// broker.close();
///
/// let directory = Directory::open(&path)?;
/// assert_eq!(directory.topics()?[0].groups[0].backlog, 1);
/// for record in directory.records("jobs", 0, 0)? {
///     assert_eq!(record?.bytes.unwrap(), b"[7,8]");
/// }
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Directory {
    pub(super) store: Arc<dyn Store>,
    pub(super) catalog: Catalog,
}

/// A stored record whose payload has not been decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RawRecord {
    /// The record's partition and offset.
    pub position: Position,
    /// The time of its publish.
    pub timestamp: Timestamp,
    /// What the topic's codec has written, or `None` if it failed on the storage thread. To get the
    /// value, pass it to that codec's [`decode`](crate::codec::Codec::decode).
    pub bytes: Option<Vec<u8>>,
}

/// A stored [`DeadLetter`](crate::DeadLetter) whose payload has not been decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RawDeadLetter {
    /// Its id in its group.
    pub id: DeadLetterId,
    /// The record's partition and offset.
    pub position: Position,
    /// The number of deliveries that failed.
    pub attempts: u32,
    /// The [kind](crate::DeadLetter::kind) of the last error.
    pub kind: String,
    /// The messages of that error and its causes.
    pub error: String,
    /// The time of the last failure.
    pub failed_at: Timestamp,
    /// What the topic's codec has written, if the dead letter has a payload.
    pub bytes: Option<Vec<u8>>,
}

/// A stored [delayed](crate::Topic::publish_after) record whose payload has not been decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RawDelayed {
    /// The partition that it will be published to.
    pub partition: u32,
    /// The wall time at which it is due.
    pub due: Timestamp,
    /// How often a broker has failed to decode it since then.
    pub failures: u32,
    /// What the topic's codec has written.
    pub bytes: Vec<u8>,
}

/// Reading.
impl Directory {
    /// Opens a directory, and verifies the checksums of all of its pages.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the directory has no data file, if a broker has it open, or if
    /// it is damaged, in an unknown format or not accessible.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        Self::open_with(path.as_ref(), Access::Read)
    }

    fn open_with(path: &Path, access: Access) -> Result<Self, Error> {
        let store = RedbStore::open(path, access, CACHE_BYTES)?;

        Ok(Self {
            catalog: Catalog::read(&store)?,
            store: Arc::new(store),
        })
    }

    /// Returns `true` if the file's last transaction is incomplete or damaged, and is ignored; see
    /// [`StorageStats::rolled_back`](crate::stats::StorageStats::rolled_back).
    pub fn is_rolled_back(&self) -> bool {
        self.store.stats().rolled_back
    }

    /// Returns the topics in name order, with their groups.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if reading fails.
    pub fn topics(&self) -> Result<Vec<TopicInfo>, Error> {
        let rows = self.catalog.topics.iter();

        rows.map(|row| Ok(describe_topic(&*self.store, row)?))
            .collect()
    }

    /// Returns the records of a partition from `offset` on, or from its start if that is later. It
    /// omits the records that a salvage has reported as lost, and reads about 64 KiB at a time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`] or [`Error::PartitionNotFound`]. If reading fails, the last
    /// item is an [`Error::Storage`].
    pub fn records(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<impl Iterator<Item = Result<RawRecord, Error>> + '_, Error> {
        let row = self.find_topic(topic)?;
        if partition >= row.settings.partitions {
            return Err(Error::PartitionNotFound(partition));
        }

        let stored = read_partition(&*self.store, row.log_id, partition)?;
        let chunks = Chunks::new(self.store.clone(), row, partition);
        let mut next = offset.max(stored.start);

        Ok(in_pages(move |page| {
            if next >= stored.end {
                return Ok(false);
            }

            next = read_records(&chunks, next, page)?;
            Ok(true)
        }))
    }

    /// Returns the dead letters of a group, oldest first. It reads one at a time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`] or [`Error::GroupNotFound`]. If reading fails, the last item
    /// is an [`Error::Storage`].
    pub fn dead_letters(
        &self,
        topic: &str,
        group: &str,
    ) -> Result<impl Iterator<Item = Result<RawDeadLetter, Error>> + '_, Error> {
        let key = Key::group(self.find_topic(topic)?.log_id, group);
        if read_group(&*self.store, &key)?.is_none() {
            return Err(Error::GroupNotFound(group.into()));
        }

        let mut keys = key.field(GroupField::DeadLetter).prefixed();

        Ok(in_pages(move |page| {
            let found = self.store.first(keys.clone(), |row| {
                Ok((row.key.to_vec(), parse::<DeadLetterRow>(row.value?)?))
            })?;
            let Some((key, row)) = found else {
                return Ok(false);
            };

            // This is the lowest key after the one that was found.
            keys.start = [&key[..], &[0]].concat();

            let id = Key::last_number_in(&key).ok_or_else(|| corrupt("a key is malformed"))?;
            page.push_back(RawDeadLetter::from_row(DeadLetterId(id), row));
            Ok(true)
        }))
    }

    /// Returns the delayed records of a topic by partition, in the order in which a broker will try
    /// to publish them. It reads one at a time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`]. If reading fails, the last item of that partition is an
    /// [`Error::Storage`].
    pub fn delayed(
        &self,
        topic: &str,
    ) -> Result<impl Iterator<Item = Result<RawDelayed, Error>> + '_, Error> {
        let topic = self.find_topic(topic)?;

        Ok((0..topic.settings.partitions).flat_map(move |partition| {
            let rows = DelayedRows::new(self.store.clone(), topic, partition);
            let mut next = DelayKey::default();

            in_pages(move |page| {
                let Some((key, row)) = rows.first_from(next)? else {
                    return Ok(false);
                };
                let row = row?;
                next = key.next();

                page.push_back(RawDelayed {
                    partition,
                    due: row.due,
                    failures: row.failures,
                    bytes: row.payload,
                });
                Ok(true)
            })
        }))
    }

    pub(super) fn find_topic(&self, name: &str) -> Result<&TopicRow, Error> {
        let row = self.catalog.topics.iter().find(|row| row.name == name);

        row.ok_or_else(|| Error::TopicNotFound(name.into()))
    }
}

/// Checking and repairing. Each of these calls `progress` on the calling thread.
impl Directory {
    /// Reads every row, and checks that each partition has all of its records, including the
    /// delayed ones, and each group all of its offsets. It does not decode payloads.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] with the first problem, or [`Error::Spawn`] if the thread that
    /// does the work cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::durable::Directory;
    ///
    /// # let path = tempfile::tempdir().unwrap();
    /// # ringlog::Broker::open(&path)?.close();
    /// Directory::open(&path)?.verify(|progress| println!("{progress:?}"))?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn verify(&self, progress: impl FnMut(Progress)) -> Result<(), Error> {
        with_progress(progress, |reporter| {
            reporter.set_total(self.store.stats().file_bytes);

            for topic in &self.catalog.topics {
                self.verify_topic(topic, reporter)?;
            }
            Ok(())
        })
    }

    fn verify_topic(&self, row: &TopicRow, reporter: &mut Reporter) -> Result<(), StorageError> {
        // Reading the value of a row verifies its checksum.
        let keys = Key::topic(row.log_id).prefixed();
        self.store.collect(keys, |row| row.value.map(drop))?;

        let topic = describe_topic(&*self.store, row)?;
        for group in &topic.groups {
            let mut offsets = iter::zip(&group.committed, &topic.partitions);
            let is_within = offsets.all(|(&committed, stored)| committed <= stored.end);

            if !is_within || group.committed.len() != topic.partitions.len() {
                let details = format!("the offsets of {}/{} are wrong", topic.name, group.name);
                return Err(corrupt(details));
            }
        }

        let mut delayed = 0;
        let keys = Key::delayed(row.log_id).prefixed();
        self.store.scan(keys, &mut |row| {
            DelayedRow::parse(row.value?)?;
            delayed += 1;
            reporter.advance(row.len as u64);
            Ok(ControlFlow::Continue(()))
        })?;

        if delayed != topic.delayed {
            let details = format!("{} has the wrong number of delayed records", topic.name);
            return Err(corrupt(details));
        }

        for (partition, offsets) in (0..).zip(topic.partitions) {
            let chunks = Chunks::new(self.store.clone(), row, partition);
            let mut next = offsets.start;

            while next < offsets.end {
                let mut records = VecDeque::new();
                next = read_records(&chunks, next, &mut records)?;

                let payloads = records.iter().flat_map(|record| &record.bytes);
                reporter.advance(payloads.map(|bytes| bytes.len() as u64).sum());
            }
        }
        Ok(())
    }

    /// Writes everything that is intact in the `damaged` directory to `target`, which is created if
    /// it does not exist. The damaged directory does not change.
    ///
    /// Records keep their offsets, and groups see the lost ones as a [gap](crate::Record::gap).
    /// Records are stored in chunks of up to 64 KiB, and damage inside one loses only that chunk. If
    /// a group's latest offset is damaged or was written just before a crash, it resumes at one that
    /// it had before. A delayed record is not published again if its chunk is intact. The call
    /// searches the whole file, and needs about 150 bytes of memory for each row that it finds.
    ///
    /// Every group resumes at its committed offset, and receives all later records again, even those
    /// that it had settled. A record that was waiting for a retry is thus not lost, but starts again
    /// with its first attempt.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if a broker has either directory open, if `target` already has a
    /// data file or cannot be written, or if nothing is found. Returns [`Error::Spawn`] if the thread
    /// that does the work cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::durable::Directory;
    ///
    /// # let [damaged, repaired] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    /// # ringlog::Broker::open(&damaged)?.create_topic("t", ringlog::TopicConfig::<u8>::new().durable())?;
    /// let report = Directory::salvage(&damaged, &repaired, |_| {})?;
    /// for lost in &report.lost_records {
    ///     eprintln!("{}/{} has lost {:?}", lost.topic, lost.partition, lost.offsets);
    /// }
    /// let broker = ringlog::Broker::open(&repaired)?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn salvage(
        damaged: impl AsRef<Path>,
        target: impl AsRef<Path>,
        progress: impl FnMut(Progress),
    ) -> Result<SalvageReport, Error> {
        let damaged = damaged.as_ref();
        let target = target.as_ref();

        with_progress(progress, |reporter| salvage(damaged, target, reporter))
    }

    /// Replaces the data file with a copy that has no unused space, for example after a large topic
    /// has been deleted. The disk needs room for that copy. A crash leaves either file intact.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] in the same cases as [`open`](Self::open), and also if a
    /// `Directory` has the path open or the copy cannot be written. Returns [`Error::Spawn`] if the
    /// thread that does the work cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::durable::Directory;
    ///
    /// # let path = tempfile::tempdir().unwrap();
    /// # ringlog::Broker::open(&path)?.close();
    /// let report = Directory::compact(&path, |_| {})?;
    /// println!("{} bytes instead of {}", report.new_bytes, report.old_bytes);
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn compact(
        path: impl AsRef<Path>,
        progress: impl FnMut(Progress),
    ) -> Result<CompactReport, Error> {
        let path = path.as_ref();

        with_progress(progress, |reporter| compact(path, reporter))
    }
}

/// Removing.
impl Directory {
    /// Deletes the delayed records of a topic that a broker has failed to decode, and returns their
    /// number. These are the ones that [`delayed`](Self::delayed) lists with `failures` above zero,
    /// so use that first if their bytes are needed. A crash leaves either all of them or none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`]. Returns [`Error::Storage`] in the same cases as
    /// [`open`](Self::open), and also if a `Directory` has the path open or writing fails.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::durable::Directory;
    ///
    /// # let path = tempfile::tempdir().unwrap();
    /// # let broker = ringlog::Broker::open(&path)?;
    /// # broker.create_topic("reminders", ringlog::TopicConfig::<u32>::new().durable())?;
    /// # broker.close();
    /// let count = Directory::delete_undecodable_delayed(&path, "reminders")?;
    /// println!("deleted {count} reminders");
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn delete_undecodable_delayed(path: impl AsRef<Path>, topic: &str) -> Result<u64, Error> {
        Self::change(path.as_ref(), |directory, changes| {
            let store = &directory.store;
            let topic = directory.find_topic(topic)?;

            let mut count = 0_u64;
            for (partition, summary) in DelayedRows::summaries(&**store, topic)? {
                if summary.postponed > 0 {
                    count = count.saturating_add(summary.postponed);

                    let rows = DelayedRows::new(store.clone(), topic, partition);
                    rows.remove_postponed(summary, changes)?;
                }
            }
            Ok(count)
        })
    }

    /// Locks a directory for writing, and commits the changes that `plan` adds unless it fails.
    pub(super) fn change<R>(
        path: &Path,
        plan: impl FnOnce(&Self, &mut Vec<Change>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let directory = Self::open_with(path, Access::Write)?;

        let mut changes = Vec::new();
        let result = plan(&directory, &mut changes);
        if result.is_ok() {
            directory.store.commit(&changes)?;
        }

        directory.store.close(None)?;
        result
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory").finish_non_exhaustive()
    }
}

impl RawDeadLetter {
    pub(super) fn from_row(id: DeadLetterId, row: DeadLetterRow) -> Self {
        Self {
            id,
            position: Position {
                partition: row.partition,
                offset: row.offset,
            },
            attempts: row.attempts,
            kind: row.kind,
            error: row.error,
            failed_at: Timestamp::from_nanos(row.failed_at),
            bytes: row.payload,
        }
    }
}

/// Appends the next records from `offset` on to `records`, and returns the offset after them.
fn read_records(
    chunks: &Chunks,
    mut offset: u64,
    records: &mut VecDeque<RawRecord>,
) -> Result<u64, StorageError> {
    let values = chunks.copy_from(offset)?;
    if values.is_empty() {
        return Err(chunks.missing(offset));
    }

    for value in values {
        let chunk = Chunk::parse(&value)?;
        if !chunk.offsets.contains(&offset) {
            return Err(chunks.missing(offset));
        }

        let contents = chunk.records()?;
        for record in contents.parse()? {
            // The first chunk can start before `offset`.
            if record.offset < offset {
                continue;
            }

            records.push_back(RawRecord {
                position: Position {
                    partition: chunks.partition,
                    offset: record.offset,
                },
                timestamp: record.timestamp,
                bytes: record.payload.map(<[u8]>::to_vec),
            });
        }
        offset = chunk.offsets.end;
    }
    Ok(offset)
}

/// Returns the items that `read_page` adds to a queue, until it returns `false` or fails.
fn in_pages<T>(
    mut read_page: impl FnMut(&mut VecDeque<T>) -> Result<bool, StorageError>,
) -> impl Iterator<Item = Result<T, Error>> {
    let mut page = VecDeque::new();
    let mut state = Ok(true);

    iter::from_fn(move || {
        while page.is_empty() && state == Ok(true) {
            state = read_page(&mut page);
        }

        if let Some(item) = page.pop_front() {
            return Some(Ok(item));
        }

        let error = std::mem::replace(&mut state, Ok(false)).err()?;
        Some(Err(error.into()))
    })
}

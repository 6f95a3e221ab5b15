//! Inspecting and repairing a directory that no broker has open.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, iter};

use super::copy::{CompactReport, compact};
use super::progress::{Progress, Reporter, with_progress};
use super::salvage::{SalvageReport, salvage};
use crate::durable::catalog::{Catalog, describe_topic};
use crate::durable::chunks::Chunks;
use crate::durable::database::{Access, RedbStore};
use crate::durable::delayed::DelayedRows;
use crate::durable::format::{Chunk, DelayedRow, Key, TopicRow, corrupt};
use crate::durable::store::{Change, Store};
use crate::error::{Error, StorageError};

const CACHE_BYTES: usize = 16 << 20;

/// The directory of a broker that is not running, for verification and repair.
///
/// It needs no payload types. An open `Directory` changes no byte, even after a crash, and a broker
/// cannot open the directory until it is dropped. All methods block, and call `progress` on the
/// calling thread.
///
/// To list and read what a directory has, or to move its groups, use `Admin::open` of the `admin`
/// feature or the `ringlog` command.
pub struct Directory {
    pub(super) store: Arc<dyn Store>,
    pub(super) catalog: Catalog,
}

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

    pub(super) fn find_topic(&self, name: &str) -> Result<&TopicRow, Error> {
        let row = self.catalog.topics.iter().find(|row| row.name == name);

        row.ok_or_else(|| Error::TopicNotFound(name.into()))
    }

    /// Reads every row, and checks that each partition has all of its records, including the
    /// delayed ones, and each group all of its offsets. It does not decode payloads. Returns the
    /// number of topics.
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
    /// # ringlog::Broker::open(&path)?.close()?;
    /// Directory::open(&path)?.verify(|progress| println!("{progress:?}"))?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn verify(&self, progress: impl FnMut(Progress)) -> Result<usize, Error> {
        with_progress(progress, |reporter| {
            reporter.set_total(self.store.stats().file_bytes);

            for topic in &self.catalog.topics {
                self.verify_topic(topic, reporter)?;
            }
            Ok(self.catalog.topics.len())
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
                next = verify_chunks(&chunks, next, reporter)?;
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
    /// # ringlog::Broker::open(&path)?.close()?;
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

    /// Deletes the delayed records of a topic that a broker has failed to decode, and returns their
    /// number. These are the ones that `Admin::delayed_records` lists with `failures` above zero.
    /// A crash leaves either all of them or none.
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
    /// # broker.close()?;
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
                if summary.undecodable > 0 {
                    count = count.saturating_add(summary.undecodable);

                    let rows = DelayedRows::new(store.clone(), topic, partition);
                    rows.remove_undecodable(summary, changes)?;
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

/// Parses the next chunks from `offset` on, and returns the offset after them.
fn verify_chunks(
    chunks: &Chunks,
    mut offset: u64,
    reporter: &mut Reporter,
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
            reporter.advance(record.payload.map_or(0, |bytes| bytes.len() as u64));
        }
        offset = chunk.offsets.end;
    }
    Ok(offset)
}

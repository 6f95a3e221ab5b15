//! Copying one transaction to a new file, as a backup or to free the unused space.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;

use super::progress::{Progress, Reporter, with_progress};
use crate::durable::backend::wait_for_request;
use crate::durable::database::NewFile;
use crate::durable::format::{GroupField, GroupRow, Key, TopicField, TopicRow, parse};
use crate::durable::storage::Storage;
use crate::durable::store::{Change, Store};
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::executor::mode::{Waits, complete};

/// Copies the directory of a running broker to `target`.
pub(crate) fn backup(
    storage: &Storage,
    target: &Path,
    waits: Waits<'_>,
    progress: impl FnMut(Progress),
) -> Result<(), Error> {
    complete(wait_for_request(storage, storage.flush(), waits))?;

    // Closing the store waits for the scan.
    let sealed = &waits.runtime.shutdown.sealed;
    let check_open = || {
        if sealed.is_cancelled() {
            return Err(StorageError::new(
                StorageErrorKind::Closed,
                "the broker has closed",
            ));
        }
        Ok(())
    };

    copy_to(&*storage.store, target, progress, check_open)
}

/// Copies a store to the directory `target`. Stops if `check` fails.
pub(super) fn copy_to(
    source: &dyn Store,
    target: &Path,
    progress: impl FnMut(Progress),
    check: impl Fn() -> Result<(), StorageError> + Send,
) -> Result<(), Error> {
    with_progress(progress, |reporter| {
        let mut file = NewFile::create(target)?;
        copy_rows(source, &mut file, reporter, check)?;
        file.finish().map(drop)
    })
}

/// The result of [`Directory::compact`](super::Directory::compact).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct CompactReport {
    /// The size of the old data file.
    pub old_bytes: u64,
    /// The size of the new data file.
    pub new_bytes: u64,
    /// Whether the old file's last transaction was incomplete or damaged, and has been left out;
    /// see [`StorageStats::rolled_back`](crate::stats::StorageStats::rolled_back). The new file no
    /// longer shows this.
    pub rolled_back: bool,
}

pub(super) fn compact(
    directory: &Path,
    reporter: &mut Reporter,
) -> Result<CompactReport, StorageError> {
    let (mut file, present) = NewFile::replacing(directory)?;
    copy_rows(&present, &mut file, reporter, || Ok(()))?;

    let old = present.stats();
    present.close(None)?;

    Ok(CompactReport {
        old_bytes: old.file_bytes,
        new_bytes: file.finish()?,
        rolled_back: old.rolled_back,
    })
}

/// Copies all rows other than those of deleted topics and groups. Stops if `check` fails.
fn copy_rows(
    source: &dyn Store,
    target: &mut NewFile,
    reporter: &mut Reporter,
    check: impl Fn() -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    reporter.set_total(source.stats().file_bytes);
    let mut deleted_topics = BTreeSet::new();

    source.scan(Key::all(), &mut |row| {
        check()?;
        reporter.advance(row.len as u64);

        // A topic's own row precedes its other rows.
        let log_id = Key::log_id_in(row.key).unwrap_or_default();
        if deleted_topics.contains(&log_id) {
            return Ok(ControlFlow::Continue(()));
        }

        let value = row.value?;
        if row.key == Key::of_topic(log_id, TopicField::Row).0 {
            if parse::<Option<TopicRow>>(value)?.is_none() {
                deleted_topics.insert(log_id);
                return Ok(ControlFlow::Continue(()));
            }
        } else if Key::is_group_field(row.key, GroupField::Row)
            && parse::<Option<GroupRow>>(value)?.is_none()
        {
            return Ok(ControlFlow::Continue(()));
        }

        target.apply(Change::Put(row.key.to_vec(), value.to_vec()))?;
        Ok(ControlFlow::Continue(()))
    })
}

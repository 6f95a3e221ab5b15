//! What the admin API reads from the server for any group, whether or not this process has opened it.

use std::collections::HashMap;
use std::ops::Range;

use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::dead_letters;
use super::group::process_name;
use super::partition::Entry;
use super::server::{Server, request_failed};
use super::streams::Streams;
use crate::backend::inspection::StoredProgress;
use crate::log::ClockReading;
use crate::types::storage::{StorageError, StorageErrorKind};

/// Fails unless all of `requests` are answered within one request timeout.
pub(super) async fn in_time<T>(
    server: &Server,
    requests: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    // The client's own timeout does not cover the wait for room in its queue.
    let Ok(answers) = timeout(server.config.request_timeout, requests).await else {
        let details = "the server has not answered in time";
        return Err(StorageError::new(StorageErrorKind::Unreachable, details));
    };
    answers
}

pub(super) async fn read_bounds(
    streams: &Streams,
    index: usize,
) -> Result<Range<u64>, StorageError> {
    let Range { start, end } = streams.partitions[index].bounds().await?;

    Ok(start.min(end)..end)
}

/// Returns the number of dead letters that each subject has.
pub(super) async fn count_dead_letters(
    streams: &Streams,
) -> Result<HashMap<String, usize>, StorageError> {
    let subjects = dead_letters::subject(&streams.topic, "*");

    let count = async {
        let counts = streams.dead_letters.info_with_subjects(subjects).await?;
        counts.try_collect().await
    };
    count
        .await
        .map_err(|error| request_failed("count the dead letters", &error))
}

pub(super) fn describe_partition(
    entry: &Entry,
    bounds: Range<u64>,
    clock: ClockReading,
) -> StoredProgress {
    let backlog = entry.backlog(bounds.clone());
    let committed = backlog.offsets.start;

    let checkpoint = entry.checkpoint().map(|stored| stored.restore(clock));
    let checkpoint = checkpoint.unwrap_or_default();

    let failed = checkpoint.waiting.iter();
    let failed = failed.filter(|&&(offset, _)| offset >= committed);

    StoredProgress {
        owner: entry.owner.as_deref().map(process_name),
        committed,
        end: bounds.end,
        unsettled: backlog.unsettled_below(bounds.end),
        cursor: checkpoint.end.max(committed),
        failed: Vec::from_iter(failed.map(|(offset, record)| (*offset, record.due))),
    }
}

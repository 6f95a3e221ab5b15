//! Finding the offset at which a group starts, or to which it seeks.
//!
//! That takes two steps. [`prepare_target`] does what can block or fail. A [`resolver`] does
//! the rest while the log keeps publishers from overwriting the result.

use std::cell::Cell;

use super::offset_store::load_offset;
use super::topic::TopicLogs;
use crate::backend_kind::BackendKind;
use crate::error::Error;
use crate::log::Log;
use crate::policy::StartAt;
use crate::store::OffsetStore;

/// Rejects a start beyond the end of the log. Unlike a seek, the creation of a group has no result
/// that would show that it receives earlier records than it has asked for.
pub(super) fn check_start(start: StartAt, log: &Log) -> Result<(), Error> {
    match start {
        StartAt::Offset(offset) if offset > log.ring().end() => {
            log.update_start();

            let (start, end) = log.bounds();
            let valid = start.offset..=end;
            Err(Error::OffsetOutOfRange { offset, valid })
        }
        _ => Ok(()),
    }
}

/// Returns `true` if [`prepare_target`] may have to read from an offset store or a disk.
pub(super) fn needs_io(target: StartAt, topic: &TopicLogs) -> bool {
    match target {
        StartAt::Committed => true,
        StartAt::Time(_) => topic.backend != BackendKind::Memory,
        _ => false,
    }
}

/// Validates a start or seek target, and replaces `Committed` with what the store has.
pub(super) fn prepare_target(
    target: StartAt,
    store: Option<&dyn OffsetStore>,
    group: &str,
    topic: &TopicLogs,
    partition: u32,
) -> Result<StartAt, Error> {
    let log = &topic.logs[partition as usize];

    match target {
        StartAt::Time(_) if !log.config().timestamps => {
            let reason = format!(
                "topic `{}` has no timestamps, so a group cannot go to a time. Choose an offset, \
                 or create the topic with `TopicConfig::timestamps`",
                topic.name
            );
            Err(Error::invalid("start", reason))
        }
        // This search reads from disk and can fail, so it cannot run while the log is retained.
        StartAt::Time(time) if topic.backend != BackendKind::Memory => {
            Ok(StartAt::Offset(log.find_time(time)?))
        }
        StartAt::Committed => {
            let Some(store) = store else {
                let reason = "`StartAt::Committed` needs an offset store";
                return Err(Error::invalid("start", reason));
            };

            let offset = load_offset(store, group, topic, partition)?;
            Ok(offset.map_or(StartAt::Earliest, StartAt::Offset))
        }
        _ => Ok(target),
    }
}

/// Returns the offset of a prepared target in a log that retains `start..end`.
pub(super) fn resolve_target(target: StartAt, log: &Log, start: u64, end: u64) -> u64 {
    let offset = match target {
        StartAt::Earliest | StartAt::Committed => start,
        StartAt::Latest => end,
        StartAt::Offset(offset) => offset,
        StartAt::LastN(count) => end.saturating_sub(count),
        StartAt::Time(time) => log.ring().find_time(start, time).0,
    };

    offset.clamp(start, end)
}

/// Returns a function that does what [`resolve_target`] does, for bounds that never decrease.
pub(super) fn resolver(target: StartAt, log: &Log) -> impl Fn(u64, u64) -> u64 {
    // A search for a time continues where the last one has stopped.
    let searched = Cell::new(0);

    move |start, end| {
        if !matches!(target, StartAt::Time(_)) {
            return resolve_target(target, log, start, end);
        }

        searched.set(resolve_target(target, log, start.max(searched.get()), end));
        searched.get()
    }
}

/// Returns `true` if the log refuses to replay, and a prepared `target` asks for a record before
/// `position`. That does not depend on which records the log, which ends at `end`, still has.
pub(super) fn is_refused_replay(target: StartAt, position: u64, log: &Log, end: u64) -> bool {
    if !log.refuses_replay() {
        return false;
    }

    // A record keeps its timestamp until its slot is overwritten.
    let first = match target {
        StartAt::Time(_) => log.ring().first_in_slots(end),
        _ => 0,
    };

    resolve_target(target, log, first, end) < position
}

//! One function for each kind of event.
//!
//! Any text that a user or a server has written is recorded as a string, which a subscriber escapes.
//! It prints an error or a displayed value as it is, so those could forge a line of the log.

use std::error::Error;
use std::sync::Arc;

#[cfg(feature = "tracing")]
use tracing::{Level, debug, error, info, warn};

use super::origin::Origin;
#[cfg(feature = "tracing")]
use super::subscriber::{emit, emit_off_timer};
#[cfg(feature = "tracing")]
use crate::error::causes::WithCauses;
use crate::error::{Failure, StorageError};
use crate::stats::PartitionStatus;
use crate::stats::close_report::CloseReport;

/// Calls one of tracing's event macros with the fields of an [`Origin`], followed by the others.
#[cfg(feature = "tracing")]
macro_rules! partition_event {
    ($level:ident, $target:literal, $origin:ident, $($rest:tt)+) => {
        $level!(
            target: $target,
            topic = $origin.topic,
            group = $origin.group,
            partition = $origin.partition,
            $($rest)+
        )
    };
}

#[inline]
pub(crate) fn dead_letter(
    origin: Origin<'_>,
    offset: u64,
    attempts: u32,
    kind: &str,
    error: &(dyn Error + Send + Sync + 'static),
) {
    #[cfg(feature = "tracing")]
    emit(|| {
        partition_event!(
            warn,
            "ringlog::dead_letter",
            origin,
            offset,
            attempts,
            kind,
            error = WithCauses(error).to_message(),
            "record dead-lettered"
        );
    });
}

#[inline]
pub(crate) fn storage_failed(error: &StorageError) {
    #[cfg(feature = "tracing")]
    emit(|| error!(target: "ringlog::storage", error = error.to_string(), "storage failed"));
}

/// Reports that opening a directory has discarded its last transaction.
#[inline]
pub(crate) fn rolled_back() {
    #[cfg(feature = "tracing")]
    emit(|| tracing::warn!(target: "ringlog::storage", "last transaction discarded"));
}

/// Reports that a group resumes at `offset`, because the log has lost the records from there up to
/// its `saved` offset.
#[inline]
pub(crate) fn offset_lowered(origin: Origin<'_>, saved: u64, offset: u64) {
    #[cfg(feature = "tracing")]
    emit(|| {
        partition_event!(
            warn,
            "ringlog::storage",
            origin,
            saved,
            offset,
            "offset lowered"
        )
    });
}

/// Reports that the unsettled records from `offset` on have failed and will be retried.
#[inline]
pub(crate) fn retry(origin: Origin<'_>, offset: u64, error: &Failure) {
    #[cfg(feature = "tracing")]
    emit(|| {
        partition_event!(
            debug,
            "ringlog::retry",
            origin,
            offset,
            error = error.to_string(),
            "retry scheduled"
        );
    });
}

/// Reports that the failure of the record at `offset` has halted its partition.
#[inline]
pub(crate) fn halted(origin: Origin<'_>, offset: u64, kind: &str, error: &str) {
    #[cfg(feature = "tracing")]
    emit_off_timer(
        Level::ERROR,
        origin,
        [Some(kind), Some(error)],
        move |origin, [kind, error]| {
            partition_event!(
                error,
                "ringlog::halt",
                origin,
                offset,
                kind,
                error,
                "partition halted"
            );
        },
    );
}

/// Reports the gaps of one member in one partition.
#[derive(Default)]
pub(crate) struct Gaps {
    #[cfg(feature = "tracing")]
    has_warned: bool,
}

impl Gaps {
    /// Reports that `count` records were lost before the one at `offset`.
    #[inline]
    pub(crate) fn report(&mut self, origin: Origin<'_>, member: &str, offset: u64, count: u64) {
        #[cfg(feature = "tracing")]
        emit(|| {
            // A member that is too slow can find a gap before every delivery, so it warns only
            // once.
            if self.has_warned {
                partition_event!(
                    debug,
                    "ringlog::gap",
                    origin,
                    member,
                    offset,
                    count,
                    "records lost"
                );
            } else {
                self.has_warned = true;
                partition_event!(
                    warn,
                    "ringlog::gap",
                    origin,
                    member,
                    offset,
                    count,
                    "records lost"
                );
            }
        });
    }
}

#[inline]
pub(crate) fn lease_expired(origin: Origin<'_>, member: Option<&str>, offset: u64, count: u64) {
    #[cfg(feature = "tracing")]
    emit_off_timer(Level::WARN, origin, [member], move |origin, [member]| {
        partition_event!(
            warn,
            "ringlog::lease",
            origin,
            member,
            offset,
            count,
            "lease expired"
        );
    });
}

#[inline]
pub(crate) fn partition_assigned(origin: Origin<'_>, from: Option<&str>, to: Option<&str>) {
    #[cfg(feature = "tracing")]
    if from.is_some() && to.is_some() {
        emit_off_timer(Level::INFO, origin, [from, to], |origin, [from, to]| {
            partition_event!(
                info,
                "ringlog::rebalance",
                origin,
                from,
                to,
                "partition reassigned"
            );
        });
    } else {
        // Every short-lived subscription gets its partitions and gives them up, which is routine.
        emit_off_timer(Level::DEBUG, origin, [from, to], |origin, [from, to]| {
            partition_event!(
                debug,
                "ringlog::rebalance",
                origin,
                from,
                to,
                "partition reassigned"
            );
        });
    }
}

/// `gating` finds the group that is furthest behind, and is called only if the event is enabled.
#[inline]
pub(crate) fn publisher_blocked(
    topic: &str,
    partition: u32,
    gating: impl Fn() -> Option<(Option<Arc<str>>, PartitionStatus)>,
) {
    #[cfg(feature = "tracing")]
    emit(|| {
        let gating = std::cell::LazyCell::new(gating);
        debug!(
            target: "ringlog::publish",
            topic,
            partition,
            group = gating.as_ref().and_then(|(group, _)| group.as_deref()),
            reason = gating.as_ref().map(|(_, status)| tracing::field::display(status)),
            "publisher blocked"
        );
    });
}

#[inline]
pub(crate) fn closing() {
    #[cfg(feature = "tracing")]
    emit(|| info!(target: "ringlog::close", "broker closing"));
}

#[inline]
pub(crate) fn closed(report: &CloseReport) {
    #[cfg(feature = "tracing")]
    emit(|| {
        if report.is_drained() && report.running_members.is_empty() {
            info!(target: "ringlog::close", "broker closed");
            return;
        }

        warn!(
            target: "ringlog::close",
            unacked = report.unacked(),
            delayed = report.delayed.iter().map(|(_, count)| count).sum::<u64>(),
            running_members = report.running_members.len(),
            store_errors = report.store_errors.len(),
            "broker closed with unfinished work"
        );
    });
}

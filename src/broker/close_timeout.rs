//! When a close gives up.
//!
//! A close with an idle timeout waits in periods of that length. It begins another period if a
//! group in memory has acknowledged part of its backlog. A dead letter is no progress, or an outage
//! would keep the close waiting until every record had failed.
//!
//! Handlers can add to the backlogs, and a cycle of them would never finish. The close therefore
//! takes a *snapshot* of the backlogs, and counts only the acks that are within one:
//!
//! - If a period has only other acks, it takes another snapshot. Each reaches at least one topic
//!   further in a pipeline, so it allows one more for each active topic, and then gives up.
//! - An ack within a snapshot discards all later ones. That record may have been waiting for room
//!   in the next topic, which now has new work.
//!
//! The wait ends, because a snapshot has a finite number of records, and is discarded only when an
//! earlier one shrinks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use crate::group::GroupState;

/// The time limit of a close.
#[derive(Clone, Copy)]
pub(super) enum CloseTimeout {
    /// The limit of the whole wait.
    Fixed(Duration),
    /// The limit of a wait without progress.
    Idle(Duration),
}

impl CloseTimeout {
    pub(super) fn period(self) -> Duration {
        match self {
            Self::Fixed(period) | Self::Idle(period) => period,
        }
    }

    /// Begins to track those of the `groups` whose progress extends this timeout.
    pub(super) fn track(self, groups: &[Arc<GroupState>]) -> BacklogTracker {
        // A backlog must not keep a panic from ending the program.
        let is_extensible = match self {
            Self::Fixed(_) => false,
            Self::Idle(period) => !period.is_zero() && !thread::panicking(),
        };

        let mut tracker = BacklogTracker::default();
        for group in groups {
            // No capacity bounds a backlog in storage, which could take hours even to replay.
            if is_extensible && group.must_finish_before_exit() && !group.topic.has_storage() {
                tracker.backlogs.push(Backlog {
                    group: group.clone(),
                    acked: 0,
                    snapshots: Vec::new(),
                });
            }
        }

        tracker.take_snapshot();
        tracker
    }
}

impl fmt::Display for CloseTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(period) => write!(f, "timeout of {period:?}"),
            Self::Idle(period) => write!(f, "`close_idle_timeout` of {period:?}"),
        }
    }
}

/// Decides whether a close waits for another period. The default tracks no group, and allows none.
#[derive(Default)]
pub(super) struct BacklogTracker {
    backlogs: Vec<Backlog>,
    /// The topics in which a group has acknowledged a record during the close.
    active_topics: HashSet<Arc<str>>,
}

struct Backlog {
    group: Arc<GroupState>,
    /// The group's number of acks when the period began.
    acked: u64,
    /// For each snapshot, that number once the group has acknowledged its backlog of the time.
    snapshots: Vec<u64>,
}

impl BacklogTracker {
    /// Ends a period, and returns `true` if the groups have made progress in it.
    pub(super) fn check_progress(&mut self) -> bool {
        let Some(oldest) = self.oldest_snapshot_with_acks() else {
            return false;
        };
        if oldest > self.active_topics.len() {
            return false;
        }

        // All backlogs have the same number of snapshots.
        if oldest == self.backlogs[0].snapshots.len() {
            self.take_snapshot();
        }
        for backlog in &mut self.backlogs {
            backlog.snapshots.truncate(oldest + 1);
        }
        true
    }

    /// Notes the acks of this period, and returns the index of the oldest snapshot that has one of
    /// them. That is the number of snapshots if none has, and `None` if there was no ack.
    fn oldest_snapshot_with_acks(&mut self) -> Option<usize> {
        let mut indexes = Vec::new();

        for backlog in &mut self.backlogs {
            let before = backlog.acked;
            backlog.acked = count_acks(&backlog.group);

            if backlog.acked > before {
                let finished = backlog.snapshots.iter().take_while(|&&end| end <= before);
                indexes.push(finished.count());

                self.active_topics.insert(backlog.group.topic.name.clone());
            }
        }
        indexes.into_iter().min()
    }

    fn take_snapshot(&mut self) {
        for backlog in &mut self.backlogs {
            // The acks are read last, so that one in between cannot be missing from both counts.
            let unsettled = backlog.group.stats().unacked + backlog.group.unsettled_redrives();
            backlog.acked = count_acks(&backlog.group);

            backlog.snapshots.push(backlog.acked + unsettled);
        }
    }
}

fn count_acks(group: &GroupState) -> u64 {
    group.stats().counters.acked + group.acked_redrives()
}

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
use crate::group::current::RunningHandler;

/// The time that an idle push member gets to stop even after a fixed timeout.
pub(super) const MIN_STOP_TIME: Duration = Duration::from_millis(100);

/// The time limit of a close.
#[derive(Clone, Copy)]
pub(in crate::broker) enum CloseTimeout {
    /// The limit of the whole wait.
    Fixed(Duration),
    /// The limit of a wait without progress.
    Idle(Duration),
}

impl CloseTimeout {
    pub(in crate::broker) fn period(self) -> Duration {
        match self {
            Self::Fixed(period) | Self::Idle(period) => period,
        }
    }

    /// Returns the least time that an idle push member gets to drop its handler, which may flush.
    pub(super) fn time_to_stop(self) -> Duration {
        match self {
            Self::Fixed(_) => MIN_STOP_TIME,
            Self::Idle(period) => period.max(MIN_STOP_TIME),
        }
    }

    /// Returns `true` if the acks of `group` keep a close on this thread waiting.
    fn is_extended_by(self, group: &GroupState) -> bool {
        if !matches!(self, Self::Idle(period) if !period.is_zero()) {
            return false;
        }

        // A handler holds up its own group while it waits, and a panic should end the program soon.
        if RunningHandler::of_broker(group.runtime()).is_some() || thread::panicking() {
            return false;
        }

        // No capacity bounds a backlog in storage, which could take hours even to replay.
        group.must_finish_before_exit() && !group.topic.has_storage()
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

/// What the groups have done in one period.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::broker) enum Activity {
    /// They have worked off part of their backlogs, so another period follows.
    Progress,
    /// They have acknowledged records, but new ones keep arriving.
    EndlessWork,
    /// They have acknowledged nothing that counts.
    Idle,
}

/// Decides whether a close waits for another period.
pub(in crate::broker) struct BacklogTracker {
    backlogs: Vec<Backlog>,
    /// The topics in which a group has acknowledged a record during the close.
    active_topics: HashSet<Arc<str>>,
}

struct Backlog {
    group: Arc<GroupState>,
    /// The group's number of acks when the period began.
    acked: u64,
    /// For each snapshot, the value of `acked` at which all of its records are acknowledged.
    snapshot_ends: Vec<u64>,
}

impl BacklogTracker {
    /// Begins to track those of the `groups` whose progress extends `timeout`.
    pub(in crate::broker) fn new(timeout: CloseTimeout, groups: &[Arc<GroupState>]) -> Self {
        let mut tracker = Self {
            backlogs: Vec::new(),
            active_topics: HashSet::new(),
        };

        for group in groups {
            if timeout.is_extended_by(group) {
                tracker.backlogs.push(Backlog {
                    group: group.clone(),
                    acked: 0,
                    snapshot_ends: Vec::new(),
                });
            }
        }

        tracker.take_snapshot();
        tracker
    }

    pub(in crate::broker) fn end_period(&mut self) -> Activity {
        let Some(oldest) = self.oldest_snapshot_with_acks() else {
            return Activity::Idle;
        };

        // A pipeline needs at most one more snapshot for each topic. So this is a cycle, or is fed by
        // a group that is not tracked.
        if oldest > self.active_topics.len() {
            return Activity::EndlessWork;
        }

        // All backlogs have the same number of snapshots.
        if oldest == self.backlogs[0].snapshot_ends.len() {
            self.take_snapshot();
        } else {
            for backlog in &mut self.backlogs {
                backlog.snapshot_ends.truncate(oldest + 1);
            }
        }
        Activity::Progress
    }

    /// Notes the acks of this period, and returns the index of the oldest snapshot that has one of
    /// them. That is the number of snapshots if none has, and `None` if there was no ack.
    fn oldest_snapshot_with_acks(&mut self) -> Option<usize> {
        let mut indexes = Vec::new();

        for backlog in &mut self.backlogs {
            let before = backlog.acked;
            backlog.acked = count_acks(&backlog.group);

            if backlog.acked > before {
                let finished = backlog
                    .snapshot_ends
                    .iter()
                    .take_while(|&&end| end <= before);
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

            backlog.snapshot_ends.push(backlog.acked + unsettled);
        }
    }
}

fn count_acks(group: &GroupState) -> u64 {
    group.stats().counters.acked + group.acked_redrives()
}

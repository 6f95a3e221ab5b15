//! Stopping the push members during a close.

use std::sync::Arc;
use std::time::Instant;

use super::caller::{Caller, members_of};
use super::timeout::{MIN_STOP_TIME, TimeLimits};
use crate::executor::mode::Waits;
use crate::group::GroupState;

/// The push members that have not stopped in time, each as `topic/group/member`.
#[derive(Default)]
pub(super) struct RunningMembers {
    pub(super) all: Vec<String>,
    /// Those that make the close fail, because an exit would interrupt their handlers.
    pub(super) with_unfinished_work: Vec<String>,
}

/// Stops all push members, and waits until they have dropped their handlers.
pub(super) async fn stop_push_members(
    groups: &[Arc<GroupState>],
    caller: &Caller,
    limits: TimeLimits<'_>,
    last_period: Waits<'_>,
) -> RunningMembers {
    let start = Instant::now();
    let may_wait = limits.may_wait();

    // All members are stopped before the first wait, so that they finish in parallel.
    let mut stopping = members_of(groups);
    stopping.retain(|(_, member)| !member.is_consumer());

    for (group, member) in &stopping {
        group.stop_member(member);
    }

    // The caller's own member cannot stop during this call.
    let mut finished = Vec::new();
    for (_, member) in &stopping {
        if !caller.is(member) {
            finished.push(&member.finished);
        }
    }
    limits.wait_for_members(last_period, &finished).await;
    stopping.retain(|(_, member)| !member.finished.is_cancelled());

    // A paused clock skips to the deadline before an idle member's thread has had a chance to run.
    let has_waited_in_real_time = start.elapsed() >= MIN_STOP_TIME / 2;

    // Unlike a timeout of zero, a dropped future is no decision to do without the last flushes.
    let is_cut_short = limits.is_future_dropped();

    let mut running = RunningMembers::default();
    for (group, member) in stopping {
        let name = format!("{}/{}/{}", group.topic.name, group.name, member.name);

        let is_late = has_waited_in_real_time || group.has_records_in_flight(&member);
        let is_unfinished = is_cut_short || (may_wait && is_late);
        if is_unfinished && !caller.is(&member) && group.must_finish_before_exit() {
            running.with_unfinished_work.push(name.clone());
        }

        // Without a wait, not even an idle member has stopped yet.
        if may_wait || group.membership.is_working(&member) {
            running.all.push(name);
        }
    }
    running
}

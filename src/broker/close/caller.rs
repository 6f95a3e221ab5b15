//! What a close waits for. That depends on its caller, because a handler cannot wait for itself.

use std::ptr;
use std::sync::Arc;

use super::catch_up::{catch_up, count_published, groups_of};
use super::timeout::{BacklogTracker, Cause, TimeLimits};
use crate::backend::Extent;
use crate::broker::context::Context;
use crate::broker::topic::TopicState;
use crate::error::Error;
use crate::executor::mode::Waits;
use crate::group::current::{HandlerKind, RunningHandler};
use crate::group::{GroupState, Member, PartitionView};
use crate::time::Timestamp;

/// The caller of a close, which decides what the close can wait for.
pub(super) struct Caller {
    /// Present if a handler is closing its own broker.
    handler: Option<Arc<RunningHandler>>,
}

/// How a wait for the groups has ended.
pub(super) struct WaitOutcome<'a> {
    pub(super) has_caught_up: bool,
    /// The waits of the last period, which may have time left.
    pub(super) last_period: Waits<'a>,
    /// Why no further period has followed.
    pub(super) cause: Cause,
}

impl Caller {
    pub(super) fn current(context: &Context) -> Self {
        Self {
            handler: RunningHandler::of_broker(&context.runtime),
        }
    }

    pub(super) fn is(&self, member: &Member) -> bool {
        let own = self.handler.as_deref().and_then(RunningHandler::member);
        own.is_some_and(|own| ptr::eq(own, member))
    }

    /// Waits for the groups for one period of the timeout, and again while they make progress.
    pub(super) async fn wait_in_periods<'a>(
        &self,
        context: &'a Context,
        topics: &[Arc<TopicState>],
        limits: TimeLimits<'a>,
    ) -> WaitOutcome<'a> {
        let mut backlogs = BacklogTracker::new(limits, &groups_of(topics));

        loop {
            let waits = limits.begin_period();
            let has_caught_up = self
                .wait_for_last_results(context, topics, limits, waits)
                .await;

            // Even a wait that has succeeded may have skipped a retry that is due in the next period.
            if let Some(cause) = backlogs.end_period() {
                return WaitOutcome {
                    has_caught_up,
                    last_period: waits,
                    cause,
                };
            }
        }
    }

    /// Waits for the groups, and for what the members of ended topics publish when they drop their
    /// handlers. Returns `false` if the groups have not caught up in time.
    async fn wait_for_last_results(
        &self,
        context: &Context,
        topics: &[Arc<TopicState>],
        limits: TimeLimits<'_>,
        waits: Waits<'_>,
    ) -> bool {
        loop {
            // A handler's destructor may publish, so only a pass that began after it is final.
            let mut members = members_of(&groups_of(topics));

            let Ok(published) = self.wait_for_groups(context, topics, waits).await else {
                return false;
            };

            members.retain(|(group, member)| {
                member.has_handler() && has_reached_end(group) && !self.is(member)
            });
            if members.is_empty() {
                return true;
            }

            // A destructor that publishes nothing may be slow, or may wait for a handler that only
            // a later step drops. It must not use up the time that the others have to flush.
            let finished: Vec<_> = members.iter().map(|(_, member)| &member.finished).collect();
            let have_left = limits.wait_for_destructors(waits, &finished).await;
            if !have_left && count_published(context, topics) == published {
                return true;
            }
        }
    }

    /// Waits for the groups that can catch up before the deadline. Returns what [`catch_up`] does.
    pub(super) async fn wait_for_groups(
        &self,
        context: &Context,
        topics: &[Arc<TopicState>],
        waits: Waits<'_>,
    ) -> Result<u64, Error> {
        let deadline = waits.deadline();
        let is_stuck = |view: PartitionView<'_>| self.cannot_wait_for(view, deadline);
        let skip = |view: PartitionView<'_>| view.is_stuck_or_stalled(is_stuck);

        catch_up(context, topics, waits, Extent::Close, skip).await
    }

    /// Waits for the dead-letter hooks that jobs have yet to call, because those may publish. The
    /// close has not waited for the job of a group that is gone.
    pub(super) async fn wait_for_dead_letter_jobs(&self, context: &Context, waits: Waits<'_>) {
        // The caller may be one of those hooks.
        let kind = self.handler.as_ref().map(|handler| handler.kind);
        if kind == Some(HandlerKind::DeadLetterHook) {
            return;
        }

        for finished in context.shutdown().dead_letter_jobs() {
            waits.until_cancelled(&finished).await;
        }
    }

    /// Returns `true` if a group will not advance in a partition while the caller waits.
    fn cannot_wait_for(&self, view: PartitionView<'_>, deadline: Timestamp) -> bool {
        let group = view.group;
        let is_own_group = self.handler.iter().any(|handler| handler.belongs_to(group));
        if is_own_group || view.has_failed() || view.is_idle_in_stored_pause() {
            return true;
        }

        let end = view.log().ring().end();
        if view.waits_beyond(end, deadline) {
            return true;
        }

        !can_be_settled(view)
    }
}

/// Returns `true` if a member, a receipt or a job can settle records of a partition.
fn can_be_settled(view: PartitionView<'_>) -> bool {
    let readers = view.group.membership.readers(view.index);

    // The job comes last, because a member or a receipt can start one just before it is gone.
    !readers.is_empty() || view.has_receipts() || view.has_dead_letter_job()
}

pub(super) fn members_of(groups: &[Arc<GroupState>]) -> Vec<(Arc<GroupState>, Arc<Member>)> {
    let mut members = Vec::new();

    for group in groups {
        for member in group.membership.members() {
            members.push((group.clone(), member));
        }
    }
    members
}

/// Returns `true` if the group's handlers leave by themselves, and the seal should wait for that.
/// A member stays for a late retry, and a group that drops records must not hold up the others.
fn has_reached_end(group: &GroupState) -> bool {
    group.membership.has_topic_ended()
        && !group.settings.window.drops_records()
        && !group.views().any(PartitionView::has_unsettled_records)
}

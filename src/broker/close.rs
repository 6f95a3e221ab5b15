//! Closing a broker's topics.
//!
//! A close takes these steps:
//!
//! 1. It waits until the groups have caught up, while handlers can still publish.
//! 2. It seals the topics, upstream ones first, and waits for the records that were accepted since.
//! 3. It stops the push members.
//! 4. It makes the stored groups read-only, and closes the directory.
//! 5. It writes the offset stores, and closes the connection to a server.
//!
//! No step waits beyond the deadline, except that offset stores and backends get a minimum time.

use std::collections::HashSet;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::catch_up::{add_distinct, append_delayed, catch_up, groups_of, storage_errors};
use super::collectors::wait_and_stop_stalled;
use super::context::Context;
use super::save_offsets::save_offsets;
use super::topic_state::TopicState;
use crate::driver::current::{current_members, running_handlers};
use crate::executor::mode::{Mode, Waits};
use crate::group::deadlock::{self, Blocked, Hold};
use crate::group::{GroupState, Member, MemberKind};
use crate::time::Timestamp;
use crate::types::Extent;
use crate::types::error::Error;
use crate::types::stats::CloseReport;
use crate::types::storage::StorageError;

/// Drains, seals and stops the topics. The caller has already cancelled `context.closing`. Calling
/// this again completes a call whose future was dropped.
pub(super) async fn close(
    context: &Context,
    topics: &[Arc<TopicState>],
    mut waits: Waits<'_>,
    wait_for_consumers: bool,
) -> CloseReport {
    let groups = groups_of(topics);
    let caller = Caller {
        members: current_members(&context.runtime),
        mode: waits.mode,
        waits_for_consumers: wait_for_consumers,
        deadline: waits.deadline(),
    };

    // A publisher may begin to wait for the caller's record, and nothing reports when it does.
    if !caller.holds().is_empty() {
        waits = waits.with_rechecks();
    }

    let is_stuck = |group: &GroupState, partition| caller.cannot_wait_for(group, partition);
    let drain = |waits| drain_for_close(context, topics, waits, is_stuck);
    let has_drained = wait_and_stop_stalled(context, topics, waits, drain)
        .await
        .is_ok();

    // These failures may be over when the backends close, but they explain the unsettled records.
    let mut delays = Vec::new();
    if let (false, Some(remote)) = (has_drained, context.remote_backend.get()) {
        delays = remote.errors();
    }

    // From now on, an ephemeral group that has unsettled records outlives its members.
    for group in groups.iter().filter(|group| group.settings.ephemeral) {
        group.membership.end_drain();
    }

    wait_for_dead_letter_jobs(context, waits).await;
    seal_in_order(context, topics, waits, is_stuck).await;
    context.runtime.sealed.cancel();

    let running_members = stop_push_members(&groups, &caller, waits).await;

    // The storage is about to stop. A later ack or seek would succeed, but a restart would undo it.
    for topic in topics.iter().filter(|topic| topic.backend.is_durable()) {
        for group in topic.groups() {
            if group.settings.is_stored() {
                group.end_delivery();
            }
        }
    }

    let store_errors = close_backends(context, topics, &groups, waits, delays).await;

    CloseReport {
        dropped: count_dropped(topics),
        delayed: count_delayed(topics),
        groups: groups.iter().map(|group| group.stats()).collect(),
        undeclared: context.local_backend().undeclared_groups(),
        running_members,
        store_errors,
        in_progress: false,
    }
}

/// The caller of a close, which cannot wait for anything that waits for it.
struct Caller {
    /// The members whose handlers are closing the broker.
    members: Vec<Arc<Member>>,
    mode: Mode,
    waits_for_consumers: bool,
    deadline: Timestamp,
}

impl Caller {
    fn is(&self, member: &Arc<Member>) -> bool {
        self.members.iter().any(|own| Arc::ptr_eq(own, member))
    }

    /// Returns what the handler or hook that is making the call holds up, if there is one.
    fn holds(&self) -> Vec<Hold> {
        match self.mode {
            Mode::Block => Hold::of_thread(running_handlers()),
            #[cfg(feature = "async")]
            Mode::Suspend => Hold::of_async_handlers(running_handlers()),
            #[cfg(feature = "async")]
            Mode::NoWait => Hold::of_thread(running_handlers()),
        }
    }

    /// Returns `true` if a group will not advance in a partition while the caller waits.
    fn cannot_wait_for(&self, group: &GroupState, partition: u32) -> bool {
        let readers = group.membership.readers(partition);

        let is_in_hook = deadlock::partitions_in_hook(group).contains(&partition);
        if is_in_hook || group.storage_error(partition).is_some() {
            return true;
        }

        let end = group.log(partition).ring().end();
        if group.waits_beyond(partition, end, self.deadline) {
            return true;
        }

        // The receipts come first, because one that is settled meanwhile can start a job.
        let has_only_receipts = readers.is_empty() && self.waits_for_consumers;
        if has_only_receipts && self.awaits_receipts(group, partition) {
            return false;
        }
        if group.has_dead_letter_job(partition) {
            return Blocked::commit_waits_for(self.holds(), group, partition);
        }
        if has_only_receipts {
            return true;
        }

        let is_own = readers.iter().any(|reader| self.is(&reader.member));
        let only_consumers = readers
            .iter()
            .all(|reader| reader.member.kind == MemberKind::Pull);
        if is_own || (only_consumers && !self.waits_for_consumers) {
            return true;
        }

        Blocked::commit_waits_for(self.holds(), group, partition)
    }

    /// Returns `true` if a consumer that has ended still holds records of a partition. It reads no
    /// partition, but its receipts can still be settled.
    fn awaits_receipts(&self, group: &GroupState, partition: u32) -> bool {
        let holders: Vec<_> = group
            .cursor(partition)
            .inspect(|progress| progress.window.holders().collect());

        group.membership.members().iter().any(|member| {
            let has_ended = member.kind == MemberKind::Pull && member.stopping.is_cancelled();
            has_ended && !self.is(member) && holders.contains(&member.id)
        })
    }
}

/// Drains the topics before a close seals them. It does not wait for a partition of a group that
/// `is_stuck`, nor for the stages behind it.
///
/// A consumer that collects records settles the last ones only when it is closed, which needs its
/// topic to be sealed. Handlers may still publish to that topic, so it is sealed only when nothing
/// else is left to wait for. The other topics stay open for what the consumer then publishes.
async fn drain_for_close(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    is_stuck: impl Fn(&GroupState, u32) -> bool,
) -> Result<(), Error> {
    for group in groups_of(topics) {
        group.membership.begin_close();

        // The groups are awaited in turn, and a slow one must not delay the batches of the others.
        for partition in group.partitions() {
            group.make_due(partition, group.log(partition).ring().end());
        }
    }

    // A handler that waits for a group without members must now give up.
    for state in topics {
        state.topic.wake_commit_waiters();
    }

    loop {
        // This is atomic only so that the future is `Send`.
        let has_skipped = AtomicBool::new(false);
        let cannot_advance = |group: &GroupState, partition| {
            let waits_for_seal = group.waits_for_seal(partition);
            has_skipped.fetch_or(waits_for_seal, Relaxed);
            waits_for_seal || is_stuck(group, partition)
        };
        let skip = |group: &GroupState, partition| {
            cannot_advance(group, partition)
                || group.is_stalled_by_upstream(partition, &|up| cannot_advance(up, partition))
        };

        catch_up_for_close(context, topics, waits, skip).await?;
        if !has_skipped.load(Relaxed) {
            return Ok(());
        }

        for topic in topics_to_seal_first(context, topics) {
            topic.seal();
        }
    }
}

/// Calls [`catch_up`]. The records that handlers publish meanwhile may fill batches for half of the
/// timeout. After that, a group that never finishes could keep them from being delivered at all.
async fn catch_up_for_close(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    skip: impl Fn(&GroupState, u32) -> bool,
) -> Result<(), Error> {
    if let Some(first_half) = waits.shortened_to(waits.timeout / 2) {
        let result = catch_up(context, topics, first_half, Extent::Close, &skip).await;
        if result.is_ok() || !first_half.has_expired() {
            return result;
        }

        for group in groups_of(topics) {
            for partition in group.partitions() {
                group.make_due(partition, u64::MAX);
            }
        }
    }

    catch_up(context, topics, waits, Extent::Close, skip).await
}

/// Returns the topics that must be sealed for consumers to settle their collected records.
fn topics_to_seal_first(context: &Context, topics: &[Arc<TopicState>]) -> Vec<Arc<TopicState>> {
    let groups = groups_of(topics);

    let mut needed = HashSet::new();
    let mut waiters = HashSet::new();
    for group in &groups {
        if group
            .partitions()
            .any(|partition| group.waits_for_seal(partition))
        {
            needed.insert(group.topic.log_id);
            waiters.extend(group.membership.waiter_ids());
        }
    }

    // A task that merges several consumers continues only when all of them are closed.
    for group in &groups {
        if group.log(0).ring().is_sealed() {
            continue;
        }

        let ids = group.membership.waiter_ids();
        if ids.iter().any(|id| waiters.contains(id)) {
            needed.insert(group.topic.log_id);
        }
    }

    // A topic that another of them feeds waits for a later round, unless they form a cycle.
    let upstream = &needed - &context.outputs.downstream_of(&needed);
    let ids = if upstream.is_empty() {
        needed
    } else {
        upstream
    };

    let mut chosen = topics.to_vec();
    chosen.retain(|state| ids.contains(&state.topic.log_id));
    chosen
}

/// Waits for the dead-letter hooks that jobs have yet to call, because those may publish. The drain
/// has not waited for the job of a group that is gone.
async fn wait_for_dead_letter_jobs(context: &Context, waits: Waits<'_>) {
    // The caller may be one of those hooks.
    if deadlock::is_building_dead_letter() {
        return;
    }

    for finished in context.runtime.dead_letter_jobs() {
        waits.until_cancelled(&finished).await;
    }
}

/// Seals and drains the topics, each after those that feed it.
///
/// A publish that began before the broker was closing can still succeed until its topic is sealed.
/// In this order, the groups that publish can still forward such a record.
async fn seal_in_order(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    is_stuck: impl Fn(&GroupState, u32) -> bool,
) {
    let skip = |group: &GroupState, partition| {
        is_stuck(group, partition)
            || group.is_stalled_by_upstream(partition, &|upstream| is_stuck(upstream, partition))
    };

    let mut open = topics.to_vec();
    while !open.is_empty() {
        let ids = open.iter().map(|state| state.topic.log_id).collect();
        let downstream = context.outputs.fed_by(&ids);
        let (mut later, mut now): (Vec<_>, Vec<_>) = open
            .into_iter()
            .partition(|state| downstream.contains(&state.topic.log_id));

        // If the topics form a cycle, none of them comes first.
        if now.is_empty() {
            now = mem::take(&mut later);
        }

        append_delayed(&now, waits, Extent::Close).await;
        for topic in &now {
            topic.seal();
        }

        // A record that was accepted after the drain can stall a consumer too. The report shows
        // what is left after a timeout.
        let drain = |waits| catch_up(context, &now, waits, Extent::Close, &skip);
        let _ = wait_and_stop_stalled(context, topics, waits, drain).await;
        open = later;
    }
}

/// Stops all push members, and returns the names of those that are still running at the deadline.
async fn stop_push_members(
    groups: &[Arc<GroupState>],
    caller: &Caller,
    waits: Waits<'_>,
) -> Vec<String> {
    // If the drain has used up the timeout, not even an idle member has the time to finish.
    let has_time = !waits.has_expired();

    // All members are stopped before the first wait, so that they finish in parallel.
    let mut stopping = Vec::new();
    for group in groups {
        for member in group.membership.members() {
            if member.kind != MemberKind::Pull {
                group.stop_member(&member);
                stopping.push((group, member));
            }
        }
    }

    let mut running = Vec::new();
    for (group, member) in stopping {
        let has_finished = !caller.is(&member) && waits.until_cancelled(&member.finished).await;
        if !has_finished && (has_time || group.membership.is_working(&member)) {
            running.push(format!(
                "{}/{}/{}",
                group.topic.name, group.name, member.name
            ));
        }
    }
    running
}

/// Closes the backends and writes the offset stores. Returns their failures and the groups' own.
///
/// `delays` has the failures that have kept the groups from catching up with a server. They are
/// reported only if the server has stored everything, because its errors would name them too.
async fn close_backends(
    context: &Context,
    topics: &[Arc<TopicState>],
    groups: &[Arc<GroupState>],
    waits: Waits<'_>,
    delays: Vec<StorageError>,
) -> Vec<Error> {
    let group_errors = storage_errors(topics, groups);

    let mut errors = context.local_backend().close(waits).await;

    // A group can resume from its offset store, which therefore must not pass the dead letters or
    // the outputs that the directory has failed to store. A remote topic is also durable, but its
    // groups cannot have an offset store.
    let mut saving = groups.to_vec();
    if !errors.is_empty() {
        saving.retain(|group| !group.topic.is_durable());
    }
    let mut store_errors = save_offsets(&saving, waits).await;

    add_distinct(&mut errors, group_errors);

    if let Some(remote) = context.remote_backend.get() {
        let unfinished = remote.close(waits).await;
        errors.extend(if unfinished.is_empty() {
            delays
        } else {
            unfinished
        });
    }

    store_errors.extend(errors.into_iter().map(Error::from));
    store_errors
}

/// Returns the topics that have delayed records only in memory, with the number of those.
pub(super) fn count_delayed(topics: &[Arc<TopicState>]) -> Vec<(String, u64)> {
    count_by_topic(topics, TopicState::unstored_delayed)
}

/// Returns the topics that have dropped records, with the number of those.
fn count_dropped(topics: &[Arc<TopicState>]) -> Vec<(String, u64)> {
    count_by_topic(topics, |state| {
        let partitions = state.partition_stats();
        let mut dropped = partitions.iter().map(|stats| stats.dropped).sum();

        // No later run can deliver these records.
        if state.backend.is_durable() {
            for log in state.topic.logs.iter() {
                dropped += log.backlog_only_in_ring();
            }
        }
        dropped
    })
}

fn count_by_topic(
    topics: &[Arc<TopicState>],
    count: impl Fn(&TopicState) -> u64,
) -> Vec<(String, u64)> {
    let mut counts = Vec::new();
    for state in topics {
        let count = count(state);
        if count > 0 {
            counts.push((state.topic.name.to_string(), count));
        }
    }
    counts
}

//! Draining and closing a broker's topics.

use std::cell::Cell;
use std::collections::HashSet;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Duration;

use super::collectors::Snapshot;
use super::context::Context;
use super::topic_state::TopicState;
use crate::driver::push::{current_member, running_worker};
use crate::executor::mode::{Mode, Waits};
use crate::executor::{Job, Step};
use crate::group::deadlock::{self, Blocked, Hold};
use crate::group::{GroupState, Member, MemberKind};
use crate::sync::Mutex;
use crate::types::Extent;
use crate::types::error::Error;
use crate::types::stats::CloseReport;
use crate::types::storage::StorageError;
use crate::wait::CancellationToken;

/// The time that offset stores get even if delivery has used the whole timeout.
const MIN_SAVE_TIME: Duration = Duration::from_millis(100);

/// The shortest timeout with which a close stops stalled consumers before its deadline. Under a
/// shorter one, a delay in scheduling could look like a stall, and fail a close that would succeed.
const MIN_TIMEOUT_FOR_STALLS: Duration = Duration::from_secs(1);

/// Returns what the handler or hook that is making a call holds up, if there is one.
fn holds_of_caller(mode: Mode) -> Vec<Hold> {
    match mode {
        Mode::Block => Hold::of_thread(running_worker()),
        #[cfg(feature = "async")]
        Mode::Suspend => Hold::of_async_handler(running_worker()).unwrap_or_default(),
        #[cfg(feature = "async")]
        Mode::NoWait => Hold::of_thread(running_worker()),
    }
}

/// Waits until the delayed records are in their logs. Returns `false` on timeout.
async fn append_delayed(topics: &[Arc<TopicState>], waits: Waits<'_>, extent: Extent) -> bool {
    let mut is_done = true;
    for queue in topics.iter().filter_map(|topic| topic.delay_queue()) {
        is_done &= match extent {
            Extent::All => waits.until(queue.until_empty()).await.is_ok(),
            Extent::Close => waits.until(queue.flush()).await.is_ok(),
        };
    }
    is_done
}

/// Returns the topics that have delayed records, with the number of those.
pub(super) fn count_delayed(topics: &[Arc<TopicState>]) -> Vec<(String, u64)> {
    let counts = topics
        .iter()
        .map(|state| (state.topic.name.to_string(), state.delayed()));
    counts.filter(|&(_, count)| count > 0).collect()
}

/// Waits until the groups have committed everything and nothing more was published meanwhile. It
/// does not wait for a partition of a group while `skip` is true. Returns `false` on timeout.
///
/// A stage publishes its output before it commits its input. So if a pass finds every group caught
/// up and no log has grown during it, no record is between two topics. The delay queues are checked
/// after the groups for the same reason.
#[cfg_attr(not(feature = "jetstream"), expect(unused_variables))]
pub(super) async fn drain(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    extent: Extent,
    skip: impl Fn(&GroupState, u32) -> bool,
) -> bool {
    let published = || topics.iter().map(|topic| topic.published()).sum::<u64>();
    #[cfg(feature = "jetstream")]
    let published = || published() + context.connection.get().map_or(0, |c| c.published());
    loop {
        let before = published();
        #[cfg(feature = "jetstream")]
        if !context.synchronize_remote(waits, extent).await {
            return false;
        }
        for topic in topics {
            for group in topic.groups() {
                for partition in group.partitions() {
                    let end = group.log(partition).ring().end();
                    let condition = group.has_committed(partition, end, || skip(&group, partition));
                    if waits.until(condition).await.is_err() {
                        return false;
                    }
                }
            }
        }
        if !append_delayed(topics, waits, extent).await {
            return false;
        }
        if published() == before {
            return true;
        }
        if waits.has_expired() {
            return false;
        }
        // Publishers on other threads can keep this loop running although it never has to wait.
        #[cfg(feature = "async")]
        if waits.mode == Mode::Suspend {
            yield_to_executor().await;
        }
    }
}

#[cfg(feature = "async")]
fn yield_to_executor() -> impl Future<Output = ()> {
    use std::task::Poll;

    let mut has_yielded = false;
    std::future::poll_fn(move |cx| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Drains the topics before a close seals them. It does not wait for a partition of a group that
/// `is_stuck`, nor for the stages behind it. Returns `false` on timeout.
///
/// A consumer that collects records settles the last ones only when it is closed, which needs its
/// topic to be sealed. Handlers may still publish to that topic, so it is sealed only when nothing
/// else is left to wait for. The other topics stay open for what the consumer then publishes.
async fn drain_for_close(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    is_stuck: impl Fn(&GroupState, u32) -> bool,
) -> bool {
    for group in topics.iter().flat_map(|topic| topic.groups()) {
        group.membership.begin_close();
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

        if !drain(context, topics, waits, Extent::Close, skip).await {
            return false;
        }
        if !has_skipped.load(Relaxed) {
            return true;
        }

        for topic in topics_to_seal_first(context, topics) {
            topic.seal();
        }
    }
}

/// Does what [`drain_for_close`] does, and stops the consumers that stall for half of the timeout;
/// see [`super::collectors`].
///
/// The first check leaves them a quarter of the timeout to settle what they have collected. The
/// second is at the deadline, and only keeps them from waiting forever. A timeout below
/// `MIN_TIMEOUT_FOR_STALLS` has only the second check.
async fn drain_and_stop_stalled(
    context: &Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    is_stuck: impl Fn(&GroupState, u32) -> bool + Copy,
) -> bool {
    if waits.timeout.is_zero() || waits.timeout == Duration::MAX {
        return drain_for_close(context, topics, waits, is_stuck).await;
    }

    let mut for_first_check = None;
    let mut for_second_check = None;

    for quarter in 1..=3 {
        let Some(part) = waits.shortened_to(waits.timeout / 4) else {
            break;
        };
        if drain_for_close(context, topics, part, is_stuck).await {
            return true;
        }

        // A wait also ends if its thread may not block, which shows nothing about a consumer.
        if !part.has_expired() {
            break;
        }

        if quarter == 1 {
            for_first_check = Some(Snapshot::take(topics));
        } else if quarter == 2 {
            for_second_check = Some(Snapshot::take(topics));
        } else if let Some(snapshot) = &for_first_check {
            if waits.timeout >= MIN_TIMEOUT_FOR_STALLS {
                snapshot.stop_stalled(context);
            }
        }
    }

    if drain_for_close(context, topics, waits, is_stuck).await {
        return true;
    }

    // If a delay has used up the second quarter, the first snapshot is the only one.
    if let Some(snapshot) = for_second_check
        .or(for_first_check)
        .filter(|_| waits.has_expired())
    {
        snapshot.stop_stalled_with_backlog();
    }
    false
}

/// Returns the topics that must be sealed for consumers to settle their collected records.
fn topics_to_seal_first(context: &Context, topics: &[Arc<TopicState>]) -> Vec<Arc<TopicState>> {
    let mut needed = HashSet::new();
    let mut waiters = HashSet::new();
    let groups = Vec::from_iter(topics.iter().flat_map(|topic| topic.groups()));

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
    for group in groups
        .iter()
        .filter(|group| !group.log(0).ring().is_sealed())
    {
        if group
            .membership
            .waiter_ids()
            .iter()
            .any(|id| waiters.contains(id))
        {
            needed.insert(group.topic.log_id);
        }
    }

    // A topic that another of them feeds waits for a later round, unless they form a cycle.
    let upstream = &needed - &context.stages.downstream_of(&needed);
    let chosen = if upstream.is_empty() {
        needed
    } else {
        upstream
    };

    topics
        .iter()
        .filter(|state| chosen.contains(&state.topic.log_id))
        .cloned()
        .collect()
}

/// Drains, seals and stops the topics. The caller has already cancelled `context.closing`. Calling
/// this again completes a call whose future was dropped.
pub(super) async fn close(
    context: &Context,
    all_topics: &[Arc<TopicState>],
    waits: Waits<'_>,
    wait_for_consumers: bool,
) -> CloseReport {
    let mut topics = all_topics.to_vec();
    let groups: Vec<_> = topics.iter().flat_map(|topic| topic.groups()).collect();
    // A handler that closes the broker cannot wait for its own member.
    let caller = current_member(&context.runtime);
    let is_caller = |member: &Arc<Member>| caller.as_ref().is_some_and(|c| Arc::ptr_eq(c, member));
    // Nor can it wait for a publisher that waits for it. Nothing reports when such a wait begins.
    let waits = if holds_of_caller(waits.mode).is_empty() {
        waits
    } else {
        waits.with_rechecks()
    };
    let waits_for_caller = |group: &GroupState, partition| {
        Blocked::commit_waits_for(holds_of_caller(waits.mode), group, partition)
    };
    // A consumer that has ended reads no partition, but its receipts can still be settled.
    let is_settling = |member: &Arc<Member>| {
        member.kind == MemberKind::Pull && member.stopping.is_cancelled() && !is_caller(member)
    };
    let is_stuck = |group: &GroupState, partition| {
        let readers = group.membership.readers(partition);
        let is_in_hook = deadlock::partitions_in_hook(group).contains(&partition);
        if is_in_hook || group.storage_error(partition).is_some() {
            return true;
        } else if readers.is_empty() && wait_for_consumers {
            let holders: Vec<_> = group
                .cursor(partition)
                .inspect(|progress| progress.window.holders().collect());
            let members = group.membership.members();
            return !members
                .iter()
                .any(|m| is_settling(m) && holders.contains(&m.id));
        }
        readers.iter().any(|reader| is_caller(&reader.member))
            || readers
                .iter()
                .all(|r| r.member.kind == MemberKind::Pull && !wait_for_consumers)
            || waits_for_caller(group, partition)
    };
    let skip = |group: &GroupState, partition| {
        is_stuck(group, partition)
            || group.is_stalled_by_upstream(partition, &|upstream| is_stuck(upstream, partition))
    };
    #[cfg_attr(not(feature = "jetstream"), expect(unused_variables))]
    let has_drained = drain_and_stop_stalled(context, &topics, waits, is_stuck).await;
    #[cfg(feature = "jetstream")]
    let obstacles = if has_drained {
        Vec::new()
    } else {
        context.remote_errors()
    };

    // From now on, an ephemeral group that has unsettled records outlives its members.
    for group in groups.iter().filter(|group| group.settings.ephemeral) {
        group.membership.end_drain();
    }

    // A publish that began before the broker was closing can still succeed until its topic is
    // sealed. Seal upstream topics first, so that stages can forward such a record.
    while !topics.is_empty() {
        let open: HashSet<_> = topics.iter().map(|state| state.topic.log_id).collect();
        let downstream = context.stages.fed_by(&open);
        let (mut later, mut now): (Vec<_>, Vec<_>) = topics
            .into_iter()
            .partition(|state| downstream.contains(&state.topic.log_id));
        if now.is_empty() {
            now = mem::take(&mut later);
        }
        append_delayed(&now, waits, Extent::Close).await;
        now.iter().for_each(|topic| topic.seal());
        drain(context, &now, waits, Extent::Close, skip).await;
        topics = later;
    }

    let mut stopping = Vec::new();
    for group in &groups {
        for member in group
            .membership
            .members()
            .into_iter()
            .filter(|m| m.kind != MemberKind::Pull)
        {
            group.stop_member(&member);
            stopping.push((group, member));
        }
    }
    let mut running_members = Vec::new();
    for (group, member) in stopping {
        if is_caller(&member) || !waits.until_cancelled(&member.finished).await {
            running_members.push(format!(
                "{}/{}/{}",
                group.topic.name, group.name, member.name
            ));
        }
    }

    // The storage is about to stop. A later ack or seek would succeed, but a restart would undo it.
    for topic in all_topics.iter().filter(|topic| topic.stored.is_some()) {
        for group in topic
            .groups()
            .iter()
            .filter(|group| group.settings.is_stored())
        {
            group.make_read_only();
        }
    }

    let mut store_errors = save_offsets(&groups, waits).await;
    let failures = storage_errors(&groups);
    #[cfg(feature = "durable")]
    let failures = {
        let last = context
            .close_storage(waits)
            .await
            .filter(|error| !failures.contains(error));
        Vec::from_iter(last.into_iter().chain(failures))
    };
    store_errors.extend(failures.into_iter().map(Error::from));
    #[cfg(feature = "jetstream")]
    store_errors.extend(
        context
            .close_remote(waits, obstacles)
            .await
            .into_iter()
            .map(Error::from),
    );
    let dropped = all_topics.iter().filter_map(|state| {
        let count = state.topic.logs.iter().map(|log| log.stats().dropped).sum();
        (count > 0).then(|| (state.topic.name.to_string(), count))
    });
    CloseReport {
        dropped: dropped.collect(),
        delayed: count_delayed(all_topics),
        groups: groups.iter().map(|g| g.stats()).collect(),
        running_members,
        store_errors,
        in_progress: false,
    }
}

/// Returns the distinct failures of storage that keep any of the groups from advancing.
pub(super) fn storage_errors(groups: &[Arc<GroupState>]) -> Vec<StorageError> {
    let mut errors = Vec::new();
    for group in groups {
        for error in group
            .partitions()
            .filter_map(|partition| group.storage_error(partition))
        {
            errors.extend((!errors.contains(&error)).then_some(error));
        }
    }
    errors
}

/// Saves offsets in a task, so that a store that blocks cannot keep `close` from returning.
async fn save_offsets(groups: &[Arc<GroupState>], waits: Waits<'_>) -> Vec<Error> {
    let groups: Vec<_> = groups
        .iter()
        .filter(|g| g.settings.store.is_some())
        .cloned()
        .collect();
    if groups.is_empty() {
        return Vec::new();
    }
    let (errors, done) = (Arc::new(Mutex::new(Vec::new())), CancellationToken::new());
    let job = SaveOffsets {
        groups,
        errors: errors.clone(),
        done: done.clone(),
    };
    if let Err(error) = waits.runtime.spawn("ringlog-offsets", job) {
        return vec![error];
    }
    let finished = waits
        .for_at_least(MIN_SAVE_TIME)
        .until_cancelled(&done)
        .await;
    let mut errors = mem::take(&mut *errors.lock());
    errors.extend((!finished).then(|| Error::OffsetStore(Arc::new(Error::TimedOut))));
    errors
}

thread_local! {
    /// Whether this thread is calling offset stores for a close.
    static IS_SAVING: Cell<bool> = const { Cell::new(false) };
}

/// Returns `true` if the caller is an offset store for which a close is waiting.
pub(super) fn is_saving_offsets() -> bool {
    IS_SAVING.get()
}

struct SaveOffsets {
    groups: Vec<Arc<GroupState>>,
    errors: Arc<Mutex<Vec<Error>>>,
    done: CancellationToken,
}

impl Job for SaveOffsets {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        let was_saving = IS_SAVING.replace(true);
        for error in self
            .groups
            .drain(..)
            .filter_map(|group| group.save_offsets().err())
        {
            self.errors.lock().push(error);
        }
        IS_SAVING.set(was_saving);

        self.done.cancel();
        Step::Done
    }
}

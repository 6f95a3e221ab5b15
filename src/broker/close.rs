//! Draining and closing a broker's topics.

use std::collections::HashSet;
use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::context::Context;
use super::topic_state::TopicState;
use crate::driver::push::current_member;
use crate::executor::{Job, Runtime, Step};
use crate::group::{Group, Member, MemberKind};
use crate::sync::Mutex;
use crate::types::error::Error;
use crate::types::stats::CloseReport;
use crate::wait::{CancellationToken, Wait};

/// The time that offset stores get even if delivery has used the whole timeout.
const MIN_SAVE_TIME: Duration = Duration::from_millis(100);

/// Waits until the groups have committed everything and nothing more was published meanwhile. It
/// does not wait for a partition of a group while `skip` is true. Returns `false` on timeout.
///
/// A stage publishes its output before it commits its input. So if a pass finds every group caught
/// up and no log has grown during it, no record is between two topics.
pub(super) fn drain(
    topics: &[Arc<TopicState>],
    wait: &Wait<'_>,
    skip: impl Fn(&Group, u32) -> bool,
) -> bool {
    let published = || topics.iter().map(|topic| topic.published()).sum::<u64>();
    loop {
        let before = published();
        for group in topics.iter().flat_map(|topic| topic.groups()) {
            for partition in group.partitions() {
                let end = group.log(partition).ring().end();
                if group.wait_committed(partition, end, wait, || skip(&group, partition)).is_err() {
                    return false;
                }
            }
        }
        if published() == before {
            return true;
        }
        if wait.clock.now() >= wait.deadline {
            return false;
        }
    }
}

/// Drains, seals and stops the topics. The caller has already cancelled `context.closing`.
pub(super) fn close(
    context: &Context,
    all_topics: &[Arc<TopicState>],
    timeout: Duration,
    wait_for_consumers: bool,
) -> CloseReport {
    let wait = context.runtime.wait(timeout);
    let mut topics = all_topics.to_vec();
    let groups: Vec<_> = topics.iter().flat_map(|topic| topic.groups()).collect();
    // A handler that closes the broker cannot wait for its own member.
    let caller = current_member(&context.runtime);
    let is_caller = |member: &Arc<Member>| caller.as_ref().is_some_and(|c| Arc::ptr_eq(c, member));
    let skip = |group: &Group, partition| {
        let readers = group.membership.readers(partition);
        readers.iter().any(|reader| is_caller(&reader.member))
            || readers.iter().all(|r| r.member.kind == MemberKind::Pull && !wait_for_consumers)
    };
    drain(&topics, &wait, skip);

    // A publish that began before the broker was closing can still succeed until its topic is
    // sealed. Seal upstream topics first, so that stages can forward such a record.
    while !topics.is_empty() {
        let open: HashSet<_> = topics.iter().map(|state| state.topic.log_id).collect();
        let downstream = context.stages.fed_by(&open);
        let (mut later, mut now): (Vec<_>, Vec<_>) =
            topics.into_iter().partition(|state| downstream.contains(&state.topic.log_id));
        if now.is_empty() {
            now = mem::take(&mut later);
        }
        now.iter().for_each(|topic| topic.seal());
        drain(&now, &wait, skip);
        topics = later;
    }

    let mut stopping = Vec::new();
    for group in &groups {
        for member in group.membership.members().into_iter().filter(|m| m.kind != MemberKind::Pull)
        {
            group.stop_member(&member);
            stopping.push((group, member));
        }
    }
    stopping.retain(|(_, member)| is_caller(member) || !wait.until_cancelled(&member.finished));
    let running_members = stopping
        .iter()
        .map(|(group, member)| format!("{}/{}/{}", group.topic.name, group.name, member.name))
        .collect();
    let store_errors = save_offsets(&context.runtime, &groups, wait);
    let dropped = all_topics.iter().filter_map(|state| {
        let count = state.topic.logs.iter().map(|log| log.stats().dropped).sum();
        (count > 0).then(|| (state.topic.name.to_string(), count))
    });
    CloseReport {
        dropped: dropped.collect(),
        groups: groups.iter().map(|g| g.stats()).collect(),
        running_members,
        store_errors,
    }
}

/// Saves offsets in a task, so that a store that blocks cannot keep `close` from returning.
fn save_offsets(runtime: &Runtime, groups: &[Arc<Group>], wait: Wait<'_>) -> Vec<Error> {
    let groups: Vec<_> = groups.iter().filter(|g| g.settings.store.is_some()).cloned().collect();
    if groups.is_empty() {
        return Vec::new();
    }
    let (errors, done) = (Arc::new(Mutex::new(Vec::new())), CancellationToken::new());
    let job = SaveOffsets { groups, errors: errors.clone(), done: done.clone() };
    if let Err(error) = runtime.spawn("ringlog-offsets", job) {
        return vec![error];
    }
    let deadline = wait.deadline.max(runtime.wait(MIN_SAVE_TIME).deadline);
    let finished = Wait { deadline, ..wait }.until_cancelled(&done);
    let mut errors = mem::take(&mut *errors.lock());
    errors.extend((!finished).then(|| Error::Store(Arc::new(Error::TimedOut))));
    errors
}

struct SaveOffsets {
    groups: Vec<Arc<Group>>,
    errors: Arc<Mutex<Vec<Error>>>,
    done: CancellationToken,
}

impl Job for SaveOffsets {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        for error in self.groups.drain(..).filter_map(|group| group.save_offsets().err()) {
            self.errors.lock().push(error);
        }
        self.done.cancel();
        Step::Done
    }
}

//! The four steps of the [protocol](super#protocol).

use std::mem;
use std::sync::{Arc, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::blockers::blockers_of_each;
use super::call::{Awaited, BlockedCall};
use super::hold::Hold;
use crate::executor::Runtime;
use crate::executor::mode::{Mode, Waits};
use crate::group::blocked_calls::{BlockedCalls, address};
use crate::group::{GroupState, TopicLogs};
use crate::types::error::Error;
use crate::wait::Sleep;

/// How often a task repeats its check while a deadlock is possible. A paused runtime stops at each
/// of these times as it skips ahead, so the interval is long.
const TASK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The lock of step 4. It is global because a cycle can include topics of several brokers.
static REPORTING: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// Whether a call would wait for something that cannot happen until it returns.
pub(crate) enum Deadlock {
    No,
    /// It could become so without anything waking the caller.
    Possible,
    Certain,
}

/// Returns the longest sleep of a call whose deadlock is [possible](Deadlock::Possible).
pub(crate) fn until_next_check(runtime: &Runtime, is_task: bool) -> Sleep {
    // A recheck in real time would keep a paused runtime from skipping ahead.
    if is_task {
        let now = runtime.clock.now();
        return Sleep::until(now.saturating_add(TASK_CHECK_INTERVAL));
    }

    Sleep {
        recheck: true,
        ..Sleep::UNTIL_WOKEN
    }
}

/// Keeps a call registered as blocked until it is dropped.
pub(crate) struct Blocked(Arc<BlockedCall>);

impl Blocked {
    /// Registers a call (step 1).
    pub(crate) fn register(call: BlockedCall) -> Self {
        let call = Arc::new(call);

        for list in lists_of(&call) {
            list.insert(&call);
        }

        Self(call)
    }

    fn unregister(&self) {
        for list in lists_of(&self.0) {
            list.remove(&self.0);
        }
    }

    /// Waits until `condition` holds, or fails if that would be a deadlock.
    ///
    /// This is for a call that only observes, such as a drain. Unlike a publish, it makes no
    /// attempts, so it can stay registered throughout.
    pub(crate) async fn wait_for(
        call: BlockedCall,
        waits: Waits<'_>,
        mut condition: impl FnMut(Option<&Waker>) -> Result<(), Sleep>,
    ) -> Result<(), Error> {
        // A call that holds nothing up cannot be part of a cycle.
        let blocked = if call.holds.is_empty() {
            None
        } else {
            Some(Self::register(call))
        };

        let is_task = waits.mode != Mode::Block;
        let mut result = Ok(());
        let check = |waker: Option<&Waker>| {
            let Err(sleep) = condition(waker) else {
                return Ok(());
            };

            match blocked.as_ref().map_or(Deadlock::No, Self::check) {
                Deadlock::No => Err(sleep),
                Deadlock::Possible => Err(sleep.earlier(until_next_check(waits.runtime, is_task))),
                Deadlock::Certain => {
                    result = Err(Error::WouldDeadlock);
                    Ok(())
                }
            }
        };

        waits.until(check).await.map_err(|_| Error::TimedOut)?;
        result
    }

    /// Returns `true` if `group` cannot commit all of a partition until a caller that has `holds`
    /// returns.
    pub(crate) fn commit_waits_for(holds: Vec<Hold>, group: &GroupState, partition: u32) -> bool {
        if holds.is_empty() {
            return false;
        }
        let Some(group) = group.this.upgrade() else {
            return false;
        };

        let call = Self::register(BlockedCall {
            topic: group.topic.clone(),
            partition,
            awaited: Awaited::commit(&group, group.log(partition).ring().end()),
            // Calls ignore those with a shorter time limit, so this one makes no other call fail.
            time_limit: Duration::ZERO,
            holds,
            cancelled_by: None,
            backpressure: None,
        });

        matches!(call.check(), Deadlock::Certain)
    }

    pub(crate) fn awaited(&self) -> Awaited {
        self.0.awaited
    }

    /// Checks whether the call waits for itself. If that is certain, the call must fail.
    pub(crate) fn check(&self) -> Deadlock {
        loop {
            let Some(mut calls) = self.collect_calls() else {
                return Deadlock::No;
            };

            // A call that times out before this one ends the cycle by itself.
            calls.retain(|call| call.time_limit >= self.0.time_limit);

            // An ack that commits nothing can complete the cycle without waking any of its calls,
            // so the caller must check again.
            let blockers = remove_calls_that_can_proceed(&mut calls);
            if !self.is_on_cycle(&calls, &blockers) {
                return Deadlock::Possible;
            }

            // Step 4. If one of the calls has unregistered, what step 3 read may be out of date.
            let _reporting = REPORTING.lock().unwrap_or_else(PoisonError::into_inner);
            if calls.iter().all(is_registered) {
                self.unregister();
                return Deadlock::Certain;
            }
        }
    }

    /// Performs step 2. Returns `None` if the call does not find itself.
    fn collect_calls(&self) -> Option<Vec<Arc<BlockedCall>>> {
        let topics = reachable_topics(&self.0.topic);

        // Most waits are plain backpressure, and end here without copying any call.
        let is_reached = |hold: &Hold| contains(&topics, &hold.group.topic);
        if !self.0.holds.iter().any(is_reached) {
            return None;
        }

        let mut calls = Vec::new();
        for topic in &topics {
            calls.extend(topic.blocked_calls.to_vec::<BlockedCall>());
        }

        // A call that holds up groups of several topics is in the list of each.
        calls.sort_unstable_by_key(address);
        calls.dedup_by_key(|call| address(call));

        Some(calls)
    }

    /// Returns `true` if following the `blockers` of `calls` leads from this call back to it.
    ///
    /// A call that only waits behind a cycle is not on it. It continues once a call of that cycle
    /// has failed.
    fn is_on_cycle(&self, calls: &[Arc<BlockedCall>], blockers: &[Vec<usize>]) -> bool {
        debug_assert_eq!(calls.len(), blockers.len());

        let Some(own) = calls.iter().position(|call| Arc::ptr_eq(call, &self.0)) else {
            return false;
        };

        let mut is_reached = vec![false; calls.len()];
        let mut frontier = blockers[own].clone();

        while let Some(index) = frontier.pop() {
            if !is_reached[index] {
                is_reached[index] = true;
                frontier.extend(&blockers[index]);
            }
        }

        is_reached[own]
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.unregister();
    }
}

/// Returns the lists in which a call registers: those of the topics whose groups it holds up.
fn lists_of(call: &BlockedCall) -> impl Iterator<Item = &BlockedCalls> {
    call.holds
        .iter()
        .map(|hold| &hold.group.topic.blocked_calls)
}

fn is_registered(call: &Arc<BlockedCall>) -> bool {
    lists_of(call).all(|list| list.contains(call))
}

/// Returns `first`, the topics that its registered calls wait for, and so on.
fn reachable_topics(first: &Arc<TopicLogs>) -> Vec<Arc<TopicLogs>> {
    let mut topics = vec![first.clone()];
    let mut visited = 0;

    while let Some(topic) = topics.get(visited).cloned() {
        topic.blocked_calls.visit(|call: &BlockedCall| {
            if !contains(&topics, &call.topic) {
                topics.push(call.topic.clone());
            }
        });
        visited += 1;
    }

    topics
}

fn contains(topics: &[Arc<TopicLogs>], topic: &Arc<TopicLogs>) -> bool {
    topics.iter().any(|known| Arc::ptr_eq(known, topic))
}

/// Performs the removals of step 3, and returns the blockers of each call that remains.
fn remove_calls_that_can_proceed(calls: &mut Vec<Arc<BlockedCall>>) -> Vec<Vec<usize>> {
    loop {
        let all_blockers = blockers_of_each(calls);
        if !all_blockers.iter().any(Vec::is_empty) {
            return all_blockers;
        }

        // A call without blockers will return, which may let others proceed in the next round.
        for (call, blockers) in mem::take(calls).into_iter().zip(all_blockers) {
            if !blockers.is_empty() {
                calls.push(call);
            }
        }
    }
}

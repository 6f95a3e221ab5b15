//! Finding the consumers that keep a close waiting because they wait for their own acks.
//!
//! A consumer that *collects* records settles them only when it has enough, or when it is closed.
//! It is stuck if its next record needs one of those acks, as can happen in key order, at
//! `max_in_flight` or in a full topic. It is also stuck if its task is waiting for a consumer of
//! another topic too.
//!
//! A consumer whose records are being processed on other tasks makes exactly the same calls, but
//! must be allowed to receive its whole backlog. Only time distinguishes the two. Once a consumer
//! has asked for more while it holds records, a close therefore takes snapshots at intervals. It
//! stops the consumers that have neither received nor settled anything for two intervals.
//!
//! `run` and `until_settled` declare that a consumer collects nothing, so it is never stopped.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::topic_state::TopicState;
use crate::executor::mode::Waits;
use crate::group::{Collected, GroupState, Member};
use crate::types::error::Error;

/// The longest interval between snapshots. Two of them are as long as a publisher waits by default.
const MAX_INTERVAL: Duration = Duration::from_secs(15);

/// The shortest timeout with which a close stops stalled consumers before its deadline. Under a
/// shorter one, a delay in scheduling could look like a stall, and fail a close that would succeed.
const MIN_TIMEOUT_FOR_STALLS: Duration = Duration::from_secs(1);

/// Calls `drain` until it succeeds or `waits` end, and stops the consumers that stall meanwhile.
pub(super) async fn wait_and_stop_stalled<'a, F: Future<Output = Result<(), Error>>>(
    context: &'a Context,
    topics: &[Arc<TopicState>],
    waits: Waits<'a>,
    drain: impl Fn(Waits<'a>) -> F,
) -> Result<(), Error> {
    let interval = MAX_INTERVAL.min(waits.timeout / 4);
    if interval.is_zero() {
        return drain(waits).await;
    }

    // A close needs no timer of its own until some consumer may be collecting.
    let collecting = &context.runtime.collecting;
    let result = drain(waits.cancelled_by([Some(collecting), None, None])).await;
    if result.is_ok() || !collecting.is_cancelled() {
        return result;
    }

    let mut snapshots = VecDeque::from([Snapshot::take(topics)]);
    while let Some(part) = waits.shortened_to(interval) {
        if drain(part).await.is_ok() {
            return Ok(());
        }

        // A wait also ends if its thread may not block, which shows nothing about a consumer.
        if !part.has_expired() {
            break;
        }

        if snapshots.len() == 2 {
            if waits.timeout >= MIN_TIMEOUT_FOR_STALLS {
                snapshots[0].stop_stalled(context);
            }
            snapshots.pop_front();
        }
        snapshots.push_back(Snapshot::take(topics));
    }

    // It is too late for this close, but a stalled consumer must not wait forever. A single
    // snapshot may be too recent to show a stall.
    let result = drain(waits).await;
    if result.is_err() && waits.has_expired() && snapshots.len() == 2 {
        snapshots[0].stop_stalled_with_backlog();
    }
    result
}

/// The state of every consumer that may collect records, at one time.
struct Snapshot(Vec<ConsumerState>);

struct ConsumerState {
    topic: Arc<TopicState>,
    group: Arc<GroupState>,
    member: Arc<Member>,
    /// The number of records that have been published to the topic.
    published: u64,
    /// The records that the consumer has in flight, if it has collected all of them.
    collected: Option<Vec<Collected>>,
}

impl Snapshot {
    /// Records the state of the consumers of `topics`.
    fn take(topics: &[Arc<TopicState>]) -> Self {
        let mut consumers = Vec::new();

        for topic in topics {
            for group in topic.groups() {
                for member in group.membership.members() {
                    if !member.may_collect() {
                        continue;
                    }

                    consumers.push(ConsumerState {
                        topic: topic.clone(),
                        group: group.clone(),
                        published: topic.published(),
                        collected: group.collected_by(member.id),
                        member,
                    });
                }
            }
        }

        Self(consumers)
    }

    /// Stops the consumers that still hold exactly what they had collected at the snapshot.
    fn stop_stalled(&self, context: &Context) {
        let (stalled, others): (Vec<_>, Vec<_>) =
            self.0.iter().partition(|consumer| consumer.is_stalled());
        if stalled.is_empty() {
            return;
        }

        // The task of a stalled consumer may also be waiting for an idle one, for example if it has
        // merged their streams. Those are stopped too, except where the stalled consumers publish,
        // because they have yet to process what they have collected.
        let inputs: HashSet<_> = stalled.iter().map(|consumer| consumer.log_id()).collect();
        let outputs = context.outputs.downstream_of(&inputs);

        let mut idle = others;
        idle.retain(|consumer| consumer.is_idle() && !outputs.contains(&consumer.log_id()));

        for consumer in stalled.iter().chain(&idle) {
            consumer.stop();
        }
    }

    /// Stops the stalled consumers that sealing their topics would not close, because they have yet
    /// to receive some records.
    fn stop_stalled_with_backlog(&self) {
        for consumer in &self.0 {
            if consumer.is_stalled() && consumer.has_backlog() {
                consumer.stop();
            }
        }
    }
}

impl ConsumerState {
    fn log_id(&self) -> u64 {
        self.group.topic.log_id
    }

    /// Returns `true` if the consumer had collected records, and still has exactly those.
    fn is_stalled(&self) -> bool {
        let Some(collected) = &self.collected else {
            return false;
        };

        !collected.is_empty() && self.collected == self.group.collected_by(self.member.id)
    }

    /// Returns `true` if the group has records that it has not delivered.
    fn has_backlog(&self) -> bool {
        self.group.partitions().any(|partition| {
            let cursor = self.group.cursor(partition);
            let undelivered = cursor.inspect(|progress| progress.window.first_undelivered());

            undelivered < self.group.log(partition).ring().end()
        })
    }

    /// Returns `true` if the group has committed everything, and its topic has not grown.
    fn is_idle(&self) -> bool {
        let group = &self.group;
        let is_caught_up =
            |partition| group.committed(partition) >= group.log(partition).ring().end();

        group.partitions().all(is_caught_up) && self.topic.published() == self.published
    }

    fn stop(&self) {
        // Handlers can still publish. If an ephemeral group ended with its consumer, their records
        // would be missing from the close's report.
        self.group.membership.outlive_members();
        self.group.stop_member(&self.member);
    }
}

//! Turning a [`WakeOn`] into entries in a log's wait lists.
//!
//! # Protocol
//!
//! For each list, the worker arms its entry, synchronizes with the threads that wake that list, and
//! then checks whether the event has already happened. Either such a thread sees the armed entry,
//! or the worker sees the event and acquires again.
//!
//! | Event | List | Synchronization |
//! |---|---|---|
//! | An offset is published | The log's record waiters | The handshake on the ring's tail |
//! | The upstream limit rises | `Upstream::waiters` | A fence, then each gating sequence |
//! | An upstream group stops | The same | That fence |
//!
//! A time needs no entry, because the caller's sleep ends then.

use std::sync::Arc;
use std::task::Waker;

use crate::delivery::wake_on::WakeOn;
use crate::executor::{Scheduler, Waiter};
use crate::group::GroupState;
use crate::log::Log;
use crate::wait::Registration;

/// An offset that no upstream group ever commits.
const NEVER: u64 = u64::MAX;

/// One worker's entries in the wait lists of one partition.
pub(super) struct Wakeups {
    publish: Waiter,
    /// Allocated on first use, because most groups have nothing upstream.
    upstream: Option<Box<Option<Registration>>>,
}

impl Wakeups {
    pub(super) fn new(log: &Log, waker: Waker, scheduler: Option<&Arc<Scheduler>>) -> Self {
        Self {
            publish: Waiter::new(log.record_waiters(), waker, scheduler),
            upstream: None,
        }
    }

    /// Arranges for the worker to be woken by the events in `wake_on`.
    ///
    /// Returns `true` if one of them may have begun too early to notice that, so that the worker
    /// must acquire again.
    pub(super) fn register(
        &mut self,
        wake_on: &WakeOn,
        group: &GroupState,
        partition: u32,
    ) -> bool {
        let mut must_recheck = wake_on.immediately;
        let mut unpublished = wake_on.record;

        // The high watermark is upstream too, so this includes every durable and remote topic.
        let needs_upstream = wake_on.record.is_some() || wake_on.upstream_stop;
        if needs_upstream && !group.upstream(partition).is_empty() {
            let offset = wake_on.record.unwrap_or(NEVER);

            let is_held_back = self.register_upstream(offset, group, partition);
            if is_held_back {
                // The record is published before it is committed, so its publish would wake the
                // worker for nothing.
                unpublished = None;
                must_recheck |= group.has_abandoned_upstream(partition);
            }
        }

        // Any publish wakes the entry, so the offset matters only for the check.
        if let Some(offset) = unpublished.or(wake_on.publish) {
            self.publish.arm();
            must_recheck |= group.log(partition).ring().synchronize(offset);
        }

        must_recheck
    }

    /// Arms the entry for the upstream limit. Returns `true` if that limit is not above `offset`.
    #[cold]
    fn register_upstream(&mut self, offset: u64, group: &GroupState, partition: u32) -> bool {
        let upstream = group.upstream(partition);
        let waiters = upstream.waiters(group.log(partition));

        waiters.arm_and_fence(self.upstream.get_or_insert_default(), self.publish.waker());
        upstream.holds_back(offset)
    }
}

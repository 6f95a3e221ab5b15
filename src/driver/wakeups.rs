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
//! | An upstream group stops or [halts](super::fetch#ending-at-a-halt) | The same | That fence |
//!
//! A time needs no entry, because the caller's sleep ends then.
//!
//! Workers that wait only for the group's next record can share their entries, so that the record
//! wakes one of them; see [`IdleMembers`]. The protocol is the same for a shared entry.

use std::sync::Arc;
use std::task::Waker;

use crate::delivery::progress::Progress;
use crate::delivery::wake_on::WakeOn;
use crate::executor::{Scheduler, Waiter};
use crate::group::{IdleMembers, PartitionView};
use crate::log::Log;
use crate::wait::{Arming, ExclusiveWaiter, Registration, WaitList};

/// An offset that no upstream group ever commits.
const NEVER: u64 = u64::MAX;

/// One worker's entries in the wait lists of one partition.
///
/// A worker that shares entries gives up its own, because a publisher has to visit even the entries
/// that are not armed.
pub(super) enum Wakeups {
    Own(OwnEntries),
    Shared(Box<SharedEntries>),
}

impl Wakeups {
    pub(super) fn new(log: &Log, waker: Waker, pool: Option<&Arc<Scheduler>>) -> Self {
        Self::Own(OwnEntries {
            publish: Waiter::new(log.record_waiters(), waker, pool),
            upstream: None,
        })
    }

    /// Allocates the entry that the worker would otherwise add when it first waits for an upstream
    /// group.
    pub(super) fn prepare(&mut self, view: PartitionView<'_>) {
        let Self::Own(own) = self else { return };
        let upstream = view.upstream();

        if own.upstream.is_none() && !upstream.is_empty() {
            let waiters = upstream.waiters(view.log());
            let registration = waiters.register(own.publish.waker().clone());
            own.upstream = Some(Box::new(Some(registration)));
        }
    }

    /// Arranges for the worker to be woken by the events in `wake_on`. If `may_share` is set, a
    /// new record may wake another worker instead, and this one must call
    /// [`stop_waiting`](Self::stop_waiting) when it no longer waits. `pool` runs the worker.
    ///
    /// Returns `true` if an event may have begun before the registration, so that the worker must
    /// acquire again.
    // Inlined for the same reason as `Consumer::poll_records`.
    #[inline(always)]
    pub(super) fn register(
        &mut self,
        wake_on: &WakeOn,
        may_share: bool,
        pool: Option<&Arc<Scheduler>>,
        view: PartitionView<'_>,
    ) -> bool {
        let can_share = may_share && wake_on.needs_only_record();
        if can_share {
            self.begin_sharing(pool, view);
        }

        match self {
            Self::Own(own) => arm_and_check(own, wake_on, view),
            Self::Shared(shared) if can_share => shared.wait(wake_on, view),
            Self::Shared(_) => self.register_alone(wake_on, pool, view),
        }
    }

    /// Replaces the worker's own entries with shared ones, unless the watchdog cannot start.
    fn begin_sharing(&mut self, pool: Option<&Arc<Scheduler>>, view: PartitionView<'_>) {
        let Self::Own(own) = self else { return };
        let Ok(members) = view.idle_members(pool) else {
            return;
        };

        let waiter = members.list.register(own.publish.waker().clone());
        *self = Self::Shared(Box::new(SharedEntries { members, waiter }));
    }

    /// Ends the shared wait, and registers the worker's own entries for `wake_on`. Returns `true`
    /// if it must acquire again.
    #[cold]
    fn register_alone(
        &mut self,
        wake_on: &WakeOn,
        pool: Option<&Arc<Scheduler>>,
        view: PartitionView<'_>,
    ) -> bool {
        self.stop_waiting(view);

        // A wait for the window is common under load, and needs no entry of either kind.
        if !wake_on.needs_wait_list() {
            return wake_on.immediately;
        }

        if let Self::Shared(shared) = self {
            *self = Self::new(view.log(), shared.waiter.waker().clone(), pool);
        }
        self.register(wake_on, false, pool, view)
    }

    /// Returns `true` if a new record may wake another worker instead of this one.
    pub(super) fn is_waiting_with_others(&self) -> bool {
        matches!(self, Self::Shared(shared) if shared.waiter.is_waiting())
    }

    /// Ends a wait with other workers, and wakes one of those if there are records for it.
    pub(super) fn stop_waiting(&mut self, view: PartitionView<'_>) {
        let Self::Shared(shared) = self else { return };
        let SharedEntries { members, waiter } = &mut **shared;

        waiter.leave(|| {
            let wake_on = view.cursor().inspect(Progress::wake_idle_member_on);
            let mut entries: &IdleMembers = members;

            arm_and_check(&mut entries, &wake_on, view)
        });
    }
}

/// An entry in each of the two wait lists of a partition.
trait Entries {
    fn arm_publish(&mut self);

    /// Arms the entry in `waiters`, and executes a fence.
    fn arm_upstream(&mut self, waiters: &Arc<WaitList>) -> Arming;
}

pub(super) struct OwnEntries {
    publish: Waiter,
    /// Allocated on first use, because most groups have nothing upstream.
    upstream: Option<Box<Option<Registration>>>,
}

impl Entries for OwnEntries {
    fn arm_publish(&mut self) {
        self.publish.arm();
    }

    #[cold]
    fn arm_upstream(&mut self, waiters: &Arc<WaitList>) -> Arming {
        waiters.arm_and_fence(self.upstream.get_or_insert_default(), self.publish.waker())
    }
}

pub(super) struct SharedEntries {
    members: Arc<IdleMembers>,
    waiter: ExclusiveWaiter,
}

impl SharedEntries {
    fn wait(&mut self, wake_on: &WakeOn, view: PartitionView<'_>) -> bool {
        let renew = || arm_and_check(&mut &*self.members, wake_on, view);

        self.waiter.wait(renew)
    }
}

impl Entries for &IdleMembers {
    fn arm_publish(&mut self) {
        IdleMembers::arm_publish(self);
    }

    fn arm_upstream(&mut self, _: &Arc<WaitList>) -> Arming {
        IdleMembers::arm_upstream(self)
    }
}

/// Arms the entries that `wake_on` needs. Returns `true` if one of its events may have begun.
fn arm_and_check(entries: &mut impl Entries, wake_on: &WakeOn, view: PartitionView<'_>) -> bool {
    let log = view.log();
    let upstream = view.upstream();

    let mut must_recheck = wake_on.immediately;
    let mut unpublished = wake_on.record;

    // The high watermark is upstream too, so this includes every durable and remote topic.
    let needs_upstream = wake_on.record.is_some() || wake_on.upstream_stop;
    if needs_upstream && !upstream.is_empty() {
        let arming = entries.arm_upstream(upstream.waiters(log));

        if upstream.holds_back(wake_on.record.unwrap_or(NEVER)) {
            // The record is published before it is committed, so its publish would wake the worker
            // for nothing.
            unpublished = None;
            must_recheck |= arming.may_miss_run() && upstream.is_in_run();
            must_recheck |= view.is_cut_off_by_upstream();
        }
    }

    // Any publish wakes the entry, so the offset matters only for the check.
    if let Some(offset) = unpublished.or(wake_on.publish) {
        entries.arm_publish();
        must_recheck |= log.ring().synchronize(offset);
    }

    must_recheck
}

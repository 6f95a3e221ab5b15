//! A task's entry in a log's wait list, which on a pool may go through a [relay](super::relay).

use std::sync::{Arc, Weak};
use std::task::Waker;

use super::relay::Relay;
use super::scheduler::{Scheduler, TurnEnd, Work};
use crate::wait::{Registration, WaitList};

/// The length of a wait list up to which a pool's tasks register with it directly. A relay costs
/// memory and adds a turn to the latency. The loom models always use one.
const MAX_DIRECT_WAITERS: usize = if cfg!(ringlog_loom) { 0 } else { 16 };

/// An entry in a wait list, or in a relay of that list.
pub(crate) struct Waiter {
    registration: Registration,
    relay: Option<Arc<Relay>>,
}

impl Waiter {
    /// Registers with `list`. `scheduler` belongs to the pool that runs the waiting task, if any.
    pub(crate) fn new(
        list: &Arc<WaitList>,
        waker: Waker,
        scheduler: Option<&Arc<Scheduler>>,
    ) -> Self {
        let relay = scheduler.and_then(|scheduler| relay_if_long(list, scheduler));
        let registration = match &relay {
            Some(relay) => relay.register(waker),
            None => list.register(waker),
        };

        Self {
            registration,
            relay,
        }
    }

    pub(crate) fn waker(&self) -> &Waker {
        self.registration.waker()
    }

    /// Asks for one wake-up. The caller must then synchronize and check its condition.
    #[inline]
    pub(crate) fn arm(&mut self) {
        // In the other order, a wake-up for an older record could disarm the relay's entry and miss
        // this one.
        self.registration.arm();
        if let Some(relay) = &self.relay {
            relay.arm();
        }
    }
}

/// Returns the pool's relay of `list`, or `None` if the list is short enough to register with.
#[allow(
    clippy::absurd_extreme_comparisons,
    reason = "the limit is zero only under loom"
)]
fn relay_if_long(list: &Arc<WaitList>, scheduler: &Arc<Scheduler>) -> Option<Arc<Relay>> {
    if list.len() < MAX_DIRECT_WAITERS {
        return None;
    }

    let add_task = |relay| scheduler.add_idle_task(Box::new(RelayWork(relay)));
    Some(scheduler.relays().get_or_create(list, add_task))
}

/// The task that wakes a relay's waiters on a pool thread.
struct RelayWork(Weak<Relay>);

impl Work for RelayWork {
    fn run_turn(&mut self, _: &Waker, _: &Scheduler) -> TurnEnd {
        let Some(relay) = self.0.upgrade() else {
            return TurnEnd::Done;
        };

        relay.wake();
        TurnEnd::Idle
    }
}

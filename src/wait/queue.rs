//! A queue of waiters that all wait for the same condition, so that one can watch it for all.
//!
//! The *leader* waits in a [`WaitList`], as a waiter without a queue does. The *followers* sleep in
//! the queue, in the order of their arrival. A thread that changes the condition therefore wakes
//! one waiter, and never takes the queue's lock.
//!
//! The queue decides only who is woken. It reserves nothing, and any waiter may check the condition
//! at any time.
//!
//! # Protocol
//!
//! 1. Before each check, a waiter calls [`Place::enter`]. It becomes the leader if there is none,
//!    and a follower if another waiter is the leader.
//! 2. The leader checks the condition with a waker that also tells the queue when it is woken. If
//!    the check fails, it calls [`Place::report_sleep`].
//! 3. A follower whose check fails makes sure that the watchdog [watches](WaitQueue::watch) the
//!    queue, and sleeps until it is woken.
//! 4. A waiter leaves by dropping its [`Place`], whatever the reason. Unless it was a sleeping
//!    follower, it removes the first [`WAKE_ON_LEAVE`] followers and wakes them. The first becomes
//!    the leader if there is none. Those whose checks fail return to their old positions.
//! 5. The watchdog calls [`Watched::inspect`]. A leader is *overdue* from its appointment or
//!    wake-up until its next report. If it is overdue in two consecutive inspections, the watchdog
//!    replaces it as if it had left. The number of followers that it wakes doubles each time, until
//!    a leader reports or leaves.
//!
//! # Invariants
//!
//! 1. If there are followers, there is a leader, and it is not one of them.
//! 2. The leader is overdue, or the condition has not changed since its last check. The wait list
//!    guarantees this, because the leader's waker sets `is_leader_woken`.
//! 3. While a follower sleeps and the leader is overdue, the watchdog is about to inspect the
//!    queue. Whatever makes the leader overdue then executes a fence and wakes the watchdog, which
//!    arms its waker and executes a fence before its last inspection.
//!
//! If the condition holds, the leader therefore runs or is replaced, and either wakes a follower.
//! Passing `n` suspended waiters takes about log2(`n`) inspections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Wake, Waker};

use super::list::WaitList;
use super::sleep::Sleep;
use super::watched::Watched;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::{AtomicBool, fence};
use crate::sync::{ArcCell, Mutex, MutexGuard, unwind};
use crate::time::Timestamp;

/// The number of followers that a waiter wakes when it leaves. With two, the number of running
/// waiters doubles for as long as their checks succeed. With one, each would have to wait until the
/// previous one has been scheduled.
const WAKE_ON_LEAVE: usize = 2;

/// Identifies a waiter. Tickets are in the order of arrival.
type Ticket = u64;

#[derive(Default)]
pub(crate) struct WaitQueue {
    state: Mutex<State>,
    /// Whether the leader has been woken since it began its last check.
    is_leader_woken: AtomicBool,
    /// Whether `state` had followers when it last changed. This is a hint, and orders nothing.
    has_followers: std::sync::atomic::AtomicBool,
    /// The list in which the watchdog sleeps, while it watches this queue. It changes only while
    /// `state` is locked.
    watchdog: ArcCell<Option<Arc<WaitList>>>,
}

#[derive(Default)]
struct State {
    leader: Option<Leader>,
    followers: BTreeMap<Ticket, Waker>,
    last_ticket: Ticket,
    /// The number of inspections that have found a leader overdue since one last reported or left.
    overdue_inspections: u32,
}

struct Leader {
    ticket: Ticket,
    /// Present if the leader has reported the result of its last check.
    sleep: Option<Sleep>,
}

impl State {
    /// Returns the leader if it has this ticket.
    fn leader_with(&mut self, ticket: Ticket) -> Option<&mut Leader> {
        self.leader
            .as_mut()
            .filter(|leader| leader.ticket == ticket)
    }

    /// Makes the waiter with `ticket` the leader, unless there is one.
    fn fill_vacancy(&mut self, ticket: Ticket) {
        self.leader.get_or_insert(Leader {
            ticket,
            sleep: None,
        });
    }

    /// Removes up to `count` followers, which the caller must wake after unlocking.
    fn take_followers(&mut self, count: usize) -> Vec<Waker> {
        let mut wakers = Vec::new();

        while wakers.len() < count {
            let Some((ticket, waker)) = self.followers.pop_first() else {
                break;
            };
            self.fill_vacancy(ticket);
            wakers.push(waker);
        }

        debug_assert!(
            self.leader.is_some() || self.followers.is_empty(),
            "invariant 1"
        );
        wakers
    }
}

impl WaitQueue {
    /// Returns a place for one waiter. Its position is decided when it first enters.
    pub(crate) fn place(self: &Arc<Self>) -> Place {
        Place {
            queue: self.clone(),
            ticket: None,
            leader_waker: None,
        }
    }

    /// Returns `true` if waiters have recently been sleeping in the queue. This takes no lock.
    #[cfg(feature = "async")]
    #[inline]
    pub(crate) fn has_followers(&self) -> bool {
        self.has_followers.load(Relaxed)
    }

    /// Unlocks `state` after a change of its followers.
    fn unlock(&self, state: MutexGuard<'_, State>) {
        self.has_followers
            .store(!state.followers.is_empty(), Relaxed);
    }

    /// Returns `true` if the watchdog watches the queue. It continues while there is a follower.
    pub(crate) fn is_watched(&self) -> bool {
        self.watchdog.read(Option::is_some)
    }

    /// Makes the queue wake `watchdog` whenever it needs an inspection. Returns `false` if it is
    /// watched already. Otherwise the caller must have the watchdog inspect it.
    pub(crate) fn watch(&self, watchdog: &Arc<WaitList>) -> bool {
        let _state = self.state.lock();

        self.watchdog
            .update(|old| (Some(watchdog.clone()), old.is_none()))
    }

    /// Makes the watchdog inspect the queue, if it watches it. This takes no lock.
    fn wake_watchdog(&self) {
        // Either this thread finds the watchdog armed, or the watchdog sees the caller's change.
        // Pairs with the fence in `WaitList::arm_and_fence`, and for a queue that has just become
        // watched, with the one in `WaitList::fence_and_wake`.
        fence(SeqCst);

        self.watchdog.read(|watchdog| {
            if let Some(watchdog) = watchdog {
                watchdog.wake();
            }
        });
    }
}

impl Watched for Arc<WaitQueue> {
    /// Replaces the leader if it has been overdue for too long (step 5). The watchdog stops
    /// watching a queue that has no followers.
    fn inspect(&self, now: Timestamp) -> Option<Sleep> {
        let mut state = self.state.lock();

        if state.followers.is_empty() {
            self.watchdog.update(|_| (None, ()));
            state.overdue_inspections = 0;
            return None;
        }

        let leader = state.leader.as_ref().expect("invariant 1");
        if let Some(sleep) = leader.sleep {
            // Relaxed: the fences of invariant 3 order this load.
            let is_woken = self.is_leader_woken.load(Relaxed);
            let has_ended = sleep.until != Timestamp::MAX && now >= sleep.until;

            if !is_woken && !has_ended && !sleep.recheck {
                return Some(sleep);
            }
        }

        // The first inspection may come right after the wake-up, so it replaces no leader.
        let earlier_inspections = state.overdue_inspections;
        state.overdue_inspections += 1;

        if earlier_inspections > 0 {
            state.leader = None;
            let wakers = state.take_followers(2_usize.saturating_pow(earlier_inspections));

            self.unlock(state);
            wake_all(wakers);
        }

        Some(Sleep::UNTIL_RECHECK)
    }
}

fn wake_all(wakers: Vec<Waker>) {
    for waker in wakers {
        unwind::contain(|| waker.wake());
    }
}

/// A waiter's position in a [`WaitQueue`]. Dropping this leaves the queue (step 4).
pub(crate) struct Place {
    queue: Arc<WaitQueue>,
    /// Present once the waiter has entered.
    ticket: Option<Ticket>,
    /// Present once the waiter has been the leader. The `Waker` is made from the `Arc`.
    leader_waker: Option<(Arc<LeaderWaker>, Waker)>,
}

impl Place {
    /// Begins a check of the condition (step 1).
    ///
    /// The leader gets the waker that it must arm in the wait list. A follower gets `None`, and the
    /// queue will wake `waker` when its turn comes.
    pub(crate) fn enter(&mut self, waker: &Waker) -> Option<&Waker> {
        // Cloning and dropping a waker run user code, so they happen outside the lock.
        let waker = waker.clone();
        let mut state = self.queue.state.lock();

        let ticket = *self.ticket.get_or_insert_with(|| {
            state.last_ticket += 1;
            state.last_ticket
        });
        state.fill_vacancy(ticket);

        let Some(leader) = state.leader_with(ticket) else {
            let replaced = state.followers.insert(ticket, waker);
            self.queue.unlock(state);

            unwind::drop_contained(replaced);
            return None;
        };

        // Relaxed: arming the waker orders this store before that of the next wake-up.
        self.queue.is_leader_woken.store(false, Relaxed);
        leader.sleep = None;

        debug_assert!(!state.followers.contains_key(&ticket), "invariant 1");
        drop(state);

        Some(self.leader_waker(waker))
    }

    /// Returns a waker that forwards to `waiter`. It is the same one for as long as `waiter` is, so
    /// that the leader can keep its entry in the wait list.
    fn leader_waker(&mut self, waiter: Waker) -> &Waker {
        self.leader_waker
            .take_if(|(current, _)| !current.waiter.will_wake(&waiter));

        let (_, waker) = self.leader_waker.get_or_insert_with(|| {
            let queue = self.queue.clone();
            let new = Arc::new(LeaderWaker { queue, waiter });
            (new.clone(), Waker::from(new))
        });
        waker
    }

    /// Reports that the waiter, which has entered as the leader, has found the condition false.
    pub(crate) fn report_sleep(&self, sleep: Sleep) {
        let ticket = self.ticket.expect("the waiter has entered");
        let mut state = self.queue.state.lock();

        // A leader that has been replaced is still in the wait list, and enters again when woken.
        let Some(leader) = state.leader_with(ticket) else {
            return;
        };
        leader.sleep = Some(sleep);
        state.overdue_inspections = 0;
        drop(state);

        // The leader becomes overdue at the end of this sleep.
        if sleep != Sleep::UNTIL_WOKEN {
            self.queue.wake_watchdog();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let mut state = self.queue.state.lock();

        // A sleeping follower has no wake-up to pass on.
        if let Some(waker) = state.followers.remove(&ticket) {
            self.queue.unlock(state);
            unwind::drop_contained(waker);
            return;
        }

        if state.leader_with(ticket).is_some() {
            state.leader = None;
            state.overdue_inspections = 0;
        }
        let wakers = state.take_followers(WAKE_ON_LEAVE);
        self.queue.unlock(state);

        // The watchdog comes first, because the wakers are user code and may block.
        self.queue.wake_watchdog();
        wake_all(wakers);
    }
}

/// Wakes the leader, and makes it overdue.
struct LeaderWaker {
    queue: Arc<WaitQueue>,
    waiter: Waker,
}

impl Wake for LeaderWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Relaxed: the fence in `wake_watchdog` orders this store.
        self.queue.is_leader_woken.store(true, Relaxed);
        self.queue.wake_watchdog();

        self.waiter.wake_by_ref();
    }
}

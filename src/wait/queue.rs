//! A queue of waiters that all wait for room, and share one entry in the [`WaitList`] that announces it.
//!
//! A wake-up of that entry is a *signal*. A waiter is asleep or awake, and keeps its position in either
//! case. One that the queue has woken has a *turn*: the sleepers rely on it to *check* for room, or to leave.
//! The queue is *full* from a check that has found no room, or has taken the last slot, until the next signal.
//!
//! The queue decides only who is woken, and who checks. It reserves nothing, so a thread that does not wait
//! in it can take any room.
//!
//! # Protocol
//!
//! 1. A waiter [enters](WaitQueue::enter) at the end. It sleeps without a check, unless it is alone in a
//!    queue that is not full.
//! 2. A signal makes the queue not full. If the lock is taken, the signal leaves that to the lock's holder,
//!    so a thread that makes room never waits.
//! 3. If the queue is not full and no waiter has a turn, the thread that unlocks it wakes the first sleeper.
//! 4. A waiter that runs calls [`Place::begin_check`], which arms the entry. A sleeper that runs without
//!    having been woken may check only if it is next.
//! 5. If the check finds no room, the waiter calls [`Place::sleep`]. If that sleep has a time limit, the
//!    waiter sets an alarm of its own, and the queue is full only until any waiter leaves.
//! 6. Otherwise the waiter [leaves](Place::leave) and says how much room is left. It wakes up to
//!    [`WAKE_ON_LEAVE`] sleepers for that. A waiter that gives up just drops its [`Place`].
//! 7. The watchdog calls [`Watched::inspect`]. The queue is *overdue* while it has waiters and is not full,
//!    or its time limit has passed. If it is overdue in two consecutive inspections, the watchdog ends all
//!    turns and wakes sleepers. Their number doubles each time, until a waiter uses its turn. Passing `n`
//!    suspended waiters therefore takes about log2(`n`) inspections.
//!
//! # Invariants
//!
//! 1. While the queue is full, its entry is armed or a signal is on its way. A check counts only if the queue
//!    has had no signal since it armed the entry, and a wait list disarms an entry only after waking it.
//! 2. While a waiter sleeps, the queue is full or a waiter has a turn. Step 3 restores this after each change.
//! 3. A signal that has found the lock taken is delivered by a later holder. Both sides execute a fence
//!    between their store and their load.
//! 4. While a waiter is behind another and the queue is overdue, the watchdog is about to inspect it. The
//!    thread that unlocks the queue wakes the watchdog if that would sleep for too long, and the watchdog arms
//!    its waker before it locks the queue for its last inspection.
//!
//! # Deadlines
//!
//! The tasks share one alarm, which is not later than any of their deadlines. A task that leaves does not
//! cancel it, so a busy queue sets one alarm in each timeout, instead of one for each wait.

use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use super::linked_slab::Key;
use super::list::{Arming, Registration, WaitList};
use super::queue_state::{QueueState, WaiterKind};
use super::sleep::Sleep;
use super::watched::Watched;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::{AtomicBool, fence};
use crate::sync::{Mutex, MutexGuard, preemption_point, unwind};
use crate::time::Timestamp;

/// The most sleepers that a waiter wakes when it leaves. With two, the number of running waiters doubles for
/// as long as there is room. With one, each would have to wait until the previous one has been scheduled.
const WAKE_ON_LEAVE: usize = 2;

#[derive(Default)]
pub(crate) struct WaitQueue {
    locked: Mutex<Locked>,
    /// Whether a signal has found the lock taken. The fences of invariant 3 order all accesses.
    has_late_signal: AtomicBool,
    hints: Hints,
}

#[derive(Default)]
struct Locked {
    state: QueueState,
    /// The shared entry, which the first waiter registers.
    entry: Option<Registration>,
    /// The time of the shared alarm.
    alarm: Option<Timestamp>,
    /// Present while the watchdog watches the queue.
    watchdog: Option<Watchdog>,
}

struct Watchdog {
    /// The list in which it sleeps.
    list: Arc<WaitList>,
    /// When it will inspect the queue if it is not woken.
    sleep: Sleep,
}

/// Copies of the state when the queue was last unlocked. They order nothing, so loom does not model them.
#[derive(Default)]
struct Hints {
    active_waiters: std::sync::atomic::AtomicUsize,
    has_tasks: std::sync::atomic::AtomicBool,
    is_full: std::sync::atomic::AtomicBool,
}

/// A waiter that has just entered a queue, and what it must do before it sleeps.
pub(crate) struct Entered {
    pub(crate) place: Place,
    /// Whether it must make a check.
    pub(crate) has_turn: bool,
    /// Whether it must set the shared alarm for its deadline.
    pub(crate) needs_alarm: bool,
    /// Whether it must have the watchdog [watch](WaitQueue::watch) the queue.
    pub(crate) needs_watchdog: bool,
}

/// A check for room, for which the queue's entry has been armed and a fence executed.
#[derive(Clone, Copy)]
pub(crate) struct Check {
    pub(crate) arming: Arming,
    /// The number of signals before the arming.
    signals: u64,
}

/// The room that a waiter leaves behind.
#[derive(Clone, Copy)]
pub(crate) enum Room {
    /// There are probably at least this many slots.
    AtLeast(u64),
    /// This check has found that there is none until the next signal.
    None(Check),
}

impl WaitQueue {
    /// Returns the number of waiters that sleep or have a turn. This is a hint, and takes no lock.
    #[inline]
    pub(crate) fn active_waiters(&self) -> usize {
        self.hints.active_waiters.load(Relaxed)
    }

    /// Returns `true` if a task is among the waiters. This is a hint, and takes no lock.
    #[inline]
    pub(crate) fn has_tasks(&self) -> bool {
        self.hints.has_tasks.load(Relaxed)
    }

    /// Returns `true` if there is no room until the next signal. This is a hint, and takes no lock.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.hints.is_full.load(Relaxed)
    }

    /// Adds a waiter (step 1). Every call must pass the same `list`.
    #[inline]
    pub(crate) fn enter(
        self: &Arc<Self>,
        list: &Arc<WaitList>,
        kind: WaiterKind,
        waker: &Waker,
    ) -> Entered {
        let waker = waker.clone();
        let mut locked = self.locked.lock();
        if locked.entry.is_none() {
            self.unlock(locked);
            self.register(list);
            locked = self.locked.lock();
        }

        let needs_watchdog = locked.watchdog.is_none() && !locked.state.is_empty();
        let needs_alarm = kind.deadline() < locked.alarm.unwrap_or(Timestamp::MAX);
        let key = locked.state.push(kind, waker);

        // By invariant 2, only the new waiter can be due for a turn.
        let own_waker = locked.state.pass_turn();
        self.unlock(locked);

        let has_turn = own_waker.is_some();
        drop_waker(own_waker);

        Entered {
            place: Place {
                queue: self.clone(),
                key: Some(key),
            },
            has_turn,
            needs_alarm,
            needs_watchdog,
        }
    }

    /// Changing a wait list can drop the wakers of others, so that happens without the lock.
    #[cold]
    fn register(self: &Arc<Self>, list: &Arc<WaitList>) {
        let signal = Arc::new(Signal(Arc::downgrade(self)));
        let mut entry = Some(list.register(signal.into()));

        let mut locked = self.locked.lock();
        if locked.entry.is_none() {
            locked.entry = entry.take();
        }
        self.unlock(locked);
    }

    /// Carries out step 2.
    fn signal(&self) {
        if let Some(mut locked) = self.locked.try_lock() {
            locked.state.count_signal();
            return self.unlock(locked);
        }

        self.has_late_signal.store(true, Relaxed);

        // Either this thread gets the lock now, or its holder sees the flag. Pairs with
        // `release_and_fence`.
        fence(SeqCst);
        self.deliver_late_signals();
    }

    #[cold]
    fn deliver_late_signals(&self) {
        while let Some(mut locked) = self.locked.try_lock() {
            if self.has_late_signal.swap(false, Relaxed) {
                locked.state.count_signal();
            }

            if !self.unlock_once(locked) {
                return;
            }
        }
    }

    /// Unlocks the queue, and restores its invariants. No thread may just drop the guard.
    #[inline]
    fn unlock(&self, locked: MutexGuard<'_, Locked>) {
        if self.unlock_once(locked) {
            self.deliver_late_signals();
        }
    }

    /// Carries out step 3, and returns `true` if a signal has found the lock taken.
    fn unlock_once(&self, mut locked: MutexGuard<'_, Locked>) -> bool {
        let next = locked.state.pass_turn();
        let watchdog = locked.late_watchdog();

        let Locked { state, .. } = &*locked;
        let hints = &self.hints;
        hints.active_waiters.store(state.active_waiters(), Relaxed);
        hints.has_tasks.store(state.has_tasks(), Relaxed);
        hints.is_full.store(state.is_full_until_signal(), Relaxed);
        let has_late_signal = self.release_and_fence(locked);

        // The watchdog comes first, because the sleeper's waker is user code and may block.
        if let Some(watchdog) = watchdog {
            watchdog.wake();
        }
        wake(next);

        has_late_signal
    }

    /// Releases the lock, and returns `true` if a signal has found it taken.
    #[inline]
    fn release_and_fence(&self, locked: MutexGuard<'_, Locked>) -> bool {
        preemption_point();
        drop(locked);

        // Either this thread sees the flag, or the signal finds the lock free. Pairs with `signal`. After an
        // arming, this also pairs with the fence in `WaitList::fence_and_wake`.
        fence(SeqCst);
        self.has_late_signal.load(Relaxed)
    }

    /// Makes the queue wake `watchdog` whenever it needs an inspection. Returns `false` if it is watched
    /// already. Otherwise the caller must have the watchdog inspect it.
    pub(crate) fn watch(&self, watchdog: &Arc<WaitList>) -> bool {
        let mut locked = self.locked.lock();
        let is_new = locked.watchdog.is_none();

        locked.watchdog.get_or_insert_with(|| Watchdog {
            list: watchdog.clone(),
            sleep: Sleep::UNTIL_RECHECK,
        });
        self.unlock(locked);
        is_new
    }
}

/// The [shared alarm](self#deadlines).
#[cfg(feature = "async")]
impl WaitQueue {
    /// Returns `true` if the caller must arrange a call of [`expire`](Self::expire) at `time`, because no
    /// alarm is that early.
    pub(crate) fn request_alarm(&self, time: Timestamp) -> bool {
        let mut locked = self.locked.lock();
        let is_needed = locked.alarm.is_none_or(|alarm| time < alarm);

        if is_needed {
            locked.alarm = Some(time);
        }
        self.unlock(locked);
        is_needed
    }

    /// Wakes the tasks whose deadlines are not after `now`, because the alarm for `time` has gone off. Returns
    /// the time at which the caller must call this again.
    pub(crate) fn expire(&self, time: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let mut locked = self.locked.lock();

        // An earlier alarm has replaced this one.
        if locked.alarm != Some(time) {
            self.unlock(locked);
            return None;
        }

        let (wakers, next) = locked.state.expire(now);
        locked.alarm = next;
        self.unlock(locked);

        wakers.into_iter().map(Some).for_each(wake);
        next
    }
}

impl Locked {
    /// Arms the entry. The caller must unlock the queue, which executes a fence, before it makes the check.
    #[inline]
    fn arm(&mut self) -> Check {
        let entry = self.entry.as_mut().expect("a waiter has entered");

        Check {
            arming: entry.arm(),
            signals: self.state.signals(),
        }
    }

    /// Returns the list of the watchdog if it must be woken (invariant 4).
    #[inline]
    fn late_watchdog(&mut self) -> Option<Arc<WaitList>> {
        let watchdog = self.watchdog.as_mut()?;
        if watchdog.sleep.recheck {
            return None;
        }

        let needed = self.state.time_to_inspection();
        if !needed.recheck && needed.until >= watchdog.sleep.until {
            return None;
        }

        watchdog.sleep = Sleep::UNTIL_RECHECK;
        Some(watchdog.list.clone())
    }
}

impl Watched for Arc<WaitQueue> {
    /// Carries out step 7. The watchdog stops watching a queue that is empty.
    fn inspect(&self, now: Timestamp) -> Option<Sleep> {
        let mut locked = self.locked.lock();
        let (wakers, sleep) = locked.state.inspect(now);

        if locked.state.is_empty() {
            locked.watchdog = None;
        }
        let sleep = locked.watchdog.as_mut().map(|watchdog| {
            watchdog.sleep = sleep;
            sleep
        });
        self.unlock(locked);

        wakers.into_iter().map(Some).for_each(wake);
        sleep
    }
}

#[inline]
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        unwind::contain(|| waker.wake());
    }
}

#[inline]
fn drop_waker(waker: Option<Waker>) {
    if let Some(waker) = waker {
        unwind::drop_contained(waker);
    }
}

/// A waiter's position in a [`WaitQueue`]. Dropping this leaves the queue.
pub(crate) struct Place {
    queue: Arc<WaitQueue>,
    /// `None` once the waiter has left.
    key: Option<Key>,
}

impl Place {
    fn key(&self) -> Key {
        self.key.expect("the waiter has not left")
    }

    /// Carries out step 4. If the waiter must go on sleeping, the queue will wake `waker` when its turn comes.
    #[inline]
    pub(crate) fn begin_check(&self, waker: &Waker) -> Option<Check> {
        let key = self.key();
        let mut locked = self.queue.locked.lock();
        if !locked.state.has_turn(key) {
            return self.begin_check_without_turn(locked, waker);
        }

        // Another waiter may have armed the entry only a moment ago, so this arming counts as a new one.
        let check = Check {
            arming: Arming::New,
            ..locked.arm()
        };

        // The state has not changed, so there is no invariant to restore.
        if self.queue.release_and_fence(locked) {
            self.queue.deliver_late_signals();
        }
        Some(check)
    }

    /// Carries out step 4 for a waiter that has not been woken, or whose turn has ended.
    #[cold]
    fn begin_check_without_turn(
        &self,
        mut locked: MutexGuard<'_, Locked>,
        waker: &Waker,
    ) -> Option<Check> {
        let key = self.key();
        if !locked.state.may_check(key) {
            self.replace_waker(locked, waker);
            return None;
        }

        let old_waker = locked.state.give_turn(key);
        let mut check = locked.arm();
        self.queue.unlock(locked);

        // If the entry is still armed, a sleeper has either waited for its recheck, or none was needed.
        if old_waker.is_none() {
            check.arming = Arming::New;
        }
        drop_waker(old_waker);
        Some(check)
    }

    /// Makes the queue wake `waker` in place of the sleeper's last one, and unlocks it.
    fn replace_waker(&self, mut locked: MutexGuard<'_, Locked>, waker: &Waker) {
        let key = self.key();
        let is_current = locked.state.will_wake(key, waker);
        self.queue.unlock(locked);
        if is_current {
            return;
        }

        let waker = waker.clone();
        let mut locked = self.queue.locked.lock();
        let replaced = locked.state.replace_waker(key, waker);
        self.queue.unlock(locked);

        match replaced {
            Ok(old) => drop_waker(Some(old)),
            // The wake-up has gone to the old waker in the meantime.
            Err(new) => wake(Some(new)),
        }
    }

    /// Reports that `check` has found no room (step 5). The queue will wake `waker` when its turn comes.
    pub(crate) fn sleep(&self, check: Check, sleep: Sleep, waker: &Waker) {
        let key = self.key();
        let waker = waker.clone();
        let mut locked = self.queue.locked.lock();

        locked.state.sleep(key, waker);
        locked.state.report_failure(key, check.signals, sleep);
        self.queue.unlock(locked);
    }

    /// Leaves the queue after a success (step 6).
    #[inline]
    pub(crate) fn leave(mut self, room: Room) {
        self.remove(room);
    }

    #[inline]
    fn remove(&mut self, room: Room) {
        let Some(key) = self.key.take() else { return };
        let mut locked = self.queue.locked.lock();
        let own_waker = locked.state.remove(key);

        match room {
            Room::None(check) => {
                locked.state.report_last_slot(check.signals);
                self.queue.unlock(locked);
            }
            Room::AtLeast(room) => {
                let mut wakers = [const { None }; WAKE_ON_LEAVE];
                wakers.fill_with(|| locked.state.offer(room));
                self.queue.unlock(locked);

                wakers.into_iter().for_each(wake);
            }
        }
        drop_waker(own_waker);
    }
}

impl Drop for Place {
    #[inline]
    fn drop(&mut self) {
        if self.key.is_some() {
            self.remove(Room::AtLeast(0));
        }
    }
}

/// The waker of the shared entry. It is weak, because the queue owns that entry.
struct Signal(Weak<WaitQueue>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(queue) = self.0.upgrade() {
            queue.signal();
        }
    }
}

//! The state under the lock of a [`WaitQueue`](super::WaitQueue), whose module has the protocol.
//!
//! Wakers are user code. These methods therefore only move them, and return those that the caller must
//! wake or drop after it has unlocked the queue.

use std::mem;
use std::task::Waker;

use super::linked_slab::{Key, LinkedSlab};
use super::sleep::Sleep;
use crate::time::Timestamp;

/// What waits in a queue.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum WaiterKind {
    /// A thread, which times out by itself.
    Thread,
    /// A task, which the queue wakes at its deadline. The deadlines other than [`Timestamp::MAX`] must
    /// rise in the order of arrival.
    Task { deadline: Timestamp },
}

impl WaiterKind {
    #[inline]
    pub(super) fn deadline(self) -> Timestamp {
        match self {
            Self::Thread => Timestamp::MAX,
            Self::Task { deadline } => deadline,
        }
    }
}

struct Waiter {
    /// Tickets rise in the order of arrival.
    ticket: u64,
    kind: WaiterKind,
    status: Status,
}

enum Status {
    Asleep(Waker),
    /// The waiter has a turn for as long as `round` is the current one.
    Awake {
        round: u64,
    },
}

#[derive(Default)]
pub(super) struct QueueState {
    waiters: LinkedSlab<Waiter>,
    last_ticket: u64,
    first_sleeper: Option<Key>,
    sleepers: usize,
    tasks: usize,
    /// The number of waiters that have a turn.
    turns: usize,
    /// Raising this ends all turns.
    round: u64,
    signals: u64,
    /// Present while the queue is full. The result of the check can change without a signal once this
    /// sleep has ended.
    full: Option<Sleep>,
    /// The number of inspections that have found the queue overdue since a waiter last used its turn.
    overdue_inspections: u32,
}

impl QueueState {
    /// Returns `true` if no waiter has a place, with or without a turn.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.first().is_none()
    }

    /// Returns the number of waiters that sleep or have a turn.
    #[inline]
    pub(super) fn active_waiters(&self) -> usize {
        self.sleepers + self.turns
    }

    #[inline]
    pub(super) fn has_tasks(&self) -> bool {
        self.tasks > 0
    }

    /// Returns `true` if there is no room until the next signal.
    #[inline]
    pub(super) fn is_full_until_signal(&self) -> bool {
        self.full == Some(Sleep::UNTIL_WOKEN)
    }

    #[inline]
    pub(super) fn signals(&self) -> u64 {
        self.signals
    }

    /// Ends the time for which the queue is full, and invalidates the checks that are in progress.
    #[inline]
    pub(super) fn count_signal(&mut self) {
        self.signals += 1;
        self.full = None;
    }

    /// Adds a sleeper.
    #[inline]
    pub(super) fn push(&mut self, kind: WaiterKind, waker: Waker) -> Key {
        self.last_ticket += 1;
        let key = self.waiters.push(Waiter {
            ticket: self.last_ticket,
            kind,
            status: Status::Asleep(waker),
        });

        self.first_sleeper.get_or_insert(key);
        self.sleepers += 1;
        self.tasks += usize::from(kind != WaiterKind::Thread);
        key
    }

    /// Gives the first sleeper a turn if invariant 2 requires that.
    #[inline]
    pub(super) fn pass_turn(&mut self) -> Option<Waker> {
        if self.full.is_some() || self.turns > 0 {
            return None;
        }
        self.wake_first()
    }

    /// Gives the first sleeper a turn if there is `room` for more waiters than have one.
    #[inline]
    pub(super) fn offer(&mut self, room: u64) -> Option<Waker> {
        if room <= self.turns as u64 {
            return None;
        }
        self.wake_first()
    }

    #[inline]
    fn wake_first(&mut self) -> Option<Waker> {
        self.give_turn(self.first_sleeper?)
    }

    #[inline]
    pub(super) fn has_turn(&mut self, key: Key) -> bool {
        matches!(self.waiters.get_mut(key).status, Status::Awake { round } if round == self.round)
    }

    /// Returns `true` unless the waiter sleeps behind another.
    pub(super) fn may_check(&mut self, key: Key) -> bool {
        match self.waiters.get_mut(key).status {
            Status::Asleep(_) => self.first_sleeper == Some(key) && self.turns == 0,
            Status::Awake { .. } => true,
        }
    }

    /// Gives a waiter a turn, unless it has one. Returns its waker if it was asleep.
    #[inline]
    pub(super) fn give_turn(&mut self, key: Key) -> Option<Waker> {
        let round = self.round;
        let status = &mut self.waiters.get_mut(key).status;

        match mem::replace(status, Status::Awake { round }) {
            Status::Asleep(waker) => {
                self.end_sleep(key);
                self.turns += 1;
                Some(waker)
            }
            Status::Awake { round: old } => {
                self.turns += usize::from(old != round);
                None
            }
        }
    }

    /// Makes a waiter that is awake sleep at its original position.
    pub(super) fn sleep(&mut self, key: Key, waker: Waker) {
        let waiter = self.waiters.get_mut(key);
        let ticket = waiter.ticket;
        let Status::Awake { round } = mem::replace(&mut waiter.status, Status::Asleep(waker))
        else {
            unreachable!("only a waiter that is awake makes a check");
        };

        self.end_turn(round);
        self.sleepers += 1;

        let first = self.first_sleeper;
        if first.is_none_or(|first| ticket < self.waiters.get_mut(first).ticket) {
            self.first_sleeper = Some(key);
        }
    }

    /// Replaces the waker of a sleeper, and returns the old one. Returns `waker` if the waiter is awake.
    pub(super) fn replace_waker(&mut self, key: Key, waker: Waker) -> Result<Waker, Waker> {
        match &mut self.waiters.get_mut(key).status {
            Status::Asleep(own) => Ok(mem::replace(own, waker)),
            Status::Awake { .. } => Err(waker),
        }
    }

    /// Returns `true` if the waiter is asleep, and waking it has the effect of waking `waker`.
    pub(super) fn will_wake(&mut self, key: Key, waker: &Waker) -> bool {
        matches!(&self.waiters.get_mut(key).status, Status::Asleep(own) if own.will_wake(waker))
    }

    /// Stops counting a waiter as a sleeper.
    #[inline]
    fn end_sleep(&mut self, key: Key) {
        self.sleepers -= 1;

        if self.first_sleeper == Some(key) {
            self.first_sleeper = self.sleeper_after(key);
        }
    }

    /// Notes that a waiter has used the turn that it got in `round`.
    #[inline]
    fn end_turn(&mut self, round: u64) {
        if round == self.round {
            self.turns -= 1;
            self.overdue_inspections = 0;
        }
    }

    /// The waiters that are awake are nearly always before all sleepers, so this seldom passes any.
    #[inline]
    fn sleeper_after(&mut self, mut key: Key) -> Option<Key> {
        if self.sleepers == 0 {
            return None;
        }

        loop {
            key = self.waiters.next(key)?;

            if let Status::Asleep(_) = self.waiters.get_mut(key).status {
                return Some(key);
            }
        }
    }

    /// Records that a waiter, which is now asleep, has found no room in a check that began after this many
    /// `signals`.
    pub(super) fn report_failure(&mut self, key: Key, signals: u64, sleep: Sleep) {
        // Only the first sleeper may check when its own alarm goes off.
        let is_enough = sleep == Sleep::UNTIL_WOKEN || self.first_sleeper == Some(key);

        if signals == self.signals && is_enough {
            self.set_full(sleep);
        } else {
            self.full = None;
        }
    }

    /// Records that a waiter has taken the last slot, in a check that began after this many `signals`.
    #[inline]
    pub(super) fn report_last_slot(&mut self, signals: u64) {
        if signals == self.signals {
            self.set_full(Sleep::UNTIL_WOKEN);
        }
    }

    /// A turn is of no use in a full queue, so the next signal need not wait for those who have one.
    #[inline]
    fn set_full(&mut self, sleep: Sleep) {
        self.full = Some(sleep);
        self.end_round();
    }

    #[inline]
    fn end_round(&mut self) {
        self.round += 1;
        self.turns = 0;
    }

    /// Removes a waiter. Returns its waker if it was asleep.
    #[inline]
    pub(super) fn remove(&mut self, key: Key) -> Option<Waker> {
        match self.waiters.get_mut(key).status {
            Status::Asleep(_) => self.end_sleep(key),
            Status::Awake { round } => self.end_turn(round),
        }

        let waiter = self.waiters.remove(key);
        self.tasks -= usize::from(waiter.kind != WaiterKind::Thread);

        // The alarm for the end of this sleep may have been the waiter's.
        if !self.is_full_until_signal() {
            self.full = None;
        }

        match waiter.status {
            Status::Asleep(waker) => Some(waker),
            Status::Awake { .. } => None,
        }
    }

    /// Gives a turn to each sleeper whose deadline is not after `now`. Also returns the next deadline.
    #[cfg(feature = "async")]
    pub(super) fn expire(&mut self, now: Timestamp) -> (Vec<Waker>, Option<Timestamp>) {
        let mut wakers = Vec::new();
        let mut next = self.waiters.first();

        while let Some(key) = next {
            let waiter = self.waiters.get_mut(key);

            match waiter.kind.deadline() {
                Timestamp::MAX => {}
                deadline if deadline > now => return (wakers, Some(deadline)),
                // A task that is awake reads the clock before it sleeps again.
                _ if matches!(waiter.status, Status::Awake { .. }) => {}
                _ => wakers.extend(self.give_turn(key)),
            }
            next = self.waiters.next(key);
        }
        (wakers, None)
    }

    /// Returns how long the queue can do without an inspection, unless it changes.
    #[inline]
    pub(super) fn time_to_inspection(&self) -> Sleep {
        match self.full {
            _ if self.active_waiters() == 0 => Sleep::UNTIL_WOKEN,
            Some(sleep) => sleep,
            None => Sleep::UNTIL_RECHECK,
        }
    }

    /// Makes an inspection. Returns the sleepers that get a turn, and the time to the next inspection.
    pub(super) fn inspect(&mut self, now: Timestamp) -> (Vec<Waker>, Sleep) {
        let sleep = self.time_to_inspection();
        let has_ended = sleep.until != Timestamp::MAX && now >= sleep.until;

        if !sleep.recheck && !has_ended {
            self.overdue_inspections = 0;
            return (Vec::new(), sleep);
        }

        // The first inspection may come right after a wake-up, so it ends no turn.
        let earlier_inspections = self.overdue_inspections;
        self.overdue_inspections += 1;

        let mut wakers = Vec::new();
        if earlier_inspections > 0 {
            self.full = None;
            self.end_round();

            let count = 2_usize.saturating_pow(earlier_inspections);
            wakers.extend((0..count).map_while(|_| self.wake_first()));
        }
        (wakers, Sleep::UNTIL_RECHECK)
    }
}

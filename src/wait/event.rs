//! An event count: publishers who find nobody waiting pay one load, waiters never miss what was published.
//!
//! ```text
//!      a publisher                                  a waiter
//!      -----------                                  --------
//!      store the data                               arm:   lock, enter the list, store `waiters`, unlock
//!      light barrier                                heavy barrier
//!      load `waiters`  ── 0 ──▶ done                look for the data  ── there ──▶ leave the list, done
//!        │ not 0                                      │ nothing
//!      lock, take a waiter out of the list,         sleep on its bell; awake: arm again, barrier, look again
//!      unlock, ring its bell
//! ```
//!
//! # Who writes what
//!
//! | word      | written by                                        | read by                              |
//! |-----------|---------------------------------------------------|--------------------------------------|
//! | `list`    | waiters and wakers, under its lock                | the same                             |
//! | `waiters` | whoever changed the list, still under the lock    | publishers, without it               |
//! | a bell    | wakers, in `sleeper`; cleared by its owner        | its owner                            |
//!
//! # Invariants
//!
//! 1. `waiters` is 0 exactly if the list is empty, whenever the lock is free; else it is where to prefetch for the first.
//!    Notified waiters are not in the list, so a burst of publishes takes the lock once for each waiter, not for each record.
//! 2. A waiter leaves the list by its own hand or by exactly one waker, who then rings it. So a waiter that does not find
//!    itself in the list has been notified since it last armed.
//! 3. The list is sorted by ticket. A waiter keeps its ticket for as long as it waits for one thing, and so its place.
//! 4. Of two, the waiter's look and the publisher's load of `waiters`, not both miss the other side (the barriers).
//! 5. With `Wake::One` no notification is lost: a waiter that was notified and leaves without having looked since, for
//!    whatever reason (a ring, a panic, a dropped registration), hands it on to the next behind it; one that looked and
//!    found something that only others can use says `Look::Unfit` and hands it on too. Those before it in the list
//!    either were notified as well, or would have been chosen.
//! 6. No waker is called and none is dropped under the lock: both are user code.
//!
//! # Orderings
//!
//! | label      | operation       | order   | why this much, and why no more                                                    |
//! |------------|-----------------|---------|-----------------------------------------------------------------------------------|
//! | notify:A   | `waiters.load`  | Relaxed | ordered after the data by the light barrier before it (inv. 4); carries nothing: the list is read under the lock |
//! | relist:A   | `waiters.store` | Relaxed | ordered before the look by the heavy barrier that every arm is followed by (inv. 4); pairs with notify:A |
#![forbid(unsafe_code)]

use super::sleeper::Bell;
use crate::sync::{
    CachePadded, Mutex, MutexGuard,
    atomic::{AtomicUsize, Ordering},
    hint::{heavy_barrier, light_barrier, prefetch},
    lock,
};
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    task::Waker,
};

/// Whom a notification wakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// One waiter: they are interchangeable, and whoever cannot use it passes it on.
    One,
    /// Everyone: they want different things.
    All,
}

/// Something that happens again and again, and those who wait for it. In lines of its own, all of it: who changes the list
/// changes what publishers read.
#[derive(Debug)]
pub struct Event(CachePadded<Body>);

#[derive(Debug)]
#[repr(C)]
struct Body {
    waiters: AtomicUsize,
    wake: Wake,
    list: Mutex<List>,
}

#[derive(Debug, Default)]
struct List {
    /// The one with the lowest ticket, who is mostly the only one: it is found in the event's own lines.
    first: Option<Entry>,
    rest: VecDeque<Entry>,
    next: u64,
}

#[derive(Debug)]
struct Entry {
    ticket: u64,
    who: Waiter,
}

#[derive(Clone, Debug)]
pub(super) enum Waiter {
    Thread(Bell),
    Task(Waker),
}

impl Waiter {
    /// Where what its wake touches first may lie; never 0.
    fn address(&self) -> usize {
        match self {
            Waiter::Thread(bell) => bell.address(),
            Waiter::Task(waker) => waker.data().addr().max(1),
        }
    }

    fn notify(self) {
        match self {
            Waiter::Thread(bell) => bell.notify(),
            Waiter::Task(waker) => {
                // Somebody else's code in the middle of a publish: its panic is its own affair.
                if let Err(payload) = catch_unwind(AssertUnwindSafe(|| waker.wake())) {
                    std::mem::forget(payload); // its destructor might panic in turn
                }
            }
        }
    }
}

impl Event {
    /// An event nobody waits for yet.
    pub fn new(wake: Wake) -> Self {
        Self(CachePadded::new(Body { waiters: AtomicUsize::new(0), wake, list: Mutex::new(List::default()) }))
    }

    /// Says that it happened: call it after the store that a waiter's look would see. Costs one load if nobody waits.
    #[inline(always)]
    pub fn notify(&self) {
        light_barrier();
        // ORD(notify:A) Relaxed: after the data, by the barrier above. Pairs with ORD(relist:A).
        let waiters = self.0.waiters.load(Ordering::Relaxed);
        if waiters != 0 {
            self.notify_waiters(waiters);
        }
    }

    /// Says nothing: for publishers that must make no system call. Who waits hears of it with the next [`notify`], or when
    /// its time is up; those who poll see it at once.
    ///
    /// [`notify`]: Event::notify
    #[inline(always)]
    pub fn notify_quiet(&self) {}

    /// Wakes everyone who waits, whatever the mode: for closing, and for changes that concern all.
    pub fn wake_all(&self) {
        light_barrier();
        self.notify_all();
    }

    /// How many wait and have not been notified. A hint.
    pub fn waiting(&self) -> usize {
        self.lock().len()
    }

    /// Registers a task to be woken once. Look again after this; the barrier is inside.
    pub fn register_waker(&self, waker: &Waker) -> Registration<'_> {
        let ticket = self.arm(None, || Waiter::Task(waker.clone()));
        heavy_barrier();
        Registration { event: self, ticket }
    }

    /// The same for a task that stays until it is notified or [withdrawn](Event::withdraw) by the ticket returned. The caller
    /// executes the heavy barrier before it looks again: one for many events.
    pub fn arm_waker(&self, waker: Waker) -> u64 {
        self.arm(None, || Waiter::Task(waker))
    }

    /// Takes a task out that [stayed](Registration::stay), if it has not been notified; an unused notification is handed on.
    pub fn withdraw(&self, ticket: u64) {
        self.disarm(ticket);
    }

    #[cold]
    #[inline(never)]
    fn notify_waiters(&self, first: usize) {
        prefetch(first);
        match self.0.wake {
            Wake::One => self.notify_next(0),
            Wake::All => self.notify_all(),
        }
    }

    /// Notifies the first waiter whose ticket is `from` or later.
    fn notify_next(&self, from: u64) {
        let taken = self.take(from, u64::MAX);
        if let Some(entry) = taken {
            entry.who.notify();
        }
    }

    /// Notifies everyone who waits now. It walks upwards, so that one who arms again meanwhile is not met twice.
    fn notify_all(&self) {
        let mut list = self.lock();
        let (mut from, end) = (0, list.next);
        while let Some(entry) = list.take(from, end) {
            self.relist(&list);
            let last = list.len() == 0;
            drop(list);
            from = entry.ticket + 1;
            entry.who.notify();
            if last {
                return;
            }
            list = self.lock();
        }
    }

    /// Enters the list, with a new ticket or the one it had; nothing changes for one who is in it already. The caller
    /// executes the heavy barrier before it looks. `who` runs before the lock is taken: cloning a waker is user code.
    pub(super) fn arm(&self, ticket: Option<u64>, who: impl FnOnce() -> Waiter) -> u64 {
        let who = who();
        let mut list = self.lock();
        let ticket = ticket.unwrap_or(list.next);
        list.next = list.next.max(ticket + 1);
        if !list.has(ticket) {
            list.insert(Entry { ticket, who });
        }
        self.relist(&list);
        ticket
    }

    /// Leaves the list; hands on a notification that came since the last `arm` (inv. 5).
    pub(super) fn disarm(&self, ticket: u64) {
        let mine = self.take(ticket, ticket + 1);
        if mine.is_none() {
            self.pass_on(ticket);
        }
    }

    pub(super) fn wakes_all(&self) -> bool {
        self.0.wake == Wake::All
    }

    /// Hands a notification on to the next behind `ticket`.
    pub(super) fn pass_on(&self, ticket: u64) {
        if self.0.wake == Wake::One {
            self.notify_next(ticket + 1);
        }
    }

    /// Whether the waiter with this ticket has been taken out of the list by a waker.
    pub(super) fn is_notified(&self, ticket: u64) -> bool {
        !self.lock().has(ticket)
    }

    /// Takes the first entry with `from <= ticket < end` out of the list.
    fn take(&self, from: u64, end: u64) -> Option<Entry> {
        let mut list = self.lock();
        let entry = list.take(from, end)?;
        self.relist(&list);
        Some(entry)
    }

    /// Restores inv. 1 while the lock is held.
    fn relist(&self, list: &List) {
        let waiting = list.first.as_ref().map_or(0, |first| first.who.address());
        // ORD(relist:A) Relaxed: before the look, by the heavy barrier after every arm. Pairs with ORD(notify:A).
        self.0.waiters.store(waiting, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, List> {
        lock(&self.0.list)
    }
}

impl List {
    fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    /// Where `ticket` is, or would be, among the rest.
    fn place(&self, ticket: u64) -> usize {
        self.rest.partition_point(|entry| entry.ticket < ticket)
    }

    fn has(&self, ticket: u64) -> bool {
        let is_it = |entry: &Entry| entry.ticket == ticket;
        self.first.as_ref().is_some_and(|first| is_it(first) || self.rest.get(self.place(ticket)).is_some_and(is_it))
    }

    fn insert(&mut self, entry: Entry) {
        match &mut self.first {
            None => self.first = Some(entry),
            Some(first) if entry.ticket < first.ticket => self.rest.push_front(std::mem::replace(first, entry)),
            Some(_) => self.rest.insert(self.place(entry.ticket), entry),
        }
    }

    fn take(&mut self, from: u64, end: u64) -> Option<Entry> {
        if (from..end).contains(&self.first.as_ref()?.ticket) {
            return std::mem::replace(&mut self.first, self.rest.pop_front());
        }
        let at = self.place(from);
        if self.rest.get(at)?.ticket < end { self.rest.remove(at) } else { None }
    }
}

/// A task's place in the list. Dropping it leaves, and hands an unused notification on.
#[derive(Debug)]
#[must_use = "dropping it unregisters the task"]
pub struct Registration<'a> {
    event: &'a Event,
    ticket: u64,
}

impl Registration<'_> {
    /// Whether the task has been woken through it. Register anew to wait again.
    pub fn is_notified(&self) -> bool {
        self.event.is_notified(self.ticket)
    }

    /// Stays in the list after this is gone, until it is notified or [withdrawn](Event::withdraw) by the ticket returned.
    pub fn stay(self) -> u64 {
        let ticket = self.ticket;
        std::mem::forget(self);
        ticket
    }

    /// Leaves and keeps the notification: the task has found what it waited for.
    pub fn used(self) {
        drop(self.event.take(self.ticket, self.ticket + 1));
        std::mem::forget(self); // it owns nothing: only the hand-over in `drop` is skipped
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.event.disarm(self.ticket);
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::{Entry, List, Waiter, Waker};

    #[test]
    fn waiters_stay_in_the_order_of_their_tickets_however_they_come_and_whoever_leaves() {
        for came in [[1, 3, 5, 7], [7, 5, 3, 1], [3, 7, 1, 5]] {
            for (from, end) in (0..9).flat_map(|from| (from..9).map(move |end| (from, end))) {
                let mut list = List::default();
                for ticket in came {
                    list.insert(Entry { ticket, who: Waiter::Task(Waker::noop().clone()) });
                }
                let mut stay = vec![1, 3, 5, 7];
                let leaves = stay.iter().position(|ticket| (from..end).contains(ticket)).map(|at| stay.remove(at));
                assert_eq!(list.take(from, end).map(|entry| entry.ticket), leaves, "{from}..{end} of {came:?}");
                assert_eq!(list.len(), stay.len());
                assert_eq!((0..9).filter(|ticket| list.has(*ticket)).collect::<Vec<_>>(), stay);
                let in_turn = std::iter::from_fn(|| list.take(0, u64::MAX)).map(|entry| entry.ticket);
                assert_eq!(in_turn.collect::<Vec<_>>(), stay);
            }
        }
    }
}

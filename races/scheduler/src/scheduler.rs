//! Runs the threads of one execution, one at a time.
//!
//! The main thread is not a coroutine, and is never preempted. When it waits or yields, the spawned
//! threads run until each has finished or is blocked.

use std::cell::{Cell, RefCell};

use generator::{Generator, Gn};

use crate::strategy;

const MAX_SPAWNED: usize = 3;
/// The most threads of an execution, including the main one.
pub const THREADS: usize = MAX_SPAWNED + 1;
/// The index of the main thread.
const MAIN: usize = MAX_SPAWNED;
/// An execution with more steps has a loop that does not end.
const MAX_STEPS: u32 = 1_000_000;
const STACK_WORDS: usize = 1 << 16;

type Job = Box<dyn FnOnce()>;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Finished,
    Ready,
    /// The thread is spinning. It is ready again when another one has finished or blocked.
    Yielded,
    /// The thread waits for the mutex or the condition variable at this address.
    Blocked(usize),
}

std::thread_local! {
    static CURRENT: Cell<usize> = const { Cell::new(MAIN) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
    static IS_EXPLORING: Cell<bool> = const { Cell::new(false) };
    static SPAWNED: Cell<usize> = const { Cell::new(0) };
    static STATES: Cell<[State; MAX_SPAWNED]> = const { Cell::new([State::Finished; MAX_SPAWNED]) };
    /// The jobs of the threads that have not started yet.
    static JOBS: RefCell<[Option<Job>; MAX_SPAWNED]> = RefCell::default();
    /// All executions reuse these. They are never dropped, because that would unwind them.
    static COROUTINES: &'static RefCell<[Generator<'static, (), ()>; MAX_SPAWNED]> =
        Box::leak(Box::new(RefCell::new(std::array::from_fn(coroutine))));
}

fn coroutine(thread: usize) -> Generator<'static, (), ()> {
    Gn::new_opt(STACK_WORDS, move || {
        loop {
            let job = JOBS.with_borrow_mut(|jobs| jobs[thread].take());
            job.expect("the thread has been spawned")();
            switch(State::Finished);
        }
    })
}

/// Runs one execution, with `main` as its main thread.
pub(crate) fn execute(main: &mut impl FnMut()) {
    STEPS.set(0);
    SPAWNED.set(0);
    IS_EXPLORING.set(true);

    main();
    assert!((0..MAX_SPAWNED).all(is_finished), "a thread was not joined");
}

/// Finishes the current execution with one schedule, instead of exploring all.
pub fn skip_branch() {
    IS_EXPLORING.set(false);
}

#[inline]
pub(crate) fn current() -> usize {
    CURRENT.get()
}

/// Adds a thread, and returns its index. It starts when the main thread next waits.
pub(crate) fn spawn(job: Job) -> usize {
    assert_eq!(current(), MAIN, "only the main thread can spawn");
    let thread = SPAWNED.replace(SPAWNED.get() + 1);

    JOBS.with_borrow_mut(|jobs| jobs[thread] = Some(job));
    set_state(thread, State::Ready);
    thread
}

pub(crate) fn join(thread: usize) {
    run_spawned();
    assert!(is_finished(thread), "deadlock");
}

/// Marks a point at which the running thread can be preempted.
#[inline]
pub(crate) fn preemption_point() {
    count_step();
    if current() != MAIN && strategy::may_preempt() {
        switch(State::Ready);
    }
}

pub(crate) fn yield_now() {
    count_step();
    if current() == MAIN {
        run_spawned();
    } else {
        switch(State::Yielded);
    }
}

/// Blocks until [`unblock`] is called with `address`. The main thread can return earlier.
pub(crate) fn block(address: usize) {
    if current() == MAIN {
        let has_run = run_spawned();
        assert!(has_run, "deadlock");
    } else {
        switch(State::Blocked(address));
    }
}

#[inline]
pub(crate) fn unblock(address: usize) {
    make_ready(State::Blocked(address));
}

#[inline]
fn make_ready(waiting: State) {
    let replace = |state| {
        if state == waiting {
            State::Ready
        } else {
            state
        }
    };

    if STATES.get().contains(&waiting) {
        STATES.set(STATES.get().map(replace));
    }
}

#[inline]
fn count_step() {
    STEPS.set(STEPS.get() + 1);
    assert!(STEPS.get() != MAX_STEPS, "a loop does not end");
}

fn is_finished(thread: usize) -> bool {
    STATES.get()[thread] == State::Finished
}

fn set_state(thread: usize, state: State) {
    let mut states = STATES.get();
    states[thread] = state;
    STATES.set(states);
}

/// Runs the spawned threads until none can continue. Returns `false` if none could.
fn run_spawned() -> bool {
    CURRENT.set(choose());
    let has_run = current() != MAIN;

    // A thread that suspends itself has chosen its successor.
    while current() != MAIN {
        COROUTINES.with(|coroutines| coroutines.borrow_mut()[current()].resume());
    }
    has_run
}

/// Gives the running thread a new state, and suspends it if another one is chosen.
#[inline(never)]
fn switch(state: State) {
    let thread = current();
    if matches!(state, State::Finished | State::Blocked(_)) {
        make_ready(State::Yielded);
    }
    set_state(thread, state);

    CURRENT.set(choose());
    if current() != thread {
        #[expect(
            deprecated,
            reason = "an atomic operation has no scope to yield through"
        )]
        generator::yield_with(());
    }

    // A finished thread gets here only when it has been spawned again.
    set_state(thread, State::Ready);
}

/// Returns the thread that runs next.
fn choose() -> usize {
    let states = STATES.get();
    let running = current();

    // The running thread is the first of these, and the last of those that spin, which is fair.
    let in_state = |state| {
        let threads = (0..MAX_SPAWNED).map(move |index| (running + index) % MAX_SPAWNED);
        threads.filter(move |&thread| states[thread] == state)
    };

    let Some(first) = in_state(State::Ready).next() else {
        let other = in_state(State::Yielded).find(|&thread| thread != running);
        return other.or(in_state(State::Yielded).next()).unwrap_or(MAIN);
    };

    let options = in_state(State::Ready).count();
    if options == 1 || !IS_EXPLORING.get() {
        return first;
    }

    let choice = if first == running {
        strategy::choose_preemption(options)
    } else {
        strategy::choose_successor(options)
    };
    in_state(State::Ready)
        .nth(choice)
        .expect("the choice is among the options")
}

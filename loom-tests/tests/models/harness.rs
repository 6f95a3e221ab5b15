//! Runs models in a way that keeps them from passing without having explored anything.
//!
//! Loom can skip schedules in which the main thread takes part, so the main thread only prepares a
//! model, runs its actors with [`race`] or [`race3`], and inspects the result. [`check`] compares
//! the outcomes of all executions with an exact set, so a model also fails if loom misses one.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::Write;
use std::sync::{Arc, Mutex, Once};
use std::time::Instant;
use std::{env, io, mem, panic, process, thread};

use loom::cell::UnsafeCell;
use ringlog::preemption_point;

/// Explores `model` with at most `preemptions` preemptions, plus the value of `EXTRA_PREEMPTIONS`,
/// and asserts that it returns each of `expected` and nothing else. If `LOOM_MAX_DURATION` ends the
/// exploration early, some of `expected` may be missing.
pub(crate) fn check<O: Debug + Ord + Send + 'static>(
    preemptions: usize,
    expected: impl IntoIterator<Item = O>,
    model: impl Fn() -> O + Send + Sync + 'static,
) {
    exit_on_panic();
    let extra = env::var("EXTRA_PREEMPTIONS").map_or(0, |extra| extra.parse().unwrap());
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(preemptions + extra);
    builder.max_branches = 5_000;
    let results = Arc::new(Mutex::new((0, BTreeSet::new())));
    let shared = results.clone();
    let start = Instant::now();
    builder.check(move || {
        // The first call initializes a lazy static, which synchronizes with all later calls. If an
        // actor made it, that would hide missing orderings.
        preemption_point();
        let outcome = model();
        let (executions, outcomes) = &mut *shared.lock().unwrap();
        *executions += 1;
        outcomes.insert(outcome);
    });
    let (executions, outcomes) = &*results.lock().unwrap();
    println!(
        "{executions} executions with at most {} preemptions",
        preemptions + extra
    );
    let mut expected = BTreeSet::from_iter(expected);
    if builder
        .max_duration
        .is_some_and(|limit| start.elapsed() >= limit)
    {
        println!(
            "{} reached the time limit",
            thread::current().name().unwrap_or("the model")
        );
        expected.retain(|outcome| outcomes.contains(outcome));
    }
    assert_eq!(*outcomes, expected, "the outcomes differ from the expected");
    assert!(*executions > 1, "loom explored only one schedule");
}

/// Makes the first panic end the process. The library catches panics in handlers, wakers and
/// destructors, which would hide a failure that loom reports there.
fn exit_on_panic() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        panic::set_hook(Box::new(|info| {
            // Unlike `eprintln`, this bypasses the output capture of the test harness.
            let _ = writeln!(
                io::stderr(),
                "\n{} {info}",
                thread::current().name().unwrap_or("")
            );
            process::exit(101);
        }));
    });
}

/// Runs two actors concurrently and returns their results.
pub(crate) fn race<A: Send, B: Send>(
    a: impl FnOnce() -> A + Send,
    b: impl FnOnce() -> B + Send,
) -> (A, B) {
    let mut results = (None, None);
    run([
        Box::new(|| results.0 = Some(a())),
        Box::new(|| results.1 = Some(b())),
    ]);
    (results.0.unwrap(), results.1.unwrap())
}

/// Runs three actors concurrently and returns their results.
pub(crate) fn race3<A: Send, B: Send, C: Send>(
    a: impl FnOnce() -> A + Send,
    b: impl FnOnce() -> B + Send,
    c: impl FnOnce() -> C + Send,
) -> (A, B, C) {
    let mut results = (None, None, None);
    run([
        Box::new(|| results.0 = Some(a())),
        Box::new(|| results.1 = Some(b())),
        Box::new(|| results.2 = Some(c())),
    ]);
    (results.0.unwrap(), results.1.unwrap(), results.2.unwrap())
}

/// Runs `f` without preemptions and without a choice between stale values, which makes a model with
/// three actors affordable. `f` must not block.
pub(crate) fn uninterrupted<R>(f: impl FnOnce() -> R) -> R {
    loom::stop_exploring();
    let result = f();
    loom::explore();
    result
}

/// Returns `condition`. If it is false, loom explores no variations of the rest of this execution.
pub(crate) fn explore_if(condition: bool) -> bool {
    if !condition {
        loom::skip_branch();
    }
    condition
}

type Actor<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Runs each actor on a loom thread. Loom has no scoped threads.
fn run<const N: usize>(actors: [Actor<'_>; N]) {
    let threads = actors.map(|actor| {
        // SAFETY: Only the lifetime changes. The thread is joined before this function returns, and
        // a panic ends the process without unwinding.
        let actor = unsafe { mem::transmute::<Actor<'_>, Actor<'static>>(actor) };
        loom::thread::spawn(|| {
            // This makes loom try every actor first, even one that begins with a load.
            preemption_point();
            actor();
        })
    });
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
}

/// Stands for non-atomic memory. Loom fails the model unless a write is ordered with every other
/// access.
#[derive(Debug, Default)]
pub(crate) struct Memory(UnsafeCell<()>);

// SAFETY: The cell contains no data.
unsafe impl Sync for Memory {}

impl Memory {
    pub(crate) fn read(&self) {
        self.0.with(|_| ());
    }

    pub(crate) fn write(&self) {
        self.0.with_mut(|_| ());
    }
}

/// Blocks one thread until another has set it.
#[derive(Default)]
pub(crate) struct Event {
    is_set: loom::sync::Mutex<bool>,
    changed: loom::sync::Condvar,
}

impl Event {
    pub(crate) fn set(&self) {
        *self.is_set.lock().unwrap() = true;
        self.changed.notify_one();
    }

    pub(crate) fn wait(&self) {
        let mut is_set = self.is_set.lock().unwrap();
        while !*is_set {
            is_set = self.changed.wait(is_set).unwrap();
        }
    }
}

//! Executing a scenario under each schedule, with loom or with the scheduler that stands in for it.

use std::sync::{Arc, Mutex, OnceLock};

use loom::thread::{self, JoinHandle};
use ringlog::preemption_point;

use crate::coverage::Coverage;
use crate::scenario::{Op, Scenario};
use crate::world::World;
use crate::{failure, generator, history, oracle, payload};

const STACK_WORDS: usize = 1 << 16;

/// The schedules that are explored for each seed.
#[derive(Clone, Copy)]
pub(crate) struct Schedules {
    pub(crate) preemptions: u32,
    #[cfg_attr(not(feature = "scheduler"), expect(dead_code))]
    pub(crate) samples: u32,
}

/// Explores the scenario of a seed, and returns what it has reached. A failure ends the process.
pub(crate) fn explore(seed: u64, schedules: Schedules) -> Coverage {
    failure::set_current(seed, None);

    let coverage = Arc::new(Mutex::new(Coverage::default()));
    let shared = coverage.clone();
    let scenario = OnceLock::new();

    for_each_schedule(seed, schedules, move || {
        // The generator runs a broker, which loom allows only within an execution.
        let scenario = scenario.get_or_init(|| Arc::new(generator::generate(seed)));
        failure::set_current(seed, Some(scenario.clone()));

        execute(scenario);
        history::read(|history| shared.lock().unwrap().count(scenario, history));
    });

    std::mem::take(&mut coverage.lock().unwrap())
}

#[cfg(feature = "scheduler")]
fn for_each_schedule(seed: u64, schedules: Schedules, execution: impl Fn() + Send + Sync) {
    let limits = loom::Limits {
        preemptions: schedules.preemptions,
        samples: schedules.samples,
        seed,
    };
    loom::explore(limits, execution);
}

#[cfg(not(feature = "scheduler"))]
fn for_each_schedule(_: u64, schedules: Schedules, execution: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(schedules.preemptions as usize);
    builder.max_branches = 100_000;

    // Loom requires that all executions begin alike, so the first, which draws the scenario, runs
    // on its own.
    let execution = Arc::new(execution);
    for is_first in [true, false] {
        let execution = execution.clone();

        builder.check(move || {
            if is_first {
                loom::skip_branch();
            }

            // The first call initializes a lazy static, which synchronizes with all later calls. If
            // an actor made it, that would hide missing orderings.
            preemption_point();

            // The stack of loom's first thread is too small.
            let execution = execution.clone();
            spawn(move || execution()).join().unwrap();
        });
    }
}

/// Runs a scenario once, and checks it.
fn execute(scenario: &Scenario) {
    history::clear();
    let world = World::new(&scenario.settings).expect("the generator has tried these settings");
    let world = Arc::new(world);

    for &op in &scenario.prefix {
        world.run(op);
    }
    race(&world, &scenario.actors);

    let ending = world.end();
    history::read(|history| oracle::check(&scenario.settings, history, &ending));

    drop(world);
    payload::require_all_dropped();
}

/// Runs the actors, and checks that no wake-up was lost.
fn race(world: &Arc<World>, actors: &[Vec<Op>]) {
    let mut sleepers = Vec::new();
    let mut others = Vec::new();

    history::begin_race();
    for (actor, ops) in actors.iter().enumerate() {
        let may_sleep = ops.iter().any(|op| op.may_sleep());
        let ops = ops.clone();
        let world = world.clone();

        let thread = spawn(move || {
            // This makes loom try every actor first, even one that begins with a load.
            preemption_point();
            for op in ops {
                world.run_as(Some(actor), op);
            }
        });
        if may_sleep {
            sleepers.push(thread);
        } else {
            others.push(thread);
        }
    }
    join(others);
    history::end_race();

    // From here on, a thread runs only when this one yields or waits for it.
    loom::skip_branch();

    world.run_woken();
    world.release_sleeping_threads();
    join(sleepers);
    world.require_no_lost_wake_up();
}

fn spawn(job: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let builder = thread::Builder::new().stack_size(STACK_WORDS);

    builder.spawn(job).unwrap()
}

fn join(threads: Vec<JoinHandle<()>>) {
    for thread in threads {
        thread.join().unwrap();
    }
}

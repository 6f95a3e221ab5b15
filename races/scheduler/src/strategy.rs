//! Decides which schedules are tried.

use std::cell::{Cell, RefCell};

use fastrand::Rng;

use crate::scheduler;

/// The schedules that [`explore`] tries.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Every schedule with at most this many preemptions is tried.
    pub preemptions: u32,
    /// The number of random schedules that follow, which have about two to eight preemptions.
    pub samples: u32,
    /// Decides those schedules.
    pub seed: u64,
}

enum Strategy {
    Exhaustive(Path),
    /// Preempts at one point in `period`, on average.
    Random {
        rng: Rng,
        period: usize,
    },
}

std::thread_local! {
    static STRATEGY: RefCell<Strategy> = RefCell::new(Strategy::Exhaustive(Path::default()));
    static PREEMPTIONS_LEFT: Cell<u32> = const { Cell::new(0) };
}

/// Runs `main` once for each schedule of the threads that it spawns. It must be deterministic.
pub fn explore(limits: Limits, mut main: impl FnMut()) {
    let mut path = Path::default();
    let mut most_branches = 0;

    loop {
        PREEMPTIONS_LEFT.set(limits.preemptions);
        STRATEGY.set(Strategy::Exhaustive(path));
        scheduler::execute(&mut main);

        path = take_path();
        most_branches = most_branches.max(path.branches.len());
        if !path.advance() {
            break;
        }
    }

    let mut rng = Rng::with_seed(limits.seed);
    for _ in 0..limits.samples {
        let period = (most_branches / rng.usize(2..=8)).max(2);
        let rng = rng.fork();

        PREEMPTIONS_LEFT.set(u32::MAX);
        STRATEGY.set(Strategy::Random { rng, period });
        scheduler::execute(&mut main);
    }
}

fn take_path() -> Path {
    match STRATEGY.replace(Strategy::Exhaustive(Path::default())) {
        Strategy::Exhaustive(path) => path,
        Strategy::Random { .. } => unreachable!("the samples come last"),
    }
}

#[inline]
pub(crate) fn may_preempt() -> bool {
    PREEMPTIONS_LEFT.get() > 0
}

/// Chooses among `options` threads. The first is the running one, and any other preempts it.
pub(crate) fn choose_preemption(options: usize) -> usize {
    let choice = STRATEGY.with_borrow_mut(|strategy| match strategy {
        Strategy::Exhaustive(path) => path.choose(options),
        Strategy::Random { rng, period } => {
            let preempts = rng.usize(..*period) == 0;
            if preempts { rng.usize(1..options) } else { 0 }
        }
    });

    if choice > 0 {
        PREEMPTIONS_LEFT.set(PREEMPTIONS_LEFT.get() - 1);
    }
    choice
}

/// Chooses among `options` threads, because the running one cannot continue.
pub(crate) fn choose_successor(options: usize) -> usize {
    STRATEGY.with_borrow_mut(|strategy| match strategy {
        Strategy::Exhaustive(path) => path.choose(options),
        Strategy::Random { rng, .. } => rng.usize(..options),
    })
}

/// The choices of one schedule in a depth-first search of all of them.
#[derive(Default)]
struct Path {
    branches: Vec<Branch>,
    /// The number of branches that the current execution has passed.
    depth: usize,
}

struct Branch {
    choice: usize,
    options: usize,
}

impl Path {
    fn choose(&mut self, options: usize) -> usize {
        if self.depth == self.branches.len() {
            self.branches.push(Branch { choice: 0, options });
        }

        let branch = &self.branches[self.depth];
        assert_eq!(branch.options, options, "an execution does not repeat");

        self.depth += 1;
        branch.choice
    }

    /// Moves to the next schedule. Returns `false` if there is none.
    fn advance(&mut self) -> bool {
        assert_eq!(
            self.depth,
            self.branches.len(),
            "an execution does not repeat"
        );
        self.depth = 0;

        while let Some(branch) = self.branches.last_mut() {
            branch.choice += 1;
            if branch.choice < branch.options {
                return true;
            }
            self.branches.pop();
        }
        false
    }
}

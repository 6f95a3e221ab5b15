//! The deterministic executor and clock of a simulator.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Wake, Waker};
use std::{io, mem};

use crate::config::BrokerConfig;
use crate::executor::{Executor, Step, Task};
use crate::message::SequentialIds;
use crate::sync::Mutex;
use crate::time::{Clock, ManualClock, Timestamp};

/// The number of steps after which a call is assumed never to end.
const MAX_STEPS: u32 = 250_000;

#[derive(Clone)]
pub(super) struct Scheduler {
    clock: ManualClock,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The tasks that are not running. A handler that blocks runs other tasks inside its call.
    tasks: Vec<Scheduled>,
    rng: fastrand::Rng,
    stopped: bool,
}

struct Scheduled {
    task: Task,
    woken: Arc<Woken>,
    /// The time at which the task must be polled even if it has not been woken.
    due: Timestamp,
}

impl Scheduled {
    /// The `due` time of a task that must be polled without waiting.
    const IMMEDIATELY: Timestamp = Timestamp::ZERO;

    fn is_ready(&self, now: Timestamp) -> bool {
        self.woken.0.load(SeqCst) || self.due.is_due_at(now)
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

impl Scheduler {
    /// Creates a scheduler, and makes it the clock and the executor of `config`.
    pub(super) fn install(seed: u64, config: &mut BrokerConfig) -> Self {
        let state = State {
            tasks: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
            stopped: false,
        };
        let scheduler = Self {
            clock: ManualClock::new(),
            state: Arc::new(Mutex::new(state)),
        };

        config
            .ids
            .get_or_insert_with(|| Arc::new(SequentialIds::new()));
        config.clock = Arc::new(scheduler.clone());
        config.executor = Arc::new(scheduler.clone());
        config.system_executor = config.executor.clone();
        config.seed = Some(seed);
        scheduler
    }

    /// Polls a task that is ready, chosen by the seed. Returns `false` if there is none.
    pub(super) fn step(&self) -> bool {
        let Some(mut scheduled) = self.take_ready_task() else {
            return false;
        };

        // Clear the flag first, so that a wake-up during the poll is not lost.
        scheduled.woken.0.store(false, SeqCst);
        let waker = Waker::from(scheduled.woken.clone());
        scheduled.due = match scheduled.task.poll(Some(&waker)) {
            Step::Done => return true,
            Step::Idle(sleep) if !sleep.recheck => sleep.until,
            Step::Idle(_) | Step::Progress => Scheduled::IMMEDIATELY,
        };

        self.state.lock().tasks.push(scheduled);
        true
    }

    fn take_ready_task(&self) -> Option<Scheduled> {
        let now = self.now();
        let mut state = self.state.lock();

        let mut ready = Vec::new();
        for (index, task) in state.tasks.iter().enumerate() {
            if task.is_ready(now) {
                ready.push(index);
            }
        }

        let index = state.rng.choice(ready)?;
        Some(state.tasks.remove(index))
    }

    /// Steps, and counts the step against the limit of one call.
    pub(super) fn counted_step(&self, steps: &mut u32) -> bool {
        *steps += 1;
        assert!(
            *steps <= MAX_STEPS,
            "the simulation is livelocked: its tasks never become idle"
        );
        self.step()
    }

    /// Moves the clock to `target`, or to an earlier time at which a task is due.
    pub(super) fn advance_toward(&self, target: Timestamp) {
        self.clock.advance_to(self.next_deadline().min(target));
    }

    fn next_deadline(&self) -> Timestamp {
        let state = self.state.lock();
        let deadlines = state.tasks.iter().map(|task| task.due);
        deadlines.min().unwrap_or(Timestamp::MAX)
    }

    /// Drops all tasks, and refuses new ones.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        let tasks = mem::take(&mut state.tasks);

        // Dropping a task runs user code, which may spawn another one.
        drop(state);
        drop(tasks);
    }
}

impl Executor for Scheduler {
    fn spawn(&self, mut task: Task) -> io::Result<()> {
        // A read takes no simulated time, so a test need not run the tasks between two receives.
        if task.job.is_disk_read() {
            let step = task.poll(None);
            debug_assert_eq!(step, Step::Done);
            return Ok(());
        }

        let mut state = self.state.lock();
        if state.stopped {
            drop(state);
            return Err(io::Error::other("the simulator has been dropped"));
        }

        state.tasks.push(Scheduled {
            task,
            woken: Arc::default(),
            due: Scheduled::IMMEDIATELY,
        });
        Ok(())
    }
}

impl Clock for Scheduler {
    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn can_step(&self) -> bool {
        false
    }

    fn simulate_wait(&self, deadline: Timestamp, steps: &mut u32) -> bool {
        if self.counted_step(steps) {
            return true;
        }

        // Only a wait with a deadline starts counting again. Otherwise a periodic timer, such as
        // that of a lease, would keep an endless wait alive.
        if deadline < Timestamp::MAX {
            *steps = 0;
        }

        let next = self.next_deadline().min(deadline);
        assert!(
            next < Timestamp::MAX,
            "the simulation is deadlocked: all tasks are idle"
        );
        self.clock.advance_to(next);
        true
    }
}

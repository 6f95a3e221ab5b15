//! The broker's own tasks, such as its timer and its writer.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::{io, mem};

use ringlog::executor::{Executor, Step, Task};
use ringlog::time::Clock;

use super::World;
use super::waiter::{Status, Waiter};
use crate::history::{self, Seen};
use crate::scenario::Job;

/// An executor that only collects its tasks.
#[derive(Clone, Default)]
pub(super) struct Spawned(Arc<Mutex<Vec<Task>>>);

impl Spawned {
    pub(super) fn take(&self) -> Vec<Task> {
        let tasks = mem::take(&mut *self.0.lock().unwrap());

        // Under loom, this orders the start of the tasks after their creation.
        history::now();
        tasks
    }
}

impl Executor for Spawned {
    fn spawn(&self, task: Task) -> io::Result<()> {
        history::now();

        self.0.lock().unwrap().push(task);
        Ok(())
    }
}

pub(super) struct Background {
    spawned: Spawned,
    /// The tasks that no actor is running.
    tasks: RefCell<Vec<BackgroundTask>>,
}

struct BackgroundTask {
    job: Job,
    task: Task,
    waiter: Waiter,
}

impl Background {
    pub(super) fn new(spawned: Spawned) -> Self {
        Self {
            spawned,
            tasks: RefCell::default(),
        }
    }

    fn accept_spawned(&self) {
        for task in self.spawned.take() {
            let job = match task.name() {
                "ringlog-timer" => Job::Timer,
                "ringlog-storage" => Job::Writer,
                "ringlog-delay" => Job::Delay,
                _ => Job::Other,
            };

            let waiter = Waiter::due();
            let task = BackgroundTask { job, task, waiter };
            self.tasks.borrow_mut().push(task);
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // The broker keeps its executor, so these would outlive it, and it would wait for them.
        drop(self.tasks.take());
        drop(self.spawned.take());
    }
}

impl World {
    /// Polls the tasks of a job until they are idle.
    pub(super) fn run_background(&self, job: Job) -> Seen {
        let seen = self.poll_job(job);

        if seen == Seen::Done {
            while self.poll_job(job) == Seen::Done {}
        }
        seen
    }

    /// Polls each task of a job once.
    pub(super) fn poll_job(&self, job: Job) -> Seen {
        self.background.accept_spawned();

        let tasks = &self.background.tasks;
        let own = Vec::from_iter(tasks.borrow_mut().extract_if(.., |task| task.job == job));
        let mut has_progressed = false;

        for mut running in own {
            let step = running.waiter.poll_task(&mut running.task);

            has_progressed |= !matches!(step, Step::Idle(_));
            if !matches!(step, Step::Done) {
                tasks.borrow_mut().push(running);
            }
        }
        Seen::done_if(has_progressed)
    }

    /// Returns `true` if an executor would now poll a task of the job.
    pub(crate) fn is_job_due(&self, job: Job) -> bool {
        self.status_of_job(job) == Status::Due
    }

    /// Returns the status of a job, which is due if any of its tasks is.
    pub(super) fn status_of_job(&self, job: Job) -> Status {
        self.background.accept_spawned();

        let now = self.environment.clock.now();
        let mut status = Status::Busy;
        for task in self.background.tasks.borrow().iter() {
            if task.job == job && status != Status::Due {
                status = task.waiter.status(now);
            }
        }
        status
    }
}

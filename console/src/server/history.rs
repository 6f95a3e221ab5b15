//! The last hour of each group, so that a page that is opened after an incident can show it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use ringlog::Error;
use ringlog::admin::{Admin, GroupSummary, Overview};
use ringlog::stats::BrokerState;
use ringlog::time::Timestamp;

use crate::protocol::Sample;

const INTERVAL: Duration = Duration::from_secs(10);
const MAX_AGE: Duration = Duration::from_secs(3600);
const MAX_SAMPLES: usize = (MAX_AGE.as_secs() / INTERVAL.as_secs()) as usize;
const MAX_GROUPS: usize = 1000;

// The documentation of `GetHistory` states this bound.
const _: () = assert!(MAX_GROUPS * MAX_SAMPLES * size_of::<Sample>() < 12_000_000);

/// The samples, and the thread that takes them until this is dropped or the broker is closed.
pub(super) struct History {
    groups: Arc<Mutex<Groups>>,
    commands: Sender<Command>,
}

enum Command {
    /// Take a sample now, and then send a message.
    Sample(Sender<()>),
    Stop,
}

impl History {
    pub(super) fn start(admin: Admin) -> Self {
        let groups = Arc::default();
        let (commands, receiver) = mpsc::channel();

        let shared = Arc::clone(&groups);
        thread::Builder::new()
            .name("ringlog-history".into())
            .spawn(move || take_samples(&admin, &shared, &receiver))
            .expect("failed to start the thread of the console's history");

        Self { groups, commands }
    }

    pub(super) fn samples(&self, topic: &str, group: &str) -> Vec<Sample> {
        match lock(&self.groups).0.get(&(topic.into(), group.into())) {
            Some(series) => series.samples.iter().copied().collect(),
            None => Vec::new(),
        }
    }

    pub(super) fn trigger(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let commands = self.commands.clone();

        move || {
            let (done, is_done) = mpsc::channel();

            commands.send(Command::Sample(done)).is_ok() && is_done.recv().is_ok()
        }
    }
}

impl Drop for History {
    fn drop(&mut self) {
        // The thread is not joined, because its overview could be waiting for a server.
        _ = self.commands.send(Command::Stop);
    }
}

fn take_samples(admin: &Admin, groups: &Mutex<Groups>, commands: &Receiver<Command>) {
    loop {
        let done = match commands.recv_timeout(INTERVAL) {
            Err(RecvTimeoutError::Timeout) => None,
            Ok(Command::Sample(done)) => Some(done),
            Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        };

        match admin.overview() {
            Ok(overview) => {
                lock(groups).add(&overview);

                // Nothing changes any more.
                if overview.state == BrokerState::Stopped {
                    return;
                }
            }
            Err(Error::Closed) => return,
            // This leaves a gap in the charts. The page's own requests report the cause.
            Err(_) => {}
        }

        if let Some(done) = done {
            _ = done.send(());
        }
    }
}

fn lock(groups: &Mutex<Groups>) -> MutexGuard<'_, Groups> {
    groups.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The series by the names of their topic and their group.
#[derive(Default)]
struct Groups(BTreeMap<(String, String), Series>);

#[derive(Default)]
struct Series {
    samples: VecDeque<Sample>,
}

impl Groups {
    fn add(&mut self, overview: &Overview) {
        let now = overview.time;

        // A group that is missing keeps its samples, because it may be created again.
        self.0.retain(|_, series| {
            let is_recent = |it: &Sample| now.saturating_duration_since(it.time) <= MAX_AGE;

            series.samples.retain(is_recent);
            !series.samples.is_empty()
        });

        for group in &overview.groups {
            let key = (group.topic.clone(), group.name.clone());

            if self.0.len() < MAX_GROUPS || self.0.contains_key(&key) {
                self.0.entry(key).or_default().add(now, group);
            }
        }
    }
}

impl Series {
    fn add(&mut self, time: Timestamp, group: &GroupSummary) {
        // A manual clock can stand still, and a rate needs two different times.
        if self.samples.back().is_some_and(|last| last.time >= time) {
            return;
        }

        // If the queue grew by doubling, it would exceed the bound.
        self.samples.reserve_exact(MAX_SAMPLES - self.samples.len());
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }

        self.samples.push_back(Sample {
            time,
            unacked: group.unacked,
            acked: group.counters.acked,
            failed: group.counters.retried + group.counters.dead_lettered,
        });
    }
}

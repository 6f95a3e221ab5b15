//! Runs one test body with each kind of member that takes batches, in the simulator.

use std::cell::RefCell;
use std::mem;
use std::sync::{Arc, Mutex};

use ringlog::config::MemberConfig;
use ringlog::testing::Simulator;
use ringlog::{Batch, Failure, Group, Topic, TopicConfig};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::tasks::{LOCAL_POOL, Task, Tasks};
use crate::support::{TestResult, millis};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Subscribed,
    Task,
}

pub(super) struct Timed {
    // The tasks own consumers, so they are dropped before the simulator.
    members: RefCell<Vec<Arc<Task>>>,
    tasks: RefCell<Tasks>,
    pub(super) simulator: Simulator,
    pub(super) backend: Backend,
    pub(super) kind: Kind,
}

/// The values of the batches that a member has received. A tick has none.
#[derive(Clone, Default)]
pub(super) struct Batches(Arc<Mutex<Vec<Vec<u64>>>>);

impl Batches {
    pub(super) fn add(&self, batch: &Batch<'_, u64>) {
        let values = batch.iter().map(|record| *record).collect();
        self.0.lock().unwrap().push(values);
    }

    /// Returns the batches since the last call.
    pub(super) fn take(&self) -> Vec<Vec<u64>> {
        mem::take(&mut self.0.lock().unwrap())
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

pub(super) const NONE: [Vec<u64>; 0] = [];
pub(super) const TICK: Vec<u64> = Vec::new();

pub(super) fn each_kind_and_backend(test: impl Fn(&Timed) -> TestResult) {
    for backend in BACKENDS {
        for kind in [Kind::Subscribed, Kind::Task] {
            println!("{kind:?} on {backend:?}");

            let timed = Timed {
                members: RefCell::default(),
                tasks: RefCell::new(Tasks::new(LOCAL_POOL, 1)),
                simulator: backend.simulator(),
                backend,
                kind,
            };
            test(&timed).unwrap();
        }
    }
}

impl Timed {
    pub(super) fn topic(&self, capacity: usize) -> Topic<u64> {
        self.topic_with(|config| config.capacity(capacity))
    }

    pub(super) fn topic_with(
        &self,
        configure: impl FnOnce(TopicConfig<u64>) -> TopicConfig<u64>,
    ) -> Topic<u64> {
        let broker = self.simulator.broker();
        let name = format!("t{}", broker.stats().topics.len());

        broker
            .create_topic(&name, configure(self.backend.config()))
            .unwrap()
    }

    /// Adds a member that acknowledges batches of at most `max` records.
    pub(super) fn join(&self, group: &Group<u64>, member: MemberConfig, max: usize) -> Batches {
        self.join_with(group, member, max, |_| Ok(()))
    }

    pub(super) fn join_with(
        &self,
        group: &Group<u64>,
        member: MemberConfig,
        max: usize,
        mut handler: impl FnMut(&Batch<'_, u64>) -> Result<(), Failure> + Send + 'static,
    ) -> Batches {
        let batches = Batches::default();
        let received = batches.clone();
        let mut handler = move |batch: &Batch<'_, u64>| {
            received.add(batch);
            handler(batch)
        };

        match self.kind {
            Kind::Subscribed if max == usize::MAX => {
                _ = group.subscribe_batch(member, handler).unwrap()
            }
            Kind::Subscribed => {
                _ = group
                    .subscribe_batch(member.prefetch(max), handler)
                    .unwrap()
            }
            Kind::Task => {
                let mut consumer = group.consumer(member).unwrap();
                let receive = async move {
                    while let Ok(batch) = consumer.recv_async(max).await {
                        match handler(&batch) {
                            Ok(()) => batch.ack().unwrap(),
                            Err(failure) => batch.nack(failure).unwrap(),
                        }
                    }
                };

                // The list of tasks does not own them.
                let task = self.tasks.borrow_mut().spawn(receive);
                self.members.borrow_mut().push(task);
            }
        }

        self.run();
        batches
    }

    /// Runs the members and the storage until they all wait.
    pub(super) fn run(&self) {
        self.simulator.run_until_idle();

        while self.tasks.borrow_mut().step() {
            self.simulator.run_until_idle();
        }
    }

    pub(super) fn advance(&self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.simulator.advance(millis(1));
            self.run();
        }
    }

    /// Publishes the values, and waits until the groups could receive them. No time passes.
    pub(super) fn publish(&self, topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
        for value in values {
            topic.try_publish(value).unwrap();
        }

        if self.backend == Backend::Disk {
            topic.flush().unwrap();
        }
        self.run();
    }
}

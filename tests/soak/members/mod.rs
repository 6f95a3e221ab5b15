//! An in-memory broker with groups of every kind, whose members fail, hang past their leases,
//! panic, leave and return. It runs for the whole test, and is drained after each round.

mod checker;
mod worker;

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{array, thread};

use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::{Broker, CloseError, GroupConfig, RetryPolicy, Subscription, Topic, TopicConfig};

use self::checker::{Checker, Event, GroupKind, Totals, Trace};
use self::checker::{KEYS_PER_PUBLISHER, LIVE_PAYLOADS, PUBLISHERS};
use self::worker::{LEASE, Worker};
#[cfg(feature = "console")]
use crate::console::Console;
use crate::workload::{WATCHDOG, Workload, wait_until};

const PARTITIONS: u32 = 3;
const CAPACITY: usize = 32;
/// The number of records that each publisher publishes to its topic in a round.
const ROUND: u64 = 200;

pub(crate) struct Members {
    broker: Broker,
    topics: [(Topic<Event>, Vec<Worker>); 2],
    workers: Vec<Worker>,
    pull_threads: Vec<JoinHandle<()>>,
    /// The settings of the two push members that each group has.
    members: [MemberConfig; 2],
    /// For each worker, those of the push members that have not left.
    subscriptions: Vec<[Option<Subscription>; 2]>,
    #[cfg(feature = "console")]
    console: Console,
}

impl Members {
    pub(crate) fn start() -> Self {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
        let topics = [RetentionPolicy::Recent, RetentionPolicy::Unacked];
        let topics = topics.map(|retention| create_topic(&broker, retention));
        let workers = Vec::from_iter(topics.iter().flat_map(|(_, workers)| workers.clone()));

        let spawn_pull = |worker: Worker| thread::spawn(move || worker.pull());
        let mut this = Self {
            #[cfg(feature = "console")]
            console: Console::serve(&broker),
            pull_threads: workers.iter().cloned().map(spawn_pull).collect(),
            members: [
                MemberConfig::new("thread"),
                MemberConfig::new("pool").executor(Pool::new(4).unwrap()),
            ],
            subscriptions: workers.iter().map(|_| [None, None]).collect(),
            broker,
            topics,
            workers,
        };

        this.subscribe_all();
        this
    }

    fn subscribe_all(&mut self) {
        for (worker, slots) in self.workers.iter().zip(&mut self.subscriptions) {
            for (slot, member) in slots.iter_mut().zip(&self.members) {
                slot.get_or_insert_with(|| worker.subscribe(member.clone()));
            }
        }
    }

    /// Publishes the records of a round, while random push members leave and return.
    fn publish_round(&mut self, round: u64, pause: Duration) {
        thread::scope(|scope| {
            let mut publishers = Vec::new();
            for topic in &self.topics {
                let spawn = |index| scope.spawn(move || publish(topic, index, round, pause));
                publishers.extend((0..PUBLISHERS).map(spawn));
            }

            while !publishers.iter().all(|publisher| publisher.is_finished()) {
                let index = fastrand::usize(..self.workers.len());
                let member = fastrand::usize(..self.members.len());
                let slot = &mut self.subscriptions[index][member];
                match slot.take() {
                    Some(subscription) => subscription.stop(),
                    None => {
                        *slot = Some(self.workers[index].subscribe(self.members[member].clone()));
                    }
                }

                check_gauges(&self.broker);
                thread::sleep(Duration::from_millis(5) + pause);
            }
        });
    }
}

impl Workload for Members {
    fn run_round(&mut self, round: u64, duration: Duration) {
        #[cfg(feature = "console")]
        let _page = self.console.open_page(duration);

        // The publishers overwrite the whole log several times while these groups are paused.
        for worker in &self.workers {
            if round % 4 == 1 && worker.checker.kind.is_lossy() {
                worker.group.pause();
            }
        }

        self.publish_round(round, duration / ROUND as u32);

        // Every round ends with the same members, and therefore with the same threads.
        self.subscribe_all();
        for worker in &self.workers {
            worker.group.resume();
        }

        let drained = self.broker.drain(WATCHDOG);
        assert!(drained.is_ok(), "no drain: {:?}", self.broker.stats());
    }

    fn finish(mut self: Box<Self>, rounds: u64) {
        let report = self
            .broker
            .close_timeout(WATCHDOG)
            .unwrap_or_else(CloseError::into_report);
        assert!(
            report.is_drained() && report.running_members.is_empty(),
            "{report}"
        );
        for thread in self.pull_threads.drain(..) {
            thread.join().unwrap();
        }

        let workers = self.workers.drain(..);
        let results = Vec::from_iter(workers.map(|w| (w.group.stats(), w.checker)));
        drop(self);

        // The library's threads may still be releasing their references to the topics.
        let published = rounds * ROUND * PUBLISHERS as u64;
        for (stats, checker) in &results {
            wait_until("every payload is dropped", || {
                checker.traces.load(Acquire) >= published
            });
            checker.check_totals(stats, published);
        }
        assert_eq!(LIVE_PAYLOADS.load(Relaxed), 0);

        let sum = |count: fn(&Totals) -> &AtomicU64| -> u64 {
            results
                .iter()
                .map(|(_, checker)| count(&checker.totals).load(Relaxed))
                .sum()
        };
        let hangs = sum(|totals| &totals.hangs);
        let panics = sum(|totals| &totals.panics);
        let joins = sum(|totals| &totals.joins);
        println!("{published} records per group, {hangs} hangs, {panics} panics, {joins} joins");
        assert!(hangs > 0 && panics > 0 && joins > 3 * results.len() as u64);
    }
}

/// Creates a topic with a group of each kind.
fn create_topic(broker: &Broker, retention: RetentionPolicy) -> (Topic<Event>, Vec<Worker>) {
    let config = TopicConfig::new()
        .partitions(PARTITIONS)
        .capacity(CAPACITY)
        .retention(retention)
        .key_with(|event: &Event| event.0.key as u64)
        .block_when_full(Duration::MAX);
    let topic = broker
        .create_topic(&format!("{retention:?}"), config)
        .unwrap();

    let create_group = |(index, kind): (usize, GroupKind)| {
        let checker = Arc::new(Checker {
            name: format!("{retention:?}, {kind:?}"),
            index,
            kind,
            latest: array::from_fn(|_| AtomicU64::new(0)),
            totals: Totals::default(),
            traces: AtomicU64::new(0),
        });

        let hook_checker = checker.clone();
        let mut config = GroupConfig::latest()
            .order(kind.order)
            .retry(RetryPolicy::exponential(3, Duration::from_millis(1)))
            .dead_letter_capacity(4)
            .on_dead_letter(move |dead_letter| hook_checker.on_dead_letter(&dead_letter));
        if let Some(overflow) = kind.overflow {
            config = config.overflow(overflow);
        }
        if kind.has_lease {
            config = config.lease(LEASE);
        }

        Worker {
            group: topic.group(&checker.name, config).unwrap(),
            checker,
        }
    };

    let workers = GroupKind::all()
        .into_iter()
        .enumerate()
        .map(create_group)
        .collect();
    (topic, workers)
}

/// Publishes one publisher's records of a round in bursts. `pause` is the time per record.
fn publish(
    (topic, workers): &(Topic<Event>, Vec<Worker>),
    publisher: usize,
    round: u64,
    pause: Duration,
) {
    let checkers: Arc<[_]> = workers
        .iter()
        .map(|worker| worker.checker.clone())
        .collect();
    let mut events = (round * ROUND..(round + 1) * ROUND).map(|sequence| {
        let key = publisher * KEYS_PER_PUBLISHER + fastrand::usize(..KEYS_PER_PUBLISHER);
        let flags = checkers.iter().map(|_| AtomicU8::new(0)).collect();
        Event::new(Arc::new(Trace {
            key,
            sequence,
            flags,
            checkers: checkers.clone(),
        }))
    });

    loop {
        let mut burst: Vec<_> = events.by_ref().take(fastrand::usize(1..20)).collect();
        if burst.is_empty() {
            return;
        }

        thread::sleep(pause * burst.len() as u32);
        if fastrand::bool() {
            topic.publish_batch(&mut burst).unwrap();
        } else {
            for event in burst {
                topic.publish(event).unwrap();
            }
        }
    }
}

fn check_gauges(broker: &Broker) {
    for topic in broker.stats().topics {
        for log in &topic.partitions {
            assert!(
                log.start <= log.end && log.end - log.start <= log.capacity,
                "{log:?}"
            );
        }
        for group in &topic.groups {
            assert!(group.is_consistent(), "{group:?}");
            for p in &group.partitions {
                assert!(p.committed <= p.next && p.next <= p.end, "{group:?}");
                assert!(p.in_flight <= p.unacked && p.unacked <= p.lag, "{group:?}");
            }
        }
    }
}

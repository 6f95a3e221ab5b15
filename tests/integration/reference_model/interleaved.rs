//! Compares handlers that return in any order with the model.
//!
//! The harness nests the calls of its handlers on one thread, so only the innermost one advances
//! between two folds of the cursor's cache. Here each handler has a thread, of which one runs at a
//! time. A key can then pass from one member to another within the cache.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, Scope};

use fastrand::Rng;
use ringlog::config::{Assignor, MemberConfig, RetentionPolicy};
use ringlog::executor::{Step, Task};
use ringlog::{Broker, DeliveryOrder, Failure, Group, GroupConfig, StartAt, TopicConfig};

use super::model::{BatchSize, Model, Settlement, Stored};
use super::scenario::{Driver, Fault, GroupSpec, MemberSpec, TopicSpec};
use crate::support::{TestResult, WATCHDOG};

const RECORDS: usize = 60;

const TOPIC: TopicSpec = TopicSpec {
    partitions: 1,
    capacity: 1024,
    drop_oldest: false,
    retention: RetentionPolicy::Recent,
    max_age: None,
    requests_timestamps: false,
    single_producer: false,
    allows_membarrier: true,
    has_keys: true,
    delay_capacity: None,
    weights: None,
    wildcards: 0,
    has_exclusions: false,
    max_wait: None,
    is_durable: false,
    fails_often: false,
    has_halts: false,
    may_finish: false,
    has_timers: false,
};

const GROUP: GroupSpec = GroupSpec {
    start: StartAt::Earliest,
    order: DeliveryOrder::Key,
    policy: None,
    capacity: 0,
    custom_copy: false,
    lease: None,
    max_attempts: Some(1),
    halts: false,
    backoff: 0,
    max_in_flight: 1024,
    max_waiting: None,
    assignor: Assignor::RoundRobin,
    dead_letter_capacity: 1024,
    after: 0,
    filter: None,
};

const MEMBER: MemberSpec = MemberSpec {
    driver: Driver::PushRecords,
    fixed_partition: None,
    prefetch: None,
    linger: None,
    tick: None,
};

/// A push member that waits for the test in each call, and whenever it is idle.
struct Worker {
    id: usize,
    polls: Sender<()>,
    results: Sender<Result<(), Failure>>,
    /// The offset of each call, or `None` when the member has become idle.
    calls: Receiver<Option<u64>>,
    /// The model's delivery for the current call.
    delivery: Option<usize>,
}

impl Worker {
    fn start<'scope>(scope: &'scope Scope<'scope, '_>, group: &Group<u8>, id: usize) -> Self {
        let (executor, tasks) = mpsc::channel::<Task>();
        let (polls, next_poll) = mpsc::channel();
        let (results, next_result) = mpsc::channel();
        let (report_call, calls) = mpsc::channel();
        let report_idle = report_call.clone();

        let member = MemberConfig::new(id.to_string()).executor(executor);
        let subscribed = group.subscribe(member, move |record| {
            let _ = report_call.send(Some(record.offset()));
            next_result.recv().unwrap_or(Ok(()))
        });
        subscribed.unwrap();

        let mut task = tasks.recv().unwrap();
        scope.spawn(move || {
            for () in next_poll {
                while task.poll(None) == Step::Progress {}
                let _ = report_idle.send(None);
            }
        });

        Self {
            id,
            polls,
            results,
            calls,
            delivery: None,
        }
    }

    /// Ends the current call, if there is one, and compares the next one with the model's.
    fn step(&mut self, model: &mut Model, rejects: bool) {
        match self.delivery {
            Some(delivery) if rejects => {
                let rejection = Settlement::Fail(Fault::Reject, "Error");
                assert!(model.settle_rest(delivery, rejection).is_ok());
                self.results.send(Err(Failure::reject("failed"))).unwrap();
            }
            Some(delivery) => {
                assert!(model.settle_rest(delivery, Settlement::Ack).is_ok());
                self.results.send(Ok(())).unwrap();
            }
            None => self.polls.send(()).unwrap(),
        }

        self.delivery = model.acquire(0, self.id, 0, BatchSize { max: 1, actual: 1 });
        let expected = self.delivery.map(|id| model.deliveries[id].offsets.start);

        assert_eq!(self.calls.recv_timeout(WATCHDOG), Ok(expected));
    }
}

fn compare(members: usize, keys: u8, rng: &mut Rng) -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u8>::new().key_with(|key| [*key]))?;
    let config = GroupConfig::earliest().order(DeliveryOrder::Key);
    let group = topic.group("g", config.on_dead_letter(drop))?;

    let mut model = Model::new(TOPIC);
    model.create_group(GROUP).unwrap();

    for payload in 0..RECORDS {
        let key = rng.u8(0..keys);
        topic.publish(key)?;

        let record = Stored {
            payload,
            time: 0,
            key: Some(key),
        };
        model.publish(0, record).unwrap();
    }

    thread::scope(|scope| {
        let mut workers = Vec::new();
        for id in 0..members {
            model.join(0, id, MEMBER).unwrap();
            workers.push(Worker::start(scope, &group, id));
        }

        let unacked = |model: &Model| model.groups[0].partitions[0].unacked();
        while unacked(&model) > 0 {
            workers[rng.usize(0..members)].step(&mut model, rng.u8(0..20) == 0);

            // Reading the stats folds the cache.
            if rng.u8(0..6) == 0 {
                assert_eq!(group.stats().unacked, unacked(&model));
            }
        }
    });

    broker.close()?;
    Ok(())
}

#[test]
fn interleaved_handlers_in_key_order_match_model() -> TestResult {
    let mut rng = Rng::with_seed(1);

    for members in 2..=4 {
        for keys in 2..=12 {
            println!("{members} members and {keys} keys");
            compare(members, keys, &mut rng)?;
        }
    }
    Ok(())
}

//! End-to-end throughput with criterion: records per second from the first publish until every
//! group has committed the last one.
//!
//! Run it with `cargo bench -p ringlog-benches --bench throughput [FILTER]`. Every sample uses a
//! new broker with the default capacity and wait strategy, and verifies what the members received.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use criterion::{Criterion, SamplingMode, Throughput};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::{Broker, Group, GroupConfig, Order, Overflow, TopicConfig};
use ringlog_benches::{KEYS, Payload, Verifier, payload, payloads, verify};

const BATCH: u64 = 64;
const WATCHDOG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Publish {
    /// `Producer::publish`.
    SingleProducer,
    /// `Topic::publish` from this many threads.
    Threads(u64),
    /// `Topic::publish` from one thread, routed by key to four partitions.
    Keyed,
    /// `Topic::publish_batch` from one thread.
    Batches,
}

#[derive(Clone, Copy)]
enum Receive {
    Handler,
    BatchHandler,
    Pull,
}

#[derive(Clone, Copy)]
struct Scenario {
    publish: Publish,
    receive: Receive,
    groups: usize,
    /// The number of members in each group.
    members: usize,
    config: fn(GroupConfig<Payload>) -> GroupConfig<Payload>,
}

const BASE: Scenario = Scenario {
    publish: Publish::Threads(1),
    receive: Receive::BatchHandler,
    groups: 1,
    members: 1,
    config: |config| config,
};

const SCENARIOS: &[(&str, Scenario)] = &[
    ("publish/single_producer", Scenario { publish: Publish::SingleProducer, ..BASE }),
    ("publish/1_thread", BASE),
    ("publish/4_threads", Scenario { publish: Publish::Threads(4), ..BASE }),
    ("publish/keyed", Scenario { publish: Publish::Keyed, ..BASE }),
    ("publish/batch_of_64", Scenario { publish: Publish::Batches, ..BASE }),
    ("receive/push", Scenario { receive: Receive::Handler, ..BASE }),
    ("receive/pull", Scenario { receive: Receive::Pull, ..BASE }),
    ("receive/fan_out_to_3", Scenario { groups: 3, ..BASE }),
    (
        "receive/work_queue_of_2",
        Scenario { members: 2, config: |c| c.order(Order::Shared), ..BASE },
    ),
    (
        "receive/drop_oldest",
        Scenario { config: |c| c.overflow(Overflow::DropOldest(4096)), ..BASE },
    ),
];

/// A member's verifier. It is sent to the benchmark's thread when the member stops.
struct Report(Verifier, mpsc::Sender<Verifier>);

impl Report {
    fn check(&mut self, record: &Payload) {
        self.0.check(record);
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let _ = self.1.send(self.0.clone());
    }
}

impl Scenario {
    fn run(self, records: u64) -> Duration {
        let broker = Broker::with_config(BrokerConfig::new().close_timeout(WATCHDOG));
        let config = TopicConfig::<Payload>::new().block(WATCHDOG);
        let (config, streams) = match self.publish {
            Publish::Keyed => (config.partitions(4).key(|payload: &Payload| &payload[1]), KEYS),
            Publish::Threads(threads) => (config, threads),
            Publish::SingleProducer | Publish::Batches => (config, 1),
        };
        let (topic, producer) = match self.publish {
            Publish::SingleProducer => {
                let (topic, producer) = broker.create_single_producer("topic", config).unwrap();
                (topic, Some(producer))
            }
            _ => (broker.create_topic("topic", config).unwrap(), None),
        };
        let groups = Vec::from_iter((0..self.groups).map(|index| {
            let config = (self.config)(GroupConfig::earliest());
            let group = topic.group(&format!("group{index}"), config).unwrap();
            let (sender, reports) = mpsc::channel();
            for index in 0..self.members {
                self.join(&group, index, Report(Verifier::new(streams), sender.clone()));
            }
            (group, reports)
        }));

        let start = Instant::now();
        match (self.publish, producer) {
            (_, Some(mut producer)) => {
                (0..records).for_each(|n| assert!(producer.publish(payload(n)).is_ok()));
            }
            (Publish::Threads(threads), _) => thread::scope(|scope| {
                for values in (0..threads).map(|index| payloads(index, threads, records)) {
                    scope.spawn(|| values.for_each(|value| assert!(topic.publish(value).is_ok())));
                }
            }),
            (Publish::Batches, _) => {
                let mut batch = Vec::new();
                for first in (0..records).step_by(BATCH as usize) {
                    batch.extend((first..records.min(first + BATCH)).map(payload));
                    topic.publish_batch(&mut batch).unwrap();
                }
            }
            _ => (0..records).for_each(|n| assert!(topic.publish(payload(n)).is_ok())),
        }
        broker.close();
        let elapsed = start.elapsed();

        for (group, reports) in groups {
            verify(&Vec::from_iter(reports), records, group.stats().counters.dropped);
        }
        elapsed
    }

    fn join(self, group: &Group<Payload>, index: usize, mut report: Report) {
        let mut member = MemberConfig::new(format!("member{index}"));
        if self.members > 1 {
            member = member.prefetch(BATCH as usize);
        }
        match self.receive {
            Receive::Handler => {
                let subscription = group.subscribe(member, move |record| {
                    report.check(&record);
                    Ok(())
                });
                subscription.unwrap();
            }
            Receive::BatchHandler => {
                let subscription = group.subscribe_batch(member, move |batch| {
                    batch.iter().for_each(|record| report.check(&record));
                    Ok(())
                });
                subscription.unwrap();
            }
            Receive::Pull => {
                let mut consumer = group.consumer(member).unwrap();
                thread::spawn(move || {
                    while let Ok(batch) = consumer.recv(usize::MAX) {
                        batch.iter().for_each(|record| report.check(&record));
                        batch.ack().unwrap();
                    }
                });
            }
        }
    }
}

fn throughput(criterion: &mut Criterion) {
    /// The records in one iteration: enough to make starting threads and closing negligible.
    const RECORDS: u64 = 1 << 18;

    let mut group = criterion.benchmark_group("throughput");
    group.throughput(Throughput::Elements(RECORDS)).sampling_mode(SamplingMode::Flat);
    for (name, scenario) in SCENARIOS {
        group.bench_function(*name, |b| b.iter_custom(|n| scenario.run(n * RECORDS)));
    }
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(3))
        .configure_from_args();
    throughput(&mut criterion);
    criterion.final_summary();
}

//! The scenarios, the queues that run in each, and the targets for ringlog.

use std::time::Duration;

use Metric::{Cpu, Percentile, Time, TimePerDelivery};
use Placement::{BusyMachine, OneCore, Unpinned};
use Scheduler::{CurrentThread, MultiThread, TwoRuntimes};
use ringlog_benches::workload::Receive;

use crate::harness::{Placement, Receivers, Sample, Setup, Traffic};
use crate::queues::ringlog::Options;
use crate::queues::{self, Wait};
use crate::tasks::{self, Budget, Scheduler};
use crate::{durable, subscriptions};

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) setup: Setup,
    pub(crate) queues: Vec<Queue>,
    /// Without any, the report has the throughput of each queue instead of ratios.
    pub(crate) targets: Vec<Target>,
}

/// An implementation with its settings.
pub(crate) struct Queue {
    pub(crate) name: &'static str,
    run: Box<dyn Fn(&Setup) -> Sample>,
}

impl Queue {
    fn new(name: &'static str, run: impl Fn(&Setup) -> Sample + 'static) -> Self {
        Self {
            name,
            run: Box::new(run),
        }
    }

    pub(crate) fn run(&self, setup: &Setup) -> Sample {
        (self.run)(setup)
    }
}

/// One row of the report.
pub(crate) struct Target {
    /// The name of the queue that is judged.
    pub(crate) ours: &'static str,
    /// It is compared with the best queue whose name starts with one of these.
    pub(crate) peers: &'static [&'static str],
    pub(crate) metric: Metric,
    pub(crate) required: Option<f64>,
    pub(crate) goal: Option<f64>,
}

#[derive(Clone, Copy)]
pub(crate) enum Metric {
    Time,
    TimePerDelivery,
    Cpu,
    Percentile(f64),
}

impl Target {
    fn of(self, ours: &'static str) -> Self {
        Self { ours, ..self }
    }

    fn required(self, ratio: f64) -> Self {
        Self {
            required: Some(ratio),
            ..self
        }
    }

    fn goal(self, ratio: f64) -> Self {
        Self {
            goal: Some(ratio),
            ..self
        }
    }
}

fn compare(metric: Metric, peers: &'static [&'static str]) -> Target {
    Target {
        ours: "ringlog",
        peers,
        metric,
        required: None,
        goal: None,
    }
}

const P50: Metric = Percentile(50.0);
const DISRUPTOR: &[&str] = &["disruptor, spinning", "disruptor, yielding"];
const PAUSING: &[&str] = &["disruptor, pausing"];
const CROSSBEAM: &[&str] = &["crossbeam-channel"];
const PULL: &str = "ringlog, recv + ack";
const PUBLISH_BATCH: &str = "ringlog, publish_batch";
const BATCH_HANDLER: &str = "ringlog, batch handler";

const THROUGHPUT: Setup = Setup {
    traffic: Traffic::Throughput,
    records: 4_000_000,
    capacity: 1024,
    senders: 1,
    receivers: Receivers::FanOut(1),
    batch: 1,
    work: 0,
    partitions: 1,
    placement: Placement::TwoCores,
    is_lossy: false,
};
const ROUND_TRIP: Setup = Setup {
    traffic: Traffic::RoundTrip,
    records: 200_000,
    ..THROUGHPUT
};

/// `Topic::publish`, a handler that commits each record, and the default wait strategy.
const TOPIC: Options = Options {
    single_producer: false,
    driver: Receive::Handler,
    wait: Wait::Default,
    drop_oldest: false,
};
const PRODUCER: Options = Options {
    single_producer: true,
    ..TOPIC
};

fn ringlog(options: Options) -> Queue {
    let name = match options.driver {
        Receive::Handler => "ringlog",
        Receive::BatchHandler => BATCH_HANDLER,
        Receive::Pull => PULL,
    };
    Queue::new(name, move |setup| queues::ringlog::run(setup, options))
}

fn disruptor(run: fn(&Setup, Wait) -> Sample, wait: Wait) -> Queue {
    let name = match wait {
        Wait::Spin => "disruptor, spinning",
        Wait::Pause => "disruptor, pausing",
        Wait::Yield | Wait::Default => "disruptor, yielding",
    };
    Queue::new(name, move |setup| run(setup, wait))
}

fn rtrb(wait: Wait) -> Queue {
    let name = if let Wait::Spin = wait {
        "rtrb, spinning"
    } else {
        "rtrb, yielding"
    };
    Queue::new(name, move |setup| queues::rtrb::run(setup, wait))
}

fn photon_ring(wait: Wait, drop_oldest: bool) -> Queue {
    let name = if let Wait::Spin = wait {
        "photon-ring, spinning"
    } else {
        "photon-ring, yielding"
    };
    Queue::new(name, move |setup| {
        queues::photon_ring::run(setup, wait, drop_oldest)
    })
}

fn crossbeam() -> Queue {
    Queue::new("crossbeam-channel", queues::crossbeam::run)
}

fn tokio_broadcast() -> Queue {
    Queue::new("tokio broadcast", queues::tokio::broadcast)
}

fn noise_floor() -> Queue {
    Queue::new("noise floor", queues::noise_floor::run)
}

fn scenario<const N: usize>(
    name: &'static str,
    setup: Setup,
    queues: impl Into<Vec<Queue>>,
    targets: [Target; N],
) -> Scenario {
    Scenario {
        name,
        setup,
        queues: queues.into(),
        targets: targets.into(),
    }
}

pub(crate) fn all() -> Vec<Scenario> {
    let local = [
        latency(),
        throughput(),
        async_tasks(),
        few_cores(),
        on_disk(),
    ];
    let scenarios = local.into_iter().flatten();
    #[cfg(feature = "jetstream")]
    let scenarios = scenarios.chain(on_jetstream()).chain(jetstream_capacity());
    scenarios.collect()
}

fn latency() -> Vec<Scenario> {
    let spinning = || {
        [
            ringlog(Options {
                wait: Wait::Spin,
                ..PRODUCER
            }),
            disruptor(queues::disruptor::single, Wait::Spin),
            rtrb(Wait::Spin),
            photon_ring(Wait::Spin, false),
            noise_floor(),
        ]
    };
    let paced = |nanos, records| Setup {
        traffic: Traffic::Paced(Duration::from_nanos(nanos)),
        records,
        ..THROUGHPUT
    };
    let sleeping = |micros, records| Setup {
        traffic: Traffic::Sleeping(Duration::from_micros(micros)),
        records,
        ..THROUGHPUT
    };
    let cpu = |name, setup| {
        let target = compare(Cpu, CROSSBEAM).required(1.5).goal(1.0);
        scenario(name, setup, [ringlog(TOPIC), crossbeam()], [target])
    };
    vec![
        scenario(
            "Round trip, spinning",
            ROUND_TRIP,
            spinning(),
            [
                compare(P50, DISRUPTOR).required(1.3).goal(0.9),
                compare(Percentile(99.0), DISRUPTOR).required(1.5).goal(0.9),
                compare(Percentile(99.9), DISRUPTOR).required(2.0).goal(0.9),
                compare(Percentile(99.99), DISRUPTOR),
                compare(P50, &["rtrb", "photon-ring"]),
            ],
        ),
        scenario(
            "One way at 1 M records/s, spinning",
            paced(1_000, 200_000),
            spinning(),
            [
                compare(P50, DISRUPTOR).required(1.3).goal(0.9),
                compare(Percentile(99.0), DISRUPTOR),
            ],
        ),
        scenario(
            "One way at 100,000 records/s, spinning",
            paced(10_000, 20_000),
            spinning(),
            [compare(P50, DISRUPTOR)],
        ),
        scenario(
            "Round trip, default settings",
            Setup {
                records: 100_000,
                ..ROUND_TRIP
            },
            [
                ringlog(TOPIC),
                ringlog(Options {
                    driver: Receive::Pull,
                    ..TOPIC
                }),
                crossbeam(),
                noise_floor(),
            ],
            [
                compare(P50, CROSSBEAM).required(1.25).goal(0.8),
                compare(Percentile(99.9), CROSSBEAM),
                compare(P50, CROSSBEAM).of(PULL).required(1.5).goal(0.8),
            ],
        ),
        scenario(
            "Wake-up after 5 ms asleep",
            sleeping(5_000, 120),
            [
                ringlog(TOPIC),
                crossbeam(),
                tokio_broadcast(),
                noise_floor(),
            ],
            [compare(P50, CROSSBEAM).required(1.1).goal(1.0)],
        ),
        cpu("CPU time at 1,000 records/s", sleeping(1_000, 300)),
        cpu("CPU time at 10,000 records/s", sleeping(100, 3_000)),
    ]
}

fn throughput() -> Vec<Scenario> {
    use queues::disruptor::{diamond, fan_out_to_3, multi, single};

    // Spinning is not always the disruptor's best setting, because it slows the other thread down.
    let against_disruptor = |options, run, others: Vec<Queue>| {
        let queues = [
            ringlog(options),
            disruptor(run, Wait::Spin),
            disruptor(run, Wait::Yield),
        ];
        Vec::from_iter(queues.into_iter().chain(others))
    };
    let single_producer = |name, setup| {
        let others = vec![
            disruptor(single, Wait::Pause),
            rtrb(Wait::Yield),
            photon_ring(Wait::Yield, false),
        ];
        let target = compare(Time, DISRUPTOR).required(1.25).goal(0.5);
        scenario(
            name,
            setup,
            against_disruptor(PRODUCER, single, others),
            [target, compare(Time, PAUSING)],
        )
    };
    let batches = |name, options, run| {
        let options = Options {
            driver: Receive::BatchHandler,
            ..options
        };
        scenario(
            name,
            Setup {
                batch: 64,
                records: 16_000_000,
                ..THROUGHPUT
            },
            against_disruptor(options, run, vec![rtrb(Wait::Spin), rtrb(Wait::Yield)]),
            [
                compare(Time, DISRUPTOR).of(BATCH_HANDLER).required(1.25),
                compare(Time, &["rtrb"]).of(BATCH_HANDLER).goal(1.0),
            ],
        )
    };
    vec![
        single_producer("Single producer, capacity 1,024", THROUGHPUT),
        single_producer(
            "Single producer, capacity 65,536",
            Setup {
                capacity: 65_536,
                ..THROUGHPUT
            },
        ),
        scenario(
            "Single producer with work of its own",
            Setup {
                work: 32,
                records: 1_000_000,
                ..THROUGHPUT
            },
            against_disruptor(PRODUCER, single, Vec::new()),
            [compare(Time, DISRUPTOR)],
        ),
        scenario(
            "Topic::publish from one thread",
            THROUGHPUT,
            against_disruptor(
                TOPIC,
                multi,
                vec![disruptor(multi, Wait::Pause), crossbeam()],
            ),
            [
                compare(Time, DISRUPTOR).required(0.75).goal(0.4),
                compare(Time, PAUSING),
            ],
        ),
        scenario(
            "Topic::publish by key to 4 partitions",
            Setup {
                partitions: 4,
                ..THROUGHPUT
            },
            [ringlog(TOPIC), crossbeam()],
            [compare(Time, CROSSBEAM).required(1.0).goal(0.5)],
        ),
        scenario(
            "4 producers",
            Setup {
                senders: 4,
                records: 2_000_000,
                placement: Unpinned,
                ..THROUGHPUT
            },
            [
                ringlog(TOPIC),
                disruptor(multi, Wait::Yield),
                disruptor(multi, Wait::Pause),
                crossbeam(),
            ],
            [
                compare(Time, &["disruptor, yielding", "crossbeam-channel"])
                    .required(1.0)
                    .goal(0.5),
                compare(Time, PAUSING),
            ],
        ),
        batches("Batches of 64, single producer", PRODUCER, single),
        batches("Batches of 64, multi-producer", TOPIC, multi),
        scenario(
            "Fan-out to 3 groups",
            Setup {
                receivers: Receivers::FanOut(3),
                placement: Unpinned,
                ..THROUGHPUT
            },
            [
                ringlog(Options {
                    wait: Wait::Yield,
                    ..PRODUCER
                }),
                disruptor(fan_out_to_3, Wait::Yield),
            ],
            [compare(Time, DISRUPTOR).required(1.25).goal(0.75)],
        ),
        scenario(
            "Diamond of 3 stages",
            Setup {
                receivers: Receivers::Diamond,
                placement: Unpinned,
                ..THROUGHPUT
            },
            [
                ringlog(Options {
                    wait: Wait::Yield,
                    ..PRODUCER
                }),
                ringlog(Options {
                    wait: Wait::Yield,
                    driver: Receive::BatchHandler,
                    ..PRODUCER
                }),
                disruptor(diamond, Wait::Yield),
            ],
            [
                compare(Time, DISRUPTOR).required(1.25).goal(1.0),
                compare(Time, DISRUPTOR)
                    .of(BATCH_HANDLER)
                    .required(1.25)
                    .goal(1.0),
            ],
        ),
        scenario(
            "Drop-oldest with one reader",
            Setup {
                records: 2_000_000,
                is_lossy: true,
                ..THROUGHPUT
            },
            [
                ringlog(Options {
                    drop_oldest: true,
                    ..TOPIC
                }),
                tokio_broadcast(),
                photon_ring(Wait::Spin, true),
                photon_ring(Wait::Yield, true),
            ],
            [
                compare(Time, &["tokio"]).required(0.35),
                compare(TimePerDelivery, &["tokio"]),
                compare(Time, &["photon-ring"]).goal(1.0),
            ],
        ),
        scenario(
            "Work queue, 2 members, prefetch 64",
            Setup {
                receivers: Receivers::Competing(2),
                placement: Unpinned,
                ..THROUGHPUT
            },
            [
                ringlog(TOPIC),
                ringlog(Options {
                    driver: Receive::BatchHandler,
                    ..TOPIC
                }),
                crossbeam(),
            ],
            [
                compare(Time, CROSSBEAM).required(1.0).goal(0.5),
                compare(Time, CROSSBEAM)
                    .of(BATCH_HANDLER)
                    .required(1.0)
                    .goal(0.5),
            ],
        ),
        scenario(
            "10,000 subscriptions, bursts of 16",
            Setup {
                records: 10_000 * subscriptions::RECORDS_EACH,
                capacity: 64,
                batch: 16,
                ..THROUGHPUT
            },
            [
                Queue::new("ringlog", |setup| subscriptions::ringlog(setup, false)),
                Queue::new(PUBLISH_BATCH, |setup| subscriptions::ringlog(setup, true)),
                Queue::new("tokio mpsc", subscriptions::tokio),
            ],
            [
                compare(Time, &["tokio"]).required(0.6).goal(0.2),
                compare(Time, &["tokio"]).of(PUBLISH_BATCH),
            ],
        ),
    ]
}

fn async_tasks() -> Vec<Scenario> {
    use Budget::Unconstrained;

    const STREAM: &str = "ringlog, stream";
    const RUN: &str = "ringlog, run";
    const ONE_TO_ONE: Setup = Setup {
        records: 1 << 21,
        placement: Unpinned,
        ..THROUGHPUT
    };
    const BY_RECORD: Setup = Setup {
        records: 1 << 19,
        ..ONE_TO_ONE
    };
    const ONE_TO_EIGHT: Setup = Setup {
        receivers: Receivers::FanOut(8),
        ..BY_RECORD
    };

    let batches = |on| Queue::new("ringlog", move |s| tasks::ringlog(s, on, tasks::recv_async));
    let one_to_one = |name, on| {
        let mpsc =
            |name, budget| Queue::new(name, move |s| tasks::mpsc(s, on, budget, tasks::recv_many));
        let queues = [
            batches(on),
            mpsc("tokio mpsc, recv_many", Budget::Default),
            mpsc("tokio mpsc, recv_many, no budget", Unconstrained),
        ];
        scenario(
            name,
            ONE_TO_ONE,
            queues,
            [compare(Time, &["tokio"]).required(1.0).goal(0.5)],
        )
    };
    let one_to_eight = |name, on| {
        let paced =
            |name, budget| Queue::new(name, move |s| tasks::broadcast(s, on, budget, s.capacity));
        // This channel holds all records of a run.
        let large = |name, budget| {
            Queue::new(name, move |s| {
                tasks::broadcast(s, on, budget, s.records as usize)
            })
        };
        let queues = [
            batches(on),
            paced("tokio broadcast, paced", Budget::Default),
            paced("tokio broadcast, paced, no budget", Unconstrained),
            large("tokio broadcast, large", Budget::Default),
            large("tokio broadcast, large, no budget", Unconstrained),
        ];
        scenario(
            name,
            ONE_TO_EIGHT,
            queues,
            [compare(Time, &["tokio"]).required(0.5).goal(0.2)],
        )
    };
    let by_record = |name, on| {
        let mpsc =
            |name, budget| Queue::new(name, move |s| tasks::mpsc(s, on, budget, tasks::recv));
        let queues = [
            Queue::new(STREAM, move |s| tasks::ringlog(s, on, tasks::stream)),
            Queue::new(RUN, move |s| tasks::ringlog(s, on, tasks::run)),
            mpsc("tokio mpsc, recv", Budget::Default),
            mpsc("tokio mpsc, recv, no budget", Unconstrained),
        ];
        scenario(
            name,
            BY_RECORD,
            queues,
            [STREAM, RUN].map(|q| compare(Time, &["tokio"]).of(q)),
        )
    };
    vec![
        one_to_one("Async 1 to 1, current-thread", CurrentThread),
        one_to_one("Async 1 to 1, multi-thread", MultiThread),
        one_to_one("Async 1 to 1, two runtimes", TwoRuntimes),
        one_to_eight("Async 1 to 8, current-thread", CurrentThread),
        one_to_eight("Async 1 to 8, multi-thread", MultiThread),
        one_to_eight("Async 1 to 8, two runtimes", TwoRuntimes),
        by_record("Async by record, current-thread", CurrentThread),
        by_record("Async by record, multi-thread", MultiThread),
    ]
}

fn on_disk() -> Vec<Scenario> {
    const FILE: &[&str] = &["write + fdatasync"];

    let publishers = || {
        vec![
            Queue::new("ringlog", |setup| durable::ringlog(setup, false).0),
            Queue::new(FILE[0], durable::file),
            Queue::new("kafko", |setup| durable::kafko_publish(setup, 4096)),
            Queue::new("kafko, no index", |setup| {
                durable::kafko_publish(setup, u64::MAX)
            }),
        ]
    };
    let against_file = || compare(Time, FILE).required(3.0).goal(1.3);
    let against_kafko = || compare(Time, &["kafko"]).required(1.0).goal(0.3);
    let batch = Queue::new(PUBLISH_BATCH, |setup| durable::ringlog(setup, true).0);
    vec![
        scenario(
            "Durable publish, 1,000 per sync",
            Setup {
                records: 100_000,
                batch: 1000,
                ..THROUGHPUT
            },
            Vec::from_iter(publishers().into_iter().chain([batch])),
            [
                against_file(),
                against_file().of(PUBLISH_BATCH),
                against_kafko(),
                against_kafko().of(PUBLISH_BATCH),
            ],
        ),
        scenario(
            "Durable publish, 1 per sync",
            Setup {
                records: 300,
                ..THROUGHPUT
            },
            publishers(),
            [compare(Time, FILE), against_kafko()],
        ),
        scenario(
            "Durable replay after a restart",
            Setup {
                records: 20_000,
                batch: 1000,
                ..THROUGHPUT
            },
            [
                Queue::new("ringlog", |setup| durable::ringlog(setup, true).1),
                Queue::new("kafko", durable::kafko_replay),
            ],
            [against_kafko()],
        ),
    ]
}

#[cfg(feature = "jetstream")]
fn on_jetstream() -> [Scenario; 2] {
    use std::rc::Rc;

    use crate::jetstream::Consumer::{Ordered, Pull};
    use crate::jetstream::Runtime::{CurrentThread, MultiThread};
    use crate::jetstream::{
        Load, Servers, direct_consume, direct_publish, ringlog_consume, ringlog_publish,
    };

    type Run = fn(&Servers, Load) -> Sample;
    const ONE_THREAD: &str = "ringlog, current-thread";
    const PEER: &[&str] = &["async-nats"];

    let measure = |name, records, keys, runs: &[(&'static str, Run)]| {
        let server = Rc::new(Servers::new(1));
        let queues = runs.iter().map(|&(name, run)| {
            let (server, load) = (
                server.clone(),
                Load {
                    records,
                    keys,
                    partitions: 1,
                },
            );
            Queue::new(name, move |setup| {
                run(
                    &server,
                    Load {
                        records: setup.records,
                        ..load
                    },
                )
            })
        });
        let required = compare(Time, PEER).required(1.25).goal(1.0);
        let targets = [required, compare(Time, PEER).of(ONE_THREAD)];
        scenario(
            name,
            Setup {
                records,
                ..THROUGHPUT
            },
            Vec::from_iter(queues),
            targets,
        )
    };
    let publishers: [(_, Run); 5] = [
        ("ringlog", |s, load| ringlog_publish(s, load, MultiThread)),
        (ONE_THREAD, |s, load| {
            ringlog_publish(s, load, CurrentThread)
        }),
        ("async-nats, window 1,024", |s, load| {
            direct_publish(s, load, CurrentThread, 1024)
        }),
        ("async-nats, window 4,096", |s, load| {
            direct_publish(s, load, CurrentThread, 4096)
        }),
        ("async-nats, multi-thread", |s, load| {
            direct_publish(s, load, MultiThread, 4096)
        }),
    ];
    let consumers: [(_, Run); 5] = [
        ("ringlog", |s, load| ringlog_consume(s, load, MultiThread)),
        (ONE_THREAD, |s, load| {
            ringlog_consume(s, load, CurrentThread)
        }),
        ("async-nats, ordered", |s, load| {
            direct_consume(s, load, CurrentThread, Ordered)
        }),
        ("async-nats, pull", |s, load| {
            direct_consume(s, load, CurrentThread, Pull(16_384))
        }),
        ("async-nats, multi-thread", |s, load| {
            direct_consume(s, load, MultiThread, Pull(16_384))
        }),
    ];
    [
        // ringlog has one publish in flight for each key, so the keys match the largest window.
        measure("JetStream publish (many keys)", 30_000, 4096, &publishers),
        measure("JetStream consume", 100_000, 1024, &consumers),
    ]
}

/// How ringlog's throughput depends on the keys, the partitions and the replicas.
#[cfg(feature = "jetstream")]
fn jetstream_capacity() -> Vec<Scenario> {
    use std::rc::Rc;

    use crate::jetstream::Runtime::MultiThread;
    use crate::jetstream::{self, Load, Servers};

    // The name, the keys, the partitions, and a divisor that shortens the slower runs.
    const LOADS: [(&str, u64, u32, u64); 5] = [
        ("1 key, 1 partition", 1, 1, 30),
        ("16 keys, 1 partition", 16, 1, 5),
        ("1,024 keys, 1 partition", 1024, 1, 1),
        ("1,024 keys, 4 partitions", 1024, 4, 1),
        ("1,024 keys, 16 partitions", 1024, 16, 1),
    ];
    let measure = |name, servers, records, loads: &[_], run: fn(&Servers, Load, _) -> Sample| {
        let servers = Rc::new(Servers::new(servers));
        let queues = loads.iter().map(|&(name, keys, partitions, divisor)| {
            let servers = servers.clone();
            Queue::new(name, move |setup| {
                let records = setup.records.div_ceil(divisor);
                run(
                    &servers,
                    Load {
                        records,
                        keys,
                        partitions,
                    },
                    MultiThread,
                )
            })
        });
        scenario(
            name,
            Setup {
                records,
                ..THROUGHPUT
            },
            Vec::from_iter(queues),
            [],
        )
    };
    let (publish, consume) = (jetstream::ringlog_publish, jetstream::ringlog_consume);
    vec![
        measure(
            "JetStream capacity, 1 server, publish",
            1,
            30_000,
            &LOADS,
            publish,
        ),
        measure(
            "JetStream capacity, 3 replicas, publish",
            3,
            15_000,
            &LOADS,
            publish,
        ),
        measure(
            "JetStream capacity, 1 server, consume",
            1,
            100_000,
            &LOADS[2..],
            consume,
        ),
        measure(
            "JetStream capacity, 3 replicas, consume",
            3,
            100_000,
            &LOADS[2..],
            consume,
        ),
    ]
}

/// The default settings with more threads than cores.
fn few_cores() -> Vec<Scenario> {
    let defaults = |name, setup, metric| {
        scenario(
            name,
            setup,
            [ringlog(TOPIC), crossbeam()],
            [compare(metric, CROSSBEAM)],
        )
    };
    let round_trip = Setup {
        records: 10_000,
        ..ROUND_TRIP
    };
    let throughput = Setup {
        records: 1_000_000,
        ..THROUGHPUT
    };
    vec![
        defaults(
            "Round trip on one core",
            Setup {
                placement: OneCore,
                ..round_trip
            },
            P50,
        ),
        defaults(
            "Throughput on one core",
            Setup {
                placement: OneCore,
                ..throughput
            },
            Time,
        ),
        defaults(
            "Throughput beside busy threads",
            Setup {
                placement: BusyMachine,
                records: 250_000,
                ..throughput
            },
            Time,
        ),
    ]
}

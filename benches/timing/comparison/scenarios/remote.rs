//! Topics on JetStream, against async-nats used directly.

use std::rc::Rc;

use super::common::THROUGHPUT;
use crate::jetstream::Consumer::{Ordered, Pull};
use crate::jetstream::Runtime::{CurrentThread, MultiThread};
use crate::jetstream::{
    Load, Servers, direct_consume, direct_publish, ringlog_consume, ringlog_publish,
    waiting_publishers,
};
use crate::runner::harness::{Sample, Setup};
use crate::scenario::Metric::Time;
use crate::scenario::{Queue, Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    let mut all = Vec::from(against_async_nats());
    all.push(against_one_publisher());
    all.extend(capacity());
    all
}

fn against_one_publisher() -> Scenario {
    const ONE: &[&str] = &["the same with one publisher"];

    let server = Rc::new(Servers::new(1));
    let queues = [("ringlog", 50), (ONE[0], 1)].map(|(name, keys)| {
        let server = server.clone();

        Queue::new(name, move |setup| {
            let load = Load {
                records: setup.records,
                keys,
                partitions: 1,
            };
            waiting_publishers(&server, load)
        })
    });

    scenario(
        "JetStream publish, 50 waiting publishers",
        Setup {
            records: 4000,
            ..THROUGHPUT
        },
        queues,
        [compare(Time, ONE)],
    )
}

fn against_async_nats() -> [Scenario; 2] {
    type Run = fn(&Servers, Load) -> Sample;
    const ONE_THREAD: &str = "ringlog, current-thread";
    const PEER: &[&str] = &["async-nats"];

    let measure = |name: &str, records, keys, runs: &[(&'static str, Run)]| {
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
        let comparisons = [compare(Time, PEER), compare(Time, PEER).of(ONE_THREAD)];
        scenario(
            name,
            Setup {
                records,
                ..THROUGHPUT
            },
            Vec::from_iter(queues),
            comparisons,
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
fn capacity() -> Vec<Scenario> {
    // The name, the keys, the partitions, and a divisor that shortens the slower runs.
    const LOADS: [(&str, u64, u32, u64); 5] = [
        ("1 key, 1 partition", 1, 1, 30),
        ("16 keys, 1 partition", 16, 1, 5),
        ("1,024 keys, 1 partition", 1024, 1, 1),
        ("1,024 keys, 4 partitions", 1024, 4, 1),
        ("1,024 keys, 16 partitions", 1024, 16, 1),
    ];
    let measure =
        |name: &str, servers, records, loads: &[_], run: fn(&Servers, Load, _) -> Sample| {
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
    let (publish, consume) = (ringlog_publish, ringlog_consume);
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

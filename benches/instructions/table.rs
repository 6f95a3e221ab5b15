//! The scenarios and their limits.
//!
//! A known miss tolerates about 5% more than its measured result. Lower that figure when the result
//! improves. A growth ratio also rises when only its smaller case gets cheaper, so compare the two
//! counts with those in `docs/benchmarks.md` before you take that for a regression.

use ringlog::Order::{Key, Partition, Shared};
use ringlog::TopicConfig;

#[cfg(feature = "async")]
use crate::asynchronous;
use crate::payload::keyed_arrays;
use crate::scenario::Scenario;
use crate::{growth, publish, receive};

/// Returns the scenarios that this build measures.
pub(crate) fn scenarios() -> &'static [Scenario] {
    if cfg!(feature = "async") {
        ASYNC_BUILD
    } else {
        DEFAULT_BUILD
    }
}

const DEFAULT_BUILD: &[Scenario] = &[
    Scenario::new("Producer::publish", 60.0, publish::arrays_by_producer),
    Scenario::new("Topic::publish", 100.0, |broker| {
        publish::arrays(broker, TopicConfig::new())
    }),
    Scenario::new("Topic::publish, u64 key", 150.0, |broker| {
        publish::arrays(broker, keyed_arrays())
    }),
    Scenario::new("publish_batch of 64", 30.0, publish::batches),
    Scenario::new("try_recv + ack, 1 available", 300.0, |broker| {
        receive::consumer(broker, Partition, 1)
    }),
    Scenario::new("try_recv + ack, 64 available", 30.0, |broker| {
        receive::consumer(broker, Partition, 64)
    }),
    Scenario::new("handler, 1 available", 250.0, |broker| {
        receive::handler(broker, Partition, 1)
    }),
    Scenario::new("handler, 64 available", 40.0, |broker| {
        receive::handler(broker, Partition, 64)
    }),
    Scenario::new("handler with a lease", 300.0, receive::handler_with_lease),
    Scenario::new("shared order, batch of 64", 100.0, |broker| {
        receive::consumer(broker, Shared, 64)
    }),
    Scenario::new("shared order, handler of 64", 100.0, |broker| {
        receive::handler(broker, Shared, 64)
    })
    .known_miss(158.0),
    Scenario::new("key order, batch of 64", 400.0, |broker| {
        receive::consumer(broker, Key, 64)
    }),
    Scenario::new("key order, handler of 64", 400.0, |broker| {
        receive::handler(broker, Key, 64)
    }),
    Scenario::new(
        "Producer::publish, struct",
        55.0,
        publish::trades_by_producer,
    )
    .known_miss(66.5),
    Scenario::new("Topic::publish, struct", 90.0, publish::trades),
    Scenario::new("shared order, default handler", 300.0, |broker| {
        receive::default_handler(broker, Shared)
    })
    .known_miss(355.0),
    Scenario::new("key order, default handler", 600.0, |broker| {
        receive::default_handler(broker, Key)
    })
    .known_miss(668.0),
    Scenario::growth("growth, sleeping workers", growth::sleeping_workers),
    Scenario::growth("growth, leased keys", growth::leased_keys),
    Scenario::growth("growth, idle partitions", growth::idle_partitions),
];

#[cfg(not(feature = "async"))]
const ASYNC_BUILD: &[Scenario] = &[];

#[cfg(feature = "async")]
const ASYNC_BUILD: &[Scenario] = &[
    Scenario::new("run(1)", 250.0, asynchronous::run),
    Scenario::new("stream", 700.0, asynchronous::stream),
    Scenario::growth("growth, publishers, 64 slots freed", |broker, tasks| {
        asynchronous::blocked_publishers(broker, tasks, 64)
    })
    .known_miss(11.6),
    Scenario::growth("growth, publishers, 1 slot freed", |broker, tasks| {
        asynchronous::blocked_publishers(broker, tasks, 1)
    }),
    Scenario::growth("growth, idle async members", asynchronous::idle_members),
    Scenario::growth("growth, running calls", asynchronous::running_calls),
    Scenario::growth(
        "growth, receipts during a close",
        asynchronous::receipts_during_close,
    ),
];

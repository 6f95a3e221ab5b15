//! The scenarios and their limits.
//!
//! A known miss tolerates about 5% more than its measured result. Lower that figure when the result
//! improves. A growth ratio also rises when only its smaller case gets cheaper, so compare the two
//! counts with those in `docs/benchmarks.md` before you take that for a regression.

use ringlog::Order::{Key, Partition, Shared};

#[cfg(feature = "async")]
use crate::asynchronous;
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
    Scenario::new("Producer::publish", 45.0, publish::trades_by_producer),
    Scenario::new("Producer::reserve", 50.0, publish::trades_in_reserved_slots),
    Scenario::new("Topic::publish", 80.0, publish::trades).known_miss(92.0),
    Scenario::new("Topic::publish, u64 key", 150.0, publish::arrays_with_keys),
    Scenario::new("publish_batch of 64", 30.0, publish::batches),
    Scenario::new("partition order, handler, 1 available", 240.0, |broker| {
        receive::handler(broker, Partition, 1)
    })
    .known_miss(256.0),
    Scenario::new("partition order, handler, 64 available", 25.0, |broker| {
        receive::handler(broker, Partition, 64)
    })
    .known_miss(27.0),
    Scenario::new("Consumer::for_each", 30.0, receive::for_each),
    Scenario::new("shared order, handler, 1 available", 1200.0, |broker| {
        receive::handler(broker, Shared, 1)
    })
    .known_miss(1623.0),
    Scenario::new("shared order, handler, 64 available", 260.0, |broker| {
        receive::handler(broker, Shared, 64)
    }),
    Scenario::new("key order, handler, 1 available", 2000.0, |broker| {
        receive::handler(broker, Key, 1)
    }),
    Scenario::new("key order, handler, 64 available", 550.0, |broker| {
        receive::handler(broker, Key, 64)
    }),
    Scenario::new("handler with a lease", 300.0, receive::handler_with_lease),
    Scenario::new("shared order, handler, prefetch of 64", 100.0, |broker| {
        receive::handler_with_prefetch(broker, Shared)
    })
    .known_miss(150.0),
    Scenario::new("key order, handler, prefetch of 64", 400.0, |broker| {
        receive::handler_with_prefetch(broker, Key)
    }),
    Scenario::new("try_recv + ack, 1 available", 300.0, |broker| {
        receive::consumer(broker, Partition, 1)
    }),
    Scenario::new("try_recv + ack, 64 available", 30.0, |broker| {
        receive::consumer(broker, Partition, 64)
    }),
    Scenario::new("shared order, batch of 64", 100.0, |broker| {
        receive::consumer(broker, Shared, 64)
    }),
    Scenario::new("key order, batch of 64", 400.0, |broker| {
        receive::consumer(broker, Key, 64)
    }),
    Scenario::growth("growth, sleeping workers", growth::sleeping_workers),
    Scenario::growth("growth, leased keys", growth::leased_keys),
    Scenario::growth("growth, idle partitions", growth::idle_partitions),
];

#[cfg(not(feature = "async"))]
const ASYNC_BUILD: &[Scenario] = &[];

#[cfg(feature = "async")]
const ASYNC_BUILD: &[Scenario] = &[
    Scenario::new("run(1), 1 available", 800.0, |broker| {
        asynchronous::run(broker, 1)
    })
    .known_miss(1097.0),
    Scenario::new("run(1), 64 available", 240.0, |broker| {
        asynchronous::run(broker, 64)
    }),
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

//! The scenarios and their limits.
//!
//! Each limit is a measured result plus 3%, so it detects a regression. Lower it when the result
//! improves. A growth ratio also rises when only its smaller case gets cheaper, so compare the two
//! counts with those in `docs/benchmarks.md` before you take that for a regression.

use ringlog::DeliveryOrder::{Key, Partition, Shared};
use ringlog::config::RetentionPolicy::Unacked;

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
    Scenario::new("Producer::publish", 45.9, publish::trades_by_producer),
    Scenario::new("Producer::reserve", 49.7, publish::trades_in_reserved_slots),
    Scenario::new("Topic::publish", 83.9, publish::trades),
    Scenario::new("Topic::publish, u64 key", 144.0, publish::arrays_with_keys),
    Scenario::new("publish_batch of 64", 20.2, publish::batches),
    Scenario::new("partition order, handler, 1 available", 262.0, |broker| {
        receive::handler(broker, Partition, 1)
    }),
    Scenario::new("partition order, handler, 64 available", 28.8, |broker| {
        receive::handler(broker, Partition, 64)
    }),
    Scenario::new("Consumer::for_each", 29.0, receive::for_each),
    Scenario::new("partition order, after finish", 143.0, |broker| {
        receive::for_each_after_finish(broker, Partition)
    }),
    Scenario::new("shared order, after finish", 121.0, |broker| {
        receive::for_each_after_finish(broker, Shared)
    }),
    Scenario::new("shared order, Unacked, 64 available", 2294.0, |broker| {
        receive::handler_with_retention(broker, Shared, 64, Unacked)
    }),
    Scenario::new("shared order, handler, 1 available", 1607.0, |broker| {
        receive::handler(broker, Shared, 1)
    }),
    Scenario::new("shared order, handler, 64 available", 144.0, |broker| {
        receive::handler(broker, Shared, 64)
    }),
    Scenario::new("key order, handler, 1 available", 2117.0, |broker| {
        receive::handler(broker, Key, 1)
    }),
    Scenario::new("key order, handler, 64 available", 232.0, |broker| {
        receive::handler(broker, Key, 64)
    }),
    Scenario::new("handler with a lease", 288.0, receive::handler_with_lease),
    Scenario::new("shared order, handler, prefetch of 64", 152.0, |broker| {
        receive::handler_with_prefetch(broker, Shared)
    }),
    Scenario::new("key order, handler, prefetch of 64", 347.0, |broker| {
        receive::handler_with_prefetch(broker, Key)
    }),
    Scenario::new("try_recv + ack, 1 available", 221.0, |broker| {
        receive::consumer(broker, Partition, 1)
    }),
    Scenario::new("try_recv + ack, 64 available", 21.0, |broker| {
        receive::consumer(broker, Partition, 64)
    }),
    Scenario::new("shared order, batch of 64", 40.3, |broker| {
        receive::consumer(broker, Shared, 64)
    }),
    Scenario::new("key order, batch of 64", 233.0, |broker| {
        receive::consumer(broker, Key, 64)
    }),
    Scenario::growth("growth, sleeping workers", 1.25, growth::sleeping_workers),
    Scenario::growth("growth, leased keys", 2.11, growth::leased_keys),
    Scenario::growth("growth, idle partitions", 2.17, growth::idle_partitions),
];

#[cfg(not(feature = "async"))]
const ASYNC_BUILD: &[Scenario] = &[];

#[cfg(feature = "async")]
const ASYNC_BUILD: &[Scenario] = &[
    Scenario::new("run(1), 1 available", 1080.0, |broker| {
        asynchronous::run(broker, 1)
    }),
    Scenario::new("run(1), 64 available", 190.0, |broker| {
        asynchronous::run(broker, 64)
    }),
    Scenario::new("stream", 520.0, asynchronous::stream),
    Scenario::growth(
        "growth, publishers, 64 slots freed",
        11.23,
        |broker, tasks| asynchronous::blocked_publishers(broker, tasks, 64),
    ),
    Scenario::growth("growth, publishers, 1 slot freed", 1.75, |broker, tasks| {
        asynchronous::blocked_publishers(broker, tasks, 1)
    }),
    Scenario::growth(
        "growth, idle async members",
        1.25,
        asynchronous::idle_members,
    ),
    Scenario::growth("growth, running calls", 2.08, asynchronous::running_calls),
    Scenario::growth(
        "growth, receipts during a close",
        2.16,
        asynchronous::receipts_during_close,
    ),
];

//! The scenarios and their limits.
//!
//! Each limit is a result in Cargo's default release profile plus about 3%, so it detects a
//! regression. Lower it when the result improves. A growth ratio also rises when only its smaller
//! case gets cheaper, so compare both counts with the earlier ones before you take that for a
//! regression.
//!
//! `docs/benchmarks.md` publishes the results.

use ringlog::DeliveryOrder::{Key, Partition, Shared};
use ringlog::Overflow::{Block, DropNewest, DropOldest};

#[cfg(feature = "async")]
use crate::asynchronous;
#[cfg(feature = "async")]
use crate::queues::{self, Queue};
use crate::scenario::Scenario;
#[cfg(feature = "async")]
use crate::waiting;
use crate::{backlog, dropping, growth, handlers, publish, receive};

/// Returns the scenarios that this build measures.
pub(crate) fn scenarios() -> &'static [Scenario] {
    if cfg!(feature = "async") {
        ASYNC_FEATURE
    } else {
        DEFAULT_FEATURES
    }
}

const DEFAULT_FEATURES: &[Scenario] = &[
    Scenario::new("Producer::publish", 51.2, publish::trades_by_producer),
    Scenario::new("Producer::reserve", 49.7, publish::trades_in_reserved_slots),
    Scenario::new("Topic::publish", 97.5, publish::trades),
    Scenario::new("Topic::publish, u64 key", 151.0, publish::arrays_with_keys),
    Scenario::new("publish_batch of 64", 23.5, publish::batches),
    Scenario::new("partition order, handler, 1 available", 262.0, |broker| {
        receive::handler(broker, Partition, 1)
    }),
    Scenario::new("partition order, handler, 64 available", 27.8, |broker| {
        receive::handler(broker, Partition, 64)
    }),
    Scenario::new("partition order, after finish", 138.5, |broker| {
        receive::for_each_after_finish(broker, Partition)
    }),
    Scenario::new("shared order, after finish", 143.0, |broker| {
        receive::for_each_after_finish(broker, Shared)
    }),
    Scenario::new("shared order, handler, 1 available", 1330.0, |broker| {
        receive::handler(broker, Shared, 1)
    }),
    Scenario::new("shared order, handler, 64 available", 161.0, |broker| {
        receive::handler(broker, Shared, 64)
    }),
    Scenario::new("key order, handler, 1 available", 1875.0, |broker| {
        receive::handler(broker, Key, 1)
    }),
    Scenario::new("key order, handler, 64 available", 250.0, |broker| {
        receive::handler(broker, Key, 64)
    }),
    Scenario::new("handler with a lease", 289.0, receive::handler_with_lease),
    Scenario::new("shared order, handler, prefetch of 64", 154.0, |broker| {
        receive::handler_with_prefetch(broker, Shared)
    }),
    Scenario::new("key order, handler, prefetch of 64", 347.0, |broker| {
        receive::handler_with_prefetch(broker, Key)
    }),
    Scenario::new("try_recv + ack, 1 available", 229.0, |broker| {
        receive::consumer(broker, Partition, 1)
    }),
    Scenario::new("try_recv + ack, 64 available", 21.0, |broker| {
        receive::consumer(broker, Partition, 64)
    }),
    Scenario::new("shared order, batch of 64", 34.7, |broker| {
        receive::consumer(broker, Shared, 64)
    }),
    Scenario::new("key order, batch of 64", 220.0, |broker| {
        receive::consumer(broker, Key, 64)
    }),
    Scenario::new("backlog, subscribe, empty", 25.0, |broker| {
        backlog::subscribe(broker, handlers::empty())
    }),
    Scenario::new("backlog, subscribe, prices", 50.9, |broker| {
        backlog::subscribe(broker, handlers::prices())
    }),
    Scenario::new("backlog, subscribe, ledger", 46.7, |broker| {
        backlog::subscribe(broker, handlers::ledger())
    }),
    Scenario::new("backlog, subscribe, average", 68.3, |broker| {
        backlog::subscribe(broker, handlers::average())
    }),
    Scenario::new("backlog, subscribe_batch", 19.8, backlog::subscribe_batch),
    Scenario::new("backlog, for_each, empty", 35.5, |broker| {
        backlog::for_each(broker, handlers::empty())
    }),
    Scenario::new("backlog, for_each, prices", 54.1, |broker| {
        backlog::for_each(broker, handlers::prices())
    }),
    Scenario::new(
        "backlog, for_each with a token",
        88.4,
        backlog::for_each_with_token,
    ),
    Scenario::new("backlog, shared order", 142.0, |broker| {
        backlog::in_order(broker, Shared)
    }),
    Scenario::new("backlog, key order", 220.0, |broker| {
        backlog::in_order(broker, Key)
    }),
    Scenario::new("backlog, DropOldest", 170.0, |broker| {
        backlog::overflow(broker, DropOldest, None)
    }),
    Scenario::new("backlog, DropOldest, prefetch of 64", 29.9, |broker| {
        backlog::overflow(broker, DropOldest, Some(64))
    }),
    Scenario::new("backlog, Block", 154.0, |broker| {
        backlog::overflow(broker, Block, None)
    }),
    Scenario::new("backlog, DropNewest", 192.0, |broker| {
        backlog::overflow(broker, DropNewest, None)
    }),
    Scenario::new(
        "backlog, filter 99.9%, DropOldest",
        277.0,
        backlog::filter_with_drop_oldest,
    ),
    Scenario::new("backlog, filter 99.9%", 228.0, |broker| {
        backlog::filter(broker, 999, 1000, None)
    }),
    Scenario::new("backlog, filter 99.9%, prefetch of 64", 251.0, |broker| {
        backlog::filter(broker, 999, 1000, Some(64))
    }),
    Scenario::new("backlog, filter 50%", 574.0, |broker| {
        backlog::filter(broker, 1, 2, None)
    }),
    Scenario::new("backlog, filter 1%", 105.0, |broker| {
        backlog::filter(broker, 1, 100, None)
    }),
    Scenario::new("dropping, handler, 1 available", 752.0, |broker| {
        dropping::handler(broker, Partition, 1)
    }),
    Scenario::new("dropping, handler, 64 available", 57.6, |broker| {
        dropping::handler(broker, Partition, 64)
    }),
    Scenario::new("dropping, shared order, 1 available", 2160.0, |broker| {
        dropping::handler(broker, Shared, 1)
    }),
    Scenario::new("dropping, shared order, 64 available", 208.0, |broker| {
        dropping::handler(broker, Shared, 64)
    }),
    Scenario::new("dropping, publish past DropOldest(1)", 1260.0, |broker| {
        dropping::publish_past_idle_group(broker, 1)
    }),
    Scenario::new("dropping, publish past DropOldest(64)", 250.0, |broker| {
        dropping::publish_past_idle_group(broker, 64)
    }),
    Scenario::growth(
        "growth, dropping among members",
        1.34,
        dropping::among_members,
    ),
    Scenario::growth(
        "growth, dropping beside idle groups",
        1.05,
        dropping::beside_idle_groups,
    ),
    Scenario::growth("growth, sleeping workers", 1.3, growth::sleeping_workers),
    Scenario::growth("growth, leased keys", 1.81, growth::leased_keys),
    Scenario::growth("growth, expiring leases", 1.0, growth::expiring_leases),
    Scenario::growth("growth, busy key with max_age", 2.1, growth::busy_key),
    Scenario::growth("growth, idle partitions", 2.26, growth::idle_partitions),
];

#[cfg(not(feature = "async"))]
const ASYNC_FEATURE: &[Scenario] = &[];

#[cfg(feature = "async")]
const ASYNC_FEATURE: &[Scenario] = &[
    Scenario::new("run(1), 1 available", 1240.0, |broker| {
        asynchronous::run(broker, 1)
    }),
    Scenario::new("run(1), 64 available", 193.0, |broker| {
        asynchronous::run(broker, 64)
    }),
    Scenario::new("stream", 600.0, asynchronous::stream),
    Scenario::new("stream, no destructor", 520.0, |broker| {
        asynchronous::take_payloads(broker, asynchronous::Driver::Stream, 7_u64)
    }),
    Scenario::new("stream, destructor", 1175.0, |broker| {
        asynchronous::take_payloads(broker, asynchronous::Driver::Stream, dropping::payload(7))
    }),
    Scenario::new("stream, boxed", 1405.0, |broker| {
        asynchronous::take_payloads(broker, asynchronous::Driver::Stream, Box::new(7_u64))
    }),
    Scenario::new("run(16), no destructor", 1670.0, |broker| {
        asynchronous::take_payloads(broker, asynchronous::Driver::Run, 7_u64)
    }),
    Scenario::new("run(16), destructor", 2350.0, |broker| {
        asynchronous::take_payloads(broker, asynchronous::Driver::Run, dropping::payload(7))
    }),
    Scenario::new("queue, run(16)", 1715.0, |broker| {
        queues::run(broker, Queue::Plain, 64)
    }),
    Scenario::new("queue, run(16), 1 available", 2920.0, |broker| {
        queues::run(broker, Queue::Plain, 1)
    }),
    Scenario::new("queue, run(16), lease", 1965.0, |broker| {
        queues::run(broker, Queue::Leased, 64)
    }),
    Scenario::new("queue, run(16), retry", 2100.0, |broker| {
        queues::run(broker, Queue::WithRetry, 64)
    }),
    Scenario::new("queue, run(16), key order", 2025.0, |broker| {
        queues::run(broker, Queue::Keyed, 64)
    }),
    Scenario::new("queue, run(16), after a stage", 1790.0, |broker| {
        queues::run(broker, Queue::AfterStage, 64)
    }),
    Scenario::new("queue, stream", 1285.0, queues::stream),
    Scenario::new("queue, recv_async, 1 available", 2265.0, queues::recv_async),
    Scenario::new(
        "backlog, run(1), empty",
        164.0,
        asynchronous::run_on_backlog,
    ),
    Scenario::new(
        "backlog, run(1), prices",
        177.0,
        asynchronous::run_prices_on_backlog,
    ),
    Scenario::new("backlog, stream", 517.0, asynchronous::stream_on_backlog),
    Scenario::growth(
        "growth, publishers, 64 slots freed",
        6.1,
        |broker, tasks| asynchronous::blocked_publishers(broker, tasks, 64),
    ),
    Scenario::growth("growth, publishers, 1 slot freed", 1.05, |broker, tasks| {
        asynchronous::blocked_publishers(broker, tasks, 1)
    }),
    Scenario::new("publish_async", 237.0, waiting::publish_with_room),
    Scenario::new(
        "1,000 publishers, 1 slot",
        3900.0,
        waiting::publish_to_one_slot,
    ),
    Scenario::growth("growth, cancelled publish", 1.05, waiting::cancel_publish),
    Scenario::growth(
        "growth, idle async members",
        1.32,
        asynchronous::idle_members,
    ),
    Scenario::growth("growth, kept records", 1.5, queues::kept_records),
    Scenario::growth("growth, running calls", 2.2, asynchronous::running_calls),
    Scenario::growth(
        "growth, receipts during a close",
        2.19,
        asynchronous::receipts_during_close,
    ),
];

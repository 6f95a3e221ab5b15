//! The table of scenarios.

use crate::{control, failures, peers, receiving, sockets, tasks, topics};

/// Runs a workload of some size, checks its results, and returns the nanoseconds for one item.
pub(crate) type Run = fn(u64) -> f64;

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    /// The N in the name is the size.
    pub(crate) name: &'static str,
    pub(crate) size: u64,
    pub(crate) ours: Run,
    pub(crate) peer: Peer,
}

#[derive(Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) name: &'static str,
    pub(crate) run: Run,
}

const fn peer(name: &'static str, run: Run) -> Peer {
    Peer { name, run }
}

const fn row(name: &'static str, size: u64, ours: Run, peer: Peer) -> Scenario {
    Scenario {
        name,
        size,
        ours,
        peer,
    }
}

const CHANNEL: Peer = peer("crossbeam-channel", peers::channel);
const BYTES: Peer = peer("crossbeam-channel", peers::channel_of_bytes);
const FULL_CHANNEL: Peer = peer("crossbeam-channel", peers::full_channel);
const CHANNELS: Peer = peer("a channel for each", peers::channel_for_each);
const NEW_CHANNEL: Peer = peer("a map of channels", peers::map_of_channels);
const SELECT: Peer = peer("crossbeam's `Select`", peers::select);
const SELECT_REPLY: Peer = peer("crossbeam's `Select`", peers::select_round_trip);
const HEAP: Peer = peer("a locked heap", peers::heap);
const QUEUES: Peer = peer("a locked map of queues", peers::map_of_queues);
const SEARCH: Peer = peer("a binary search", peers::binary_search);
const MAP_INSERT: Peer = peer("DashMap", peers::map_insert);
const MAP_GET: Peer = peer("DashMap", peers::map_get);
const MPSC: Peer = peer("tokio's `mpsc`", tasks::mpsc);
const CONCURRENT: Peer = peer("tokio's `mpsc`", tasks::concurrent_mpsc);
const COUNTERS: Peer = peer("locked counters", peers::counters);
const BROADCAST: Peer = peer("tokio's `broadcast`", tasks::broadcast);
const SOCKETS: Peer = peer("tokio's `broadcast`", sockets::broadcast);
const FILE: Peer = peer("a write with `fdatasync`", peers::synced_file);

#[rustfmt::skip]
pub(crate) const SCENARIOS: &[Scenario] = &[
    row("A payload of N bytes", 8, receiving::bytes, BYTES),
    row("A payload of N bytes", 1_000, receiving::bytes, BYTES),
    row("A payload of N bytes", 100_000, receiving::bytes, BYTES),
    row("`try_recv(1)`, N records waiting", 1_000, receiving::one_by_one, CHANNEL),
    row("`try_recv` of N records", 100, receiving::batches, CHANNEL),
    row("`linger` and `tick`, batches of N", 37, receiving::linger, CHANNEL),
    row("`subscribe`, N records waiting", 1_000, receiving::handler, CHANNEL),
    row("Shared order, `subscribe`, N records waiting", 1_000, receiving::shared_handler, CHANNEL),
    row("Shared order, N receipts", 1_000, receiving::receipts, CHANNEL),
    row("Key order, `subscribe`, N keys", 1_000, receiving::keys, QUEUES),
    row("A filter, `subscribe`, N records waiting", 1_000, receiving::filter, CHANNEL),
    row("A member of N quiet partitions", 4, receiving::quiet_partitions, CHANNEL),
    row("A member of N quiet partitions", 200, receiving::quiet_partitions, CHANNEL),
    row("N priorities", 3, receiving::priorities, HEAP),
    row("`Select` over N consumers", 8, receiving::select, SELECT),
    row("A round trip through `Select` over N consumers", 8, receiving::select_round_trip, SELECT_REPLY),
    row("`recv_async(1)`, N records waiting", 1_000, tasks::recv_async, MPSC),
    row("A stream, N records waiting", 1_000, tasks::stream, MPSC),
    row("`run(1)`, N records waiting", 1_000, tasks::run, MPSC),
    row("`run(N)` with calls that yield", 23, tasks::concurrent_calls, CONCURRENT),
    row("A sink, N records waiting", 700, tasks::sink, MPSC),
    row("N streams with `DropOldest`", 100, tasks::lossy_streams, BROADCAST),
    row("N tasks with `recv_async` and `DropOldest`", 100, tasks::lossy_receivers, BROADCAST),
    row("N streams of a single producer", 100, tasks::streams_of_producer, BROADCAST),
    row("N streams of a single producer to a socket, on two workers", 100, sockets::streams_of_producer, SOCKETS),
    row("N retries", 500, failures::retries, HEAP),
    row("N retries with `max_age`", 500, failures::retries_with_max_age, HEAP),
    row("N records behind a busy key, with `max_age`", 500, failures::busy_key, QUEUES),
    row("N leases that expire together", 500, failures::expired_leases, HEAP),
    row("N dead letters and their redrive", 100, failures::dead_letters, HEAP),
    row("A `Deduplicator` with N keys", 10_000, failures::deduplicator, MAP_INSERT),
    row("N delayed records", 1_000, topics::delayed, HEAP),
    row("Fan-out to N groups", 100, topics::fan_out, CHANNELS),
    row("`try_publish` on a full topic with N groups", 1, topics::full, FULL_CHANNEL),
    row("A client joins and leaves beside N others", 1_000, topics::client_churn, NEW_CHANNEL),
    row("Creating one of N topics, with a wildcard", 300, topics::create, NEW_CHANNEL),
    row("Creating one of N wildcards and its topic", 100, control::wildcards, NEW_CHANNEL),
    row("`Group::stats` with N receipts", 1_000, control::stats_with_receipts, COUNTERS),
    row("`Group::stats` with N retries", 700, control::stats_with_retries, COUNTERS),
    row("`Group::lag` with N receipts", 1_000, control::lag_with_receipts, COUNTERS),
    row("`Group::diagnose` with N receipts", 1_000, control::diagnose_with_receipts, COUNTERS),
    row("A pause and a resume with N retries", 700, control::pause_with_retries, COUNTERS),
    row("A page of N dead letters", 700, control::page_of_dead_letters, COUNTERS),
    row("`Broker::stats`, for one of N groups", 70, control::broker_stats, COUNTERS),
    row("A seek to a time among N records", 10_000, topics::seek_to_time, SEARCH),
    row("Loading a `Table` with N keys", 10_000, topics::table_load, MAP_INSERT),
    row("`Table::get` among N keys", 10_000, topics::table_get, MAP_GET),
    row("A durable batch of N records", 1, topics::durable, FILE),
    row("A durable batch of N records", 100, topics::durable, FILE),
];

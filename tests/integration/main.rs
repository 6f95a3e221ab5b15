//! Tests of the public API, organized by topic.

#![allow(
    clippy::result_large_err,
    reason = "a failed publish returns its value"
)]

mod affinity;
mod asynchronous;
mod backpressure;
mod batching;
mod blocked_publishers;
mod byte_limits;
mod close;
mod collected_records;
mod confirmed;
mod deadlocks;
mod dedup;
mod delay;
mod delivery;
mod diagnosis;
mod durable;
mod fairness;
mod filter_backlogs;
mod filter_capacity;
mod filter_failures;
mod filters;
mod fixtures;
mod full_cycles;
mod idle_members;
mod lapping;
mod layering;
mod leases;
mod limits;
mod loss_prevention;
mod lost_records;
mod mailbox;
mod many_partitions;
mod max_age;
mod message_ids;
mod metrics;
mod offset_store;
mod orders;
mod overflow;
mod paused_time;
mod pool;
mod presets;
mod priorities;
mod publish;
mod pull;
mod read_ahead;
mod rebalance;
mod redeclaration;
mod redrive;
mod reentrancy;
mod reference_model;
mod registry;
mod requirements;
mod retention;
mod retry;
mod routing;
mod seek;
mod select;
mod serialization;
mod settings;
mod stage_graphs;
mod stages;
mod stress;
mod subscriptions;
mod support;
mod tasks;
mod test_handlers;
mod threads;
mod unacked;
mod unfinished_work;
mod user_code;
mod wakeups;
mod wildcards;

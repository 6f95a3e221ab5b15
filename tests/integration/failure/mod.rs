//! Records that fail: retries, leases, halts, dead letters and duplicates.

mod backpressure;
mod dedup;
mod halted_publishers;
mod halting;
mod leases;
mod postpone;
mod queue_limits;
mod redrive;
mod rejected_batches;
mod retry;
mod retry_control;
mod retry_queue;

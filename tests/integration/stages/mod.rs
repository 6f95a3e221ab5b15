//! Pipelines: groups that run after others, and groups that publish to other topics.

mod forwarding;
mod graphs;
mod guides;
mod late_start;
mod lost_wakeups;
mod outputs;
mod retries;
mod stateful;
mod wakeups;

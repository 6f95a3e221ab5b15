//! Members that join, leave and sleep, and the threads on which they run.

mod affinity;
mod ephemeral_groups;
mod fairness;
mod idle_members;
mod pool;
mod rebalance;
mod subscriptions;
mod threads;
mod wakeups;
mod wildcards;
mod yielding;

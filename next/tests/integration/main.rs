//! Tests of the public API, organized by topic.

mod close;
mod delivery;
mod example;
mod presets;
mod publish;
mod pull;
mod rebalance;
mod registry;
mod retention;
mod retry;
mod routing;
mod seek;
mod support;
mod threads;

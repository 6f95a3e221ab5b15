//! Tests of the public API, organized by topic.

mod affinity;
mod close;
mod dedup;
mod delivery;
mod fairness;
mod fixtures;
mod layering;
mod limits;
mod loss_prevention;
mod presets;
mod publish;
mod pull;
mod rebalance;
mod reference_model;
mod registry;
mod retention;
mod retry;
mod routing;
mod seek;
mod select;
mod stages;
mod stress;
mod support;
mod test_handlers;
mod threads;
mod user_code;

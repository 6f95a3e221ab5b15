//! Tests of the public API, organized by topic.

mod close;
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
mod stages;
mod stress;
mod support;
mod threads;
mod user_code;

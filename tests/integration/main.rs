//! Tests of the public API, with a folder for each subject.

#![allow(
    clippy::result_large_err,
    reason = "a failed publish returns its value"
)]

mod config;
mod durable;
mod failure;
mod filters;
mod members;
mod observing;
mod publish;
mod receive;
mod reference_model;
mod repository;
mod retention;
mod shutdown;
mod stages;
mod stress;
mod support;
mod timers;
mod user_code;

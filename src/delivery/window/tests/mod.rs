//! Tests of the window and its intake: examples, and random operations over all of their inputs.

mod checker;
mod examples;
mod fixture;
mod indexes;
mod operations;
mod resuming;

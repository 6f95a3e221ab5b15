//! The [outputs](crate::Group::output) through which a group publishes its results.
//!
//! [`target`] declares one on any kind of topic, and [`graph`] refuses one that would form a cycle.
//! [`commit_order`] knows the publishes that need not wait for their storage.

pub(crate) mod commit_order;
pub(crate) mod graph;
pub(crate) mod target;

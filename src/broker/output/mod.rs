//! The [outputs](crate::Group::output) through which a group publishes its results.
//!
//! [`target`] declares one on any kind of topic, and [`graph`] refuses one that would form a cycle.

pub(crate) mod graph;
pub(crate) mod target;

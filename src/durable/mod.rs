//! Durable topics.
#![allow(dead_code)]

#[cfg(not(ringlog_loom))]
pub(crate) mod redb;
pub(crate) mod store;

//! Durable topics.
#![allow(dead_code)]

pub(crate) mod store;

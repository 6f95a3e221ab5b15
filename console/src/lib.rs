//! A web console and a command-line tool for [`ringlog`] brokers.

#![forbid(unsafe_code)]

pub mod protocol;

//! The `ringlog` command, run as a process.

mod changes;
mod connection;
mod diagnose;
mod directories;
mod reads;
mod support;

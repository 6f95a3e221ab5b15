//! The `ringlog` command, run as a process.

mod advice;
mod changes;
mod connection;
mod dead_letters;
mod diagnose;
mod directories;
mod reads;
mod support;
mod unopened;

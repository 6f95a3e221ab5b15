//! The tests of the console and the `ringlog` command.

#[cfg(feature = "cli")]
mod command;
mod server;

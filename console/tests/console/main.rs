//! The tests of the console and the `ringlog` command.

mod server;

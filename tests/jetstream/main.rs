//! Tests of the `jetstream` feature against real servers (A-E7).
//!
//! Install nats-server as "Remote topics" in `docs/testing.md` describes, and then run
//! `cargo test -p ringlog-tests --features jetstream --test jetstream`.
//!
//! Each test starts its own server, and each broker in a test represents one process.

mod aborts;
mod admin;
mod administration;
mod backends;
mod chaos;
mod conformance;
mod endings;
mod failover;
mod failures;
mod fixture;
mod groups;
mod idle;
mod interop;
mod leaf;
mod lifecycle;
mod limits;
mod malformed;
mod messages;
mod monitoring;
#[path = "../../examples/cluster/nats.rs"]
mod nats;
mod outputs;
mod proxy;
mod publish;
mod recovery;
mod repeated_publish;
mod retries;
mod running_feed;
mod runtime;
mod slow_link;
mod stalls;
mod stored_settings;
mod support;
mod unreadable;
mod waiting_publish;

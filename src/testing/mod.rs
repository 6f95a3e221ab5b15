//! Tools for testing code that uses a broker. This module needs the `testing` feature.
//!
//! Enable it for tests only by listing `ringlog-broker` under `[dev-dependencies]` with
//! `features = ["testing"]`.
//!
//! [`Simulator`] runs a broker on one thread with a manual clock, so that a test of retries or
//! leases needs no sleeps. [`RecordingHandler`], [`FlakyHandler`] and [`BlockingHandler`] are
//! ready-made handlers. With the `durable` feature, `SimulatedDisk` simulates power failures and
//! disk errors.

#[cfg(all(feature = "durable", not(ringlog_loom)))]
mod disk;
mod handlers;
mod scheduler;
mod simulator;

#[cfg(all(feature = "durable", not(ringlog_loom)))]
pub use disk::SimulatedDisk;
pub use handlers::{BlockingHandler, FlakyHandler, RecordingHandler};
pub use simulator::Simulator;

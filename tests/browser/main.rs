//! Drives the web console in headless Chromium.
//!
//! ```text
//! cargo test --package ringlog-tests --features browser --test browser
//! ```
//!
//! The tests run `chromedriver` from the `PATH`, which finds the browser itself. The environment
//! variables `CHROMEDRIVER` and `CHROMIUM` name other programs. With the `jetstream` feature, they
//! also need the server that `scripts/install-nats` installs.

mod access;
mod brokers;
mod browser;
mod dead_letters;
mod in_memory;
mod layout;
mod live;
#[cfg(feature = "jetstream")]
#[path = "../../examples/cluster/nats.rs"]
mod nats;
mod operating;
mod overview;
mod records;
#[cfg(feature = "jetstream")]
mod remote;
mod screenshots;
mod security;
mod seek;
mod site;
mod storage;
mod traffic;
mod unopened;

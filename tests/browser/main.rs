//! Drives the web console in headless Chromium.
//!
//! ```text
//! cargo test --package ringlog-tests --features browser --test browser
//! ```
//!
//! The tests run `chromedriver` from the `PATH`, which finds the browser itself. The environment
//! variables `CHROMEDRIVER` and `CHROMIUM` name other programs.

mod access;
mod brokers;
mod browser;
mod dead_letters;
mod layout;
mod live;
mod operating;
mod overview;
mod records;
mod screenshots;
mod security;
mod seek;
mod site;
mod unopened;

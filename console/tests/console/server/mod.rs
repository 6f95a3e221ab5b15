//! The HTTP server and its API.

mod changes;
#[cfg(all(target_os = "linux", feature = "durable"))]
mod cost;
mod cross_site;
mod fixture;
mod history;
mod limits;
mod permissions;
mod serving;
mod tokens;
#[cfg(feature = "durable")]
mod user_text;

//! A durable webhook service on axum and tokio.
//!
//! ```text
//! POST /events -> the topic `events`, on disk -> the group `webhooks` -> the customers' endpoints
//!                                             -> the group `audit` -> the topic `audit-log`
//! ```
//!
//! The service keeps no delivery state of its own. The group knows which events are delivered,
//! when each failed one is tried again, and which are dead letters, also after a restart. Operators
//! inspect and repair all of that in the console at `/console`.

pub mod api;
pub mod audit;
pub mod client;
pub mod demo;
pub mod webhooks;

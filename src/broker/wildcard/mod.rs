//! Wildcard subscriptions: a group on every topic whose name matches a pattern.
//!
//! # Protocol
//!
//! The topics and the wildcards are in one registry, which changes by compare-and-swap.
//!
//! 1. A subscriber adds its wildcard, and attaches it to the topics of the version that it
//!    replaced.
//! 2. The creator of a topic attaches the matching wildcards while no other thread can find the
//!    topic. It adds the topic only to a version that has no further matching wildcard.
//!
//! Whichever update comes second therefore attaches the wildcard, exactly once. The creator also
//! runs the callbacks before it adds the topic, so a close that finds the topic finds its members.

mod attach;
pub(crate) mod pattern;
mod state;
mod subscribe;
mod subscription;

pub(super) use attach::{Wildcard, attach};
pub use subscription::WildcardSubscription;

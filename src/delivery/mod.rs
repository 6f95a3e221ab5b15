//! The delivery state of one group in one partition.
//!
//! The [`window`] is a pure state machine. The [`cursor`] has its lock, and the word that lets a
//! healthy member bypass that lock.

pub(crate) mod cursor;
pub(crate) mod window;

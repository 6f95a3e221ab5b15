//! The delivery state of one group in one partition.
//!
//! The [`window`] is a pure state machine. The [`cursor`] has its lock, and the word that lets a
//! healthy member bypass that lock. An acquire that finds nothing states what will end the wait; see
//! [`wake_on`].

pub(crate) mod cursor;
pub(crate) mod wake_on;
pub(crate) mod window;

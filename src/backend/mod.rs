//! Where topics keep their records and the state of their groups.

#[cfg(feature = "durable")]
pub(crate) mod codec;
#[cfg(feature = "jetstream")]
pub(crate) mod jetstream;
#[cfg(feature = "durable")]
pub(crate) mod redb;

//! Where topics keep their records and the state of their groups.
//!
//! The broker uses every backend through two traits, [`Backend`] and [`TopicBackend`]. Both are for
//! cold paths, except that a publish to a durable topic calls them to encode its value and to wait
//! for the disk. Any other publish writes to the ring, or to the outbox of a remote topic, and a
//! member reads from the ring or from the partition's [external log](crate::log::ExternalLog),
//! without calling them.
//!
//! | Backend | Records | Offsets and dead letters |
//! |---|---|---|
//! | [`Memory`] | in the ring | in the group |
//! | `durable` | in the ring, and then on disk | in the group, which a job copies to disk |
//! | `jetstream` | on the server | on the server |
//!
//! A new backend is a top-level module that implements both traits, and adds a method to `Broker`
//! that installs it. It overrides the methods in which it differs from [`Memory`], and reads the
//! groups through the `group` module. If it stores records, it also implements
//! [`ReadStored`](crate::log::ReadStored) for each partition, and raises the high watermark and
//! wakes its waiters as records become safe.
//!
//! Another embedded database needs less: it implements `durable::store::Store`, and shares the
//! writer and the format.

mod any_codec;
#[cfg(any(feature = "admin", feature = "durable", feature = "jetstream"))]
pub(crate) mod catalog;
#[cfg(any(feature = "durable", feature = "jetstream"))]
pub(crate) mod dead_letter;
#[cfg(any(feature = "durable", feature = "jetstream"))]
pub(crate) mod decode;
mod delay_store;
#[cfg(feature = "admin")]
pub(crate) mod encoded;
#[cfg(any(feature = "durable", feature = "jetstream"))]
pub(crate) mod group;
#[cfg(feature = "admin")]
pub(crate) mod inspection;
mod memory;
pub(crate) mod operation;
pub(crate) mod redrive;
#[cfg(any(feature = "durable", feature = "jetstream"))]
pub(crate) mod topic_settings;
mod traits;

pub(crate) use any_codec::AnyCodec;
#[allow(unused_imports, reason = "only durable topics need the status")]
pub(crate) use delay_store::{DelayRefusal, DelayStatus, DelayStore};
pub(crate) use memory::Memory;
pub(crate) use operation::Extent;
#[cfg(feature = "async")]
pub(crate) use operation::Operation;
#[cfg(any(feature = "admin", feature = "jetstream"))]
pub(crate) use traits::Backlog;
pub(crate) use traits::{
    Backend, Capability, Declaration, NewGroup, NewTopic, TopicBackend, TopicHost,
};

//! The tasks that connect a broker to NATS JetStream. This layer does not know the payload type.
//!
//! Each process has an ordinary [group](crate::group::GroupState) for a remote one. Its logs have
//! no records of their own: members read decoded copies from the [`buffer`], as a group that is
//! behind on a durable topic reads them from disk. The window of a partition that the process does
//! not own stays at the end of its log.
//!
//! A record passes through the [`outbox`] of the process that publishes it, and then through the
//! [`stream_reader`] and the [`buffer`] of the process that owns its [`partition`].
//!
//! # Invariants
//!
//! 1. Every write to the bucket is a compare-and-set, and no entry expires. After a write whose
//!    result is unknown, the writer reads the entry again.
//! 2. A process commits, which writes an offset and a [`checkpoint`], only at a revision at which
//!    the partition's entry names its session and has the epoch that it started with. A claim or a
//!    seek therefore fences all later commits of records that were delivered before it.
//! 3. A new owner receives the checkpoint's unsettled records and then those from its end on, in
//!    order, and all others are settled. Each key's records are therefore first delivered in order,
//!    even if a fenced owner is still running. A checkpoint that is cut, or ignored because it is
//!    invalid, only repeats records.
//! 4. A record is committed as settled only after the server has confirmed the dead letters and the
//!    remote publishes that the process made before it settled that record, and that the group
//!    [depends](dependents) on. The checkpoint is therefore taken before that wait. If such a
//!    publish fails, the owner commits nothing further and releases the partition, so that the
//!    records are delivered again.
//! 5. A process delivers records only until one session timeout after it sent its last successful
//!    heartbeat. Others remove its session no earlier than that. This only limits duplicates;
//!    invariants 2 and 3 depend on no clock.
//! 6. An owner fetches records only if the stream has not replaced the last one that the group has
//!    received or passed over. A start, a seek and a commit each name that record in the entry, so
//!    this also holds after a takeover. A commit names none before the last one that it settles.
//! 7. The next owner continues with the checkpoint's attempts and due times. A record that stalls
//!    each of its owners therefore becomes a dead letter.
//! 8. The buffer has every unsettled record below the high watermark. The reader skips a record that
//!    the stream has lost before it appends a later one.

mod admission;
mod backend;
mod buffer;
mod catalog;
mod checkpoint;
mod config;
mod connection;
mod control;
mod dead_letters;
mod dependents;
mod failover;
#[cfg(feature = "testing")]
mod fuzzing;
mod group;
mod headers;
#[cfg(feature = "admin")]
mod inspection;
mod layout;
mod outbox;
mod partition;
mod permissions;
mod redrive;
mod requests;
mod server;
mod sessions;
mod stored_message;
mod stream_config;
mod stream_reader;
mod streams;
mod tasks;

pub(crate) use backend::{ServerTopic, unsupported};
pub use catalog::{RemoteGroupInfo, RemoteTopicInfo};
pub use config::JetStreamConfig;
pub(crate) use connection::Connection;
pub(crate) use dependents::Dependents;
#[cfg(feature = "testing")]
pub use fuzzing::decode_for_fuzzing;
pub use group::PartitionOwner;
pub(crate) use layout::Layout;
pub use outbox::Confirmation;
pub(crate) use outbox::{NotAccepted, OutgoingRecord};

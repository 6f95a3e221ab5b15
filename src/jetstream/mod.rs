//! Topics on a NATS JetStream server, with consumer groups that span processes.
//!
//! Handlers, consumers, records and settings are those of local topics. The server, which must be
//! version 2.10.27 or later, stores and replicates the records, the offsets and the dead letters.
//! For TLS and credentials, add the `async-nats` crate, version 0.53, to your own dependencies, and
//! set the [options](JetStreamConfig::connect_options) of the client. Because its types are part of
//! this module's API, a new major version of `async-nats` needs a new major version of ringlog.
//!
//! The [NATS reference](crate::guides::reference::nats) lists the guarantees that differ from those of a
//! local topic, and the layout on the server.
//!
//! ```no_run
//! use ringlog::jetstream::JetStreamConfig;
//! use ringlog::{Broker, GroupConfig, TopicConfig};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), ringlog::Error> {
//!     let broker = Broker::new();
//!     broker.connect_async("localhost:4222", JetStreamConfig::new()).await?;
//!
//!     let config = TopicConfig::<String>::new().partitions(8).key(|name| name).durable();
//!     let names = broker.remote_topic_async("names", config).await?;
//!     let greeters = names.group_async("greeters", GroupConfig::earliest()).await?;
//!     greeters.subscribe("worker", |name| Ok(println!("hello, {name}")))?;
//!
//!     names.publish_async("world".into()).await?;
//!     broker.close_async().await?;
//!     Ok(())
//! }
//! ```
//!
//! # Draining and closing
//!
//! [`Broker::drain_async`](crate::Broker::drain_async) waits until the server has confirmed this process's publishes, and until
//! its groups have committed the records that the server has by then, in whichever process.
//!
//! [`Broker::close_async`](crate::Broker::close_async) waits for the publishes and for the partitions that this process owns,
//! for one period of its idle timeout. It then commits and releases those partitions, for which it takes at most
//! twice the [request timeout](JetStreamConfig::request_timeout). Consumers receive no
//! more records after that. [`CloseReport::store_errors`](crate::CloseReport::store_errors) lists the publishes and commits that the
//! server has not confirmed.
//!
//! The blocking versions, and dropping the broker, do the same.
//!
//! # Failures
//!
//! The broker retries publishes, fetches and commits for as long as it is open, and
//! [`Broker::storage_errors`](crate::Broker::storage_errors) returns the failures in the meantime. A record that cannot be decoded
//! stops its partition, [as on a durable topic](crate::durable#failures), until the group seeks past it
//! or a process that can decode it takes over.
//! Records that the server's retention has removed are reported as a [gap](crate::Record::gap).

// Only these files know the payload type:
//
// | File | Job |
// |---|---|
// | `broker` | The methods of `Broker` |
// | `handles` | `RemoteTopic` and its public methods |
// | `topic` | What the handles of a topic share, and the declaration of its groups |
// | `publish` | The steps of a publish |
// | `owners` | The methods that only a remote `Group` has |
//
// Each process has an ordinary group for a remote one. Its logs have
// no records of their own: members read decoded copies from the `buffer`, as a group that is
// behind on a durable topic reads them from disk. The window of a partition that the process does
// not own stays at the end of its log.
//
// A record passes through the `outbox` of the process that publishes it, and then through the
// `stream_reader` and the `buffer` of the process that owns its `partition`.
//
// # Invariants
//
// 1. Every write to the bucket is a compare-and-set, and no entry expires. After a write whose
//    result is unknown, the writer reads the entry again.
// 2. A process commits, which writes an offset and a `checkpoint`, only at a revision at which
//    the partition's entry names its session and has the epoch that it started with. A claim or a
//    seek therefore fences all later commits of records that were delivered before it.
// 3. A new owner receives the checkpoint's unsettled records and then those from its end on, in
//    order, and all others are settled. Each key's records are therefore first delivered in order,
//    even if a fenced owner is still running. A checkpoint that is ignored because it is invalid
//    only repeats records.
// 4. A record is committed as settled only after the server has confirmed the dead letters and the
//    remote publishes that the process made before it settled that record, and that the group
//    depends on. The checkpoint is therefore taken before that wait. If such a
//    publish fails, the owner commits nothing further and releases the partition, so that the
//    records are delivered again.
// 5. A process delivers records only until one session timeout after it sent its last successful
//    heartbeat. Others remove its session no earlier than that. This only limits duplicates;
//    invariants 2 and 3 depend on no clock.
// 6. An owner fetches records only if the stream has not replaced the last one that the group has
//    received or passed over. A start, a seek and a commit each name that record in the entry, so
//    this also holds after a takeover. A commit names none before the last one that it settles.
// 7. The next owner continues with the checkpoint's attempts and due times. A record that stalls
//    each of its owners therefore becomes a dead letter.
// 8. The buffer has every unsettled record below the high watermark. The reader skips a record that
//    the stream has lost before it appends a later one.
// 9. A message counts as gone only if the stream's state agrees. The server also answers "no message
//    found" when it cannot read a file, but it keeps its bounds and counts in memory.

mod admission;
mod backend;
mod broker;
mod buffer;
#[cfg(feature = "admin")]
mod catalog;
mod checkpoint;
mod config;
mod conflicts;
mod connection;
mod consumer;
mod control;
mod dead_letters;
mod dependents;
mod duplicates;
mod failover;
#[cfg(feature = "testing")]
mod fuzzing;
mod group;
mod handles;
mod headers;
#[cfg(feature = "admin")]
mod inspection;
mod layout;
mod listing;
mod outbox;
mod owners;
mod partition;
mod permissions;
mod publish;
mod redrive;
mod requests;
mod server;
mod sessions;
mod stored_message;
mod stored_settings;
mod stream_config;
mod stream_reader;
mod streams;
mod subject_reader;
mod subject_state;
mod tasks;
#[cfg(test)]
mod tests;
mod topic;

pub use config::JetStreamConfig;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use fuzzing::decode_for_fuzzing;
pub use group::PartitionOwner;
pub use handles::RemoteTopic;
pub use outbox::Confirmation;

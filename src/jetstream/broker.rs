//! The methods of [`Broker`] that connect it to NATS JetStream, and open and delete remote topics.

use std::any::{TypeId, type_name};
use std::sync::Arc;

use async_nats::ToServerAddrs;

use super::backend::{as_server_topic, unsupported};
use super::config::JetStreamConfig;
use super::connection::Connection;
use super::handles::RemoteTopic;
use super::layout::Layout;
use super::stream_config::validate_remote_name;
use crate::backend::Backend;
use crate::broker::handle::Broker;
use crate::broker::topic::TopicState;
use crate::broker::topic::state::Entry;
use crate::config::TopicConfig;
use crate::error::Error;
use crate::executor::mode::{Mode, complete};
use crate::group::TopicLogs;

/// These methods need the [`jetstream`](crate::jetstream) feature.
impl Broker {
    /// Connects the broker to one of the NATS servers at `addresses`, for its
    /// [remote topics](Self::remote_topic). The [module](crate::jetstream) has an example.
    ///
    /// `addresses` is one address, such as `"localhost:4222"` or `"nats://10.0.0.7:4222"`, or a
    /// `Vec` or a slice of them. A string cannot contain several.
    ///
    /// This blocks until the server has answered. It starts one thread, which makes all requests
    /// and ends when the broker and its handles are dropped. The caller needs no tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the server is unreachable, rejects the credentials, is older
    /// than 2.10.27, has JetStream disabled, or does not answer within the
    /// [session timeout](JetStreamConfig::session_timeout). Returns [`Error::InvalidConfig`] for a
    /// bad address or setting or if the broker is already connected, [`Error::Spawn`] if the thread
    /// cannot start, and [`Error::Closed`] if the broker is closing.
    pub fn connect(
        &self,
        addresses: impl ToServerAddrs,
        config: JetStreamConfig,
    ) -> Result<(), Error> {
        complete(self.connect_in(Mode::Block, addresses, config))
    }

    /// Does what [`connect`](Self::connect) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the broker is not connected.
    pub async fn connect_async(
        &self,
        addresses: impl ToServerAddrs,
        config: JetStreamConfig,
    ) -> Result<(), Error> {
        self.connect_in(Mode::Suspend, addresses, config).await
    }

    async fn connect_in(
        &self,
        mode: Mode,
        addresses: impl ToServerAddrs,
        config: JetStreamConfig,
    ) -> Result<(), Error> {
        let addresses: Vec<_> = addresses
            .to_server_addrs()
            .map_err(|error| Error::invalid("addresses", error.to_string()))?
            .collect();
        Error::require(!addresses.is_empty(), "addresses", "the list is empty")?;

        // A failure to reach the server must not hide these errors.
        let context = &self.0.context;
        let require_first =
            |is_first| Error::require(is_first, "broker", "the broker is already connected");
        require_first(context.remote_backend.get().is_none())?;
        context.check_running()?;

        let connection = Connection::new(addresses, config, context.waits(mode)).await?;

        // Another call may have connected or closed the broker meanwhile.
        require_first(context.remote_backend.set(Box::new(connection)).is_ok())?;
        context.check_running()
    }

    /// Opens a topic on the server, and creates it there if it does not exist. This blocks until
    /// the server has answered.
    ///
    /// `config` needs a codec, from [`durable`](TopicConfig::durable) or
    /// [`durable_with`](TopicConfig::durable_with). All processes must use the same key function
    /// and partitioner, which the server cannot check. It
    /// [stores the other settings](TopicConfig::replace_stored_settings), and enforces
    /// [`max_age`](TopicConfig::max_age) and [`max_disk_bytes`](TopicConfig::max_disk_bytes) for
    /// each partition. The [`capacity`](TopicConfig::capacity) limits the records that this process
    /// has published without a confirmation, and those that each of its groups fetches ahead from
    /// each partition.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the broker is not [connected](Self::connect), if the
    /// name is not 1 to 128 ASCII letters, digits, `-` and `_`, if a
    /// [wildcard subscription](Self::group_matching) matches the topic, or if `config` has no
    /// codec. It also does so for priorities, `delay_capacity`, `max_disk_bytes` without
    /// [`overwrite_oldest`](TopicConfig::overwrite_oldest), and the settings that a durable topic
    /// excludes.
    ///
    /// Returns [`Error::TopicExists`] if this broker already has a topic with the name, and
    /// [`Error::Storage`] if the server has one with conflicting settings, rejects the request or
    /// is unavailable. Returns [`Error::TopicNotFound`] if a topic that
    /// [must exist](TopicConfig::must_exist) does not, and [`Error::Closed`] if the broker is closing.
    ///
    /// A call that fails after its first request, for example because the broker closes meanwhile,
    /// does not undo its changes on the server. Other processes may already be using them.
    pub fn remote_topic<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<RemoteTopic<T>, Error> {
        complete(self.remote_topic_in(Mode::Block, name, config))
    }

    /// Does what [`remote_topic`](Self::remote_topic) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`remote_topic`](Self::remote_topic).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the server may have some of the topic's streams. A later call
    /// creates the others.
    pub async fn remote_topic_async<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<RemoteTopic<T>, Error> {
        self.remote_topic_in(Mode::Suspend, name, config).await
    }

    async fn remote_topic_in<T: Send + Sync + 'static>(
        &self,
        mode: Mode,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<RemoteTopic<T>, Error> {
        let context = &self.0.context;
        let server = self.remote_backend()?;

        validate_remote_name("topic name", name)?;
        if config.priorities.is_some() {
            return Err(unsupported("priorities"));
        }
        if config.factory.is_some() {
            return Err(unsupported("factory"));
        }
        if config.delay_capacity.is_some() {
            return Err(unsupported("delay_capacity"));
        }

        let waits = context.waits(mode);
        let mut new = self.describe_topic(name, &config)?;
        new.codec = new.codec.map(Layout::codec::<T>);

        // Registering repeats this check, but by then the server has created or changed the streams.
        for wildcard in self.0.topics.read(|registry| registry.wildcards.clone()) {
            wildcard.check_remote_topic(name, TypeId::of::<T>())?;
        }

        let backend = server.open_topic(new, waits).await?;
        let server = as_server_topic(&backend).expect("the broker is connected to JetStream");

        let logs = TopicLogs {
            name: name.into(),
            log_id: server.outbox.streams.log_id(),
            backend: backend.kind(),
            logs: Arc::new([]),
            priority_weights: Box::default(),
            max_age: backend.max_age(),
            tracer: config.tracer.clone(),
            first_panic: Arc::default(),
        };
        let state = TopicState::new(context.clone(), logs, false, 0, backend.clone());
        let topic = RemoteTopic::new(state.clone(), server, &config);

        let registered = self.register(Entry {
            state,
            handle: Arc::new(topic.clone()),
            payload_type: type_name::<T>(),
            payload_type_id: TypeId::of::<T>(),
            #[cfg(feature = "admin")]
            presenter: config.presenter(),
        });
        if registered.is_err() {
            backend.abandon(waits).await?;
        }
        registered.map(|()| topic)
    }

    /// Deletes a topic from the server, with its records, groups and dead letters. This blocks until
    /// the server has answered.
    ///
    /// Stop the processes that use the topic first. Their publishes and commits would fail until
    /// they close, and one that starts would create the topic again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`] if the server has no such topic, and
    /// [`Error::InvalidConfig`] if the name is invalid, or if this broker is not connected or has the
    /// topic open. After [`Error::Storage`], a part of the topic may be left, and another call deletes
    /// that.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use ringlog::Broker;
    /// use ringlog::jetstream::JetStreamConfig;
    ///
    /// let broker = Broker::new();
    /// broker.connect("nats://localhost", JetStreamConfig::new())?;
    /// broker.delete_remote_topic("orders")?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn delete_remote_topic(&self, name: &str) -> Result<(), Error> {
        complete(self.delete_remote_topic_in(Mode::Block, name))
    }

    /// Does what [`delete_remote_topic`](Self::delete_remote_topic) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`delete_remote_topic`](Self::delete_remote_topic).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a part of the topic may be left, and another call deletes that.
    pub async fn delete_remote_topic_async(&self, name: &str) -> Result<(), Error> {
        self.delete_remote_topic_in(Mode::Suspend, name).await
    }

    async fn delete_remote_topic_in(&self, mode: Mode, name: &str) -> Result<(), Error> {
        let server = self.remote_backend()?;
        validate_remote_name("topic name", name)?;

        let waits = self.0.context.waits(mode);
        if server.erase_topic(name, false, waits).await? {
            Ok(())
        } else {
            Err(Error::TopicNotFound(name.into()))
        }
    }

    fn remote_backend(&self) -> Result<&dyn Backend, Error> {
        match self.0.context.remote_backend.get() {
            Some(server) => Ok(&**server),
            None => Err(Error::invalid(
                "broker",
                "a remote topic needs `Broker::connect`",
            )),
        }
    }
}

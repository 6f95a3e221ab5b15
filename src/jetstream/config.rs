//! The settings of a connection to JetStream.

use std::time::Duration;

use async_nats::ConnectOptions;

use crate::error::Error;

/// The settings of [`Broker::connect`](crate::Broker::connect).
///
/// The timeouts are in real time, whatever the broker's clock is.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use ringlog::jetstream::JetStreamConfig;
///
/// let config = JetStreamConfig::new()
///     .process_name("billing-2")
///     .session_timeout(Duration::from_secs(5));
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct JetStreamConfig {
    pub(super) connect_options: ConnectOptions,
    pub(super) domain: Option<String>,
    pub(super) process_name: String,
    pub(super) replicas: Option<usize>,
    pub(super) session_timeout: Duration,
    pub(super) request_timeout: Duration,
}

impl JetStreamConfig {
    /// Returns the default settings.
    pub fn new() -> Self {
        Self {
            connect_options: ConnectOptions::new(),
            domain: None,
            process_name: format!("pid-{}", std::process::id()),
            replicas: None,
            session_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(2),
        }
    }

    /// Sets the options of the NATS client, such as TLS and credentials. Their callbacks run on the
    /// thread of the connection, so they must not block.
    pub fn connect_options(self, connect_options: ConnectOptions) -> Self {
        Self {
            connect_options,
            ..self
        }
    }

    /// Sets the JetStream domain that has the topics, for example that of a hub if the client
    /// connects to a leaf node. The default is the domain of the client's own server. A domain
    /// also needs [`replicas`](Self::replicas).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use ringlog::Broker;
    /// use ringlog::jetstream::JetStreamConfig;
    ///
    /// // The local server is a leaf node, and the topics are on the three servers of its hub.
    /// let config = JetStreamConfig::new().domain("hub").replicas(3);
    /// let broker = Broker::new();
    /// broker.connect("nats://localhost", config)?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn domain(self, domain: impl Into<String>) -> Self {
        Self {
            domain: Some(domain.into()),
            ..self
        }
    }

    /// Sets the name under which [`owners`](crate::Group::owners) lists this
    /// process. It need not be unique. The default is `pid-` followed by the process id.
    pub fn process_name(self, name: impl Into<String>) -> Self {
        Self {
            process_name: name.into(),
            ..self
        }
    }

    /// Sets the number of servers that store each stream, from 1 to 5. The default is 3 on a
    /// cluster and 1 on a single server.
    pub fn replicas(self, replicas: usize) -> Self {
        Self {
            replicas: Some(replicas),
            ..self
        }
    }

    /// Sets how long the other processes of a group wait for a heartbeat from this one before they
    /// take over its partitions, from 500 ms to one hour. The default is 10 seconds.
    ///
    /// The process stops delivering records when its last heartbeat is this old. The timeout also
    /// limits how long a handover waits for a running handler, and how long a group's methods
    /// retry while the server is unavailable. A leader election takes several seconds, so a shorter
    /// timeout interrupts delivery during one. If requests keep failing for a third of it and no
    /// write succeeds, the process moves to another server of the cluster.
    #[doc(alias = "lease")]
    pub fn session_timeout(self, session_timeout: Duration) -> Self {
        Self {
            session_timeout,
            ..self
        }
    }

    /// Sets how long to wait for a reply before a request is repeated, from 100 ms to one minute.
    /// The default is 2 seconds.
    pub fn request_timeout(self, request_timeout: Duration) -> Self {
        Self {
            request_timeout,
            ..self
        }
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        (self.session_timeout / 5).min(Duration::from_secs(1))
    }

    pub(super) fn validate(&self) -> Result<(), Error> {
        if let Some(domain) = &self.domain {
            let is_special = |c: char| c.is_whitespace() || ".*>".contains(c);
            let is_valid = !domain.is_empty() && !domain.contains(is_special);
            Error::require(is_valid, "domain", "must be one token of a subject")?;

            // The client learns only whether its own server is in a cluster.
            Error::require(
                self.replicas.is_some(),
                "replicas",
                "must be set with a domain",
            )?;
        }

        let is_valid = self
            .replicas
            .is_none_or(|replicas| (1..=5).contains(&replicas));
        Error::require(is_valid, "replicas", "must be from 1 to 5")?;

        let is_valid = (500..=3_600_000).contains(&self.session_timeout.as_millis());
        Error::require(
            is_valid,
            "session_timeout",
            "must be from 500 ms to one hour",
        )?;

        let is_valid = (100..=60_000).contains(&self.request_timeout.as_millis());
        Error::require(
            is_valid,
            "request_timeout",
            "must be from 100 ms to one minute",
        )
    }
}

impl Default for JetStreamConfig {
    fn default() -> Self {
        Self::new()
    }
}

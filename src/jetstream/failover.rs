//! Leaving a server that is cut off from its cluster.
//!
//! Such a server still accepts clients and answers their pings, so the client stays with it. If it
//! was a leader, it also answers reads for a while. Only a confirmed write shows that a server
//! reaches a majority. The process therefore moves to another server if its requests keep failing
//! and no write succeeds in between. If the fault is elsewhere, that only repeats the requests in
//! flight, which every caller must tolerate anyway.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use async_nats::{Client, ServerAddr};
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::config::JetStreamConfig;
use super::tasks::POLL_INTERVAL;
use crate::sync::Mutex;

/// The client chooses a server at random, and may know the current one under several addresses.
const MAX_RECONNECTS: usize = 8;

/// A series of failed requests without a confirmed write between them.
#[derive(Clone, Copy)]
struct Outage {
    first_failure: Instant,
    last_failure: Instant,
}

pub(super) struct Failover {
    client: Client,
    /// How long an outage must last. A group that moves after this time can keep its session.
    min_outage: Duration,
    /// The longest time between two failures of a request that is being retried.
    max_pause: Duration,
    outage: Mutex<Option<Outage>>,
    must_move: Notify,
}

impl Failover {
    pub(super) fn new(client: Client, config: &JetStreamConfig) -> Self {
        Self {
            client,
            min_outage: config.session_timeout / 3,
            max_pause: (config.request_timeout + POLL_INTERVAL) * 2,
            outage: Mutex::default(),
            must_move: Notify::new(),
        }
    }

    pub(super) fn note_confirmed_write(&self) {
        *self.outage.lock() = None;
    }

    /// Records that a request has had no answer, or that the server has found no leader for it.
    pub(super) fn note_failure(&self) {
        let now = Instant::now();
        let mut outage = self.outage.lock();

        // A long pause also ends an outage, because a process that only reads confirms no write.
        let current = outage.filter(|outage| now - outage.last_failure <= self.max_pause);
        let first_failure = current.map_or(now, |outage| outage.first_failure);
        *outage = Some(Outage {
            first_failure,
            last_failure: now,
        });
        drop(outage);

        if now - first_failure >= self.min_outage {
            self.must_move.notify_waiters();
        }
    }

    /// Moves to another server after each outage that lasts too long.
    pub(super) async fn run(self: Arc<Self>) {
        let mut known = Vec::new();

        // This fails once the client has ended.
        while let Ok(pool) = self.client.server_pool().await {
            // A server that loses its routes withdraws the addresses of the others, so keep the
            // largest pool.
            if pool.len() >= known.len() {
                known = pool;
            }

            let must_move = timeout(self.min_outage, self.must_move.notified()).await;
            let is_cluster = self.client.server_info().cluster.is_some();
            if must_move.is_ok() && is_cluster && known.len() > 1 {
                self.change_server(&known).await;
                *self.outage.lock() = None;
            }
        }
    }

    /// Reconnects until the client has another server, or gives up for now.
    async fn change_server(&self, known: &[async_nats::Server]) {
        let old = self.client.server_info().server_id;

        // The certificate of a discovered server is verified against the name of the server that
        // has reported it. Replacing the pool would discard that name.
        let usable = known
            .iter()
            .filter(|s| !(s.is_discovered && s.addr.tls_required()));
        let mut addresses: Vec<_> = usable.map(|server| server.addr.clone()).collect();

        for _ in 0..MAX_RECONNECTS {
            if addresses.len() > 1 {
                // With `retain_servers_order`, the client always chooses the first address.
                addresses.rotate_left(1);
                self.replace_pool(&addresses).await;
            }

            let has_ended = self.reconnect().await.is_none();
            if has_ended || self.client.server_info().server_id != old {
                return;
            }
        }
    }

    /// Gives the client these addresses, and makes it forget their failed connections.
    ///
    /// The client counts the failed connections to each address since the last successful one, and
    /// tries the lowest count first. It would therefore never choose a server that has once been
    /// down while the current one accepts it. It forgets a count only if the address leaves its pool.
    async fn replace_pool(&self, addresses: &[ServerAddr]) {
        // Each address is missing from one of the first two pools. The three are sent together and
        // in order, so that a reconnect in between does not leave the client with one address. If
        // the client refuses them, it keeps the pool that it had.
        let pools = [&addresses[..1], &addresses[1..], addresses];
        join_all(pools.map(|pool| self.client.set_server_pool(pool))).await;
    }

    /// Waits until the client has a new connection. Returns `None` if the client has ended.
    async fn reconnect(&self) -> Option<()> {
        let statistics = self.client.statistics();
        let before = statistics.connects.load(Relaxed);
        self.client.force_reconnect().await.ok()?;

        // The client answers this call only while it is connected.
        while statistics.connects.load(Relaxed) == before {
            sleep(POLL_INTERVAL / 10).await;
            self.client.server_pool().await.ok()?;
        }
        Some(())
    }
}

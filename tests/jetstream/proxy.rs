//! A TCP proxy that injects network faults between clients and one server, or between servers.
//!
//! A client of a cluster must be built with `ignore_discovered_servers`, or it reconnects to the
//! servers directly.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::nats::{Cores, Server};

/// One direction of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    ToServer,
    ToClient,
}

/// A running proxy. Dropping it closes its port and its connections.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// The time that data takes in each direction.
    latency: Duration,
}

#[derive(Debug, Default)]
struct State {
    /// The client's and the server's socket of each open connection.
    connections: HashMap<usize, Arc<[TcpStream; 2]>>,
    /// Indexed by `Direction`.
    stalled: [bool; 2],
    /// The number of directions of connections that have delayed data.
    waiting: usize,
    /// The most bytes that a connection forwards per second in each direction.
    bandwidth: Option<u32>,
    /// A text in the clients' data, and what the server gets in its place.
    replacement: Option<(String, String)>,
    refusing: bool,
    stopped: bool,
}

impl Proxy {
    /// Starts forwarding from a free loopback port to the server at `url`.
    pub(crate) fn start(url: &str) -> Self {
        Self::with_latency(url, Duration::ZERO)
    }

    /// Starts a proxy that delays all data by `latency` in each direction.
    pub(crate) fn with_latency(url: &str, latency: Duration) -> Self {
        let server: SocketAddr = url.trim_start_matches("nats://").parse().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            shared: Arc::new(Shared {
                latency,
                ..Shared::default()
            }),
        };
        let shared = proxy.shared.clone();
        thread::spawn(move || {
            for (id, client) in listener.incoming().flatten().enumerate() {
                let mut state = shared.state.lock().unwrap();
                if state.stopped {
                    return;
                }
                if state.refusing {
                    continue;
                }
                let Ok(server) = TcpStream::connect(server) else {
                    continue;
                };
                let sockets = Arc::new([client, server]);
                state.connections.insert(id, sockets.clone());
                for direction in [Direction::ToServer, Direction::ToClient] {
                    let (shared, sockets) = (shared.clone(), sockets.clone());
                    thread::spawn(move || {
                        // An error ends the connection in the same way as the end of the input.
                        let _ = shared.forward(id, &sockets, direction);
                        shared.update(|state| state.connections.remove(&id).map(close));
                    });
                }
            }
        });
        proxy
    }

    /// Returns the URL for clients.
    pub(crate) fn url(&self) -> String {
        format!("nats://{}", self.address)
    }

    /// Closes the open connections and discards their stalled data. Clients can reconnect.
    pub(crate) fn cut(&self) {
        self.shared
            .update(|state| state.connections.drain().for_each(|(_, pair)| close(pair)));
    }

    /// Closes new connections immediately, until [`Proxy::restore`]. Open ones are not affected.
    pub(crate) fn refuse(&self) {
        self.shared.update(|state| state.refusing = true);
    }

    /// Delays all data in one direction until [`Proxy::restore`].
    pub(crate) fn stall(&self, direction: Direction) {
        self.shared
            .update(|state| state.stalled[direction as usize] = true);
    }

    /// Blocks until a stall has delayed some data.
    pub(crate) fn wait_until_stalled(&self) {
        let state = self.shared.state.lock().unwrap();
        let timeout = Duration::from_secs(60);
        let result = self
            .shared
            .changed
            .wait_timeout_while(state, timeout, |s| s.waiting == 0);
        let timed_out = result.unwrap().1.timed_out();
        assert!(!timed_out, "no data arrived in the stalled direction");
    }

    /// Limits the bytes that each connection forwards per second in each direction.
    pub(crate) fn throttle(&self, bandwidth: u32) {
        self.shared
            .update(|state| state.bandwidth = Some(bandwidth));
    }

    /// Replaces a text in the clients' data with one of the same length, until [`Proxy::restore`].
    /// This misses a text that is split between two reads, so the clients must send little.
    pub(crate) fn replace(&self, from: String, to: String) {
        assert_eq!(from.len(), to.len());

        self.shared
            .update(|state| state.replacement = Some((from, to)));
    }

    /// Accepts connections again, and forwards the stalled data of those that were not cut.
    pub(crate) fn restore(&self) {
        self.shared.update(|state| {
            state.refusing = false;
            state.stalled = [false; 2];
            state.replacement = None;
        });
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.update(|state| state.stopped = true);
        self.cut();
        // Wake the thread that waits for connections.
        let _ = TcpStream::connect(self.address);
    }
}

/// The proxies between the servers of a cluster, by the indexes of both ends.
pub(crate) struct Routes(HashMap<(usize, usize), Proxy>);

impl Routes {
    /// Starts a cluster of three servers.
    pub(crate) fn start_cluster() -> (Vec<Server>, Self) {
        let mut proxies = HashMap::new();
        let servers = Server::cluster_with_routes(3, Cores::One, |from, to, url| {
            let proxy = Proxy::start(&url);
            let url = proxy.url();
            proxies.insert((from, to), proxy);
            url
        });

        (servers, Self(proxies))
    }

    /// Separates a server from the others, until [`Routes::restore`]. Clients can still reach it.
    pub(crate) fn isolate(&self, server: usize) {
        for (&(from, to), proxy) in &self.0 {
            if from == server || to == server {
                proxy.refuse();
                proxy.cut();
            }
        }
    }

    pub(crate) fn restore(&self) {
        self.0.values().for_each(Proxy::restore);
    }
}

impl Shared {
    fn update<R>(&self, change: impl FnOnce(&mut State) -> R) {
        change(&mut self.state.lock().unwrap());
        self.changed.notify_all();
    }

    /// Copies one direction of a connection until the connection ends.
    fn forward(&self, id: usize, sockets: &[TcpStream; 2], direction: Direction) -> io::Result<()> {
        let index = direction as usize;
        let (mut source, destination) = (&sockets[index], &sockets[1 - index]);
        destination.set_nodelay(true)?;
        let mut destination: Box<dyn Write> = if self.latency.is_zero() {
            Box::new(destination)
        } else {
            Box::new(DelayLine::new(destination.try_clone()?, self.latency))
        };

        let mut buffer = vec![0; 64 * 1024];
        loop {
            let length = source.read(&mut buffer)?;
            let stalled = |s: &mut State| s.stalled[index] && s.connections.contains_key(&id);
            let mut state = self.state.lock().unwrap();
            if stalled(&mut state) {
                state.waiting += 1;
                self.changed.notify_all();
                state = self.changed.wait_while(state, stalled).unwrap();
                state.waiting -= 1;
            }
            if let (Direction::ToServer, Some((from, to))) = (direction, &state.replacement) {
                replace_all(&mut buffer[..length], from.as_bytes(), to.as_bytes());
            }
            let delay = state
                .bandwidth
                .map(|limit| Duration::from_secs(length as u64) / limit);
            drop(state);
            thread::sleep(delay.unwrap_or_default());
            if length == 0 {
                return Ok(());
            }
            // This fails if the connection was cut.
            destination.write_all(&buffer[..length])?;
        }
    }
}

/// Passes each write on after a fixed time, without holding up the next one.
struct DelayLine {
    /// Each write with the time at which it is due.
    sender: mpsc::Sender<(Instant, Vec<u8>)>,
    latency: Duration,
}

impl DelayLine {
    fn new(mut destination: TcpStream, latency: Duration) -> Self {
        let (sender, writes) = mpsc::channel::<(Instant, Vec<u8>)>();
        thread::spawn(move || {
            writes.iter().try_for_each(|(due, data)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                destination.write_all(&data)
            })
        });

        Self { sender, latency }
    }
}

impl Write for DelayLine {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let due = Instant::now() + self.latency;

        match self.sender.send((due, data.to_vec())) {
            Ok(()) => Ok(data.len()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn replace_all(data: &mut [u8], from: &[u8], to: &[u8]) {
    while let Some(start) = data.windows(from.len()).position(|window| window == from) {
        data[start..][..to.len()].copy_from_slice(to);
    }
}

fn close(sockets: Arc<[TcpStream; 2]>) {
    for socket in &*sockets {
        let _ = socket.shutdown(Shutdown::Both);
    }
}

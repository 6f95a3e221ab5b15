//! Starts and stops `nats-server` processes on the loopback interface.
//!
//! The `cluster` example shares this file with the tests and benchmarks that need a server. Its
//! functions block, and all but `try_start` panic if a server cannot be started.

// Each target that includes this file uses a part of it.
#![allow(dead_code)]

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use tempfile::TempDir;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a new cluster may take to store a stream. This is enough for two elections.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(20);
const FORMATION_ATTEMPTS: u32 = 5;

/// Returns the directory that `scripts/install-nats` fills.
pub(crate) fn install_dir() -> PathBuf {
    // The including package may be a member of the workspace.
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = package
        .ancestors()
        .find(|dir| dir.join("scripts/install-nats").exists());
    root.unwrap_or(package).join("target/nats")
}

/// Returns `$NATS_SERVER`, `target/nats/nats-server` or the `nats-server` on the `PATH`.
pub(crate) fn binary() -> PathBuf {
    let installed = Some(install_dir().join("nats-server")).filter(|path| path.exists());
    env::var_os("NATS_SERVER")
        .map(PathBuf::from)
        .or(installed)
        .unwrap_or("nats-server".into())
}

/// The number of cores that a server uses.
///
/// nats-server 2.10.27 has a race at startup: the goroutine that sends its Raft messages can read
/// the system account before `setSystemAccount` has stored it. Such a server has routes and accepts
/// clients, but it cannot vote or join a stream until it is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cores {
    /// Makes the race rare, because the goroutine then runs too early only if the Go runtime
    /// preempts the one that starts it.
    One,
    /// The server's default, for measurements.
    All,
}

/// A server with its own store directory. Dropping it kills the process and deletes the store.
#[derive(Debug)]
pub(crate) struct Server {
    binary: PathBuf,
    name: String,
    cores: Cores,
    process: Option<Child>,
    port: Port,
    route_port: Option<Port>,
    dir: TempDir,
}

impl Server {
    /// Starts a single server with JetStream, and waits until it is ready.
    pub(crate) fn start() -> Self {
        Self::start_with(binary(), "")
    }

    /// Starts `binary` with additional lines in its configuration file.
    ///
    /// The additional lines override the defaults, so `jetstream: false` disables JetStream.
    pub(crate) fn start_with(binary: impl AsRef<Path>, extra_config: &str) -> Self {
        Self::try_start(binary, extra_config).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`start_with`](Self::start_with), but returns an error instead of panicking.
    pub(crate) fn try_start(binary: impl AsRef<Path>, extra_config: &str) -> io::Result<Self> {
        let mut server = Self::configure(binary.as_ref(), "n1", extra_config)?;
        server.try_restart()?;
        Ok(server)
    }

    /// Starts a server with the JetStream domain `hub`, and a leaf node of it with the domain `leaf`.
    pub(crate) fn hub_and_leaf(binary: &Path) -> [Self; 2] {
        let port = Port::reserve();
        let address = format!("127.0.0.1:{}", port.number);
        let start = |name, leaf_nodes| {
            let jetstream = format!("jetstream {{ store_dir: \".\", domain: {name} }}");
            let config = format!("{jetstream}\nleafnodes {{ {leaf_nodes} }}");
            let mut server = Self::configure(binary, name, &config).unwrap();
            server.restart();
            server
        };

        let mut hub = start("hub", format!("listen: \"{address}\""));
        hub.route_port = Some(port);
        let leaf = start(
            "leaf",
            format!("remotes: [{{ url: \"nats://{address}\" }}]"),
        );
        [hub, leaf]
    }

    /// Starts the servers `n1`, `n2` and so on, and waits until they can all store a stream.
    ///
    /// A cluster that does not form in time is replaced with a new one. See [`Cores`] for a cause.
    pub(crate) fn cluster(size: usize, cores: Cores) -> Vec<Self> {
        Self::cluster_with_routes(size, cores, |_, _, url| url)
    }

    /// Starts a cluster in which the server with the index `from` reaches the one with the index
    /// `to`, which listens at `url`, only through `route(from, to, url)`.
    pub(crate) fn cluster_with_routes(
        size: usize,
        cores: Cores,
        mut route: impl FnMut(usize, usize, String) -> String,
    ) -> Vec<Self> {
        for attempt in 1..=FORMATION_ATTEMPTS {
            let mut servers = Self::start_members(size, cores, &mut route);
            if servers[0].can_replicate(size) {
                return servers;
            }

            eprintln!("attempt {attempt} to form a cluster has failed");
            for server in &servers {
                eprintln!("the log of {}:\n{}", server.name, server.log());
            }
        }
        panic!("nats-server failed to form a cluster in {FORMATION_ATTEMPTS} attempts");
    }

    fn start_members(
        size: usize,
        cores: Cores,
        mut route: impl FnMut(usize, usize, String) -> String,
    ) -> Vec<Self> {
        let ports: Vec<_> = (0..size).map(|_| Port::reserve()).collect();
        let urls: Vec<_> = ports
            .iter()
            .map(|port| format!("nats://127.0.0.1:{}", port.number))
            .collect();
        let mut servers = Vec::new();
        for (index, port) in ports.into_iter().enumerate() {
            let mut routes = urls.clone();
            for to in (0..size).filter(|&to| to != index) {
                routes[to] = route(index, to, urls[to].clone());
            }

            // Servers also connect to the addresses that others advertise, so nothing listens there.
            let listen = format!("listen: \"127.0.0.1:{}\"", port.number);
            let advertise = "advertise: \"127.0.0.1:1\"";
            let config =
                format!("cluster {{ name: ringlog, {listen}, {advertise}, routes: {routes:?} }}");
            let mut server =
                Self::configure(&binary(), &format!("n{}", index + 1), &config).unwrap();
            server.route_port = Some(port);
            server.cores = cores;
            server.restart();
            servers.push(server);
        }
        servers
    }

    /// Creates and deletes a stream with `replicas` replicas. Returns `false` on a timeout, or if
    /// the server exits.
    ///
    /// An elected leader is not enough, because it learns about its peers some time later.
    fn can_replicate(&mut self, replicas: usize) -> bool {
        let stream = format!(r#"{{"name":"probe","storage":"memory","num_replicas":{replicas}}}"#);
        let create = |server: &Self| {
            let reply = server.request("$JS.API.STREAM.CREATE.probe", &stream)?;
            Ok(reply.contains(r#""config""#) && !reply.contains(r#""error""#))
        };
        let delete = |server: &Self| {
            let reply = server.request("$JS.API.STREAM.DELETE.probe", "")?;
            Ok(reply.contains(r#""success":true"#) || reply.contains("stream not found"))
        };

        self.wait_until(FORMATION_TIMEOUT, create) && self.wait_until(FORMATION_TIMEOUT, delete)
    }

    /// Returns the URL for clients, which stays the same after a restart.
    pub(crate) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port.number)
    }

    /// Returns the name by which JetStream refers to this server, for example as a stream's leader.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the directory in which a single server stores its streams.
    pub(crate) fn streams_dir(&self) -> PathBuf {
        self.dir.path().join("jetstream/$G/streams")
    }

    /// Kills the process, if it is running, without letting it shut down.
    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Kills the process if it is running, and starts it on the same ports and store.
    ///
    /// Returns when the server accepts clients. A single server has recovered its streams by then;
    /// a member of a cluster may still be catching up.
    pub(crate) fn restart(&mut self) {
        self.try_restart().unwrap_or_else(|error| panic!("{error}"));
    }

    /// Restarts the server with a further line in its configuration file, which overrides the others.
    pub(crate) fn restart_with(&mut self, extra_config: &str) {
        let path = self.dir.path().join("server.conf");
        let config = fs::read_to_string(&path).unwrap();

        fs::write(path, format!("{config}{extra_config}\n")).unwrap();
        self.restart();
    }

    fn try_restart(&mut self) -> io::Result<()> {
        self.kill();
        let log = fs::File::create(self.dir.path().join("log"))?;
        let mut command = Command::new(&self.binary);
        if self.cores == Cores::One {
            command.env("GOMAXPROCS", "1");
        }

        let process = command
            .args(["--config", "server.conf"])
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| {
                io::Error::other(format!(
                    "cannot run {}: {error}; put nats-server 2.10.27 or later on the PATH, set \
                     NATS_SERVER to its absolute path, or run scripts/install-nats on Debian",
                    self.binary.display(),
                ))
            })?;
        self.process = Some(process);

        let is_ready = self.wait_until(STARTUP_TIMEOUT, |server| server.connect().map(|_| true));
        if !is_ready {
            let binary = self.binary.display();
            let message = format!("{binary} failed to accept clients:\n{}", self.log());
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    fn configure(binary: &Path, name: &str, extra_config: &str) -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = Port::reserve();
        let config = format!(
            "server_name: {name}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: {:?} }}\n\
             {extra_config}\n",
            port.number,
            dir.path(),
        );
        fs::write(dir.path().join("server.conf"), config)?;
        // The process runs in another directory, so a relative path must be resolved here.
        let binary = match binary.components().count() {
            1 => binary.to_owned(),
            _ => std::path::absolute(binary)?,
        };
        Ok(Self {
            binary,
            name: name.to_owned(),
            cores: Cores::All,
            process: None,
            port,
            route_port: None,
            dir,
        })
    }

    /// Polls `ready`. Returns `false` if the server exits or `timeout` passes first.
    fn wait_until(&mut self, timeout: Duration, ready: impl Fn(&Self) -> io::Result<bool>) -> bool {
        let deadline = Instant::now() + timeout;
        while !ready(self).unwrap_or(false) {
            let running = self
                .process
                .as_mut()
                .is_some_and(|p| matches!(p.try_wait(), Ok(None)));
            if !running || Instant::now() > deadline {
                return false;
            }
            thread::sleep(Duration::from_millis(10));
        }
        true
    }

    /// Returns what the server has logged since it was last started.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Opens a client connection and reads the server's greeting.
    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port.number))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let mut connection = BufReader::new(socket);
        match connection.read_line(&mut String::new())? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(connection),
        }
    }

    /// Sends a request to the JetStream API and returns the reply.
    fn request(&self, subject: &str, body: &str) -> io::Result<String> {
        let mut connection = self.connect()?;
        let length = body.len();
        let request = format!(
            "CONNECT {{\"verbose\":false}}\r\nSUB reply 1\r\n\
             PUB {subject} reply {length}\r\n{body}\r\n"
        );
        connection.get_mut().write_all(request.as_bytes())?;
        let mut lines = connection.lines();
        let reply = lines.find(|line| line.as_ref().map_or(true, |line| line.starts_with('{')));
        reply.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A TCP port that stays reserved while its server is down.
///
/// The port is below the range that the system assigns to other sockets. The UDP socket with the
/// same number acts as a lock against other users of this file, in any process.
#[derive(Debug)]
struct Port {
    number: u16,
    _lock: UdpSocket,
}

impl Port {
    fn reserve() -> Self {
        // Start at a different port in each process, so that a client which outlives its server
        // is unlikely to reconnect to the server of another process.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        const COUNT: u32 = 20_000;
        let first = std::process::id() % COUNT * 211;
        (0..COUNT)
            .find_map(|_| {
                let index = first + NEXT.fetch_add(1, Ordering::Relaxed);
                let number = 10_000 + (index % COUNT) as u16;
                let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
                let free = TcpStream::connect((Ipv4Addr::LOCALHOST, number)).is_err();
                free.then_some(Self {
                    number,
                    _lock: lock,
                })
            })
            .expect("no loopback port is free")
    }
}

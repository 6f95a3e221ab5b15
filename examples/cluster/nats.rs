//! Starts and stops `nats-server` processes on the loopback interface.
//!
//! The `cluster` example, the JetStream tests and the benchmark share this file. Its functions
//! block, and panic if a server cannot be started.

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

/// A server with its own store directory. Dropping it kills the process and deletes the store.
#[derive(Debug)]
pub(crate) struct Server {
    binary: PathBuf,
    name: String,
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
        let mut server = Self::configure(binary.as_ref(), "n1", extra_config);
        server.restart();
        server
    }

    /// Starts the servers `n1`, `n2` and so on, and waits until they can all store a stream.
    pub(crate) fn cluster(size: usize) -> Vec<Self> {
        let ports: Vec<_> = (0..size).map(|_| Port::reserve()).collect();
        let routes: Vec<_> = ports
            .iter()
            .map(|port| format!("\"nats://127.0.0.1:{}\"", port.number))
            .collect();
        let mut servers = Vec::new();
        for (index, port) in ports.into_iter().enumerate() {
            let config = format!(
                "cluster {{ name: ringlog, listen: \"127.0.0.1:{}\", routes: [{}] }}",
                port.number,
                routes.join(", "),
            );
            let mut server = Self::configure(&binary(), &format!("n{}", index + 1), &config);
            server.route_port = Some(port);
            server.restart();
            servers.push(server);
        }
        // An elected leader is not enough, because it learns about its peers some time later.
        let stream = format!(r#"{{"name":"probe","storage":"memory","num_replicas":{size}}}"#);
        servers[0].wait_until("form a cluster", |server| {
            let reply = server.request("$JS.API.STREAM.CREATE.probe", &stream)?;
            Ok(reply.contains(r#""config""#) && !reply.contains(r#""error""#))
        });
        servers[0].wait_until("delete a stream", |server| {
            let reply = server.request("$JS.API.STREAM.DELETE.probe", "")?;
            Ok(reply.contains(r#""success":true"#) || reply.contains("stream not found"))
        });
        servers
    }

    /// Returns the URL for clients, which stays the same after a restart.
    pub(crate) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port.number)
    }

    /// Returns the name by which JetStream refers to this server, for example as a stream's leader.
    pub(crate) fn name(&self) -> &str {
        &self.name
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
        self.kill();
        let log = fs::File::create(self.dir.path().join("log")).expect("cannot create the log");
        let process = Command::new(&self.binary)
            .args(["--config", "server.conf"])
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| {
                panic!(
                    "cannot run {}: {error}; run scripts/install-nats, or install nats-server \
                     2.10.27 or later and put it on the PATH or in $NATS_SERVER",
                    self.binary.display(),
                )
            });
        self.process = Some(process);
        self.wait_until("accept clients", |server| server.connect().map(|_| true));
    }

    fn configure(binary: &Path, name: &str, extra_config: &str) -> Self {
        let dir = tempfile::tempdir().expect("cannot create a store directory");
        let port = Port::reserve();
        let config = format!(
            "server_name: {name}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: {:?} }}\n\
             {extra_config}\n",
            port.number,
            dir.path(),
        );
        fs::write(dir.path().join("server.conf"), config).expect("cannot write the configuration");
        // The process runs in another directory, so a relative path must be resolved here.
        let binary = match binary.components().count() {
            1 => binary.to_owned(),
            _ => std::path::absolute(binary).expect("cannot resolve the server's path"),
        };
        Self {
            binary,
            name: name.to_owned(),
            process: None,
            port,
            route_port: None,
            dir,
        }
    }

    /// Polls `ready`, and panics with the server's log if the server exits or takes too long.
    fn wait_until(&mut self, action: &str, ready: impl Fn(&Self) -> io::Result<bool>) {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !ready(self).unwrap_or(false) {
            let running = self
                .process
                .as_mut()
                .is_some_and(|p| matches!(p.try_wait(), Ok(None)));
            if !running || Instant::now() > deadline {
                let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
                panic!("nats-server {} failed to {action}:\n{log}", self.name);
            }
            thread::sleep(Duration::from_millis(10));
        }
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

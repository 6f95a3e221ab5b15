//! Tests that need both a server and the crate's count of the locks that a thread has taken.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::config::JetStreamConfig;
use crate::broker::Broker;
use crate::config::TopicConfig;
use crate::sync::LOCKS_TAKEN;

/// A server on a free port, which is killed when this is dropped.
struct ServerProcess(Child);

impl ServerProcess {
    fn start(directory: &Path) -> Self {
        let program = env::var_os("NATS_SERVER").expect("NATS_SERVER is not set");
        let child = Command::new(program)
            .args(["--jetstream", "--addr", "127.0.0.1", "--port", "-1"])
            .arg("--store_dir")
            .arg(directory)
            .stderr(Stdio::piped())
            .spawn();

        Self(child.unwrap())
    }

    /// Reads the server's log until it accepts clients.
    fn wait_for_address(&mut self) -> String {
        let log = BufReader::new(self.0.stderr.as_mut().unwrap());

        for line in log.lines() {
            if let Some((_, address)) = line.unwrap().split_once("client connections on ") {
                return address.to_owned();
            }
        }
        panic!("the server has exited");
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// If this count changes, update the latency guide's table of locks.
#[test]
#[ignore = "needs the path of nats-server in NATS_SERVER"]
fn remote_publish_takes_two_locks_for_each_record() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = ServerProcess::start(directory.path());
    let address = server.wait_for_address();

    let broker = Broker::new();
    broker.connect(address, JetStreamConfig::new()).unwrap();
    let config = TopicConfig::<u64>::new().durable();
    let topic = broker.remote_topic("t", config).unwrap();

    for value in 0..3 {
        let before = LOCKS_TAKEN.get();
        topic.try_publish(value).unwrap();

        // One lock guards the restrictions of the streams, and the other the outbox.
        assert_eq!(LOCKS_TAKEN.get() - before, 2);
    }
}

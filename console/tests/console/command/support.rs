//! A program to work on, and running the command.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use ringlog::admin::Admin;
use ringlog::{Broker, DeliveryOrder, GroupConfig, RetryPolicy, Topic, TopicConfig};
use ringlog_console::protocol::Permission;
use ringlog_console::{BearerTokens, Console, Server};
use serde_json::Value;
use tempfile::TempDir;

pub(super) const TOKEN: &str = "secret+token/with-everything=";
pub(super) const VIEW_TOKEN: &str = "secret-token-that-only-views";

pub(super) const USAGE: i32 = 2;
pub(super) const UNREACHABLE: i32 = 3;
pub(super) const NOT_AUTHORIZED: i32 = 4;
pub(super) const NOT_FOUND: i32 = 5;
pub(super) const UNHEALTHY: i32 = 6;
pub(super) const DECLINED: i32 = 7;
pub(super) const PARTIAL: i32 = 8;

pub(super) const HOURLY: RetryPolicy = RetryPolicy::fixed(5, Duration::from_secs(3600));
pub(super) const ONCE: RetryPolicy = RetryPolicy::fixed(1, Duration::ZERO);

/// Returns the command with these arguments, and with nothing in its environment.
pub(super) fn ringlog(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringlog"));

    command
        .env_remove("RINGLOG_URL")
        .env_remove("RINGLOG_TOKEN");
    command.args(line.split_whitespace()).stdin(Stdio::null());
    command
}

pub(super) fn in_directory(directory: &Path, line: &str) -> Command {
    let mut command = ringlog(line);

    command.arg("--dir").arg(directory);
    command
}

pub(super) trait Run {
    /// Runs the command, and checks its status and what must hold for all output.
    fn exits(&mut self, status: i32) -> Printed;

    #[track_caller]
    fn succeeds(&mut self) -> Printed {
        self.exits(0)
    }
}

impl Run for Command {
    #[track_caller]
    fn exits(&mut self, status: i32) -> Printed {
        let output = self.output().unwrap();
        let printed = Printed {
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        };
        assert_eq!(output.status.code(), Some(status), "{self:?}: {printed:#?}");

        let is_dangerous = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        for text in [&printed.stdout, &printed.stderr] {
            assert!(!text.contains(is_dangerous), "{self:?}: {text:?}");
            assert!(!text.contains("secret"), "{self:?}: {text:?}");
        }
        printed
    }
}

#[derive(Debug)]
pub(super) struct Printed {
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Printed {
    /// Checks that stdout has this text, with any spacing.
    #[track_caller]
    pub(super) fn prints(&self, text: &str) -> &Self {
        let words: Vec<_> = self.stdout.split_whitespace().collect();

        assert!(words.join(" ").contains(text), "no {text:?} in {self:#?}");
        self
    }

    #[track_caller]
    pub(super) fn omits(&self, text: &str) -> &Self {
        assert!(!self.stdout.contains(text), "{text:?} in {self:#?}");
        self
    }

    #[track_caller]
    pub(super) fn notes(&self, text: &str) -> &Self {
        assert!(self.stderr.contains(text), "no {text:?} in {self:#?}");
        self
    }

    #[track_caller]
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap()
    }

    /// Returns what each line has at a JSON pointer.
    #[track_caller]
    pub(super) fn each(&self, pointer: &str) -> Vec<Value> {
        let parse = |line| serde_json::from_str::<Value>(line).unwrap();
        let select = |value: Value| value.pointer(pointer).cloned().unwrap_or_default();

        self.stdout.lines().map(parse).map(select).collect()
    }
}

/// The key of a value is its first character.
pub(super) fn config() -> TopicConfig<String> {
    TopicConfig::<String>::new()
        .key_with(|value| value.chars().take(1).collect::<String>())
        .format_with(String::clone)
}

pub(super) fn publish(topic: &Topic<String>, values: impl IntoIterator<Item = impl ToString>) {
    for value in values {
        topic.try_publish(value.to_string()).unwrap();
    }
}

/// A value that compression leaves as it is, so that it can be found in a data file.
const MARKER: &str = "Zq8#kV2!xW9$";

/// Stores three records, of which [`Program::damage_marker`] damages the second.
pub(super) fn publish_around_marker(topic: &Topic<String>) {
    for value in ["first", MARKER, "last"] {
        publish(topic, [value]);
        topic.flush().unwrap();
    }
}

/// Creates a group without members, in which the first `count` deliveries have failed.
pub(super) fn fail(topic: &Topic<String>, group: &str, retry: RetryPolicy, count: usize) {
    fail_with(topic, group, retry, count, "the endpoint is down");
}

pub(super) fn fail_with(
    topic: &Topic<String>,
    group: &str,
    retry: RetryPolicy,
    count: usize,
    error: &'static str,
) {
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .retry(retry);
    let group = topic.group(group, config).unwrap();
    let mut consumer = group.consumer("worker").unwrap();

    for _ in 0..count {
        consumer.recv(1).unwrap().nack(error).unwrap();
    }
}

/// A broker with a console. Commands use the console until it is [stopped](Self::stop), and then
/// its directory.
pub(super) struct Program {
    server: Option<Server>,
    pub(super) broker: Broker,
    pub(super) admin: Admin,
    pub(super) root: TempDir,
}

impl Program {
    pub(super) fn in_memory() -> Self {
        Self::with_stall_threshold(Duration::from_secs(3600))
    }

    pub(super) fn with_stall_threshold(threshold: Duration) -> Self {
        Self::serve(Broker::new(), tempfile::tempdir().unwrap(), threshold)
    }

    pub(super) fn durable() -> Self {
        let root = tempfile::tempdir().unwrap();
        let broker = Broker::open(root.path().join("data")).unwrap();

        Self::serve(broker, root, Duration::from_secs(3600))
    }

    /// Has the durable topic `orders` with three records. In group `billing`, two are dead letters.
    /// In group `mail`, one waits for a retry.
    pub(super) fn shop() -> Self {
        let program = Self::durable();
        let orders = program.topic("orders", config().durable());

        publish(&orders, ["apple", "bread", "cheese"]);
        fail(&orders, "billing", ONCE, 2);
        fail(&orders, "mail", HOURLY, 1);

        // No record or dead letter may still be on its way to the disk when a test counts them.
        orders.flush().unwrap();
        program
    }

    pub(super) fn serve(broker: Broker, root: TempDir, threshold: Duration) -> Self {
        let admin = Admin::with_stall_threshold(&broker, threshold);
        let tokens = BearerTokens::new()
            .grant(TOKEN, Permission::ALL)
            .grant(VIEW_TOKEN, [Permission::View]);
        let console = Console::new(admin.clone(), tokens)
            .backup_directory(root.path())
            .log_changes_with(|_| {});

        Self {
            server: Some(console.serve(0).unwrap()),
            broker,
            admin,
            root,
        }
    }

    pub(super) fn topic(&self, name: &str, config: TopicConfig<String>) -> Topic<String> {
        self.broker.create_topic(name, config).unwrap()
    }

    pub(super) fn url(&self) -> String {
        self.server.as_ref().unwrap().url().to_string()
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.root.path().join("data")
    }

    pub(super) fn data_file(&self) -> PathBuf {
        self.directory().join("ringlog.redb")
    }

    /// Flips a bit in each copy of the marker, in place.
    pub(super) fn damage_marker(&self) {
        let bytes = fs::read(self.data_file()).unwrap();
        let mut file = File::options().write(true).open(self.data_file()).unwrap();

        for (start, &byte) in bytes.iter().enumerate() {
            if byte == b'Z' && bytes[start..].starts_with(MARKER.as_bytes()) {
                file.seek(SeekFrom::Start(start as u64)).unwrap();
                file.write_all(&[byte ^ 1]).unwrap();
            }
        }
    }

    /// Returns a command for this program. Its relative paths are next to the program's directory.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = ringlog("");

        if self.is_running() {
            command.env("RINGLOG_URL", self.url());
            command.env("RINGLOG_TOKEN", TOKEN);
        } else {
            command.args(["--dir", "data"]);
        }

        command
            .args(line.split_whitespace())
            .current_dir(&self.root);
        command
    }

    pub(super) fn is_running(&self) -> bool {
        self.server.is_some()
    }

    pub(super) fn stop(&mut self) {
        self.server = None;
        let _ = self.broker.close();
    }

    /// Runs a check while the program is running, and again after it has stopped.
    pub(super) fn running_and_stopped(mut self, check: impl Fn(&Self)) {
        check(&self);
        self.stop();
        check(&self);
    }
}

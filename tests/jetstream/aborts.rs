//! A record that aborts each of its owners uses no attempts.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, io, thread};

use ringlog::{GroupConfig, RetryPolicy, StartAt};

use crate::nats::Server;
use crate::support::*;

const WORKER_VARIABLE: &str = "RINGLOG_ABORTING_WORKER";
const RECORDS: u64 = 10;
const FATAL: u64 = 7;

fn group_config() -> GroupConfig<Event> {
    GroupConfig::earliest().retry(RetryPolicy::immediate(1))
}

/// Appends the id and the attempt of each event to the file `log`, until the standard input is closed.
async fn work(url: &str, log: &str) -> TestResult {
    let name = std::process::id().to_string();
    let broker = connect(url, short_timeouts(&name)).await?;
    let topic = open(&broker, keyed(1)).await?;
    let group = retry_timeouts(async || topic.group_async("g", group_config()).await).await?;

    let mut log = File::options().append(true).open(log)?;
    group.subscribe("m", move |event| {
        log.write_all(format!("{} in attempt {}\n", event.id, event.attempt()).as_bytes())?;
        if event.id == FATAL {
            std::process::abort();
        }
        Ok(())
    })?;

    io::stdin().read_to_end(&mut Vec::new())?;
    std::process::exit(0);
}

/// A process that runs [`work`].
struct Worker(Child);

impl Worker {
    fn start(server: &Server, directory: &Path) -> TestResult<Self> {
        let thread = thread::current();
        let test = thread.name().expect("a test thread has the test's name");
        let arguments = (server.url(), directory.join("log"));

        let child = Command::new(env::current_exe()?)
            .args(["--exact", test, "--nocapture"])
            .env(WORKER_VARIABLE, serde_json::to_string(&arguments)?)
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self(child))
    }

    fn has_aborted(&mut self) -> bool {
        let Some(status) = self.0.try_wait().unwrap() else {
            return false;
        };

        assert_eq!(status.signal(), Some(libc::SIGABRT));
        true
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn record_that_aborts_its_owners_is_delivered_until_an_operator_seeks() {
    run(async {
        if let Ok(arguments) = env::var(WORKER_VARIABLE) {
            let (url, log): (String, String) = serde_json::from_str(&arguments)?;
            return work(&url, &log).await;
        }

        let server = Server::start();
        let directory = tempfile::tempdir()?;

        // This process has no member, so it owns no partition.
        let broker = connect(&server.url(), settings("operator")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group_async("g", group_config()).await?;
        publish(&topic, 0..RECORDS).await?;

        let read_log = || fs::read_to_string(directory.path().join("log"));
        for _ in 0..4 {
            File::create(directory.path().join("log"))?;
            let mut worker = Worker::start(&server, directory.path())?;

            wait_until("the worker aborts", async || worker.has_aborted()).await;
            assert_eq!(read_log()?.lines().last(), Some("7 in attempt 1"));
        }

        group.seek_async(0, StartAt::Offset(FATAL + 1)).await?;

        File::create(directory.path().join("log"))?;
        let _worker = Worker::start(&server, directory.path())?;
        wait_until("the group is done", async || {
            matches!(group.lag_async().await, Ok(0))
        })
        .await;

        assert_eq!(read_log()?, "8 in attempt 1\n9 in attempt 1\n");
        assert!(group.dead_letters_async(None, 1).await?.is_empty());
        Ok(())
    });
}

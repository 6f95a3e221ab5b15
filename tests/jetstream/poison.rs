//! A record that kills each of its owners becomes a dead letter.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, io, thread};

use ringlog::{GroupConfig, Order, RetryPolicy};

use crate::nats::Server;
use crate::support::*;

const WORKER_VARIABLE: &str = "RINGLOG_POISON_WORKER";
const RECORDS: u64 = 1000;
const FATAL: u64 = 100;

fn group_config() -> GroupConfig<Event> {
    let retry = RetryPolicy::immediate(2);

    GroupConfig::earliest().order(Order::Key).retry(retry)
}

/// Appends the id of each event to the file `log`, until the standard input is closed.
async fn work(url: &str, log: &str) -> TestResult {
    let name = std::process::id().to_string();
    let broker = connect(url, short_timeouts(&name)).await?;
    let topic = open(&broker, keyed(3)).await?;
    let group = retry_timeouts(async || topic.group_async("g", group_config()).await).await?;

    let mut log = File::options().append(true).open(log)?;
    group.subscribe("m", move |event| {
        if event.id == FATAL {
            std::process::abort();
        }
        Ok(log.write_all(&event.id.to_le_bytes())?)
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
fn three_workers_finish_all_records_but_the_one_that_aborts_them() {
    run(async {
        if let Ok(arguments) = env::var(WORKER_VARIABLE) {
            let (url, log): (String, String) = serde_json::from_str(&arguments)?;
            return work(&url, &log).await;
        }

        let server = Server::start();
        let directory = tempfile::tempdir()?;
        File::create(directory.path().join("log"))?;

        // This process has no member, so it owns no partition.
        let broker = connect(&server.url(), settings("operator")).await?;
        let topic = open(&broker, keyed(3)).await?;
        let group = topic.group_async("g", group_config()).await?;
        publish(&topic, 0..RECORDS).await?;

        let start_worker = || Worker::start(&server, directory.path());
        let mut workers = [start_worker()?, start_worker()?, start_worker()?];
        let mut crashes = 0;

        loop {
            let mut is_done = false;
            wait_until("a worker aborts or the group is done", async || {
                is_done = matches!(group.lag_async().await, Ok(0));
                is_done || workers.iter_mut().any(Worker::has_aborted)
            })
            .await;

            if is_done {
                break;
            }

            for worker in &mut workers {
                if worker.has_aborted() {
                    *worker = start_worker()?;
                    crashes += 1;
                }
            }
            assert!(crashes <= 12, "the workers keep aborting");
        }
        println!("{crashes} crashes");

        let log = fs::read(directory.path().join("log"))?;
        let ids = log.chunks_exact(8).map(|bytes| bytes.try_into().unwrap());
        let processed = BTreeSet::from_iter(ids.map(u64::from_le_bytes));
        let expected = (0..RECORDS).filter(|&id| id != FATAL);
        assert!(processed.into_iter().eq(expected));

        let dead_letters = group.dead_letters_async(None, usize::MAX).await?;
        let [dead_letter] = &dead_letters[..] else {
            panic!("expected one dead letter: {dead_letters:?}");
        };
        let stored: Event = serde_json::from_slice(dead_letter.bytes().unwrap())?;
        assert_eq!(stored, event(FATAL));
        assert_eq!(dead_letter.kind(), "ProcessCrashed");
        Ok(())
    });
}

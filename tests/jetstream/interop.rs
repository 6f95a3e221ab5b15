//! The official Python client, nats-py, exchanges records with ringlog (A-E7).

use std::process::Command;

use anyhow::{Context, ensure};
use ringlog::testing::RecordingHandler;
use ringlog::{Failure, GroupConfig};
use serde_json::{Value, json};

use crate::nats::{self, Server};
use crate::support::{TestResult, WATCHDOG, at, connect, event, keyed, open, run, settings};

/// Runs a command of `interop.py`, and returns its output.
fn python(server: &Server, command: &str) -> TestResult<Vec<u8>> {
    const ADVICE: &str = "install nats-py for python3, or run scripts/install-nats on Debian";
    let installed = nats::install_dir().join("python/bin/python");
    let output = Command::new(if installed.exists() {
        installed
    } else {
        "python3".into()
    })
    .args(["-c", include_str!("interop.py"), &server.url(), command])
    .output()
    .context(ADVICE)?;
    ensure!(
        output.status.success(),
        "{}\n{ADVICE}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output.stdout)
}

#[test]
fn python_exchanges_records_and_reads_group_state() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("rust")).await?;
        let topic = open(&broker, keyed(2)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let inbox = RecordingHandler::new();
        let mut record = inbox.handler();
        group.subscribe("m", move |event| match event.id {
            1 => Err(Failure::reject("out of stock")),
            _ => record(event),
        })?;

        python(&server, "publish")?;
        broker.drain_async(WATCHDOG).await.unwrap();
        assert_eq!(inbox.payloads(), [event(10), event(11)]);
        assert_eq!(inbox.positions(), [at(1, 0), at(1, 1)]);

        for id in 0..3 {
            topic.publish_to(0, event(id))?.await?;
        }
        broker.drain_async(WATCHDOG).await.unwrap();
        let read: Value = serde_json::from_slice(&python(&server, "read")?)?;
        assert_eq!(
            read["records"],
            json!([[0, event(0)], [1, event(1)], [2, event(2)]])
        );
        assert_eq!(read["committed"], json!([3, 2]));
        assert_eq!(read["owners"], json!(["rust", "rust"]));
        assert_eq!(read["partitions"], json!([0, 1]));
        assert_eq!(read["dead_payload"], json!({ "id": 1, "key": 1 }));
        for (header, value) in [
            ("Ringlog-Partition", "0"),
            ("Ringlog-Offset", "1"),
            ("Ringlog-Attempts", "1"),
            ("Ringlog-Error", "out of stock"),
        ] {
            assert_eq!(read["dead_headers"][header], value, "{header}");
        }
        Ok(())
    });
}

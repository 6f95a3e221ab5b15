//! Topics that versions 0.6.0 and 0.7.0 have written, on nats-server 2.10.27. Never write them again.
//!
//! Each fixture is the server's own directory, because the entries name the records' timestamps. The
//! topic has the events `0..6`. The group `h` has settled five of them. The group `g` has rejected
//! event 1 both before and after a seek, has a retry for event 2, and has not received 4 and 5.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use ringlog::{DeliveryOrder, GroupConfig, RetryPolicy};

use crate::nats::Server;
use crate::support::*;

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;

    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());

        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[test]
fn topic_of_version_0_6_opens_with_its_groups_retries_and_dead_letters() {
    assert_opens_whole("fixtures/jetstream-0.6");
}

#[test]
fn topic_of_version_0_7_opens_with_its_groups_retries_and_dead_letters() {
    assert_opens_whole("fixtures/jetstream-0.7");
}

fn assert_opens_whole(directory: &str) {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let mut server = Server::start();
    server.kill();
    copy_dir(&fixture, &server.streams_dir()).unwrap();
    server.restart();

    run(async {
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1).must_exist()).await?;

        let other = topic.group_async("h", GroupConfig::earliest()).await?;
        assert_eq!(consume(&mut other.consumer("m")?, 1).await?, [5]);

        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .retry(RetryPolicy::fixed(5, Duration::from_secs(3600)));
        let group = topic.group_async("g", config).await?;

        let retries = group.retries(0, 0, 10)?;
        let retries = retries.iter().map(|it| (it.position, it.failed_attempts));
        assert_eq!(Vec::from_iter(retries), [(at(0, 2), 1)]);

        let dead_letters = group.dead_letters_async(None, 10).await?;
        assert_eq!(dead_letters.len(), 2);
        for (round, dead_letter) in dead_letters.iter().enumerate() {
            assert_eq!(dead_letter.position(), at(0, 1));
            assert_eq!(dead_letter.payload(), Some(&event(1)));
            assert_eq!(dead_letter.error().to_string(), format!("round {round}"));
        }

        // Whether the retry is due depends on the date.
        assert!(group.retry_now(at(0, 2))?);
        let mut consumer = group.consumer("m")?;
        let mut received = consume(&mut consumer, 3).await?;
        received.sort();
        assert_eq!(received, [2, 4, 5]);

        let report = group.redrive_async(dead_letters[1].id()).await?;
        assert!(report.refused.is_empty(), "{report:?}");
        assert_eq!(consume(&mut consumer, 1).await?, [1]);
        Ok(())
    });
}

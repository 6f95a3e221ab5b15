//! A durable topic whose disk is full, or whose file is damaged.

use std::fs::{self, File};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::path::Path;

use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, GroupConfig, Topic, TopicConfig};

use crate::seek::{enter, open_dialog};
use crate::site::{OPERATOR, Site};

/// A value that compression leaves as it is, so that it can be found in a data file.
const MARKER: &str = "Zq8#kV2!xW9$";

fn declare(broker: &Broker) -> Topic<String> {
    let config = TopicConfig::<String>::new().durable();

    broker.create_topic("jobs", config).unwrap()
}

/// Flips a bit in each copy of the marker, in place.
fn damage_marker(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let mut file = File::options().write(true).open(path).unwrap();

    for (start, window) in bytes.windows(MARKER.len()).enumerate() {
        if window == MARKER.as_bytes() {
            file.seek(SeekFrom::Start(start as u64)).unwrap();
            file.write_all(&[window[0] ^ 1]).unwrap();
        }
    }
}

#[tokio::test]
async fn a_seek_that_a_full_disk_cannot_store_is_not_reported_as_done() {
    let disk = SimulatedDisk::new(0);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new()).unwrap();
    let jobs = declare(&broker);
    jobs.group("workers", GroupConfig::earliest()).unwrap();
    jobs.publish("first".into()).unwrap();
    jobs.flush().unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    open_dialog(&site, &browser, "workers").await;
    enter(&browser, "target", "'latest'").await;
    browser.wait_for(".effect", "skips 1").await;

    disk.fail_with(ErrorKind::StorageFull);
    browser.click("dialog[open] [type=submit]", "").await;
    browser.wait_for("dialog .callout", "disk is full").await;

    browser.go_to(&site.route("")).await;
    browser.wait_for(".callout", "Make room").await;
}

#[tokio::test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
async fn damage_is_announced_with_its_remedy_and_the_intact_records_can_be_read() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory).unwrap();
    let jobs = declare(&broker);
    for job in ["first", MARKER, "last"] {
        jobs.publish(job.into()).unwrap();
    }
    broker.close().unwrap();

    let storage = StorageConfig::new(directory.path()).cache_bytes(0);
    let broker = Broker::open_with_config(storage, BrokerConfig::new()).unwrap();
    let jobs = declare(&broker);

    // A write that is still running could copy the record before it is damaged.
    jobs.flush().unwrap();
    damage_marker(&directory.path().join("ringlog.redb"));

    let group = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("m").unwrap();
    consumer.recv(1).unwrap().ack().unwrap();
    assert!(consumer.recv(1).is_err());

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".callout", "ringlog salvage").await;

    browser.click(".attention a", "workers").await;
    browser.wait_for(".callout", "stopped at record 0@1").await;

    browser.go_to(&site.route("topic?topic=jobs&from=2")).await;
    browser.wait_for(".payload", "last").await;
}

//! Showing the keys of records, and finding the records of one key.

use ringlog::admin::{Admin, RecordPage};
use ringlog::testing::Simulator;
use ringlog::{GroupConfig, TopicConfig};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::*;

fn offsets(page: &RecordPage) -> Vec<u64> {
    page.records.iter().map(|it| it.position.offset).collect()
}

#[test]
fn search_examines_a_limited_number_of_records_and_can_be_continued() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let admin = Admin::new(simulator.broker());
        let config = backend.config().capacity(8192);
        let config = config.key_with(|value| format!("key-{}", value % 3000));
        let topic = simulator.broker().create_topic("t", config)?;
        topic.group("g", GroupConfig::earliest())?;

        // A durable topic has the first records on disk, and the last ones only in its ring.
        topic.publish_batch(&mut (0..6000).collect())?;
        if backend == Backend::Disk {
            topic.flush()?;
        }
        topic.publish_batch(&mut (6000..6010).collect())?;

        let last = admin.records("t", 0, None, 11)?.records;
        assert_eq!(last[0].key.as_deref(), Some("key-2999"));
        assert_eq!(last[10].key.as_deref(), Some("key-9"));

        for (from, limit, found, next) in [
            (0, 10, &[7, 3007][..], 5000),
            (5000, 10, &[6007], 6010),
            (0, 1, &[7], 8),
            (3008, 1, &[6007], 6008),
            (0, 0, &[], 0),
        ] {
            let page = admin.search_records("t", 0, "key-7", from, limit)?;
            assert_eq!(
                (&offsets(&page)[..], page.next),
                (found, next),
                "{backend:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn search_finds_a_long_key_and_needs_a_key_function() -> TestResult {
    let simulator = Simulator::new(0);
    let admin = Admin::new(simulator.broker());
    let config = TopicConfig::<String>::new;

    let keyed = simulator
        .broker()
        .create_topic("keyed", config().key(|value| value))?;
    let long = "é".repeat(200);
    keyed.publish(long.clone())?;
    assert_eq!(
        offsets(&admin.search_records("keyed", 0, &long, 0, 1)?),
        [0]
    );

    simulator.broker().create_topic("plain", config())?;
    assert!(!admin.topic("plain")?.has_keys);
    assert_eq!(
        invalid_field(admin.search_records("plain", 0, "a", 0, 1)),
        "key"
    );
    Ok(())
}

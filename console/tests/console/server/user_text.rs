//! The errors and panics of user code reach only a caller that may read data.

use std::sync::{Arc, Mutex};

use ringlog::admin::Admin;
use ringlog::codec::{Codec, CodecError};
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::{Broker, GroupConfig, TopicConfig};
use ringlog_console::{Console, Permission};
use serde_json::json;

use super::fixture::{Call, Fixture, SECRET, WATCHDOG, routes, trust_headers};

const WITHOUT_READ_DATA: [Permission; 2] = [Permission::View, Permission::Change];

/// A codec and an offset store, which can only write. Reading fails or panics.
#[derive(Clone, Copy, Debug)]
enum Broken {
    Fails,
    Panics,
}

impl Broken {
    fn read<T>(self) -> Result<T, StoreError> {
        match self {
            Self::Fails => Err(SECRET.into()),
            Self::Panics => panic!("{SECRET}"),
        }
    }
}

impl Codec<u8> for Broken {
    fn name(&self) -> &str {
        "broken"
    }

    fn encode(&self, value: &u8, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.push(*value);
        Ok(())
    }

    // The record must be stored, so that a reader meets the error.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, _: &[u8]) -> Result<u8, CodecError> {
        self.read()
    }
}

impl OffsetStore for Broken {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        self.read()
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Calls each route that does not need `ReadData` for the group `jobs/workers`.
async fn assert_no_route_reveals_the_secret(broker: &Broker) {
    for name in routes() {
        let (permission, call) = Fixture::new().example(name);
        if permission == Permission::ReadData {
            continue;
        }

        // A console remembers the idempotency key, which all examples share.
        let console = Console::new(Admin::new(broker), trust_headers);
        let router = console.log_changes_with(|_| {}).router("/");
        let answer = call.allowed(&WITHOUT_READ_DATA).send(&router).await;
        assert!(!answer.body.contains(SECRET), "{name}: {answer:?}");
    }
}

#[tokio::test]
async fn error_of_an_offset_store_needs_read_data() {
    for store in [Broken::Fails, Broken::Panics] {
        let broker = Broker::new();
        let jobs = broker.create_topic("jobs", TopicConfig::<u8>::new());
        let config = GroupConfig::earliest().offset_store(store);
        jobs.unwrap().group("workers", config).unwrap();

        let log = Arc::new(Mutex::new(String::new()));
        let lines = Arc::clone(&log);
        let router = Console::new(Admin::new(&broker), trust_headers)
            .log_changes_with(move |line| lines.lock().unwrap().push_str(line))
            .router("/");

        let seek = Call::change("seek", json!({ "to": "committed" }));
        let answer = seek.clone().send(&router).await;
        assert!(answer.body.contains(SECRET), "{answer:?}");

        // This repeats the request, and so gets the reply that the console has remembered.
        let answer = seek.allowed(&WITHOUT_READ_DATA).send(&router).await;
        assert_eq!(answer.status, 503);
        assert!(answer.body.contains("`ReadData`"), "{answer:?}");
        assert!(!answer.body.contains(SECRET), "{answer:?}");
        assert!(!log.lock().unwrap().contains(SECRET));
    }
}

#[tokio::test]
async fn error_of_a_codec_needs_read_data() {
    for codec in [Broken::Fails, Broken::Panics] {
        let directory = tempfile::tempdir().unwrap();
        let start = || {
            let broker = Broker::open(&directory).unwrap();
            let config = TopicConfig::<u8>::new().durable_with(codec);
            let jobs = broker.create_topic("jobs", config).unwrap();
            let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
            (broker, jobs, workers)
        };

        let (broker, jobs, _) = start();
        jobs.publish_batch(&mut vec![1, 2]).unwrap();
        broker.close().unwrap();

        let (broker, _, workers) = start();
        let mut worker = workers.consumer("worker").unwrap();
        assert!(worker.recv_timeout(1, WATCHDOG).is_err());
        assert!(broker.storage_errors()[0].to_string().contains(SECRET));

        assert_no_route_reveals_the_secret(&broker).await;
    }
}

#[tokio::test]
async fn error_that_has_halted_a_group_needs_read_data() {
    let broker = Broker::new();
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    jobs.publish_batch(&mut vec![1, 2]).unwrap();

    let config = GroupConfig::earliest().halt_on_failure();
    let workers = jobs.group("workers", config).unwrap();
    let mut worker = workers.consumer("worker").unwrap();
    worker.recv(1).unwrap().nack(SECRET).unwrap();
    assert_eq!(workers.stats().halts[0].error, SECRET);

    assert_no_route_reveals_the_secret(&broker).await;
}

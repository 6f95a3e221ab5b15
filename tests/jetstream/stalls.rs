//! Processes that cannot make progress, and attempts that move with a partition.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use ringlog::codec::{Codec, CodecError};
use ringlog::error::StorageErrorKind;
use ringlog::stats::PartitionStatus;
use ringlog::testing::RecordingHandler;
use ringlog::time::ManualClock;
use ringlog::{Broker, DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, StartAt};

use crate::nats::{self, Server};
use crate::support::*;

const LEASE: Duration = Duration::from_secs(3600);

/// A process whose leases expire only when the test advances its clock.
struct Process {
    name: &'static str,
    clock: ManualClock,
    group: Group<Event>,
    broker: Broker,
}

impl Process {
    /// Starts a process whose group has a lease and two attempts. The topic has one partition.
    async fn start(server: &Server, name: &'static str, order: DeliveryOrder) -> TestResult<Self> {
        let clock = ManualClock::new();
        let broker = Broker::with_config(broker_config().clock(clock.clone()));
        let settings = settings(name).session_timeout(WATCHDOG);
        broker.connect_async(server.url(), settings).await?;

        let retry = RetryPolicy::immediate(2);
        let config = GroupConfig::earliest().order(order).lease(LEASE);
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group_async("g", config.retry(retry)).await?;

        Ok(Self {
            name,
            clock,
            group,
            broker,
        })
    }

    fn is_owner(&self) -> bool {
        self.group.diagnose(0).unwrap().status != PartitionStatus::NotOwned
    }

    /// Lets leases pass in this process until `other` owns the partition.
    async fn stall_until_owner_is(&self, other: &Self) {
        let description = format!("the partition moves from {} to {}", self.name, other.name);
        wait_until(&description, async || {
            self.clock.advance(LEASE);
            other.is_owner()
        })
        .await;
    }
}

async fn start_with_records(count: u64) -> TestResult<Server> {
    let server = Server::start();
    let broker = connect(&server.url(), settings("publisher")).await?;
    publish(&open(&broker, keyed(1)).await?, 0..count).await?;
    Ok(server)
}

/// The record hangs in `a` and then in `b`, which uses up its attempts.
fn record_that_hangs_becomes_a_dead_letter(order: DeliveryOrder) {
    run(async {
        let server = start_with_records(2).await?;
        let a = Process::start(&server, "a", order).await?;
        let b = Process::start(&server, "b", order).await?;

        let calls = Arc::new(Mutex::new(Vec::new()));
        let join = |process: &Process| {
            let (resume, resumed) = mpsc::channel::<()>();
            let (calls, name) = (calls.clone(), process.name);

            let member = process.group.subscribe("m", move |record| {
                if record.id == 0 {
                    calls.lock().unwrap().push((name, record.attempt()));
                    resumed.recv().ok();
                }
                Ok(())
            });
            member.map(|_| resume)
        };
        let call_count = || calls.lock().unwrap().len();

        let resume_a = join(&a)?;
        wait_until("the first attempt", async || call_count() == 1).await;
        let _resume_b = join(&b)?;
        a.stall_until_owner_is(&b).await;
        wait_until("the second attempt", async || call_count() == 2).await;

        // A process whose handler has returned gets partitions again.
        drop(resume_a);
        b.stall_until_owner_is(&a).await;
        wait_until("the commit", async || {
            a.group.lag_async().await.unwrap() == 0
        })
        .await;

        assert_eq!(*calls.lock().unwrap(), [("a", 1), ("b", 2)]);
        let dead_letters = a.group.dead_letters_async(None, usize::MAX).await?;
        let [dead] = &dead_letters[..] else {
            panic!("{dead_letters:?}");
        };
        assert_eq!((dead.payload(), dead.attempts()), (Some(&event(0)), 2));
        Ok(())
    });
}

#[test]
fn record_that_hangs_becomes_a_dead_letter_in_partition_order() {
    record_that_hangs_becomes_a_dead_letter(DeliveryOrder::Partition);
}

#[test]
fn record_that_hangs_becomes_a_dead_letter_in_shared_order() {
    record_that_hangs_becomes_a_dead_letter(DeliveryOrder::Shared);
}

#[test]
fn record_that_hangs_becomes_a_dead_letter_in_key_order() {
    record_that_hangs_becomes_a_dead_letter(DeliveryOrder::Key);
}

#[test]
fn consumer_that_stops_receiving_keeps_its_partition_only_while_it_is_alone() {
    run(async {
        let server = start_with_records(1).await?;
        let admin = Admin::connect(&server).await?;
        let a = Process::start(&server, "a", DeliveryOrder::Partition).await?;
        let _consumer = a.group.consumer("m")?;
        wait_until("the claim", async || a.is_owner()).await;

        let session = async || {
            let sessions = admin.entry("g.sessions").await.unwrap();
            sessions
                .as_object()
                .unwrap()
                .values()
                .next()
                .cloned()
                .unwrap()
        };
        wait_until("the process is stalled", async || {
            a.clock.advance(LEASE);
            session().await["stalled"] == true
        })
        .await;
        assert_eq!(session().await["partitions"][0], 0);

        let b = Process::start(&server, "b", DeliveryOrder::Partition).await?;
        let inbox = RecordingHandler::new();
        b.group.subscribe("m", inbox.handler())?;
        wait_until("the record moves", async || inbox.len() == 1).await;
        Ok(())
    });
}

#[test]
fn consumer_with_an_extended_lease_is_not_stalled() {
    run(async {
        let server = start_with_records(1).await?;
        let admin = Admin::connect(&server).await?;
        let a = Process::start(&server, "a", DeliveryOrder::Partition).await?;
        let mut consumer = a.group.consumer("m")?;
        let (_, receipt) = receive(&mut consumer).await?;
        receipt.extend_lease(100 * LEASE)?;

        let mut heartbeats = Vec::new();
        wait_until("three heartbeats", async || {
            let sessions = admin.entry("g.sessions").await.unwrap();
            let session = sessions.as_object().unwrap().values().next().unwrap();
            assert_ne!(session["stalled"], true);

            if !heartbeats.contains(&session["heartbeat"]) {
                heartbeats.push(session["heartbeat"].clone());
                a.clock.advance(LEASE);
            }
            heartbeats.len() > 3
        })
        .await;
        Ok(receipt.ack()?)
    });
}

#[test]
fn attempts_survive_a_restart_but_not_a_seek() {
    run(async {
        let server = start_with_records(3).await?;
        let a = Process::start(&server, "a", DeliveryOrder::Partition).await?;
        let mut consumer = a.group.consumer("m")?;
        let (_, receipt) = receive(&mut consumer).await?;
        receipt.nack(Failure::retry_after(LEASE, "no"))?;
        drop(consumer);
        let _ = a.broker.close_async().await;

        // The record comes alone, so that its failure is not blamed on the others.
        let b = Process::start(&server, "b", DeliveryOrder::Partition).await?;
        let mut consumer = b.group.consumer("m")?;
        b.clock.advance(LEASE);
        let batch = consumer.recv_async(3).await?;
        assert_eq!(Vec::from_iter(batch.iter().map(|r| r.attempt())), [2]);
        let _receipt = batch.detach();

        b.group.seek_async(0, StartAt::Earliest).await?;
        let batch = consumer.recv_async(1).await?;
        assert_eq!(Vec::from_iter(batch.iter().map(|r| r.attempt())), [1]);
        Ok(batch.ack()?)
    });
}

/// The codec of an older release, which cannot decode the event with the id 1.
struct OldJson;

impl Codec<Event> for OldJson {
    fn name(&self) -> &str {
        Json.name()
    }

    fn encode(&self, value: &Event, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        Json.encode(value, buffer)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Event, CodecError> {
        match Json.decode(bytes)? {
            Event { id: 1, .. } => Err("unknown variant".into()),
            event => Ok(event),
        }
    }
}

#[test]
fn process_that_cannot_decode_a_record_gives_the_partition_to_one_that_can() {
    run(async {
        let server = start_with_records(3).await?;
        let old = connect(&server.url(), short_timeouts("old")).await?;
        let config = keyed(1).durable_with(OldJson);
        let topic = retry_timeouts(async || old.remote_topic_async("t", config.clone()).await);
        let group = declare_group(&topic.await?).await?;
        group.subscribe("m", |_| Ok(()))?;

        wait_until("the error", async || {
            let errors = old.storage_errors();
            errors.iter().any(|e| e.kind() == StorageErrorKind::Decode)
        })
        .await;

        // An even spread would leave the only partition with its owner.
        let new = connect(&server.url(), settings("new")).await?;
        let group = declare_group(&open(&new, keyed(1)).await?).await?;
        assert_eq!(consume(&mut group.consumer("m")?, 2).await?, [1, 2]);
        Ok(())
    });
}

#[test]
fn process_that_cannot_fetch_records_gives_the_partition_to_one_that_can() {
    const USERS: &str = r#"
        authorization { users: [
            { user: full, password: p },
            { user: limited, password: p, permissions: { publish: { deny: "$JS.API.CONSUMER.>" } } }
        ] }
        no_auth_user: full
    "#;

    run(async {
        let server = Server::start_with(nats::binary(), USERS);
        let options = connect_options().user_and_password("limited".into(), "p".into());
        let config = short_timeouts("limited").connect_options(options);
        let limited = connect(&server.url(), config).await?;
        let topic = open(&limited, keyed(1)).await?;
        publish(&topic, 0..3).await?;

        let group = declare_group(&topic).await?;
        group.subscribe("m", |_| Ok(()))?;
        wait_until("the claim", async || {
            group.diagnose(0).unwrap().status != PartitionStatus::NotOwned
        })
        .await;

        let full = connect(&server.url(), settings("full")).await?;
        let group = declare_group(&open(&full, keyed(1)).await?).await?;
        assert_eq!(consume(&mut group.consumer("m")?, 3).await?, [0, 1, 2]);
        Ok(())
    });
}

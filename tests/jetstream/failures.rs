//! Failures and rejected settings are reported with a specific error (A-E7).

use std::net::TcpListener;
use std::sync::Mutex;

use async_nats::ConnectOptions;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use futures::FutureExt;
use ringlog::PublishErrorKind::{Storage, TooLarge};
use ringlog::codec::{Codec, CodecError, RawBytes};
use ringlog::config::MemberConfig;
use ringlog::error::StorageErrorKind as Kind;
use ringlog::stats::PartitionStatus;
use ringlog::store::MemoryOffsetStore;
use ringlog::{Broker, Error, GroupConfig, Overflow, PublishError, RecvError, StartAt};
use ringlog::{Failure, Receipt, TopicConfig};

use crate::nats::{self, Server};
use crate::proxy::Proxy;
use crate::support::{Admin, Event, Json, WATCHDOG, assert_clean, at, connect, consume};
use crate::support::{assert_invalid, declare_group, retry_timeouts, storage_kind, wait_until};
use crate::support::{event, keyed, millis, open, publish, run, settings, short_timeouts};

#[test]
fn unreachable_server_fails_setup_and_queries() {
    run(async {
        let mut server = Server::start();
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = declare_group(&topic).await?;
        server.kill();

        let other = Broker::new();
        let retrying =
            short_timeouts("b").connect_options(ConnectOptions::new().retry_on_initial_connect());
        let kinds = futures::join!(
            async { storage_kind(other.connect_async(server.url(), short_timeouts("b")).await) },
            async { storage_kind(other.connect_async(server.url(), retrying).await) },
            async { storage_kind(broker.remote_topic_async("u", keyed(1).durable()).await) },
            async { storage_kind(topic.group_async("h", GroupConfig::earliest()).await) },
            async { storage_kind(group.lag_async().await) },
            async { storage_kind(group.seek_async(0, StartAt::Earliest).await) },
            async { storage_kind(group.dead_letters_async(None, usize::MAX).await) },
        );
        assert_eq!(<[Kind; 7]>::from(kinds), [Kind::Unreachable; 7]);

        // A failed call leaves nothing that would prevent a second one.
        server.restart();
        let reopen = async || {
            broker
                .remote_topic_async("u", keyed(1).durable())
                .await
                .is_ok()
        };
        wait_until("the topic opens", reopen).await;
        retry_timeouts(async || topic.group_async("h", GroupConfig::earliest()).await).await?;
        Ok(())
    });
}

#[test]
fn write_that_always_loses_to_another_process_fails() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = declare_group(&topic).await?;

        // Each compare-and-set now expects a revision that the bucket does not have.
        proxy.replace("-Subject-Sequence: ".into(), "-Sequence: 99999999".into());

        let (sought, declared) = futures::join!(
            group.seek_async(0, StartAt::Latest),
            topic.group_async("h", GroupConfig::earliest()),
        );
        assert_eq!(storage_kind(sought), Kind::Unreachable);
        assert_eq!(storage_kind(declared), Kind::Unreachable);

        let _consumer = group.consumer("m")?;
        wait_until("the heartbeat's failure is reported", async || {
            let errors = broker.storage_errors();
            errors
                .iter()
                .any(|e| e.to_string().contains("other processes"))
        })
        .await;
        Ok(())
    });
}

#[test]
fn closed_broker_is_reported_before_an_unreachable_server() {
    let broker = Broker::new();
    broker.close().unwrap();

    let result = broker.connect("127.0.0.1:1", settings("a"));
    assert!(matches!(result, Err(Error::Closed)), "{result:?}");
}

#[test]
fn connect_async_suspends_until_the_server_answers() {
    // The listener never accepts the connection.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();

    let broker = Broker::new();
    let connect = broker.connect_async(address, short_timeouts("a"));
    assert!(connect.now_or_never().is_none());
}

#[test]
fn wrong_password_is_unauthorized() {
    run(async {
        let config = "authorization { user: ada, password: right }";
        let server = Server::start_with(nats::binary(), config);
        let log_in = async |password: &str| {
            let options = ConnectOptions::with_user_and_password("ada".into(), password.into());
            let broker = Broker::new();
            let config = settings("a").connect_options(options);
            broker
                .connect_async(server.url(), config)
                .await
                .map(|()| broker)
        };
        assert_eq!(storage_kind(log_in("wrong").await), Kind::Unauthorized);

        let broker = log_in("right").await?;
        publish(&open(&broker, keyed(1)).await?, [0]).await
    });
}

#[test]
fn server_or_account_without_jetstream_is_reported() {
    run(async {
        let accounts = "accounts { a { users: [{ user: a, password: a }] }, \
                        b { jetstream: enabled } }\nno_auth_user: a";
        for config in ["jetstream: false", accounts] {
            let server = Server::start_with(nats::binary(), config);
            let result = Broker::new()
                .connect_async(server.url(), settings("a"))
                .await;
            assert_eq!(storage_kind(result), Kind::JetStreamDisabled, "{config}");
        }
        Ok(())
    });
}

#[test]
fn old_server_is_rejected() {
    let binary = nats::install_dir().join("old/nats-server");
    if !binary.exists() {
        return eprintln!(
            "skipped: {} is missing; scripts/install-nats provides it on Debian",
            binary.display()
        );
    }
    run(async {
        let server = Server::start_with(binary, "");
        let result = Broker::new()
            .connect_async(server.url(), settings("a"))
            .await;
        let message = result.clone().unwrap_err().to_string();
        assert!(
            message.contains("2.9.10") && message.contains("2.10.27"),
            "{message}"
        );
        assert_eq!(storage_kind(result), Kind::ServerTooOld);
        Ok(())
    });
}

#[test]
fn different_topic_settings_are_rejected() {
    run(async {
        let server = Server::start();
        let first = connect(&server.url(), settings("a")).await?;
        publish(&open(&first, keyed(2)).await?, [0]).await?;

        let second = connect(&server.url(), settings("b")).await?;
        for (config, expected) in [
            (keyed(1), Kind::PartitionCount),
            (keyed(3), Kind::PartitionCount),
            (keyed(2).max_age(100 * WATCHDOG), Kind::SettingsMismatch),
            (
                keyed(2).max_disk_bytes(1 << 20).overwrite_oldest(),
                Kind::SettingsMismatch,
            ),
        ] {
            assert_eq!(storage_kind(open(&second, config).await), expected);
        }
        // The attempts changed nothing, and the capacity is a setting of each process.
        assert!(
            Admin::connect(&server)
                .await?
                .state("ringlog_t_2")
                .await
                .is_err()
        );
        let topic = open(&second, keyed(2).capacity(7)).await?;
        assert_eq!(topic.publish(event(0))?.await?.offset, 1);
        Ok(())
    });
}

#[test]
fn foreign_stream_is_rejected() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        open(&broker, keyed(1)).await?;
        let ours = admin
            .context
            .get_stream("ringlog_t_0")
            .await?
            .cached_info()
            .config
            .clone();

        type Change = fn(&mut Config);
        let changes: [(&str, Change); 4] = [
            ("subjects", |config| config.subjects = vec!["other".into()]),
            ("retention", |config| {
                config.retention = RetentionPolicy::WorkQueue
            }),
            ("deletes", |config| config.deny_delete = false),
            ("limit", |config| config.max_messages = 10),
        ];
        for (name, change) in changes {
            let (stream, subject) = (format!("ringlog_{name}_0"), format!("ringlog.{name}.0"));
            let mut config = Config {
                name: stream.clone(),
                subjects: vec![subject],
                ..ours.clone()
            };
            change(&mut config);
            admin.context.create_stream(config).await?;
            let result = broker.remote_topic_async(name, keyed(1).durable()).await;
            let message = format!("{result:?}");
            assert_eq!(storage_kind(result), Kind::SettingsMismatch, "{name}");
            assert!(message.contains(&stream), "{message}");
        }
        Ok(())
    });
}

#[test]
fn too_many_replicas_are_rejected() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a").replicas(3)).await?;
        assert_eq!(storage_kind(open(&broker, keyed(1)).await), Kind::Rejected);
        Ok(())
    });
}

#[test]
fn oversized_record_is_returned() {
    run(async {
        let server = Server::start_with(nats::binary(), "max_payload: 4096");
        let broker = connect(&server.url(), settings("a")).await?;
        let config = TopicConfig::<Vec<u8>>::new().durable_with(RawBytes);
        let topic = broker.remote_topic_async("t", config).await?;
        // The server's limit includes the headers, so this record is too large.
        let Err(PublishError {
            value,
            kind: TooLarge {
                size, max_bytes, ..
            },
        }) = topic.publish(vec![7; 4096])
        else {
            panic!("the record was not rejected as too large");
        };
        assert_eq!((value, size), (vec![7; 4096], 4096));

        // The largest accepted record is stored, and can also become a dead letter.
        assert_eq!(topic.publish(vec![7; max_bytes as usize])?.await?, at(0, 0));
        let config = GroupConfig::earliest().max_in_flight(64);
        let group = topic.group_async("g", config).await?;
        group.subscribe("m", |_| Err(ringlog::Failure::reject("x".repeat(10_000))))?;
        broker.drain_async(WATCHDOG).await.unwrap();
        assert_eq!(
            group.dead_letters_async(None, usize::MAX).await?[0].position(),
            at(0, 0)
        );
        Ok(())
    });
}

#[test]
fn record_above_max_disk_bytes_is_returned() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let config = TopicConfig::<Vec<u8>>::new().durable_with(RawBytes);

        // The stream also counts the subject, which has the topic's name.
        let name = "t".repeat(128);
        let stream = format!("ringlog_{name}_0");
        let config = config.max_disk_bytes(64 << 10).overwrite_oldest();
        let topic = broker.remote_topic_async(&name, config).await?;

        let refused = topic.publish(vec![7; 100_000]).map(drop).unwrap_err();
        let TooLarge { max_bytes, .. } = refused.kind else {
            panic!("the record was not rejected as too large");
        };

        // The largest accepted record does not remove itself.
        topic.publish(vec![7; max_bytes as usize])?.await?;
        assert_eq!(admin.state(&stream).await?.messages, 1);
        Ok(())
    });
}

#[test]
fn record_above_a_lowered_max_payload_is_delivered() {
    const LENS: [usize; 5] = [1, 3 << 20, 2, 3 << 20, 3];

    run(async {
        let mut server = Server::start_with(nats::binary(), "max_payload: 4MB");
        let config = TopicConfig::<Vec<u8>>::new().durable_with(RawBytes);
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = broker.remote_topic_async("t", config.clone()).await?;
        for len in LENS {
            topic.publish(vec![7; len])?.await?;
        }
        assert_clean(broker.close_async().await);

        server.restart_with("max_payload: 1MB");
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = retry_timeouts(async || broker.remote_topic_async("t", config.clone()).await);
        let topic = topic.await?;
        let group = retry_timeouts(async || topic.group_async("g", GroupConfig::earliest()).await);
        let mut consumer = group.await?.consumer("m")?;

        for len in LENS {
            let batch = consumer.recv_async(1).await?;
            assert_eq!(batch.iter().next().unwrap().len(), len);
            batch.ack()?;
        }
        Ok(())
    });
}

#[test]
fn unencodable_record_is_returned() {
    struct EvenOnly;

    impl Codec<Event> for EvenOnly {
        fn name(&self) -> &str {
            "test"
        }

        fn encode(&self, value: &Event, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            assert!(value.id != 3, "a bug in the codec");
            if value.id == 1 {
                Err("odd".into())
            } else {
                Json.encode(value, buffer)
            }
        }

        fn decode(&self, bytes: &[u8]) -> Result<Event, CodecError> {
            Json.decode(bytes)
        }
    }

    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = broker
            .remote_topic_async("t", keyed(1).capacity(1).durable_with(EvenOnly))
            .await?;
        for id in [1, 3] {
            let Err(PublishError {
                value,
                kind: Storage { error, .. },
            }) = topic.publish(event(id))
            else {
                panic!("the record was not rejected");
            };
            assert_eq!((value, error.kind()), (event(id), Kind::Encode));
        }
        assert_eq!(topic.try_publish(event(2))?.await?, at(0, 0));
        assert_clean(broker.close_async().await);
        Ok(())
    });
}

#[test]
fn undecodable_record_stops_partition_until_seek() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(2)).await?;
        topic.publish_to(0, event(0))?.await?;
        admin
            .context
            .publish("ringlog.t.0", "not JSON".into())
            .await?
            .await?;
        topic.publish_to(0, event(2))?.await?;

        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("m")?;
        assert_eq!(consume(&mut consumer, 1).await?, [0]);
        assert_eq!(
            consumer.recv_async(1).await.err(),
            Some(RecvError::Storage(Kind::Decode))
        );
        let diagnosis = group.diagnose(0)?;
        assert_eq!(
            (diagnosis.status, diagnosis.offset),
            (PartitionStatus::StorageFailed, 1)
        );
        assert_eq!(broker.storage_errors()[0].kind(), Kind::Decode);
        assert_eq!(group.lag_async().await?, 2);

        // The other partition continues.
        topic.publish_to(1, event(3))?.await?;
        wait_until("it delivers", async || {
            consume(&mut consumer, 1).await.ok() == Some(vec![3])
        })
        .await;

        group.seek_async(0, StartAt::Offset(2)).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [2]);
        assert_clean(broker.close_async().await);
        Ok(())
    });
}

#[test]
fn unsupported_settings_are_rejected() {
    run(async {
        let server = Server::start();
        let broker = Broker::new();
        assert_invalid(open(&broker, keyed(1)).await, "broker");
        let config = settings("a").session_timeout(millis(499));
        assert_invalid(
            broker.connect_async(server.url(), config).await,
            "session_timeout",
        );
        broker.connect_async(server.url(), settings("a")).await?;
        assert_invalid(broker.connect(server.url(), settings("a")), "broker");
        assert_invalid(broker.connect("127.0.0.1:1", settings("a")), "broker");
        assert_invalid(broker.connect("ftp://host", settings("a")), "addresses");
        let no_addresses = Vec::<String>::new();
        assert_invalid(broker.connect(no_addresses, settings("a")), "addresses");

        for name in ["", "a.b", "a b", "a*", "é"] {
            assert_invalid(
                broker.remote_topic_async(name, keyed(1).durable()).await,
                "topic name",
            );
        }
        assert_invalid(
            broker
                .remote_topic_async("t", TopicConfig::<Event>::new())
                .await,
            "durable",
        );
        let priorities = TopicConfig::new().priorities([2, 1], |_| 0);
        assert_invalid(open(&broker, priorities).await, "priorities");
        let delayed = keyed(1).delay_capacity(8192);
        assert_invalid(open(&broker, delayed).await, "delay_capacity");
        let prepared = keyed(1).factory(|| event(0));
        assert_invalid(open(&broker, prepared).await, "factory");

        let topic = open(&broker, keyed(2)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        assert_invalid(
            topic.group_async("a.b", GroupConfig::earliest()).await,
            "group name",
        );
        for (config, field) in [
            (GroupConfig::earliest().after(["g"]), "after"),
            (
                GroupConfig::earliest().overflow(Overflow::DropOldest(1)),
                "overflow",
            ),
            (
                GroupConfig::earliest().offset_store(MemoryOffsetStore::new()),
                "offset_store",
            ),
            (GroupConfig::earliest().ephemeral(), "ephemeral"),
            (GroupConfig::earliest().halt_on_failure(), "halt_on_failure"),
            (
                GroupConfig::earliest().dead_letter_capacity(1024),
                "dead_letter_capacity",
            ),
        ] {
            assert_invalid(topic.group_async("h", config).await, field);
        }
        assert_invalid(
            topic
                .group_async("g", GroupConfig::earliest().filter(|_| true))
                .await,
            "filter",
        );
        assert_eq!(topic.find_group("g")?.name(), "g");
        assert!(matches!(
            topic.find_group("h"),
            Err(Error::GroupNotFound(_))
        ));
        assert_invalid(
            group.consumer(MemberConfig::new("m").partitions([0])),
            "partitions",
        );
        Ok(())
    });
}

/// A payload whose next destructor rejects the receipt in [`REJECT_ON_DROP`].
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Rejecting(u64);

static REJECT_ON_DROP: Mutex<Option<Receipt>> = Mutex::new(None);

impl Drop for Rejecting {
    fn drop(&mut self) {
        let receipt = REJECT_ON_DROP.lock().unwrap().take();

        if let Some(receipt) = receipt {
            let _ = receipt.nack(Failure::reject("invalid"));
        }
    }
}

#[test]
fn rejection_while_the_owner_restarts_leaves_no_dead_letter_without_a_payload() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("p")).await?;
        let config = TopicConfig::<Rejecting>::new().durable();
        let topic = broker.remote_topic_async("t", config).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;

        drop(topic.publish_async(Rejecting(0)).await.ok());
        let mut consumer = group.consumer("m")?;
        let receipt = consumer.recv_async(1).await?.detach();
        assert!(consumer.try_recv(1).is_err());

        // The owner drops its decoded copy after it has discarded the fetched records, and before
        // it fences their deliveries.
        *REJECT_ON_DROP.lock().unwrap() = Some(receipt);
        group.seek_all_async(StartAt::Earliest).await?;
        consumer.recv_async(1).await?.ack()?;

        assert!(REJECT_ON_DROP.lock().unwrap().is_none());
        assert_eq!(group.dead_letters_async(None, usize::MAX).await?.len(), 0);
        Ok(())
    });
}

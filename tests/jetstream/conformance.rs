//! One suite for in-memory, durable and JetStream topics (A-E7).
//!
//! Each behavior is written once and runs on all three. A test that reads `Fixture::backend`
//! describes a difference between them. Only the publish methods that return at once are specific
//! to local or remote topics.

use std::sync::{Arc, mpsc};

use futures::future::try_join_all;
use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::{Closed, Full, PartitionNotFound};
use ringlog::admin::Admin;
use ringlog::config::RetentionPolicy;
use ringlog::config::presets::Crc32;
use ringlog::durable::StorageConfig;
use ringlog::error::SettleError;
use ringlog::jetstream::RemoteTopic;
use ringlog::stats::{BrokerState, PartitionStatus, RedriveRefusal};
use ringlog::testing::{BlockingHandler, FlakyHandler, RecordingHandler};
use ringlog::{
    AnyTopic, Batch, Broker, DeadLetter, DeliveryOrder, Error, Failure, Group, GroupConfig,
};
use ringlog::{PublishError, Record, RecvError, RetryPolicy, StartAt};
use ringlog::{Topic, TopicConfig};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::nats::Server;
use crate::support::take_dead_letters;
use crate::support::{
    self, CloseResultExt, Event, TestResult, WATCHDOG, assert_clean, assert_once_in_key_order,
};
use crate::support::{at, consume, event, events, keyed_and_waiting, millis, receive, wait_until};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Backend {
    Memory,
    Durable,
    JetStream,
}

struct Fixture {
    backend: Backend,
    broker: Broker,
    _server: Option<Server>,
    _directory: TempDir,
}

/// Runs a test on each backend.
fn on_each_backend(test: impl AsyncFn(&Fixture) -> TestResult) {
    on_each_local_backend(&test);
    Fixture::run(Backend::JetStream, &test);
}

fn on_each_local_backend(test: impl AsyncFn(&Fixture) -> TestResult) {
    Fixture::run(Backend::Memory, &test);
    Fixture::run(Backend::Durable, &test);
}

impl Fixture {
    fn run(backend: Backend, test: impl AsyncFnOnce(&Self) -> TestResult) {
        println!("running on {backend:?}");

        support::run(async {
            let directory = tempfile::tempdir()?;
            let mut server = None;
            let broker = match backend {
                Backend::Memory => Broker::with_config(support::broker_config()),
                Backend::Durable => {
                    let storage = StorageConfig::new(directory.path());
                    Broker::open_with_config(storage, support::broker_config())?
                }
                Backend::JetStream => {
                    let url = server.insert(Server::start()).url();
                    support::connect(&url, support::settings("a")).await?
                }
            };

            let fixture = Self {
                backend,
                broker,
                _server: server,
                _directory: directory,
            };
            test(&fixture).await
        });
    }

    fn local_topic(
        &self,
        name: &str,
        mut config: TopicConfig<Event>,
    ) -> Result<Topic<Event>, Error> {
        if self.backend == Backend::Durable {
            config = config.durable();
        }
        self.broker.create_topic(name, config)
    }

    async fn remote_topic(
        &self,
        name: &str,
        config: TopicConfig<Event>,
    ) -> Result<RemoteTopic<Event>, Error> {
        self.broker.remote_topic_async(name, config.durable()).await
    }

    async fn topic(&self, name: &str, config: TopicConfig<Event>) -> Result<Events, Error> {
        if self.backend == Backend::JetStream {
            Ok(Arc::new(self.remote_topic(name, config).await?))
        } else {
            Ok(Arc::new(self.local_topic(name, config)?))
        }
    }

    /// Returns the settings of a topic that can replay. Only a topic in memory must ask for that.
    fn replayable(&self, partitions: u32) -> TopicConfig<Event> {
        let config = keyed_and_waiting(partitions);

        match self.backend {
            Backend::Memory => config.retention(RetentionPolicy::Recent),
            Backend::Durable | Backend::JetStream => config,
        }
    }

    /// Creates the topic `t` with one partition and the events `0..count`, and its group `g`.
    async fn filled(&self, count: u64, config: Config) -> TestResult<(Events, Group<Event>)> {
        self.filled_with(keyed_and_waiting(1), count, config).await
    }

    async fn filled_with(
        &self,
        topic: TopicConfig<Event>,
        count: u64,
        config: Config,
    ) -> TestResult<(Events, Group<Event>)> {
        let topic = self.topic("t", topic).await?;
        publish_all(&*topic, 0..count).await?;

        let group = topic.declare_group_async("g", config).await?;
        Ok((topic, group))
    }

    async fn drain(&self) {
        assert!(
            self.broker.drain_async(WATCHDOG).await.is_ok(),
            "{:?}",
            self.broker.stats()
        );
    }
}

type Events = Arc<dyn AnyTopic<Event>>;
type Config = GroupConfig<Event>;

trait Handler: FnMut(Record<'_, Event>) -> Result<(), Failure> + Send + 'static {}
impl<F: FnMut(Record<'_, Event>) -> Result<(), Failure> + Send + 'static> Handler for F {}

/// Publishes events, and waits until groups can read them. They are stored in this order unless the
/// topic is full.
async fn publish_all(
    topic: &dyn AnyTopic<Event>,
    ids: impl IntoIterator<Item = u64>,
) -> Result<(), Error> {
    // A remote topic keeps the order across keys only while no key repeats.
    for events in events(ids).chunk_by(|_, next| next.key != 0) {
        try_join_all(
            events
                .iter()
                .map(|&event| topic.publish_confirmed_async(event)),
        )
        .await?;
    }
    Ok(())
}

#[derive(Clone, Serialize, Deserialize)]
struct Purchase {
    customer: String,
    cents: i64,
}

/// A small program with a retry policy and a dead letter, from the point at which it has a topic.
fn quick_start(broker: &Broker, orders: &impl AnyTopic<Purchase>) -> TestResult {
    let retry = RetryPolicy::exponential(3, millis(10));
    let billing = orders.declare_group("billing", GroupConfig::earliest().retry(retry))?;
    billing.subscribe("worker", |purchase| {
        if purchase.cents < 0 {
            return Err(Failure::reject("negative amount"));
        }
        Ok(())
    })?;

    for (customer, cents) in [("alice", 1250), ("bob", -1)] {
        let customer = customer.into();
        orders.publish_confirmed(Purchase { customer, cents })?;
    }

    assert_clean(broker.close_timeout(WATCHDOG));
    assert_eq!(billing.stats().counters.acked, 1);

    let [dead] = &billing.dead_letters(None, usize::MAX)?[..] else {
        panic!("expected one dead letter")
    };
    assert_eq!(dead.payload().unwrap().customer, "bob");
    Ok(())
}

// R11
#[test]
fn quick_start_runs_on_each_backend() {
    on_each_backend(
        async |Fixture {
                   backend, broker, ..
               }| {
            let config = TopicConfig::<Purchase>::new()
                .partitions(4)
                .key(|purchase| &purchase.customer);

            match backend {
                Backend::Memory => quick_start(broker, &broker.create_topic("orders", config)?),
                Backend::Durable => {
                    quick_start(broker, &broker.create_topic("orders", config.durable())?)
                }
                Backend::JetStream => quick_start(
                    broker,
                    &broker
                        .remote_topic_async("orders", config.durable())
                        .await?,
                ),
            }
        },
    );
}

#[test]
fn blocking_calls_match_their_async_forms() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled_with(fixture.replayable(1), 3, Config::earliest())
            .await?;
        assert_eq!(group.lag()?, 3);

        let subscription = group.subscribe("m", |_| Err(Failure::reject("invalid")))?;
        fixture.drain().await;
        assert_eq!(subscription.dead_letters(None, usize::MAX)?.len(), 3);

        group.pause();
        assert_eq!(
            group.delete_dead_letters(
                group
                    .dead_letters(None, usize::MAX)?
                    .iter()
                    .flat_map(DeadLetter::id)
            )?,
            3
        );
        assert!(group.dead_letters(None, usize::MAX)?.is_empty());

        assert_eq!(group.seek(0, StartAt::Offset(2))?, 2);
        assert_eq!(group.lag()?, 1);
        group.seek_all(StartAt::Earliest)?;
        assert_eq!(group.lag()?, 3);

        group.resume();
        Ok(())
    });
}

#[test]
fn calls_that_a_backend_lacks_are_rejected() {
    fn rejected<T>(result: Result<T, Error>) -> Option<&'static str> {
        match result {
            Ok(_) => None,
            Err(Error::InvalidConfig { field, .. }) => Some(field),
            Err(error) => panic!("unexpected error: {error}"),
        }
    }

    on_each_backend(async |fixture| {
        let (_topic, group) = fixture.filled(1, Config::earliest()).await?;

        let results = [
            rejected(group.owners_async().await),
            rejected(group.delivery_state(at(0, 0))),
            rejected(group.for_each_unacked(|_| {})),
            rejected(group.commit(0, 0, 1)),
            rejected(group.save_offsets_async().await),
            rejected(group.delete_async().await),
            rejected(fixture.broker.delete_topic("t")),
        ];
        let expected: &[&str] = match fixture.backend {
            Backend::Memory => &["owners", "offset_store"],
            Backend::Durable => &["owners"],
            Backend::JetStream => &[
                "delivery_state",
                "for_each_unacked",
                "commit",
                "save_offsets",
                "delete",
                "delete",
            ],
        };
        assert_eq!(Vec::from_iter(results.into_iter().flatten()), expected);
        Ok(())
    });
}

/// A-2, A-42, A-43, A-75, B-38: the default and a chosen partitioner route as they do in memory.
#[test]
fn keys_select_partitions() {
    on_each_backend(async |fixture| {
        let reference = Broker::new();
        for (name, config) in [
            ("default", keyed_and_waiting(5)),
            ("crc32", keyed_and_waiting(5).partitioner(Crc32::new())),
        ] {
            let expected = reference.create_topic(name, config.clone())?;
            let topic = fixture.topic(name, config).await?;
            assert_eq!((topic.name(), topic.partitions()), (name, 5));
            for event in events(0..24) {
                let position = expected.publish(event)?;
                let partition = topic.partition_for(&event);
                assert_eq!(partition, Some(position.partition));
                assert_eq!(topic.publish_confirmed_async(event).await?, position);
            }
        }
        Ok(())
    });
}

/// A-40, B-2.
#[test]
fn records_without_key_rotate() {
    /// `publish_to` publishes to partition 2, which must not advance the rotation.
    async fn check(topic: &dyn AnyTopic<Event>, publish_to: impl FnOnce() -> bool) -> TestResult {
        for expected in [at(0, 0), at(1, 0), at(2, 0), at(0, 1)] {
            assert_eq!(topic.publish_confirmed_async(event(0)).await?, expected);
        }

        assert!(publish_to());
        assert_eq!(topic.publish_confirmed_async(event(0)).await?, at(1, 1));
        assert_eq!(topic.publish_confirmed_async(event(0)).await?, at(2, 2));
        Ok(())
    }

    on_each_local_backend(async |fixture| {
        let topic = fixture.local_topic("t", TopicConfig::new().partitions(3))?;
        check(&topic, || topic.publish_to(2, event(0)).is_ok()).await
    });
    Fixture::run(Backend::JetStream, async |fixture| {
        let topic = fixture
            .remote_topic("t", TopicConfig::new().partitions(3))
            .await?;
        check(&topic, || topic.publish_to(2, event(0)).is_ok()).await
    });
}

/// Adds a member that passes its records to the inbox.
type Join = fn(&Group<Event>, &str, DeliveryOrder, &Inbox) -> Result<(), Error>;

/// Records events, after failing the first attempt of every seventh one.
#[derive(Clone, Default)]
struct Inbox(RecordingHandler<Event>);

impl Inbox {
    fn handler(&self) -> impl Handler + use<> {
        let mut record = self.0.handler();
        move |event: Record<'_, Event>| match (event.id % 7, event.attempt()) {
            (0, 1) => Err("the first attempt fails".into()),
            _ => record(event),
        }
    }

    fn settle(&self, batch: &Batch<'_, Event>, order: DeliveryOrder) {
        for event in batch {
            let result = self.handler()(event);
            let failed = result.is_err();
            batch.settle(event.offset(), result).unwrap();
            // In partition order, a nack takes back the rest of the batch.
            if failed && order == DeliveryOrder::Partition {
                break;
            }
        }
    }
}

/// A-5, A-9, A-13, B-18: two members process each record once, in every order and capacity.
async fn delivers(fixture: &Fixture, join: Join) -> TestResult {
    const COUNT: u64 = 48;
    let orders = [
        DeliveryOrder::Partition,
        DeliveryOrder::Key,
        DeliveryOrder::Shared,
    ];
    let cases = orders
        .into_iter()
        .flat_map(|order| [1, 2, 3, 1000].map(|size| (order, size)));
    let cases = try_join_all(cases.map(async |(order, capacity)| {
        let name = format!("{order:?}-{capacity}");
        let topic = fixture
            .topic(&name, keyed_and_waiting(2).capacity(capacity))
            .await?;
        let config = Config::earliest()
            .order(order)
            .retry(RetryPolicy::immediate(2));
        let (group, inbox) = (
            topic.declare_group_async("g", config).await?,
            Inbox::default(),
        );
        join(&group, "first", order, &inbox)?;
        join(&group, "second", order, &inbox)?;
        publish_all(&*topic, 0..COUNT).await?;
        Ok::<_, Error>((order, group, inbox))
    }))
    .await?;
    fixture.drain().await;
    for (order, group, inbox) in cases {
        let (stats, mut received) = (group.stats(), inbox.0.payloads());
        println!("checking {}", stats.topic);
        if order == DeliveryOrder::Shared {
            received.sort();
        }
        assert_once_in_key_order(&received, COUNT);
        assert_eq!(
            (stats.counters.acked, stats.counters.retried),
            (COUNT, COUNT.div_ceil(7))
        );
        assert!(stats.is_consistent(), "{stats:?}");
    }
    assert_clean(fixture.broker.close_async().await);
    Ok(())
}

/// A-4.
#[test]
fn push_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, _, inbox| {
            group.subscribe(name, inbox.handler()).map(drop)
        })
        .await
    });
}

#[test]
fn batch_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, order, inbox| {
            let inbox = inbox.clone();
            let handler = move |batch: &Batch<'_, Event>| {
                inbox.settle(batch, order);
                Ok(())
            };
            group.subscribe_batch(name, handler).map(drop)
        })
        .await
    });
}

/// A-53.
#[test]
fn per_partition_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, _, inbox| {
            let factory = |partition| {
                let mut handler = inbox.handler();
                move |event: Record<'_, Event>| {
                    assert_eq!(event.partition(), partition);
                    handler(event)
                }
            };
            group.subscribe_per_partition(name, factory).map(drop)
        })
        .await
    });
}

/// B-5, B-6.
#[test]
fn pull_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, order, inbox| {
            let (mut consumer, inbox) = (group.consumer(name)?, inbox.clone());
            std::thread::spawn(move || {
                while let Ok(batch) = consumer.recv(5) {
                    inbox.settle(&batch, order);
                }
            });
            Ok(())
        })
        .await
    });
}

#[test]
fn stream_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, _, inbox| {
            let mut handler = inbox.handler();
            tokio::spawn(
                group
                    .consumer(name)?
                    .into_stream()
                    .map(Result::unwrap)
                    .for_each(move |delivery| {
                        let result = handler(delivery.as_record());
                        async { delivery.settle(result).unwrap() }
                    }),
            );
            Ok(())
        })
        .await
    });
}

#[test]
fn run_delivers() {
    on_each_backend(async |fixture| {
        delivers(fixture, |group, name, _, inbox| {
            let inbox = inbox.clone();
            tokio::spawn(group.consumer(name)?.run(4, move |event| {
                let mut handler = inbox.handler();
                async move {
                    tokio::task::yield_now().await;
                    handler(event.as_record())
                }
            }));
            Ok(())
        })
        .await
    });
}

/// B-18: in key order, a record waits for its own key only.
#[test]
fn key_order_delays_only_one_key() {
    on_each_backend(async |fixture| {
        let (topic, group) = fixture
            .filled(0, Config::earliest().order(DeliveryOrder::Key))
            .await?;
        assert_eq!(event(0).key, event(16).key);
        publish_all(&*topic, [0, 16, 1]).await?;
        let mut consumer = group.consumer("m")?;
        let (id, first) = receive(&mut consumer).await?;
        assert_eq!((id, consume(&mut consumer, 1).await?), (0, vec![1]));
        assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
        first.ack()?;
        assert_eq!(consume(&mut consumer, 1).await?, [16]);
        Ok(())
    });
}

/// A-5, A-6, C-1.
#[test]
fn groups_are_independent() {
    on_each_backend(async |fixture| {
        let (topic, fast) = fixture.filled(3, Config::earliest()).await?;
        let slow = topic
            .declare_group_async("slow", Config::earliest())
            .await?;
        let (mut fast_member, mut slow_member) = (fast.consumer("m")?, slow.consumer("m")?);
        let (_, unacked) = receive(&mut slow_member).await?;
        assert_eq!(consume(&mut fast_member, 3).await?, [0, 1, 2]);
        assert_eq!((fast.lag_async().await?, slow.lag_async().await?), (0, 3));
        unacked.ack()?;
        assert_eq!(consume(&mut slow_member, 2).await?, [1, 2]);
        Ok(())
    });
}

/// A-21, B-14, B-20: a group's start is fixed when it is created, before it has members.
#[test]
fn start_positions() {
    on_each_backend(async |fixture| {
        let (topic, _) = fixture.filled(10, Config::earliest()).await?;

        // This creates nothing, so the first group below can have the same name and another start.
        let beyond = topic
            .declare_group_async("g0", Config::new(StartAt::Offset(11)))
            .await
            .map(drop);
        assert!(
            matches!(beyond, Err(Error::OffsetOutOfRange { offset: 11, .. })),
            "{beyond:?}"
        );

        let mut groups = Vec::new();
        for (start, first) in [
            (StartAt::Earliest, 0),
            (StartAt::Latest, 10),
            (StartAt::Offset(4), 4),
            (StartAt::Offset(10), 10),
            (StartAt::LastN(3), 7),
            (StartAt::LastN(99), 0),
        ] {
            let name = format!("g{}", groups.len());
            groups.push((
                topic.declare_group_async(&name, Config::new(start)).await?,
                start,
                first,
            ));
        }
        publish_all(&*topic, 10..12).await?;
        for (group, start, first) in groups {
            assert_eq!(group.lag_async().await?, 12 - first, "{start:?}");
            let batch_start = receive(&mut group.consumer("m")?).await?.0;
            assert_eq!(batch_start, first, "{start:?}");
        }
        Ok(())
    });
}

/// A-8, C-E1.
#[test]
fn start_and_seek_by_time() {
    on_each_backend(async |fixture| {
        let topic = fixture
            .topic("t", fixture.replayable(1).timestamps())
            .await?;
        let group = topic.declare_group_async("g", Config::earliest()).await?;
        let (mut consumer, mut times) = (group.consumer("m")?, Vec::new());
        // Timestamps are coarse, so publish until three records have different ones.
        for id in 0.. {
            topic.publish_confirmed_async(event(id)).await?;
            let batch = consumer.recv_async(1).await?;
            times.push((batch.iter().next().unwrap().timestamp().unwrap(), id));
            batch.ack()?;
            times.dedup_by_key(|(time, _)| *time);
            if times.len() == 3 {
                break;
            }
            tokio::time::sleep(millis(2)).await;
        }
        let (time, offset) = times[1];
        let late = topic
            .declare_group_async("late", Config::new(StartAt::Time(time)))
            .await?;
        assert_eq!(receive(&mut late.consumer("m")?).await?.0, offset);

        let future = StartAt::Time(time.saturating_add(100 * WATCHDOG));
        assert_eq!(group.seek_async(0, future).await?, times[2].1 + 1);
        assert_eq!(group.seek_async(0, StartAt::Time(time)).await?, offset);
        assert_eq!(consume(&mut consumer, 1).await?, [offset]);
        Ok(())
    });
}

/// A-37, A-56, C-17.
#[test]
fn retry_keeps_order() {
    on_each_backend(async |fixture| {
        let config = Config::earliest().retry(RetryPolicy::exponential(3, millis(1)));
        let (_topic, group) = fixture.filled(2, config).await?;
        let (sender, calls) = mpsc::channel();
        group.subscribe("m", move |event: Record<'_, Event>| {
            sender.send((event.id, event.attempt()))?;
            if event.id == 0 && event.attempt() < 3 {
                Err("not yet".into())
            } else {
                Ok(())
            }
        })?;
        fixture.drain().await;
        assert_eq!(
            calls.try_iter().collect::<Vec<_>>(),
            [(0, 1), (0, 2), (0, 3), (1, 1)]
        );
        assert_eq!(
            (
                group.stats().counters.retried,
                group.dead_letters_async(None, usize::MAX).await?.len()
            ),
            (2, 0)
        );
        Ok(())
    });
}

/// B-7: a nack and a drop use an attempt, and a release does not.
#[test]
fn nack_and_drop_redeliver() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled(2, Config::earliest().retry(RetryPolicy::unlimited()))
            .await?;
        let mut consumer = group.consumer("m")?;
        receive(&mut consumer).await?.1.nack("failed")?;
        drop(receive(&mut consumer).await?);
        receive(&mut consumer).await?.1.release()?;
        let batch = consumer.recv_async(1).await?;
        assert_eq!(
            batch.iter().map(|event| (event.id, event.attempt())).next(),
            Some((0, 3))
        );
        Ok(())
    });
}

/// A-56, C-25, R2.
#[test]
fn panic_is_a_failure() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled(3, Config::earliest().retry(RetryPolicy::immediate(2)))
            .await?;
        group.subscribe("m", |event: Record<'_, Event>| {
            assert!(event.id != 1, "a bug in the handler");
            Ok(())
        })?;
        fixture.drain().await;
        let [dead] = &group.dead_letters_async(None, usize::MAX).await?[..] else {
            panic!("expected one dead letter")
        };
        assert_eq!(
            (dead.payload(), dead.attempts(), dead.kind()),
            (Some(&event(1)), 2, "Panic")
        );
        assert!(
            dead.error().to_string().contains("a bug in the handler"),
            "{dead}"
        );
        assert_eq!(group.stats().counters.acked, 2);
        Ok(())
    });
}

/// B-8, B-E5, R2.
#[test]
fn expired_lease_fences_ack() {
    on_each_backend(async |fixture| {
        let config = Config::earliest()
            .order(DeliveryOrder::Shared)
            .lease(millis(50));
        let (_topic, group) = fixture
            .filled(1, config.retry(RetryPolicy::unlimited()))
            .await?;
        let (mut slow, mut healthy) = (group.consumer("slow")?, group.consumer("healthy")?);
        let (_, late) = receive(&mut slow).await?;
        let batch = healthy.recv_async(1).await?;
        assert_eq!(batch.iter().next().unwrap().attempt(), 2);
        assert_eq!(late.ack(), Err(SettleError::Fenced));
        assert_eq!(group.lag_async().await?, 1);
        batch.release().ok();
        // On a busy machine, the healthy member's lease can expire too.
        while receive(&mut healthy).await?.1.ack().is_err() {}
        assert_eq!(group.lag_async().await?, 0);
        Ok(())
    });
}

/// A-10, A-27, A-28, C-18.
#[test]
fn dead_letter_has_payload_and_error() {
    on_each_backend(async |fixture| {
        let config = Config::earliest().retry(RetryPolicy::immediate(3));
        let (topic, group) = fixture.filled(4, config).await?;
        let other = topic.declare_group_async("other", Config::latest()).await?;
        let before = fixture.broker.now();
        group.subscribe("m", |event: Record<'_, Event>| match event.id {
            1 => Err("x".parse::<u8>().unwrap_err().into()),
            2 => Err(Failure::reject("première ligne\r\nsecond: line")),
            _ => Ok(()),
        })?;
        fixture.drain().await;

        let dead = group.dead_letters_async(None, usize::MAX).await?;
        let summary = |dead: &DeadLetter<Event>| {
            assert_eq!((dead.topic(), dead.group()), ("t", "g"));
            assert!((before..=fixture.broker.now()).contains(&dead.failed_at()));
            (
                dead.position(),
                dead.payload().copied(),
                dead.attempts(),
                dead.error().to_string(),
            )
        };
        // JetStream stores the error in a header, which cannot contain a line break.
        let line_break = if fixture.backend == Backend::JetStream {
            "  "
        } else {
            "\r\n"
        };
        let expected = [
            (
                at(0, 1),
                Some(event(1)),
                3,
                "invalid digit found in string".to_owned(),
            ),
            (
                at(0, 2),
                Some(event(2)),
                1,
                format!("première ligne{line_break}second: line"),
            ),
        ];
        assert_eq!(dead.iter().map(summary).collect::<Vec<_>>(), expected);
        assert!(
            dead[0].kind().ends_with("ParseIntError"),
            "{}",
            dead[0].kind()
        );
        assert!(take_dead_letters(&other).await?.is_empty());
        assert_eq!(
            take_dead_letters(&group)
                .await?
                .iter()
                .map(summary)
                .collect::<Vec<_>>(),
            expected
        );
        assert!(group.dead_letters_async(None, usize::MAX).await?.is_empty());
        Ok(())
    });
}

/// B-E2.
#[test]
fn hook_receives_dead_letters() {
    on_each_backend(async |fixture| {
        let (sender, hooked) = mpsc::channel();
        let config = Config::earliest().retry(RetryPolicy::immediate(1));
        let config = config.on_dead_letter(move |dead| sender.send(dead).unwrap());
        let (_topic, group) = fixture.filled(3, config).await?;
        group.subscribe(
            "m",
            FlakyHandler::new(0)
                .poison(|event: &Event| event.id == 1)
                .handler(),
        )?;
        fixture.drain().await;
        assert_eq!(group.dead_letters_async(None, usize::MAX).await?.len(), 1);
        assert_clean(fixture.broker.close_async().await);
        let hooked: Vec<_> = hooked
            .try_iter()
            .map(|d| (d.position(), d.payload().copied()))
            .collect();
        assert_eq!(hooked, [(at(0, 1), Some(event(1)))]);
        Ok(())
    });
}

#[test]
fn dead_letters_are_read_in_pages_and_deleted_by_id() {
    on_each_backend(async |fixture| {
        let (topic, group) = fixture.filled(5, Config::earliest()).await?;
        let other = topic.declare_group_async("h", Config::earliest()).await?;
        for group in [&group, &other] {
            group.subscribe("m", |_| Err(Failure::reject("no")))?;
        }
        fixture.drain().await;

        let page = async |after, limit| -> TestResult<Vec<u64>> {
            let page = group.dead_letters_async(after, limit).await?;
            Ok(page.iter().map(|dead| dead.position().offset).collect())
        };
        let ids = Vec::from_iter(
            group
                .dead_letters(None, usize::MAX)?
                .iter()
                .flat_map(DeadLetter::id),
        );
        assert_eq!(page(None, 2).await?, [0, 1]);
        assert_eq!(page(Some(ids[1]), 2).await?, [2, 3]);
        assert_eq!(page(Some(ids[3]), 2).await?, [4]);
        assert!(page(None, 0).await?.is_empty());

        // An id survives a URL and JSON.
        let json = serde_json::to_string(&ids[4])?;
        assert_eq!(json, format!("\"{}\"", ids[4]));
        let selected = [ids[1].to_string().parse()?, serde_json::from_str(&json)?];
        assert_eq!(group.delete_dead_letters_async(selected).await?, 2);
        assert_eq!(group.delete_dead_letters(selected)?, 0);
        assert_eq!(page(Some(ids[1]), 9).await?, [2, 3]);

        let highest = u64::MAX.to_string().parse()?;
        assert_eq!(group.delete_dead_letters([highest])?, 0);
        assert!(page(Some(highest), 9).await?.is_empty());

        // The groups of a remote topic share one stream.
        let of_other = other.dead_letters(None, usize::MAX)?;
        group.delete_dead_letters(of_other.iter().flat_map(DeadLetter::id))?;
        assert_eq!(other.dead_letters(None, usize::MAX)?.len(), 5);
        Ok(())
    });
}

/// C-18.
#[test]
fn redrive_delivers_the_selected_dead_letters_to_the_members() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture.filled(4, Config::earliest()).await?;
        let rejecting = group.subscribe("m", |_| Err(Failure::reject("unavailable")))?;
        fixture.drain().await;
        rejecting.stop_async().await;

        let ids = Vec::from_iter(
            group
                .dead_letters(None, usize::MAX)?
                .iter()
                .flat_map(DeadLetter::id),
        );
        for _ in 0..2 {
            let report = group.redrive_async(ids[..3].to_vec()).await?;
            assert_eq!((report.accepted, report.refused), (3, vec![]));
        }

        let (sender, received) = mpsc::channel();
        group.subscribe("n", move |record: Record<'_, Event>| {
            sender.send((record.id, record.attempt()))?;
            match record.id {
                1 => Err(Failure::reject("again")),
                _ => Ok(()),
            }
        })?;
        fixture.drain().await;
        assert!(received.try_iter().eq([(0, 1), (1, 1), (2, 1)]));

        // Each failure replaces the dead letter.
        for _ in 0..2 {
            let [untouched, new] = &group.dead_letters_async(None, usize::MAX).await?[..] else {
                panic!("expected two dead letters")
            };
            assert_eq!(untouched.id(), Some(ids[3]));
            assert_eq!(
                (new.position(), &*new.error().to_string()),
                (at(0, 1), "again")
            );

            let report = group.redrive([ids[1]].into_iter().chain(new.id()))?;
            assert_eq!(report.refused, [(ids[1], RedriveRefusal::NotFound)]);
            fixture.drain().await;
            assert!(received.try_iter().eq([(1, 1)]));
        }
        Ok(())
    });
}

#[test]
fn ack_of_a_redriven_record_removes_all_of_its_dead_letters() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled_with(fixture.replayable(1), 2, Config::earliest())
            .await?;
        let (sender, received) = mpsc::channel();
        let mut calls = 0;
        group.subscribe("m", move |record: Record<'_, Event>| {
            calls += 1;
            if calls <= 6 {
                return Err(Failure::reject("no"));
            }
            Ok(sender.send(record.id)?)
        })?;

        for _ in 0..2 {
            fixture.drain().await;
            group.seek_async(0, StartAt::Earliest).await?;
        }
        fixture.drain().await;

        let ids = || -> TestResult<Vec<_>> {
            let all = group.dead_letters(None, usize::MAX)?;
            Ok(all.iter().flat_map(DeadLetter::id).collect())
        };
        let all = ids()?;
        assert_eq!(group.redrive([all[2]])?.accepted, 1);
        fixture.drain().await;
        assert_eq!(ids()?, [all[1], all[3], all[5]]);

        assert_eq!(group.redrive(ids()?)?.accepted, 3);
        fixture.drain().await;
        assert_eq!(ids()?, []);
        assert!(received.try_iter().eq([0, 1]));
        Ok(())
    });
}

#[test]
fn redrive_delivers_the_records_of_a_key_in_offset_order() {
    on_each_backend(async |fixture| {
        let config = Config::earliest().order(DeliveryOrder::Key);
        let (_topic, group) = fixture
            .filled_with(fixture.replayable(1), 17, config)
            .await?;

        let (sender, received) = mpsc::channel();
        let mut calls = 0;
        group.subscribe("m", move |record: Record<'_, Event>| {
            if record.key != 0 {
                return Ok(());
            }

            calls += 1;
            if calls <= 2 {
                return Err(Failure::reject("no"));
            }
            Ok(sender.send(record.id)?)
        })?;
        fixture.drain().await;

        let dead_letters = group.dead_letters(None, usize::MAX)?;
        let newest_first = dead_letters.iter().rev().flat_map(DeadLetter::id);
        assert_eq!(group.redrive(newest_first)?.accepted, 2);

        fixture.drain().await;
        assert_eq!(Vec::from_iter(received.try_iter()), [0, 16]);
        Ok(())
    });
}

#[test]
fn seek_cancels_a_redrive() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled_with(fixture.replayable(1), 2, Config::earliest())
            .await?;
        let (sender, received) = mpsc::channel();
        group.subscribe("m", move |record: Record<'_, Event>| {
            sender.send(record.id)?;
            Err(Failure::reject("no"))
        })?;
        fixture.drain().await;

        group.pause();
        let ids = Vec::from_iter(
            group
                .dead_letters(None, usize::MAX)?
                .iter()
                .flat_map(DeadLetter::id),
        );
        assert_eq!(group.redrive(ids.clone())?.accepted, 2);
        group.seek_async(0, StartAt::Offset(1)).await?;
        let refused = group.redrive([ids[1]])?.refused;
        assert_eq!(refused, [(ids[1], RedriveRefusal::NotSettled)]);

        group.resume();
        fixture.drain().await;
        assert!(received.try_iter().eq([0, 1, 1]));
        assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 3);
        Ok(())
    });
}

#[test]
fn plan_of_a_seek_has_its_counters() {
    use DeliveryOrder::{Key, Partition, Shared};

    on_each_backend(async |fixture| {
        let config = fixture.replayable(2).timestamps();
        let topic = fixture.topic("t", config).await?;
        publish_all(&*topic, 0..32).await?;

        let admin = Admin::new(&fixture.broker);
        let time = admin.records("t", 0, Some(2), 1)?.records[0].timestamp;
        let seeks = [
            (None, StartAt::Earliest),
            (None, StartAt::Latest),
            (None, StartAt::LastN(2)),
            (None, StartAt::Time(time.unwrap())),
            (Some(0), StartAt::Offset(1)),
        ];

        for order in [Partition, Key, Shared] {
            for (index, (partition, to)) in seeks.into_iter().enumerate() {
                let name = format!("{order:?}-{index}");
                let retry = RetryPolicy::fixed(5, millis(3_600_000));
                let config = Config::earliest().order(order).retry(retry);
                let group = topic.declare_group_async(&name, config).await?;

                group.subscribe("m", |record: Record<'_, Event>| match record.offset() {
                    1 => Err("unavailable".into()),
                    _ => Ok(()),
                })?;

                wait_until("the other records wait for the failed ones", async || {
                    let stats = group.stats();
                    let waiting: u64 = stats.partitions.iter().map(|it| it.waiting).sum();
                    let is_quiet = order == Partition || waiting + stats.counters.acked == 32;

                    stats.counters.retried == 2 && is_quiet
                })
                .await;

                let plan = admin.plan_seek("t", &name, partition, to)?;
                admin.apply_seek("t", &name, &plan)?;

                let counters = group.stats().counters;
                let counted = (counters.skipped, counters.replayed);
                assert_eq!(counted, (plan.skipped, plan.replayed), "{order:?} {to:?}");
            }
        }
        Ok(())
    });
}

#[test]
fn records_are_found_by_their_key() {
    on_each_backend(async |fixture| {
        fixture.filled(100, Config::earliest()).await?;
        let admin = Admin::new(&fixture.broker);

        let mut expected = admin.records("t", 0, Some(0), 100)?.records;
        let key = expected[1].key.clone().unwrap();
        expected.retain(|record| record.key.as_ref() == Some(&key));

        let first = admin.search_records("t", 0, &key, 0, 1)?;
        let rest = admin.search_records("t", 0, &key, first.next, 100)?;
        assert_eq!([first.records, rest.records].concat(), expected);
        assert_eq!(rest.next, 100);
        Ok(())
    });
}

/// C-E3: the group also commits the filtered records at the end of the log.
#[test]
fn filter_skips_records() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled(9, Config::earliest().filter(|e| e.id % 3 == 0))
            .await?;
        let inbox = RecordingHandler::new();
        group.subscribe("m", inbox.handler())?;
        fixture.drain().await;
        assert_eq!(inbox.payloads(), events([0, 3, 6]));
        assert_eq!(
            (group.stats().counters.filtered, group.lag_async().await?),
            (6, 0)
        );
        Ok(())
    });
}

/// A-62.
#[test]
fn pause_stops_delivery() {
    on_each_backend(async |fixture| {
        let (topic, group) = fixture.filled(1, Config::earliest()).await?;
        let mut consumer = group.consumer("m")?;
        consume(&mut consumer, 1).await?;
        group.pause();
        publish_all(&*topic, 1..3).await?;
        wait_until("the records arrive", async || group.stats().lag == 2).await;
        assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
        assert_eq!(group.diagnose(0)?.status, PartitionStatus::Paused);
        group.resume();
        assert_eq!(consume(&mut consumer, 2).await?, [1, 2]);
        Ok(())
    });
}

/// A-8, A-17, A-18.
#[test]
fn seek_clamps_and_fences() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled_with(fixture.replayable(1), 10, Config::earliest())
            .await?;
        let mut consumer = group.consumer("m")?;
        consume(&mut consumer, 5).await?;
        let (_, late) = receive(&mut consumer).await?;
        assert_eq!(group.seek_async(0, StartAt::Offset(2)).await?, 2);
        assert_eq!(late.ack(), Err(SettleError::Fenced));
        assert_eq!(group.lag_async().await?, 8);
        assert_eq!(consume(&mut consumer, 2).await?, [2, 3]);

        assert_eq!(group.seek_async(0, StartAt::LastN(2)).await?, 8);
        assert_eq!(consume(&mut consumer, 1).await?, [8]);
        assert_eq!(group.seek_async(0, StartAt::Offset(99)).await?, 10);
        assert_eq!(group.lag_async().await?, 0);
        assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
        assert!(group.stats().is_consistent(), "{:?}", group.stats());
        Ok(())
    });
}

/// A-67, A-78.
#[test]
fn replay_redelivers_all_partitions() {
    on_each_backend(async |fixture| {
        let topic = fixture.topic("t", fixture.replayable(3)).await?;
        let (group, inbox) = (
            topic.declare_group_async("g", Config::earliest()).await?,
            RecordingHandler::new(),
        );
        group.subscribe("m", inbox.handler())?;
        publish_all(&*topic, 0..40).await?;
        fixture.drain().await;
        group.seek_all_async(StartAt::Earliest).await?;
        fixture.drain().await;
        assert_once_in_key_order(&inbox.payloads()[..40], 40);
        assert_once_in_key_order(&inbox.payloads()[40..], 40);
        Ok(())
    });
}

/// A-68, B-31.
#[test]
fn lag_follows_oldest_unacked() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture
            .filled(5, Config::earliest().order(DeliveryOrder::Shared))
            .await?;
        assert_eq!(group.lag_async().await?, 5);
        let mut consumer = group.consumer("m")?;
        consume(&mut consumer, 1).await?;
        let (_, oldest) = receive(&mut consumer).await?;
        consume(&mut consumer, 2).await?;
        assert_eq!(group.lag_async().await?, 4);
        oldest.ack()?;
        assert_eq!(group.lag_async().await?, 1);
        Ok(())
    });
}

/// A-7, A-38, B-35, C-19.
#[test]
fn next_member_resumes() {
    on_each_backend(async |fixture| {
        let (topic, group) = fixture.filled(5, Config::earliest()).await?;
        let inbox = RecordingHandler::new();
        let first = group.subscribe("first", inbox.handler())?;
        first.unsubscribe(WATCHDOG)?;
        assert_eq!(inbox.payloads(), events(0..5));
        publish_all(&*topic, 5..8).await?;
        assert_eq!(consume(&mut group.consumer("second")?, 1).await?, [5]);
        assert_eq!(consume(&mut group.consumer("third")?, 2).await?, [6, 7]);
        assert_eq!(group.stats().counters.acked, 8);
        Ok(())
    });
}

/// A-69.
#[test]
fn drain_waits_for_acks() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture.filled(1, Config::earliest()).await?;
        let mut consumer = group.consumer("m")?;
        let (_, receipt) = receive(&mut consumer).await?;
        assert!(matches!(
            fixture.broker.drain_async(millis(200)).await,
            Err(Error::TimedOut)
        ));
        receipt.ack()?;
        fixture.drain().await;
        Ok(())
    });
}

/// A-12, A-70, C-20: the close does not depend on an earlier flush or drain.
#[test]
fn close_delivers_accepted_records() {
    on_each_backend(async |fixture| {
        let topic = fixture.topic("t", keyed_and_waiting(4)).await?;
        let inbox = RecordingHandler::new();
        topic
            .declare_group_async("g", Config::earliest())
            .await?
            .subscribe("m", inbox.handler())?;
        let mut idle = topic
            .declare_group_async("idle", Config::earliest().filter(|_| false))
            .await?
            .consumer("m")?;
        let idle = tokio::spawn(async move { idle.recv_async(1).await.err() });
        for event in events(0..200) {
            // The first poll may yield. The second has published the record, so dropping the future
            // only ends the wait.
            let mut publish = tokio::task::unconstrained(topic.publish_confirmed_async(event));
            (0..2)
                .find_map(|_| (&mut publish).now_or_never())
                .transpose()?;
        }
        assert_clean(fixture.broker.close_async().await);
        assert_once_in_key_order(&inbox.payloads(), 200);
        assert_eq!(idle.await?, Some(RecvError::Closed));
        assert_eq!(fixture.broker.state(), BrokerState::Stopped);
        Ok(())
    });
}

/// A-12: a stage forwards its backlog during the close, through a topic of capacity 2.
#[test]
fn close_drains_pipeline() {
    on_each_backend(async |fixture| {
        let (_topic, stage) = fixture.filled(50, Config::earliest()).await?;
        let (results, inbox) = (
            fixture.topic("r", keyed_and_waiting(2).capacity(2)).await?,
            RecordingHandler::new(),
        );
        results
            .declare_group_async("sink", Config::earliest())
            .await?
            .subscribe("m", inbox.handler())?;
        let broker = fixture.broker.clone();
        stage.subscribe("m", move |event: Record<'_, Event>| {
            while broker.state() == BrokerState::Running {
                std::thread::sleep(millis(1));
            }
            results.publish_confirmed(*event)?;
            Ok(())
        })?;
        assert_clean(fixture.broker.close_async().await);
        assert_once_in_key_order(&inbox.payloads(), 50);
        Ok(())
    });
}

/// C-27.
#[test]
fn close_timeout_reports_unacked() {
    on_each_backend(async |fixture| {
        let (_topic, group) = fixture.filled(3, Config::earliest()).await?;
        let stuck = BlockingHandler::new();
        group.subscribe("m", stuck.handler())?;
        assert!(stuck.wait_for(1, WATCHDOG));
        let report = fixture
            .broker
            .close_timeout_async(millis(50))
            .await
            .into_report();
        assert_eq!(
            (report.is_drained(), report.unacked()),
            (false, 3),
            "{report}"
        );
        Ok(())
    });
}

/// A-64, R5.
#[test]
fn publish_errors_return_value() {
    fn check(missing_partition: PublishError<Event>, after_close: [PublishError<Event>; 4]) {
        let error = missing_partition;
        assert!(
            matches!(error.kind, PartitionNotFound { partition: 2, .. }),
            "{error}"
        );
        assert_eq!(error.into_value(), event(1));

        for error in after_close {
            assert!(matches!(error.kind, Closed { .. }), "{error}");
            assert_eq!(error.into_value(), event(2));
        }
    }

    on_each_local_backend(async |fixture| {
        let topic = fixture.local_topic("t", keyed_and_waiting(2))?;
        let missing_partition = topic.publish_to(2, event(1)).unwrap_err();

        assert_clean(fixture.broker.close_async().await);
        let after_close = [
            topic.publish(event(2)).unwrap_err(),
            topic.try_publish(event(2)).unwrap_err(),
            topic.publish_timeout(event(2), WATCHDOG).unwrap_err(),
            topic.publish_async(event(2)).await.unwrap_err(),
        ];

        check(missing_partition, after_close);
        Ok(())
    });
    Fixture::run(Backend::JetStream, async |fixture| {
        let topic = fixture.remote_topic("t", keyed_and_waiting(2)).await?;
        let missing_partition = topic.publish_to(2, event(1)).unwrap_err();

        assert_clean(fixture.broker.close_async().await);
        let after_close = [
            topic.publish(event(2)).unwrap_err(),
            topic.try_publish(event(2)).unwrap_err(),
            topic.publish_timeout(event(2), WATCHDOG).unwrap_err(),
            topic.publish_async(event(2)).await.unwrap_err(),
        ];

        check(missing_partition, after_close);
        Ok(())
    });
}

/// A-60, A-63, A-65, B-19, B-20.
#[test]
fn invalid_calls_fail() {
    on_each_backend(async |fixture| {
        let (topic, group) = fixture.filled(1, Config::earliest()).await?;
        assert!(matches!(
            fixture.topic("t", keyed_and_waiting(1)).await,
            Err(Error::TopicExists(_))
        ));
        assert!(matches!(
            fixture.topic("u", keyed_and_waiting(0)).await,
            Err(Error::InvalidConfig { .. })
        ));
        assert!(matches!(
            topic.declare_group_async("", Config::latest()).await,
            Err(Error::InvalidConfig { .. })
        ));
        assert!(matches!(
            group.seek_async(1, StartAt::Latest).await,
            Err(Error::PartitionNotFound(1))
        ));

        // Creating a group again returns the existing one.
        let (member, same) = (
            group.consumer("m")?,
            topic.declare_group_async("g", Config::latest()).await?,
        );
        assert!(matches!(
            same.consumer("m"),
            Err(Error::MemberExists { .. })
        ));
        assert_eq!(same.lag_async().await?, 1);

        drop(member);
        let _ = fixture.broker.close_async().await;
        assert!(matches!(
            topic.declare_group_async("late", Config::latest()).await,
            Err(Error::Closed)
        ));
        assert!(matches!(
            fixture.topic("late", keyed_and_waiting(1)).await,
            Err(Error::Closed)
        ));
        Ok(())
    });
}

/// A-47, B-9, R8: only an in-memory topic applies backpressure. The others store the backlog.
#[test]
fn slow_group_blocks_only_memory_topic() {
    on_each_backend(async |fixture| {
        let topic = fixture.topic("t", keyed_and_waiting(1).capacity(2)).await?;
        let mut consumer = topic
            .declare_group_async("g", Config::earliest())
            .await?
            .consumer("m")?;
        publish_all(&*topic, 0..2).await?;
        if fixture.backend == Backend::Memory {
            let error = fixture
                .broker
                .topic("t")?
                .try_publish(event(2))
                .unwrap_err();
            assert!(
                matches!(error, PublishError { value, kind: Full { .. } } if value == event(2)),
                "{error}"
            );
        } else {
            for event in events(2..20) {
                topic.publish_confirmed_async(event).await?;
            }
            assert_eq!(consume(&mut consumer, 20).await?, Vec::from_iter(0..20));
        }
        Ok(())
    });
}

#[test]
fn output_publishes_from_another_thread_during_a_close() {
    on_each_backend(async |fixture| {
        let (_input, stage) = fixture.filled(1, Config::earliest()).await?;
        let target = fixture.topic("u", keyed_and_waiting(1)).await?;
        let output = stage.output(&*target)?;

        let mut consumer = stage.consumer("m")?;
        let (_, receipt) = receive(&mut consumer).await?;
        let mut close = Box::pin(fixture.broker.close_async());
        assert!(close.as_mut().now_or_never().is_none());

        let publish = move || [target, output].map(|topic| topic.publish_confirmed(event(0)).ok());
        let positions = std::thread::spawn(publish).join().unwrap();
        assert_eq!(positions, [None, Some(at(0, 0))]);

        receipt.ack()?;
        drop(consumer);
        assert_clean(close.await);
        Ok(())
    });
}

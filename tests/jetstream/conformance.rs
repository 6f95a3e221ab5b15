//! One suite for in-memory, durable and JetStream topics (A-E7).
//!
//! Each behavior is written once and runs on all three. A test that reads `Fixture::backend`
//! describes a difference between them.

use std::sync::mpsc;

use futures::StreamExt;
use futures::future::try_join_all;
use ringlog::PublishErrorKind::{Closed, Full, PartitionNotFound};
use ringlog::config::Crc32;
use ringlog::durable::StorageConfig;
use ringlog::jetstream::{RemoteGroup, RemoteTopic};
use ringlog::stats::{BrokerState, GroupStats, PartitionStatus};
use ringlog::testing::{BlockingHandler, FlakyHandler, RecordingHandler};
use ringlog::{Batch, Broker, Consumer, DeadLetter, Error, Failure, Group, GroupConfig, Order};
use ringlog::{Position, PublishError, Record, RecvError, RetryPolicy, SettleError, StartAt};
use ringlog::{Subscription, Topic, TopicConfig};
use tempfile::TempDir;

use crate::nats::Server;
use crate::support::{self, Event, TestResult, WATCHDOG, assert_clean, assert_once_in_key_order};
use crate::support::{at, consume, event, events, keyed, millis, receive, wait_until};

/// Defines three tests for each function, one for each backend.
macro_rules! suite {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use super::{Backend, Fixture};

            #[test]
            fn memory() {
                Fixture::run(Backend::Memory, super::$test);
            }

            #[test]
            fn durable() {
                Fixture::run(Backend::Durable, super::$test);
            }

            #[test]
            fn jetstream() {
                Fixture::run(Backend::JetStream, super::$test);
            }
        }
    )*};
}

suite! {
    keys_select_partitions,
    records_without_key_rotate,
    push_delivers,
    batch_delivers,
    per_partition_delivers,
    pull_delivers,
    stream_delivers,
    run_delivers,
    key_order_delays_only_one_key,
    groups_are_independent,
    start_positions,
    start_and_seek_by_time,
    retry_keeps_order,
    nack_and_drop_redeliver,
    panic_is_a_failure,
    expired_lease_fences_ack,
    dead_letter_has_payload_and_error,
    hook_receives_dead_letters,
    redrive_keeps_failures,
    filter_skips_records,
    conflation_delivers_newest,
    pause_stops_delivery,
    seek_clamps_and_fences,
    replay_redelivers_all_partitions,
    lag_follows_oldest_unacked,
    next_member_resumes,
    drain_waits_for_acks,
    close_delivers_accepted_records,
    close_drains_pipeline,
    close_timeout_reports_unacked,
    publish_errors_return_value,
    invalid_calls_fail,
    slow_group_blocks_only_memory_topic,
}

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

impl Fixture {
    fn run(backend: Backend, test: impl AsyncFnOnce(&Self) -> TestResult) {
        support::run(async {
            let directory = tempfile::tempdir()?;
            let server = (backend == Backend::JetStream).then(Server::start);
            let broker = match &server {
                Some(server) => support::connect(&server.url(), support::settings("a")).await?,
                None if backend == Backend::Memory => Broker::with_config(support::broker_config()),
                None => {
                    let storage = StorageConfig::new(directory.path());
                    Broker::open_with_config(storage, support::broker_config())?
                }
            };
            test(&Self {
                backend,
                broker,
                _server: server,
                _directory: directory,
            })
            .await
        });
    }

    async fn topic(&self, name: &str, config: TopicConfig<Event>) -> Result<AnyTopic, Error> {
        Ok(match self.backend {
            Backend::Memory => Local(self.broker.create_topic(name, config)?),
            Backend::Durable => Local(self.broker.create_topic(name, config.durable())?),
            Backend::JetStream => Remote(self.broker.remote_topic(name, config.durable()).await?),
        })
    }

    /// Creates the topic `t` with one partition and the events `0..count`, and its group `g`.
    async fn filled(&self, count: u64, config: Config) -> TestResult<(AnyTopic, AnyGroup)> {
        let topic = self.topic("t", keyed(1)).await?;
        topic.publish_all(0..count).await?;
        let group = topic.group("g", config).await?;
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

#[derive(Clone)]
enum Either<L, R> {
    Local(L),
    Remote(R),
}
use Either::{Local, Remote};

type AnyTopic = Either<Topic<Event>, RemoteTopic<Event>>;
type AnyGroup = Either<Group<Event>, RemoteGroup<Event>>;
type Config = GroupConfig<Event>;

/// Evaluates the same expression for a local or a remote handle.
macro_rules! either {
    ($value:expr, $handle:ident => $body:expr) => {
        match $value {
            Local($handle) => $body,
            Remote($handle) => $body,
        }
    };
}

impl AnyTopic {
    /// Publishes a record, and waits until groups can read it.
    async fn publish(&self, value: Event) -> Result<Position, Error> {
        match self {
            Local(topic) => {
                let position = topic.publish_async(value).await?;
                self.flush().await.map(|()| position)
            }
            Remote(topic) => topic.publish_async(value).await?.await,
        }
    }

    async fn publish_all(&self, ids: impl IntoIterator<Item = u64>) -> Result<(), Error> {
        for id in ids {
            // A remote topic keeps the order across keys only while no key repeats.
            if matches!(self, Remote(_)) && event(id).key == 0 {
                self.flush().await?;
            }
            either!(self, topic => drop(topic.publish_async(event(id)).await?));
        }
        self.flush().await
    }

    async fn flush(&self) -> Result<(), Error> {
        match self {
            Local(topic) => match topic.flush_async().await {
                // An in-memory topic has nothing to flush.
                Err(Error::InvalidConfig { field: "topic", .. }) => Ok(()),
                result => result,
            },
            Remote(topic) => topic.flush().await,
        }
    }

    async fn group(&self, name: &str, config: Config) -> Result<AnyGroup, Error> {
        match self {
            Local(topic) => topic.group(name, config).map(Local),
            Remote(topic) => topic.group(name, config).await.map(Remote),
        }
    }
}

/// Defines methods that are synchronous on a local group and asynchronous on a remote one.
macro_rules! async_methods {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty = $wrap:expr;)*) => {$(
        async fn $name(&self, $($arg: $type),*) -> Result<$output, Error> {
            match self {
                Local(group) => $wrap(group.$name($($arg),*)),
                Remote(group) => group.$name($($arg),*).await,
            }
        }
    )*};
}

trait Handler: FnMut(Record<'_, Event>) -> Result<(), Failure> + Send + 'static {}
impl<F: FnMut(Record<'_, Event>) -> Result<(), Failure> + Send + 'static> Handler for F {}

impl AnyGroup {
    async_methods! {
        fn seek(partition: u32, to: StartAt) -> u64 = std::convert::identity;
        fn replay(from: StartAt) -> () = std::convert::identity;
        fn lag() -> u64 = std::convert::identity;
        fn dead_letters() -> Vec<DeadLetter<Event>> = std::convert::identity;
        fn take_dead_letters() -> Vec<DeadLetter<Event>> = std::convert::identity;
        fn redrive(handler: impl Handler) -> usize = std::convert::identity;
    }

    fn subscribe(&self, name: &str, handler: impl Handler) -> Result<Subscription, Error> {
        either!(self, group => group.subscribe(name, handler))
    }

    fn consumer(&self, name: &str) -> Result<Consumer<Event>, Error> {
        either!(self, group => group.consumer(name))
    }

    fn stats(&self) -> GroupStats {
        either!(self, group => group.stats())
    }
}

/// A-2, A-42, A-43, A-75, B-38: the default and a chosen partitioner route as they do in memory.
async fn keys_select_partitions(fixture: &Fixture) -> TestResult {
    let reference = Broker::new();
    for (name, config) in [
        ("default", keyed(5)),
        ("crc32", keyed(5).partitioner(Crc32::new())),
    ] {
        let expected = reference.create_topic(name, config.clone())?;
        let topic = fixture.topic(name, config).await?;
        assert_eq!(
            either!(&topic, topic => (topic.name(), topic.partitions())),
            (name, 5)
        );
        for event in events(0..24) {
            let position = expected.publish(event)?;
            let partition = either!(&topic, topic => topic.partition_for(&event));
            assert_eq!(partition, Some(position.partition));
            assert_eq!(topic.publish(event).await?, position);
        }
    }
    Ok(())
}

/// A-40, B-2.
async fn records_without_key_rotate(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", TopicConfig::new().partitions(3)).await?;
    for expected in [at(0, 0), at(1, 0), at(2, 0), at(0, 1)] {
        assert_eq!(topic.publish(event(0)).await?, expected);
    }
    either!(&topic, topic => drop(topic.publish_to(2, event(0))?));
    assert_eq!(topic.publish(event(0)).await?, at(1, 1));
    assert_eq!(topic.publish(event(0)).await?, at(2, 2));
    Ok(())
}

/// Adds a member that passes its records to the inbox.
type Join = fn(&AnyGroup, &str, Order, &Inbox) -> Result<(), Error>;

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

    fn settle(&self, batch: &Batch<'_, Event>, order: Order) {
        for event in batch {
            let result = self.handler()(event);
            let failed = result.is_err();
            batch.settle(event.offset(), result).unwrap();
            // In partition order, a nack takes back the rest of the batch.
            if failed && order == Order::Partition {
                break;
            }
        }
    }
}

/// A-5, A-9, A-13, B-18: two members process each record once, in every order and capacity.
async fn delivers(fixture: &Fixture, join: Join) -> TestResult {
    const COUNT: u64 = 48;
    let orders = [Order::Partition, Order::Key, Order::Shared];
    let cases = orders
        .into_iter()
        .flat_map(|order| [1, 2, 3, 1000].map(|size| (order, size)));
    let cases = try_join_all(cases.map(async |(order, capacity)| {
        let name = format!("{order:?}-{capacity}");
        let topic = fixture.topic(&name, keyed(2).capacity(capacity)).await?;
        let config = Config::earliest()
            .order(order)
            .retry(RetryPolicy::immediate(2));
        let (group, inbox) = (topic.group("g", config).await?, Inbox::default());
        join(&group, "first", order, &inbox)?;
        join(&group, "second", order, &inbox)?;
        topic.publish_all(0..COUNT).await?;
        Ok::<_, Error>((order, group, inbox))
    }))
    .await?;
    fixture.drain().await;
    for (order, group, inbox) in cases {
        let (stats, mut received) = (group.stats(), inbox.0.payloads());
        println!("checking {}", stats.topic);
        if order == Order::Shared {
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
async fn push_delivers(fixture: &Fixture) -> TestResult {
    delivers(fixture, |group, name, _, inbox| {
        group.subscribe(name, inbox.handler()).map(drop)
    })
    .await
}

async fn batch_delivers(fixture: &Fixture) -> TestResult {
    delivers(fixture, |group, name, order, inbox| {
        let inbox = inbox.clone();
        let handler = move |batch: &Batch<'_, Event>| {
            inbox.settle(batch, order);
            Ok(())
        };
        either!(group, group => group.subscribe_batch(name, handler).map(drop))
    })
    .await
}

/// A-53.
async fn per_partition_delivers(fixture: &Fixture) -> TestResult {
    delivers(fixture, |group, name, _, inbox| {
        let factory = |partition| {
            let mut handler = inbox.handler();
            move |event: Record<'_, Event>| {
                assert_eq!(event.partition(), partition);
                handler(event)
            }
        };
        either!(group, group => group.subscribe_with(name, factory).map(drop))
    })
    .await
}

/// B-5, B-6.
async fn pull_delivers(fixture: &Fixture) -> TestResult {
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
}

async fn stream_delivers(fixture: &Fixture) -> TestResult {
    delivers(fixture, |group, name, _, inbox| {
        let mut handler = inbox.handler();
        tokio::spawn(
            group
                .consumer(name)?
                .into_stream()
                .for_each(move |delivery| {
                    let result = handler(delivery.as_record());
                    async { delivery.settle(result).unwrap() }
                }),
        );
        Ok(())
    })
    .await
}

async fn run_delivers(fixture: &Fixture) -> TestResult {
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
}

/// B-18: in key order, a record waits for its own key only.
async fn key_order_delays_only_one_key(fixture: &Fixture) -> TestResult {
    let (topic, group) = fixture
        .filled(0, Config::earliest().order(Order::Key))
        .await?;
    assert_eq!(event(0).key, event(16).key);
    topic.publish_all([0, 16, 1]).await?;
    let mut consumer = group.consumer("m")?;
    let (id, first) = receive(&mut consumer).await?;
    assert_eq!((id, consume(&mut consumer, 1).await?), (0, vec![1]));
    assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
    first.ack()?;
    assert_eq!(consume(&mut consumer, 1).await?, [16]);
    Ok(())
}

/// A-5, A-6, C-1.
async fn groups_are_independent(fixture: &Fixture) -> TestResult {
    let (topic, fast) = fixture.filled(3, Config::earliest()).await?;
    let slow = topic.group("slow", Config::earliest()).await?;
    let (mut fast_member, mut slow_member) = (fast.consumer("m")?, slow.consumer("m")?);
    let (_, unacked) = receive(&mut slow_member).await?;
    assert_eq!(consume(&mut fast_member, 3).await?, [0, 1, 2]);
    assert_eq!((fast.lag().await?, slow.lag().await?), (0, 3));
    unacked.ack()?;
    assert_eq!(consume(&mut slow_member, 2).await?, [1, 2]);
    Ok(())
}

/// A-21, B-14, B-20: a group's start is fixed when it is created, before it has members.
async fn start_positions(fixture: &Fixture) -> TestResult {
    let (topic, _) = fixture.filled(10, Config::earliest()).await?;

    // This creates nothing, so the first group below can have the same name and another start.
    let beyond = topic
        .group("g0", Config::new(StartAt::Offset(11)))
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
        groups.push((topic.group(&name, Config::new(start)).await?, start, first));
    }
    topic.publish_all(10..12).await?;
    for (group, start, first) in groups {
        assert_eq!(group.lag().await?, 12 - first, "{start:?}");
        let batch_start = receive(&mut group.consumer("m")?).await?.0;
        assert_eq!(batch_start, first, "{start:?}");
    }
    Ok(())
}

/// A-8, C-E1.
async fn start_and_seek_by_time(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", keyed(1).timestamps()).await?;
    let group = topic.group("g", Config::earliest()).await?;
    let (mut consumer, mut times) = (group.consumer("m")?, Vec::new());
    // Timestamps are coarse, so publish until three records have different ones.
    for id in 0.. {
        topic.publish(event(id)).await?;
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
        .group("late", Config::new(StartAt::Time(time)))
        .await?;
    assert_eq!(receive(&mut late.consumer("m")?).await?.0, offset);

    let future = StartAt::Time(time.saturating_add(100 * WATCHDOG));
    assert_eq!(group.seek(0, future).await?, times[2].1 + 1);
    assert_eq!(group.seek(0, StartAt::Time(time)).await?, offset);
    assert_eq!(consume(&mut consumer, 1).await?, [offset]);
    Ok(())
}

/// A-37, A-56, C-17.
async fn retry_keeps_order(fixture: &Fixture) -> TestResult {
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
            group.dead_letters().await?.len()
        ),
        (2, 0)
    );
    Ok(())
}

/// B-7: a nack and a drop use an attempt, and a release does not.
async fn nack_and_drop_redeliver(fixture: &Fixture) -> TestResult {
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
}

/// A-56, C-25.
async fn panic_is_a_failure(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture
        .filled(3, Config::earliest().retry(RetryPolicy::immediate(2)))
        .await?;
    group.subscribe("m", |event: Record<'_, Event>| {
        assert!(event.id != 1, "a bug in the handler");
        Ok(())
    })?;
    fixture.drain().await;
    let [dead] = &group.dead_letters().await?[..] else {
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
}

/// B-8, B-E5.
async fn expired_lease_fences_ack(fixture: &Fixture) -> TestResult {
    let config = Config::earliest().order(Order::Shared).lease(millis(50));
    let (_topic, group) = fixture
        .filled(1, config.retry(RetryPolicy::unlimited()))
        .await?;
    let (mut slow, mut healthy) = (group.consumer("slow")?, group.consumer("healthy")?);
    let (_, late) = receive(&mut slow).await?;
    let batch = healthy.recv_async(1).await?;
    assert_eq!(batch.iter().next().unwrap().attempt(), 2);
    assert_eq!(late.ack(), Err(SettleError::Fenced));
    assert_eq!(group.lag().await?, 1);
    batch.release().ok();
    // On a busy machine, the healthy member's lease can expire too.
    while receive(&mut healthy).await?.1.ack().is_err() {}
    assert_eq!(group.lag().await?, 0);
    Ok(())
}

/// A-10, A-27, A-28, C-18.
async fn dead_letter_has_payload_and_error(fixture: &Fixture) -> TestResult {
    let config = Config::earliest().retry(RetryPolicy::immediate(3));
    let (topic, group) = fixture.filled(4, config).await?;
    let other = topic.group("other", Config::latest()).await?;
    let before = fixture.broker.now();
    group.subscribe("m", |event: Record<'_, Event>| match event.id {
        1 => Err("x".parse::<u8>().unwrap_err().into()),
        2 => Err(Failure::reject("première ligne\r\nsecond: line")),
        _ => Ok(()),
    })?;
    fixture.drain().await;

    let dead = group.dead_letters().await?;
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
    assert!(other.take_dead_letters().await?.is_empty());
    assert_eq!(
        group
            .take_dead_letters()
            .await?
            .iter()
            .map(summary)
            .collect::<Vec<_>>(),
        expected
    );
    assert!(group.dead_letters().await?.is_empty());
    Ok(())
}

/// B-E2.
async fn hook_receives_dead_letters(fixture: &Fixture) -> TestResult {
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
    assert_eq!(group.dead_letters().await?.len(), 1);
    assert_clean(fixture.broker.close_async().await);
    let hooked: Vec<_> = hooked
        .try_iter()
        .map(|d| (d.position(), d.payload().copied()))
        .collect();
    assert_eq!(hooked, [(at(0, 1), Some(event(1)))]);
    Ok(())
}

/// C-18.
async fn redrive_keeps_failures(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture.filled(3, Config::earliest()).await?;
    group.subscribe("m", |_: Record<'_, Event>| {
        Err(Failure::reject("unavailable"))
    })?;
    fixture.drain().await;

    let handler = FlakyHandler::new(0).poison(|event: &Event| event.id == 1);
    assert_eq!(group.redrive(handler.handler()).await?, 2);
    assert_eq!(handler.payloads(), events([0, 2]));
    let [dead] = &group.dead_letters().await?[..] else {
        panic!("expected one dead letter")
    };
    // JetStream leaves the stored message as it is, so it still describes the first failure.
    let (attempts, error) = match fixture.backend {
        Backend::JetStream => (1, "unavailable"),
        _ => (2, "poison"),
    };
    assert_eq!((dead.position(), dead.attempts()), (at(0, 1), attempts));
    assert!(dead.error().to_string().contains(error), "{dead}");

    let handler = |record: ringlog::future::OwnedRecord<Event>| async move {
        assert_eq!((record.position(), *record), (at(0, 1), event(1)));
        Ok(())
    };
    let redriven = match &group {
        Local(group) => group.redrive_async(handler).await?,
        Remote(group) => group.redrive_async(handler).await?,
    };
    assert_eq!((redriven, group.dead_letters().await?.len()), (1, 0));
    Ok(())
}

/// C-E3: the group also commits the filtered records at the end of the log.
async fn filter_skips_records(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture
        .filled(9, Config::earliest().filter(|e| e.id % 3 == 0))
        .await?;
    let inbox = RecordingHandler::new();
    group.subscribe("m", inbox.handler())?;
    fixture.drain().await;
    assert_eq!(inbox.payloads(), events([0, 3, 6]));
    assert_eq!(
        (group.stats().counters.filtered, group.lag().await?),
        (6, 0)
    );
    Ok(())
}

async fn conflation_delivers_newest(fixture: &Fixture) -> TestResult {
    let (topic, group) = fixture.filled(0, Config::earliest().conflate()).await?;
    let mut consumer = group.consumer("m")?;
    topic.publish_all([0, 16, 1, 32]).await?;
    // A remote group conflates only the records that this process has fetched.
    wait_until("the records arrive", async || {
        group.stats().partitions[0].end == 4
    })
    .await;
    assert_eq!(consume(&mut consumer, 2).await?, [1, 32]);
    assert_eq!(
        (group.stats().counters.conflated, group.lag().await?),
        (2, 0)
    );
    Ok(())
}

/// A-62.
async fn pause_stops_delivery(fixture: &Fixture) -> TestResult {
    let (topic, group) = fixture.filled(1, Config::earliest()).await?;
    let mut consumer = group.consumer("m")?;
    consume(&mut consumer, 1).await?;
    either!(&group, group => group.pause());
    topic.publish_all(1..3).await?;
    wait_until("the records arrive", async || group.stats().lag == 2).await;
    assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
    assert_eq!(
        either!(&group, group => group.diagnose(0)?.status),
        PartitionStatus::Paused
    );
    either!(&group, group => group.resume());
    assert_eq!(consume(&mut consumer, 2).await?, [1, 2]);
    Ok(())
}

/// A-8, A-17, A-18.
async fn seek_clamps_and_fences(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture.filled(10, Config::earliest()).await?;
    let mut consumer = group.consumer("m")?;
    consume(&mut consumer, 5).await?;
    let (_, late) = receive(&mut consumer).await?;
    assert_eq!(group.seek(0, StartAt::Offset(2)).await?, 2);
    assert_eq!(late.ack(), Err(SettleError::Fenced));
    assert_eq!(group.lag().await?, 8);
    assert_eq!(consume(&mut consumer, 2).await?, [2, 3]);

    assert_eq!(group.seek(0, StartAt::LastN(2)).await?, 8);
    assert_eq!(consume(&mut consumer, 1).await?, [8]);
    assert_eq!(group.seek(0, StartAt::Offset(99)).await?, 10);
    assert_eq!(group.lag().await?, 0);
    assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
    assert!(group.stats().is_consistent(), "{:?}", group.stats());
    Ok(())
}

/// A-67, A-78.
async fn replay_redelivers_all_partitions(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", keyed(3)).await?;
    let (group, inbox) = (
        topic.group("g", Config::earliest()).await?,
        RecordingHandler::new(),
    );
    group.subscribe("m", inbox.handler())?;
    topic.publish_all(0..40).await?;
    fixture.drain().await;
    group.replay(StartAt::Earliest).await?;
    fixture.drain().await;
    assert_once_in_key_order(&inbox.payloads()[..40], 40);
    assert_once_in_key_order(&inbox.payloads()[40..], 40);
    Ok(())
}

/// A-68, B-31.
async fn lag_follows_oldest_unacked(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture
        .filled(5, Config::earliest().order(Order::Shared))
        .await?;
    assert_eq!(group.lag().await?, 5);
    let mut consumer = group.consumer("m")?;
    consume(&mut consumer, 1).await?;
    let (_, oldest) = receive(&mut consumer).await?;
    consume(&mut consumer, 2).await?;
    assert_eq!(group.lag().await?, 4);
    oldest.ack()?;
    assert_eq!(group.lag().await?, 1);
    Ok(())
}

/// A-7, A-38, B-35, C-19.
async fn next_member_resumes(fixture: &Fixture) -> TestResult {
    let (topic, group) = fixture.filled(5, Config::earliest()).await?;
    let inbox = RecordingHandler::new();
    let first = group.subscribe("first", inbox.handler())?;
    first.unsubscribe(WATCHDOG)?;
    assert_eq!(inbox.payloads(), events(0..5));
    topic.publish_all(5..8).await?;
    assert_eq!(consume(&mut group.consumer("second")?, 1).await?, [5]);
    assert_eq!(consume(&mut group.consumer("third")?, 2).await?, [6, 7]);
    assert_eq!(group.stats().counters.acked, 8);
    Ok(())
}

/// A-69.
async fn drain_waits_for_acks(fixture: &Fixture) -> TestResult {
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
}

/// A-12, A-70, C-20: the close does not depend on an earlier flush or drain.
async fn close_delivers_accepted_records(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", keyed(4)).await?;
    let inbox = RecordingHandler::new();
    topic
        .group("g", Config::earliest())
        .await?
        .subscribe("m", inbox.handler())?;
    let mut idle = topic
        .group("idle", Config::earliest().filter(|_| false))
        .await?
        .consumer("m")?;
    let idle = tokio::spawn(async move { idle.recv_async(1).await.err() });
    for event in events(0..200) {
        either!(&topic, topic => drop(topic.publish(event)?));
    }
    assert_clean(fixture.broker.close_async().await);
    assert_once_in_key_order(&inbox.payloads(), 200);
    assert_eq!(idle.await?, Some(RecvError::Closed));
    assert_eq!(fixture.broker.state(), BrokerState::Stopped);
    Ok(())
}

/// A-12: a stage forwards its backlog during the close, through a topic of capacity 2.
async fn close_drains_pipeline(fixture: &Fixture) -> TestResult {
    let (_topic, stage) = fixture.filled(50, Config::earliest()).await?;
    let (results, inbox) = (
        fixture.topic("r", keyed(2).capacity(2)).await?,
        RecordingHandler::new(),
    );
    results
        .group("sink", Config::earliest())
        .await?
        .subscribe("m", inbox.handler())?;
    // A handler publishes to a remote topic directly, and to a local one through an output.
    let output = match results {
        Local(results) => Local(either!(&stage, stage => stage.output(&results)?)),
        Remote(results) => Remote(results),
    };
    let broker = fixture.broker.clone();
    stage.subscribe("m", move |event: Record<'_, Event>| {
        while broker.state() == BrokerState::Running {
            std::thread::sleep(millis(1));
        }
        either!(&output, output => drop(output.publish(*event)?));
        Ok(())
    })?;
    assert_clean(fixture.broker.close_async().await);
    assert_once_in_key_order(&inbox.payloads(), 50);
    Ok(())
}

/// C-27.
async fn close_timeout_reports_unacked(fixture: &Fixture) -> TestResult {
    let (_topic, group) = fixture.filled(3, Config::earliest()).await?;
    let stuck = BlockingHandler::new();
    group.subscribe("m", stuck.handler())?;
    assert!(stuck.wait_for(1, WATCHDOG));
    let report = fixture.broker.close_timeout_async(millis(50)).await;
    assert_eq!(
        (report.is_drained(), report.unacked()),
        (false, 3),
        "{report}"
    );
    Ok(())
}

/// A-64.
async fn publish_errors_return_value(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", keyed(2)).await?;
    let error = either!(&topic, topic => topic.publish_to(2, event(1)).unwrap_err());
    assert!(
        matches!(error.kind, PartitionNotFound { partition: 2, .. }),
        "{error}"
    );
    assert_eq!(error.into_value(), event(1));

    assert_clean(fixture.broker.close_async().await);
    for error in either!(&topic, topic => [
        topic.publish(event(2)).unwrap_err(),
        topic.try_publish(event(2)).unwrap_err(),
        topic.publish_timeout(event(2), WATCHDOG).unwrap_err(),
        topic.publish_async(event(2)).await.unwrap_err(),
    ]) {
        assert!(
            matches!(error, PublishError { value, kind: Closed { .. } } if value == event(2)),
            "{error}"
        );
    }
    Ok(())
}

/// A-60, A-63, A-65, B-19, B-20.
async fn invalid_calls_fail(fixture: &Fixture) -> TestResult {
    let (topic, group) = fixture.filled(1, Config::earliest()).await?;
    assert!(matches!(
        fixture.topic("t", keyed(1)).await,
        Err(Error::TopicExists(_))
    ));
    assert!(matches!(
        fixture.topic("u", keyed(0)).await,
        Err(Error::InvalidConfig { .. })
    ));
    assert!(matches!(
        topic.group("", Config::latest()).await,
        Err(Error::InvalidConfig { .. })
    ));
    assert!(matches!(
        group.seek(1, StartAt::Latest).await,
        Err(Error::PartitionNotFound(1))
    ));

    // Creating a group again returns the existing one.
    let (member, same) = (
        group.consumer("m")?,
        topic.group("g", Config::latest()).await?,
    );
    assert!(matches!(
        same.consumer("m"),
        Err(Error::MemberExists { .. })
    ));
    assert_eq!(same.lag().await?, 1);

    drop(member);
    fixture.broker.close_async().await;
    assert!(matches!(
        topic.group("late", Config::latest()).await,
        Err(Error::Closed)
    ));
    assert!(matches!(
        fixture.topic("late", keyed(1)).await,
        Err(Error::Closed)
    ));
    Ok(())
}

/// A-47, B-9: only an in-memory topic applies backpressure. The others keep the backlog on disk.
async fn slow_group_blocks_only_memory_topic(fixture: &Fixture) -> TestResult {
    let topic = fixture.topic("t", keyed(1).capacity(2)).await?;
    let mut consumer = topic.group("g", Config::earliest()).await?.consumer("m")?;
    topic.publish_all(0..2).await?;
    if fixture.backend == Backend::Memory {
        let error = either!(&topic, topic => topic.try_publish(event(2)).unwrap_err());
        assert!(
            matches!(error, PublishError { value, kind: Full { .. } } if value == event(2)),
            "{error}"
        );
    } else {
        topic.publish_all(2..20).await?;
        assert_eq!(consume(&mut consumer, 20).await?, Vec::from_iter(0..20));
    }
    Ok(())
}

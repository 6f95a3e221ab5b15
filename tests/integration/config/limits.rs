//! Unusual payload types, extreme settings, and the auto traits of the public types.

use std::fmt::Debug;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{Broker, Error, Failure, GroupConfig, RecvError, RetryPolicy, StartAt, TopicConfig};

use crate::support::fixtures::{LiveCounts, with_watchdog};
use crate::support::{CloseResultExt, TestResult, WATCHDOG, invalid_field};

/// Sends 40 clones of `value` through a small ring, and checks each one's address and contents.
fn round_trip<T: Clone + Debug + PartialEq + Send + Sync + 'static>(value: T) -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let broker = Broker::new();
        let topic =
            broker.create_topic("t", TopicConfig::new().capacity(3).retention(retention))?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        for _ in 0..10 {
            topic.publish(value.clone())?;
            topic.publish_batch(&mut vec![value.clone()])?;
            for _ in 0..2 {
                let batch = consumer.try_recv(1)?;
                let received = batch.iter().next().unwrap().value();
                assert!(std::ptr::from_ref(received).is_aligned() && *received == value);
                batch.ack()?;
            }
        }
    }
    Ok(())
}

#[test]
fn zero_sized_payloads_are_delivered_and_dropped_once() -> TestResult {
    static DROPS: AtomicUsize = AtomicUsize::new(0);

    #[derive(Clone, Debug, PartialEq)]
    struct Unit;

    impl Drop for Unit {
        fn drop(&mut self) {
            DROPS.fetch_add(1, SeqCst);
        }
    }

    round_trip(())?;
    round_trip(Unit)?;
    assert_eq!(DROPS.load(SeqCst), 41);
    Ok(())
}

#[test]
fn over_aligned_payloads_are_aligned() -> TestResult {
    #[derive(Clone, Debug, PartialEq)]
    #[repr(align(4096))]
    struct Aligned<T>(T);

    round_trip(Aligned(String::from("payload")))?;
    round_trip(Aligned(()))?;
    round_trip([7_u8; 3])
}

#[test]
fn megabyte_payload_is_delivered_and_dead_lettered_on_a_library_thread() {
    // The publisher passes the payload by value, so its own stack must be large.
    let publisher = thread::Builder::new()
        .stack_size(128 << 20)
        .spawn(|| -> TestResult {
            let broker = Broker::new();
            let topic =
                broker.create_topic("t", TopicConfig::<[u8; 1 << 20]>::new().capacity(2))?;
            let group = topic.group("g", GroupConfig::earliest().on_dead_letter(drop))?;
            group.subscribe("m", |record| match record[record.len() - 1] {
                0 => Ok(()),
                _ => Err(Failure::reject("failed")),
            })?;
            topic.publish([0; 1 << 20])?;
            topic.publish([1; 1 << 20])?;
            assert_eq!(
                broker.close_timeout(WATCHDOG).report().groups[0]
                    .counters
                    .acked,
                1
            );
            assert!(
                group.dead_letters(None, usize::MAX).unwrap()[0].payload() == Some(&[1; 1 << 20])
            );
            Ok(())
        });
    publisher.unwrap().join().unwrap().unwrap();
}

#[test]
fn unacked_retention_frees_payloads_when_they_are_acknowledged() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(5_000));
    let topic = broker.create_topic("t", TopicConfig::new().retention(RetentionPolicy::Unacked))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish_batch(&mut (0..5_000).map(|id| counts.track(id)).collect())?;
    while let Ok(batch) = consumer.try_recv(100) {
        assert_eq!(counts.unbalanced()[0] as u64, batch.offsets().start);
        batch.ack()?;
    }
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn huge_durations_neither_overflow_nor_expire() {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
    for long in [
        CENTURY,
        Duration::from_nanos(u64::MAX),
        Duration::MAX / 2,
        Duration::MAX,
    ] {
        with_watchdog(WATCHDOG, move || {
            let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(long));
            let config = TopicConfig::new()
                .capacity(1)
                .block_when_full(long)
                .max_age(long);
            let topic = broker.create_topic("t", config)?;
            let retry = RetryPolicy::exponential(u32::MAX, long)
                .multiplier(f64::MAX)
                .jitter(0.5);
            let group = topic.group("g", GroupConfig::earliest().lease(long).retry(retry))?;
            let mut consumer = group.consumer("m")?;
            let publisher = thread::spawn(move || {
                (0..20).try_for_each(|value| topic.publish_timeout(value, long).map(drop))
            });
            for _ in 0..19 {
                let batch = consumer.recv_timeout(1, long)?;
                batch.extend_lease(long)?;
                batch.ack()?;
            }
            publisher.join().unwrap()?;
            for failure in [Failure::retry_after(long, "failed"), "failed".into()] {
                consumer.recv(1)?.nack(failure)?;
                assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
                group.seek(0, StartAt::Offset(19))?;
            }
            consumer.recv(1)?.ack()?;
            broker.drain(long).unwrap();
            assert!(broker.close().report().is_drained());
            assert_eq!(group.stats().counters.acked, 20);
            Ok(())
        });
    }
}

#[test]
fn huge_counts_and_offsets_are_clamped() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(1 << 30).timestamps();
    let topic = simulator.broker().create_topic("t", config)?;
    let config = GroupConfig::earliest()
        .max_in_flight(usize::MAX)
        .dead_letter_capacity(usize::MAX);
    let group = topic.group("g", config)?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    assert_eq!(group.seek(0, StartAt::Offset(u64::MAX))?, 3);
    assert_eq!(group.seek(0, StartAt::Time(Timestamp::MAX))?, 3);
    assert_eq!(group.seek(0, StartAt::LastN(u64::MAX))?, 0);
    assert!(matches!(
        group.seek(u32::MAX, StartAt::Latest),
        Err(Error::PartitionNotFound(_))
    ));

    let mut consumer = group.consumer("pull")?;
    let receipt = consumer.recv(1)?.detach();
    assert_eq!(
        (
            receipt.offsets(),
            consumer.recv(usize::MAX)?.detach().offsets()
        ),
        (0..1, 1..3)
    );
    drop(consumer);
    let member = MemberConfig::new("push").prefetch(usize::MAX);
    assert_eq!(
        invalid_field(group.subscribe(member, |_| Ok(()))),
        "prefetch"
    );
    group.subscribe("push", |_| Err(Failure::reject("failed")))?;
    assert!(simulator.broker().close().report().is_drained());
    assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 3);
    Ok(())
}

#[test]
fn sizes_out_of_range_are_configuration_errors() {
    let (broker, new) = (Broker::new(), TopicConfig::<u8>::new);
    let capacities = [0, (1 << 30) + 1, usize::MAX].map(|capacity| new().capacity(capacity));
    let partitions = [0, (1 << 16) + 1, u32::MAX].map(|partitions| new().partitions(partitions));
    for config in capacities.into_iter().chain(partitions) {
        assert!(matches!(
            broker.create_topic("t", config),
            Err(Error::InvalidConfig { .. })
        ));
    }
}

/// The check happens when this compiles.
#[test]
fn public_types_are_send_and_sync() {
    use ringlog::error::*;
    use ringlog::*;

    fn shared<T: Send + Sync>() {}
    fn movable<T: Send>() {}

    shared::<(
        Broker,
        Topic<String>,
        ConfirmError<String>,
        Producer<String>,
        Group<String>,
    )>();
    shared::<(
        Subscription,
        Consumer<String>,
        Receipt,
        CancellationToken,
        DeadLetter<String>,
    )>();
    shared::<(
        Batch<'_, String>,
        BatchIter<'_, String>,
        Record<'_, String>,
        Position,
    )>();
    shared::<(
        BrokerConfig,
        TopicConfig<String>,
        GroupConfig<String>,
        MemberConfig,
    )>();
    shared::<(
        Error,
        PublishError<String>,
        RecvError,
        SettleError,
        Failure,
        CloseError,
        CloseReport,
    )>();
    shared::<(
        stats::BrokerStats,
        message::Message<String>,
        store::MemoryOffsetStore,
    )>();
    shared::<(time::ManualClock, time::SystemClock, RetryPolicy, StartAt)>();
    movable::<executor::Task>();
}

#[test]
fn handles_are_debug_in_every_state_whatever_the_payload_type() -> TestResult {
    struct Opaque;

    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (topic, mut producer) = broker.create_single_producer("orders", TopicConfig::new())?;
    let config = GroupConfig::without_clone(StartAt::Earliest);
    let group = topic.group("billing", config)?;
    let (mut consumer, subscription) = (group.consumer("m")?, group.subscribe("n", |_| Ok(()))?);
    producer.publish_batch(&mut vec![Opaque, Opaque])?;
    let receipt = consumer.try_recv(1)?.detach();
    let batch = consumer.try_recv(1)?;
    let error: Box<dyn std::error::Error + Send + Sync> = topic.publish(Opaque).unwrap_err().into();

    let changes: [&dyn Fn(); 3] = [&|| (), &|| _ = broker.close(), &|| {
        broker.delete_topic("orders").unwrap()
    }];
    for change in changes {
        change();
        let handles: [(&dyn Debug, &str); 8] = [
            (broker, "state"),
            (&topic, "orders"),
            (&producer, "orders"),
            (&group, "billing"),
            (&subscription, "billing"),
            (&receipt, "0..1"),
            (&batch, "1..2"),
            (&error, "Producer"),
        ];
        for (handle, expected) in handles {
            assert!(format!("{handle:?}").contains(expected), "{handle:?}");
        }
    }
    Ok(())
}

#[test]
fn topic_whose_page_tables_exceed_a_gibibyte_is_rejected() {
    // Each partition has a table of 32 MiB.
    let config = TopicConfig::<u64>::new().partitions(33).capacity(1 << 30);
    let result = Broker::new().create_topic("t", config);
    assert_eq!(crate::support::invalid_field(result), "capacity");
}

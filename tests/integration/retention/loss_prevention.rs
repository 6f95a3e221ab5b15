//! No record is lost, or reported as delivered, unless the user chose that.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::time::Duration;

use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::store::{MemoryOffsetStore, OffsetKey};
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, GroupConfig, Position, RetryPolicy, StartAt, TopicConfig,
};

use crate::support::{CloseResultExt, TestResult, WATCHDOG, each_order, keyed_topic};

#[test]
fn default_retries_outlast_a_short_outage() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u32>::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let (recover, recovered) = mpsc::channel::<()>();
    group.subscribe("m", move |_| match recovered.try_recv() {
        Err(mpsc::TryRecvError::Empty) => Err("the database is down".into()),
        _ => Ok(()),
    })?;
    topic.publish_batch(&mut (0..1_000).collect())?;
    simulator.advance(Duration::from_millis(500));
    drop(recover);

    simulator.broker().drain(WATCHDOG).unwrap();
    let counters = group.stats().counters;
    assert_eq!(
        (counters.acked, counters.retried, counters.dead_lettered),
        (1_000, 3, 0)
    );
    Ok(())
}

#[test]
fn default_dead_letter_keeps_its_payload() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    group.subscribe("m", |_| Err("failed".into()))?;
    topic.publish(String::from("payload"))?;
    simulator.broker().drain(WATCHDOG).unwrap();
    assert_eq!(
        group.dead_letters(None, usize::MAX).unwrap()[0]
            .payload()
            .unwrap(),
        "payload"
    );
    Ok(())
}

#[test]
fn ack_of_a_later_receipt_does_not_cover_an_earlier_one() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut vec![0, 1])?;
        let first = consumer.recv(1)?.detach();
        let second = consumer.recv(1)?.detach();
        second.ack()?;
        first.nack("failed")?;
        assert_eq!(group.stats().counters.acked, 1);

        let batch = consumer.recv(10)?;
        assert_eq!(
            Vec::from_iter(batch.iter().map(|r| (r.offset(), r.attempt()))),
            [(0, 2)]
        );
        batch.ack()?;
        assert_eq!((group.stats().counters.acked, group.lag().unwrap()), (2, 0));
        Ok(())
    });
}

#[test]
fn dropping_the_broker_delivers_accepted_records() -> TestResult {
    for _ in 0..20 {
        let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(WATCHDOG));
        let (topic, recorder) = (
            broker.create_topic("t", TopicConfig::new())?,
            RecordingHandler::new(),
        );
        topic.subscribe(recorder.handler())?;
        topic.publish(7)?;
        drop(broker);
        assert_eq!(recorder.payloads(), [7]);
    }
    Ok(())
}

#[test]
fn topic_without_groups_keeps_its_capacity_and_counts_the_rest() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u32>::new().retention(RetentionPolicy::Recent);
    let topic = simulator.broker().create_topic("t", config)?;
    (0..10_000).try_for_each(|value| topic.publish(value).map(drop))?;
    assert_eq!(topic.stats().partitions[0].dropped, 1_808);

    let recorder = RecordingHandler::new();
    topic
        .group("g", GroupConfig::earliest())?
        .subscribe("m", recorder.handler())?;
    simulator.run_until_idle();
    assert_eq!(recorder.payloads(), Vec::from_iter(1_808..10_000));
    Ok(())
}

#[test]
fn close_reports_the_backlog_of_a_dropped_consumer() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u32>::new())?;
    let consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish_batch(&mut (0..8_192).collect())?;
    drop(consumer);
    let report = broker.close().into_report();
    assert_eq!((report.is_drained(), report.unacked()), (false, 8_192));
    Ok(())
}

#[test]
fn long_first_backoff_is_not_capped() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let retry = RetryPolicy::exponential(3, Duration::from_secs(5));
    let mut consumer = topic
        .group("g", GroupConfig::earliest().retry(retry))?
        .consumer("m")?;
    topic.publish(1)?;
    for seconds in [0, 5, 15] {
        consumer.recv(1)?.nack("failed")?;
        assert_eq!(simulator.now().as_nanos(), seconds * 1_000_000_000);
    }
    Ok(())
}

#[test]
fn unpublished_offset_is_never_reported_as_committed() {
    each_order(|order| {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().key_with(|value| *value))?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        topic.publish(1)?;
        let receipt = consumer.recv(1)?.detach();
        for offset in [1, 1 << 26, 1 << 62, u64::MAX] {
            let position = Position {
                partition: 0,
                offset,
            };
            assert!(matches!(
                group.delivery_state(position),
                Err(Error::OffsetOutOfRange { .. })
            ));
            assert!(offset == 1 || group.commit(0, 0, offset).is_err());
            assert!(
                consumer.ack_through(position).is_err() && receipt.ack_through(offset).is_err()
            );
        }
        assert_eq!(group.lag().unwrap(), 1);
        Ok(())
    });
}

/// In shared order, a retry lets another record go before the next retry.
fn three_attempts_and_a_good_record(order: DeliveryOrder, bad: &str) -> [&str; 4] {
    if order == DeliveryOrder::Shared {
        [bad, bad, "good", bad]
    } else {
        [bad, bad, bad, "good"]
    }
}

#[test]
fn record_that_crashes_every_consumer_is_dead_lettered() {
    each_order(|order| {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::new().key_with(|_| 0_u8))?;
        let group = topic.group(
            "g",
            GroupConfig::earliest()
                .order(order)
                .retry(RetryPolicy::immediate(3)),
        )?;
        topic.publish_batch(&mut vec!["poison", "good"])?;
        let mut seen = Vec::new();
        for _ in 0..4 {
            let _ = catch_unwind(AssertUnwindSafe(|| {
                let mut consumer = group.consumer("m").unwrap();
                let batch = consumer.try_recv(10).unwrap();
                seen.extend(batch.iter().next().map(|record| *record));
                assert!(seen.last() == Some(&"good"), "the consumer crashed");
                batch.ack().unwrap();
            }));
        }
        assert_eq!(seen, three_attempts_and_a_good_record(order, "poison"));
        let [dead_letter] = &group.dead_letters(None, usize::MAX).unwrap()[..] else {
            panic!("expected one dead letter")
        };
        assert_eq!(
            (dead_letter.payload(), dead_letter.attempts()),
            (Some(&"poison"), 3)
        );
        assert_eq!((group.stats().counters.acked, group.lag().unwrap()), (1, 0));
        Ok(())
    });
}

#[test]
fn record_that_outlasts_every_lease_is_dead_lettered() {
    each_order(|order| {
        let (simulator, lease) = (Simulator::new(0), Duration::from_secs(1));
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().key_with(|_| 0_u8))?;
        let config = GroupConfig::earliest()
            .order(order)
            .retry(RetryPolicy::immediate(3))
            .lease(lease);
        let group = topic.group("g", config)?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut vec!["slow", "good"])?;
        for expected in three_attempts_and_a_good_record(order, "slow") {
            let batch = consumer.try_recv(1)?;
            assert_eq!(
                Vec::from_iter(batch.iter().map(|record| *record)),
                [expected]
            );
            match expected {
                "good" => batch.ack()?,
                _ => simulator.advance(2 * lease),
            }
        }
        assert!(consumer.try_recv(1).is_err());
        let [dead_letter] = &group.dead_letters(None, usize::MAX).unwrap()[..] else {
            panic!("expected one dead letter")
        };
        assert_eq!(
            (dead_letter.payload(), dead_letter.attempts()),
            (Some(&"slow"), 3)
        );
        Ok(())
    });
}

#[test]
fn stored_offset_of_an_earlier_log_skips_nothing() -> TestResult {
    let store = MemoryOffsetStore::new();
    for count in [100, 150] {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
        topic.publish_batch(&mut (0..count).collect())?;
        let config = GroupConfig::new(StartAt::Committed).offset_store(store.clone());
        let group = topic.group("g", config)?;
        group.subscribe("m", |_| Ok(()))?;
        broker.close_timeout(WATCHDOG)?;
        assert_eq!(group.stats().counters.acked, count);
        assert_eq!(store.offset(&OffsetKey::new("g", "t", 0)), count);
    }
    Ok(())
}

//! The payloads of a single-producer topic, whose slots have no sequence numbers.

use std::sync::atomic::AtomicIsize;
use std::sync::atomic::Ordering::SeqCst;

use ringlog::PublishErrorKind::{Full, NoFactory};
use ringlog::config::RetentionPolicy;
use ringlog::{Broker, GroupConfig, Producer, StartAt, TopicConfig};

use crate::support::fixtures::{LiveCounts, Tracked};
use crate::support::*;

type Payload = Option<Tracked>;

/// Publishes by value, as a batch, or in place if that is possible, depending on `id`.
fn publish(producer: &mut Producer<Payload>, counts: &LiveCounts, id: usize) -> TestResult {
    let value = Some(counts.track(id));

    match id % 5 {
        0 => match producer.reserve() {
            Err(error) if error.kind == NoFactory => _ = producer.publish(value)?,
            slot => _ = publish_slot(slot?, value)?,
        },
        1 => producer.publish_batch(&mut vec![value])?,
        _ => _ = producer.publish(value)?,
    }
    Ok(())
}

fn id_of(payload: &Payload) -> usize {
    payload.as_ref().unwrap().id()
}

#[test]
fn each_payload_is_dropped_once_wherever_the_last_lap_ends() -> TestResult {
    let configs: [fn(TopicConfig<Payload>) -> TopicConfig<Payload>; 5] = [
        |config| config,
        |config| config.factory(|| None),
        |config| config.factory(|| None).timestamps(),
        |config| config.timestamps(),
        |config| config.retention(RetentionPolicy::Unacked),
    ];

    for (configure, capacity) in configs
        .into_iter()
        .flat_map(|c| [1, 2, 3, 8].map(|n| (c, n)))
    {
        for count in 0..4 * capacity + 3 {
            let (broker, counts) = (Broker::new(), LiveCounts::new(count));
            let config = configure(TopicConfig::new().capacity(capacity));
            let (topic, mut producer) = broker.create_single_producer("t", config)?;
            let mut consumer = topic.consumer(GroupConfig::earliest())?;

            for id in 0..count {
                publish(&mut producer, &counts, id)?;

                let batch = consumer.try_recv(2)?;
                assert_eq!(Vec::from_iter(batch.iter().map(|r| id_of(&r))), [id]);
                batch.ack()?;
            }

            drop((broker, topic, producer, consumer));
            counts.assert_all_dropped_once();
        }
    }
    Ok(())
}

#[test]
fn lapped_reader_keeps_its_record_and_then_reports_the_gap() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(100));
    let config = TopicConfig::new().capacity(4).overwrite_oldest();
    let (topic, mut producer) = broker.create_single_producer("t", config)?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    publish(&mut producer, &counts, 0)?;

    let batch = consumer.try_recv(1)?;
    for id in 1..100 {
        publish(&mut producer, &counts, id)?;
    }
    assert_eq!(id_of(&batch.iter().next().unwrap()), 0);
    batch.ack()?;

    let batch = consumer.try_recv(4)?;
    assert_eq!(batch.gap(), 95);
    assert_eq!(
        Vec::from_iter(batch.iter().map(|r| id_of(&r))),
        [96, 97, 98, 99]
    );
    batch.ack()?;

    drop((broker, topic, producer, consumer));
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn payload_of_size_zero_is_dropped_once() -> TestResult {
    static LIVE: AtomicIsize = AtomicIsize::new(0);

    struct Token;

    impl Token {
        fn new() -> Self {
            LIVE.fetch_add(1, SeqCst);
            Self
        }
    }

    impl Drop for Token {
        fn drop(&mut self) {
            LIVE.fetch_sub(1, SeqCst);
        }
    }

    let broker = Broker::new();
    let config = TopicConfig::new().capacity(4).overwrite_oldest();
    let (topic, mut producer) = broker.create_single_producer("t", config.factory(Token::new))?;
    for _ in 0..15 {
        producer.publish(Token::new())?;
        producer.reserve()?.publish()?;
    }
    assert!(LIVE.load(SeqCst) >= 4);

    drop((broker, topic, producer));
    assert_eq!(LIVE.load(SeqCst), 0);
    Ok(())
}

/// A group that joins while a slot is reserved can leave no room for its record.
#[test]
fn filled_value_is_dropped_once_if_its_claim_is_refused() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(4));
    let config = TopicConfig::new()
        .capacity(2)
        .block_when_full(secs(0))
        .factory(|| None);
    let (topic, mut producer) =
        broker.create_single_producer("t", config.retention(RetentionPolicy::Recent))?;
    publish(&mut producer, &counts, 0)?;
    publish(&mut producer, &counts, 1)?;

    let mut slot = producer.reserve()?;
    *slot = Some(counts.track(2));
    let group = topic.group("g", GroupConfig::earliest())?;
    assert!(matches!(slot.publish().unwrap_err().kind, Full { .. }));

    group.seek(0, StartAt::Latest)?;
    assert_eq!(producer.publish(Some(counts.track(3)))?, at(0, 2));

    drop((broker, topic, producer, group));
    counts.assert_all_dropped_once();
    Ok(())
}

//! The cost of publishing to a topic that has room. Its consumer is not measured.

use anyhow::{Result, ensure};
use ringlog::{Broker, Consumer, GroupConfig, Topic, TopicConfig};

use crate::payload::{Array, Sequence, Trade, keyed_arrays};
use crate::rounds::Rounds;

/// The number of single publishes in a round.
const BURST: u64 = 1024;

const BATCH_LEN: u64 = 64;

pub(crate) fn arrays_with_keys(broker: &Broker) -> Result<u64> {
    let topic = broker.create_topic("topic", keyed_arrays())?;
    let mut consumer = new_consumer(&topic)?;

    Rounds::long(BURST).run(|measure| {
        // A `for` loop would load the topic's fields again for each record.
        measure(&mut || (0..BURST).for_each(|n| assert!(topic.publish([n; 4]).is_ok())));

        expect_arrays(&mut consumer, BURST)
    })
}

pub(crate) fn batches(broker: &Broker) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let mut consumer = new_consumer(&topic)?;
    let mut values = Vec::new();

    Rounds::long(BATCH_LEN).run(|measure| {
        measure(&mut || {
            values.extend((0..BATCH_LEN).map(|n| [n; 4]));
            topic.publish_batch(&mut values).unwrap();
        });

        expect_arrays(&mut consumer, BATCH_LEN)
    })
}

pub(crate) fn trades_by_producer(broker: &Broker) -> Result<u64> {
    let (topic, mut producer) = broker.create_single_producer("topic", TopicConfig::new())?;
    let mut consumer = new_consumer(&topic)?;
    let mut sequence = Sequence::default();

    Rounds::long(BURST).run(|measure| {
        measure(&mut || {
            for id in sequence.next_ids(BURST) {
                assert!(producer.publish(Trade::new(id)).is_ok());
            }
        });

        expect_trades(&mut consumer, &sequence)
    })
}

pub(crate) fn trades_in_reserved_slots(broker: &Broker) -> Result<u64> {
    let config = TopicConfig::new().factory(Trade::default);
    let (topic, mut producer) = broker.create_single_producer("topic", config)?;
    let mut consumer = new_consumer(&topic)?;
    let mut sequence = Sequence::default();

    Rounds::long(BURST).run(|measure| {
        measure(&mut || {
            for id in sequence.next_ids(BURST) {
                let mut slot = producer.reserve().unwrap();
                *slot = Trade::new(id);
                assert!(slot.publish().is_ok());
            }
        });

        expect_trades(&mut consumer, &sequence)
    })
}

pub(crate) fn trades(broker: &Broker) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let mut consumer = new_consumer(&topic)?;
    let mut sequence = Sequence::default();

    Rounds::long(BURST).run(|measure| {
        measure(&mut || {
            // A `for` loop would load the topic's fields again for each record.
            let ids = sequence.next_ids(BURST);
            ids.for_each(|id| assert!(topic.publish(Trade::new(id)).is_ok()));
        });

        expect_trades(&mut consumer, &sequence)
    })
}

fn new_consumer<T: Clone + Send + Sync + 'static>(topic: &Topic<T>) -> Result<Consumer<T>> {
    let group = topic.group("group", GroupConfig::earliest())?;

    Ok(group.consumer("member")?)
}

/// Receives the arrays of a round, and checks that there are `expected` of them.
fn expect_arrays(consumer: &mut Consumer<Array>, expected: u64) -> Result<()> {
    let mut received = 0;
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        received += batch.len() as u64;
        batch.ack()?;
    }

    ensure!(
        received == expected,
        "received {received} records instead of {expected}"
    );
    Ok(())
}

/// Receives the trades of a round, and checks them against `sequence`.
fn expect_trades(consumer: &mut Consumer<Trade>, sequence: &Sequence) -> Result<()> {
    let checker = sequence.checker();

    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        for trade in batch.iter() {
            checker.receive(&trade);
        }
        batch.ack()?;
    }

    sequence.ensure_all_received()
}

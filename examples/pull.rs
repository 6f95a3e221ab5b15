//! Pull consumers: your own threads receive batches and acknowledge them.
//!
//! Run it with `cargo run -p ringlog-examples --example pull`.

use std::thread;
use std::time::Duration;

use ringlog::{Broker, Consumer, GroupConfig, RecvError, TopicConfig};

/// Adds up the consumer's records until the topic has ended and its backlog is settled.
fn add_up(mut consumer: Consumer<u64>) -> anyhow::Result<u64> {
    let mut sum = 0;
    loop {
        let batch = match consumer.recv(64) {
            Ok(batch) => batch,
            Err(RecvError::Closed) => break,
            Err(error) => return Err(error.into()),
        };

        // The records are borrowed from the topic. Dropping the batch without an ack would nack it.
        sum += batch.iter().map(|record| *record).sum::<u64>();
        batch.ack()?;
    }
    println!("{} has added up {sum}", consumer.name());
    Ok(sum)
}

fn main() -> anyhow::Result<()> {
    let broker = Broker::new();
    // The topic is much smaller than the input, so the publisher waits whenever it gets ahead.
    let config = TopicConfig::<u64>::new()
        .partitions(2)
        .capacity(128)
        .block_when_full(Duration::MAX);
    let numbers = broker.create_topic("numbers", config)?;

    // Each consumer is assigned one of the two partitions.
    let adders = numbers.group("adders", GroupConfig::earliest())?;
    let consumers = [adders.consumer("first")?, adders.consumer("second")?];
    let threads = consumers.map(|consumer| thread::spawn(|| add_up(consumer)));

    for number in 1..=10_000 {
        numbers.publish(number)?;
    }
    numbers.finish();

    let mut total = 0;
    for thread in threads {
        total += thread.join().expect("a consumer panicked")?;
    }
    println!("the total is {total}");
    assert_eq!(total, 50_005_000);

    broker.close()?;
    Ok(())
}

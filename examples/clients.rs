//! Streams a topic to clients, of which one has fallen behind and one has disconnected.
//!
//! Each client has its own consumer with `Overflow::DropOldest`, so none can delay the others.
//!
//! Run it with `cargo run -p ringlog-examples --example clients`.

use std::io::Write;
use std::sync::Arc;
use std::thread;

use ringlog::{Broker, Consumer, GroupConfig, Overflow, RecvError, TopicConfig};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn write_batch(batch: &ringlog::Batch<'_, Arc<str>>, client: &mut impl Write) -> Result<()> {
    if batch.gap() > 0 {
        writeln!(client, "({} lines were skipped)", batch.gap())?;
    }
    for line in batch {
        writeln!(client, "{}", line.value())?;
    }
    Ok(())
}

/// Sends the consumer's lines to a client, until the topic ends or a write fails.
fn serve(mut consumer: Consumer<Arc<str>>, mut client: impl Write) -> Result<()> {
    loop {
        let batch = match consumer.recv(16) {
            Ok(batch) => batch,
            Err(RecvError::Closed) => return Ok(()),
            Err(error) => return Err(error.into()),
        };

        let written = write_batch(&batch, &mut client);

        // A failed write is no failure of the records, so they are acknowledged in any case.
        batch.ack()?;
        written?;
    }
}

fn main() -> Result<()> {
    let broker = Broker::new();
    let news = broker.create_topic("news", TopicConfig::<Arc<str>>::new())?;
    let connect = || news.consumer(GroupConfig::latest().overflow(Overflow::DropOldest(2)));
    let slow = connect()?;
    let disconnected = connect()?;

    for line in ["one", "two", "three", "four"] {
        news.publish(line.into())?;
    }
    news.finish();

    // The first client has fallen behind, and every write to the second one fails.
    let mut received = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| serve(slow, &mut received).unwrap());
        scope.spawn(|| serve(disconnected, &mut [0_u8; 0][..]).unwrap_err());
    });

    assert_eq!(received, b"(2 lines were skipped)\nthree\nfour\n");
    assert!(news.group_names().is_empty());
    broker.close()?;
    Ok(())
}

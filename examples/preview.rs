//! A stage mirrors each frame of a video in place, and a preview after it shows only the newest.
//!
//! Run it with `cargo run -p ringlog-examples --example preview`.

use std::sync::RwLock;

use ringlog::{Broker, Error, GroupConfig, Overflow, StartAt, TopicConfig};

fn main() -> Result<(), Error> {
    let broker = Broker::new();
    let config = TopicConfig::<RwLock<Vec<u8>>>::new().capacity(16);
    let (frames, mut feed) = broker.create_single_producer("frames", config)?;

    // The limit keeps the feed from overwriting a frame as soon as the mirror has finished it.
    let mirror = frames.group("mirror", GroupConfig::stage().overflow(Overflow::Block(8)))?;

    // An `RwLock` is not `Clone`.
    let config = GroupConfig::without_clone(StartAt::Latest)
        .after(["mirror"])
        .overflow(Overflow::DropOldest(1));
    let mut preview = frames.consumer(config)?;

    for pixels in [vec![1, 2], vec![3, 4], vec![5, 6]] {
        feed.publish(RwLock::new(pixels))?;
    }
    drop(feed);

    mirror.consumer("worker")?.for_each(|frame| {
        frame.write().unwrap().reverse();
        Ok(())
    })?;

    // The preview skips two frames, and sees the third one mirrored.
    let batch = preview.recv(1)?;
    let frame = batch.iter().next().unwrap();
    assert_eq!(frame.gap(), 2);
    assert_eq!(*frame.read().unwrap(), [6, 5]);
    batch.ack()?;

    // Without the preview, the close does not wait for frames that may be skipped.
    drop(preview);
    broker.close()?;
    Ok(())
}

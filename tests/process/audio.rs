use ringlog::{Broker, Consumer, Error, GroupConfig, Overflow, Producer, TopicConfig};

type Samples = [f32; 64];

/// Returns the feed, a recorder that receives everything, and two displays that skip ahead.
fn open(broker: &Broker) -> Result<(Producer<Samples>, [Consumer<Samples>; 3]), Error> {
    let config = TopicConfig::new().capacity(1024).factory(|| [0.0; 64]);
    let config = config.spares(3).without_membarrier();
    let (audio, feed) = broker.create_single_producer("audio", config)?;

    let recorder = audio.consumer(GroupConfig::earliest())?;
    let display = || audio.consumer(GroupConfig::latest().overflow(Overflow::DropOldest(1)));
    Ok((feed, [recorder, display()?, display()?]))
}

/// Runs on the real-time thread. Returns `false` if the samples were not published.
fn capture(feed: &mut Producer<Samples>, samples: &Samples) -> bool {
    let Ok(mut slot) = feed.try_reserve() else {
        return false;
    };
    *slot = *samples;
    slot.publish().is_ok()
}

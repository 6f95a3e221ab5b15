//! Groups that drop records, while publishers keep overtaking their members.

use std::sync::{Arc, Mutex};

use ringlog::config::BrokerConfig;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, DeliveryOrder, Failure, GroupConfig, Overflow, RecvError, Topic, TopicConfig,
};

use crate::support::{TestResult, consume, secs, threaded_broker};

/// Publishes a record whenever the library calls user code.
#[derive(Clone, Default)]
struct FastPublisher(Arc<Mutex<Option<TopicAndCount>>>);

type TopicAndCount = (Topic<u64>, u64);

impl FastPublisher {
    fn publish(&self) {
        if let Some((topic, count)) = self.0.lock().unwrap().as_mut().filter(|(_, n)| *n < 1000) {
            *count += 1;
            topic.try_publish(*count).unwrap();
        }
    }

    /// Returns the number of records that were published while `f` ran.
    fn count_during(&self, topic: &Topic<u64>, f: impl FnOnce()) -> u64 {
        *self.0.lock().unwrap() = Some((topic.clone(), 0));
        f();
        self.0.lock().unwrap().take().unwrap().1
    }
}

impl Clock for FastPublisher {
    fn now(&self) -> Timestamp {
        self.publish();
        Timestamp::from_nanos(0)
    }
}

#[test]
fn key_order_delivers_while_drop_oldest_keeps_dropping() -> TestResult {
    let (broker, publisher) = (threaded_broker(), FastPublisher::default());
    let in_key_function = publisher.clone();
    let config = TopicConfig::new().key_with(move |value: &u64| {
        in_key_function.publish();
        *value
    });
    let topic = broker.create_topic("events", config)?;
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Key)
        .overflow(Overflow::DropOldest(1));
    let mut consumer = topic.group("group", config)?.consumer("member")?;
    topic.publish(0)?;

    let hashed = publisher.count_during(&topic, || consumer.try_recv(1).unwrap().ack().unwrap());
    assert_eq!(hashed, 1);
    // The next call applies the policy again.
    topic.publish(7)?;
    assert_eq!(consume(&mut consumer), [7]);
    Ok(())
}

#[test]
fn try_recv_returns_during_a_backoff_while_the_log_moves() -> TestResult {
    let publisher = FastPublisher::default();
    let broker = Broker::with_config(BrokerConfig::new().clock(publisher.clone()));
    let topic = broker.create_topic("events", TopicConfig::new().capacity(4))?;
    let config = GroupConfig::latest().overflow(Overflow::DropNewest(1));
    let group = topic.group("group", config)?;
    let mut consumer = group.consumer("member")?;
    topic.publish_batch(&mut vec![0; 8])?;
    consumer
        .try_recv(1)?
        .nack(Failure::retry_after(secs(60), "failed"))?;

    let attempts = publisher.count_during(&topic, || {
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
    });
    group.delete().unwrap();
    assert_eq!(attempts, 1);
    Ok(())
}

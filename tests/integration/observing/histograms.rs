//! The histograms of handler time and of the time from publish to ack.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::{future, mem, panic};

use futures::{FutureExt, StreamExt};
use metrics::{Histogram, HistogramFn};
use ringlog::config::BrokerConfig;
use ringlog::error::SettleError;
use ringlog::testing::SimulatedDisk;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{Broker, Failure, Group, GroupConfig, Record, RetryPolicy, Topic, TopicConfig};

use crate::support::{
    ORDERS, TestResult, WATCHDOG, at, consume, dead_letter_ids, each_driver_and_order, each_order,
    invalid_field, secs,
};

/// A histogram that keeps its samples.
#[derive(Default)]
struct Samples(Mutex<Vec<f64>>);

impl HistogramFn for Samples {
    fn record(&self, value: f64) {
        self.0.lock().unwrap().push(value);
    }
}

impl Samples {
    /// Checks the samples since the last call, in any order.
    #[track_caller]
    fn expect(&self, seconds: &[u32]) {
        let mut actual = mem::take(&mut *self.0.lock().unwrap());
        actual.sort_by(f64::total_cmp);

        assert_eq!(
            actual,
            Vec::from_iter(seconds.iter().map(|&s| f64::from(s)))
        );
    }
}

#[derive(Default)]
struct Histograms {
    handler: Arc<Samples>,
    to_ack: Arc<Samples>,
}

impl Histograms {
    fn config(&self) -> GroupConfig<u64> {
        GroupConfig::earliest()
            .retry(RetryPolicy::immediate(2))
            .handler_time_histogram(Histogram::from_arc(self.handler.clone()))
            .publish_to_ack_histogram(Histogram::from_arc(self.to_ack.clone()))
    }
}

/// Returns a broker whose topic has the records 1, 2 and 3, which were published at time 0.
fn setup() -> (Broker, ManualClock, Topic<u64>, Histograms) {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));

    let config = TopicConfig::<u64>::new().key_with(|value| *value);
    let topic = broker.create_topic("t", config.timestamps()).unwrap();
    topic.publish_batch(&mut vec![1, 2, 3]).unwrap();

    (broker, clock, topic, Histograms::default())
}

#[test]
fn each_ack_has_the_age_of_its_record() {
    each_driver_and_order(|f| {
        let histograms = Histograms::default();
        let topic = f.topic(TopicConfig::new().timestamps());
        let group = f.group(&topic, "g", histograms.config())?;
        for value in 0..5 {
            f.publish(&topic, [value]);
            f.simulator.advance(secs(1));
        }

        // Record 1 is retried, and record 3 becomes a dead letter.
        let member = f.join_with(&group, "m", |record| match (*record, record.attempt()) {
            (1, 1) | (3, _) => Err("injected".into()),
            _ => Ok(()),
        });
        f.run();
        histograms.to_ack.expect(&[1, 3, 4, 5]);
        histograms.handler.expect(&[0; 7]);

        member.leave();
        f.simulator.advance(secs(10));
        _ = group.redrive(dead_letter_ids(&group))?;
        f.join(&group, "n");
        f.run();
        histograms.to_ack.expect(&[12]);
        histograms.handler.expect(&[0]);
        Ok(())
    });
}

#[test]
fn each_call_has_its_own_duration() {
    type Handler = Box<dyn Fn(Record<'_, u64>) -> Result<(), Failure> + Send>;
    type Driver = fn(&Broker, &Group<u64>, Handler) -> TestResult;

    let push: Driver = |broker, group, handler| {
        group.subscribe("m", handler)?;
        broker.drain(WATCHDOG)?;
        Ok(())
    };
    let for_each: Driver = |broker, group, handler| {
        broker.topic::<u64>("t")?.finish();
        group.consumer("m")?.for_each(handler)
    };
    let run: Driver = |_, group, handler| {
        let consumer = group.consumer("m")?;
        let run = consumer.run(4, |record| future::ready(handler(record.as_record())));
        assert!(run.now_or_never().is_none());
        Ok(())
    };
    let stream: Driver = |_, group, handler| {
        let mut deliveries = pin!(group.consumer("m")?.into_stream());
        while let Some(Some(delivery)) = deliveries.next().now_or_never() {
            let result = handler(delivery.as_record());
            delivery.settle(result)?;
        }
        Ok(())
    };

    for driver in [push, for_each, run, stream] {
        each_order(|order| {
            let (broker, clock, topic, histograms) = setup();

            // The time of the hook is not part of any call.
            let hook_clock = clock.clone();
            let config = histograms.config().order(order);
            let config = config.on_dead_letter(move |_| hook_clock.advance(secs(10)));
            let group = topic.group("g", config)?;

            let handler = move |record: Record<'_, u64>| {
                clock.advance(secs(*record));
                match *record {
                    2 => Err(Failure::reject("injected")),
                    _ => Ok(()),
                }
            };
            driver(&broker, &group, Box::new(handler))?;

            // A drain can end between the last ack and its samples, and a close cannot.
            broker.close_timeout(WATCHDOG).into_result()?;
            histograms.handler.expect(&[1, 2, 3]);
            histograms.to_ack.expect(&[1, 16]);
            Ok(())
        });
    }
}

#[test]
fn batch_has_one_handler_time_and_an_age_for_each_record() {
    each_order(|order| {
        let (broker, clock, topic, histograms) = setup();
        clock.advance(secs(1));

        let group = topic.group("g", histograms.config().order(order))?;
        group.subscribe_batch("m", move |_| {
            clock.advance(secs(2));
            Ok(())
        })?;

        broker.close_timeout(WATCHDOG).into_result()?;
        histograms.handler.expect(&[2]);
        histograms.to_ack.expect(&[3, 3, 3]);
        Ok(())
    });
}

#[test]
fn records_that_are_not_acked_have_no_age() -> TestResult {
    let (_broker, clock, topic, histograms) = setup();
    let group = topic.group("g", histograms.config().lease(secs(5)))?;
    let mut consumer = group.consumer("m")?;

    let batch = consumer.try_recv(3)?;
    batch.extend_lease(secs(1))?;
    batch.release()?;
    histograms.handler.expect(&[]);

    // In partition order, the nack of the second record releases the third.
    let receipt = consumer.try_recv(3)?.detach();
    clock.advance(secs(1));
    receipt.settle(1, Err("injected".into()))?;
    assert!(receipt.settle(1, Ok(())).is_err());
    clock.advance(secs(2));
    receipt.ack()?;
    histograms.handler.expect(&[1, 2]);
    histograms.to_ack.expect(&[3]);

    let late = consumer.try_recv(1)?.detach();
    clock.advance(secs(6));
    drop(consumer.try_recv(1).map(|batch| batch.release()));
    assert_eq!(late.ack(), Err(SettleError::Fenced));
    histograms.handler.expect(&[6]);
    histograms.to_ack.expect(&[]);
    Ok(())
}

#[test]
fn cumulative_ack_measures_the_receipts_that_it_covers() -> TestResult {
    for order in ORDERS {
        let (_broker, clock, topic, histograms) = setup();
        let group = topic.group("g", histograms.config().order(order))?;
        let mut consumer = group.consumer("m")?;

        let fenced = consumer.try_recv(3)?.detach();
        group.seek(0, ringlog::StartAt::Earliest)?;

        let first = consumer.try_recv(1)?.detach();
        clock.advance(secs(1));
        let second = consumer.try_recv(2)?.detach();
        clock.advance(secs(2));

        assert!(consumer.ack_through(at(0, 9)).is_err());
        consumer.ack_through(at(0, 1))?;
        drop(first);
        histograms.handler.expect(&[2, 3]);
        histograms.to_ack.expect(&[3, 3]);

        clock.advance(secs(4));
        second.ack()?;
        histograms.handler.expect(&[4]);
        histograms.to_ack.expect(&[7]);
        drop(fenced);
    }
    Ok(())
}

#[test]
fn age_after_a_restart_follows_the_wall_clock() -> TestResult {
    /// A clock whose monotonic time is unrelated to this wall time, in seconds.
    struct WallClock(u64);

    impl Clock for WallClock {
        fn now(&self) -> Timestamp {
            Timestamp::ZERO
        }

        fn wall_time(&self) -> Timestamp {
            Timestamp::ZERO.saturating_add(secs(self.0))
        }
    }

    let disk = SimulatedDisk::new(1);
    let open = |time| {
        let config = BrokerConfig::new().clock(WallClock(time));
        let broker = Broker::open_with_config(disk.storage(), config)?;
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
        Ok::<_, ringlog::Error>((broker, topic))
    };

    let (broker, topic) = open(1000)?;
    topic.publish(7)?;
    topic.flush()?;
    broker.close().into_result()?;

    for (time, age) in [(1060, 60), (900, 0)] {
        let (broker, topic) = open(time)?;
        let histograms = Histograms::default();
        assert_eq!(consume(&mut topic.consumer(histograms.config())?), [7]);

        histograms.to_ack.expect(&[age]);
        broker.close().into_result()?;
    }
    Ok(())
}

#[test]
fn histogram_may_use_the_broker_and_panic() {
    struct Hostile(Topic<u64>, Arc<Samples>);

    impl HistogramFn for Hostile {
        fn record(&self, value: f64) {
            self.0.stats();
            self.1.record(value);
            panic::resume_unwind(Box::new("injected"));
        }
    }

    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().timestamps());
        let samples = Arc::<Samples>::default();
        let histogram = Histogram::from_arc(Arc::new(Hostile(topic.clone(), samples.clone())));
        let config = GroupConfig::earliest()
            .handler_time_histogram(histogram.clone())
            .publish_to_ack_histogram(histogram);

        let group = f.group(&topic, "g", config)?;
        f.publish(&topic, 0..3);
        f.join(&group, "m");
        f.run();

        samples.expect(&[0; 6]);
        assert_eq!(group.stats().counters.acked, 3);
        group.delete()?;
        Ok(())
    });
}

#[test]
fn histogram_that_cannot_be_filled_is_rejected() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;

    let config = GroupConfig::earliest().publish_to_ack_histogram(Histogram::noop());
    assert_eq!(
        invalid_field(topic.group("g", config)),
        "publish_to_ack_histogram"
    );

    // Handler time needs no timestamps, but an existing group cannot be given a histogram.
    let config = GroupConfig::earliest().handler_time_histogram(Histogram::noop());
    topic.group("new", config.clone())?;
    topic.group("old", GroupConfig::earliest())?;
    assert_eq!(
        invalid_field(topic.group("old", config)),
        "handler_time_histogram"
    );
    Ok(())
}

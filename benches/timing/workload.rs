//! A configurable workload for the `throughput` and `scale` benchmarks.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::{
    Broker, DeliveryOrder, Group, GroupConfig, Overflow, Producer, Record, Topic, TopicConfig,
};

use crate::{KEYS, Payload, Verifier, WATCHDOG, payload, payloads, verify};

const BATCH: usize = 64;

/// How the producers publish.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Publish {
    /// `Producer::publish`.
    SingleProducer,
    /// `Producer::reserve`.
    InPlace,
    /// `Producer::publish_batch`, with 64 records in each batch.
    ProducerBatches,
    /// `Topic::publish`.
    Unkeyed,
    /// `Topic::publish` from one thread, routed by key.
    Keyed,
    /// `Topic::publish_batch`, with 64 records in each batch.
    Batches,
}

/// How the members receive.
#[derive(Clone, Copy, Debug)]
pub enum Receive {
    /// `Group::subscribe`.
    Handler,
    /// `Group::subscribe_batch`.
    BatchHandler,
    /// `Consumer::for_each`.
    ForEach,
    /// `Consumer::recv` and `Batch::ack`.
    Pull,
}

/// A topic with its producers and groups. Each producer and each member has a thread.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Workload {
    pub publish: Publish,
    pub receive: Receive,
    pub producers: u64,
    pub partitions: u32,
    /// The capacity of each partition.
    pub capacity: usize,
    pub groups: usize,
    /// The number of members in each group. Several members form a work queue.
    pub members: usize,
    pub drop_oldest: bool,
}

impl Workload {
    /// One thread that calls `Topic::publish`, and one batch handler.
    pub const BASE: Self = Self {
        publish: Publish::Unkeyed,
        receive: Receive::BatchHandler,
        producers: 1,
        partitions: 1,
        capacity: 1024,
        groups: 1,
        members: 1,
        drop_oldest: false,
    };

    /// Sends records of `N` times 32 bytes through a new broker, and verifies what was received.
    /// Returns the time from the first publish until every group has committed the last record.
    pub fn run<const N: usize>(self, records: u64) -> Duration
    where
        [Payload; N]: Default,
    {
        let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(WATCHDOG));
        let config = TopicConfig::<[Payload; N]>::new().block_when_full(WATCHDOG);
        let config = config.partitions(self.partitions).capacity(self.capacity);
        let (config, streams) = match self.publish {
            Publish::Keyed => (config.key(|value: &[Payload; N]| &value[0].key), KEYS),
            Publish::InPlace => (config.factory(Default::default), self.producers),
            _ => (config, self.producers),
        };
        let has_producer = matches!(
            self.publish,
            Publish::SingleProducer | Publish::InPlace | Publish::ProducerBatches
        );
        let (topic, mut producer) = if has_producer {
            let (topic, producer) = broker.create_single_producer("topic", config).unwrap();
            (topic, Some(producer))
        } else {
            (broker.create_topic("topic", config).unwrap(), None)
        };
        let mut publish = |records: u64| match &mut producer {
            Some(producer) => self.publish_from_producer(producer, records),
            None => self.publish_from_threads(&topic, records),
        };
        // This touches the rings' pages. The groups start after these records.
        publish(records.min(self.capacity as u64 * u64::from(self.partitions)));
        let groups = Vec::from_iter((0..self.groups).map(|index| {
            let group = topic
                .group(&format!("group{index}"), self.group_config())
                .unwrap();
            let (sender, reports) = mpsc::channel();
            for index in 0..self.members {
                self.join(
                    &group,
                    index,
                    Report::new(self.partitions, streams, sender.clone()),
                );
            }
            (group, reports)
        }));

        let start = Instant::now();
        publish(records);
        let result = broker.close();
        let elapsed = start.elapsed();
        result.unwrap();

        for (group, reports) in groups {
            let dropped = if self.drop_oldest {
                group.stats().counters.dropped
            } else {
                0
            };
            verify(&Vec::from_iter(reports.iter().flatten()), records, dropped);
        }
        elapsed
    }

    fn publish_from_producer<const N: usize>(
        self,
        producer: &mut Producer<[Payload; N]>,
        records: u64,
    ) {
        let value = |n| [payload(n); N];

        match self.publish {
            Publish::InPlace => {
                for n in 0..records {
                    let mut slot = producer.reserve().unwrap();
                    *slot = value(n);
                    assert!(slot.publish().is_ok());
                }
            }
            Publish::ProducerBatches => {
                let mut batch = Vec::with_capacity(BATCH);
                for first in (0..records).step_by(BATCH) {
                    batch.extend((first..records.min(first + BATCH as u64)).map(value));
                    producer.publish_batch(&mut batch).unwrap();
                }
            }
            _ => {
                for n in 0..records {
                    assert!(producer.publish(value(n)).is_ok());
                }
            }
        }
    }

    fn publish_from_threads<const N: usize>(self, topic: &Topic<[Payload; N]>, records: u64) {
        let publish = |index| {
            let mut values = payloads(index, self.producers, records).map(|payload| [payload; N]);
            if self.publish != Publish::Batches {
                return values.for_each(|value| assert!(topic.publish(value).is_ok()));
            }
            let mut batch = Vec::from_iter(values.by_ref().take(BATCH));
            while !batch.is_empty() {
                topic.publish_batch(&mut batch).unwrap();
                batch.extend(values.by_ref().take(BATCH));
            }
        };
        thread::scope(|scope| {
            (1..self.producers).for_each(|index| _ = scope.spawn(move || publish(index)));
            publish(0);
        });
    }

    fn group_config<T: Clone + Send + Sync + 'static>(self) -> GroupConfig<T> {
        let mut config = GroupConfig::latest();
        if self.members > 1 {
            config = config.order(DeliveryOrder::Shared);
        }
        if self.drop_oldest {
            config = config.overflow(Overflow::DropOldest(self.capacity / 2));
        }
        config
    }

    fn join<const N: usize>(self, group: &Group<[Payload; N]>, index: usize, mut report: Report) {
        let mut member = MemberConfig::new(format!("member{index}"));
        if self.members > 1 {
            member = member.prefetch(BATCH);
        }
        match self.receive {
            Receive::Handler => {
                let subscription = group.subscribe(member, move |record| {
                    report.check(&record);
                    Ok(())
                });
                subscription.unwrap();
            }
            Receive::BatchHandler => {
                let subscription = group.subscribe_batch(member, move |batch| {
                    batch.iter().for_each(|record| report.check(&record));
                    Ok(())
                });
                subscription.unwrap();
            }
            Receive::ForEach => {
                let consumer = group.consumer(member).unwrap();
                thread::spawn(move || {
                    let result = consumer.for_each(move |record| {
                        report.check(&record);
                        Ok(())
                    });
                    result.unwrap();
                });
            }
            Receive::Pull => {
                let mut consumer = group.consumer(member).unwrap();
                thread::spawn(move || {
                    while let Ok(batch) = consumer.recv(usize::MAX) {
                        batch.iter().for_each(|record| report.check(&record));
                        batch.ack().unwrap();
                    }
                });
            }
        }
    }
}

/// A member's verifiers, one for each partition. They are sent to a channel when the member stops.
#[derive(Debug)]
pub struct Report(Vec<Verifier>, mpsc::Sender<Vec<Verifier>>);

impl Report {
    /// Creates the verifiers. See [`Verifier::new`] for the meaning of `streams`.
    pub fn new(partitions: u32, streams: u64, sender: mpsc::Sender<Vec<Verifier>>) -> Self {
        Self(vec![Verifier::new(streams); partitions as usize], sender)
    }

    /// Checks and counts a record that consists of `N` copies of a payload.
    #[inline]
    pub fn check<const N: usize>(&mut self, record: &Record<'_, [Payload; N]>) {
        let verifier = &mut self.0[record.partition() as usize];
        verifier.check(&record[0]);
        verifier.has_error |= record[1..].iter().any(|copy| *copy != record[0]);
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let _ = self.1.send(std::mem::take(&mut self.0));
    }
}

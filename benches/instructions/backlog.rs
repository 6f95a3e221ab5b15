//! The cost of each published record when a member works through a long backlog.
//!
//! These scenarios differ only in the handler or in one setting, so their counts can be compared.

use std::hint::black_box;
use std::sync::mpsc;

use anyhow::{Result, ensure};
use ringlog::config::MemberConfig;
use ringlog::executor::{Step, Task};
use ringlog::{
    Broker, CancellationToken, Consumer, DeliveryOrder, Group, GroupConfig, Overflow, Topic,
    TopicConfig,
};

use crate::callgrind::measured;
use crate::handlers::{self, Handler};
use crate::payload::{Sequence, Trade};

const RECORDS: u64 = 65_536;

pub(crate) fn subscribe(broker: &Broker, handler: impl Handler) -> Result<u64> {
    Backlog::new(broker, GroupConfig::earliest())?.subscribe(None, handler)
}

pub(crate) fn subscribe_batch(broker: &Broker) -> Result<u64> {
    let backlog = Backlog::new(broker, GroupConfig::earliest())?;

    let (sender, tasks) = mpsc::channel();
    let member = MemberConfig::new("member").executor(sender);
    backlog.group.subscribe_batch(member, |batch| {
        for trade in batch {
            black_box(trade.id);
        }
        Ok(())
    })?;

    backlog.poll_until_empty(tasks.recv()?)
}

pub(crate) fn for_each(broker: &Broker, handler: impl Handler) -> Result<u64> {
    let backlog = Backlog::new(broker, GroupConfig::earliest())?;

    backlog.for_each(backlog.consumer()?, handler)
}

pub(crate) fn for_each_with_token(broker: &Broker) -> Result<u64> {
    let backlog = Backlog::new(broker, GroupConfig::earliest())?;
    let token = CancellationToken::new();
    let consumer = backlog.consumer()?.with_cancellation(token);

    backlog.for_each(consumer, handlers::empty())
}

pub(crate) fn in_order(broker: &Broker, order: DeliveryOrder) -> Result<u64> {
    let config = GroupConfig::earliest().order(order);

    Backlog::new(broker, config)?.subscribe(None, handlers::empty())
}

/// The group has room for the whole backlog, so it drops nothing and blocks no publisher.
pub(crate) fn overflow(
    broker: &Broker,
    policy: fn(usize) -> Overflow,
    prefetch: Option<usize>,
) -> Result<u64> {
    let config = GroupConfig::latest().overflow(policy(RECORDS as usize));

    Backlog::new(broker, config)?.subscribe(prefetch, handlers::empty())
}

/// The filter accepts the first `accepted` trades of every `period`.
pub(crate) fn filter(
    broker: &Broker,
    accepted: u64,
    period: u64,
    prefetch: Option<usize>,
) -> Result<u64> {
    let backlog = Backlog::filtered(broker, GroupConfig::earliest(), accepted, period)?;

    backlog.subscribe(prefetch, handlers::empty())
}

/// The filter accepts 999 of 1,000 trades, and the group has room for all of them.
pub(crate) fn filter_with_drop_oldest(broker: &Broker) -> Result<u64> {
    let config = GroupConfig::earliest().overflow(Overflow::DropOldest(RECORDS as usize));

    Backlog::filtered(broker, config, 999, 1000)?.subscribe(None, handlers::empty())
}

/// A group for which [`RECORDS`] trades are waiting. Each has a key of its own.
pub(crate) struct Backlog {
    topic: Topic<Trade>,
    group: Group<Trade>,
    expected_acks: u64,
}

impl Backlog {
    pub(crate) fn new(broker: &Broker, group: GroupConfig<Trade>) -> Result<Self> {
        // The limit of a `DropOldest` group must be less than the capacity.
        let config = TopicConfig::new()
            .capacity(2 * RECORDS as usize)
            .key(|trade: &Trade| &trade.id);
        let topic = broker.create_topic("topic", config)?;
        let group = topic.group("group", group)?;

        Sequence::default().publish(&topic, RECORDS);
        Ok(Self {
            topic,
            group,
            expected_acks: RECORDS,
        })
    }

    /// Adds a filter to `group` that accepts the first `accepted` trades of every `period`.
    fn filtered(
        broker: &Broker,
        group: GroupConfig<Trade>,
        accepted: u64,
        period: u64,
    ) -> Result<Self> {
        let accepts = move |id: u64| id % period < accepted;
        let group = group.filter(move |trade: &Trade| accepts(trade.id));

        let mut backlog = Self::new(broker, group)?;
        backlog.expected_acks = (0..RECORDS).filter(|&id| accepts(id)).count() as u64;
        Ok(backlog)
    }

    pub(crate) fn consumer(&self) -> Result<Consumer<Trade>> {
        Ok(self.group.consumer("member")?)
    }

    /// Checks that the backlog has been handled, and returns the number of published records.
    pub(crate) fn verify(&self) -> Result<u64> {
        let acks = self.group.stats().counters.acked;
        let expected = self.expected_acks;

        ensure!(acks == expected, "{acks} acks instead of {expected}");
        Ok(RECORDS)
    }

    fn subscribe(&self, prefetch: Option<usize>, handler: impl Handler) -> Result<u64> {
        let (sender, tasks) = mpsc::channel();
        let mut member = MemberConfig::new("member").executor(sender);
        if let Some(prefetch) = prefetch {
            member = member.prefetch(prefetch);
        }

        self.group.subscribe(member, handler)?;
        self.poll_until_empty(tasks.recv()?)
    }

    fn poll_until_empty(&self, mut task: Task) -> Result<u64> {
        measured(&mut || while matches!(task.poll(None), Step::Progress) {});

        self.verify()
    }

    /// The count includes starting the call and ending the topic.
    fn for_each(&self, consumer: Consumer<Trade>, mut handler: impl Handler) -> Result<u64> {
        let mut consumer = Some(consumer);

        measured(&mut || {
            // The topic ends only at the last record, so this measures the loop of an open topic.
            let result = consumer.take().unwrap().for_each(|trade| {
                if trade.id == RECORDS - 1 {
                    self.topic.finish();
                }
                handler(trade)
            });
            result.unwrap();
        });

        self.verify()
    }
}

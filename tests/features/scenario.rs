//! Declares a topic, a group and a consumer with any combination of features.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use ringlog::config::MemberConfig;
use ringlog::{AnyTopic, Broker, Consumer, Error, Group, GroupConfig, Producer, Receipt, StartAt};
use ringlog::{Topic, TopicConfig};
use serde::{Deserialize, Serialize};

/// Ends a wait that would otherwise hang the test.
const WATCHDOG: Duration = Duration::from_secs(60);

pub(super) const CAPACITY: u64 = 8;

/// A payload whose key is the last digit of its id.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(super) id: u64,
    pub(super) padding: Vec<u64>,
}

pub(super) fn item(id: u64) -> Item {
    Item {
        id,
        padding: Vec::new(),
    }
}

pub(super) struct Settings {
    topic: TopicConfig<Item>,
    group: GroupConfig<Item>,
    member: MemberConfig,
    steps: Vec<Step>,
}

/// A feature that needs a call of its own.
#[derive(PartialEq)]
pub(super) enum Step {
    SingleProducer,
    Upstream,
    Wildcard,
    Output,
    Replay,
}

impl Settings {
    pub(super) fn new() -> Self {
        let topic = TopicConfig::<Item>::new().capacity(CAPACITY as usize);
        Self {
            topic: topic.key_with(|item| item.id % 10),
            group: GroupConfig::latest(),
            member: MemberConfig::new("m"),
            steps: Vec::new(),
        }
    }

    pub(super) fn topic(mut self, f: impl FnOnce(TopicConfig<Item>) -> TopicConfig<Item>) -> Self {
        self.topic = f(self.topic);
        self
    }

    pub(super) fn group(mut self, f: impl FnOnce(GroupConfig<Item>) -> GroupConfig<Item>) -> Self {
        self.group = f(self.group);
        self
    }

    pub(super) fn member(mut self, f: impl FnOnce(MemberConfig) -> MemberConfig) -> Self {
        self.member = f(self.member);
        self
    }

    pub(super) fn step(mut self, step: Step) -> Self {
        self.steps.push(step);
        self
    }
}

type AnyItems = Arc<dyn AnyTopic<Item>>;

pub(crate) struct Backend<'a> {
    /// The heading of the backend's column.
    pub(crate) column: &'static str,
    pub(crate) broker: &'a Broker,
    /// Makes a topic's settings those of this backend.
    pub(crate) configure: fn(TopicConfig<Item>) -> TopicConfig<Item>,
    pub(crate) create_topic: fn(&Broker, &str, TopicConfig<Item>) -> Result<AnyItems, Error>,
    /// Returns once this much time has passed on the clock that dates the records.
    pub(crate) let_pass: &'a dyn Fn(Duration),
}

impl Backend<'_> {
    /// Creates a topic with a new name, and its producer if the settings ask for one.
    pub(super) fn topic(
        &self,
        settings: &Settings,
    ) -> Result<(AnyItems, Option<Producer<Item>>), Error> {
        static TOPICS: AtomicU32 = AtomicU32::new(0);
        let name = format!("t{}", TOPICS.fetch_add(1, Ordering::Relaxed));
        let config = (self.configure)(settings.topic.clone());

        if settings.steps.contains(&Step::SingleProducer) {
            let (topic, producer) = self.broker.create_single_producer(&name, config)?;
            return Ok((Arc::new(topic), Some(producer)));
        }
        Ok(((self.create_topic)(self.broker, &name, config)?, None))
    }

    pub(super) fn declare(&self, settings: Settings) -> Result<Scenario, Error> {
        let (mut topic, producer) = self.topic(&settings)?;
        let has = |step| settings.steps.contains(&step);

        let mut config = settings.group.clone();
        if has(Step::Upstream) {
            topic.declare_group("upstream", GroupConfig::latest())?;
            config = config.after(["upstream"]).order_only();
        }

        let group = if has(Step::Wildcard) {
            self.broker
                .group_matching(topic.name(), "g", config, |_| Ok(()))?;
            let local = self.broker.topic(topic.name());
            local
                .expect("the wildcard has ignored the topic")
                .find_group("g")?
        } else {
            topic.declare_group("g", config)?
        };

        if has(Step::Output) {
            let (input, _) = self.topic(&Settings::new())?;
            topic = input
                .declare_group("g", GroupConfig::latest())?
                .output(&*topic)?;
        }
        if has(Step::Replay) {
            group.seek_all(StartAt::Earliest)?;
        }

        Ok(Scenario {
            broker: self.broker.clone(),
            consumer: group.consumer(settings.member)?,
            topic,
            producer,
            group,
        })
    }
}

pub(super) struct Scenario {
    pub(super) topic: AnyItems,
    pub(super) producer: Option<Producer<Item>>,
    pub(super) group: Group<Item>,
    pub(super) consumer: Consumer<Item>,
    broker: Broker,
}

pub(super) struct Received {
    pub(super) id: u64,
    pub(super) attempt: u32,
    pub(super) receipt: Receipt,
}

impl Scenario {
    /// Returns the topic for the methods that a remote one lacks.
    pub(super) fn local_topic(&self) -> Topic<Item> {
        self.broker
            .topic(self.topic.name())
            .expect("the topic is local")
    }

    pub(super) fn publish(&self, ids: impl IntoIterator<Item = u64>) -> Result<()> {
        for id in ids {
            self.topic
                .publish_confirmed(item(id))
                .map_err(Error::from)?;
        }
        Ok(())
    }

    pub(super) fn receive(&mut self) -> Result<Received> {
        receive(&mut self.consumer)
    }

    /// Receives and acknowledges `count` records, and returns their ids.
    pub(super) fn consume(&mut self, count: usize) -> Result<Vec<u64>> {
        let mut ids = Vec::new();
        for _ in 0..count {
            let received = self.receive()?;
            received.receipt.ack()?;
            ids.push(received.id);
        }
        Ok(ids)
    }
}

pub(super) fn receive(consumer: &mut Consumer<Item>) -> Result<Received> {
    let batch = consumer.recv_timeout(1, WATCHDOG)?;
    let record = batch.iter().next().unwrap();
    Ok(Received {
        id: record.id,
        attempt: record.attempt(),
        receipt: batch.detach(),
    })
}

/// Returns the id of the oldest record that a new group can receive.
pub(super) fn oldest(topic: &dyn AnyTopic<Item>) -> Result<u64> {
    let group = topic.declare_group("late", GroupConfig::earliest())?;
    Ok(receive(&mut group.consumer("m")?)?.id)
}

//! The ids that a broker gives to messages and subscriptions.

use std::collections::HashSet;

use ringlog::config::BrokerConfig;
use ringlog::config::presets::{handbook, lease, mailbox};
use ringlog::message::Message;
use ringlog::testing::Simulator;
use ringlog::{Broker, TopicConfig};

use crate::support::TestResult;

fn message_ids(broker: &Broker, count: usize) -> Vec<String> {
    let topic = broker
        .create_topic("payments", TopicConfig::<Message<()>>::new())
        .unwrap();
    (0..count)
        .map(|_| topic.message(()).id().to_owned())
        .collect()
}

#[test]
fn default_message_ids_differ_between_brokers() {
    let config = BrokerConfig::new();
    let brokers = [
        Broker::new(),
        Broker::with_config(config.clone()),
        Broker::with_config(config),
    ];

    let ids: HashSet<_> = brokers
        .iter()
        .flat_map(|broker| message_ids(broker, 50))
        .collect();
    assert_eq!(ids.len(), 150);
}

#[test]
fn presets_and_the_simulator_count_messages_from_one() {
    assert_eq!(message_ids(Simulator::new(7).broker(), 2), ["m1", "m2"]);
    assert_eq!(
        message_ids(&Broker::with_config(mailbox::broker()), 2),
        ["m1", "m2"]
    );
    assert_eq!(
        message_ids(&Broker::with_config(lease::broker()), 2),
        ["m1", "m2"]
    );
    assert_eq!(
        message_ids(&Broker::with_config(handbook::broker()), 2),
        ["m1", "m2"]
    );
}

#[test]
fn default_subscription_names_count_from_one() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    assert_eq!(topic.subscribe(|_| Ok(()))?.name(), "s1");
    Ok(())
}

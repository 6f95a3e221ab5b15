//! What no reader can reach any more is dropped, even while its topic has handles.

use std::sync::mpsc::{Receiver, Sender, TryRecvError};
use std::time::Duration;

use ringlog::Failure;

use super::*;

type Request = Sender<()>;

fn call(requests: &Topic<Request>) -> Receiver<()> {
    let (sender, reply) = mpsc::channel();
    requests.publish(sender).unwrap();
    reply
}

fn is_disconnected(reply: &Receiver<()>) -> bool {
    reply.try_recv() == Err(TryRecvError::Disconnected)
}

#[test]
fn backlog_of_a_dropped_broker_lives_as_long_as_a_handle_of_its_group() -> TestResult {
    let (broker, payload) = (Broker::new(), Arc::new(()));
    let topic = broker.create_topic("t", TopicConfig::<Arc<()>>::new())?;
    let group = topic.group("g", GroupConfig::latest())?;
    topic.publish(payload.clone())?;

    assert!(broker.close().is_err());
    drop(broker);

    let mut unacked = 0;
    group.for_each_unacked(|_| unacked += 1)?;
    assert_eq!(unacked, 1);

    drop(group);
    assert_eq!(Arc::strong_count(&payload), 1);
    Ok(())
}

#[test]
fn callers_are_disconnected_when_a_broker_with_a_backlog_is_dropped() -> TestResult {
    for overflow in [None, Some(Overflow::DropNewest(4))] {
        let broker = Broker::new();
        let requests = broker.create_topic("t", TopicConfig::new())?;

        let mut config = GroupConfig::latest();
        if let Some(overflow) = overflow {
            config = config.overflow(overflow);
        }
        drop(requests.group("g", config)?.consumer("m")?);

        let replies = Vec::from_iter((0..10).map(|_| call(&requests)));

        assert_eq!(broker.close().is_ok(), overflow.is_some());
        assert!(!is_disconnected(&replies[0]));

        drop(broker);
        assert!(replies.iter().all(is_disconnected));
    }
    Ok(())
}

#[test]
fn callers_are_disconnected_when_a_topic_without_groups_is_deleted() -> TestResult {
    let broker = Broker::new();
    let requests = broker.create_topic("t", TopicConfig::new())?;
    let reply = call(&requests);
    assert!(!is_disconnected(&reply));

    broker.delete_topic("t")?;
    assert!(is_disconnected(&reply));
    Ok(())
}

#[test]
fn caller_is_disconnected_when_its_request_has_failed() -> TestResult {
    let simulator = Simulator::new(0);
    let requests = simulator.broker().create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Shared)
        .dead_letter_capacity(0);
    let servers = requests.group("g", config)?;
    servers.subscribe("m", |_| Err(Failure::from("the database is down")))?;

    let reply = call(&requests);
    while servers.stats().unacked > 0 {
        assert!(!is_disconnected(&reply));
        simulator.advance(Duration::from_secs(1));
        simulator.run_until_idle();
    }
    assert!(is_disconnected(&reply));
    Ok(())
}

#[cfg(feature = "local")]
#[test]
fn hook_that_owns_its_topic_is_dropped_with_the_broker() -> TestResult {
    for backend in local_backends::BACKENDS {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;

        let (marker, own_topic) = (Arc::new(()), topic.clone());
        let owned = (marker.clone(), own_topic);
        let config = GroupConfig::<u64>::latest().on_dead_letter(move |_| {
            let _owned = &owned;
        });
        topic.group("g", config)?.subscribe("m", |_| Ok(()))?;

        simulator.broker().close()?;
        drop(simulator);
        assert_eq!(Arc::strong_count(&marker), 1, "{backend:?}");
    }
    Ok(())
}

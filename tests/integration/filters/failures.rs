//! Filters and key functions that panic or nest. Their records fail, and reach no handler.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{
    DeliveryOrder, Group, GroupConfig, Overflow, RecvError, RetryPolicy, StartAt, TopicConfig,
};

use crate::support::*;

/// Accepts the even values, and panics at 1.
fn even_or_panic(value: &u64) -> bool {
    assert!(*value != 1, "the filter fails");
    value.is_multiple_of(2)
}

fn last_digit_or_panic(value: &u64) -> u64 {
    assert!(value % 10 != 9, "no key");
    value % 10
}

/// Returns the payload and the attempts of each dead letter, whose cause must be this panic.
#[track_caller]
fn dead_letters(group: &Group<u64>, message: &str) -> Vec<(u64, u32)> {
    let mut found = Vec::new();
    for dead_letter in group.dead_letters(None, usize::MAX).unwrap() {
        assert_eq!(dead_letter.kind(), "Panic");
        assert!(
            dead_letter.error().to_string().contains(message),
            "{dead_letter}"
        );
        found.push((*dead_letter.payload().unwrap(), dead_letter.attempts()));
    }
    found
}

#[test]
fn record_whose_filter_panics_is_retried_and_dead_lettered() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let config = GroupConfig::latest().filter(even_or_panic);
        let group = f.group(&topic, "g", config.retry(RetryPolicy::fixed(3, millis(1))))?;
        let member = f.join(&group, "m");
        f.publish(&topic, 0..5);
        f.advance(5);

        assert_eq!(member.calls(), [(0, 1), (2, 1), (4, 1)]);
        assert_eq!(dead_letters(&group, "the filter fails"), [(1, 3)]);
        assert_eq!(
            (group.stats().counters.filtered, group.lag().unwrap()),
            (1, 0)
        );
        Ok(())
    });
}

#[test]
fn filter_that_panics_on_a_publisher_fails_the_record_and_keeps_the_gap() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(4))?;
    let config = GroupConfig::latest()
        .filter(even_or_panic)
        .overflow(Overflow::DropOldest(2));
    let group = topic.group("g", config.retry(RetryPolicy::immediate(1)))?;

    // The first record is dropped, and the next two are copied.
    topic.publish_batch(&mut vec![0, 1, 2])?;
    topic.publish_batch(&mut vec![3; 20])?;

    let mut consumer = group.consumer("m")?;
    let batch = consumer.try_recv(10)?;
    assert_eq!((batch.offsets(), batch.gap()), (2..3, 1));
    assert_eq!(dead_letters(&group, "the filter fails"), [(1, 1)]);
    Ok(())
}

#[test]
fn retry_applies_the_filter_that_has_panicked() {
    for (value, calls, filtered) in [(2, vec![(2, 2)], 0), (3, vec![], 1)] {
        each_driver_and_order(|f| {
            let has_panicked = AtomicBool::new(false);
            let filter = move |value: &u64| {
                assert!(has_panicked.swap(true, SeqCst), "the first call panics");
                value.is_multiple_of(2)
            };
            let topic = f.topic(TopicConfig::new());
            let config = GroupConfig::latest()
                .filter(filter)
                .retry(RetryPolicy::immediate(2));
            let group = f.group(&topic, "g", config)?;
            let member = f.join(&group, "m");
            f.publish(&topic, [value]);
            f.run();

            assert_eq!(member.calls(), calls);
            let counters = group.stats().counters;
            assert_eq!(
                (counters.filtered, counters.retried, group.lag().unwrap()),
                (filtered, 1, 0)
            );
            Ok(())
        });
    }
}

#[test]
fn receive_returns_although_a_filter_fails_without_limit_or_backoff() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = GroupConfig::latest()
            .filter(even_or_panic)
            .retry(RetryPolicy::unlimited());
        let mut consumer = topic.consumer(config.order(order))?;
        topic.publish_batch(&mut vec![1, 2])?;

        let expected = if order == DeliveryOrder::Partition {
            vec![]
        } else {
            vec![2]
        };
        assert_eq!(consume(&mut consumer), expected);
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
        Ok(())
    });
}

#[test]
fn deeply_nested_filters_deliver_no_rejected_record() -> TestResult {
    let simulator = Simulator::new(0);
    let mut topics = Vec::new();
    for name in ["a", "b", "c", "d"] {
        topics.push(
            simulator
                .broker()
                .create_topic(name, TopicConfig::<u64>::new())?,
        );
    }

    // Each filter publishes past the limit of the next group, which calls that group's filter.
    let mut groups = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        let next = topics.get(index + 1).cloned();
        let reject_all = move |_: &u64| {
            if let Some(next) = &next {
                let _ = [next.try_publish(0), next.try_publish(0)];
            }
            false
        };
        let config = GroupConfig::latest()
            .filter(reject_all)
            .overflow(Overflow::Block(1));
        groups.push(topic.group("g", config.retry(RetryPolicy::immediate(2)))?);
    }
    topics[0].publish(0)?;

    for group in &groups {
        assert_eq!(consume(&mut group.consumer("m")?), [0; 0]);
        assert_eq!(
            (
                group.lag().unwrap(),
                group.dead_letters(None, usize::MAX).unwrap().len()
            ),
            (0, 0)
        );
    }
    assert!(groups[2].stats().counters.retried > 0);
    Ok(())
}

// A topic with one partition does not call the key function when it publishes.
#[test]
fn record_whose_key_function_panics_in_key_order_is_dead_lettered() {
    each_driver_with(&[DeliveryOrder::Key], &CAPACITIES, |f| {
        let config = TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(f.capacity as usize);
        let topic = f
            .simulator
            .broker()
            .create_topic("t", config.key_with(last_digit_or_panic))?;
        let group = f.group(&topic, "g", GroupConfig::latest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, [0, 9, 10, 19, 20]);
        f.run();

        assert_eq!(member.values(), [0, 10, 20]);
        assert_eq!(dead_letters(&group, "no key"), [(9, 1), (19, 1)]);

        // The member has cached the keys that it has computed.
        group.seek_all(StartAt::Earliest)?;
        f.run();
        assert!(member.values().iter().all(|value| value % 10 == 0));
        Ok(())
    });
}

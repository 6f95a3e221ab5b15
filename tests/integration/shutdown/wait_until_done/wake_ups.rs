//! The events that must not wake a waiting call.

use std::thread;

use ringlog::config::WaitStrategy;
use ringlog::{Consumer, GroupConfig, Topic};

use super::support::{Call, Case, each_form, each_form_and_backend, each_form_with, publish};
use crate::support::local_backends::Backend;
use crate::support::{TestResult, consume};

/// Publishes and commits records one by one. It yields, so that a thread which is awake can run.
fn publish_and_commit(topic: &Topic<u64>, consumer: &mut Consumer<u64>) {
    for value in 0..20 {
        publish(topic, [value]);
        assert_eq!(consume(consumer), [value]);
        thread::yield_now();
    }
}

#[test]
fn no_publish_or_commit_wakes_the_wait_before_the_topic_ends() {
    each_form_and_backend(|case| {
        let awaited = case.topic("awaited");
        let other = case.topic("other");
        let mut awaited_consumer = awaited.consumer(GroupConfig::earliest())?;
        let mut other_consumer = other.consumer(GroupConfig::earliest())?;

        // A wait that watched the groups would now be waiting for this record's commit.
        publish(&awaited, [0]);

        let mut wait = case.wait(&awaited);
        let wake_ups = wait.wake_ups_during(|| {
            assert_eq!(consume(&mut awaited_consumer), [0]);
            publish_and_commit(&awaited, &mut awaited_consumer);
            publish_and_commit(&other, &mut other_consumer);
        });
        assert_eq!(wake_ups, 0);

        awaited.finish();
        wait.result()
    });
}

#[test]
fn wait_sleeps_under_every_wait_strategy() {
    use WaitStrategy::{Adaptive, BusySpin, Park, Yield};

    for strategy in [BusySpin, Yield, Adaptive, Park] {
        each_form_with(Backend::Memory, strategy, |case| {
            let awaited = case.topic("awaited");
            let mut consumer = awaited.consumer(GroupConfig::earliest())?;
            publish(&awaited, [0]);

            // Each check of a thread that spins counts as a wake-up.
            let other = case.topic("other");
            let mut other_consumer = other.consumer(GroupConfig::earliest())?;
            let mut other_work = || publish_and_commit(&other, &mut other_consumer);

            let mut wait_for_end = case.wait(&awaited);
            assert_eq!(wait_for_end.wake_ups_during(&mut other_work), 0);

            awaited.finish();
            let mut wait_for_backlog = case.wait(&awaited);
            assert_eq!(wait_for_backlog.wake_ups_during(&mut other_work), 0);

            assert_eq!(consume(&mut consumer), [0]);
            wait_for_end.result()?;
            wait_for_backlog.result()
        });
    }
}

#[test]
fn end_of_other_topics_does_not_restart_the_wait_for_the_end() {
    end_other_topics_during(|case, awaited| case.wait(awaited));
}

#[test]
fn end_of_other_topics_does_not_restart_the_wait_for_a_backlog() {
    end_other_topics_during(|case, awaited| {
        awaited.finish();
        case.wait(awaited)
    });
}

#[test]
fn end_of_other_topics_does_not_restart_a_drain() {
    end_other_topics_during(|case, _| case.drain());
}

/// Checks that the call which `start` returns is not woken when other topics end or are deleted. A call
/// starts another pass over the topics only after a wake-up.
fn end_other_topics_during(start: fn(&Case, &Topic<u64>) -> Call<TestResult>) {
    each_form(Backend::Memory, move |case| {
        let awaited = case.topic("awaited");
        let mut consumer = awaited.consumer(GroupConfig::earliest())?;
        publish(&awaited, [0]);

        let mut others = Vec::new();
        for index in 0..100 {
            let topic = case.topic(&format!("session-{index}"));
            topic.group("readers", GroupConfig::earliest())?;
            others.push(topic);
        }

        let mut call = start(case, &awaited);
        let wake_ups = call.wake_ups_during(|| {
            for topic in &others {
                topic.finish();
                case.broker.delete_topic(topic.name()).unwrap();
                thread::yield_now();
            }
        });
        assert_eq!(wake_ups, 0);

        assert_eq!(consume(&mut consumer), [0]);
        awaited.finish();
        call.result()
    });
}

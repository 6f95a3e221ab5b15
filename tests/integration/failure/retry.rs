//! Retries, backoff, and dead letters.

use std::fmt;
use std::sync::{Arc, OnceLock};

use ringlog::config::presets::handbook;
use ringlog::testing::Simulator;
use ringlog::{
    DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, StartAt, Subscription, TopicConfig,
};

use crate::support::*;

// A-T19, B-11, X7, R2
#[test]
fn failures_are_retried_and_then_dead_lettered() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", handbook::group())?;
        let healthy = f.group(&topic, "healthy", handbook::group())?;
        f.join(&healthy, "m");
        let member = f.join_with(&group, "m", |record| match (*record, record.attempt()) {
            (1, 1) | (2, _) => Err("unavailable".into()),
            _ => Ok(()),
        });
        f.publish(&topic, 0..4);
        f.advance(10);

        let mut calls = member.calls();
        // Only partition order holds back the later records during a backoff.
        if f.order != DeliveryOrder::Partition {
            calls.sort();
        }
        assert_eq!(
            calls,
            [(0, 1), (1, 1), (1, 2), (2, 1), (2, 2), (2, 3), (3, 1)]
        );
        let counters = group.stats().counters;
        assert_eq!(
            (counters.acked, counters.retried, counters.dead_lettered),
            (3, 3, 1)
        );
        let [dead_letter] = &group.dead_letters(None, usize::MAX).unwrap()[..] else {
            panic!("expected one dead letter")
        };
        assert_eq!(
            (dead_letter.payload(), dead_letter.attempts()),
            (Some(&2), 3)
        );
        assert_eq!(
            (
                group.lag().unwrap(),
                healthy.dead_letters(None, usize::MAX).unwrap().len()
            ),
            (0, 0)
        );
        Ok(())
    });
}

// A-E9, C-28, X7, X30
#[test]
fn attempts_follow_the_backoff_schedule() {
    let with = |retry| GroupConfig::earliest().retry(retry);
    let capped = RetryPolicy::exponential(5, millis(2)).max_delay(millis(5));
    let cases: [(_, &[u64]); 4] = [
        (handbook::group(), &[0, 1, 3]),
        (with(capped), &[0, 2, 6, 11, 16]),
        (with(RetryPolicy::linear(4, millis(2))), &[0, 2, 6, 12]),
        (with(RetryPolicy::default()), &[0, 100, 300, 700, 1500]),
    ];
    for (config, times) in cases {
        each_driver_and_order(|f| {
            let topic = f.topic(TopicConfig::new());
            let group = f.group(&topic, "g", config.clone())?;
            let member = f.join_with(&group, "m", |_| Err("unavailable".into()));
            topic.publish(0)?;
            f.run();
            for (attempts, pair) in (1..).zip(times.windows(2)) {
                f.simulator.advance(millis(pair[1] - pair[0] - 1));
                f.run();
                assert_eq!(member.calls().len(), attempts);
                f.advance(1);
                assert_eq!(member.calls().len(), attempts + 1);
            }
            assert_eq!(
                group.dead_letters(None, usize::MAX).unwrap()[0].failed_at(),
                f.simulator.now()
            );
            Ok(())
        });
    }
}

// A-E9
#[test]
fn failure_can_reject_or_choose_its_delay() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = topic.group("g", GroupConfig::earliest())?;
        let member = f.join_with(&group, "m", |record| match (*record, record.attempt()) {
            (0, _) => Err(Failure::reject("malformed")),
            (1, 1) => Err(Failure::retry_after(millis(3), "throttled")),
            _ => Ok(()),
        });
        f.publish(&topic, 0..3);
        f.advance(2);
        assert_eq!(
            (
                member.values(),
                group.dead_letters(None, usize::MAX).unwrap().len()
            ),
            (vec![0, 1], 1)
        );
        f.advance(1);
        assert_eq!(member.values(), [0, 1, 1, 2]);
        Ok(())
    });
}

// A-27, X16
#[test]
fn dead_letter_keeps_the_record_and_the_error() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().partitions(2));
        let group = f.group(&topic, "billing", handbook::group())?;
        f.join_with(&group, "m", |record| Ok(u8::try_from(*record).map(drop)?));
        topic.publish_to(1, 256)?;
        f.advance(3);

        let dead_letter = &group.dead_letters(None, usize::MAX).unwrap()[0];
        assert_eq!(
            (dead_letter.topic(), dead_letter.group()),
            ("events", "billing")
        );
        assert_eq!(
            (dead_letter.position(), dead_letter.payload()),
            (at(1, 0), Some(&256))
        );
        let error = u8::try_from(256).unwrap_err();
        assert_eq!(dead_letter.error().downcast_ref(), Some(&error));
        let expected = "events/1@0 failed in billing after 3 attempts: TryFromIntError";
        assert_eq!(dead_letter.to_string(), format!("{expected}: {error}"));
        Ok(())
    });
}

#[test]
fn failing_batch_dead_letters_only_the_record_that_causes_it() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", handbook::group().order(order))?;
        group.subscribe_batch("m", |batch| match batch.iter().any(|record| *record == 2) {
            true => Err(fmt::Error.into()),
            false => Ok(()),
        })?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;
        simulator.broker().drain(secs(1)).unwrap();
        assert_eq!(
            (dead_payloads(&group), group.stats().counters.acked),
            (vec![2], 3)
        );
        Ok(())
    });
}

// X20
#[test]
fn dead_lettering_commits_while_the_member_stops() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group(
            "g",
            GroupConfig::earliest()
                .order(order)
                .retry(RetryPolicy::immediate(1)),
        )?;
        let subscription = Arc::new(OnceLock::<Subscription>::new());
        let own = subscription.clone();
        let handle = group.subscribe("m", move |_| {
            own.get().unwrap().stop();
            Err("poison".into())
        })?;
        subscription.set(handle).unwrap();
        topic.publish_batch(&mut vec![0, 1])?;
        simulator.run_until_idle();
        assert_eq!(consume(&mut group.consumer("next")?), [1]);
        assert_eq!(dead_payloads(&group), [0]);
        Ok(())
    });
}

#[test]
fn rejection_after_a_seek_or_a_deletion_stores_no_dead_letter() {
    let interruptions: [fn(&Group<u64>); 2] = [
        |group| assert!(group.seek(0, StartAt::Latest).is_ok()),
        |group| _ = group.delete(),
    ];

    each_order(|order| {
        for interrupt in interruptions {
            let simulator = Simulator::new(0);
            let topic = keyed_topic(simulator.broker());
            let group = topic.group("g", GroupConfig::earliest().order(order))?;

            let own = group.clone();
            group.subscribe("m", move |_| {
                interrupt(&own);
                Err(Failure::reject("malformed"))
            })?;
            topic.publish(0)?;
            simulator.run_until_idle();

            let stats = group.stats();
            assert_eq!((stats.dead_letters, stats.counters.dead_lettered), (0, 0));
            assert_eq!(stats.counters.skipped + stats.unacked, 1);
        }
        Ok(())
    });
}

#[test]
fn hook_sees_dead_letters_that_a_full_queue_evicts() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let failed = f
            .simulator
            .broker()
            .create_topic("failed", TopicConfig::new())?;
        let mut operator = failed
            .group("operator", GroupConfig::earliest())?
            .consumer("m")?;
        let config = GroupConfig::<u64>::earliest().dead_letter_capacity(2);
        let config = config.on_dead_letter(move |dead_letter| {
            failed.publish(*dead_letter.payload().unwrap()).unwrap();
        });
        let group = f.group(&topic, "g", config)?;
        f.join_with(&group, "m", |_| Err(Failure::reject("malformed")));
        f.publish(&topic, 0..5);
        f.run();
        assert_eq!(consume(&mut operator), [0, 1, 2, 3, 4]);
        assert_eq!(
            (dead_payloads(&group), group.stats().dead_letters_evicted),
            (vec![3, 4], 3)
        );
        Ok(())
    });
}

fn dead_payloads(group: &Group<u64>) -> Vec<u64> {
    group
        .dead_letters(None, usize::MAX)
        .unwrap()
        .iter()
        .filter_map(|dead_letter| dead_letter.payload().copied())
        .collect()
}

#[test]
fn subscription_keeps_its_dead_letters_after_close() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let subscription = topic.subscribe(|_| Err(Failure::reject("bad")))?;
    topic.publish(7)?;
    let _ = simulator.broker().close();
    let dead_letters = subscription.dead_letters(None, usize::MAX).unwrap();
    assert_eq!(
        dead_letters[0]
            .payload()
            .and_then(|payload| payload.downcast_ref()),
        Some(&7_u64)
    );
    Ok(())
}

#[test]
fn dead_letter_displays_the_causes_of_its_error() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let error = || anyhow::anyhow!("no funds").context("charging failed");
    let subscription = topic.subscribe(move |_| Err(Failure::reject(error())))?;
    topic.publish(7)?;
    simulator.run_until_idle();
    assert_eq!(
        subscription.dead_letters(None, usize::MAX).unwrap()[0].to_string(),
        "t/0@0 failed in s1 after 1 attempt: Error: charging failed: no funds"
    );
    Ok(())
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; run by `scripts/extended release`")]
#[should_panic = "the simulation is livelocked"]
fn simulator_reports_endless_immediate_retries() {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())
        .unwrap();
    let group = topic
        .group("g", GroupConfig::earliest().retry(RetryPolicy::unlimited()))
        .unwrap();
    group.subscribe("m", |_| Err("always".into())).unwrap();
    topic.publish(7).unwrap();
    let _ = simulator.broker().close();
}

#[test]
fn group_keeps_its_last_1024_dead_letters_by_default() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        f.join_with(&group, "m", |_| Err(Failure::reject("malformed")));

        f.publish(&topic, 0..=1024);
        f.run();

        assert_eq!(dead_payloads(&group), Vec::from_iter(1..=1024));
        assert_eq!(group.stats().dead_letters_evicted, 1);
        Ok(())
    });
}

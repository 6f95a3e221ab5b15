//! An operator's changes to a stored group, and what a restart finds of them.

use ringlog::admin::Admin;
use ringlog::stats::DeliveryState;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{DeliveryOrder, Error, Failure, Group, GroupConfig, RetryPolicy, StartAt, Topic};

use super::{config, simulator_on, store};
use crate::support::*;

fn declare(simulator: &Simulator) -> Result<(Topic<u64>, Group<u64>), Error> {
    let topic = simulator.broker().create_topic("t", config())?;
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::fixed(5, secs(3600)));

    let group = topic.group("g", config)?;
    Ok((topic, group))
}

/// Makes a change, cuts the power at once, and checks the restarted group.
///
/// Before the change, offset 0 is a dead letter, 1 waits for a retry, 2 is acked and 3 is new.
fn crash_after(
    change: impl FnOnce(&Admin, &Topic<u64>, &Group<u64>) -> TestResult,
    check: impl FnOnce(&Group<u64>) -> TestResult,
) -> TestResult {
    let disk = SimulatedDisk::new(0);
    let simulator = simulator_on(&disk);
    let (topic, group) = declare(&simulator)?;
    store(&topic, 0..4);

    let mut consumer = group.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("invalid"))?;
    consumer.try_recv(1)?.nack("down")?;
    consumer.try_recv(1)?.ack()?;
    drop(consumer);
    topic.flush()?;

    change(&Admin::new(simulator.broker()), &topic, &group)?;

    let restarted = simulator_on(&disk.restart());
    check(&declare(&restarted)?.1)
}

fn has_nothing_left(group: &Group<u64>) -> TestResult {
    assert_eq!(group.stats().unacked, 0);
    Ok(())
}

#[test]
fn seek_survives_a_crash_as_soon_as_it_returns() -> TestResult {
    crash_after(
        |admin, _, _| admin.seek("t", "g", None, StartAt::Latest).map(drop),
        has_nothing_left,
    )
}

#[test]
fn confirmed_seek_survives_a_crash_as_soon_as_it_returns() -> TestResult {
    for has_passed_the_plan in [false, true] {
        let seek = |admin: &Admin, topic: &Topic<u64>, group: &Group<u64>| {
            let plan = admin.plan_seek("t", "g", None, StartAt::Latest)?;

            if has_passed_the_plan {
                store(topic, [4]);
                assert_eq!(consume(&mut group.consumer("m")?), [3, 4]);
                topic.flush()?;
            }
            admin.apply_seek("t", "g", &plan).map(drop)
        };

        crash_after(seek, has_nothing_left)?;
    }
    Ok(())
}

#[test]
fn changes_to_single_records_survive_a_crash_as_soon_as_they_return() -> TestResult {
    let has_dead_letters = |count| {
        move |group: &Group<u64>| {
            assert_eq!(group.stats().dead_letters, count);
            Ok(())
        }
    };

    crash_after(
        |admin, _, _| admin.dead_letter_now("t", "g", at(0, 1)).map(drop),
        has_dead_letters(2),
    )?;
    crash_after(
        |admin, _, group| {
            let ids = dead_letter_ids(group);
            admin.delete_dead_letters("t", "g", &ids).map(drop)
        },
        has_dead_letters(0),
    )?;
    crash_after(
        |admin, _, _| admin.retry_now("t", "g", at(0, 1)).map(drop),
        |group| {
            assert!(consume(&mut group.consumer("m")?).contains(&1));
            Ok(())
        },
    )
}

#[test]
fn record_of_a_stored_dead_letter_has_that_state_after_a_restart() -> TestResult {
    crash_after(
        |_, _, _| Ok(()),
        |group| {
            assert_eq!(group.delivery_state(at(0, 0))?, DeliveryState::DeadLettered);
            assert_eq!(group.delivery_state(at(0, 2))?, DeliveryState::Passed);

            group.delete_dead_letters(dead_letter_ids(group))?;
            assert_eq!(group.delivery_state(at(0, 0))?, DeliveryState::Passed);
            Ok(())
        },
    )
}

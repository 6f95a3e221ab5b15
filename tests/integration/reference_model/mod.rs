//! Compares the broker with a sequential reference model under random operations.
//!
//! The tests enumerate every combination of order, overflow policy, lease, driver and topic
//! capacity. The model has no fast path, so the comparison also shows that the cursor's fast path
//! changes no behavior. The scenarios of a combination take the async executors in turn. The fuzz
//! target in `fuzz/` includes the submodules.
//!
//! `PROPTEST_CASES` sets the total number of scenarios, and `PROPTEST_RNG_SEED` chooses others.

mod harness;
mod model;
mod scenario;

use std::cell::RefCell;
use std::collections::HashSet;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner, contextualize_config};
use ringlog::{Order, StartAt};

use crate::support::EXECUTORS;
use crate::tasks::LOCAL_POOL;
use model::Event;
use scenario::{Combination, Driver, GroupSpec, Operation, Policy, Scenario, Step, TopicSpec};

/// The number of scenarios after which a combination must have reached its required events.
const MAX_SCENARIOS: usize = 500;

fn scenarios(combination: Combination) -> impl Strategy<Value = Scenario> {
    let chunk = || any::<u128>().prop_map(u128::to_le_bytes).no_shrink();
    ([chunk(), chunk()], vec(chunk(), 0..200))
        .prop_map(move |(setup, steps)| Scenario::decode(combination, &setup, steps.as_flattened()))
}

/// Returns the events that the scenarios of each valid combination must reach.
fn required_events(combination: Combination) -> impl Iterator<Item = Event> {
    let Combination { order, policy, has_lease, driver, capacity } = combination;
    let events = [
        (Event::Delivered(driver), true),
        (Event::Redelivered, true),
        (Event::LeaseExpired(driver), has_lease),
        (Event::WaitedForKey, order == Order::Key && capacity != Some(1)),
        (Event::Overflowed, policy.is_some()),
    ];
    events.into_iter().filter_map(|(event, applies)| applies.then_some(event))
}

/// Returns the rarer events, which each pair of an order and an overflow policy must reach.
fn rare_events(Combination { order, policy, .. }: Combination) -> impl Iterator<Item = Event> {
    let events = [
        (Event::DeadLettered, true),
        (Event::SharedPartition, order != Order::Partition),
        (Event::GapReported, true),
        (Event::Lapped, policy != Some(Policy::Block)),
        (Event::OverwrittenInWindow, policy == Some(Policy::DropOldest)),
        (Event::ExpiredByAge, true),
        (Event::Overlapped, order != Order::Partition),
        (Event::Ended, true),
        (Event::RemovedForBytes, policy != Some(Policy::DropNewest)),
        (Event::OutOfBytes, matches!(policy, None | Some(Policy::Block))),
        (Event::Due, true),
        (Event::DueWhileFull, matches!(policy, None | Some(Policy::Block))),
        (Event::LevelOvertaken, true),
        (Event::MatchedPattern, true),
        (Event::Sought, policy != Some(Policy::DropNewest)),
    ];
    events.into_iter().filter_map(|(event, applies)| applies.then_some(event))
}

/// Runs each valid combination with this order until it has had its share of the scenarios and
/// has reached its required events.
fn check_combinations(order: Order) {
    let mut runner = TestRunner::new(contextualize_config(ProptestConfig {
        cases: 1750,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0),
        max_shrink_iters: 5000,
        ..ProptestConfig::default()
    }));
    let mut all = Combination::all();
    // An overflow policy needs a capacity below the topic's.
    all.retain(|combination| combination.policy.is_none() || combination.capacity != Some(1));
    let share = (runner.config().cases as usize / all.len()).max(EXECUTORS.len());
    all.retain(|combination| combination.order == order);
    let mut reached = HashSet::new();
    for &combination in &all {
        let events = RefCell::new(HashSet::new());
        for count in 0.. {
            let missing = required_events(combination).find(|e| !events.borrow().contains(e));
            if count >= share && missing.is_none() {
                break;
            }
            assert!(count < share.max(MAX_SCENARIOS), "{combination:?} never reached {missing:?}");
            let case = scenarios(combination).new_tree(&mut runner).unwrap();
            let executor = EXECUTORS[count % EXECUTORS.len()];
            let result = runner.run_one(case, |scenario| {
                events.borrow_mut().extend(harness::run(&scenario, executor));
                Ok(())
            });
            result.unwrap_or_else(|error| panic!("{combination:?} on {executor:?}: {error:?}"));
        }
        reached.extend(events.take().into_iter().map(|event| (combination.policy, event)));
    }
    for combination @ Combination { policy, .. } in all {
        let missing = rare_events(combination).find(|&event| !reached.contains(&(policy, event)));
        assert_eq!(missing, None, "an event was never reached with {policy:?}");
    }
}

#[test]
fn partition_order_matches_model() {
    check_combinations(Order::Partition);
}

#[test]
fn shared_order_matches_model() {
    check_combinations(Order::Shared);
}

#[test]
fn key_order_matches_model() {
    check_combinations(Order::Key);
}

/// Creates a group with each combination, changed in each way that can make it invalid.
#[test]
fn invalid_combinations_are_refused() {
    let mut problems = HashSet::new();
    for combination in Combination::all().into_iter().filter(|c| c.driver == Driver::Pull) {
        let Scenario { seed, is_async, topic, steps } =
            Scenario::decode(combination, &[[0; 16]; 2], &[]);
        let Operation::CreateGroup(group) = steps[0].operation else { unreachable!() };
        let variants = [
            (topic, group),
            (TopicSpec { has_keys: false, ..topic }, group),
            (TopicSpec { drop_oldest: true, ..topic }, group),
            (TopicSpec { max_bytes: Some(1), ..topic }, group),
            (topic, GroupSpec { capacity: 0, ..group }),
            (topic, GroupSpec { capacity: topic.capacity as usize, ..group }),
            (topic, GroupSpec { start: StartAt::Earliest, ..group }),
            (topic, GroupSpec { custom_copy: true, ..group }),
        ];
        for (topic, group) in variants {
            let step = Step { operation: Operation::CreateGroup(group), skips_stats: false };
            harness::run(&Scenario { seed, is_async, topic, steps: vec![step] }, LOCAL_POOL);
            problems.extend(group.problem(&topic));
        }
    }
    assert_eq!(problems.len(), 7, "{problems:?}");
}

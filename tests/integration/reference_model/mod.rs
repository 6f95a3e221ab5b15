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
use std::iter;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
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
    ([chunk(), chunk(), chunk(), chunk()], vec(chunk(), 0..200))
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
        (Event::Filtered, true),
        (Event::Conflated, policy != Some(Policy::DropNewest)),
        (Event::ConflatedInWindow, policy != Some(Policy::DropNewest)),
        (Event::ExaminedByPublisher, policy.is_some()),
        (Event::Sought, policy != Some(Policy::DropNewest)),
    ];
    events.into_iter().filter_map(|(event, applies)| applies.then_some(event))
}

fn runner(cases: u32) -> TestRunner {
    TestRunner::new(contextualize_config(ProptestConfig {
        cases,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0),
        max_shrink_iters: 5000,
        ..ProptestConfig::default()
    }))
}

/// Runs each valid combination with this order until it has had its share of the scenarios and
/// has reached its required events.
fn check_combinations(order: Order) {
    let mut runner = runner(1750);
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

/// Few of the other tests' scenarios have a stage, so this test runs only scenarios that have one.
#[test]
fn stage_graphs_match_model() {
    let mut runner = runner(1750);
    let mut all = Combination::all();
    all.retain(|c| c.policy.is_none() || (c.policy == Some(Policy::Block) && c.capacity.is_none()));
    let is_stage =
        |step: &Step| matches!(step.operation, Operation::CreateGroup(g) if g.after != 0);
    let events = RefCell::new(HashSet::new());
    for count in 0..all.len().max(runner.config().cases as usize / 4) {
        let (combination, executor) = (all[count % all.len()], EXECUTORS[count % EXECUTORS.len()]);
        let case = iter::repeat_with(|| scenarios(combination).new_tree(&mut runner).unwrap())
            .find(|case| case.current().steps.iter().take(6).any(is_stage));
        let result = runner.run_one(case.unwrap(), |scenario| {
            events.borrow_mut().extend(harness::run(&scenario, executor));
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{combination:?} on {executor:?}: {error:?}"));
    }
    let delivered = all.iter().map(|combination| Event::DeliveredToStage(combination.driver));
    let mut required =
        delivered.chain([Event::Withheld, Event::DeletedWithUpstream, Event::CutOff]);
    assert_eq!(required.find(|event| !events.borrow().contains(event)), None);
}

/// Creates a group with each combination, changed in each way that can make it invalid.
#[test]
fn invalid_combinations_are_refused() {
    let mut problems = HashSet::new();
    for combination in Combination::all().into_iter().filter(|c| c.driver == Driver::Pull) {
        let Scenario { seed, is_async, topic, steps } =
            Scenario::decode(combination, &[[0; 16]; 4], &[]);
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
            (topic, GroupSpec { custom_copy: true, filter: Some(1), ..group }),
            (TopicSpec { has_keys: false, ..topic }, GroupSpec { conflates: true, ..group }),
            (TopicSpec { has_keys: true, ..topic }, GroupSpec { conflates: true, ..group }),
            (topic, GroupSpec { after: 1, ..group }),
            (
                TopicSpec { drop_oldest: true, ..topic },
                GroupSpec { after: 1, filter: Some(1), ..group },
            ),
        ];
        for (topic, group) in variants {
            let upstream = GroupSpec { after: 0, policy: None, ..group };
            let groups = (group.after != 0).then_some(upstream).into_iter().chain([group]);
            let step = |spec| Step { operation: Operation::CreateGroup(spec), skips_stats: false };
            let steps = groups.map(step).collect();
            harness::run(&Scenario { seed, is_async, topic, steps }, LOCAL_POOL);
            problems.extend(group.problem(&topic));
        }
    }
    assert_eq!(problems.len(), 11, "{problems:?}");
}

//! Priorities and wildcard subscriptions.
//!
//! A scenario with weights checks the level of every delivery. A group that a wildcard creates must
//! behave as any other group does, so the model does not distinguish it.

use std::sync::mpsc::{Receiver, channel};

use ringlog::{Broker, Error, Group, GroupConfig, StartAt, WildcardSubscription};

use super::super::model::{BatchSize, Event};
use super::super::scenario::{Driver, GroupSpec, Operation, Scenario};
use super::{Harness, Payload, group_config};

pub(super) const TOPIC: &str = "a.t";
const MATCHING: [&str; 5] = ["a.*", ">", "*.t", "a.>", "a.t"];
const NOT_MATCHING: [&str; 5] = ["*", "a.t.>", "*.*.*", "b.>", "a"];

/// A subscription, and the groups that it has passed to its callback.
pub(super) struct Wildcard(WildcardSubscription, Receiver<Group<Payload>>);

impl Wildcard {
    /// Subscribes for the group with this index, beside a subscription that must not match.
    fn new(broker: &Broker, index: usize, config: GroupConfig<Payload>) -> Result<Self, Error> {
        let (name, choice) = (format!("g{index}"), index % MATCHING.len());
        let (sender, groups) = channel();
        let on_group = move |group| sender.send(group).map_err(|_| Error::Closed);
        let subscription = broker.group_matching(MATCHING[choice], &name, config, on_group)?;
        broker
            .subscribe_matching::<Payload>(NOT_MATCHING[choice], |_| Ok(()))
            .unwrap();
        Ok(Self(subscription, groups))
    }

    /// Subscribes for the scenario's first group before the topic exists, if the scenario says so.
    pub(super) fn before_topic(broker: &Broker, scenario: &Scenario) -> Option<Self> {
        let Operation::CreateGroup(spec) = scenario.steps.first()?.operation else {
            return None;
        };
        let is_plain = !spec.has_filter() && spec.after == 0;
        let applies = scenario.topic.wildcards & 3 == 3
            && is_plain
            && suits_new_topics(spec)
            && spec.problem(&scenario.topic).is_none();
        applies.then(|| Self::new(broker, 0, group_config(spec)).unwrap())
    }
}

/// Returns whether a wildcard subscription accepts the start of a group.
fn suits_new_topics(spec: GroupSpec) -> bool {
    !matches!(spec.start, StartAt::Offset(1..))
}

impl Harness {
    /// Creates the next group, through a wildcard if the scenario says so.
    pub(super) fn new_group(
        &mut self,
        spec: GroupSpec,
        config: GroupConfig<Payload>,
    ) -> Result<Group<Payload>, Error> {
        let index = self.groups.len();
        // A closed broker refuses a wildcard before it compares the settings with the topic's.
        let has_two_errors = self.model.closed && spec.problem(&self.model.spec).is_some();
        let is_chosen = (self.model.spec.wildcards >> (index % 8)) & 1 == 1;
        if !is_chosen || has_two_errors || spec.after != 0 || !suits_new_topics(spec) {
            return self.topic.group(&format!("g{index}"), config);
        }
        if !self.wildcards.contains_key(&index) {
            self.wildcards.insert(
                index,
                Wildcard::new(self.simulator.broker(), index, config)?,
            );
        }
        let mut groups = Vec::from_iter(self.wildcards[&index].1.try_iter());
        assert_eq!(groups.len(), 1, "the callback must run once for the topic");
        Ok(groups.remove(0))
    }

    /// Stops the wildcard of a group, if it has one. That must delete the group.
    pub(super) fn stop_wildcard(&mut self, group: usize) -> bool {
        let Some(Wildcard(subscription, _)) = self.wildcards.get(&group) else {
            return false;
        };
        let groups = subscription.stats().len();
        subscription.stop().unwrap();
        assert_eq!(subscription.stats().len(), groups);
        true
    }

    pub(super) fn check_wildcards(&mut self) {
        let Some(first) = self.model.groups.first_mut() else {
            return;
        };
        first.events.extend(
            self.wildcards
                .contains_key(&0)
                .then_some(Event::MatchedPattern),
        );
        for (&index, Wildcard(subscription, _)) in &self.wildcards {
            // A subscription that has stopped keeps the stats that it had then.
            if !self.model.groups[index].deleted {
                assert_eq!(subscription.stats(), [self.groups[index].stats()]);
            }
        }
        let live = self.model.groups.iter().filter(|group| !group.deleted);
        assert_eq!(self.topic.group_names().len(), live.count());
    }

    /// Checks that the levels that a member must try before `partition` have no records for it.
    pub(super) fn check_priority(&mut self, group: usize, member: usize, partition: usize) {
        let state = self.model.groups[group].member(member);
        let driver = state.spec.driver;

        // A member can be woken at the same time as the timer that gives it another level. Either
        // may run first, and only a member with several levels is charged for a batch.
        if state
            .former_partitions
            .take()
            .is_some_and(|former| former.contains(&partition))
        {
            state.has_unknown_levels = true;
        }
        if state.has_unknown_levels {
            return;
        }

        let Some(levels) = self.model.levels_in_order(group, member) else {
            return;
        };
        for level in levels.into_iter().take_while(|&level| level != partition) {
            let competes = match driver {
                Driver::PushPerPartition => false,
                _ => !driver.is_async() || self.may_start(group, member, level),
            };
            if competes {
                let missed =
                    self.model
                        .acquire(group, member, level, BatchSize { max: 1, actual: 0 });
                assert_eq!(
                    missed, None,
                    "{member} must read level {level} before {partition}"
                );
            }
        }
    }
}

//! Stage graphs and filters.
//!
//! A push or async member does not report a receive that returns nothing, although that receive can
//! commit records and so let a stage continue. Each report of a stage therefore includes the
//! committed offsets of its upstream groups, and the model repeats their receives up to those.
//!
//! Each call of a filter is reported too, because the counters and the drops depend on its time.

use ringlog::GroupConfig;

use super::super::model::BatchSize;
use super::super::scenario::{Driver, GroupSpec};
use super::{Call, Calls, Harness, Payload};

impl Calls {
    pub(super) fn push_upstream_limits(&self) {
        let Some((group, ref upstream)) = self.stage else {
            return;
        };
        let stats = Vec::from_iter(upstream.iter().map(|group| group.stats().partitions));
        for partition in 0..stats[0].len() {
            let end = stats
                .iter()
                .map(|stats| stats[partition].committed)
                .min()
                .unwrap();
            self.list.lock().unwrap().push(Call::UpstreamLimit {
                group,
                partition,
                end,
            });
        }
    }
}

impl Harness {
    /// Returns the list of calls for a member of a group.
    pub(super) fn calls_of(&self, group: usize) -> Calls {
        let spec = self.model.groups[group].spec;
        let upstream = spec
            .upstream()
            .map(|index| self.groups[index].clone())
            .collect();
        Calls {
            stage: (spec.after != 0).then_some((group, upstream)),
            ..self.calls.clone()
        }
    }

    /// Adds the upstream groups and the filter to the settings of the next group.
    pub(super) fn with_exclusions(
        &self,
        spec: GroupSpec,
        config: GroupConfig<Payload>,
    ) -> GroupConfig<Payload> {
        let mut config = config
            .after(spec.upstream().map(|group| format!("g{group}")))
            .order_only();
        if spec.filter.is_some() {
            let (group, calls) = (self.groups.len(), self.calls.clone());
            config = config.filter(move |payload| {
                calls.push(Call::Filter {
                    group,
                    payload: payload.id(),
                });
                spec.accepts(payload.id)
            });
        }
        config
    }

    pub(super) fn replay_filter(&mut self, group: usize, payload: usize) {
        let position = self.model.position_of(payload);
        let (partition, offset) = position.expect("a filter sees only published records");

        self.catch_up(group, partition, offset + 1);
        self.model.check_records(group, partition, offset + 1);
    }

    /// Repeats the empty receives of the upstream groups that have not committed up to `end`.
    pub(super) fn catch_up(&mut self, group: usize, partition: usize, end: u64) {
        for upstream in self.model.groups[group].spec.upstream() {
            self.repeat_empty_receives(upstream, partition, end);
        }
    }

    /// Repeats the empty receives of a group, unless it has committed up to `end`.
    pub(super) fn repeat_empty_receives(&mut self, group: usize, partition: usize, end: u64) {
        if self.committed(group, partition) >= end {
            return;
        }
        self.catch_up(group, partition, end);

        let readers = self.model.groups[group].readers(partition);
        let automatic = readers.filter(|member| member.spec.driver != Driver::Pull);
        for member in Vec::from_iter(automatic.map(|member| member.id)) {
            if self.is_asking(group, member, partition) {
                let size = BatchSize { max: 1, actual: 0 };
                self.model.prepare(group, member, partition, size, end);
            }
        }
    }

    /// Returns whether a push or async member is free to ask for records of a partition.
    fn is_asking(&mut self, group: usize, member: usize, partition: usize) -> bool {
        match self.model.groups[group]
            .member(member)
            .spec
            .driver
            .is_async()
        {
            true => self.may_start(group, member, partition),
            false => self
                .running
                .iter()
                .all(|&(id, _)| self.model.deliveries[id].member != member),
        }
    }

    /// Returns the most records in a batch that a push or async member has reported. A stage's
    /// batch can be shorter than in the model, if the model has caught up further than the broker.
    pub(super) fn batch_limit(&self, group: usize, max: usize, actual: usize) -> usize {
        if self.model.groups[group].spec.after == 0 {
            max
        } else {
            max.min(actual.max(1))
        }
    }

    /// Repeats all empty receives that a stage can have waited for.
    pub(super) fn catch_up_fully(&mut self, group: usize) {
        for partition in 0..self.model.spec.partitions {
            self.catch_up(group, partition, u64::MAX);
        }
    }

    /// The model drops a record at once, and the broker does when it next uses the group. A stage
    /// can tell the difference, so this reads the stats to make the broker catch up. So can the start
    /// of a window, which stops at a failed record once the group has noticed its loss.
    pub(super) fn apply_losses_for_stages(&mut self) {
        let mut partitions = self.model.groups.iter().flat_map(|group| &group.partitions);
        let has_lost_failure = partitions.any(|progress| progress.has_lost_failure());

        let is_lossy = self.model.spec.drop_oldest || self.model.spec.max_age.is_some();
        let mut specs = self.model.groups.iter().map(|group| group.spec);
        if has_lost_failure || specs.any(|spec| spec.after != 0 && (is_lossy || spec.drops())) {
            self.groups.iter().for_each(|group| _ = group.stats());
            self.simulator.run_until_idle();
            self.run_tasks();
        }
    }
}

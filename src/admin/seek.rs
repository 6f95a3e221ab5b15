//! Moving a group of a running broker in several partitions.

use std::sync::Arc;

use crate::backend::Backlog;
use crate::backend::inspection::InspectServer;
use crate::broker::group::Group;
use crate::error::Error;
use crate::executor::mode::{Mode, complete};
use crate::policy::StartAt;
use crate::policy::seek_plan::{PartitionSeek, SeekPlan};
use crate::position::Position;

/// Seeks in one partition, or in all of them.
pub(super) fn seek(
    group: &Group<()>,
    partition: Option<u32>,
    to: StartAt,
) -> Result<Vec<Position>, Error> {
    let seek = |partition| {
        let offset = group.seek(partition, to);

        (
            partition,
            offset.map(|offset| Position { partition, offset }),
        )
    };

    until_failure(select(group, partition).into_iter().map(seek))
}

pub(super) fn plan(
    group: &Group<()>,
    partition: Option<u32>,
    to: StartAt,
) -> Result<SeekPlan, Error> {
    let remote = RemotePlanner::new(group)?;

    let mut partitions = Vec::new();
    for partition in select(group, partition) {
        partitions.push(match &remote {
            Some(remote) => remote.plan(partition, to)?,
            None => group.inner.partition(partition).plan_seek(to)?,
        });
    }
    Ok(SeekPlan::new(partitions, to == StartAt::Earliest))
}

/// Checks every partition before it moves the first, so that an outdated plan changes nothing.
pub(super) fn apply(group: &Group<()>, plan: &SeekPlan) -> Result<SeekPlan, Error> {
    let done = match RemotePlanner::new(group)? {
        Some(remote) => remote.apply(plan)?,
        None => apply_local(group, plan)?,
    };

    Ok(SeekPlan::new(done, plan.is_to_earliest))
}

fn apply_local(group: &Group<()>, plan: &SeekPlan) -> Result<Vec<PartitionSeek>, Error> {
    for seek in plan.confirmed() {
        let view = group.inner.partition(seek.shown.partition);
        view.check_confirmed_seek(seek)?;
    }

    until_failure(plan.confirmed().map(|seek| {
        let view = group.inner.partition(seek.shown.partition);
        (view.index, view.apply_seek(seek))
    }))
}

fn select(group: &Group<()>, partition: Option<u32>) -> Vec<u32> {
    match partition {
        Some(partition) => vec![partition],
        None => group.inner.partitions().collect(),
    }
}

/// Takes the result of the seek in each partition, up to the first error.
fn until_failure<R>(seeks: impl Iterator<Item = (u32, Result<R, Error>)>) -> Result<Vec<R>, Error> {
    let mut done = Vec::new();

    for (partition, result) in seeks {
        match result {
            Ok(result) => done.push(result),
            Err(error) if done.is_empty() => return Err(error),
            Err(error) => {
                let cause = Arc::new(error);
                return Err(Error::PartialSeek { partition, cause });
            }
        }
    }
    Ok(done)
}

/// Plans from what the server has, because other processes may own the group's partitions.
struct RemotePlanner<'a> {
    group: &'a Group<()>,
    server: &'a dyn InspectServer,
    backlogs: Vec<Backlog>,
}

impl<'a> RemotePlanner<'a> {
    /// Returns `None` if the group is not remote.
    fn new(group: &'a Group<()>) -> Result<Option<Self>, Error> {
        let backend = &group.topic.backend;
        let Some(server) = backend.inspect().and_then(|stored| stored.server()) else {
            return Ok(None);
        };

        let backlogs = complete(backend.backlogs(&group.inner, group.waits(Mode::Block)))?;
        Ok(Some(Self {
            group,
            server,
            backlogs,
        }))
    }

    fn plan(&self, partition: u32, to: StartAt) -> Result<PartitionSeek, Error> {
        let offsets = &self.backlog(partition)?.offsets;

        match to {
            StartAt::Committed => {
                let reason = "a remote topic does not support `StartAt::Committed`";
                Err(Error::invalid("start", reason))
            }
            StartAt::Offset(offset) if offset > offsets.end => {
                let valid = self.resolve(partition, StartAt::Earliest)?..=offsets.end;
                Err(Error::OffsetOutOfRange { offset, valid })
            }
            _ => self.effect(partition, to),
        }
    }

    fn apply(&self, plan: &SeekPlan) -> Result<Vec<PartitionSeek>, Error> {
        let mut checked = Vec::new();
        for seek in plan.confirmed() {
            let mut now = self.effect(seek.shown.partition, seek.target())?;

            // A server can only restart a group, so one that has passed the target must either stay
            // as it is or get a new plan.
            let has_passed = now.replayed > 0 && !seek.may_replay;
            let stays = has_passed && now.skipped == 0 && now.cancelled_redrives == 0;

            if stays {
                now.offset = now.committed;
                now.replayed = 0;
            } else {
                seek.check(&now)?;
            }
            checked.push((now, stays));
        }

        until_failure(checked.into_iter().map(|(now, stays)| {
            let done = if stays { Ok(now) } else { self.seek(now) };

            (now.partition, done)
        }))
    }

    fn seek(&self, planned: PartitionSeek) -> Result<PartitionSeek, Error> {
        let to = StartAt::Offset(planned.offset);
        let offset = self.group.seek(planned.partition, to)?;

        Ok(PartitionSeek { offset, ..planned })
    }

    fn effect(&self, partition: u32, to: StartAt) -> Result<PartitionSeek, Error> {
        let backlog = self.backlog(partition)?;
        let offset = self.resolve(partition, to)?;

        Ok(PartitionSeek {
            partition,
            committed: backlog.offsets.start,
            offset,
            skipped: backlog.unsettled_below(offset),
            replayed: backlog.settled_from(offset),
            cancelled_redrives: self.group.inner.partition(partition).unsettled_redrives(),
            keep_from: offset,
        })
    }

    fn backlog(&self, partition: u32) -> Result<&Backlog, Error> {
        let backlog = self.backlogs.get(partition as usize);

        backlog.ok_or(Error::PartitionNotFound(partition))
    }

    fn resolve(&self, partition: u32, to: StartAt) -> Result<u64, Error> {
        let waits = self.group.waits(Mode::Block);

        complete(self.server.resolve(partition, to, waits))
    }
}

//! Moving a group while no broker has its directory open.
//!
//! # Protocol
//!
//! 1. The caller plans the seek on the directory that it has open for reading, so that a refusal
//!    changes no byte.
//! 2. It releases that directory. [`Directory::seek`] locks it for writing, and plans the seek
//!    again, because a broker may have run in between.
//! 3. For each partition, the plan resumes the group from the rows, seeks and takes a
//!    checkpoint. These are the calls that a broker makes. The checkpoint replaces the group's rows
//!    for that partition.
//! 4. One transaction stores all partitions.
//!
//! # Invariants
//!
//! 1. The next start cannot tell the result from that of a broker which has declared the group, has
//!    made the same seek and has closed. The retry queue is thus empty, the unsettled records below
//!    the target are withheld from the stages, and no record from the target on is.
//! 2. The records, the epochs, the dead letters and the progress of other groups do not change. A
//!    broker's seek does not move the upstream groups or the stages either.
//! 3. A seek whose result depends on something that only the program knows is refused.

use std::path::Path;

use super::directory::Directory;
use super::stopped::StoppedGroup;
use crate::durable::catalog::read_row;
use crate::durable::format::GroupField;
use crate::durable::group::save_checkpoint;
use crate::durable::store::Change;
use crate::error::Error;
use crate::policy::StartAt;
use crate::policy::seek_plan::{PartitionSeek, SeekPlan};
use crate::time::Timestamp;

#[derive(Clone, Copy)]
pub(crate) struct Seek<'a> {
    pub(crate) topic: &'a str,
    pub(crate) group: &'a str,
    pub(crate) to: Destination<'a>,
    /// The wall time, which decides which records have expired.
    pub(crate) now: Timestamp,
}

#[derive(Clone, Copy)]
pub(crate) enum Destination<'a> {
    /// A target in one partition, or in all of them.
    Target(Option<u32>, StartAt),
    /// The offsets of a plan that an operator has confirmed.
    Plan(&'a SeekPlan),
}

impl Directory {
    /// Returns what [`seek`](Self::seek) would do, or the error with which it would fail (step 1).
    pub(crate) fn plan_seek(&self, seek: Seek<'_>) -> Result<SeekPlan, Error> {
        self.prepare_seek(seek, &mut Vec::new())
    }

    /// Returns what the seek has done.
    pub(crate) fn seek(path: &Path, seek: Seek<'_>) -> Result<SeekPlan, Error> {
        Self::change(path, |directory, changes| {
            directory.prepare_seek(seek, changes)
        })
    }

    fn prepare_seek(&self, seek: Seek<'_>, changes: &mut Vec<Change>) -> Result<SeekPlan, Error> {
        let group = self.topic_at(seek.topic, seek.now)?.group(seek.group)?;
        group.check_can_seek()?;

        let mut moves = Vec::new();
        let is_to_earliest = match seek.to {
            Destination::Target(only, to) => {
                let all = || group.topic.partitions().collect();

                for partition in only.map_or_else(all, |only| vec![only]) {
                    moves.push(group.move_to(partition, to, changes)?);
                }
                to == StartAt::Earliest
            }
            Destination::Plan(plan) => {
                for seek in plan.confirmed() {
                    let now = group.move_to(seek.shown.partition, seek.target(), changes)?;

                    seek.check(&now)?;
                    moves.push(now);
                }
                plan.is_to_earliest
            }
        };
        Ok(SeekPlan::new(moves, is_to_earliest))
    }
}

impl StoppedGroup<'_> {
    /// Invariant 3.
    fn check_can_seek(&self) -> Result<(), Error> {
        if let Some(reason) = self.config.reason_to_refuse_seek() {
            return Err(Error::invalid("seek", reason));
        }

        let reason = "a drop-oldest group needs a running broker, because it may have a filter";
        Error::require(!self.config.drops_records(), "seek", reason)?;

        let store = &*self.topic.directory.store;
        let marker = read_row::<()>(store, &self.key.field(GroupField::HasOwnOffsets))?;
        let reason = "a group that resumes from its offset store needs a running broker";
        Error::require(marker.is_none(), "seek", reason)
    }

    /// Step 3.
    fn move_to(
        &self,
        partition: u32,
        target: StartAt,
        changes: &mut Vec<Change>,
    ) -> Result<PartitionSeek, Error> {
        let offset = resolve(self, partition, target)?;
        let state = self.partition(partition)?;

        let effect = state.plan_seek(offset);
        let checkpoint = state.seek(offset);

        for field in [GroupField::Waiting, GroupField::Unsettled] {
            let key = self.key.field(field).number(partition);
            changes.push(Change::Remove(key.prefixed()));
        }
        save_checkpoint(&self.key, partition, None, &checkpoint, changes);
        Ok(effect)
    }
}

/// Returns the offset of a target.
fn resolve(group: &StoppedGroup<'_>, partition: u32, target: StartAt) -> Result<u64, Error> {
    let retained = group.topic.retained(partition)?;
    let end = retained.end;

    let offset = match target {
        StartAt::Earliest => 0,
        StartAt::Latest => end,
        StartAt::Offset(offset) => offset,
        StartAt::LastN(count) => end.saturating_sub(count),
        StartAt::Time(time) => {
            let chunks = group.topic.chunks(partition);
            chunks.find_time(time, end)?.unwrap_or(end)
        }
        StartAt::Committed => {
            let reason = "`StartAt::Committed` needs a running broker with an offset store";
            return Err(Error::invalid("start", reason));
        }
    };
    Ok(offset.clamp(retained.start, end))
}

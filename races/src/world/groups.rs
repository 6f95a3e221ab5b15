//! Creating, controlling and observing groups.

use ringlog::{Error, Group, Position};

use super::World;
use super::config::{self, GROUP_NAMES};
use crate::history::{self, Seen};
use crate::payload::Payload;
use crate::scenario::GroupOp;

impl World {
    pub(super) fn create_group(&self, index: usize) -> Result<(), Error> {
        let config = config::group(&self.settings.groups[index], self.settings.records);
        let group = self.topic.group(GROUP_NAMES[index], config)?;

        *self.groups[index].borrow_mut() = Some(group);
        Ok(())
    }

    pub(crate) fn has_group(&self, index: usize) -> bool {
        self.groups[index].borrow().is_some()
    }

    /// Returns the committed offset of a group that exists.
    pub(crate) fn committed(&self, index: usize, partition: u32) -> u64 {
        let group = self.group(index).expect("the group exists");

        group.stats().partitions[partition as usize].committed
    }

    pub(super) fn group(&self, index: usize) -> Option<Group<Payload>> {
        self.groups[index].borrow().clone()
    }

    pub(super) fn run_group(&self, index: usize, op: GroupOp) -> Seen {
        let Some(group) = self.group(index) else {
            return Seen::Nothing;
        };

        match op {
            GroupOp::Create => unreachable!("the group does not exist yet"),
            GroupOp::Seek(partition, target) => match group.seek(partition, target) {
                Ok(offset) => Seen::Moved(Position { partition, offset }),
                Err(_) => Seen::Nothing,
            },
            GroupOp::Commit(partition) => commit_next(&group, partition),
            GroupOp::Pause => {
                group.pause();
                Seen::Done
            }
            GroupOp::Resume => {
                group.resume();
                Seen::Done
            }
            GroupOp::Redrive => redrive_all(&group),
            GroupOp::RetryNow => {
                let result = group.retry_now(first_waiting(&group));
                Seen::done_if(matches!(result, Ok(true)))
            }
            GroupOp::DeadLetterNow => {
                let result = group.dead_letter_now(first_waiting(&group));
                Seen::done_if(matches!(result, Ok(true)))
            }
            GroupOp::Stats => {
                let stats = group.stats();
                require!(stats.is_consistent(), "the counters do not add up", stats);
                Seen::Stats(stats.partitions)
            }
            GroupOp::Lag => {
                let lag = group.lag().expect("the topic is local");
                group.diagnose(0).expect("the partition exists");
                Seen::Lag(lag)
            }
            GroupOp::Unacked => list_unacked(&group),
            GroupOp::Delete => Seen::done_if(group.delete().is_ok()),
        }
    }
}

fn commit_next(group: &Group<Payload>, partition: u32) -> Seen {
    let committed = group.stats().partitions[partition as usize].committed;
    let offset = committed + 1;

    match group.commit(partition, committed, offset) {
        Ok(true) => Seen::Moved(Position { partition, offset }),
        _ => Seen::Nothing,
    }
}

fn redrive_all(group: &Group<Payload>) -> Seen {
    let dead_letters = group.dead_letters(None, 8).unwrap_or_default();
    if dead_letters.is_empty() {
        return Seen::Nothing;
    }

    // A call that fails may have redriven some of them.
    let result = group.redrive(dead_letters.iter().filter_map(|it| it.id()));
    if matches!(result, Err(Error::InvalidConfig { .. })) {
        return Seen::Nothing;
    }
    let refused = result.map(|report| report.refused).unwrap_or_default();

    let mut positions = Vec::new();
    for dead_letter in &dead_letters {
        if refused.iter().all(|&(id, _)| Some(id) != dead_letter.id()) {
            positions.push(dead_letter.position());
        }
    }
    Seen::Redriven(positions)
}

/// Returns the position of the group's halt, or else one that probably waits for a retry.
fn first_waiting(group: &Group<Payload>) -> Position {
    let stats = group.stats();

    match stats.halts.first() {
        Some(halt) => halt.position,
        None => Position {
            partition: 0,
            offset: stats.partitions[0].committed,
        },
    }
}

fn list_unacked(group: &Group<Payload>) -> Seen {
    let mut positions = Vec::new();

    let result = group.for_each_unacked(|record| {
        history::locate(record.value().id_slowly(), record.position());
        positions.push(record.position());
    });
    result.map_or(Seen::Nothing, |()| Seen::Unacked(positions))
}

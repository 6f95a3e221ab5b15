//! Moving partitions to the members that should have them.
//!
//! # Members that keep state
//!
//! A member of a stage usually builds its state from the records of its partitions, and another member
//! would continue without that state. Such a member therefore *keeps* each partition from which it has
//! received a record, until it stops or stalls. A member that would need such a partition cannot join.
//!
//! The window is asked and reassigned in one operation, which revokes the fast path. A concurrent
//! acquire is therefore either seen, or finds that its member has lost the partition.

use std::sync::Arc;

use super::state::{Move, State};
use super::worker::Worker;
use crate::delivery::MemberId;
use crate::delivery::cursor::{Cursor, Effects};
use crate::error::Error;

/// The changes of one rebalance, which are announced after the membership is unlocked.
#[derive(Default)]
pub(super) struct Rebalance {
    /// The workers that must ask for their assignment again.
    pub(super) changed: Vec<Arc<Worker>>,
    pub(super) moves: Vec<Move>,
    pub(super) effects: Vec<(u32, Effects)>,
}

impl Rebalance {
    /// Gives each partition the owner that it should now have. Returns the moves that are left out
    /// because a member keeps its partition. `joining` is the member that has just been added, if any.
    ///
    /// The windows are updated under the membership's lock, so that they see rebalances in the same
    /// order.
    pub(super) fn move_partitions(
        &mut self,
        state: &mut State,
        cursors: &[Arc<Cursor>],
        joining: Option<MemberId>,
    ) -> Vec<Move> {
        let mut left_out = Vec::new();

        for planned in state.plan_moves() {
            let may_keep = state.members_keep_state && may_keep(&planned, joining);
            let member = planned.to.as_ref().map(|worker| worker.member.id);

            let (is_kept, effects) = cursors[planned.partition as usize].update(|progress| {
                let is_kept = may_keep && progress.window.has_delivered_to_assigned();
                if !is_kept {
                    progress.window.assign(member);
                }
                is_kept
            });
            self.effects.push((planned.partition, effects));

            if is_kept {
                left_out.push(planned);
            } else {
                state.set_owner(planned.partition, planned.to.clone());
                self.add(planned);
            }
        }
        left_out
    }

    /// Records a move. One that continues an earlier move of its partition is merged with that.
    fn add(&mut self, mut moved: Move) {
        self.changed
            .extend(moved.from.iter().chain(&moved.to).cloned());

        let by_partition = |other: &Move| other.partition;
        let found = self
            .moves
            .binary_search_by_key(&moved.partition, by_partition);
        let (Ok(index) | Err(index)) = found;

        if found.is_ok() {
            moved.from = self.moves.remove(index).from;
        }
        if moved.changes_owner() {
            self.moves.insert(index, moved);
        }
    }

    /// Gives the member that has just been added its partitions. If it would need one that another
    /// member keeps, this removes it again, and fails.
    pub(super) fn admit(
        &mut self,
        state: &mut State,
        cursors: &[Arc<Cursor>],
        workers: &[Arc<Worker>],
    ) -> Result<(), Error> {
        let id = workers[0].member.id;
        let is_for_member =
            |planned: &Move| planned.to.as_ref().is_some_and(|to| to.member.id == id);

        let needed = loop {
            let left_out = self.move_partitions(state, cursors, Some(id));
            let Some(needed) = left_out.into_iter().find(is_for_member) else {
                return Ok(());
            };

            // The assignor goes by the order of the members, so a replacement may need the place of
            // the member that has left.
            if !state.has_lost_member || !state.move_forward(id) {
                break needed;
            }
        };

        for worker in workers {
            state.remove(worker);
        }
        self.move_partitions(state, cursors, None);

        Err(refuse(&needed))
    }
}

/// Returns `true` if the `planned` move must be left out if its owner has received a record.
fn may_keep(planned: &Move, joining: Option<MemberId>) -> bool {
    let is_live = |worker: &Arc<Worker>| !worker.member.is_stopping() && !worker.is_stalled();

    // Such a member has only lent its partition to another one while it was stalled.
    let returns_to_fixed = |worker: &Arc<Worker>| {
        worker.member.fixed_partitions().is_some() && Some(worker.member.id) != joining
    };

    planned.from.as_ref().is_some_and(is_live)
        && planned.to.as_ref().is_some_and(|to| !returns_to_fixed(to))
}

fn refuse(needed: &Move) -> Error {
    let owner = &needed.from.as_ref().expect("a member keeps it").member;

    let reason = format!(
        "the new member would take partition {} of stage `{}` from member `{}`, which has received \
         records from it and may have built a state from those. Give each member its partitions with \
         `MemberConfig::partitions`, or pause the group until all members have joined. If the members \
         keep no state between records, call `GroupConfig::stateless`",
        needed.partition, owner.group, owner.name,
    );
    Error::invalid("member", reason)
}

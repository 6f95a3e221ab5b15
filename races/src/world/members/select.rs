//! Selecting over pull consumers.

use ringlog::select::{Select, Selectable};

use super::{Member, Receiver};
use crate::history::Seen;
use crate::scenario::{MemberId, Op};
use crate::world::World;

impl World {
    /// Selects over those of the members that are pull consumers and hold no batch, and then lets
    /// the one that is ready acknowledge its records.
    pub(in crate::world) fn select(&self, ids: [MemberId; 2], blocks: bool) -> Seen {
        let Some(ready) = self.find_ready(ids, blocks) else {
            return Seen::Nothing;
        };

        self.run(Op::ack(ready));
        Seen::Done
    }

    fn find_ready(&self, ids: [MemberId; 2], blocks: bool) -> Option<MemberId> {
        let mut members = ids.map(|id| (id, self.member(id).borrow_mut()));
        let mut selected = Vec::new();
        let mut consumers: Vec<&mut dyn Selectable> = Vec::new();

        for (id, member) in &mut members {
            let Some(Member {
                receiver: Receiver::Pull(pull),
                waiter,
                ..
            }) = &mut **member
            else {
                continue;
            };

            if let Some(consumer) = pull.consumer() {
                // The select replaces the consumer's waker with its own.
                waiter.stop_sleeping();
                selected.push(*id);
                consumers.push(consumer);
            }
        }

        let mut select = Select::new();
        if !blocks {
            return select.try_ready(&mut consumers).ok().map(|it| selected[it]);
        }

        let result = select.ready(&mut consumers);
        let ready = result.as_ref().ok().map(|&index| selected[index]);

        if !ready.is_some_and(|id| self.may_linger(id)) {
            self.require_woken_in_time(result.as_ref().err());
        }
        ready
    }
}

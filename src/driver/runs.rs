//! Calling a per-record handler on the fast path, and acknowledging its records in
//! [runs](crate::delivery::cursor#runs).

use std::ops::{ControlFlow, Range};

use super::record::Record;
use crate::delivery::cursor::{Cursor, FastPath, MemberState};
use crate::group::{Action, GroupState};
use crate::log::Log;
use crate::position::Position;
use crate::ring::Records;
use crate::wait::WaitList;

/// All that a member needs for its runs. A [watch](super::watch) loads it before there is a record.
#[derive(Clone, Copy)]
pub(super) struct Runs<'a> {
    pub(super) fast_path: FastPath<'a>,
    waiters: &'a WaitList,
    stages: &'a WaitList,
    topic: &'a str,
    partition: u32,
    max_len: u64,
}

/// Why a member has stopped within a run.
pub(super) struct Stop {
    /// The records that it has finished, and has yet to acknowledge.
    pub(super) finished: Range<u64>,
    /// The action for the next record, or `None` if the fast path has been revoked.
    pub(super) action: Option<Action>,
}

impl<'a> Runs<'a> {
    #[inline]
    pub(super) fn new(
        cursor: &'a Cursor,
        log: &'a Log,
        group: &'a GroupState,
        partition: u32,
        member: &MemberState,
    ) -> Self {
        Self {
            fast_path: cursor.fast_path(),
            waiters: log.commit_waiters(),
            stages: cursor.stage_waiters(),
            topic: &group.topic.name,
            partition,
            max_len: member.max_run,
        }
    }

    /// Calls `handler` for each of `records`, which must be the first of those in flight on the fast path,
    /// and acknowledges them.
    ///
    /// `handler` is `&mut impl FnMut` so that the loop calls the closure itself. If a reference were passed
    /// as `impl FnMut`, each call would go through the standard library's `FnMut` for `&mut F`. That is
    /// compiled in another codegen unit, and is often not inlined without LTO.
    // Its callers have the fields in registers.
    #[inline(always)]
    pub(super) fn handle<T>(
        self,
        records: Records<'_, T>,
        handler: &mut impl FnMut(Record<'_, T>) -> Action,
    ) -> ControlFlow<Stop> {
        let first = records.offsets().start;
        let mut finished = 0;

        while let Some((mut value, mut timestamp)) = records.nth(finished) {
            let run = records.take(finished + self.max_len);
            let run_start = first + finished;

            loop {
                // The fast path delivers only first attempts, and reports no gap.
                let offset = first + finished;
                let action = handler(Record {
                    value,
                    topic: self.topic,
                    position: Position {
                        partition: self.partition,
                        offset,
                    },
                    attempt: 1,
                    gap: 0,
                    timestamp,
                });
                if !matches!(action, Action::Ack) {
                    return ControlFlow::Break(Stop {
                        finished: run_start..offset,
                        action: Some(action),
                    });
                }
                finished += 1;

                let Some(next) = run.nth(finished) else { break };
                (value, timestamp) = next;

                // A seek, pause, rebalance or stop revokes the fast path, so this notices those.
                if !self.fast_path.continue_run(first + finished) {
                    break;
                }

                // Only the ack wakes a waiter. `|` tests both lists with one branch.
                if self.waiters.has_armed() | self.stages.has_armed() {
                    break;
                }
            }

            let offsets = run_start..first + finished;
            if !self.fast_path.try_ack_lock_free(offsets.clone()) {
                return ControlFlow::Break(Stop {
                    finished: offsets,
                    action: None,
                });
            }
            self.stages.wake();
            self.waiters.wake();
        }

        ControlFlow::Continue(())
    }
}

//! A seek in two steps, between which an operator confirms its effect.
//!
//! Planning only reads. Applying computes the effect again in the critical section that moves the
//! group, so no ack can come between that check and the seek. All methods here block.
//!
//! A running group may pass the target while the operator reads the plan. If that plan repeats no
//! record, the group then only skips what it has left below the target, and does not move back.

use super::control::{requested_offset, require_reached_halt};
use super::state::PartitionView;
use super::target::{check_start, is_refused_replay, resolve_target};
use crate::delivery::progress::Progress;
use crate::error::Error;
use crate::policy::StartAt;
use crate::policy::seek_plan::{ConfirmedSeek, PartitionSeek};

/// How a confirmed seek is carried out.
enum Action {
    /// The group restarts at the target.
    Restart(PartitionSeek),
    /// The group has passed the target, and skips its unsettled records below that.
    Skip(PartitionSeek),
}

impl PartitionView<'_> {
    /// Returns what a seek would do now, or the error with which it would be refused.
    pub(crate) fn plan_seek(self, to: StartAt) -> Result<PartitionSeek, Error> {
        let target = self.group.prepare_seek(self.index, to)?;
        check_start(to, self.log())?;

        self.inspect_target(target, |progress, offset, (start, end)| {
            self.check_seek(target, &progress.window, offset, end)?;

            let requested = requested_offset(target, offset, end, &progress.window);
            Ok(progress.plan_seek(self.index, keep_from(requested, offset, start), offset))
        })
    }

    /// Fails if [`apply_seek`](Self::apply_seek) would fail now.
    pub(crate) fn check_confirmed_seek(self, seek: ConfirmedSeek) -> Result<(), Error> {
        let target = self.group.prepare_seek(self.index, seek.target())?;

        self.inspect_target(target, |progress, offset, bounds| {
            self.plan_again(seek, progress, offset, bounds).map(drop)
        })
    }

    /// Seeks if that does what has been confirmed, and returns what it has done.
    pub(crate) fn apply_seek(self, seek: ConfirmedSeek) -> Result<PartitionSeek, Error> {
        let target = self.group.prepare_seek(self.index, seek.target())?;

        let done = self.reposition(target, |progress, offset, bounds| {
            match self.plan_again(seek, progress, offset, bounds)? {
                Action::Restart(now) => {
                    progress.seek_and_keep(now.keep_from, now.offset, false);
                    Ok(now)
                }
                Action::Skip(now) => Ok(PartitionSeek {
                    skipped: progress.skip_below(now.keep_from, now.offset),
                    offset: now.offset.max(progress.window.committed()),
                    ..now
                }),
            }
        })?;

        self.group.membership.start_poll_deadlines(self.index);
        Ok(done)
    }

    /// Returns what a confirmed seek does now that its target is at `offset`, unless it is refused.
    fn plan_again(
        self,
        seek: ConfirmedSeek,
        progress: &Progress,
        offset: u64,
        (start, end): (u64, u64),
    ) -> Result<Action, Error> {
        if let Some(now) = self.plan_skip(seek, progress, offset, end) {
            seek.check(&now)?;
            require_reached_halt(&progress.window, now.offset)?;
            return Ok(Action::Skip(now));
        }

        let keep_from = keep_from(seek.shown.keep_from, offset, start);
        let now = progress.plan_seek(self.index, keep_from, offset);

        // An outdated plan needs a new one, and not advice on replaying.
        seek.check(&now)?;
        self.check_seek(seek.target(), &progress.window, offset, end)?;
        Ok(Action::Restart(now))
    }

    /// If the plan repeats nothing and the group has passed its target, returns what is left to
    /// skip. The log ends at `end`, and has resolved the target to `offset`.
    fn plan_skip(
        self,
        seek: ConfirmedSeek,
        progress: &Progress,
        offset: u64,
        end: u64,
    ) -> Option<PartitionSeek> {
        if seek.may_replay {
            return None;
        }

        // The start of the log may have passed the target too.
        let target = match seek.target() {
            StartAt::Offset(shown) => shown.min(offset),
            _ => offset,
        };
        let now = progress.plan_seek(self.index, seek.shown.keep_from.min(target), target);

        // The records that it has passed need not be settled, if the retry queue has copies of them.
        let needed_from = progress.window.gating_offset();
        let has_passed = now.replayed > 0
            || target < offset
            || is_refused_replay(seek.target(), needed_from, self.log(), end);

        has_passed.then_some(PartitionSeek { replayed: 0, ..now })
    }

    /// Does what [`reposition`](Self::reposition) does for an operation that only reads. It neither
    /// holds up publishers nor forces a member off the fast path.
    fn inspect_target<R>(
        self,
        target: StartAt,
        read: impl FnOnce(&Progress, u64, (u64, u64)) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.trim();

        let log = self.log();
        log.update_start();
        let (start, end) = log.bounds();

        self.cursor().inspect(|progress| {
            if progress.window.is_read_only() {
                return Err(Error::Closed);
            }

            // A busy group may have passed the end since that was read.
            let end = end.max(progress.accepted_end());
            let offset = resolve_target(target, log, start.offset, end);

            read(progress, offset, (start.offset, end))
        })
    }
}

/// Returns the offset from which a seek to `offset` keeps the copies in the retry queue. It keeps
/// only those that the log has lost, whatever a client has `requested` in its plan.
fn keep_from(requested: u64, offset: u64, log_start: u64) -> u64 {
    if offset == log_start {
        requested.min(offset)
    } else {
        offset
    }
}

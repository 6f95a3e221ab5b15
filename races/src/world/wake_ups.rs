//! Checking that no wake-up was lost in the race.
//!
//! The world first does what executors would: it runs whatever has been woken, until nothing has.
//! Whatever still sleeps then must have nothing to do.

use ringlog::RecvError;

use super::World;
use super::waiter::Status;
use crate::history;
use crate::scenario::{Driver, Job, MemberId, MemberOp, Op, TableOp, Wait};

/// The watchdog wakes a waiter only after it has found it overdue in several inspections.
const QUIET_ROUNDS: u32 = 3;
const MAX_ROUNDS: u32 = 200;

impl World {
    /// Runs the tasks, futures, members and threads that have been woken, until there are none.
    pub(crate) fn run_woken(&self) {
        let mut quiet_rounds = 0;

        for _ in 0..MAX_ROUNDS {
            // This lets the threads run that were blocked in a receive.
            loom::thread::yield_now();

            // The broker's own tasks come last, so that the others see what the race has left.
            let due = self.waiters_with(Status::Due);
            for &op in due.iter().rev() {
                self.serve(op);
            }

            // The watchdog is due for as long as anything waits in one of its lists.
            let is_quiet = due.iter().all(|&op| op == Op::Background(Job::Other));
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
            if quiet_rounds == QUIET_ROUNDS {
                return;
            }
        }

        let due = self.waiters_with(Status::Due);
        require!(false, "the broker never comes to rest", due);
    }

    /// Ends the blocking receives. Each of them looks for records once more before it returns.
    pub(crate) fn release_sleeping_threads(&self) {
        self.is_released.set(true);

        let mut tokens = self.tokens.take();
        tokens.retain(|&(id, ..)| self.is_blocked(id));

        for (_, member, token) in tokens {
            let start = history::now();
            token.cancel();

            let span = history::since(start);
            history::write(|history| history.cancellations.push((member, span)));
        }
    }

    /// Returns `true` if a consumer may have been waiting for a short batch to fill. Its release then
    /// delivers that batch, although no wake-up was lost.
    pub(super) fn may_linger(&self, id: MemberId) -> bool {
        let has_call = |matches: fn(Op) -> bool| history::read(|it| it.has_call(|c| matches(c.op)));

        // The last records of a topic can still be on their way to a stage, or to the disk.
        let is_first = self.settings.groups[id.group].after.is_empty();
        let has_all = is_first && self.environment.store.is_none();
        let is_ended = has_call(Op::is_close) || (has_all && has_call(|op| op == Op::Finish));

        self.settings.linger(id).is_some() && !is_ended
    }

    /// Checks the result of a blocking receive, which is `None` if it has found records.
    pub(super) fn require_woken_in_time(&self, error: Option<&RecvError>) {
        let has_overslept = self.is_released.get() && error != Some(&RecvError::Cancelled);

        require!(!has_overslept, "a blocked thread was not woken", error);
    }

    /// Polls everything that sleeps. The broker's own tasks come first, so one that has overslept
    /// shows in the waiters that it has kept waiting.
    pub(crate) fn require_no_lost_wake_up(&self) {
        for op in self.waiters_with(Status::Asleep) {
            let has_progressed = self.run(op);

            require!(
                !has_progressed || matches!(op, Op::Background(_)),
                "a wake-up was lost",
                op
            );
        }
    }

    fn serve(&self, op: Op) {
        let is_ready = self.run(op);

        if let Op::Member(id, _) = op
            && is_ready
            && self.settings.driver(id) == Driver::Pull
        {
            self.run(Op::ack(id));
        }
    }

    /// Returns the operation that polls each waiter with this status.
    fn waiters_with(&self, status: Status) -> Vec<Op> {
        let jobs = Job::ALL.map(|job| (Op::Background(job), self.status_of_job(job)));
        let waits = Wait::ALL.map(|wait| (Op::Poll(wait), self.status_of_wait(wait)));
        let members = self
            .member_ids()
            .map(|id| (Op::Member(id, MemberOp::Wait), self.status_of_member(id)));

        let table = [TableOp::Update, TableOp::NextChange].map(Op::Table);
        let table = table.into_iter().zip(self.status_of_table());

        let all = jobs.into_iter().chain(waits).chain(members).chain(table);
        Vec::from_iter(all.filter(|&(_, it)| it == status).map(|(op, _)| op))
    }
}

//! The model's rules for members that linger or tick.
//!
//! A timer changes only when its member asks for a batch. The harness repeats the receives of an idle
//! push or async member after each millisecond, so the model knows the time of each batch exactly.
//!
//! There is one exception. If other members take the records for which such a member lingers, it may
//! sleep until its old deadline, and find the next records only then.

use super::super::scenario::{Driver, Fault, GroupSpec, MemberSpec, Policy, TopicSpec};
use super::{BatchSize, Delivery, Event, Model};

/// What a member remembers about one of its partitions.
#[derive(Clone, Copy, Default)]
pub(super) struct Timer {
    next_tick: u64,
    was_tick_last: bool,
    /// The end of the records that were there when the last linger began.
    found_end: u64,
    /// The earliest time at which that linger ends.
    deadline: u64,
    /// The latest time at which it ends.
    last_deadline: u64,
    /// The records below this offset have been in a batch that was full or overdue.
    ready_end: u64,
    /// Whether the next batch has had to wait.
    has_lingered: bool,
}

impl Timer {
    fn restart_linger(&mut self, now: u64, limit: u64, may_be_asleep: bool) {
        // A member that has woken late may have found these records together with the earlier ones.
        let may_have_found_them = may_be_asleep && self.deadline < self.last_deadline;
        if !may_have_found_them {
            self.deadline = now + limit;
        }

        let last_start = if may_be_asleep {
            self.last_deadline
        } else {
            now
        };
        self.last_deadline = last_start + limit;
    }
}

impl MemberSpec {
    pub(super) fn has_valid_timers(&self, group: &GroupSpec, topic: &TopicSpec) -> bool {
        let has_timer = self.linger.is_some() || self.tick.is_some();
        let outlasts_records = self
            .linger
            .zip(topic.max_age)
            .is_some_and(|(limit, age)| limit > age);

        (!has_timer || self.driver.takes_batches())
            && (self.tick.is_none() || group.halts)
            && !outlasts_records
    }
}

impl Model {
    /// Returns a member's next batch of one partition, if it has one. That can be a tick.
    pub(in super::super) fn acquire(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        size: BatchSize,
    ) -> Option<usize> {
        self.forget_moved_timers(group, member);

        let is_tick_due = self.is_tick_due(group, member, partition);
        if is_tick_due && !self.timer(group, member, partition).was_tick_last {
            return Some(self.deliver_tick(group, member, partition));
        }

        let batch = self.prepare(group, member, partition, size, u64::MAX);
        let Some(batch) = batch.filter(|_| !self.lingers(group, member, partition, size)) else {
            // Excluding the last records can have finished the partition.
            let has_tick = is_tick_due && !self.is_partition_finished(group, partition);
            return has_tick.then(|| self.deliver_tick(group, member, partition));
        };

        if is_tick_due {
            self.note(Event::RecordsBeforeTick);
        }
        let timer = self.timer(group, member, partition);
        timer.was_tick_last = false;
        timer.has_lingered = false;

        Some(self.deliver(group, member, partition, batch))
    }

    /// Drops a member's timers for the partitions that it no longer has.
    pub(in super::super) fn forget_moved_timers(&mut self, group: usize, member: usize) {
        let partitions = self.groups[group].partitions_of(member);
        let mut members = self.groups[group].members.iter_mut();

        if let Some(member) = members.find(|other| other.id == member) {
            member.timers.retain(|own, _| partitions.contains(own));
        }
    }

    fn timer(&mut self, group: usize, member: usize, partition: usize) -> &mut Timer {
        let member = self.groups[group].member(member);
        let first = Timer {
            next_tick: member
                .spec
                .tick
                .map_or(u64::MAX, |tick| member.joined_at + tick.period),
            ..Timer::default()
        };

        member.timers.entry(partition).or_insert(first)
    }
}

/// Ticks.
impl Model {
    /// Returns whether a tick is due. One that falls due while the ticks are stopped is skipped.
    fn is_tick_due(&mut self, group: usize, member: usize, partition: usize) -> bool {
        if self.now < self.timer(group, member, partition).next_tick {
            return false;
        }

        let was_tick_last = self.timer(group, member, partition).was_tick_last;
        let Some(reason) = self.reason_to_skip_tick(group, partition, was_tick_last) else {
            return true;
        };
        self.note(reason);
        self.schedule_tick(group, member, partition);
        false
    }

    fn reason_to_skip_tick(
        &self,
        group: usize,
        partition: usize,
        was_tick_last: bool,
    ) -> Option<Event> {
        if self.closed || self.groups[group].deleted {
            Some(Event::TickSkippedAfterClose)
        } else if self.groups[group].paused {
            Some(Event::TickSkippedInPause)
        } else if self.is_stopped_by_halt(group, partition) {
            Some(Event::TickSkippedAtHalt)
        } else if self.is_partition_finished(group, partition)
            || (was_tick_last && self.has_had_last_record(group, partition))
        {
            Some(Event::TickSkippedAfterEnd)
        } else {
            None
        }
    }

    fn has_had_last_record(&self, group: usize, partition: usize) -> bool {
        let is_at_halt = self.has_halt_ahead(group, partition)
            && self.has_delivered_up_to_halt(group, partition);

        is_at_halt || (self.finished && self.has_delivered_all(group, partition))
    }

    /// Moves on to the next tick, at a fixed rate unless the member has missed that one too.
    fn schedule_tick(&mut self, group: usize, member: usize, partition: usize) {
        let now = self.now;
        let tick = self.groups[group].member(member).spec.tick;
        let period = tick.expect("the member has ticks").period;

        let timer = self.timer(group, member, partition);
        timer.next_tick += period;
        if timer.next_tick <= now {
            timer.next_tick = now + period;
            self.note(Event::TickMissed);
        }
    }

    fn deliver_tick(&mut self, group: usize, member: usize, partition: usize) -> usize {
        self.schedule_tick(group, member, partition);
        self.timer(group, member, partition).was_tick_last = true;

        let driver = self.groups[group].member(member).spec.driver;
        self.note(Event::Ticked(driver));
        self.groups[group].member(member).told = None;

        let committed = self.groups[group].partitions[partition].committed();
        self.deliveries.push(Delivery {
            group,
            member,
            partition,
            offsets: committed..committed,
            since: self.now,
            deadline: u64::MAX,
            is_finished: true,
            ..Delivery::default()
        });
        self.deliveries.len() - 1
    }

    /// Halts the partition of a tick before its next record, unless an earlier tick has. Postponing a
    /// tick does nothing.
    pub(super) fn fail_tick(&mut self, tick: usize, fault: Fault) {
        let Delivery {
            group,
            member,
            partition,
            ..
        } = self.deliveries[tick];
        if self.groups[group].deleted || matches!(fault, Fault::Postpone(_)) {
            return;
        }

        let progress = &mut self.groups[group].partitions[partition];
        if progress.failed_tick.is_none() {
            progress.failed_tick = Some(fault);
            progress.failed_tick_offset = progress.next_new();
        }

        let mut members = self.groups[group].members.iter();
        if let Some(member) = members.find(|other| other.id == member) {
            self.note(Event::TickFailed(member.spec.driver));
        }
    }

    /// Does what `retry_now` does to a failed tick. Returns `false` if there is none at `offset`.
    pub(super) fn repair_tick(&mut self, group: usize, partition: usize, offset: u64) -> bool {
        let progress = &mut self.groups[group].partitions[partition];

        let offsets = progress.failed_tick_offset..=progress.next_new();
        let is_repaired = offsets.contains(&offset) && progress.failed_tick.take().is_some();
        if is_repaired {
            self.note(Event::TickRepairedByRetry);
        }
        is_repaired
    }
}

/// Lingering.
impl Model {
    /// Returns whether a member that could receive records must wait for more of them.
    fn lingers(&mut self, group: usize, member: usize, partition: usize, size: BatchSize) -> bool {
        let spec = self.groups[group].member(member).spec;
        let Some(limit) = spec.linger else {
            return false;
        };

        let end = match self.reason_not_to_linger(group, partition) {
            Some(reason) => Some(reason),
            None => self.end_of_linger(group, member, partition, size, limit),
        };
        let timer = self.timer(group, member, partition);
        let Some(end) = end else {
            timer.has_lingered = true;
            return true;
        };

        if timer.has_lingered {
            self.note(Event::Lingered(spec.driver, end));
        }
        false
    }

    fn reason_not_to_linger(&self, group: usize, partition: usize) -> Option<LingerEnd> {
        let progress = &self.groups[group].partitions[partition];
        let has_retry = progress.entries().any(|(_, entry)| {
            entry.is_waiting() && (entry.is_due(self.now) || !entry.is_in_retry_queue)
        });

        if self.closed {
            Some(LingerEnd::Close)
        } else if self.has_halt_ahead(group, partition) {
            Some(LingerEnd::Halt)
        } else if has_retry {
            Some(LingerEnd::Retry)
        } else {
            None
        }
    }

    /// Begins or continues the wait of the new records. Returns why it has ended, if it has.
    fn end_of_linger(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        size: BatchSize,
        limit: u64,
    ) -> Option<LingerEnd> {
        let now = self.now;
        let progress = &self.groups[group].partitions[partition];
        let first = progress.next_new();
        let available_end = progress.end.min(self.upstream_limit(group, partition));
        let (full_len, reason) = self.full_batch(group, member, partition, size);
        let is_pulled = self.groups[group].member(member).spec.driver == Driver::Pull;

        let timer = self.timer(group, member, partition);
        if first < timer.ready_end {
            return Some(LingerEnd::Full);
        }
        if first >= timer.found_end {
            timer.found_end = available_end;

            let may_be_asleep = !is_pulled && timer.has_lingered && now < timer.last_deadline;
            timer.restart_linger(now, limit, may_be_asleep);
        }
        let has_received = size.actual > 0;

        if available_end - first >= full_len {
            timer.ready_end = first + full_len;
            Some(reason)
        } else if now >= timer.last_deadline || (now >= timer.deadline && has_received) {
            timer.ready_end = available_end;
            Some(LingerEnd::Deadline)
        } else {
            None
        }
    }

    /// Returns the length of a full batch, and what limits it.
    fn full_batch(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        size: BatchSize,
    ) -> (u64, LingerEnd) {
        let spec = self.groups[group].member(member).spec;
        let wanted = match spec.driver {
            Driver::PushBatches => self.prefetch(group, member),
            Driver::RecvAsync => spec.max_batch(),
            _ => size.max,
        };
        let room = self.room(group, partition);

        let spec = self.groups[group].spec;
        let own_queue = match spec.policy {
            None => usize::MAX,
            Some(Policy::Block) => spec.capacity,
            Some(_) => spec.capacity.div_ceil(2),
        };

        // A later stage that makes publishers wait also limits the backlog of this group.
        let later = (0..self.groups.len()).filter(|&other| self.runs_after(other, group));
        let queue = later
            .map(|other| self.groups[other].spec)
            .filter(|spec| spec.policy == Some(Policy::Block))
            .fold(own_queue, |queue, spec| queue.min(spec.capacity));

        let progress = &self.groups[group].partitions[partition];
        let first = progress.next_new();
        let share = if self.spec.drop_oldest { 2 } else { 1 };
        let ring =
            (progress.gating_offset() + self.spec.capacity.div_ceil(share)).saturating_sub(first);
        let rest = if self.finished {
            progress.end - first
        } else {
            u64::MAX
        };

        let limits = [
            (wanted as u64, LingerEnd::Full),
            (room as u64, LingerEnd::GroupLimit),
            (queue as u64, LingerEnd::GroupLimit),
            (ring, LingerEnd::RingLimit),
            (rest, LingerEnd::EndOfTopic),
        ];
        let (len, reason) = limits.into_iter().min_by_key(|&(len, _)| len).unwrap();
        (len.max(1), reason)
    }
}

/// Why a batch waits no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in super::super) enum LingerEnd {
    Full,
    /// It has as many records as `max_in_flight` or the overflow policy allows.
    GroupLimit,
    RingLimit,
    Deadline,
    EndOfTopic,
    Close,
    Halt,
    Retry,
}

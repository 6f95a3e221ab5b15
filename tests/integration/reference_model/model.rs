//! The reference model: one topic, with one entry for each record and group.
//!
//! It is deliberately naive. It has no pages, spans, timers or fast path, never forgets a record,
//! and finds everything by scanning. It uses only the library's plain public data types.

use std::collections::VecDeque;
use std::ops::Range;

use ringlog::StartAt;
use ringlog::config::{Assignor, RetentionPolicy};
use ringlog::stats::Counters;

use super::scenario::{Driver, Fault, GroupSpec, MemberSpec, TopicSpec};

/// The reason why an operation on the topic or a group fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Refusal {
    Full,
    Empty,
    Closed,
    NoPartition,
    Invalid,
    OutOfRange,
}

/// The reason why a settle fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unsettled {
    Fenced,
    NotInFlight,
    /// The record is settled and the group has also taken records back, so both errors apply.
    Either,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Ack,
    /// A failure and the kind that its dead letter would have.
    Fail(Fault, &'static str),
    Release,
    Extend(u64),
}

pub(super) struct Model {
    pub(super) spec: TopicSpec,
    pub(super) now: u64,
    pub(super) closed: bool,
    pub(super) logs: Vec<Log>,
    /// All groups, including the deleted ones.
    pub(super) groups: Vec<Group>,
    pub(super) deliveries: Vec<Delivery>,
}

#[derive(Default)]
pub(super) struct Log {
    /// Every record that was ever published. Those from `start` on are retained.
    pub(super) records: Vec<Stored>,
    pub(super) start: u64,
    /// The end of the last record that was removed by age.
    expired_end: u64,
    /// The highest offset that all groups had committed when one of them was deleted.
    consumed_end: u64,
    /// The bounds of the `dropped` stat, which may or may not count a record in flight.
    pub(super) min_dropped: u64,
    pub(super) max_dropped: u64,
    pub(super) expired: u64,
    pub(super) rejected: u64,
}

pub(super) struct Stored {
    pub(super) payload: usize,
    pub(super) time: u64,
}

pub(super) struct Group {
    spec: GroupSpec,
    pub(super) partitions: Vec<Progress>,
    pub(super) members: Vec<Member>,
    pub(super) paused: bool,
    pub(super) deleted: bool,
    pub(super) dead_letters: VecDeque<DeadLetter>,
    pub(super) evicted: u64,
    /// The owner of each partition once the broker is closed. It changes only if that owner leaves.
    final_owners: Option<Vec<Option<usize>>>,
}

pub(super) struct Member {
    pub(super) id: usize,
    pub(super) spec: MemberSpec,
    pub(super) stalled: bool,
    /// The index, among the member's partitions, of the one that it tries first.
    turn: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct DeadLetter {
    pub(super) partition: usize,
    pub(super) offset: u64,
    pub(super) attempts: u32,
    pub(super) kind: &'static str,
    pub(super) failed_at: u64,
    /// Whether the record was still retained or borrowed, so that its payload must be present.
    pub(super) needs_payload: bool,
}

/// A group's entries for one partition, indexed by offset.
pub(super) struct Progress {
    pub(super) start: u64,
    pub(super) entries: Vec<Entry>,
    pub(super) counters: Counters,
    /// The lease deadline of all records in flight.
    deadline: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) state: State,
    pub(super) failures: u32,
    /// Whether the record was settled before an earlier one. If that one is then overwritten, the
    /// broker commits both only when it next uses the group.
    settled_early: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum State {
    Waiting {
        due: u64,
    },
    InFlight {
        delivery: usize,
        member: usize,
        since: u64,
    },
    /// The last lease has expired, and the next member that asks builds the dead letter.
    Exhausted,
    Done,
}

const READY: State = State::Waiting { due: 0 };
const NEW: Entry = Entry { state: READY, failures: 0, settled_early: false };

/// A batch, or the receipt that it has become.
pub(super) struct Delivery {
    pub(super) group: usize,
    pub(super) partition: usize,
    pub(super) offsets: Range<u64>,
    pub(super) attempts: Vec<u32>,
    pub(super) is_borrowed: bool,
    /// The lowest offset that a call on this delivery has nacked.
    pub(super) first_nack: Option<u64>,
    /// The offsets that calls on this delivery have settled.
    settled: Vec<u64>,
    /// The offsets that `Consumer::ack_through` has acknowledged.
    covered: Vec<u64>,
    /// Whether a call on this delivery has settled its last record in flight.
    is_finished: bool,
}

impl Log {
    pub(super) fn end(&self) -> u64 {
        self.records.len() as u64
    }
}

impl Progress {
    pub(super) fn end(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn offsets(&self, select: impl Fn(State) -> bool) -> impl Iterator<Item = u64> {
        (0..).zip(&self.entries).filter(move |(_, entry)| select(entry.state)).map(|(at, _)| at)
    }

    pub(super) fn committed(&self) -> u64 {
        self.offsets(|state| state != State::Done).next().unwrap_or(self.end())
    }

    /// Returns the offset, the delivery and the member of each record in flight.
    pub(super) fn in_flight(&self) -> Vec<(u64, usize, usize)> {
        let describe = |(offset, entry): (u64, &Entry)| match entry.state {
            State::InFlight { delivery, member, .. } => Some((offset, delivery, member)),
            _ => None,
        };
        (0..).zip(&self.entries).filter_map(describe).collect()
    }

    fn release(&mut self, select: impl Fn(u64, usize) -> bool) {
        for (offset, _, member) in self.in_flight() {
            if select(offset, member) {
                self.entries[offset as usize].state = READY;
            }
        }
    }

    /// Restarts at `target`, and returns the number of unsettled records that this passes.
    fn restart(&mut self, target: u64) -> u64 {
        let mut passed = 0;
        for (offset, entry) in (0..).zip(&mut self.entries) {
            let was_done = entry.state == State::Done;
            if offset < target {
                passed += u64::from(!was_done);
                entry.state = State::Done;
            } else {
                self.counters.replayed += u64::from(was_done);
                *entry = NEW;
            }
        }
        passed
    }
}

impl Group {
    pub(super) fn has_lease(&self) -> bool {
        self.spec.lease.is_some()
    }

    fn owner(&self, partition: usize) -> Option<usize> {
        match &self.final_owners {
            Some(owners) if !self.deleted => owners[partition],
            _ => self.planned_owner(partition),
        }
    }

    fn remove_member(&mut self, id: usize) {
        self.members.retain(|member| member.id != id);
        self.final_owners = self.final_owners.take().map(|owners| {
            let replace =
                |(p, owner)| if owner == Some(id) { self.planned_owner(p) } else { owner };
            owners.into_iter().enumerate().map(replace).collect()
        });
    }

    fn planned_owner(&self, partition: usize) -> Option<usize> {
        let fixed = |p| self.members.iter().find(|m| m.spec.fixed_partition == Some(p));
        let dynamic: Vec<_> =
            self.members.iter().filter(|m| m.spec.fixed_partition.is_none()).collect();
        let free: Vec<_> = (0..self.partitions.len()).filter(|&p| fixed(p).is_none()).collect();
        // The first candidate is the regular owner. The others stand in while it is stalled.
        let mut candidates = dynamic.clone();
        match free.iter().position(|&p| p == partition) {
            None => candidates.insert(0, fixed(partition)?),
            Some(_) if dynamic.is_empty() => return None,
            Some(index) => candidates.rotate_left(match self.spec.assignor {
                Assignor::Range => index * dynamic.len().min(free.len()) / free.len(),
                _ => index % dynamic.len(),
            }),
        }
        Some(candidates.iter().find(|member| !member.stalled).unwrap_or(&candidates[0]).id)
    }

    pub(super) fn partitions_of(&self, member: usize) -> Vec<usize> {
        (0..self.partitions.len()).filter(|&p| self.owner(p) == Some(member)).collect()
    }

    fn member(&mut self, id: usize) -> &mut Member {
        self.members.iter_mut().find(|member| member.id == id).expect("the member has joined")
    }
}

impl Model {
    pub(super) fn new(spec: TopicSpec) -> Self {
        let logs = (0..spec.partitions).map(|_| Log::default()).collect();
        Self { spec, now: 0, closed: false, logs, groups: Vec::new(), deliveries: Vec::new() }
    }

    fn readers(&self, partition: usize) -> impl Iterator<Item = &Progress> {
        self.groups.iter().filter(|g| !g.deleted).map(move |g| &g.partitions[partition])
    }

    pub(super) fn min_committed(&self, partition: usize) -> Option<u64> {
        self.readers(partition).map(Progress::committed).min()
    }

    /// Returns the number of retained records that a blocking topic may not overwrite.
    pub(super) fn backlog(&self, partition: usize) -> u64 {
        let log = &self.logs[partition];
        let keeps_backlog = self.spec.retention == RetentionPolicy::Backlog;
        let without_groups = if keeps_backlog { log.consumed_end } else { log.end() };
        log.end() - self.min_committed(partition).unwrap_or(without_groups).max(log.start)
    }

    pub(super) fn publish(&mut self, partition: usize, payload: usize) -> Result<u64, Refusal> {
        if partition >= self.spec.partitions {
            return Err(Refusal::NoPartition);
        }
        if self.closed {
            return Err(Refusal::Closed);
        }
        if !self.spec.drop_oldest && self.backlog(partition) == self.spec.capacity {
            self.logs[partition].rejected += 1;
            return Err(Refusal::Full);
        }
        let offset = self.logs[partition].end();
        if offset - self.logs[partition].start == self.spec.capacity {
            self.remove_oldest(partition);
        }
        self.logs[partition].records.push(Stored { payload, time: self.now });
        for group in self.groups.iter_mut().filter(|group| !group.deleted) {
            group.partitions[partition].entries.push(NEW);
        }
        self.apply_retention();
        Ok(offset)
    }

    fn remove_oldest(&mut self, partition: usize) {
        let Log { start: offset, consumed_end, .. } = self.logs[partition];
        let is_waiting =
            |p: &Progress| matches!(p.entries[offset as usize].state, State::Waiting { .. });
        let is_early =
            |p: &Progress| self.spec.drop_oldest && p.entries[offset as usize].settled_early;
        let (surely, possibly) = match self.min_committed(partition) {
            Some(committed) => (
                self.readers(partition).any(is_waiting),
                committed <= offset || self.readers(partition).any(is_early),
            ),
            None => (offset >= consumed_end, offset >= consumed_end),
        };
        let log = &mut self.logs[partition];
        log.min_dropped += u64::from(surely);
        log.max_dropped += u64::from(possibly);
        log.start += 1;
    }

    /// Removes the records that the topic no longer keeps, and makes the groups skip them.
    fn apply_retention(&mut self) {
        for partition in 0..self.spec.partitions {
            let log = &mut self.logs[partition];
            let is_old =
                |record: &Stored| self.spec.max_age.is_some_and(|age| self.now - record.time > age);
            while log.records.get(log.start as usize).is_some_and(is_old) {
                log.start += 1;
                log.expired += 1;
                log.expired_end = log.start;
            }
            for group in self.groups.iter_mut().filter(|group| !group.deleted) {
                let Progress { entries, counters, .. } = &mut group.partitions[partition];
                for (offset, entry) in (0..log.start).zip(entries) {
                    if matches!(entry.state, State::Waiting { .. }) {
                        entry.state = State::Done;
                        counters.expired += u64::from(offset < log.expired_end);
                        counters.skipped += u64::from(offset >= log.expired_end);
                    }
                }
            }
            if self.spec.retention == RetentionPolicy::Unacked {
                let committed = self.min_committed(partition).unwrap_or(self.logs[partition].end());
                while self.logs[partition].start < committed {
                    self.remove_oldest(partition);
                }
            }
        }
    }

    fn resolve(&self, partition: usize, target: StartAt) -> u64 {
        let log = &self.logs[partition];
        let offset = match target {
            StartAt::Earliest => 0,
            StartAt::Latest => log.end(),
            StartAt::Offset(offset) => offset,
            StartAt::LastN(count) => log.end().saturating_sub(count),
            StartAt::Time(time) => {
                log.records.iter().filter(|r| r.time * 1_000_000 < time.as_nanos()).count() as u64
            }
            _ => unreachable!("scenarios do not use {target:?}"),
        };
        offset.clamp(log.start, log.end())
    }

    pub(super) fn create_group(&mut self, spec: GroupSpec) -> Result<(), Refusal> {
        if self.closed {
            return Err(Refusal::Closed);
        }
        let progress = |partition: usize| {
            let start = self.resolve(partition, spec.start);
            let entries = vec![NEW; self.logs[partition].records.len()];
            let mut progress =
                Progress { start, entries, counters: Counters::default(), deadline: 0 };
            progress.restart(start);
            progress
        };
        self.groups.push(Group {
            spec,
            partitions: (0..self.spec.partitions).map(progress).collect(),
            members: Vec::new(),
            paused: false,
            deleted: false,
            dead_letters: VecDeque::new(),
            evicted: 0,
            final_owners: None,
        });
        Ok(())
    }

    pub(super) fn delete_group(&mut self, group: usize) {
        if self.groups[group].deleted {
            return;
        }
        for partition in 0..self.spec.partitions {
            let committed = self.min_committed(partition).expect("this group exists");
            let log = &mut self.logs[partition];
            log.consumed_end = log.consumed_end.max(committed);
        }
        let group = &mut self.groups[group];
        group.deleted = true;
        group.members.retain(|member| member.spec.driver == Driver::Pull);
        for entry in group.partitions.iter_mut().flat_map(|progress| &mut progress.entries) {
            if entry.state != State::Done {
                entry.state = READY;
            }
        }
        self.apply_retention();
    }

    pub(super) fn join(
        &mut self,
        group: usize,
        id: usize,
        spec: MemberSpec,
    ) -> Result<(), Refusal> {
        let group = &mut self.groups[group];
        let fixed = spec.fixed_partition;
        if self.closed {
            Err(Refusal::Closed)
        } else if fixed.is_some_and(|partition| partition >= self.spec.partitions) {
            Err(Refusal::NoPartition)
        } else if group.deleted {
            Err(Refusal::Closed)
        } else if fixed.is_some() && group.members.iter().any(|m| m.spec.fixed_partition == fixed) {
            Err(Refusal::Invalid)
        } else {
            group.members.push(Member { id, spec, stalled: false, turn: 0 });
            Ok(())
        }
    }

    pub(super) fn leave(&mut self, group: usize, id: usize) {
        let group = &mut self.groups[group];
        group.remove_member(id);
        group.partitions.iter_mut().for_each(|p| p.release(|_, member| member == id));
        self.apply_retention();
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        for group in &mut self.groups {
            group.final_owners = Some((0..self.spec.partitions).map(|p| group.owner(p)).collect());
            while let Some(push) = group.members.iter().find(|m| m.spec.driver != Driver::Pull) {
                group.remove_member(push.id);
            }
        }
    }

    fn check_movable(&self, group: usize, partition: usize) -> Result<(), Refusal> {
        match (partition < self.spec.partitions, self.groups[group].deleted) {
            (false, _) => Err(Refusal::NoPartition),
            (true, true) => Err(Refusal::Closed),
            (true, false) => Ok(()),
        }
    }

    pub(super) fn seek(
        &mut self,
        group: usize,
        partition: usize,
        to: StartAt,
    ) -> Result<u64, Refusal> {
        self.check_movable(group, partition)?;
        let target = self.resolve(partition, to);
        let progress = &mut self.groups[group].partitions[partition];
        progress.counters.skipped += progress.restart(target);
        self.apply_retention();
        Ok(target)
    }

    pub(super) fn commit(
        &mut self,
        group: usize,
        partition: usize,
        expected: u64,
        new: u64,
    ) -> Result<bool, Refusal> {
        self.check_movable(group, partition)?;
        let (log, progress) =
            (&self.logs[partition], &mut self.groups[group].partitions[partition]);
        if progress.committed() != expected {
            return Ok(false);
        }
        if new < log.start || new > log.end() {
            return Err(Refusal::OutOfRange);
        }
        progress.counters.acked += progress.restart(new);
        self.apply_retention();
        Ok(true)
    }

    /// Returns the next batch of a consumer, taking its partitions in turn.
    pub(super) fn try_recv(
        &mut self,
        group: usize,
        member: usize,
        max: usize,
    ) -> Result<usize, Refusal> {
        self.groups[group].member(member).stalled = false;
        let partitions = self.groups[group].partitions_of(member);
        for _ in &partitions {
            let turn = &mut self.groups[group].member(member).turn;
            let index = if *turn < partitions.len() { *turn } else { 0 };
            *turn = index + 1;
            if let Some(delivery) = self.acquire(group, member, partitions[index], max.max(1)) {
                return Ok(delivery);
            }
        }
        let group = &self.groups[group];
        let is_settled = |&p: &usize| group.partitions[p].committed() == group.partitions[p].end();
        let is_closed = group.deleted || (self.closed && partitions.iter().all(is_settled));
        Err(if is_closed { Refusal::Closed } else { Refusal::Empty })
    }

    /// Delivers as many records of one partition as the rules allow, if any.
    pub(super) fn acquire(
        &mut self,
        index: usize,
        member: usize,
        partition: usize,
        max: usize,
    ) -> Option<usize> {
        let group = &self.groups[index];
        let in_flight = group.partitions[partition].in_flight();
        let is_handing_over = in_flight.iter().any(|&(_, _, holder)| holder != member);
        if group.deleted
            || group.paused
            || group.owner(partition) != Some(member)
            || is_handing_over
        {
            return None;
        }
        let exhausted = group.partitions[partition].offsets(|state| state == State::Exhausted);
        for offset in exhausted.collect::<Vec<_>>() {
            self.dead_letter(index, partition, offset, "LeaseExpired", false);
        }
        self.apply_retention();

        let Group { spec, partitions, .. } = &mut self.groups[index];
        let progress = &mut partitions[partition];
        let allowed = progress.offsets(|state| state != State::Done).take(spec.max_in_flight);
        let mut batch: Vec<u64> = Vec::new();
        for offset in allowed {
            let Entry { state, failures, .. } = progress.entries[offset as usize];
            let State::Waiting { due } = state else { continue };
            let is_alone = failures > 0 && spec.max_attempts.is_some();
            let fits = batch.last().is_none_or(|&last| last + 1 == offset && !is_alone);
            if due > self.now || !fits {
                break;
            }
            batch.push(offset);
            // A batch ends at a page boundary.
            let page_len = self.spec.capacity.next_power_of_two().min(256);
            if is_alone || batch.len() == max || (offset + 1) % page_len == 0 {
                break;
            }
        }
        let offsets = *batch.first()?..batch.last()? + 1;
        let delivery = self.deliveries.len();
        let mut attempts = Vec::new();
        for offset in batch {
            let entry = &mut progress.entries[offset as usize];
            entry.state = State::InFlight { delivery, member, since: self.now };
            attempts.push(entry.failures + 1);
        }
        let deadline = spec.lease.map_or(u64::MAX, |lease| self.now + lease);
        progress.deadline =
            if in_flight.is_empty() { deadline } else { deadline.max(progress.deadline) };
        self.deliveries.push(Delivery {
            group: index,
            partition,
            offsets,
            attempts,
            is_borrowed: true,
            first_nack: None,
            settled: Vec::new(),
            covered: Vec::new(),
            is_finished: false,
        });
        Some(delivery)
    }

    fn dead_letter(
        &mut self,
        group: usize,
        partition: usize,
        offset: u64,
        kind: &'static str,
        is_borrowed: bool,
    ) {
        let group = &mut self.groups[group];
        let progress = &mut group.partitions[partition];
        let entry = &mut progress.entries[offset as usize];
        entry.state = State::Done;
        progress.counters.dead_lettered += 1;
        group.dead_letters.push_back(DeadLetter {
            partition,
            offset,
            attempts: entry.failures,
            kind,
            failed_at: self.now,
            needs_payload: is_borrowed || offset >= self.logs[partition].start,
        });
        if group.dead_letters.len() > group.spec.dead_letter_capacity {
            group.dead_letters.pop_front();
            group.evicted += 1;
        }
    }

    /// Returns the offsets that are still in flight with a delivery.
    fn live(&self, id: usize) -> Vec<u64> {
        let Delivery { group, partition, .. } = self.deliveries[id];
        let is_own = |state| matches!(state, State::InFlight { delivery, .. } if delivery == id);
        self.groups[group].partitions[partition].offsets(is_own).collect()
    }

    /// Changes the entries of `offsets`, which are in flight with one delivery.
    fn apply(&mut self, id: usize, offsets: &[u64], verdict: Verdict) {
        let Delivery { group, partition, is_borrowed, .. } = self.deliveries[id];
        let spec = self.groups[group].spec;
        for &offset in offsets {
            let progress = &mut self.groups[group].partitions[partition];
            let is_early = offset > progress.committed();
            let entry = &mut progress.entries[offset as usize];
            entry.settled_early = is_early;
            match verdict {
                Verdict::Ack => {
                    entry.state = State::Done;
                    progress.counters.acked += 1;
                }
                Verdict::Release => entry.state = READY,
                Verdict::Extend(by) => progress.deadline = progress.deadline.max(self.now + by),
                Verdict::Fail(fault, kind) => {
                    entry.failures += 1;
                    let is_last = spec.max_attempts.is_some_and(|max| entry.failures >= max);
                    if fault != Fault::Reject && !(is_last && offsets.len() == 1) {
                        let delay = match fault {
                            Fault::RetryAfter(delay) => delay,
                            _ => spec.backoff * u64::from(entry.failures),
                        };
                        entry.state = State::Waiting { due: self.now + delay };
                        progress.counters.retried += 1;
                    } else if kind == "LeaseExpired" {
                        entry.state = State::Exhausted;
                    } else {
                        self.dead_letter(group, partition, offset, kind, is_borrowed);
                    }
                }
            }
        }
        if verdict == Verdict::Release || verdict.is_nack() {
            self.groups[group].partitions[partition].release(|offset, _| offset > offsets[0]);
        }
        self.apply_retention();
    }

    /// Applies a call on a batch or a receipt to `offsets`, which are in flight with it.
    fn settle_live(&mut self, id: usize, offsets: &[u64], verdict: Verdict) {
        self.apply(id, offsets, verdict);
        let is_finished = self.live(id).is_empty();
        let delivery = &mut self.deliveries[id];
        delivery.is_finished = is_finished;
        if !matches!(verdict, Verdict::Extend(_)) {
            delivery.settled.extend(offsets);
        }
        if verdict.is_nack() {
            delivery.first_nack = Some(offsets[0].min(delivery.first_nack.unwrap_or(u64::MAX)));
        }
    }

    /// Settles all records of a delivery that are not settled yet.
    pub(super) fn settle_rest(&mut self, id: usize, verdict: Verdict) -> Result<(), Unsettled> {
        let live = self.live(id);
        if !live.is_empty() {
            self.settle_live(id, &live, verdict);
        } else if !self.deliveries[id].is_finished {
            return Err(Unsettled::Fenced);
        }
        Ok(())
    }

    /// Settles the records of a delivery from `first` to `last`.
    pub(super) fn settle(
        &mut self,
        id: usize,
        first: u64,
        last: u64,
        verdict: Verdict,
    ) -> Result<(), Unsettled> {
        let (live, delivery) = (self.live(id), &self.deliveries[id]);
        if !delivery.offsets.contains(&last) {
            return Err(Unsettled::NotInFlight);
        }
        let chosen: Vec<_> = live.iter().copied().filter(|&at| first <= at && at <= last).collect();
        if !chosen.is_empty() {
            self.settle_live(id, &chosen, verdict);
            return Ok(());
        }
        let is_fenced = live.is_empty() && !delivery.is_finished;
        let is_after_nack = delivery.first_nack.is_some_and(|nack| nack < last);
        Err(if !delivery.settled.contains(&last) && !delivery.covered.contains(&last) {
            Unsettled::Fenced
        } else if is_fenced || is_after_nack {
            Unsettled::Either
        } else {
            Unsettled::NotInFlight
        })
    }

    /// Does what `Consumer::ack_through` does.
    pub(super) fn ack_through(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
        last: u64,
    ) -> Result<(), Unsettled> {
        let progress = self.groups[group].partitions.get(partition);
        let mut own = progress.map_or(Vec::new(), Progress::in_flight);
        own.retain(|&(offset, _, holder)| holder == member && offset <= last);
        if !own.iter().any(|&(offset, ..)| offset == last) {
            return Err(Unsettled::NotInFlight);
        }
        for (offset, delivery, _) in own {
            self.apply(delivery, &[offset], Verdict::Ack);
            self.deliveries[delivery].covered.push(offset);
        }
        Ok(())
    }

    /// Advances the clock by one millisecond.
    pub(super) fn tick(&mut self) {
        self.now += 1;
        for group in 0..self.groups.len() {
            for partition in 0..self.spec.partitions {
                let progress = &self.groups[group].partitions[partition];
                let oldest = progress.in_flight().first().copied();
                if let Some((_, id, member)) = oldest.filter(|_| progress.deadline <= self.now) {
                    self.apply(id, &self.live(id), Verdict::Fail(Fault::Retry, "LeaseExpired"));
                    self.groups[group].member(member).stalled = true;
                }
            }
        }
        self.apply_retention();
    }
}

impl Verdict {
    fn is_nack(self) -> bool {
        matches!(self, Self::Fail(fault, _) if fault != Fault::Reject)
    }
}

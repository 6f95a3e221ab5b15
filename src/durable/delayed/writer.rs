//! The part that one topic's delayed records have in a round of the writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::inbox::{Inbox, Report, Requests};
use super::partition::{DelayedPartition, NextAttempt, Promotion};
use super::rows::DelayedRows;
use crate::backend::AnyCodec;
use crate::durable::format::{DelaySummary, DelayedRow, TopicRow};
use crate::durable::share::Usage;
use crate::durable::store::{Change, Store};
use crate::error::StorageError;
use crate::log::{ClockReading, Log};
use crate::sync::unwind::ContainedArc;
use crate::time::{Clock, Timestamp};
use crate::trace;
use crate::wait::Sleep;

/// The longest sleep while a record waits. Nothing reports a step of the wall clock, nor the time
/// for which the machine was suspended.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// A wall time, and the number of records that had been accepted by then.
#[derive(Clone, Copy)]
struct Horizon {
    time: Timestamp,
    accepted: u64,
}

pub(crate) struct DelayWriter {
    inbox: Arc<Inbox>,
    store: Arc<dyn Store>,
    topic: TopicRow,
    logs: Arc<[Arc<Log>]>,
    codec: ContainedArc<dyn AnyCodec>,
    /// The partitions that have ever had a delayed record.
    partitions: BTreeMap<u32, DelayedPartition>,

    /// Whether the inbox's activity has been woken since the last round began.
    is_woken: bool,
    /// The requests that the writer has seen.
    requested: Requests,
    /// Those that are complete once the current round is committed.
    completed: Requests,
    /// The number of records that had been accepted when the current checkpoint began.
    checkpoint_records: u64,
    /// The time up to which rows can be promoted once more records are stored (invariant 3).
    next_horizon: Option<Horizon>,
    /// The time of the current round, if the delayed records take part in it.
    round: Option<ClockReading>,

    /// The earliest times among the partitions, so that an idle topic need not visit them.
    next_due: Timestamp,
    next_attempt: NextAttempt,
    /// The latest failure of a row that is still undecodable or damaged.
    error: Option<StorageError>,
}

impl DelayWriter {
    /// Continues with the delayed records that a topic has stored, and reports them to `inbox`.
    pub(crate) fn open(
        inbox: Arc<Inbox>,
        store: Arc<dyn Store>,
        topic: TopicRow,
        logs: Arc<[Arc<Log>]>,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Result<Self, StorageError> {
        let summaries = DelayedRows::summaries(&*store, &topic)?;
        let mut writer = Self {
            inbox,
            store,
            topic,
            logs,
            codec,
            partitions: BTreeMap::new(),
            is_woken: false,
            requested: Requests::default(),
            completed: Requests::default(),
            checkpoint_records: 0,
            next_horizon: None,
            round: None,
            next_due: Timestamp::MAX,
            next_attempt: NextAttempt::NEVER,
            error: None,
        };

        for (index, summary) in summaries {
            writer.add_partition(index, summary);
        }
        writer.find_next_round();
        writer.report();

        Ok(writer)
    }

    fn add_partition(&mut self, index: u32, summary: DelaySummary) {
        let rows = DelayedRows::new(self.store.clone(), &self.topic, index);
        let log = self.logs[index as usize].clone();

        self.partitions
            .insert(index, DelayedPartition::new(rows, log, summary));
    }

    /// Returns how long the writer may sleep, or `None` if a round is due. The writer must have
    /// armed its waker.
    pub(crate) fn sleep(&mut self, time: ClockReading, clock: &dyn Clock) -> Option<Sleep> {
        self.is_woken |= self.inbox.activity.take();
        if self.needs_round(time) {
            return None;
        }

        let mut sleep = self.next_attempt.sleep();
        if self.next_due < Timestamp::MAX {
            let mut remaining = self.next_due.saturating_duration_since(time.timestamp);
            if clock.can_step() {
                remaining = remaining.min(WALL_CLOCK_INTERVAL);
            }

            sleep.until = sleep.until.min(time.now.saturating_add(remaining));
        }
        Some(sleep)
    }

    fn needs_round(&self, time: ClockReading) -> bool {
        self.is_woken
            || self.completed != self.requested
            || self.next_due.is_due_at(time.timestamp)
            || self.next_attempt.is_due_at(time.now)
    }

    /// Counts the new records, and returns `true` if the round has anything to do. `time` must have
    /// been read before this call (invariant 3).
    pub(crate) fn begin_round(&mut self, begins_checkpoint: bool, time: ClockReading) -> bool {
        self.is_woken |= self.inbox.activity.take();
        self.requested = self.inbox.requests();
        if begins_checkpoint {
            self.checkpoint_records = self.requested.records;
        }

        if !self.needs_round(time) {
            return false;
        }

        // The activity does not tell which partition may have room.
        let tries_all = self.is_woken || self.completed.closes < self.requested.closes;
        for partition in self.partitions.values_mut() {
            partition
                .next_attempt
                .take_if(|next_attempt| tries_all || next_attempt.is_due_at(time.now));
        }

        self.is_woken = false;
        self.round = Some(time);
        true
    }

    /// Returns the size of the values that [`promote`](Self::promote) will move, if it has any work.
    pub(crate) fn payload_size(&self) -> Option<usize> {
        self.round.map(|_| self.codec.payload_size())
    }

    /// Pushes about `share` bytes of due records into the rings (step 3). This runs user code.
    pub(crate) fn promote(&mut self, share: usize) {
        let Some(time) = self.round else {
            return;
        };
        let Some(horizon) = self.advance_horizon(time.timestamp) else {
            return;
        };

        let mut due = Vec::from_iter(self.partitions.values_mut());
        due.retain(|partition| partition.next_due().is_due_at(horizon));

        let promotion = Promotion {
            codec: &*self.codec,
            waker: &Waker::from(self.inbox.activity.clone()),
            horizon,
            now: time.now,
            share: share.div_ceil(due.len().max(1)),
        };

        for partition in due {
            if let Some(error) = partition.promote(&promotion) {
                trace::storage_failed(&error);
                self.error = Some(error);
            }
        }
    }

    /// Returns the wall time up to which this round may promote rows, if any (invariant 3).
    fn advance_horizon(&mut self, wall_time: Timestamp) -> Option<Timestamp> {
        let stored = self.completed.records;
        if stored == self.requested.records {
            self.next_horizon = None;
            return Some(wall_time);
        }

        // Publishers may never let the inbox become empty, so the writer waits only for the records
        // that it had at one time.
        let reached = self.next_horizon.take_if(|next| next.accepted <= stored);
        self.next_horizon.get_or_insert(Horizon {
            time: wall_time,
            accepted: self.requested.records,
        });

        // The wall clock may have stepped back since then.
        reached.map(|horizon| horizon.time.min(wall_time))
    }

    /// Returns the offsets and the rows of a partition's promoted records, in order.
    pub(crate) fn appended(&self, partition: u32) -> impl Iterator<Item = (u64, &DelayedRow)> {
        let partition = self.partitions.get(&partition);

        partition.into_iter().flat_map(DelayedPartition::appended)
    }

    /// Adds the rows for about `share` bytes of new records (step 2), and removes the rows of the
    /// records below the end that `end_of` returns for each partition (step 4).
    pub(crate) fn save(
        &mut self,
        share: usize,
        end_of: impl Fn(u32) -> u64,
        changes: &mut Vec<Change>,
    ) -> Usage {
        let Some(time) = self.round else {
            return Usage::Nothing;
        };

        let unstored = self.requested.records - self.completed.records;
        for record in self.inbox.take(unstored, share) {
            if !self.partitions.contains_key(&record.partition) {
                self.add_partition(record.partition, DelaySummary::default());
            }

            let partition = self.partitions.get_mut(&record.partition);
            let partition = partition.expect("the partition has been added");
            partition.store(record.due, record.payload, changes);
            self.completed.records += 1;
        }

        for (&index, partition) in &mut self.partitions {
            partition.remove_promoted(end_of(index), time.timestamp, changes);
            partition.save_summary(changes);
        }

        if self.completed.records < self.requested.records {
            Usage::All
        } else if unstored > 0 {
            Usage::Part
        } else {
            Usage::Nothing
        }
    }

    /// Returns `true` if the records that the current checkpoint needs are stored or prepared.
    pub(crate) fn has_checkpoint_records(&self) -> bool {
        self.completed.records >= self.checkpoint_records
    }

    /// Tells the broker that the round is on disk. `has_stored_records` is `false` if the round had
    /// no new record of the topic.
    pub(crate) fn finish_commit(&mut self, has_stored_records: bool) {
        let Some(time) = self.round.take() else {
            return;
        };
        self.find_next_round();

        // A close's request is complete once no further round could promote a due record. Storing
        // the records of this round may make room in a partition that was full.
        let may_have_room = has_stored_records && self.has_full_partition();
        let has_new_records = self.completed.records < self.requested.records;
        if !may_have_room && !has_new_records && !self.next_due.is_due_at(time.timestamp) {
            self.completed.closes = self.requested.closes;
        }

        self.report();
    }

    fn has_full_partition(&self) -> bool {
        self.partitions
            .values()
            .any(DelayedPartition::waits_for_capacity)
    }

    fn find_next_round(&mut self) {
        self.next_due = Timestamp::MAX;
        self.next_attempt = NextAttempt::NEVER;

        for partition in self.partitions.values() {
            let next_attempt = partition.next_attempt.unwrap_or(NextAttempt::NEVER);
            self.next_due = self.next_due.min(partition.next_due());
            self.next_attempt = self.next_attempt.earlier(next_attempt);
        }
    }

    fn report(&mut self) {
        let mut rows = 0_u64;
        let mut failed_rows = 0_u64;
        let mut has_promoted_rows = false;

        for partition in self.partitions.values() {
            rows = rows.saturating_add(partition.summary.len);
            failed_rows = failed_rows.saturating_add(partition.failed_rows());
            has_promoted_rows |= partition.has_promoted_rows();
        }

        // A promoted row counts as failed only when an undecodable row has replaced it.
        if failed_rows == 0 && !has_promoted_rows {
            self.error = None;
        }

        self.inbox.report(Report {
            completed: self.completed,
            rows,
            failed_rows,
            error: self.error.clone(),
            has_full_partition: self.has_full_partition(),
        });
    }
}

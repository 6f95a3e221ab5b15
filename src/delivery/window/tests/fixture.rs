//! A window and its intake, with a fake log and clock.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::delivery::MemberId;
use crate::delivery::acquire::{Acquired, Available};
use crate::delivery::config::WindowConfig;
use crate::delivery::progress::Progress;
use crate::delivery::window::spans::State;
use crate::delivery::window::{
    Arrival, DeliveryId, Exhausted, FailedAttempts, Moment, Outcome, RecordCopy, SettleErrorKind,
    Window,
};
use crate::position::LogStart;
use crate::time::Timestamp;

pub(super) const MEMBERS: u64 = 3;
const PAGE_LEN: u64 = 8;
pub(super) const A: MemberId = MemberId(0);
pub(super) const B: MemberId = MemberId(1);

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A log that stores only keys.
#[derive(Clone, Default)]
pub(super) struct FakeLog {
    pub(super) keys: Vec<u64>,
    pub(super) start: LogStart,
    /// The records that the member can read.
    pub(super) borrowed: Range<u64>,
    /// Whether a publisher overwrites all records right after the next fetch.
    pub(super) overwrite_after_fetch: bool,
    /// Whether an upstream group has been moved back, and catches up just before the next fetch.
    pub(super) is_upstream_behind: bool,
}

impl Available for FakeLog {
    fn end(&self) -> u64 {
        self.keys.len() as u64
    }

    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64> {
        self.is_upstream_behind = false;

        let count = max
            .min(self.end() - offset)
            .min(PAGE_LEN - offset % PAGE_LEN);
        let count = (offset >= self.start.offset).then_some(count);

        self.borrowed = offset..offset + count.unwrap_or(0);
        if self.overwrite_after_fetch {
            self.start.offset = self.end();
        }

        count
    }

    fn fetch_copy(&mut self, _offset: u64, _copy: &RecordCopy) -> Option<u64> {
        Some(1)
    }

    fn truncate(&mut self, end: u64) {
        self.borrowed.end = end;
    }

    fn key_hash(&self, offset: u64) -> Option<u64> {
        self.keys.get(offset as usize).copied()
    }

    fn has_passed_upstream(&self, _offset: u64) -> bool {
        !self.is_upstream_behind
    }
}

/// A group's progress with its log and its clock.
#[derive(Clone)]
pub(super) struct Fixture {
    pub(super) progress: Progress,
    pub(super) log: FakeLog,
    pub(super) moment: Moment,
}

impl Fixture {
    pub(super) fn new(config: WindowConfig, keys: impl IntoIterator<Item = u64>) -> Self {
        let mut progress = Progress::new(config.into(), 0);
        progress.window.assign(Some(A));

        let log = FakeLog {
            keys: keys.into_iter().collect(),
            ..FakeLog::default()
        };

        Self {
            progress,
            log,
            moment: Moment {
                now: Timestamp::ZERO,
                seed: 1,
            },
        }
    }

    pub(super) fn window(&self) -> &Window {
        &self.progress.window
    }

    /// Returns the deadline of a delivery that is in flight.
    pub(super) fn deadline(&self, id: DeliveryId) -> Timestamp {
        let window = self.window();

        match &window.leases {
            Some(leases) => leases.deadline_of(window.deliveries.get(id).unwrap()),
            None => Timestamp::MAX,
        }
    }

    pub(super) fn acquire(&mut self, member: MemberId, max: u64) -> Acquired {
        self.acquire_with_attempts(member, max, &mut Vec::new())
    }

    /// Acquires as a member does, which first prepares the arrivals of the retry queue.
    pub(super) fn acquire_with_attempts(
        &mut self,
        member: MemberId,
        max: u64,
        failed: &mut FailedAttempts,
    ) -> Acquired {
        loop {
            let acquired = self
                .progress
                .acquire(member, &mut self.log, max, self.moment, failed);
            if acquired != Acquired::Arrivals {
                return acquired;
            }

            for arrival in self.progress.window.take_arrivals() {
                self.prepare(arrival);
            }
        }
    }

    /// Attaches a copy to a record that needs one, unless the log has lost the record.
    pub(super) fn prepare(
        &mut self,
        Arrival {
            offset, needs_copy, ..
        }: Arrival,
    ) {
        if !needs_copy || offset < self.log.start.offset {
            return;
        }

        let copy = RecordCopy {
            payload: Arc::new(()),
            timestamp: None,
        };
        let _unused = self.progress.window.attach_copy(offset, copy);
    }

    /// Acquires records, which must be exactly `expected`.
    #[track_caller]
    pub(super) fn receive(
        &mut self,
        member: MemberId,
        max: u64,
        expected: Range<u64>,
    ) -> DeliveryId {
        match self.acquire(member, max) {
            Acquired::Records { id, offsets, .. } if offsets == expected => id,
            other => panic!("expected {expected:?}, got {other:?}"),
        }
    }

    pub(super) fn is_empty_for(&mut self, member: MemberId) -> bool {
        matches!(self.acquire(member, 1), Acquired::Empty(_))
    }

    /// Settles a whole delivery, and returns the records that this exhausts.
    pub(super) fn settle(
        &mut self,
        id: DeliveryId,
        outcome: Outcome,
    ) -> Result<Vec<Exhausted>, SettleErrorKind> {
        self.progress
            .window
            .settle(id, 0..u64::MAX, outcome, self.moment)
            .map(|settled| settled.exhausted)
    }

    pub(super) fn advance(&mut self, millis: u64) {
        self.moment.now = self.moment.now.saturating_add(ms(millis));
    }

    /// Returns the state and the failed attempts of every published record.
    pub(super) fn records(&self) -> Vec<(State, u32)> {
        let window = self.window();

        let mut records = Vec::new();
        for offset in 0..window.next() {
            let span = window.span_of(offset);
            records.push(span.map_or((State::Done, 0), |span| (span.state, span.attempts)));
        }

        for offset in records.len() as u64..self.log.end() {
            if self.progress.intake.is_settled(window, offset) {
                records.push((State::Done, 0));
            } else {
                records.push((State::Pending, 0));
            }
        }

        records
    }
}

//! Tests of the window and its intake: examples, and random operations over all of their inputs.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use proptest::{collection, option};

use super::spans::State;
use super::{DeliveryId, Exhausted, Moment, Outcome, SettleErrorKind, Window};
use crate::delivery::acquire::{Acquired, Available};
use crate::delivery::config::WindowConfig;
use crate::delivery::intake::{FilterResult, SkipReason};
use crate::delivery::progress::Progress;
use crate::time::Timestamp;
use crate::types::policy::{Order, Overflow};
use crate::types::retry::RetryPolicy;
use crate::types::stats::Counters;
use crate::types::{LogStart, MemberId};

const MEMBERS: u64 = 3;
const PAGE_LEN: u64 = 8;
const A: MemberId = MemberId(0);
const B: MemberId = MemberId(1);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A log that stores only keys.
#[derive(Clone, Default)]
struct FakeLog {
    keys: Vec<u64>,
    start: LogStart,
    /// The records that the member can read.
    borrowed: Range<u64>,
    /// Whether a publisher overwrites all records right after the next fetch.
    overwrite_after_fetch: bool,
}

impl Available for FakeLog {
    fn end(&self) -> u64 {
        self.keys.len() as u64
    }

    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64> {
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

    fn truncate(&mut self, end: u64) {
        self.borrowed.end = end;
    }

    fn key_hash(&self, offset: u64) -> Option<u64> {
        self.keys.get(offset as usize).copied()
    }
}

/// A group's progress with its log and its clock.
#[derive(Clone)]
struct Fixture {
    progress: Progress,
    log: FakeLog,
    moment: Moment,
}

impl Fixture {
    fn new(config: WindowConfig, keys: impl IntoIterator<Item = u64>) -> Self {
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
                jitter: u64::MAX / 3,
            },
        }
    }

    fn acquire(&mut self, member: MemberId, max: u64) -> Acquired {
        self.progress
            .acquire(member, &mut self.log, max, self.moment, &mut Vec::new())
    }

    /// Acquires records, which must be exactly `expected`.
    #[track_caller]
    fn receive(&mut self, member: MemberId, max: u64, expected: Range<u64>) -> DeliveryId {
        match self.acquire(member, max) {
            Acquired::Records { id, offsets, .. } if offsets == expected => id,
            other => panic!("expected {expected:?}, got {other:?}"),
        }
    }

    fn is_empty_for(&mut self, member: MemberId) -> bool {
        matches!(self.acquire(member, 1), Acquired::Empty(_))
    }

    /// Settles a whole delivery, and returns the records that this exhausts.
    fn settle(
        &mut self,
        id: DeliveryId,
        outcome: Outcome,
    ) -> Result<Vec<Exhausted>, SettleErrorKind> {
        self.progress
            .window
            .settle(id, 0..u64::MAX, outcome, self.moment)
            .map(|settled| settled.exhausted)
    }

    fn advance(&mut self, millis: u64) {
        self.moment.now = self.moment.now.saturating_add(ms(millis));
    }

    /// Returns the state and the failed attempts of every published record.
    fn records(&self) -> Vec<(State, u32)> {
        let mut records = vec![(State::Done, 0); self.progress.window.committed() as usize];
        for span in self.progress.window.spans.iter() {
            records.extend(span.offsets.clone().map(|_| (span.state, span.attempts)));
        }
        for offset in records.len() as u64..self.log.end() {
            let is_settled = self
                .progress
                .intake
                .is_settled(&self.progress.window, offset);
            let state = if is_settled {
                State::Done
            } else {
                State::Pending
            };
            records.push((state, 0));
        }
        records
    }
}

fn config(order: Order) -> WindowConfig {
    let retry = RetryPolicy::fixed(2, ms(10));
    WindowConfig {
        order,
        overflow: None,
        lease: None,
        retry,
        max_in_flight: 100,
        has_filter: false,
        conflates: false,
        history: 100,
    }
}

#[test]
fn key_order_acks_a_long_queue_after_its_first_record_fails() {
    let mut fixture = Fixture::new(config(Order::Key), [7; 8000]);
    let id = fixture.receive(A, 10, 0..1);
    fixture.settle(id, Outcome::Nack(None)).unwrap();
    assert!(fixture.is_empty_for(B));

    fixture.advance(10);
    for offset in 0..8000 {
        let id = fixture.receive(MemberId(offset % MEMBERS), 10, offset..offset + 1);
        fixture.settle(id, Outcome::Ack).unwrap();
    }
    let expected = Counters {
        acked: 8000,
        retried: 1,
        ..Counters::default()
    };
    assert_eq!(
        (
            fixture.progress.window.committed(),
            fixture.progress.window.counters
        ),
        (8000, expected)
    );
}

#[test]
fn key_order_delivers_other_keys_past_a_busy_key() {
    let mut fixture = Fixture::new(config(Order::Key), [1, 1, 2, 3]);
    let first = fixture.receive(A, 10, 0..1);
    fixture.receive(B, 10, 2..4);
    assert!(fixture.is_empty_for(B));
    fixture.settle(first, Outcome::Ack).unwrap();
    fixture.receive(B, 10, 1..2);
}

#[test]
fn key_order_reports_a_lost_record() {
    let mut fixture = Fixture::new(config(Order::Key), [1, 2]);
    fixture.log.start.offset = 1;
    assert_eq!(fixture.acquire(A, 10), Acquired::Lost(0));
    fixture.progress.skip_to(fixture.log.start);
    fixture.receive(A, 10, 1..2);
}

#[test]
fn key_order_keeps_a_shortened_batch_readable_when_it_is_overwritten() {
    let mut fixture = Fixture::new(config(Order::Key), [1, 2, 1]);
    fixture.log.overwrite_after_fetch = true;
    fixture.receive(A, 10, 0..2);
    assert_eq!(fixture.log.borrowed, 0..2);
}

#[test]
fn try_ack_handles_all_but_the_last_record_of_a_delivery() {
    for order in [Order::Shared, Order::Key] {
        let mut fixture = Fixture::new(config(order), 0..6);
        let (first, second) = (fixture.receive(A, 3, 0..3), fixture.receive(B, 3, 3..6));
        let window = &mut fixture.progress.window;
        assert_eq!(
            [3, 4, 5].map(|offset| window.try_ack(second, offset)),
            [true, true, false]
        );
        assert_eq!(window.committed(), 0);
        assert_eq!(
            [0, 1, 2].map(|offset| window.try_ack(first, offset)),
            [true, true, false]
        );
        assert_eq!((window.committed(), window.counters.acked), (2, 4));
    }
}

#[test]
fn shared_order_delivers_past_a_retry() {
    let mut fixture = Fixture::new(config(Order::Shared), 0..3);
    let failed = fixture.receive(A, 1, 0..1);
    fixture.settle(failed, Outcome::Nack(None)).unwrap();
    let later = fixture.receive(B, 10, 1..3);
    fixture.settle(later, Outcome::Ack).unwrap();
    assert_eq!(fixture.progress.window.committed(), 0);

    fixture.advance(10);
    let retry = fixture.receive(B, 10, 0..1);
    fixture.settle(retry, Outcome::Ack).unwrap();
    assert_eq!(fixture.progress.window.committed(), 3);
}

#[test]
fn failed_batch_is_redelivered_one_record_at_a_time() {
    let retry = RetryPolicy::immediate(1);
    let mut fixture = Fixture::new(
        WindowConfig {
            retry,
            ..config(Order::Partition)
        },
        0..2,
    );
    let batch = fixture.receive(A, 10, 0..2);
    assert_eq!(fixture.settle(batch, Outcome::Nack(None)), Ok(Vec::new()));

    let id = fixture.receive(A, 10, 0..1);
    let exhausted = Exhausted {
        id,
        offset: 0,
        attempts: 2,
    };
    assert_eq!(fixture.settle(id, Outcome::Nack(None)), Ok(vec![exhausted]));
    assert!(fixture.progress.dead_letter(exhausted));
    fixture.receive(A, 10, 1..2);
}

#[test]
fn handover_wakes_the_new_member_after_the_last_ack() {
    let mut fixture = Fixture::new(config(Order::Partition), 0..2);
    let id = fixture.receive(A, 1, 0..1);
    fixture.progress.window.assign(Some(B));
    assert!(fixture.is_empty_for(B));
    assert!(!fixture.progress.window.take_notifications().wake);

    fixture.settle(id, Outcome::Ack).unwrap();
    assert!(fixture.progress.window.take_notifications().wake);
    fixture.receive(B, 1, 1..2);
}

// B-8
#[test]
fn lease_ends_when_its_expiry_is_detected() {
    let config = WindowConfig {
        lease: Some(ms(5)),
        ..config(Order::Partition)
    };
    let mut fixture = Fixture::new(config, 0..2);
    let undetected = fixture.receive(A, 1, 0..1);
    fixture.advance(5);
    fixture.settle(undetected, Outcome::Ack).unwrap();

    let detected = fixture.receive(A, 1, 1..2);
    fixture.advance(5);
    fixture.progress.window.expire(fixture.moment);
    assert_eq!(
        fixture.settle(detected, Outcome::Ack),
        Err(SettleErrorKind::Fenced)
    );
    assert_eq!(
        fixture.progress.window.take_notifications().stalled,
        Some(A)
    );
}

#[test]
fn drop_oldest_drops_the_oldest_new_records() {
    let config = WindowConfig {
        overflow: Some(Overflow::DropOldest(2)),
        ..config(Order::Partition)
    };
    let mut fixture = Fixture::new(config, 0..5);
    fixture.receive(A, 10, 3..5);
    assert_eq!(fixture.progress.window.counters.dropped, 3);
}

#[derive(Clone, Debug)]
enum Operation {
    Publish(Vec<u64>),
    /// The log loses records. The window is not told.
    Lose {
        count: u64,
        by_age: bool,
    },
    SkipLost,
    /// Offers the filter's results for up to this many new records, as a publisher or a member does.
    Offer(u64),
    /// An upstream group withholds `len` records, which start `ahead` after the committed offset.
    Withhold {
        ahead: u64,
        len: u64,
    },
    Acquire {
        member: u64,
        max: u64,
    },
    /// Settles one of the recent deliveries, or a part of it.
    Settle {
        delivery: Index,
        part: Option<(u64, u64)>,
        outcome: Outcome,
    },
    AckThrough {
        member: u64,
        ahead: u64,
    },
    DeadLetter(Index),
    Advance(u64),
    Expire,
    Assign(Option<u64>),
    Leave(u64),
    SetPaused(bool),
    Seek {
        to: Index,
        acknowledge: bool,
    },
    Seal,
    Delete,
}

fn configs() -> impl Strategy<Value = WindowConfig> {
    let retry = select(vec![
        RetryPolicy::immediate(1),
        RetryPolicy::immediate(3),
        RetryPolicy::fixed(2, ms(3)),
        RetryPolicy::exponential(4, ms(2)).jitter(0.5),
        RetryPolicy::unlimited(),
        RetryPolicy::fixed(1, ms(2)).unlimited_attempts(),
    ]);
    let order = select(vec![Order::Partition, Order::Shared, Order::Key]);
    let lease = option::of((1..8_u64).prop_map(ms));
    let overflow = prop_oneof![
        2 => Just(None),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::Block(capacity))),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::DropOldest(capacity))),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::DropNewest(capacity))),
    ];
    (
        order,
        overflow,
        lease,
        retry,
        select(vec![1, 2, 5, 1024]),
        any::<[bool; 2]>(),
    )
        .prop_map(
            |(order, overflow, lease, retry, max_in_flight, [has_filter, conflates])| {
                WindowConfig {
                    has_filter,
                    conflates: has_filter
                        && conflates
                        && !matches!(overflow, Some(Overflow::DropNewest(_))),
                    history: 100,
                    order,
                    overflow,
                    lease,
                    retry,
                    max_in_flight,
                }
            },
        )
}

fn operations() -> impl Strategy<Value = Operation> {
    let outcome = select(vec![
        Outcome::Ack,
        Outcome::Ack,
        Outcome::Ack,
        Outcome::Nack(None),
        Outcome::Nack(None),
        Outcome::Nack(Some(ms(4))),
        Outcome::Reject,
        Outcome::Release,
        Outcome::Extend(ms(6)),
    ]);
    let settle = (any::<Index>(), option::of((0..3_u64, 1..3_u64)), outcome);
    let member = || prop_oneof![Just(0), 0..MEMBERS];
    prop_oneof![
        40 => collection::vec(0..4_u64, 1..6).prop_map(Operation::Publish),
        8 => (1..6_u64, any::<bool>())
            .prop_map(|(count, by_age)| Operation::Lose { count, by_age }),
        8 => Just(Operation::SkipLost),
        10 => (1..6_u64).prop_map(Operation::Offer),
        5 => (0..3_u64, 1..4_u64).prop_map(|(ahead, len)| Operation::Withhold { ahead, len }),
        100 => (member(), select(vec![0, 1, 1, 2, 4, u64::MAX]))
            .prop_map(|(member, max)| Operation::Acquire { member, max }),
        100 => settle
            .prop_map(|(delivery, part, outcome)| Operation::Settle { delivery, part, outcome }),
        8 => (member(), 0..6_u64)
            .prop_map(|(member, ahead)| Operation::AckThrough { member, ahead }),
        20 => any::<Index>().prop_map(Operation::DeadLetter),
        25 => (1..5_u64).prop_map(Operation::Advance),
        10 => Just(Operation::Expire),
        10 => option::weighted(0.9, member()).prop_map(Operation::Assign),
        5 => member().prop_map(Operation::Leave),
        8 => prop::bool::weighted(0.25).prop_map(Operation::SetPaused),
        5 => (any::<Index>(), any::<bool>())
            .prop_map(|(to, acknowledge)| Operation::Seek { to, acknowledge }),
        1 => select(vec![Operation::Seal, Operation::Seal, Operation::Delete]),
    ]
}

/// Plays the part of the window's callers, and checks the window after every operation.
struct Checker {
    fixture: Fixture,
    config: WindowConfig,
    /// Every delivery so far.
    deliveries: Vec<(DeliveryId, Range<u64>)>,
    /// The records whose dead letters are being built.
    exhausted: Vec<Exhausted>,
    /// The members that got `Empty` and have not been woken, with their `awaiting` and `until`.
    sleepers: Vec<(MemberId, Option<u64>, Timestamp)>,
}

impl Checker {
    fn new(config: WindowConfig) -> Self {
        let fixture = Fixture::new(config, []);
        Self {
            fixture,
            config,
            deliveries: vec![],
            exhausted: vec![],
            sleepers: vec![],
        }
    }

    fn filter_result(&self, offset: u64) -> FilterResult {
        match self.fixture.log.keys[offset as usize] {
            _ if offset % 11 == 10 => FilterResult::Withheld,
            3 => FilterResult::Filtered,
            key @ (0 | 1) if self.config.conflates => FilterResult::Conflate(key.into()),
            _ => FilterResult::Accept,
        }
    }

    fn step(&mut self, operation: &Operation) {
        if self.config.has_filter && matches!(operation, Operation::Acquire { .. }) {
            self.step(&Operation::Offer(u64::MAX));
        }
        let before = self.fixture.clone();
        self.apply(operation);
        self.check_structure();
        self.check_order();
        if !matches!(operation, Operation::Seek { .. }) {
            self.check_transitions(&before, operation);
        }
        self.check_sleepers();
        self.check_try_ack();
    }

    /// Checks that `try_ack` does either nothing or exactly what `settle` does.
    fn check_try_ack(&self) {
        let window = &self.fixture.progress.window;
        let moment = &self.fixture.moment;
        let state = |window: &Window| {
            let spans = window
                .spans
                .iter()
                .map(|span| (span.offsets.clone(), span.state));
            let Window {
                counters,
                awaiting_ack,
                notifications,
                keys,
                ..
            } = window;
            let keys = keys.as_ref().map(|keys| format!("{keys:?}"));
            let flags = (*awaiting_ack, notifications.wake);
            (
                window.committed(),
                Vec::from_iter(spans),
                *counters,
                flags,
                keys,
            )
        };
        for (offsets, delivery) in window.spans.in_flight() {
            let (mut tried, mut settled) = (window.clone(), window.clone());
            assert!(
                !tried.try_ack(DeliveryId::default(), offsets.start),
                "a wrong id is accepted"
            );
            if tried.try_ack(delivery.id, offsets.start) {
                let first = offsets.start..offsets.start + 1;
                let result = settled
                    .settle(delivery.id, first, Outcome::Ack, *moment)
                    .unwrap();
                assert!(result.has_remaining && !result.interrupted);
                // The cursor relies on these staying the same.
                assert_eq!(tried.status(), window.status());
                assert_eq!(tried.next_deadline(), window.next_deadline());
            }
            assert_eq!(state(&tried), state(&settled));
        }
    }

    fn apply(&mut self, operation: &Operation) {
        let Fixture {
            progress,
            log,
            moment,
        } = &mut self.fixture;
        match *operation {
            Operation::Publish(ref keys) if progress.window.final_end.is_none() => {
                log.keys.extend(keys)
            }
            Operation::Publish(_) => {}
            Operation::Lose { count, by_age } => {
                log.start.offset = log.end().min(log.start.offset + count);
                if by_age {
                    log.start.expired_end = log.start.offset;
                }
            }
            Operation::SkipLost => progress.skip_to(log.start),
            Operation::Offer(count) if self.config.has_filter => {
                let new = progress.unfiltered(log.end());
                // Another thread may have offered the first result already.
                let first = new.start.saturating_sub(count % 2);
                let end = new.end.min(log.end()).min(new.start.saturating_add(count));
                let results = Vec::from_iter((first..end).map(|offset| self.filter_result(offset)));
                if first < end {
                    self.fixture
                        .progress
                        .apply_filter_results(first, results.into_iter());
                }
            }
            Operation::Withhold { ahead, len } if !self.config.keeps_copies() => {
                let first = progress.window.committed() + ahead;
                progress.skip(first..log.end().min(first + len), SkipReason::Withheld);
            }
            Operation::Offer(_) | Operation::Withhold { .. } => {}
            Operation::Acquire { member, max } => self.acquire(MemberId(member), max),
            Operation::Settle {
                delivery,
                part,
                outcome,
            } => {
                let recent = &self.deliveries[self.deliveries.len().saturating_sub(4)..];
                if !recent.is_empty() {
                    let (id, all) = delivery.get(recent).clone();
                    let part = part.map(|(skip, len)| all.start + skip..all.start + skip + len);
                    // A deadline belongs to a whole delivery.
                    let part = part.filter(|_| !matches!(outcome, Outcome::Extend(_)));
                    self.settle(id, part.unwrap_or(all), outcome);
                }
            }
            Operation::AckThrough { member, ahead } => {
                let (member, last) = (MemberId(member), progress.window.committed() + ahead);
                let own = |progress: &Progress| -> Vec<u64> {
                    let own = progress.window.spans.of_member(member);
                    own.flat_map(|(offsets, _)| offsets).collect()
                };
                let mut expected = own(progress);
                let is_own = expected.contains(&last);
                expected.retain(|&offset| !is_own || offset > last);
                assert_eq!(progress.window.ack_through(member, last, *moment), is_own);
                assert_eq!(own(progress), expected);
            }
            Operation::DeadLetter(index) if !self.exhausted.is_empty() => {
                let record = self.exhausted.remove(index.index(self.exhausted.len()));
                let is_live = progress.window.spans.state_of(record.offset)
                    == Some(State::Exhausted(Some(record.id)));
                assert_eq!(progress.dead_letter(record), is_live);
                assert!(
                    !progress.dead_letter(record),
                    "a record has two dead letters"
                );
            }
            Operation::DeadLetter(_) => {}
            Operation::Advance(millis) => self.fixture.advance(millis),
            Operation::Expire => {
                progress.window.expire(*moment);
                assert!(progress.window.next_deadline() > moment.now);
            }
            Operation::Assign(member) => {
                progress.window.assign(member.map(MemberId));
                // The group, not the window, wakes a member whose assignment changes.
                self.sleepers
                    .retain(|sleeper| Some(sleeper.0) != progress.window.assigned);
            }
            Operation::Leave(member) => {
                progress.window.leave(MemberId(member));
                assert!(
                    progress
                        .window
                        .spans
                        .in_flight()
                        .all(|(_, d)| d.member != MemberId(member))
                );
            }
            Operation::SetPaused(paused) => progress.window.set_paused(paused),
            Operation::Seek { .. } if self.config.keeps_copies() => {}
            Operation::Seek { to, acknowledge } => {
                let to =
                    log.start.offset + to.index((log.end() - log.start.offset) as usize + 1) as u64;
                progress.seek(to, acknowledge);
                assert!(
                    progress.window.deleted
                        || (progress.window.committed(), progress.window.spans.next()) == (to, to)
                );
            }
            Operation::Seal => progress.seal(log.end()),
            Operation::Delete => {
                progress.delete(log.end());
                assert_eq!(progress.window.spans.in_flight().count(), 0);
            }
        }
    }

    fn acquire(&mut self, member: MemberId, max: u64) {
        self.sleepers.retain(|sleeper| sleeper.0 != member);
        // An acquire begins by expiring leases, so compare with the state after that.
        let mut before = self.fixture.clone();
        before.progress.window.expire(before.moment);
        let has_records = !matches!(before.clone().acquire(member, 1), Acquired::Empty(_));
        let Fixture {
            progress,
            log,
            moment,
        } = &mut self.fixture;
        let mut failed = Vec::new();
        let acquired = progress.acquire(member, log, max, *moment, &mut failed);
        assert_eq!(has_records, !matches!(acquired, Acquired::Empty(_)));
        if progress.window.take_notifications().wake {
            self.sleepers.clear();
        }
        match acquired {
            Acquired::Records { id, offsets, .. } => {
                assert!(
                    self.deliveries.iter().all(|(old, _)| *old != id),
                    "an id is reused"
                );
                assert!((1..=max).contains(&(offsets.end - offsets.start)));
                assert!(!progress.window.paused && offsets.start >= log.start.offset);
                let is_partition_order = self.config.order == Order::Partition;
                assert!(!is_partition_order || progress.window.assigned == Some(member));
                let records = before.records();
                for offset in offsets.clone() {
                    let (state, attempts) = records[offset as usize];
                    let is_due = matches!(state, State::Retry(due) if due <= moment.now);
                    // The acquire may have dropped the record that blocked this one.
                    let is_new = matches!(state, State::Pending | State::Blocked);
                    assert!(is_new || is_due, "delivered from {state:?}");
                    let reported = failed.iter().find(|(offsets, _)| offsets.contains(&offset));
                    assert_eq!(reported.map_or(0, |(_, attempts)| *attempts), attempts);
                    if attempts > 0 && self.config.retry.max_attempts().is_some() {
                        assert_eq!(offsets, offset..offset + 1, "a failed record is not alone");
                    }
                    if let Some(Overflow::DropOldest(capacity)) = self.config.overflow {
                        assert!(
                            self.config.has_filter
                                || offset < before.progress.window.spans.next()
                                || offset + capacity as u64 >= log.end()
                        );
                    }
                }
                for (_, delivery) in progress
                    .window
                    .spans
                    .in_flight()
                    .filter(|(_, d)| d.id == id)
                {
                    let lease = self.config.lease.unwrap_or(Duration::MAX);
                    assert!(delivery.deadline >= moment.now.saturating_add(lease));
                }
                self.deliveries.push((id, offsets));
            }
            Acquired::Ready => assert_eq!(max, 0),
            Acquired::Exhausted(record) => self.exhausted.push(record),
            Acquired::Empty(wake_on) => {
                let awaiting = wake_on.record;
                let until = wake_on.at;
                assert!(until > moment.now, "the member would spin until {until:?}");
                assert!(
                    awaiting.is_none_or(|offset| offset == log.end()),
                    "the member would spin"
                );
                // A member also waits for the next record that the filter must see.
                let awaiting = awaiting.or(self.config.has_filter.then(|| log.end()));
                self.sleepers.push((member, awaiting, until));
            }
            Acquired::NeedsKeys => panic!("the fake log supplies every key"),
            Acquired::Lost(offset) => {
                let unacked = progress.stats(log.end(), moment.now).unacked;
                progress.skip_to(log.start);
                if self.config.keeps_copies() {
                    progress.skip(offset..offset + 1, SkipReason::Dropped);
                }
                assert!(progress.stats(log.end(), moment.now).unacked < unacked);
            }
            Acquired::Closed => {
                assert!(
                    progress.window.deleted
                        || progress.window.final_end == Some(progress.window.committed())
                )
            }
            Acquired::Unchecked { .. } => unreachable!("no filter or key function fails"),
        }
    }

    /// Invariant 2: only the live id settles a record, and a refused settle changes nothing.
    fn settle(&mut self, id: DeliveryId, offsets: Range<u64>, outcome: Outcome) {
        let before = self.fixture.clone();
        let own = before
            .progress
            .window
            .spans
            .in_flight()
            .filter(|(_, delivery)| delivery.id == id);
        let live: Vec<_> = own.flat_map(|(offsets, _)| offsets).collect();
        let chosen: Vec<_> = live
            .iter()
            .copied()
            .filter(|at| offsets.contains(at))
            .collect();
        let result = self
            .fixture
            .progress
            .window
            .settle(id, offsets, outcome, before.moment);
        if chosen.is_empty() {
            let reason = if live.is_empty() {
                SettleErrorKind::Fenced
            } else {
                SettleErrorKind::NotInFlight
            };
            assert_eq!(result.unwrap_err(), reason);
            assert_eq!(
                format!("{:?}", self.fixture.progress),
                format!("{:?}", before.progress)
            );
            return;
        }
        let exhausted = result.unwrap().exhausted;
        let releases_later = self.config.order == Order::Partition
            && matches!(outcome, Outcome::Nack(_) | Outcome::Release);
        let (now, retry) = (before.moment.now, self.config.retry);
        for (offset, (old, new)) in
            (0..).zip(before.records().into_iter().zip(self.fixture.records()))
        {
            let is_exhausted = exhausted.iter().any(|record| record.offset == offset);
            assert_eq!(
                is_exhausted,
                old != new && matches!(new.0, State::Exhausted(_))
            );
            let attempts = old.1 + 1;
            match (outcome, old.0, new.0) {
                (Outcome::Extend(by), State::InFlight(old), State::InFlight(new)) => {
                    assert!(new.id == old.id && new.deadline >= old.deadline);
                    assert!(!chosen.contains(&offset) || new.deadline >= now.saturating_add(by));
                }
                (_, State::InFlight(_), _) if !chosen.contains(&offset) => {
                    let is_released = releases_later && offset > chosen[0];
                    assert_eq!(
                        new,
                        if is_released {
                            (State::Pending, old.1)
                        } else {
                            old
                        }
                    );
                }
                (_, State::Blocked, State::Pending) => {}
                _ if !chosen.contains(&offset) => assert_eq!(new.0, old.0),
                (Outcome::Ack, ..) => assert_eq!(new.0, State::Done),
                (Outcome::Release, ..) => assert_eq!(new, (State::Pending, old.1)),
                (Outcome::Nack(delay), ..) if chosen.len() > 1 || retry.should_retry(attempts) => {
                    let delay =
                        delay.unwrap_or(retry.jittered_delay(attempts, before.moment.jitter));
                    assert_eq!(new, (State::Retry(now.saturating_add(delay)), attempts));
                }
                _ => assert_eq!(new, (State::Exhausted(Some(id)), attempts)),
            }
        }
        self.exhausted.extend(exhausted);
    }

    /// Invariants 1 and 5, and the equation of the counters.
    fn check_structure(&self) {
        let Fixture {
            progress,
            log,
            moment,
        } = &self.fixture;
        let (mut next, mut follows_done, mut unsettled) = (progress.window.committed(), true, 0);
        for span in progress.window.spans.iter() {
            assert!(
                span.offsets.start == next && !span.offsets.is_empty(),
                "{progress:?}"
            );
            let is_done = span.state == State::Done;
            assert!(
                !(is_done && follows_done),
                "a Done span is not merged or not committed"
            );
            unsettled += if is_done { 0 } else { span.len() };
            (next, follows_done) = (span.offsets.end, is_done);
        }
        assert!(next <= log.end());
        assert!(unsettled <= self.config.max_in_flight);

        let stats = progress.stats(log.end(), moment.now);
        let Counters {
            acked,
            dead_lettered,
            skipped,
            expired,
            dropped,
            replayed,
            ..
        } = stats.counters;
        let Counters {
            filtered,
            conflated,
            withheld,
            ..
        } = stats.counters;
        let excluded = filtered + conflated + withheld;
        let settled = acked + dead_lettered + skipped + expired + dropped + excluded;
        assert_eq!(log.end() + replayed, settled + stats.unacked, "{stats:?}");
        let records = self.fixture.records();
        assert_eq!(
            stats.unacked,
            records.iter().filter(|r| r.0 != State::Done).count() as u64
        );
        assert!(stats.committed <= stats.next && stats.next <= stats.end);
        if self.config.keeps_copies() {
            assert!(Some(progress.queued()) <= self.config.overflow.map(Overflow::capacity));
        }
    }

    /// Invariant 3.
    fn check_order(&self) {
        let (mut holders, mut keys, mut has_waiting) = (HashSet::new(), HashSet::new(), false);
        for ((state, _), key) in self
            .fixture
            .records()
            .into_iter()
            .zip(&self.fixture.log.keys)
        {
            let is_oldest_of_key = state != State::Done && keys.insert(key);
            has_waiting |= state.is_waiting();
            assert!(
                !(state == State::Blocked && is_oldest_of_key),
                "a free key is blocked"
            );
            let State::InFlight(delivery) = state else {
                continue;
            };
            holders.insert((delivery.member.0, delivery.deadline));
            match self.config.order {
                Order::Partition => assert!(holders.len() == 1 && !has_waiting, "{holders:?}"),
                Order::Key => assert!(is_oldest_of_key),
                Order::Shared => {}
            }
        }
    }

    /// Invariants 1 and 4: what an operation other than a seek may do to each record.
    fn check_transitions(&self, before: &Fixture, operation: &Operation) {
        use Operation::{
            AckThrough, Acquire, DeadLetter, Expire, Offer, Settle, SkipLost, Withhold,
        };
        let Fixture {
            progress,
            log,
            moment,
        } = &self.fixture;
        assert!(progress.window.committed() >= before.progress.window.committed());
        assert!(progress.window.spans.next() >= before.progress.window.spans.next());
        let may_expire = matches!(operation, Acquire { .. } | Expire);
        let offered = before.progress.accepted_end()..progress.accepted_end();
        let is_withheld = |offset| progress.withheld.contains(offset);
        let is_excluded = |offset| match self.filter_result(offset) {
            FilterResult::Accept => false,
            FilterResult::Filtered => offered.contains(&offset),
            FilterResult::Withheld => offered.contains(&offset) && is_withheld(offset),
            same_key => offered
                .clone()
                .any(|new| new > offset && self.filter_result(new) == same_key),
        };
        let droppable = match self.config.overflow {
            _ if self.config.has_filter && !matches!(operation, Offer(_)) => 0..0,
            Some(Overflow::DropOldest(n)) => {
                before.progress.window.spans.next()..log.end().saturating_sub(n as u64)
            }
            Some(Overflow::DropNewest(_)) => before.progress.accepted_end()..log.end(),
            _ => 0..0,
        };
        for (offset, (old, new)) in
            (0..).zip(before.records().into_iter().zip(self.fixture.records()))
        {
            let is_overdue =
                matches!(old.0, State::InFlight(d) if may_expire && d.deadline <= moment.now);
            let is_allowed = match (old.0, new.0) {
                (State::Done, state) => state == State::Done,
                (_, State::Done) => match operation {
                    Settle { .. } | AckThrough { .. } => matches!(old.0, State::InFlight(_)),
                    DeadLetter(_) => matches!(old.0, State::Exhausted(_)),
                    Offer(_) => {
                        old.0.is_waiting() && (is_excluded(offset) || droppable.contains(&offset))
                    }
                    Withhold { .. } => old.0.is_waiting() && is_withheld(offset),
                    SkipLost | Acquire { .. } => {
                        let is_lost =
                            offset < log.start.offset && (old.0.is_waiting() || is_overdue);
                        is_lost || droppable.contains(&offset)
                    }
                    _ => false,
                },
                // `settle` checks its own transitions.
                _ if matches!(operation, Settle { .. }) => true,
                // An expiry in partition order releases the later deliveries without an attempt.
                (_, state) if is_overdue => {
                    let is_later = self.config.order == Order::Partition && new.1 == old.1;
                    new.1 == old.1 + 1 || (is_later && !matches!(state, State::Retry(_)))
                }
                (State::InFlight(old_delivery), state) if may_expire => {
                    matches!(state, State::InFlight(d) if d.id == old_delivery.id) && new.1 == old.1
                }
                _ => new.1 == old.1,
            };
            assert!(is_allowed, "offset {offset} went from {old:?} to {new:?}");
        }
    }

    /// Checks that no member sleeps while it could acquire.
    fn check_sleepers(&mut self) {
        let Fixture {
            progress,
            log,
            moment,
        } = &mut self.fixture;
        let wake = progress.window.take_notifications().wake;
        self.sleepers.retain(|&(_, awaiting, until)| {
            !wake && until > moment.now && awaiting.is_none_or(|offset| offset >= log.end())
        });
        // If a lease is overdue, the timer is about to call `expire`.
        if progress.window.next_deadline() > moment.now {
            for &(member, ..) in &self.sleepers {
                let acquired = self.fixture.clone().acquire(member, 1);
                assert!(
                    matches!(acquired, Acquired::Empty(_)),
                    "{member:?} misses {acquired:?}"
                );
            }
        }
    }

    /// Lets healthy members settle everything. They act only when the window gives them a reason.
    fn finish(&mut self) {
        self.step(&Operation::SetPaused(false));
        self.step(&Operation::Assign(Some(A.0)));
        self.step(&Operation::Seal);
        // Member B leaves, and the others ack what they have.
        self.step(&Operation::Leave(B.0));
        let limit = 3 * self.fixture.log.end() + 3;
        for _ in 0..limit {
            let in_flight: Vec<_> = self.fixture.progress.window.spans.in_flight().collect();
            for (offsets, delivery) in in_flight {
                self.settle(delivery.id, offsets, Outcome::Ack);
            }
            for record in self.exhausted.drain(..) {
                self.fixture.progress.dead_letter(record);
            }
            self.check_sleepers();
            if let Some(&(_, _, until)) = self.sleepers.iter().find(|sleeper| sleeper.0 == A) {
                assert!(
                    until < Timestamp::MAX,
                    "deadlock: {:?}",
                    self.fixture.progress
                );
                self.fixture.moment.now = until;
            }
            if self.fixture.clone().acquire(A, 0) == Acquired::Closed {
                return;
            }
            self.step(&Operation::Acquire {
                member: A.0,
                max: u64::MAX,
            });
        }
        panic!(
            "the records are never finished: {:?}",
            self.fixture.progress
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0),
        max_shrink_iters: 10_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_operations_keep_invariants_and_liveness(
        config in configs(),
        operations in collection::vec(operations(), 0..150),
    ) {
        let mut checker = Checker::new(config);
        operations.iter().for_each(|operation| checker.step(operation));
        checker.finish();
    }
}

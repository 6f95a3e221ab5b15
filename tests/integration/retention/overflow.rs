//! The overflow policies of groups, and the gaps that they report.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use ringlog::Overflow::{self, Block, DropNewest, DropOldest};
use ringlog::PublishErrorKind::Full;
use ringlog::config::RetentionPolicy::{Backlog, Recent, Unacked};
use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::stats::DeliveryState;
use ringlog::testing::Simulator;
use ringlog::{Broker, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Producer};
use ringlog::{PublishError, Record, RetryPolicy, StartAt, Topic, TopicConfig};

use crate::support::*;

mod copies;
mod gaps;
mod read_ahead;
mod stalls;

const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Shared,
    DeliveryOrder::Key,
];

/// A topic with one partition, and its producer if it has a single one.
#[derive(Clone)]
struct Log<T> {
    topic: Topic<T>,
    producer: Option<Arc<Mutex<Producer<T>>>>,
}

impl<T: Send + Sync + 'static> Log<T> {
    fn new(broker: &Broker, single_producer: bool, config: TopicConfig<T>) -> Result<Self, Error> {
        if !single_producer {
            return Ok(Self {
                topic: broker.create_topic("t", config)?,
                producer: None,
            });
        }
        let (topic, producer) = broker.create_single_producer("t", config)?;
        Ok(Self {
            topic,
            producer: Some(Arc::new(Mutex::new(producer))),
        })
    }

    fn try_publish(&self, value: T) -> Result<u64, PublishError<T>> {
        let result = match &self.producer {
            Some(producer) => producer.lock().unwrap().try_publish(value),
            None => self.topic.try_publish(value),
        };
        result.map(|position| position.offset)
    }

    fn publish_batch(&self, values: &mut Vec<T>) -> Result<(), PublishError<()>> {
        match &self.producer {
            Some(producer) => producer.lock().unwrap().publish_batch(values),
            None => self.topic.publish_batch(values),
        }
    }
}

impl Log<u64> {
    /// Publishes records whose values equal their offsets. None of them may have to wait.
    #[track_caller]
    fn publish(&self, offsets: Range<u64>) {
        for offset in offsets {
            assert_eq!(self.try_publish(offset), Ok(offset));
        }
    }

    /// Publishes until the topic is full, and returns the number of accepted records.
    fn fill(&self) -> u64 {
        let end = self.topic.stats().partitions[0].end;
        (end..end + 1000)
            .take_while(|&offset| self.try_publish(offset).is_ok())
            .count() as u64
    }
}

/// One combination of settings. Every record has its own key, so all orders deliver by offset.
struct Case<'a> {
    f: &'a Fixture,
    log: Log<u64>,
    order: DeliveryOrder,
    /// The capacity of the group.
    n: u64,
    /// The capacity of the topic.
    capacity: u64,
}

/// Runs `test` with every driver, order, retention policy and kind of producer.
fn each_case(test: impl Fn(&Case<'_>) -> TestResult) {
    each_case_with(|config| config, test);
}

fn each_case_with(
    configure: fn(TopicConfig<u64>) -> TopicConfig<u64>,
    test: impl Fn(&Case<'_>) -> TestResult,
) {
    for (index, order) in ORDERS.into_iter().enumerate() {
        // Each order meets every size and every retention policy, in different pairs.
        let retentions = [Recent, Backlog, Unacked].into_iter().cycle().skip(index);
        for ((n, capacity), retention) in [(1, 2), (2, 3), (3, 8)].into_iter().zip(retentions) {
            for single in [false, true] {
                println!("{order:?}, {n} of {capacity}, {retention:?}, single producer: {single}");
                each_driver(|f| {
                    let config = TopicConfig::new().capacity(capacity as usize);
                    let config = config.retention(retention).key_with(|&value: &u64| value);
                    let log = Log::new(f.simulator.broker(), single, configure(config))?;
                    test(&Case {
                        f,
                        log,
                        order,
                        n,
                        capacity,
                    })
                });
            }
        }
    }
}

impl Case<'_> {
    fn config(&self) -> GroupConfig<u64> {
        GroupConfig::latest()
            .order(self.order)
            .retry(RetryPolicy::fixed(3, millis(10)))
    }

    fn group(&self, policy: fn(usize) -> Overflow) -> Result<Group<u64>, Error> {
        let overflow = policy(self.n as usize);
        self.log
            .topic
            .group(&format!("{overflow:?}"), self.config().overflow(overflow))
    }

    fn join(&self, group: &Group<u64>) -> Deliveries {
        self.join_with(group, |_| Ok(()))
    }

    fn join_with(
        &self,
        group: &Group<u64>,
        handler: impl Fn(Record<'_, u64>) -> Result<(), Failure> + Send + Sync + 'static,
    ) -> Deliveries {
        let seen = Arc::<Mutex<Vec<_>>>::default();
        let log = seen.clone();
        let member = self.f.join_with(group, "m", move |record| {
            log.lock()
                .unwrap()
                .push((record.offset(), *record, record.gap()));
            handler(record)
        });
        Deliveries { member, seen }
    }

    /// Runs the members, and returns the offset and the gap of each new delivery.
    fn run(&self, deliveries: &Deliveries) -> Vec<(u64, u64)> {
        self.f.run_members();
        for group in self.log.topic.stats().groups {
            assert!(group.is_consistent(), "{group:?}");
        }
        let seen = std::mem::take(&mut *deliveries.seen.lock().unwrap());
        assert!(
            seen.iter().all(|(offset, value, _)| offset == value),
            "{seen:?}"
        );
        seen.into_iter()
            .map(|(offset, _, gap)| (offset, gap))
            .collect()
    }
}

struct Deliveries {
    member: Member,
    seen: Arc<Mutex<Vec<(u64, u64, u64)>>>,
}

/// Returns the deliveries of consecutive records, of which the first reports `gap`.
fn after_gap(gap: u64, offsets: Range<u64>) -> Vec<(u64, u64)> {
    offsets
        .clone()
        .map(|offset| (offset, if offset == offsets.start { gap } else { 0 }))
        .collect()
}

/// Acknowledges one record, and returns its offset and its gap.
#[track_caller]
fn take_one(consumer: &mut Consumer<u64>) -> (u64, u64) {
    let batch = consumer.try_recv(1).unwrap();
    let delivery = (batch.offsets().start, batch.gap());
    batch.ack().unwrap();
    delivery
}

/// Returns the queue depth and the number of dropped records.
fn depth_and_drops<T: Send + Sync + 'static>(group: &Group<T>) -> (u64, u64) {
    let stats = group.stats();
    assert!(stats.is_consistent(), "{stats:?}");
    (stats.queued, stats.counters.dropped)
}

// C-11, C-X5
#[test]
fn block_admits_exactly_its_capacity_and_loses_nothing() {
    each_case(|c| {
        let group = c.group(Block)?;
        let deliveries = c.join(&group);
        for round in 0..4 {
            assert_eq!((c.log.fill(), depth_and_drops(&group)), (c.n, (c.n, 0)));
            assert_eq!(
                c.run(&deliveries),
                after_gap(0, round * c.n..(round + 1) * c.n)
            );
        }
        Ok(())
    });
}

// C-12
#[test]
fn each_delivery_frees_one_slot_before_it_is_acknowledged() {
    each_case(|c| {
        let group = c.group(Block)?;
        c.log.publish(0..c.n);
        let (log, freed) = (c.log.clone(), Arc::new(Mutex::new(Vec::new())));
        let shared = freed.clone();
        group.subscribe("m", move |record| {
            if record.offset() < 10 {
                shared.lock().unwrap().push(log.fill());
            }
            Ok(())
        })?;
        c.f.run_members();
        assert_eq!(*freed.lock().unwrap(), [1; 10]);
        Ok(())
    });
}

#[test]
fn topic_capacity_still_limits_the_unacknowledged_records_of_a_blocking_group() {
    each_case(|c| {
        let group = c.group(Block)?;
        let mut consumer = group.consumer("m")?;
        let mut receipts = Vec::new();
        for offset in 0..c.capacity {
            c.log.publish(offset..offset + 1);
            receipts.push(consumer.try_recv(1)?.detach());
        }
        let error = c.log.try_publish(0).unwrap_err();
        assert!(matches!(error.kind, Full { capacity, .. } if capacity == c.capacity));
        receipts.remove(0).ack()?;
        assert_eq!(c.log.fill(), 1);
        Ok(())
    });
}

/// Publishers cache how far they may go, and a new group must lower that limit.
#[test]
fn blocking_group_that_joins_a_busy_topic_has_its_exact_capacity_at_once() {
    each_case(|c| {
        let other = c.join(&c.log.topic.group("other", c.config())?);
        c.log.publish(0..1);
        c.run(&other);
        c.group(Block)?;
        assert_eq!(c.log.fill(), c.n);
        Ok(())
    });
}

#[test]
fn batch_larger_than_a_blocking_group_is_published_in_parts() {
    each_case(|c| {
        let group = c.group(Block)?;
        let mut values = Vec::from_iter(0..20);
        assert!(matches!(
            c.log.publish_batch(&mut values),
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));
        assert_eq!(values, Vec::from_iter(c.n..20));
        group.subscribe("m", |_| Ok(()))?;
        c.log.publish_batch(&mut values)?;
        c.f.run_members();
        assert_eq!(group.stats().counters.acked, 20);
        Ok(())
    });
}

#[test]
fn seek_and_deletion_move_the_limit_of_a_blocking_group() {
    each_case(|c| {
        let group = c.group(Block)?;
        c.log.publish(0..c.n);
        group.seek(0, StartAt::Offset(1))?;
        assert_eq!(c.log.fill(), 1);
        group.seek(0, StartAt::Latest)?;
        assert_eq!(c.log.fill(), c.n);
        c.log.topic.group("other", c.config())?;
        group.delete().unwrap();
        assert_eq!(c.log.fill(), c.capacity);
        Ok(())
    });
}

#[test]
fn replay_counts_towards_the_capacity_of_a_blocking_group() -> TestResult {
    let simulator = Simulator::new(0);
    let log = Log::new(
        simulator.broker(),
        false,
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(16),
    )?;
    let group = log
        .topic
        .group("g", GroupConfig::latest().overflow(Block(3)))?;
    let mut consumer = group.consumer("m")?;
    for end in [3, 6] {
        log.publish(end - 3..end);
        consume(&mut consumer);
    }
    group.seek_all(StartAt::Earliest)?;
    for offset in 0..6 {
        assert_eq!(log.fill(), u64::from(offset > 3), "at offset {offset}");
        assert_eq!(take_one(&mut consumer), (offset, 0));
    }
    Ok(())
}

// C-11, C-13, C-X5, C-X6
#[test]
fn drop_oldest_keeps_the_newest_records_and_counts_each_drop_at_once() {
    each_case(|c| {
        let (group, end) = (c.group(DropOldest)?, 4 * c.capacity);
        for published in 1..=end {
            c.log.publish(published - 1..published);
            let expected = (published.min(c.n), published.saturating_sub(c.n));
            assert_eq!(depth_and_drops(&group), expected);
        }
        assert_eq!(c.run(&c.join(&group)), after_gap(end - c.n, end - c.n..end));
        assert_eq!(depth_and_drops(&group), (0, end - c.n));
        assert_eq!(group.stats().counters.skipped, 0);
        Ok(())
    });
}

// C-11, C-13, C-X5, C-X6
#[test]
fn drop_newest_keeps_its_backlog_and_counts_each_drop_at_once() {
    each_case(|c| {
        let (group, end) = (c.group(DropNewest)?, 4 * c.capacity);
        for published in 1..=end {
            c.log.publish(published - 1..published);
            let expected = (published.min(c.n), published.saturating_sub(c.n));
            assert_eq!(depth_and_drops(&group), expected);
        }
        let deliveries = c.join(&group);
        assert_eq!(c.run(&deliveries), after_gap(0, 0..c.n));
        c.log.publish(end..end + 1);
        assert_eq!(c.run(&deliveries), [(end, end - c.n)]);
        assert_eq!(
            (depth_and_drops(&group), group.lag().unwrap()),
            ((0, end - c.n), 0)
        );
        Ok(())
    });
}

/// No call to `stats` makes the groups decide early here. The ring wraps many times.
// C-1, C-12, C-32
#[test]
fn record_in_a_handler_is_neither_dropped_nor_counted_towards_the_capacity() {
    for policy in [DropOldest, DropNewest] {
        each_case(|c| {
            let (group, log, end) = (c.group(policy)?, c.log.clone(), 6 * c.capacity);
            let deliveries = c.join_with(&group, move |record| {
                if record.offset() == 0 {
                    log.publish(1..end);
                    assert_eq!(*record, 0);
                }
                Ok(())
            });
            c.log.publish(0..1);
            let dropped = end - 1 - c.n;
            let rest = match policy(0) {
                DropOldest(_) => after_gap(dropped, end - c.n..end),
                _ => after_gap(0, 1..1 + c.n),
            };
            assert_eq!(c.run(&deliveries), [vec![(0, 0)], rest].concat());
            assert_eq!(depth_and_drops(&group), (0, dropped));
            assert_eq!(group.stats().counters.acked, 1 + c.n);
            Ok(())
        });
    }
}

/// A slot that a delivery frees goes to the next publish, not to a record that was refused earlier.
// C-11
#[test]
fn drop_newest_decides_by_the_depth_at_the_time_of_the_publish() {
    each_case(|c| {
        let mut consumer = c.group(DropNewest)?.consumer("m")?;
        let (mut accepted, mut end) = (Vec::from_iter(0..c.n), c.n + 1);
        c.log.publish(0..end);
        for round in 0..8 {
            assert_eq!(take_one(&mut consumer).0, accepted.remove(0));
            accepted.push(end);
            c.log.publish(end..end + 1 + round);
            end += 1 + round;
        }
        assert_eq!(consume(&mut consumer), accepted);
        Ok(())
    });
}

// C-11
#[test]
fn large_batches_overflow_as_single_records_do() -> TestResult {
    for (n, capacity, batch) in [(10, 8192, 257), (10, 64, 1000), (700, 1000, 999), (1, 2, 9)] {
        for (retention, single) in [(Recent, false), (Unacked, false), (Backlog, true)] {
            println!("{n} of {capacity}, batches of {batch}, {retention:?}");
            let simulator = Simulator::new(0);
            let config = TopicConfig::new().capacity(capacity).retention(retention);
            let log = Log::new(simulator.broker(), single, config)?;
            let group = |name, policy| {
                log.topic
                    .group(name, GroupConfig::latest().overflow(policy))
            };
            let (oldest, newest) = (group("o", DropOldest(n))?, group("n", DropNewest(n))?);
            for first in [0, batch, 2 * batch] {
                log.publish_batch(&mut (first..first + batch).collect())?;
            }
            let end = 3 * batch;
            assert_eq!(
                consume(&mut oldest.consumer("m")?),
                Vec::from_iter(end - n..end)
            );
            assert_eq!(consume(&mut newest.consumer("m")?), Vec::from_iter(0..n));
            assert_eq!(
                [&oldest, &newest].map(depth_and_drops),
                [(0, (end - n) as u64); 2]
            );
        }
    }
    Ok(())
}

// C-1, C-3, C-X5, X23, R8
#[test]
fn groups_with_different_policies_share_one_log() {
    each_case(|c| {
        let groups = [c.group(Block)?, c.group(DropOldest)?, c.group(DropNewest)?];
        let (lossless, end) = (c.join(&groups[0]), 5 * c.capacity);
        for offset in 0..end {
            c.log.publish(offset..offset + 1);
            assert_eq!(c.run(&lossless), [(offset, 0)]);
        }
        assert_eq!(
            c.run(&c.join(&groups[1])),
            after_gap(end - c.n, end - c.n..end)
        );
        assert_eq!(c.run(&c.join(&groups[2])), after_gap(0, 0..c.n));
        assert_eq!(
            groups.map(|group| group.stats().counters.dropped),
            [0, end - c.n, end - c.n]
        );
        Ok(())
    });
}

#[test]
fn capacity_applies_to_each_partition() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new()
        .partitions(2)
        .capacity(4)
        .key_with(|&value: &u64| value);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = |name, policy| topic.group(name, GroupConfig::latest().overflow(policy));
    let (oldest, newest) = (group("o", DropOldest(2))?, group("n", DropNewest(2))?);
    (0..10).try_for_each(|value| topic.publish_to(0, value).map(drop))?;
    (10..13).try_for_each(|value| topic.publish_to(1, value).map(drop))?;
    for (group, expected) in [(oldest, [8, 9, 11, 12]), (newest, [0, 1, 10, 11])] {
        let mut values = consume(&mut group.consumer("m")?);
        values.sort();
        assert_eq!(values, expected);
        assert!(
            group
                .stats()
                .partitions
                .iter()
                .map(|p| p.counters.dropped)
                .eq([8, 1])
        );
    }
    group("b", Block(1))?;
    topic.publish_to(0, 0)?;
    assert!(matches!(
        topic.publish_to(0, 0),
        Err(PublishError {
            kind: Full { partition: 0, .. },
            ..
        })
    ));
    topic.publish_to(1, 0)?;
    Ok(())
}

#[test]
fn record_that_waits_for_a_retry_does_not_use_the_capacity() {
    for policy in [Block, DropOldest, DropNewest] {
        each_case(|c| {
            let group = c.group(policy)?;
            let mut consumer = group.consumer("m")?;
            c.log.publish(0..1);
            consumer.try_recv(1)?.nack("failed")?;
            c.log.publish(1..1 + c.n);
            c.f.simulator.advance(millis(10));
            assert_eq!(consume(&mut consumer), Vec::from_iter(0..1 + c.n));
            Ok(())
        });
    }
}

#[test]
fn failed_record_survives_the_ring_only_under_drop_newest() {
    for policy in [DropOldest, DropNewest] {
        each_case(|c| {
            let (group, end) = (c.group(policy)?, 4 * c.capacity);
            let deliveries = c.join_with(&group, |record| match *record {
                0 => Err("failed".into()),
                _ => Ok(()),
            });
            c.log.publish(0..1);
            assert_eq!(c.run(&deliveries), [(0, 0)]);
            c.log.publish(1..end);
            for _ in 0..3 {
                c.f.simulator.advance(millis(10));
                c.f.run_members();
            }
            let payloads = group
                .dead_letters(None, usize::MAX)
                .unwrap()
                .into_iter()
                .map(|d| d.payload().copied());
            let expected = match policy(0) {
                DropOldest(_) => None,
                _ => Some(0),
            };
            assert_eq!(Vec::from_iter(payloads), [expected]);
            assert_eq!(depth_and_drops(&group), (0, end - c.n - 1));
            assert_eq!(group.stats().counters.acked, c.n);
            Ok(())
        });
    }
}

#[test]
fn drop_newest_redelivers_overwritten_records_after_a_release_or_an_expired_lease() {
    each_case(|c| {
        let config = c.config().retry(RetryPolicy::immediate(3)).lease(secs(1));
        let group = c
            .log
            .topic
            .group("g", config.overflow(DropNewest(c.n as usize)))?;
        let mut consumer = group.consumer("m")?;
        c.log.publish(0..1);
        let batch = consumer.try_recv(1)?;
        c.log.publish(1..4 * c.capacity);
        batch.release()?;
        let receipt = consumer.try_recv(1)?.detach();
        c.log.publish(4 * c.capacity..8 * c.capacity);
        c.f.simulator.advance(secs(2));
        assert_eq!(consume(&mut consumer), Vec::from_iter(0..1 + c.n));
        assert!(receipt.ack().is_err());
        Ok(())
    });
}

#[test]
fn drop_newest_keeps_its_backlog_on_a_drop_oldest_topic() {
    each_case_with(TopicConfig::overwrite_oldest, |c| {
        let (newest, oldest, end) = (c.group(DropNewest)?, c.group(DropOldest)?, 4 * c.capacity);
        c.log.publish(0..end);
        assert_eq!(c.run(&c.join(&newest)), after_gap(0, 0..c.n));
        assert_eq!(
            c.run(&c.join(&oldest)),
            after_gap(end - c.n, end - c.n..end)
        );
        Ok(())
    });
}

#[test]
fn expired_records_free_the_capacity_and_are_reported_as_a_gap() {
    for policy in [Block, DropOldest, DropNewest] {
        each_case_with(
            |config| config.max_age(secs(10)),
            |c| {
                let group = c.group(policy)?;
                c.log.publish(0..c.n);
                c.f.simulator.advance(secs(11));
                c.log.publish(c.n..2 * c.n);
                assert_eq!(c.run(&c.join(&group)), after_gap(c.n, c.n..2 * c.n));
                let counters = group.stats().counters;
                assert_eq!(
                    (counters.expired + counters.dropped, counters.acked),
                    (c.n, c.n)
                );
                Ok(())
            },
        );
    }
}

#[test]
fn drop_oldest_applies_to_a_start_in_the_past_and_to_a_replay() -> TestResult {
    let simulator = Simulator::new(0);
    let log = Log::new(
        simulator.broker(),
        false,
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(16),
    )?;
    log.publish(0..10);
    let group = log
        .topic
        .group("g", GroupConfig::earliest().overflow(DropOldest(2)))?;
    let mut consumer = group.consumer("m")?;
    assert_eq!(consume(&mut consumer), [8, 9]);
    group.seek_all(StartAt::Offset(5))?;
    assert_eq!(
        (consume(&mut consumer), depth_and_drops(&group)),
        (vec![8, 9], (0, 8 + 3))
    );
    Ok(())
}

// C-3, C-27
#[test]
fn close_reports_the_queued_and_the_dropped_records() {
    for policy in [DropOldest, DropNewest] {
        each_case(|c| {
            let (group, end) = (c.group(policy)?, 4 * c.capacity);
            let mut consumer = group.consumer("m")?;
            c.log.publish(0..end);
            let report = c.f.close_now().into_report();
            assert_eq!(
                (report.unacked(), report.groups[0].counters.dropped),
                (c.n, end - c.n)
            );
            assert!(
                report
                    .to_string()
                    .contains(&format!("{} dropped, ", end - c.n)),
                "{report}"
            );
            assert_eq!(consume(&mut consumer).len() as u64, c.n);
            Ok(())
        });
    }
}

// C-13
#[test]
fn dropped_record_is_not_reported_as_acknowledged() -> TestResult {
    for (policy, dropped) in [(DropOldest(1), 0), (DropNewest(1), 1)] {
        let simulator = Simulator::new(0);
        let log = Log::new(simulator.broker(), false, TopicConfig::new())?;
        let group = log
            .topic
            .group("g", GroupConfig::latest().overflow(policy))?;
        log.publish(0..2);
        assert_eq!(
            group.delivery_state(at(0, 1 - dropped))?,
            DeliveryState::Pending
        );
        assert_eq!(group.delivery_state(at(0, dropped))?, DeliveryState::Passed);
        consume(&mut group.consumer("m")?);
        assert_eq!(
            (group.stats().counters.acked, group.stats().counters.dropped),
            (1, 1)
        );
    }
    Ok(())
}

#[test]
fn invalid_overflow_settings_are_refused_and_create_no_group() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().capacity(4))?;
    let lossy = broker.create_topic("lossy", TopicConfig::<u64>::new().overwrite_oldest())?;
    let is_invalid = |error| matches!(error, Some(Error::InvalidConfig { .. }));
    let latest = |policy| GroupConfig::latest().overflow(policy);
    for policy in [Block, DropOldest, DropNewest] {
        for n in [0, 4, usize::MAX] {
            assert!(
                is_invalid(topic.group("g", latest(policy(n))).err()),
                "{:?}",
                policy(n)
            );
        }
        assert_eq!(topic.group_names(), [""; 0]);
        let group = topic.group("g", latest(policy(2)))?;
        let subscribe = |n| {
            group
                .subscribe(MemberConfig::new("m").prefetch(n), |_| Ok(()))
                .err()
        };
        assert!(is_invalid(subscribe(3)) && subscribe(2).is_none());
        group.delete().unwrap();
    }
    assert!(is_invalid(lossy.group("g", latest(Block(1))).err()));
    assert!(is_invalid(
        topic
            .group("g", GroupConfig::earliest().overflow(DropNewest(1)))
            .err()
    ));
    let without_clone = GroupConfig::without_clone(StartAt::Latest);
    assert!(is_invalid(
        topic
            .group("g", without_clone.overflow(DropNewest(1)))
            .err()
    ));

    let group = topic.group("g", latest(DropNewest(1)))?;
    topic.publish(0)?;
    assert!(is_invalid(group.seek(0, StartAt::Latest).err()));
    assert!(is_invalid(group.seek_all(StartAt::Earliest).err()));
    assert!(is_invalid(group.commit(0, 0, 1).err()));
    assert_eq!(depth_and_drops(&group), (1, 0));
    Ok(())
}

//! Acks above a waiting record, attempts and due times survive a restart.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::stats::{DeliveryState, PartitionStatus};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::Timestamp;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Record, RetryPolicy,
    StartAt, Topic,
};

use super::{config, simulator_on, store, stored_topics};
use crate::support::*;

const HOUR: Duration = secs(3600);

/// A process with one durable topic and one group. The key of a value is its last digit.
struct Process {
    disk: SimulatedDisk,
    simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
    /// The value, the attempt and the time in seconds of each call.
    calls: Arc<Mutex<Vec<(u64, u32, u64)>>>,
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Close,
    /// The power fails after a flush.
    Crash,
}

const STOPS: [Stop; 2] = [Stop::Close, Stop::Crash];

impl Process {
    fn new(group: GroupConfig<u64>) -> Result<Self, Error> {
        Self::open(SimulatedDisk::new(0), Duration::ZERO, group)
    }

    fn open(disk: SimulatedDisk, now: Duration, group: GroupConfig<u64>) -> Result<Self, Error> {
        let simulator = simulator_on(&disk);
        simulator.advance(now);

        let config = config().capacity(64).key_with(|value| value % 10);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", group)?;

        Ok(Self {
            disk,
            simulator,
            topic,
            group,
            calls: Arc::default(),
        })
    }

    fn restart(self, stop: Stop, group: GroupConfig<u64>) -> Result<Self, Error> {
        let now = self
            .simulator
            .now()
            .saturating_duration_since(Timestamp::ZERO);
        self.restart_at(stop, now, group)
    }

    fn restart_at(self, stop: Stop, now: Duration, group: GroupConfig<u64>) -> Result<Self, Error> {
        match stop {
            Stop::Close => drop(self.simulator.broker().close()),
            Stop::Crash => self.topic.flush()?,
        }

        Self::open(self.disk.restart(), now, group)
    }

    fn subscribe(&self, handler: fn(Record<'_, u64>) -> Result<(), Failure>) -> Result<(), Error> {
        let calls = self.calls.clone();
        let broker = self.simulator.broker().clone();

        self.group.subscribe("m", move |record| {
            let seconds = broker.now().as_nanos() / 1_000_000_000;
            calls
                .lock()
                .unwrap()
                .push((*record, record.attempt(), seconds));
            handler(record)
        })?;
        self.simulator.run_until_idle();
        Ok(())
    }

    fn process(&self, values: impl IntoIterator<Item = u64>) {
        store(&self.topic, values);
        self.simulator.run_until_idle();
    }

    fn calls(&self) -> Vec<(u64, u32, u64)> {
        self.calls.lock().unwrap().clone()
    }
}

fn hourly(order: DeliveryOrder) -> GroupConfig<u64> {
    GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::fixed(5, HOUR))
}

fn zero_fails(record: Record<'_, u64>) -> Result<(), Failure> {
    match *record {
        0 => Err("unavailable".into()),
        1 => Err(Failure::reject("invalid")),
        _ => Ok(()),
    }
}

#[test]
fn redrive_after_a_restart_lets_the_earlier_records_of_its_key_go_first() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Key))?;
    let mut consumer = process.group.consumer("m")?;
    process.process([2, 12, 22]);

    // The empty receive admits the other two records, so that all three move to the retry queue.
    let first = consumer.try_recv(1)?.detach();
    assert!(consumer.try_recv(1).is_err());
    first.nack(Failure::retry_after(Duration::ZERO, "unavailable"))?;
    let last = process.group.retries(0, 2, 1)?[0].position;
    assert!(process.group.dead_letter_now(last)?);
    drop(consumer);

    // The full queue keeps the window from reaching the redriven record until 2 is settled.
    let process = process.restart(Stop::Crash, hourly(DeliveryOrder::Key).max_waiting(1))?;
    _ = process.group.redrive(dead_letter_ids(&process.group))?;
    process.subscribe(zero_fails)?;
    assert_eq!(process.calls(), [(2, 2, 0), (12, 1, 0), (22, 1, 0)]);
    Ok(())
}

#[test]
fn restart_leaves_only_the_waiting_record() -> TestResult {
    for stop in STOPS {
        let process = Process::new(hourly(DeliveryOrder::Shared))?;
        process.subscribe(zero_fails)?;
        process.process(0..5_000);

        // The second restart shows that a group without members keeps what it has inherited.
        let process = process.restart(stop, hourly(DeliveryOrder::Shared))?;
        let process = process.restart(stop, hourly(DeliveryOrder::Shared))?;
        let stats = process.group.stats();
        assert_eq!((stats.unacked, stats.partitions[0].waiting), (1, 1));
        assert!(stats.is_consistent());

        let stored = stored_topics(process.simulator.broker())?;
        assert_eq!(stored[0].groups[0].unacked, 1);
        assert_eq!(
            process.group.delivery_state(at(0, 0))?,
            DeliveryState::RetryScheduled
        );

        process.subscribe(|_| Ok(()))?;
        process.process([5_000]);
        process.simulator.advance(2 * HOUR);
        assert_eq!(process.calls(), [(5_000, 1, 0), (0, 2, 3600)]);
        assert_eq!(process.group.dead_letters(None, usize::MAX)?.len(), 1);

        // The dead letter above the waiting record is still withheld from a stage.
        let mut stage = process
            .topic
            .consumer(GroupConfig::earliest().after(["g"]).order_only())?;
        assert_eq!(consume(&mut stage)[..3], [0, 2, 3]);

        let process = process.restart(stop, hourly(DeliveryOrder::Shared))?;
        assert_eq!(process.group.lag()?, 0);
    }
    Ok(())
}

#[test]
fn attempts_and_due_time_survive_a_restart_in_every_order() {
    each_order(|order| {
        for stop in STOPS {
            let config = hourly(order).retry(RetryPolicy::exponential(5, secs(2)));
            let process = Process::new(config.clone())?;
            process.subscribe(zero_fails)?;
            process.process([0]);
            process.simulator.advance(secs(15));
            assert_eq!(
                process.calls(),
                [(0, 1, 0), (0, 2, 2), (0, 3, 6), (0, 4, 14)]
            );

            let process = process.restart(stop, config)?;
            process.subscribe(zero_fails)?;
            let diagnosis = process.group.diagnose(0)?;
            assert_eq!(diagnosis.status, PartitionStatus::RetryScheduled);
            assert_eq!(diagnosis.failed_attempts, 4);

            process.simulator.advance(HOUR);
            assert_eq!(process.calls(), [(0, 5, 30)]);
            assert_eq!(
                process.group.dead_letters(None, usize::MAX)?[0].attempts(),
                5
            );
        }
        Ok(())
    });
}

#[test]
fn delayed_key_keeps_its_order_and_delays_no_other_after_a_restart() -> TestResult {
    for stop in STOPS {
        let config = hourly(DeliveryOrder::Key).max_in_flight(2);
        let process = Process::new(config.clone())?;
        process.subscribe(zero_fails)?;
        process.process(0..300);

        let process = process.restart(stop, config)?;
        process.subscribe(|_| Ok(()))?;
        process.process([300, 302]);
        assert_eq!(process.calls(), [(302, 1, 0)]);

        process.simulator.advance(HOUR);
        let values = process.calls().into_iter().map(|(value, ..)| value);
        assert!(values.skip(1).eq((0..=300).step_by(10)));
    }
    Ok(())
}

#[test]
fn restart_repeats_only_the_records_in_flight() {
    each_order(|order| {
        let process = Process::new(hourly(order))?;
        let mut consumer = process.group.consumer("m")?;
        process.process(0..6);

        let receipt = consumer.try_recv(6)?.detach();
        for offset in [1, 2, 4] {
            receipt.settle(offset, Ok(()))?;
        }

        let process = process.restart(Stop::Crash, hourly(order))?;
        process.process([6]);
        assert_eq!(consume(&mut process.group.consumer("m")?), [0, 3, 5, 6]);
        Ok(())
    });
}

#[test]
fn ack_above_a_record_in_flight_is_saved_without_a_flush() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Shared))?;
    let mut consumer = process.group.consumer("m")?;
    process.process(0..2);

    let _hung = consumer.try_recv(1)?.detach();
    let receipt = consumer.try_recv(1)?.detach();
    process.topic.flush()?;
    process.simulator.advance(HOUR);

    receipt.ack()?;
    process.simulator.advance(HOUR);

    let process = Process::open(
        process.disk.restart(),
        2 * HOUR,
        hourly(DeliveryOrder::Shared),
    )?;
    assert_eq!(consume(&mut process.group.consumer("m")?), [0]);
    Ok(())
}

#[test]
fn new_filter_applies_to_the_waiting_records() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Shared))?;
    process.subscribe(|record| match *record {
        0 | 2 => Err("unavailable".into()),
        _ => Ok(()),
    })?;
    process.process(0..5);

    let config = hourly(DeliveryOrder::Shared).filter(|value| *value != 0);
    let process = process.restart(Stop::Close, config)?;
    process.subscribe(|_| Ok(()))?;
    process.simulator.advance(HOUR);

    assert_eq!(process.calls(), [(2, 2, 3600)]);
    assert_eq!(process.group.lag()?, 0);
    Ok(())
}

#[test]
fn waiting_records_survive_a_change_of_the_order_and_the_limits() -> TestResult {
    for order in ORDERS {
        let process = Process::new(hourly(DeliveryOrder::Shared))?;
        process.subscribe(|record| match *record % 10 {
            0 => Err("unavailable".into()),
            _ => Ok(()),
        })?;
        process.process(0..50);

        let config = hourly(order).max_in_flight(1).replace_stored_settings();
        let process = process.restart(Stop::Close, config)?;
        process.subscribe(|_| Ok(()))?;
        assert_eq!(process.calls(), []);

        process.simulator.advance(HOUR);
        let values = process.calls().into_iter().map(|(value, ..)| value);
        assert_eq!(Vec::from_iter(values), [0, 10, 20, 30, 40]);
    }
    Ok(())
}

#[test]
fn seek_discards_the_stored_retries() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Shared))?;
    process.subscribe(zero_fails)?;
    process.process([0, 2, 3]);

    let process = process.restart(Stop::Close, hourly(DeliveryOrder::Shared))?;
    process.group.seek(0, StartAt::Earliest)?;

    let process = process.restart(Stop::Crash, hourly(DeliveryOrder::Shared))?;
    process.subscribe(|_| Ok(()))?;
    assert_eq!(process.calls(), [(0, 1, 0), (2, 1, 0), (3, 1, 0)]);
    Ok(())
}

#[test]
fn clock_that_has_stepped_back_does_not_delay_a_retry_by_the_step() -> TestResult {
    let process = Process::open(
        SimulatedDisk::new(0),
        100 * HOUR,
        hourly(DeliveryOrder::Shared),
    )?;
    process.subscribe(zero_fails)?;
    process.process([0]);

    let process = process.restart_at(Stop::Close, Duration::ZERO, hourly(DeliveryOrder::Shared))?;
    process.subscribe(|_| Ok(()))?;
    process.simulator.advance(HOUR);
    assert_eq!(process.calls(), [(0, 2, 3600)]);
    Ok(())
}

#[test]
fn retention_counts_only_the_unsettled_records_as_lost() -> TestResult {
    let mut disk = SimulatedDisk::new(0);
    let mut counts = Vec::new();

    for now in [Duration::ZERO, secs(600)] {
        let simulator = simulator_on(&disk);
        simulator.advance(now);
        let topic = simulator
            .broker()
            .create_topic("t", config().max_age(secs(60)))?;
        let group = topic.group("g", hourly(DeliveryOrder::Shared))?;
        group.subscribe("m", zero_fails)?;

        if now.is_zero() {
            store(&topic, [0, 2, 3, 4]);
        }
        simulator.advance(secs(1));

        let stats = group.stats();
        counts.push((stats.unacked, stats.counters.expired));
        topic.flush()?;
        disk = disk.restart();
    }

    assert_eq!(counts, [(1, 0), (0, 1)]);
    Ok(())
}

#[test]
fn attempts_survive_restarts_between_which_no_member_runs() {
    each_order(|order| {
        for stop in STOPS {
            let process = Process::new(hourly(order))?;
            process.subscribe(zero_fails)?;
            process.process([0]);

            let process = process.restart(stop, hourly(order))?;
            let process = process.restart(stop, hourly(order))?;
            process.subscribe(|_| Ok(()))?;
            process.simulator.advance(HOUR);
            assert_eq!(process.calls(), [(0, 2, 3600)]);
        }
        Ok(())
    });
}

#[test]
fn attempts_survive_behind_an_earlier_record_of_the_same_key() -> TestResult {
    // The first record is in flight or waits for a retry when the second one is reached.
    for first_fails in [false, true] {
        let process = Process::new(hourly(DeliveryOrder::Shared))?;
        let mut consumer = process.group.consumer("m")?;
        process.process([0, 10]);

        let _in_flight = consumer.try_recv(1)?.detach();
        let failure = Failure::retry_after(2 * HOUR, "unavailable");
        consumer.try_recv(1)?.nack(failure)?;

        let config = hourly(DeliveryOrder::Key).replace_stored_settings();
        let process = process.restart(Stop::Crash, config)?;
        let mut consumer = process.group.consumer("c")?;
        let first = consumer.try_recv(1)?.detach();
        assert!(consumer.try_recv(1).is_err());

        let mut expected = vec![(10, 2, 7200)];
        if first_fails {
            first.nack("unavailable")?;
            expected.insert(0, (0, 2, 3600));
        } else {
            first.ack()?;
        }

        process.subscribe(|_| Ok(()))?;
        process.simulator.advance(2 * HOUR);
        assert_eq!(process.calls(), expected);
    }
    Ok(())
}

#[test]
fn filtered_record_no_longer_counts_as_waiting() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Shared))?;
    process.subscribe(|_| Err("unavailable".into()))?;
    process.process(0..2);

    let config = hourly(DeliveryOrder::Shared).filter(|value| *value != 1);
    let process = process.restart(Stop::Close, config)?;
    process.group.pause();
    process.subscribe(|_| Ok(()))?;

    let stats = process.group.stats();
    assert_eq!((stats.unacked, stats.partitions[0].waiting), (1, 1));
    Ok(())
}

#[test]
fn record_that_is_filtered_again_keeps_its_turn() -> TestResult {
    let config = hourly(DeliveryOrder::Shared).filter(|_| true);
    let process = Process::new(config.clone())?;
    process.subscribe(zero_fails)?;
    process.process([0, 2]);

    let process = process.restart_at(Stop::Close, HOUR, config)?;
    process.process([3]);
    process.subscribe(|_| Ok(()))?;
    assert_eq!(process.calls(), [(0, 2, 3600), (3, 1, 3600)]);
    Ok(())
}

#[test]
fn exhausted_record_becomes_a_dead_letter_without_another_attempt() {
    each_order(|order| {
        let retry = RetryPolicy::fixed(1, HOUR);
        let config = hourly(order).retry(retry).lease(secs(1));
        let process = Process::new(config.clone())?;
        let mut consumer = process.group.consumer("m")?;
        process.process([0]);

        let _hung = consumer.try_recv(1)?.detach();
        process.topic.flush()?;
        process.simulator.advance(HOUR);
        let state = process.group.delivery_state(at(0, 0))?;

        let process = process.restart(Stop::Crash, config)?;
        assert_eq!(process.group.delivery_state(at(0, 0))?, state);

        process.subscribe(|_| Ok(()))?;
        assert_eq!(process.calls(), []);
        assert_eq!(
            process.group.dead_letters(None, usize::MAX)?[0].attempts(),
            1
        );
        Ok(())
    });
}

/// Returns a restarted process in which `waiting` have failed once, and the other records below 200
/// are acknowledged unless they must wait for those. It has no member.
fn restarted_with_waiting(config: &GroupConfig<u64>, waiting: &[u64]) -> Result<Process, Error> {
    let process = Process::new(config.clone())?;
    let waiting = waiting.to_vec();

    process.group.subscribe("m", move |record| {
        if waiting.contains(&record) {
            return Err("unavailable".into());
        }
        Ok(())
    })?;

    // A group that drops records must keep up. The first record goes alone, even in partition order.
    process.process([0]);
    for first in (1..200).step_by(4) {
        process.process(first..200.min(first + 4));
    }

    process.restart(Stop::Close, config.clone())
}

#[test]
fn restored_record_can_be_dead_lettered_before_a_member_reaches_it() -> TestResult {
    let shared = || hourly(DeliveryOrder::Shared);
    let all = Vec::from_iter(0..200);
    let cases: [(_, &[u64], u64); 9] = [
        (shared().overflow(Overflow::DropOldest(4)), &[0, 150], 150),
        (shared(), &[0], 0),
        (shared(), &[0, 5, 150], 5),
        (shared(), &[0, 5, 150], 150),
        (shared(), &all, 150),
        (shared().filter(|_| true), &[0, 150], 150),
        (shared().filter(|_| true), &all, 150),
        (hourly(DeliveryOrder::Key), &[0, 5], 5),
        (hourly(DeliveryOrder::Partition), &[0], 0),
    ];

    for (config, waiting, offset) in cases {
        for restarts in [false, true] {
            let mut process = restarted_with_waiting(&config, waiting)?;
            let unacked = process.group.stats().unacked;

            assert!(process.group.dead_letter_now(at(0, offset))?);
            assert!(!process.group.dead_letter_now(at(0, offset))?);
            assert!(!process.group.retry_now(at(0, offset))?);

            if restarts {
                process = process.restart(Stop::Crash, config.clone())?;
            }
            let stats = process.group.stats();
            assert!(stats.is_consistent());
            assert_eq!(stats.unacked, unacked - 1);

            let dead_letters = process.group.dead_letters(None, usize::MAX)?;
            assert_eq!(dead_letters.len(), 1);
            assert_eq!(dead_letters[0].payload(), Some(&offset));
            assert_eq!(dead_letters[0].attempts(), 1);
            assert!(dead_letters[0].error().to_string().contains("unavailable"));

            process.subscribe(|_| Ok(()))?;
            process.simulator.advance(HOUR);
            let calls = process.calls();
            assert_eq!(calls.len() as u64, unacked - 1);
            assert!(calls.iter().all(|&(value, ..)| value != offset));
            assert_eq!(process.group.lag()?, 0);
        }
    }
    Ok(())
}

#[test]
fn paused_group_controls_its_restored_records() -> TestResult {
    let config = hourly(DeliveryOrder::Key);
    let process = restarted_with_waiting(&config, &[0, 5])?;
    process.group.pause();
    process.subscribe(|_| Ok(()))?;

    // The first record of one key, and a record that waits behind that of another.
    assert!(process.group.dead_letter_now(at(0, 0))?);
    assert!(process.group.dead_letter_now(at(0, 15))?);
    assert!(!process.group.retry_now(at(0, 25))?);
    assert!(process.group.retry_now(at(0, 5))?);

    let process = process.restart(Stop::Crash, config)?;
    let retries = process.group.retries(0, 0, 3)?;
    let listed = retries
        .iter()
        .map(|retry| (retry.position.offset, retry.key.as_deref()));
    assert_eq!(
        Vec::from_iter(listed),
        [(5, Some("5")), (10, Some("0")), (20, Some("0"))]
    );

    process.subscribe(|_| Ok(()))?;
    assert_eq!(process.calls().len(), 38);
    assert_eq!(process.group.lag()?, 0);
    Ok(())
}

#[test]
fn member_passes_a_restored_record_whose_dead_letter_is_being_built() {
    each_order(|order| {
        let consumer = Arc::new(Mutex::new(None::<Consumer<u64>>));
        let received = Arc::new(Mutex::new(Vec::new()));

        let (in_hook, from_hook) = (consumer.clone(), received.clone());
        let config = hourly(order).on_dead_letter(move |_| {
            let mut consumer = in_hook.lock().unwrap().take().unwrap();
            *from_hook.lock().unwrap() = consume(&mut consumer);
        });

        let process = Process::new(config.clone())?;
        process.subscribe(zero_fails)?;
        process.process([0]);

        let process = process.restart_at(Stop::Close, 2 * HOUR, config)?;
        process.process([2]);
        *consumer.lock().unwrap() = Some(process.group.consumer("m")?);

        assert!(process.group.dead_letter_now(at(0, 0))?);
        assert_eq!(*received.lock().unwrap(), [2]);
        assert_eq!(process.group.dead_letters(None, usize::MAX)?.len(), 1);
        assert_eq!(process.group.lag()?, 0);
        Ok(())
    });
}

#[test]
fn restart_drops_no_record_that_had_reached_a_member() -> TestResult {
    let oldest = |order| hourly(order).overflow(Overflow::DropOldest(4));
    let newest = |order| {
        GroupConfig::latest()
            .order(order)
            .retry(RetryPolicy::fixed(5, HOUR))
            .overflow(Overflow::DropNewest(4))
    };
    let whole_key = Vec::from_iter((0..200).step_by(10));

    // The waiting records, the new records that the group keeps, and the number that it drops.
    let cases = [
        (oldest(DeliveryOrder::Shared), vec![0], 296..300, 96),
        (
            oldest(DeliveryOrder::Shared).filter(|_| true),
            vec![0],
            296..300,
            96,
        ),
        (oldest(DeliveryOrder::Key), whole_key.clone(), 296..300, 96),
        (oldest(DeliveryOrder::Partition), vec![0], 296..300, 295),
        (newest(DeliveryOrder::Shared), vec![0], 200..204, 96),
        (newest(DeliveryOrder::Key), whole_key, 200..204, 96),
    ];

    for (config, waiting, kept, dropped) in cases {
        let process = restarted_with_waiting(&config, &[0])?;
        process.process(200..300);

        let process = process.restart_at(Stop::Crash, HOUR, config)?;
        let mut consumer = process.group.consumer("m")?;
        let mut values = Vec::new();
        let mut gap = 0;
        while let Ok(batch) = consumer.try_recv(10) {
            values.extend(batch.iter().map(|record| *record));
            gap += batch.gap();
            batch.ack()?;
        }

        values.sort_unstable();
        assert_eq!(values, [waiting, Vec::from_iter(kept)].concat());

        process.process([300]);
        gap += consumer.try_recv(1)?.gap();
        let stats = process.group.stats();
        assert!(stats.is_consistent());
        assert_eq!((gap, stats.counters.dropped), (dropped, dropped));
    }
    Ok(())
}

#[test]
fn redrive_above_a_full_queue_of_its_key_does_not_stop_the_group() -> TestResult {
    let process = Process::new(hourly(DeliveryOrder::Key))?;
    process.subscribe(zero_fails)?;
    process.process([0, 10, 20]);
    assert!(process.group.dead_letter_now(at(0, 2))?);

    let process = process.restart(Stop::Close, hourly(DeliveryOrder::Key).max_waiting(1))?;
    let report = process.group.redrive(dead_letter_ids(&process.group))?;
    assert_eq!(report.accepted, 1);

    process.subscribe(|_| Ok(()))?;
    process.simulator.advance(2 * HOUR);
    let stats = process.group.stats();
    assert_eq!((stats.unacked, stats.dead_letters), (0, 0));
    Ok(())
}

#[test]
fn retry_now_survives_a_crash() {
    each_order(|order| {
        let process = Process::new(hourly(order))?;
        process.subscribe(zero_fails)?;
        process.process([0]);
        process.group.pause();
        process.topic.flush()?;
        assert!(process.group.retry_now(at(0, 0))?);

        let process = process.restart(Stop::Crash, hourly(order))?;
        process.subscribe(|_| Ok(()))?;
        assert_eq!(process.calls(), [(0, 2, 0)]);
        Ok(())
    });
}

//! A per-record handler in partition order acknowledges runs of records. Each record must still
//! count as soon as its call has returned, however long the next call takes.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::store::{MemoryOffsetStore, OffsetKey};
use ringlog::{Broker, Failure, Group, GroupConfig, RetryPolicy, StartAt, Topic, TopicConfig};

use crate::support::*;

/// Runs have a quarter of this many records.
const CAPACITY: u64 = 64;

type CallResult = Result<(), Failure>;

/// A full topic, and a handler that waits for the test in each call.
struct Stepper {
    /// Declared first, so that the calls return at once when the broker closes.
    results: Sender<CallResult>,
    calls: Receiver<u64>,
    store: MemoryOffsetStore,
    group: Group<u64>,
    topic: Topic<u64>,
    broker: Broker,
}

impl Stepper {
    /// Returns when the handler has finished ten records, and has been called for the next.
    fn in_a_run() -> Self {
        Self::with_member(MemberConfig::new("m"))
    }

    fn with_member(member: MemberConfig) -> Self {
        let config = BrokerConfig::new().wait_strategy(WaitStrategy::Park);
        let broker = Broker::with_config(config.close_idle_timeout(WATCHDOG));
        let config = TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(CAPACITY as usize)
            .block_when_full(WATCHDOG);
        let topic = broker.create_topic("t", config).unwrap();

        let store = MemoryOffsetStore::default();
        let config = GroupConfig::earliest()
            .retry(RetryPolicy::immediate(2))
            .offset_store(store.clone());
        let group = topic.group("g", config).unwrap();
        topic.publish_batch(&mut (0..CAPACITY).collect()).unwrap();

        let (report, calls) = mpsc::channel();
        let (results, next_result) = mpsc::channel();
        let subscribed = group.subscribe(member, move |record| {
            let _ = report.send(*record);
            next_result.recv().unwrap_or(Ok(()))
        });
        subscribed.unwrap();

        let stepper = Self {
            results,
            calls,
            store,
            group,
            topic,
            broker,
        };
        assert_eq!(stepper.next_call(), 0);
        for next in 1..=10 {
            assert_eq!(stepper.step(Ok(())), next);
        }
        stepper
    }

    fn next_call(&self) -> u64 {
        self.calls.recv_timeout(WATCHDOG).unwrap()
    }

    /// Lets the current call return, and returns the value of the next one.
    fn step(&self, result: CallResult) -> u64 {
        self.results.send(result).unwrap();
        self.next_call()
    }

    fn acked(&self) -> u64 {
        let stats = self.group.stats();
        assert!(stats.is_consistent());
        stats.counters.acked
    }

    fn stage(&self) -> Group<u64> {
        let config = GroupConfig::earliest().after(["g"]);
        self.topic.group("stage", config).unwrap()
    }
}

#[test]
fn stats_and_stored_offsets_include_each_finished_record() -> TestResult {
    let stepper = Stepper::in_a_run();

    for finished in 10..40 {
        assert_eq!(stepper.acked(), finished);
        assert_eq!(stepper.group.lag()?, CAPACITY - finished);
        assert_eq!(
            stepper.topic.stats().partitions[0].backlog,
            CAPACITY - finished
        );

        stepper.group.save_offsets()?;
        assert_eq!(stepper.store.offset(&OffsetKey::new("g", "t", 0)), finished);
        stepper.step(Ok(()));
    }
    Ok(())
}

#[test]
fn each_finished_record_frees_its_capacity() {
    let stepper = Stepper::in_a_run();
    let fill = || (0..).take_while(|_| stepper.topic.try_publish(0).is_ok());

    assert_eq!(fill().count(), 10);
    stepper.step(Ok(()));
    assert_eq!(fill().count(), 1);
}

#[test]
fn finished_record_wakes_a_blocked_publisher() -> TestResult {
    let stepper = Stepper::in_a_run();
    let topic = &stepper.topic;
    let blocked = || topic.stats().partitions[0].blocked;
    topic.publish_batch(&mut vec![0; 10])?;
    assert_eq!(blocked(), 0);

    thread::scope(|scope| {
        let publisher = scope.spawn(|| topic.publish(0));
        wait_until(|| blocked() == 1);

        stepper.step(Ok(()));
        publisher.join().unwrap()
    })?;
    Ok(())
}

#[test]
fn stage_receives_a_record_while_the_handler_is_in_the_next_call() -> TestResult {
    for strategy in [WaitStrategy::BusySpin, WaitStrategy::Park] {
        let stepper = Stepper::in_a_run();
        let (report, received) = mpsc::channel();
        let member = MemberConfig::new("m").wait_strategy(strategy);
        stepper.stage().subscribe(member, move |record| {
            let _ = report.send(*record);
            Ok(())
        })?;

        for value in 0..20 {
            if value >= 10 {
                assert!(received.try_recv().is_err(), "the record is not finished");
                stepper.step(Ok(()));
            }
            assert_eq!(received.recv_timeout(WATCHDOG), Ok(value));
        }
    }
    Ok(())
}

#[test]
fn try_recv_of_a_stage_finds_each_finished_record() -> TestResult {
    let stepper = Stepper::in_a_run();
    let mut consumer = stepper.stage().consumer("m")?;

    assert_eq!(consume(&mut consumer), Vec::from_iter(0..10));
    stepper.step(Ok(()));
    assert_eq!(consume(&mut consumer), [10]);
    Ok(())
}

#[test]
fn pause_ends_a_run_after_the_current_call() {
    let stepper = Stepper::in_a_run();

    stepper.group.pause();
    assert_eq!(stepper.acked(), 10);

    stepper.results.send(Ok(())).unwrap();
    wait_until(|| stepper.group.stats().partitions[0].in_flight == 0);
    assert_eq!(stepper.acked(), 11);
    assert!(stepper.calls.try_recv().is_err());

    stepper.group.resume();
    assert_eq!(stepper.next_call(), 11);
}

/// The progress of the old run must not count after a seek back. With small batches, the member
/// enters the fast path again before it has passed that run.
#[test]
fn seek_ends_a_run_after_the_current_call() -> TestResult {
    for target in [0, 40] {
        let stepper = Stepper::with_member(MemberConfig::new("m").prefetch(4));

        stepper.group.seek(0, StartAt::Offset(target))?;
        assert_eq!(stepper.acked(), 10);

        for offset in target..target + 12 {
            assert_eq!(stepper.step(Ok(())), offset);
            assert_eq!(stepper.group.lag()?, CAPACITY - offset);
        }
    }
    Ok(())
}

#[test]
fn failure_in_a_run_affects_only_its_own_record() {
    let stepper = Stepper::in_a_run();
    assert_eq!(stepper.step(Err("failed".into())), 10);
    assert_eq!(stepper.acked(), 10);

    let stepper = Stepper::in_a_run();
    let mut stage = stepper.stage().consumer("m").unwrap();
    assert_eq!(stepper.step(Err(Failure::reject("rejected"))), 11);
    assert_eq!(stepper.step(Ok(())), 12);
    assert_eq!(stepper.acked(), 11);
    assert_eq!(consume(&mut stage), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11]);
}

#[test]
fn close_that_times_out_reports_only_the_unfinished_records() {
    let stepper = Stepper::in_a_run();

    let report = stepper.broker.close_timeout(secs(0)).into_report();

    assert_eq!(report.unacked(), CAPACITY - 10);
}

#[test]
fn drain_ends_with_the_last_record_of_the_last_run() -> TestResult {
    let stepper = Stepper::in_a_run();
    let mut drain = Box::pin(stepper.broker.drain_async(WATCHDOG));

    for _ in 11..CAPACITY {
        stepper.step(Ok(()));
        assert!(drain.as_mut().now_or_never().is_none());
    }

    stepper.results.send(Ok(())).unwrap();
    block_on(drain)
}

#[test]
fn pauses_that_race_with_runs_lose_and_repeat_no_record() -> TestResult {
    let total = shortened(200_000);
    let broker = threaded_broker();
    let config = TopicConfig::<u64>::new()
        .capacity(1024)
        .block_when_full(WATCHDOG);
    let (topic, mut producer) = broker.create_single_producer("t", config)?;

    let counts = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
    let errors = Arc::<Mutex<Vec<u64>>>::default();
    let first = topic.group("first", GroupConfig::earliest())?;
    let second = topic.group("second", GroupConfig::earliest().after(["first"]))?;

    for (group, count) in [&first, &second].into_iter().zip(&counts) {
        let (count, upstream, errors) = (count.clone(), counts[0].clone(), errors.clone());
        group.subscribe("m", move |record| {
            if count.fetch_add(1, SeqCst) != *record || upstream.load(SeqCst) <= *record {
                errors.lock().unwrap().push(*record);
            }
            Ok(())
        })?;
    }

    thread::scope(|scope| {
        let publisher = scope.spawn(|| (0..total).for_each(|n| _ = producer.publish(n).unwrap()));

        while !publisher.is_finished() {
            first.pause();
            first.resume();
            assert!(first.stats().is_consistent());
            thread::yield_now();
        }
    });

    let report = broker.close().into_report();
    assert_eq!(*errors.lock().unwrap(), [0_u64; 0]);
    assert!(
        report
            .groups
            .iter()
            .all(|group| group.counters.acked == total)
    );
    Ok(())
}

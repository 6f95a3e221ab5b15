//! The remedies that the guides recommend. Where it is deterministic, a test also shows the mistake.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread;

use futures::executor::{block_on, block_on_stream};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::stats::Halt;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Record, RetryPolicy,
    StartAt, Topic, TopicConfig,
};

use crate::support::fixtures::with_watchdog;
use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{
    CloseResultExt, TestResult, WATCHDOG, at, consume, secs, threaded_broker, wait_until,
};

const PARTITIONS: u32 = 4;
const ACCOUNTS: u64 = 20;
const BAD_ACCOUNT: u64 = u64::MAX;

/// The number of records of each account.
type Counts = BTreeMap<u64, u64>;

fn broker_with_threads(backend: Backend) -> Result<Broker, Error> {
    match backend {
        Backend::Memory => Ok(threaded_broker()),
        Backend::Disk => {
            let config = BrokerConfig::new().close_idle_timeout(WATCHDOG);
            Broker::open_with_config(SimulatedDisk::new(1).storage(), config)
        }
    }
}

/// Returns a topic whose records are account numbers, and a stage without members.
fn ledger(backend: Backend) -> Result<(Broker, Topic<u64>, Group<u64>), Error> {
    let broker = broker_with_threads(backend)?;
    let topic = broker.create_topic("t", backend.config().partitions(PARTITIONS))?;
    let group = topic.group("ledger", GroupConfig::stage())?;
    Ok((broker, topic, group))
}

/// Counts records on a new thread, and sends the result.
fn spawn_worker(
    group: &Group<u64>,
    member: MemberConfig,
    results: mpsc::Sender<Result<Counts, Error>>,
) {
    let consumer = group.consumer(member).unwrap();

    thread::spawn(move || {
        let mut counts = Counts::new();
        let result = consumer.for_each(|account| {
            *counts.entry(*account).or_default() += 1;
            Ok(())
        });

        results.send(result.map(|()| counts))
    });
}

fn fixed_member(partition: u32) -> MemberConfig {
    MemberConfig::new(format!("worker-{partition}")).partitions([partition])
}

fn publish_to_each_account(topic: &Topic<u64>) {
    for account in 0..ACCOUNTS {
        topic.publish(account).unwrap();
    }
}

#[test]
fn fixed_members_that_join_late_each_get_whole_accounts() -> TestResult {
    for backend in BACKENDS {
        let (broker, topic, group) = ledger(backend)?;
        let (sender, results) = mpsc::channel();

        // Each member is at work before the next one joins.
        for partition in 0..PARTITIONS {
            publish_to_each_account(&topic);
            spawn_worker(&group, fixed_member(partition), sender.clone());
            wait_until(|| group.stats().partitions[partition as usize].unacked == 0);
        }
        topic.finish();

        let mut counts = Counts::new();
        for _ in 0..PARTITIONS {
            counts.extend(results.recv_timeout(WATCHDOG).unwrap()?);
        }

        let expected = (0..ACCOUNTS).map(|account| (account, u64::from(PARTITIONS)));
        assert_eq!(counts, Counts::from_iter(expected));
        broker.close()?;
    }
    Ok(())
}

/// Runs an engine after a pool of three parsers, which call `fail` for the value `bad` of 100. The
/// topic does not end. Returns the engine's records and its halt.
fn run_pool_until_halt(
    backend: Backend,
    bad: u64,
    fail: fn() -> Result<(), Failure>,
) -> Result<(Vec<u64>, Box<Halt>), Error> {
    let broker = broker_with_threads(backend)?;
    let topic = broker.create_topic("t", backend.config())?;

    // A hook does not keep a failure from halting the pool.
    let config = GroupConfig::stage().order(DeliveryOrder::Shared);
    let parsers = topic.group("parsers", config.on_dead_letter(drop))?;
    let engine = topic.group(
        "engine",
        GroupConfig::stage().after(["parsers"]).order_only(),
    )?;

    for index in 0..3 {
        let parse = move |line: Record<'_, u64>| if *line == bad { fail() } else { Ok(()) };
        parsers.subscribe(format!("parser-{index}"), parse)?;
    }
    topic.publish_batch(&mut (0..100).collect())?;

    let mut handled = Vec::new();
    let result = engine.consumer("worker")?.for_each(|line| {
        handled.push(*line);
        Ok(())
    });
    let Err(Error::Halted(halt)) = result else {
        panic!("expected a halt, found {result:?}");
    };

    assert_eq!(broker.close().report().halts().count(), 1);
    Ok((handled, halt))
}

#[test]
fn panic_in_a_pool_reaches_the_engine_while_the_feed_is_idle() {
    with_watchdog(WATCHDOG, || {
        for backend in BACKENDS {
            let (handled, halt) = run_pool_until_halt(backend, 20, || panic!("a parser's bug"))?;

            assert_eq!(handled, Vec::from_iter(0..20));
            assert_eq!((&*halt.group, halt.position), ("parsers", at(0, 20)));
            assert!(halt.error.contains("a parser's bug"), "{halt}");
        }
        Ok(())
    });
}

#[test]
fn failure_of_the_last_record_in_a_pool_reaches_the_engine() {
    with_watchdog(WATCHDOG, || {
        for backend in BACKENDS {
            let (handled, halt) = run_pool_until_halt(backend, 99, || Err("not a number".into()))?;

            assert_eq!(handled, Vec::from_iter(0..99));
            assert_eq!((halt.position, &*halt.error), (at(0, 99), "not a number"));
        }
        Ok(())
    });
}

#[test]
fn failure_in_a_pool_ends_the_wait_for_the_shards_that_run_after_it() {
    with_watchdog(WATCHDOG, || {
        for backend in BACKENDS {
            let broker = broker_with_threads(backend)?;
            let topic = broker.create_topic("t", backend.config().partitions(PARTITIONS))?;
            let config = GroupConfig::stage().order(DeliveryOrder::Shared);
            let parsers = topic.group("parsers", config)?;
            let ledger = topic.group(
                "ledger",
                GroupConfig::stage().after(["parsers"]).order_only(),
            )?;

            for index in 0..3 {
                parsers.subscribe(format!("parser-{index}"), |account| match *account {
                    BAD_ACCOUNT => Err("bad account".into()),
                    _ => Ok(()),
                })?;
            }

            let mut shards = Vec::new();
            ledger.subscribe_per_partition("shard", |_| {
                let counts = Arc::new(Mutex::new(Counts::new()));
                shards.push(counts.clone());

                move |account| {
                    *counts.lock().unwrap().entry(*account).or_default() += 1;
                    Ok(())
                }
            })?;

            publish_to_each_account(&topic);
            let position = topic.publish(BAD_ACCOUNT)?;

            let result = broker.wait_until_done(&topic);
            let Err(Error::Halted(halt)) = result else {
                panic!("expected a halt, found {result:?}");
            };
            assert_eq!((&*halt.group, halt.position), ("parsers", position));

            // The close lets the shards finish the records before the halt.
            assert!(broker.close().is_err());
            let counted = shards
                .iter()
                .flat_map(|shard| shard.lock().unwrap().clone());
            let expected = (0..ACCOUNTS).map(|account| (account, 1));
            assert_eq!(Counts::from_iter(counted), Counts::from_iter(expected));
        }
        Ok(())
    });
}

/// Returns whether the close is clean, if a `DropNewest` reader has failed just before it.
fn closes_cleanly_before_a_retry(retry: RetryPolicy) -> Result<bool, Error> {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;

    let config = GroupConfig::latest().overflow(Overflow::DropNewest(1));
    let alerts = topic.group("alerts", config.retry(retry))?;
    alerts.subscribe("worker", |_| Err("the pager has failed".into()))?;

    topic.publish(0)?;
    simulator.run_until_idle();
    Ok(simulator.broker().close_timeout(secs(2)).is_ok())
}

#[test]
fn single_attempt_keeps_a_close_from_hiding_the_retry_of_a_lossy_reader() -> TestResult {
    let late_retry = RetryPolicy::fixed(2, secs(60));

    assert!(closes_cleanly_before_a_retry(late_retry)?);
    assert!(!closes_cleanly_before_a_retry(RetryPolicy::immediate(1))?);
    Ok(())
}

#[test]
fn async_stage_passes_a_result_on_through_a_borrow_or_an_arc() -> TestResult {
    #[derive(Clone, Default)]
    struct Results {
        set_in_call: OnceLock<()>,
        set_in_batch: OnceLock<()>,
        set_in_arc: Arc<OnceLock<()>>,
    }

    let broker = threaded_broker();
    let topic = broker.create_topic("t", TopicConfig::<Results>::new())?;
    let calls = topic.group("calls", GroupConfig::stage())?;
    let batches = topic.group("batches", GroupConfig::stage())?;
    let stream = topic.group("stream", GroupConfig::stage().allow_clones())?;
    let last = GroupConfig::stage().after(["calls", "batches", "stream"]);
    let last = topic.group("last", last)?;
    topic.publish(Results::default())?;
    topic.finish();

    block_on(calls.consumer("m")?.run(1, |record| async move {
        record.set_in_call.set(()).unwrap();
        Ok(())
    }))?;

    let mut consumer = batches.consumer("m")?;
    let batch = block_on(consumer.recv_async(1))?;
    batch.iter().next().unwrap().set_in_batch.set(()).unwrap();
    batch.ack()?;

    let mut deliveries = block_on_stream(stream.consumer("m")?.into_stream());
    let delivery = deliveries.next().unwrap()?;
    delivery.set_in_arc.set(()).unwrap();
    delivery.ack()?;

    let seen = consume(&mut last.consumer("m")?).remove(0);
    assert!(seen.set_in_call.get().is_some());
    assert!(seen.set_in_batch.get().is_some());
    assert!(seen.set_in_arc.get().is_some());
    Ok(())
}

/// Returns what a preview sees of 20 frames, if the feed refills the topic after each of them.
fn frames_behind_a_slow_stage(stage: GroupConfig<u64>) -> Result<Vec<u64>, Error> {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().capacity(8);
    let topic = simulator.broker().create_topic("t", config)?;

    let mut mirror = topic.group("mirror", stage)?.consumer("m")?;
    let lossy = GroupConfig::latest().overflow(Overflow::DropOldest(1));
    let mut preview = topic.consumer(lossy.after(["mirror"]))?;

    let mut next = 0;
    let mut fill = || {
        while topic.try_publish(next).is_ok() {
            next += 1;
        }
    };

    let mut seen = Vec::new();
    fill();
    for _ in 0..20 {
        mirror.try_recv(1)?.ack()?;
        fill();
        seen.extend(consume(&mut preview));
    }
    Ok(seen)
}

#[test]
fn limit_on_a_slow_stage_keeps_the_lossy_reader_after_it_from_starving() -> TestResult {
    assert!(frames_behind_a_slow_stage(GroupConfig::stage())?.is_empty());

    let limited = GroupConfig::stage().overflow(Overflow::Block(4));
    assert_eq!(frames_behind_a_slow_stage(limited)?, Vec::from_iter(0..20));
    Ok(())
}

#[test]
fn second_topic_keeps_a_reader_after_a_lapped_stage_from_starving() -> TestResult {
    let simulator = Simulator::new(1);
    let config = || TopicConfig::<u64>::new().capacity(8).overwrite_oldest();
    let frames = simulator.broker().create_topic("frames", config())?;
    let results = simulator.broker().create_topic("results", config())?;

    let mut slow = frames.group("slow", GroupConfig::latest())?.consumer("m")?;
    let mut on_same_topic = frames.consumer(GroupConfig::latest().after(["slow"]))?;
    let mut on_second_topic = results.consumer(GroupConfig::latest())?;

    // The feed laps the stage during its call.
    frames.publish(0)?;
    let batch = slow.try_recv(1)?;
    frames.publish_batch(&mut Vec::from_iter(1..=8))?;
    results.publish(*batch.iter().next().unwrap())?;
    batch.ack()?;

    assert!(consume(&mut on_same_topic).is_empty());
    assert_eq!(consume(&mut on_second_topic), [0]);
    Ok(())
}

#[test]
fn detach_collects_the_batches_that_rejected_records_have_split() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let decoder = topic.group("decoder", GroupConfig::<u64>::stage().on_dead_letter(drop))?;
    let writers = topic.group("writers", GroupConfig::stage().after(["decoder"]))?;

    decoder.subscribe("m", |number| match *number % 10 {
        9 => Err(Failure::reject("damaged")),
        _ => Ok(()),
    })?;
    topic.publish_batch(&mut Vec::from_iter(0..100))?;
    simulator.run_until_idle();

    let mut writer = writers.consumer("m")?;
    let mut rows = Vec::new();
    let mut receipts = Vec::new();
    while let Ok(batch) = writer.try_recv(100) {
        rows.extend(batch.iter().map(|number| *number));
        receipts.push(batch.detach());
    }
    assert_eq!(receipts.len(), 10);
    assert_eq!(rows, Vec::from_iter((0..100).filter(|n| n % 10 != 9)));

    for receipt in receipts {
        receipt.ack()?;
    }
    assert_eq!(writers.lag()?, 0);
    Ok(())
}

/// Returns a simulator whose broker has 100 jobs. The jobs 10 and 11 always fail.
fn backlog_with_adjacent_bad_jobs() -> Result<Simulator, Error> {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let workers = topic.group("g", GroupConfig::<u64>::earliest().on_dead_letter(drop))?;

    workers.subscribe("m", |job| match *job {
        10 | 11 => Err("bad job".into()),
        _ => Ok(()),
    })?;
    topic.publish_batch(&mut Vec::from_iter(0..100))?;

    simulator.run_until_idle();
    Ok(simulator)
}

#[test]
fn long_close_timeout_finishes_a_backlog_with_adjacent_bad_jobs() -> TestResult {
    let simulator = backlog_with_adjacent_bad_jobs()?;
    let error = simulator.broker().close().unwrap_err();
    assert_eq!(error.report().unacked(), 89);

    let simulator = backlog_with_adjacent_bad_jobs()?;
    let report = simulator.broker().close_timeout(secs(3600))?;
    assert_eq!(report.groups[0].counters.acked, 98);
    Ok(())
}

/// The settings of the recipe for bulk writes. Only a full batch or the close can end this linger.
fn bulk_writer(name: &str) -> MemberConfig {
    MemberConfig::new(name).prefetch(100).linger(secs(3600))
}

fn retry_forever() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::immediate(1).unlimited_attempts())
}

#[test]
fn writer_of_each_partition_gets_full_batches_and_the_rest_at_the_close() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().partitions(3);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("database", retry_forever())?;

    let (sender, writes) = mpsc::channel();
    for name in ["first", "second", "third"] {
        let sender = sender.clone();
        group.subscribe_batch(bulk_writer(name), move |rows| Ok(sender.send(rows.len())?))?;
    }

    // The writers could take each row as it arrives.
    for row in 0..750 {
        topic.publish(row)?;
        simulator.run_until_idle();
    }
    assert_eq!(Vec::from_iter(writes.try_iter()), [100; 6]);

    simulator.broker().close()?;
    assert_eq!(Vec::from_iter(writes.try_iter()), [50; 3]);
    Ok(())
}

/// Returns the size of each write of 100 rows, if the first write fails.
fn writes_around_a_failure(order: DeliveryOrder) -> Result<Vec<usize>, Error> {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("database", retry_forever().order(order))?;

    let (sender, writes) = mpsc::channel();
    let mut outage = Some("the database is down");
    group.subscribe_batch(bulk_writer("m"), move |rows| {
        sender.send(rows.len())?;
        outage.take().map_or(Ok(()), |error| Err(error.into()))
    })?;

    topic.publish_batch(&mut Vec::from_iter(0..100))?;
    simulator.run_until_idle();
    Ok(writes.try_iter().collect())
}

#[test]
fn failed_bulk_write_is_retried_as_a_whole_only_in_partition_order() -> TestResult {
    let writes = writes_around_a_failure(DeliveryOrder::Partition)?;
    assert_eq!(writes, [100, 100]);

    let writes = writes_around_a_failure(DeliveryOrder::Shared)?;
    assert_eq!(writes[0], 100);
    assert_eq!(writes[1..], [1; 100]);
    Ok(())
}

/// Halts a durable pool at 20 of 100 records, of which 23 is also unsettled, and restarts it.
/// Returns the records that it receives after `repair`, which runs before it has a member.
fn calls_after_a_repair_at_startup(
    repair: fn(&Group<u64>) -> TestResult,
) -> Result<Vec<u64>, Error> {
    let open = |disk: &SimulatedDisk| {
        let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new())?;
        let topic = simulator
            .broker()
            .create_topic("t", Backend::Disk.config())?;
        let pool = topic.group("pool", GroupConfig::stage().order(DeliveryOrder::Shared))?;
        Ok::<_, Error>((simulator, topic, pool))
    };

    let disk = SimulatedDisk::new(1);
    let (simulator, topic, pool) = open(&disk)?;
    topic.publish_batch(&mut Vec::from_iter(0..100))?;
    simulator.run_until_idle();

    let mut consumer = pool.consumer("m")?;
    let batch = consumer.try_recv(100)?;
    for offset in (0..100).filter(|offset| ![20, 23].contains(offset)) {
        batch.settle(offset, Ok(()))?;
    }
    batch.settle(20, Err("a bad record".into()))?;
    batch.release()?;
    drop(consumer);
    assert_eq!(simulator.broker().close().report().halts().count(), 1);

    let (simulator, topic, pool) = open(&disk.restart())?;
    repair(&pool).unwrap();

    let (sender, calls) = mpsc::channel();
    pool.subscribe("m", move |record| Ok(sender.send(*record)?))?;
    topic.finish();
    simulator.broker().wait_until_done(&topic)?;
    simulator.broker().close()?;
    Ok(calls.try_iter().collect())
}

#[test]
fn dead_letter_now_at_startup_repeats_no_settled_record_of_a_pool() -> TestResult {
    let calls = calls_after_a_repair_at_startup(|pool| {
        assert!(pool.dead_letter_now(at(0, 20))?);
        assert!(!pool.dead_letter_now(at(0, 20))?);
        Ok(())
    })?;
    assert_eq!(calls, [23]);

    let calls = calls_after_a_repair_at_startup(|pool| {
        pool.seek(0, StartAt::Offset(21))?;
        Ok(())
    })?;
    assert_eq!(calls, Vec::from_iter(21..100));
    Ok(())
}

#[test]
fn refused_seek_warns_that_a_seek_to_the_oldest_record_repeats_settled_ones() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let pool = topic.group("pool", GroupConfig::stage().order(DeliveryOrder::Shared))?;
    let mut consumer = pool.consumer("m")?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    let _running = consumer.try_recv(1)?.detach();
    let failing = consumer.try_recv(1)?.detach();
    consumer.try_recv(1)?.ack()?;
    failing.nack("a bad record")?;

    let message = pool.seek(0, StartAt::Offset(2)).unwrap_err().to_string();
    pool.seek(0, StartAt::Offset(0))?;
    assert_eq!(consume(&mut consumer), [0, 1, 2]);
    assert!(message.contains("repeats the later records"), "{message}");
    Ok(())
}

//! Groups that halt at a failure.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use futures::StreamExt;
use futures::executor::{block_on, block_on_stream};
use ringlog::admin::{Admin, Health, StallCause};
use ringlog::config::BrokerConfig;
use ringlog::error::SettleError;
use ringlog::executor::Pool;
use ringlog::stats::{DeliveryState, Halt, PartitionStatus};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Position,
    PublishErrorKind, Record, RecvError, RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::tasks::{self, LOCAL_POOL};
use crate::support::{
    CAPACITIES, CloseResultExt, Fixture, Member, TestResult, WATCHDOG, at, consume,
    dead_letter_ids, each_driver, each_driver_on, invalid_field, millis, secs, wait_until,
};

mod pools;

/// The orders in which a group can halt.
const HALTING_ORDERS: [DeliveryOrder; 2] = [DeliveryOrder::Partition, DeliveryOrder::Shared];

fn halting() -> GroupConfig<u64> {
    GroupConfig::earliest().halt_on_failure()
}

fn fail_at(bad: u64) -> impl Fn(Record<'_, u64>) -> Result<(), Failure> + Clone {
    move |record| {
        if *record == bad {
            return Err("damaged".into());
        }
        Ok(())
    }
}

/// Returns a handler that fails only the first time that it sees `bad`.
fn fail_once_at(bad: u64) -> impl Fn(Record<'_, u64>) -> Result<(), Failure> {
    let has_failed = AtomicBool::new(false);

    move |record| {
        if *record == bad && !has_failed.swap(true, SeqCst) {
            return Err("damaged".into());
        }
        Ok(())
    }
}

fn summary(halt: &Halt) -> (Position, String) {
    (halt.position, halt.error.clone())
}

/// Returns the position and the error of each of a group's halts.
fn halts(group: &Group<u64>) -> Vec<(Position, String)> {
    group.stats().halts.iter().map(summary).collect()
}

fn damaged(offset: u64) -> (Position, String) {
    (at(0, offset), "damaged".into())
}

#[track_caller]
fn halt_of(result: Result<(), Error>) -> (Position, String) {
    match result {
        Err(Error::Halted(halt)) => summary(&halt),
        other => panic!("expected a halt, found {other:?}"),
    }
}

fn simulator_on(disk: &SimulatedDisk) -> Simulator {
    Simulator::open(1, disk.storage(), BrokerConfig::new()).unwrap()
}

/// Runs `test` with every driver and capacity, on a topic in memory and on a durable one.
fn each_case(test: impl Fn(&Fixture, &Topic<u64>) -> TestResult) {
    each_case_in(&[DeliveryOrder::Partition], test);
}

/// Does what `each_case` does, in each of `orders`.
fn each_case_in(orders: &[DeliveryOrder], test: impl Fn(&Fixture, &Topic<u64>) -> TestResult) {
    each_driver_on(Simulator::new, orders, &CAPACITIES, |fixture| {
        test(fixture, &fixture.topic(TopicConfig::new()))
    });

    let durable = |seed| simulator_on(&SimulatedDisk::new(seed));
    each_driver_on(durable, orders, &CAPACITIES, |fixture| {
        let topic = fixture.durable_topic(TopicConfig::new().durable());
        test(fixture, &topic)
    });
}

/// Returns the end of the values that can be published while a group is halted at offset 2.
fn end_of_values(fixture: &Fixture) -> u64 {
    2 + fixture.capacity.min(5)
}

/// Returns a simulator, a topic with the values 0 to 4, and a group that halts.
fn simulated(config: GroupConfig<u64>) -> Result<(Simulator, Topic<u64>, Group<u64>), Error> {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", config)?;
    topic.publish_batch(&mut (0..5).collect())?;

    Ok((simulator, topic, group))
}

/// Closes a broker that has real threads without a timeout, and fails if that hangs.
fn close_without_timeout(broker: &Broker) -> ringlog::CloseReport {
    let (sender, result) = mpsc::channel();
    let broker = broker.clone();
    thread::spawn(move || sender.send(broker.close_timeout(Duration::MAX)));

    result
        .recv_timeout(WATCHDOG)
        .expect("the close hangs")
        .into_report()
}

#[test]
fn engine_that_panics_applies_no_later_order() -> TestResult {
    let own_threads = BrokerConfig::new();
    let pool = BrokerConfig::new().executor(Pool::new(1)?);

    for config in [own_threads, pool] {
        let broker = Broker::with_config(config);
        let orders = broker.create_topic("orders", TopicConfig::new())?;
        let journal = orders.group("journal", halting())?;
        let engine = orders.group("engine", halting().after(["journal"]).order_only())?;

        let applied = Arc::new(Mutex::new(Vec::new()));
        let book = applied.clone();
        journal.subscribe("m", fail_at(4))?;
        engine.subscribe("m", move |order| {
            book.lock().unwrap().push(*order);
            assert!(*order != 2, "the book is crossed");
            Ok(())
        })?;
        orders.publish_batch(&mut vec![1, 2, 3, 4, 5])?;

        let report = close_without_timeout(&broker);
        assert_eq!(*applied.lock().unwrap(), [1, 2]);
        assert!(!report.is_drained());

        let lines = Vec::from_iter(report.halts().map(Halt::to_string));
        assert_eq!(lines.len(), 2);
        assert_eq!(
            lines[0],
            r#"orders/engine has halted at offset 1 of partition 0: panic: "the book is crossed""#
        );
        assert_eq!(
            lines[1],
            r#"orders/journal has halted at offset 3 of partition 0: "damaged""#
        );
        assert!(report.to_string().contains(&lines.join("\n")), "{report}");
    }
    Ok(())
}

#[test]
fn failure_stops_the_group_and_its_stage_at_that_record() {
    each_case_in(&HALTING_ORDERS, |fixture, topic| {
        let group = fixture.group(topic, "g", halting())?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
        let member = fixture.join_with(&group, "m", fail_at(2));
        let stage_member = fixture.join(&stage, "m");

        fixture.publish(topic, 0..end_of_values(fixture));
        fixture.advance(20);
        fixture.simulator.advance(secs(3600));
        fixture.run();

        // In shared order, a member finishes the later records that it already has.
        assert!(member.values().starts_with(&[0, 1, 2]));
        if fixture.order == DeliveryOrder::Partition {
            assert_eq!(member.values(), [0, 1, 2]);
        }
        assert_eq!(stage_member.values(), [0, 1]);
        assert_eq!(halts(&group), [damaged(2)]);
        assert_eq!(group.stats().counters.retried, 0);
        assert_eq!(group.delivery_state(at(0, 2))?, DeliveryState::Halted);

        let diagnosis = group.diagnose(0)?;
        assert_eq!(diagnosis.status, PartitionStatus::Halted);
        assert_eq!((diagnosis.offset, diagnosis.retry_at), (2, None));
        assert!(diagnosis.next_retries[0].is_halted);
        assert!(diagnosis.to_string().contains("damaged"), "{diagnosis}");

        // Another member does not end the halt.
        member.leave();
        let successor = fixture.join(&group, "successor");
        fixture.run();
        assert_eq!(successor.values(), [0_u64; 0]);

        let broker = fixture.simulator.broker().clone();
        let drained = fixture.complete(async move { broker.drain_async(Duration::MAX).await });
        assert_eq!(halt_of(drained), damaged(2));
        Ok(())
    });
}

#[test]
fn close_lets_stages_catch_up_and_does_not_wait_for_a_halt() {
    each_case(|fixture, topic| {
        let group = topic.group("g", halting())?;
        let second = topic.group("second", GroupConfig::earliest().after(["g"]).order_only())?;
        let third = topic.group(
            "third",
            GroupConfig::earliest().after(["second"]).order_only(),
        )?;
        fixture.join_with(&group, "m", fail_at(2));
        fixture.join(&second, "m");
        let last = fixture.join(&third, "m");

        // With a large capacity, the group halts only during the close.
        fixture.publish(topic, 0..end_of_values(fixture));
        let broker = fixture.simulator.broker().clone();
        let report = fixture
            .complete(async move { broker.close_timeout_async(Duration::MAX).await })
            .into_report();

        assert_eq!(last.values(), [0, 1]);
        assert_eq!(Vec::from_iter(report.halts().map(summary)), [damaged(2)]);
        assert_eq!(report.unacked(), 3 * (end_of_values(fixture) - 2));
        assert!(!report.is_drained() && report.running_members.is_empty());
        Ok(())
    });
}

/// Halts a group at offset 2, calls `resume`, and checks which values a stage then has.
fn check_resuming(resume: fn(&Group<u64>) -> TestResult, is_skipped: bool) {
    each_case_in(&HALTING_ORDERS, |fixture, topic| {
        let group = fixture.group(topic, "g", halting())?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
        fixture.join_with(&group, "m", fail_once_at(2));
        let stage_member = fixture.join(&stage, "m");

        let end = end_of_values(fixture);
        fixture.publish(topic, 0..end);
        fixture.advance(20);
        assert_eq!(halts(&group), [damaged(2)]);

        resume(&group)?;
        assert_eq!(halts(&group), []);

        // A task has ended at the halt, whereas a handler and a caller of `try_recv` go on.
        let mut stage_members = vec![stage_member];
        if fixture.driver.is_async() {
            fixture.join(&group, "m");
            stage_members.push(fixture.join(&stage, "m"));
        }
        fixture.publish(topic, end..10);
        fixture.advance(20);

        let expected = (0..10).filter(|&value| value != 2 || !is_skipped);
        let values = stage_members.iter().flat_map(Member::values);
        assert_eq!(Vec::from_iter(values), Vec::from_iter(expected));
        Ok(())
    });
}

#[test]
fn retry_now_continues_with_the_failed_record() {
    check_resuming(|group| group.retry_now(at(0, 2)).map(drop), false);
}

#[test]
fn dead_letter_now_continues_after_the_failed_record() {
    let resume = |group: &Group<u64>| {
        assert!(group.dead_letter_now(at(0, 2))?);

        let error = group.dead_letters(None, 1)?[0].error().to_string();
        assert!(error.contains("damaged"), "{error}");
        Ok(())
    };
    check_resuming(resume, true);
}

#[test]
fn seek_continues_at_its_target() {
    check_resuming(|group| group.seek(0, StartAt::Offset(2)).map(drop), false);
    check_resuming(|group| group.seek(0, StartAt::Offset(3)).map(drop), true);
}

#[test]
fn restart_delivers_the_failed_record_with_or_without_the_setting() -> TestResult {
    for config in [halting(), GroupConfig::earliest()] {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let durable = TopicConfig::new().durable();
        let topic = simulator.broker().create_topic("t", durable.clone())?;
        topic.group("g", halting())?.subscribe("m", fail_at(2))?;
        topic.publish_batch(&mut (0..5).collect())?;
        assert_eq!(simulator.broker().close().report().halts().count(), 1);

        let simulator = simulator_on(&disk.restart());
        let topic = simulator.broker().create_topic("t", durable)?;
        let group = topic.group("g", config)?;

        assert_eq!(halts(&group), []);
        assert_eq!(consume(&mut group.consumer("m")?), [2, 3, 4]);
    }
    Ok(())
}

#[test]
fn only_the_partition_with_the_failure_halts() {
    each_driver(|fixture| {
        let topic = fixture.topic(TopicConfig::new().partitions(2));
        let group = topic.group("g", halting())?;
        let member = fixture.join_with(&group, "m", fail_at(3));

        for value in 0..8 {
            topic.publish_to((value % 2) as u32, value)?;
            fixture.run();
        }

        assert_eq!(member.values(), [0, 1, 2, 3, 4, 6]);
        assert_eq!(halts(&group), [(at(1, 1), "damaged".into())]);
        Ok(())
    });
}

/// A deferral would make the handler apply the record to its state a second time.
#[test]
fn backpressure_halts_and_a_rejection_does_not() {
    each_driver(|fixture| {
        let broker = fixture.simulator.broker();
        let full = broker.create_topic("full", TopicConfig::new().capacity(1))?;
        let mut sink = full.consumer(GroupConfig::earliest())?;
        full.publish(0)?;

        let topic = fixture.topic(TopicConfig::new());
        let group = topic.group("g", halting())?;
        let member = fixture.join_with(&group, "m", move |record| match *record {
            0 => Err(Failure::reject("malformed")),
            1 => Ok(full.try_publish(1).map(drop)?),
            _ => Ok(()),
        });
        fixture.publish(&topic, 0..3);
        fixture.run();

        consume(&mut sink);
        fixture.advance(100);
        assert_eq!(member.values(), [0, 1]);
        assert_eq!(group.stats().dead_letters, 1);

        let [(position, error)] = &halts(&group)[..] else {
            panic!("the group has not halted");
        };
        assert_eq!(*position, at(0, 1));
        assert!(error.contains("full/0 is full"), "{error}");
        Ok(())
    });
}

/// The second handler ends, and its group then keeps the first one's `try_publish` failing.
#[test]
fn close_does_not_wait_for_a_chain_of_handlers_behind_a_halt() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let [a, b, c] = ["a", "b", "c"].map(|name| {
        let config = TopicConfig::<u64>::new().capacity(2);
        broker.create_topic(name, config).unwrap()
    });

    c.group("engine", halting())?.subscribe("m", fail_at(0))?;
    for (from, to) in [(&b, c.clone()), (&a, b.clone())] {
        let forward = move |record: Record<'_, u64>| Ok(to.try_publish(*record).map(drop)?);
        from.group("g", GroupConfig::earliest())?
            .subscribe("m", forward)?;
    }
    a.publish_batch(&mut (0..6).collect())?;
    simulator.run_until_idle();

    let start = simulator.now();
    let report = broker.close_timeout(secs(60)).into_report();
    assert!(simulator.now() < start.saturating_add(secs(1)));
    assert_eq!((report.halts().count(), report.unacked()), (1, 6));
    Ok(())
}

#[test]
fn every_failure_that_uses_an_attempt_halts() -> TestResult {
    type Fail = fn(ringlog::Batch<'_, u64>);
    let failures: [Fail; 4] = [
        |batch| batch.nack("no").unwrap(),
        |batch| batch.nack(Failure::retry_after(millis(1), "no")).unwrap(),
        |batch| drop(batch),
        |batch| drop(batch.detach()),
    ];

    for fail in failures {
        let (simulator, _topic, group) = simulated(halting())?;
        let mut consumer = group.consumer("m")?;
        consumer.try_recv(1)?.ack()?;
        fail(consumer.try_recv(3)?);
        simulator.advance(secs(3600));

        assert_matches!(consumer.try_recv(1), Err(RecvError::Halted(halt)) if halt.position == at(0, 1));
        assert_eq!(halt_of(simulator.broker().drain(secs(1))).0, at(0, 1));
    }
    Ok(())
}

#[test]
fn expired_lease_halts_and_ends_a_drain() -> TestResult {
    let (simulator, _topic, group) = simulated(halting().lease(secs(5)))?;
    let mut consumer = group.consumer("m")?;
    let receipt = consumer.try_recv(2)?.detach();

    let halt = halt_of(simulator.broker().drain(secs(3600)));
    assert_eq!(halt, (at(0, 0), "the lease expired".into()));
    assert_eq!(simulator.now().as_nanos(), secs(5).as_nanos() as u64);

    assert_eq!(receipt.ack(), Err(SettleError::Fenced));
    assert_matches!(consumer.try_recv(1), Err(RecvError::Halted(told)) if summary(&told) == halt);
    Ok(())
}

#[test]
fn failed_batch_halts_at_its_first_unsettled_record_and_is_repeated_one_by_one() -> TestResult {
    let (simulator, _topic, group) = simulated(halting())?;
    let (sender, batches) = mpsc::channel();
    group.subscribe_batch("m", move |batch| {
        sender.send(batch.offsets())?;
        if batch.offsets().start == 0 {
            batch.settle(0, Ok(()))?;
        }
        batch.iter().try_for_each(fail_at(3))
    })?;

    simulator.run_until_idle();
    assert_eq!(halts(&group), [damaged(1)]);
    assert!(!group.retry_now(at(0, 2))?);

    assert!(group.retry_now(at(0, 1))?);
    simulator.run_until_idle();
    assert_eq!(halts(&group), [damaged(3)]);

    assert!(group.dead_letter_now(at(0, 3))?);
    simulator.run_until_idle();
    assert_eq!(group.lag()?, 0);
    assert_eq!(
        Vec::from_iter(batches.try_iter()),
        [0..5, 1..2, 2..3, 3..4, 4..5]
    );
    Ok(())
}

#[test]
fn failure_of_an_earlier_record_moves_the_halt() -> TestResult {
    let (simulator, _topic, group) = simulated(halting())?;
    let mut consumer = group.consumer("m")?;
    let first = consumer.try_recv(1)?.detach();
    consumer.try_recv(1)?.nack("damaged")?;
    assert_eq!(halts(&group), [damaged(1)]);

    first.nack("earlier")?;
    assert_eq!(halts(&group), [(at(0, 0), "earlier".into())]);

    assert!(group.retry_now(at(0, 0))?);
    simulator.advance(millis(100));
    assert_eq!(consume(&mut consumer), [0, 1, 2, 3, 4]);
    Ok(())
}

#[test]
fn redriven_record_that_fails_becomes_a_dead_letter_again() -> TestResult {
    let (_simulator, _topic, group) = simulated(halting())?;
    let mut consumer = group.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("malformed"))?;
    consumer.try_recv(1)?.nack("damaged")?;

    assert_eq!(group.redrive(dead_letter_ids(&group))?.accepted, 1);
    consumer.try_recv(1)?.nack("still malformed")?;

    let dead_letters = group.dead_letters(None, 10)?;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(dead_letters[0].error().to_string(), "still malformed");
    assert_eq!(halts(&group), [damaged(1)]);
    Ok(())
}

#[test]
fn full_names_the_halted_group() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().capacity(2);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("engine", halting())?;
    let stage = topic.group("audit", GroupConfig::earliest().after(["engine"]))?;
    group.subscribe("m", fail_at(0))?;
    stage.subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1])?;
    simulator.run_until_idle();

    let error = topic.publish(2).unwrap_err();
    let halted = Some(PartitionStatus::Halted);
    assert!(matches!(error.kind, PublishErrorKind::Full { reason, .. } if reason == halted));
    assert!(error.to_string().contains("engine"), "{error}");
    Ok(())
}

#[test]
fn drain_and_close_do_not_wait_for_handlers_that_a_halt_blocks() -> TestResult {
    for (waits, has_output) in [(true, false), (true, true), (false, false), (false, true)] {
        let broker = Broker::new();
        let config = TopicConfig::new()
            .capacity(1)
            .block_when_full(Duration::MAX);
        let input = broker.create_topic("input", TopicConfig::new())?;
        let orders = broker.create_topic("orders", config)?;

        let engine = orders.group("engine", halting())?;
        let audit = orders.group("audit", GroupConfig::earliest().after(["engine"]))?;
        audit.subscribe("m", |_| Ok(()))?;

        let decoder = input.group("decoder", GroupConfig::earliest())?;
        let target = if has_output {
            decoder.output(&orders)?
        } else {
            orders.clone()
        };
        decoder.subscribe("m", move |record| {
            if waits {
                target.publish(*record)?;
            } else {
                target.try_publish(*record)?;
            }
            Ok(())
        })?;
        input.publish_batch(&mut vec![0, 1, 2])?;

        // The decoder is held up before the engine halts.
        wait_until(|| {
            let stats = &orders.stats().partitions[0];
            stats.blocked + stats.rejected > 0
        });
        let publisher = thread::spawn(move || orders.publish(9).map_err(|error| error.kind));
        let drain = thread::spawn({
            let broker = broker.clone();
            move || broker.drain(Duration::MAX)
        });
        engine.subscribe("m", fail_at(0))?;

        wait_until(|| drain.is_finished());
        assert_eq!(halt_of(drain.join().unwrap()), damaged(0));

        // Unlike the decoder, a publisher outside a handler does not wait behind the halt.
        let refused = publisher.join().unwrap();
        assert!(matches!(refused, Err(PublishErrorKind::Full { .. })));

        let report = close_without_timeout(&broker);
        assert_eq!(Vec::from_iter(report.halts().map(summary)), [damaged(0)]);
        assert_eq!(decoder.stats().unacked, 2);
    }
    Ok(())
}

#[test]
fn halt_of_a_paused_group_ends_the_wait_of_a_close() -> TestResult {
    let (simulator, _topic, group) = simulated(halting())?;
    let mut consumer = group.consumer("m")?;
    let receipt = consumer.try_recv(1)?.detach();
    group.pause();

    let broker = simulator.broker().clone();
    let close = async move {
        broker
            .close_timeout_async(Duration::MAX)
            .await
            .into_report()
    };
    let mut receipt = Some(receipt);
    let report = tasks::complete(LOCAL_POOL, close, |waits| {
        assert!(waits < 100, "the close is not woken");
        if let Some(receipt) = receipt.take() {
            receipt.nack("damaged").unwrap();
        }
    });

    assert_eq!(Vec::from_iter(report.halts().map(summary)), [damaged(0)]);
    assert_eq!(group.diagnose(0)?.status, PartitionStatus::Halted);
    Ok(())
}

#[test]
fn halt_in_another_topic_ends_a_drain() -> TestResult {
    let (simulator, _topic, _without_members) = simulated(GroupConfig::earliest())?;
    let other = simulator.broker().create_topic("u", TopicConfig::new())?;
    other.group("g", halting())?.subscribe("m", fail_at(0))?;
    other.publish(0)?;

    let start = simulator.now();
    assert_eq!(halt_of(simulator.broker().drain(secs(60))), damaged(0));
    assert_eq!(simulator.now(), start);
    Ok(())
}

#[test]
fn stream_of_a_stage_behind_a_halt_ends_with_it_during_a_close() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    topic.group("g", halting())?.subscribe("m", fail_at(2))?;
    let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
    topic.publish_batch(&mut (0..5).collect())?;

    let chunks = stage.consumer("m")?.into_stream().ready_chunks(100);
    let reader = thread::spawn(move || {
        for chunk in block_on_stream(chunks) {
            for delivery in chunk {
                delivery?.ack()?;
            }
        }
        Ok(())
    });

    let _ = close_without_timeout(&broker);
    assert_eq!(halt_of(reader.join().unwrap()), damaged(2));
    assert_eq!(stage.stats().counters.acked, 2);
    Ok(())
}

#[test]
fn run_returns_the_halt_after_a_close() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let consumer = topic.group("g", halting())?.consumer("m")?;
    topic.publish_batch(&mut (0..5).collect())?;

    let run = thread::spawn(move || {
        block_on(consumer.run(4, |record| async move { fail_at(2)(record.as_record()) }))
    });

    let _ = close_without_timeout(&broker);
    assert_eq!(halt_of(run.join().unwrap()), damaged(2));
    Ok(())
}

#[test]
fn unsubscribe_returns_the_halt_of_its_group_or_an_upstream_one() -> TestResult {
    let (simulator, topic, group) = simulated(halting())?;
    let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
    let own = group.subscribe("m", fail_at(2))?;
    let downstream = stage.subscribe("m", |_| Ok(()))?;

    let start = simulator.now();
    assert_eq!(halt_of(downstream.unsubscribe(secs(60))), damaged(2));
    assert_eq!(halt_of(own.unsubscribe(secs(60))), damaged(2));
    assert_eq!(simulator.now(), start);
    assert_eq!(stage.stats().counters.acked, 2);
    Ok(())
}

#[test]
fn admin_reports_a_halt_at_once_and_can_end_it() -> TestResult {
    let (simulator, _topic, group) = simulated(halting())?;
    group.subscribe("m", fail_once_at(2))?;
    simulator.run_until_idle();

    let admin = Admin::new(simulator.broker());
    let summary = admin.group("t", "g")?.summary;
    assert_eq!(summary.health, Health::Stalled);
    assert_eq!(summary.stall_cause, Some(StallCause::Halted(at(0, 2))));

    // Only the diagnosis quotes the application's data.
    assert!(!summary.reason.contains("damaged"));
    let diagnosis = admin.diagnose("t", "g", 0)?;
    assert_eq!(diagnosis.next_retries[0].error.as_deref(), Some("damaged"));

    assert!(admin.retry_now("t", "g", at(0, 2))?);
    simulator.run_until_idle();
    assert_eq!(admin.group("t", "g")?.summary.health, Health::Idle);
    Ok(())
}

#[test]
fn settings_that_could_pass_a_failed_record_are_rejected() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let broker = simulator.broker();
    let keyed = broker.create_topic("keyed", TopicConfig::<u64>::new().key_with(|value| *value))?;

    for config in [
        halting().order(DeliveryOrder::Key),
        halting().retry(RetryPolicy::default()),
        halting().overflow(Overflow::DropOldest(1)),
        halting()
            .start(StartAt::Latest)
            .overflow(Overflow::DropNewest(1)),
    ] {
        assert_eq!(invalid_field(keyed.group("g", config)), "halt_on_failure");
    }

    for (name, config) in [
        ("a", TopicConfig::new().overwrite_oldest()),
        ("b", TopicConfig::new().max_age(secs(1))),
        ("c", TopicConfig::new().durable().max_age(secs(1))),
        (
            "d",
            TopicConfig::new()
                .durable()
                .max_disk_bytes(1 << 20)
                .overwrite_oldest(),
        ),
    ] {
        let topic = broker.create_topic(name, config)?;
        assert_eq!(
            invalid_field(topic.group("g", halting())),
            "halt_on_failure"
        );
    }

    let pool = || halting().order(DeliveryOrder::Shared);
    let refused = keyed.group("g", pool().retry(RetryPolicy::default()));
    assert_eq!(invalid_field(refused), "halt_on_failure");
    let refused = keyed.group("g", pool().max_waiting(1));
    assert_eq!(invalid_field(refused), "max_waiting");

    keyed.group("pool", pool())?;
    keyed.group("blocks", halting().overflow(Overflow::Block(1)))?;
    Ok(())
}

#[test]
fn redeclaration_must_have_the_same_setting() -> TestResult {
    let (_simulator, topic, _group) = simulated(halting())?;
    topic.group("g", halting())?;
    topic.group("plain", GroupConfig::earliest())?;

    for (name, config) in [("g", GroupConfig::earliest()), ("plain", halting())] {
        assert_eq!(invalid_field(topic.group(name, config)), "halt_on_failure");
    }
    Ok(())
}

#[test]
fn stage_starts_at_the_earliest_record_and_halts_without_cloning() -> TestResult {
    struct NotClone(u64);

    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<NotClone>::new())?;
    for value in 0..4 {
        topic.publish(NotClone(value))?;
    }

    let group = topic.group("g", GroupConfig::stage())?;
    group.subscribe("m", |record| match record.value().0 {
        1 => Err(Failure::reject("malformed")),
        2 => Err("damaged".into()),
        _ => Ok(()),
    })?;

    let report = broker.close().unwrap_err().into_report();
    assert_eq!(report.groups[0].counters.acked, 1);
    assert_eq!(report.halts().next().unwrap().position, at(0, 2));

    let dead_letters = group.dead_letters(None, usize::MAX)?;
    assert_eq!(dead_letters.len(), 1);
    assert!(dead_letters[0].payload().is_none());
    Ok(())
}

#[test]
fn refusal_of_a_lossy_stage_names_the_constructor_and_the_remedy() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let lossy = Overflow::DropOldest(1);

    let refused = topic.group("g", GroupConfig::stage().overflow(lossy));
    let message = refused.unwrap_err().to_string();
    assert!(message.contains("`GroupConfig::stage`"), "{message}");
    assert!(message.contains("`without_clone`"), "{message}");

    topic.group(
        "g",
        GroupConfig::without_clone(StartAt::Latest).overflow(lossy),
    )?;
    Ok(())
}

//! Reading beyond the ring, and retention.

use futures::FutureExt;
use ringlog::PublishErrorKind::Full;
use ringlog::codec::RawBytes;
use ringlog::config::RetentionPolicy;
use ringlog::stats::PartitionStatus;
use ringlog::testing::SimulatedDisk;
use ringlog::{
    DeliveryOrder, Failure, GroupConfig, Overflow, PublishError, RecvError, RetryPolicy, StartAt,
    TopicConfig,
};

use super::{config, open, simulator, simulator_on, store, take};
use crate::support::{
    CloseResultExt, ORDERS, TestResult, at, consume, each_driver_on, millis, secs,
};

fn sorted(mut values: Vec<u64>) -> Vec<u64> {
    values.sort_unstable();
    values
}

// A-E1
#[test]
fn group_replays_history_and_joins_the_ring() {
    each_driver_on(simulator, &ORDERS, &[1, 3, 1000], |fixture| {
        let topic = fixture.durable_topic(config());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        // The group has no member yet, and does not block the publisher.
        fixture.publish(&topic, 0..12);
        let member = fixture.join(&group, "m");
        fixture.publish(&topic, 12..16);
        fixture.run();
        group.seek(0, StartAt::Offset(2))?;
        fixture.run();

        let mut first = member.values();
        let replayed = first.split_off(16);
        if fixture.order == DeliveryOrder::Partition {
            assert!(first.is_sorted() && replayed.is_sorted());
        }
        assert_eq!(
            (sorted(first), sorted(replayed)),
            ((0..16).collect(), (2..16).collect())
        );
        Ok(())
    });
}

#[test]
fn old_records_are_filtered_retried_and_dead_lettered() {
    each_driver_on(simulator, &ORDERS, &[2], |fixture| {
        let topic = fixture.durable_topic(config());
        fixture.publish(&topic, 0..12);
        let config = GroupConfig::<u64>::earliest().retry(RetryPolicy::fixed(2, millis(1)));
        let group = fixture.group(&topic, "g", config.filter(|value| value % 3 != 0))?;
        let fails = |value: u64| {
            if value == 4 {
                Err(Failure::from("no"))
            } else {
                Ok(())
            }
        };
        let member = fixture.join_with(&group, "m", move |record| fails(*record));
        fixture.advance(2);

        assert_eq!(sorted(member.values()), [1, 2, 4, 4, 5, 7, 8, 10, 11]);
        assert_eq!(
            (
                group.dead_letters(None, usize::MAX).unwrap()[0].payload(),
                group.lag().unwrap()
            ),
            (Some(&4), 0)
        );
        Ok(())
    });
}

#[test]
fn replay_races_with_publishers_without_gap_or_duplicate() -> TestResult {
    for capacity in [64, 100] {
        let broker = open(&SimulatedDisk::new(1));
        let topic = broker.create_topic("t", config().capacity(capacity))?;
        store(&topic, 0..1000);
        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        std::thread::scope(|scope| {
            scope.spawn(|| (1000..3000).for_each(|value| _ = topic.publish(value).unwrap()));
            assert_eq!(take(&mut consumer, 3000), Vec::from_iter(0..3000));
        });
    }
    Ok(())
}

#[test]
fn consumer_moves_between_the_disk_and_the_ring() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(4))?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let (mut end, mut values) = (0, Vec::new());
    for (published, received) in [(20, 3), (1, 17), (30, 1), (2, 32), (1, 1)] {
        store(&topic, end..end + published);
        end += published;
        values.extend(take(&mut consumer, received));
    }
    assert_eq!(values, Vec::from_iter(0..end));
    Ok(())
}

#[test]
fn overflow_policies_apply_to_history() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(4))?;
    let mut oldest = topic.consumer(
        GroupConfig::latest()
            .ephemeral()
            .overflow(Overflow::DropOldest(2)),
    )?;
    let mut newest = topic.consumer(
        GroupConfig::latest()
            .ephemeral()
            .overflow(Overflow::DropNewest(2)),
    )?;
    store(&topic, 0..20);
    assert_eq!(
        (consume(&mut oldest), consume(&mut newest)),
        (vec![18, 19], vec![0, 1])
    );

    let mut blocking = topic.consumer(GroupConfig::earliest().overflow(Overflow::Block(2)))?;
    assert!(matches!(
        topic.try_publish(20),
        Err(PublishError {
            kind: Full { capacity: 2, .. },
            ..
        })
    ));
    assert_eq!(consume(&mut blocking), Vec::from_iter(0..20));
    topic.try_publish(20)?;
    Ok(())
}

#[test]
fn seek_finds_a_time_on_disk_or_in_the_ring() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(4))?;
    let mut times = Vec::new();
    for value in 0..30 {
        simulator.advance(millis(value % 2));
        times.push(simulator.now());
        topic.publish(value)?;
    }
    let group = topic.group("g", GroupConfig::latest())?;
    for nanos in (0..17_000_000).step_by(500_000) {
        let time = times[0].saturating_add(std::time::Duration::from_nanos(nanos));
        let expected = times.partition_point(|&published| published < time) as u64;
        assert_eq!(group.seek(0, StartAt::Time(time))?, expected);
    }
    Ok(())
}

#[test]
fn seek_async_leaves_the_search_for_a_time_to_a_job() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(4))?;
    store(&topic, 0..10);
    simulator.advance(millis(1));
    let target = StartAt::Time(simulator.now());
    store(&topic, 10..30);
    let group = topic.group("g", GroupConfig::latest())?;

    // The job of a dropped future does not move the group.
    assert!(group.seek_async(0, target).now_or_never().is_none());
    simulator.run_until_idle();
    assert_eq!(group.lag()?, 0);

    let mut seek = group.seek_async(0, target).boxed();
    assert!((&mut seek).now_or_never().is_none());
    simulator.run_until_idle();
    assert_eq!(seek.now_or_never().unwrap()?, 10);
    assert_eq!(group.lag()?, 20);
    Ok(())
}

#[test]
fn record_is_delivered_and_confirmed_only_after_its_sync() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config().capacity(8))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    store(&topic, [0]);
    disk.pause_syncs();
    topic.publish(1)?;
    disk.wait_for_paused_sync();
    topic.publish_batch(&mut (2..9).collect())?;

    assert_eq!(consume(&mut consumer), [0]);
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
    assert_eq!(
        group.diagnose(0)?.status,
        PartitionStatus::WaitingForStorage
    );
    assert!(matches!(
        topic.confirm_timeout(at(0, 1), millis(0)),
        Err(ringlog::Error::TimedOut)
    ));
    let full = topic.try_publish(9).unwrap_err().to_string();
    assert_eq!(
        full,
        "t/0 is full (capacity 8): the oldest record is waiting for storage"
    );
    disk.resume_syncs();
    futures::executor::block_on(topic.confirm_async(at(0, 8)))?;
    assert_eq!(consume(&mut consumer), Vec::from_iter(1..9));
    Ok(())
}

#[test]
fn waiting_records_share_a_sync_and_an_idle_broker_stops_syncing() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let [first, second] = ["a", "b"].map(|name| simulator.broker().create_topic(name, config()));
    let (first, second) = (first?, second?);
    let mut consumer = first.group("g", GroupConfig::earliest())?.consumer("m")?;
    store(&first, [0]);
    let before = disk.syncs();
    let positions = [first.publish(1)?, second.publish(2)?, second.publish(3)?];
    second.confirm(positions[2])?;
    first.confirm(positions[0])?;
    assert_eq!(disk.syncs() - before, 1);

    // One empty transaction follows the last one.
    simulator.advance(secs(10));
    assert_eq!(disk.syncs() - before, 2);

    // Acknowledgements are saved after the interval.
    consume(&mut consumer);
    simulator.advance(millis(99));
    assert_eq!(disk.syncs() - before, 2);
    simulator.advance(millis(1));
    let restarted = simulator_on(&disk.restart());
    let topic = restarted.broker().create_topic("a", config())?;
    assert_eq!(topic.group("g", GroupConfig::earliest())?.lag().unwrap(), 0);
    Ok(())
}

#[test]
fn size_retention_removes_the_oldest_records_and_reports_a_gap() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .capacity(4);
    let config = config.max_disk_bytes(100_000).overwrite_oldest();
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config.clone())?;
    let live = topic.group("live", GroupConfig::earliest())?;
    topic.group("resumed", GroupConfig::earliest())?;
    topic.publish_batch(&mut (0..200).map(|index| super::noise(index, 2000)).collect())?;
    simulator.run_until_idle();
    let start = topic.stats().partitions[0].start;
    assert!((150..196).contains(&start), "{start}");

    let restarted = simulator_on(&disk.restart());
    let reopened = restarted.broker().create_topic("t", config)?;
    for group in [live, reopened.group("resumed", GroupConfig::earliest())?] {
        assert_eq!(group.stats().counters.skipped, start);
        assert!(group.stats().is_consistent());
    }
    let mut consumer = reopened.find_group("resumed")?.consumer("m")?;
    let batch = consumer.try_recv(1)?;
    assert_eq!(
        (batch.gap(), batch.iter().next().unwrap().value()),
        (start, &super::noise(start, 2000))
    );
    Ok(())
}

#[test]
fn close_reports_the_unsettled_records_that_retention_has_removed_from_disk() -> TestResult {
    // The ring has none, some or all of the removed records.
    for capacity in [4, 100, 1000] {
        let disk = SimulatedDisk::new(1);
        let config = TopicConfig::<Vec<u8>>::new()
            .durable_with(RawBytes)
            .capacity(capacity)
            .max_disk_bytes(100_000)
            .overwrite_oldest();

        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config.clone())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        topic.publish(Vec::new())?;
        consumer.recv(1)?.ack()?;
        drop(consumer);

        topic.publish_batch(&mut (0..200).map(|index| super::noise(index, 2000)).collect())?;
        let report = simulator.broker().close().into_report();

        let restarted = simulator_on(&disk.restart());
        let topic = restarted.broker().create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let lost = 200 - group.lag()?;
        assert!(lost >= 150, "{lost}");
        assert_eq!(report.dropped, [("t".to_owned(), lost)], "{capacity}");
    }
    Ok(())
}

#[test]
fn close_reports_the_records_of_a_stopped_wildcard_that_retention_has_removed() -> TestResult {
    // The ring has none, some or all of the removed records.
    for capacity in [4, 100, 1000] {
        let disk = SimulatedDisk::new(1);
        let config = TopicConfig::<Vec<u8>>::new()
            .durable_with(RawBytes)
            .capacity(capacity)
            .max_disk_bytes(100_000)
            .overwrite_oldest();

        let simulator = simulator_on(&disk);
        let broker = simulator.broker();
        let topic = broker.create_topic("t", config.clone())?;
        let earliest = GroupConfig::<Vec<u8>>::earliest();
        let wildcard = broker.group_matching("*", "g", earliest.clone(), |_| Ok(()))?;

        topic.publish(Vec::new())?;
        topic.find_group("g")?.consumer("m")?.recv(1)?.ack()?;
        topic.publish_batch(&mut (0..200).map(|index| super::noise(index, 2000)).collect())?;
        wildcard.stop()?;
        let report = broker.close().into_report();

        let restarted = simulator_on(&disk.restart());
        let topic = restarted.broker().create_topic("t", config)?;
        let lost = 200 - topic.group("g", earliest)?.lag()?;
        assert!(lost >= 150, "{lost}");
        assert_eq!(report.dropped, [("t".to_owned(), lost)], "{capacity}");
    }
    Ok(())
}

#[test]
fn age_retention_removes_records_of_an_idle_topic() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", config().max_age(secs(10)))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 0..3);
    simulator.advance(secs(5));
    store(&topic, 3..5);
    simulator.advance(secs(5));
    assert_eq!(group.lag().unwrap(), 5);
    simulator.advance(millis(1));
    assert_eq!(
        (
            group.stats().counters.expired,
            topic.stats().partitions[0].expired
        ),
        (3, 3)
    );
    simulator.advance(secs(5));

    let restarted = simulator_on(&disk.restart());
    let topic = restarted.broker().create_topic("t", config())?;
    store(&topic, [5]);
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    assert_eq!(consumer.try_recv(10)?.offsets(), 5..6);
    Ok(())
}

#[test]
fn acknowledgement_is_saved_only_with_all_output_of_a_split_round() -> TestResult {
    let (mut partial, mut complete) = (0, 0);
    for operations in (0..200).step_by(5) {
        let disk = SimulatedDisk::new(operations);
        let declare = |simulator: &ringlog::testing::Simulator| -> Result<_, ringlog::Error> {
            let input = simulator.broker().create_topic("input", config())?;
            let output = TopicConfig::<Vec<u8>>::new()
                .durable_with(RawBytes)
                .manual_confirm();
            let output = simulator
                .broker()
                .create_topic("output", output.max_disk_bytes(1 << 20))?;
            Ok((
                input.group("stage", GroupConfig::earliest())?,
                input,
                output,
            ))
        };
        let simulator = simulator_on(&disk);
        let (stage, input, output) = declare(&simulator)?;
        store(&input, [0]);
        output.publish_batch(&mut vec![vec![0; 70_000]; 4])?;
        consume(&mut stage.consumer("m")?);
        disk.cut_power_after(operations);
        simulator.run_until_idle();

        let restarted = simulator_on(&disk.restart());
        let (stage, _, output) = declare(&restarted)?;
        let stored = output.stats().partitions[0].end;
        assert_eq!(stage.lag().unwrap() == 0, stored == 4);
        partial += u32::from((1..4).contains(&stored));
        complete += u32::from(stored == 4);
    }
    assert!(partial > 0 && complete > 0);
    Ok(())
}

#[test]
fn filtered_group_finds_a_free_key_behind_many_busy_ones() -> TestResult {
    let simulator = simulator(1);
    let config = config().capacity(2).key_with(|value: &u64| value / 100);
    let topic = simulator.broker().create_topic("jobs", config)?;
    store(&topic, (0..40).chain([100]));

    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .filter(|_| true);
    let mut consumer = topic.group("workers", config)?.consumer("worker")?;
    let _first = consumer.try_recv(1)?.detach();

    assert_eq!(consumer.try_recv(1)?.offsets(), 40..41);
    Ok(())
}

#[test]
fn gap_is_reported_after_a_restart_until_its_record_is_acknowledged() -> TestResult {
    let mut disk = SimulatedDisk::new(1);

    for (values, gap, is_acked) in [(0..3, 2, false), (3..3, 2, true), (3..4, 0, true)] {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let lossy = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
        let group = topic.group("g", lossy)?;
        store(&topic, values);

        // The drops are saved before the delivery.
        assert_eq!(group.stats().counters.dropped, gap);
        simulator.advance(secs(10));
        let mut consumer = group.consumer("m")?;
        let batch = consumer.try_recv(1)?;
        assert_eq!(batch.gap(), gap);
        if is_acked {
            batch.ack()?;
        }

        topic.flush()?;
        disk = disk.restart();
    }
    Ok(())
}

#[test]
fn filtering_lossy_group_counts_a_gap_of_removed_records_as_soon_as_it_resumes() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let finishing = || config().retention(RetentionPolicy::Unacked);
    let lossy = || {
        let config = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
        config.filter(|value: &u64| *value != 3)
    };

    // The gap's record stays in flight, and the filter settles a later one.
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", finishing())?;
    let mut consumer = topic.group("g", lossy())?.consumer("m")?;
    store(&topic, 0..2);
    store(&topic, 2..3);
    let _with_gap = consumer.try_recv(1)?.detach();
    store(&topic, 3..5);
    let _later = consumer.try_recv(1)?.detach();
    topic.flush()?;

    let simulator = simulator_on(&disk.restart());
    let topic = simulator.broker().create_topic("t", finishing())?;
    let group = topic.group("g", lossy())?;
    assert_eq!(topic.stats().partitions[0].start, 2);

    let stats = &group.stats().partitions[0];
    assert_eq!((stats.committed, stats.counters.dropped), (2, 2));

    let mut consumer = group.consumer("m")?;
    let batch = consumer.try_recv(1)?;
    assert_eq!((batch.offsets(), batch.gap()), (2..3, 2));
    Ok(())
}

#[test]
fn receive_gets_a_full_batch_from_the_ring_of_a_durable_topic() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config().capacity(4096))?;
    store(&topic, 0..1100);
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    for expected in [0..400, 400..800, 800..1100] {
        let batch = consumer.try_recv(400)?;
        assert!(batch.iter().map(|record| *record).eq(expected));
        batch.ack()?;
    }
    Ok(())
}

//! A lossy reader that fails: what becomes of its gap, and of the record that has failed.

use std::sync::mpsc;

use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, RetryPolicy, Topic,
    TopicConfig,
};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{ORDERS, TestResult, at, consume, problems, secs};

/// A group that keeps at most two waiting records, and has lost the records 0 to 2 of five.
struct AfterGap {
    simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
    consumer: Consumer<u64>,
}

impl AfterGap {
    fn new(backend: Backend, order: DeliveryOrder) -> Result<Self, Error> {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;

        let config = GroupConfig::latest()
            .order(order)
            .overflow(Overflow::DropOldest(2))
            .retry(RetryPolicy::immediate(5))
            .lease(secs(1));
        let group = topic.group("view", config)?;

        topic.publish_batch(&mut Vec::from_iter(0..5))?;
        simulator.run_until_idle();

        Ok(Self {
            consumer: group.consumer("m")?,
            simulator,
            topic,
            group,
        })
    }

    /// Acknowledges the remaining records one at a time, and returns their offsets and gaps.
    fn finish(&mut self) -> Vec<(u64, u64)> {
        let mut received = Vec::new();

        while let Ok(batch) = self.consumer.try_recv(1) {
            received.push((batch.offsets().start, batch.gap()));
            batch.ack().unwrap();
        }
        received
    }
}

fn after_each_gap(test: impl Fn(AfterGap) -> TestResult) {
    for backend in BACKENDS {
        for order in ORDERS {
            println!("{backend:?} backend, {order:?} order");
            test(AfterGap::new(backend, order).unwrap()).unwrap();
        }
    }
}

#[test]
fn gap_is_reported_again_after_each_way_of_not_acknowledging_its_record() {
    let ways: [fn(&mut AfterGap) -> TestResult; 5] = [
        |case| Ok(case.consumer.try_recv(1)?.nack("the reload has failed")?),
        |case| Ok(case.consumer.try_recv(1)?.release()?),
        |case| Ok(case.consumer.try_recv(1).map(drop)?),
        |case| {
            let _expired = case.consumer.try_recv(1)?.detach();
            case.simulator.advance(secs(1));
            Ok(())
        },
        |case| {
            let _fenced = case.consumer.try_recv(1)?.detach();
            case.consumer = case.group.consumer("next")?;
            Ok(())
        },
    ];

    for give_back in ways {
        after_each_gap(|mut case| {
            give_back(&mut case)?;

            assert_eq!(case.finish(), [(3, 3), (4, 0)]);
            Ok(())
        });
    }
}

#[test]
fn gap_of_a_dead_letter_passes_to_the_next_record_and_adds_to_later_losses() {
    after_each_gap(|mut case| {
        let rejection = Failure::reject("the reload has failed");
        case.consumer.try_recv(1)?.nack(rejection)?;

        case.topic.publish_batch(&mut vec![5, 6])?;
        case.simulator.run_until_idle();

        assert_eq!(case.finish(), [(5, 4), (6, 0)]);
        Ok(())
    });
}

#[test]
fn gap_ends_with_the_ack_of_its_record_although_the_rest_of_the_batch_fails() {
    after_each_gap(|mut case| {
        let batch = case.consumer.try_recv(2)?;
        assert_eq!((batch.offsets(), batch.gap()), (3..5, 3));

        batch.settle(3, Ok(()))?;
        batch.nack("the second record has failed")?;

        assert_eq!(case.finish(), [(4, 0)]);
        Ok(())
    });
}

/// Fails the first record of the group `t/display`, and overwrites it before its retry.
fn fail_and_overwrite(
    topic: TopicConfig<u64>,
    group: GroupConfig<u64>,
) -> Result<(Simulator, Group<u64>, Consumer<u64>), Error> {
    let simulator = Simulator::new(1);
    let topic = topic.capacity(4).key_with(|value| *value);
    let topic = simulator.broker().create_topic("t", topic)?;

    let group = topic.group("display", group)?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    consumer.try_recv(1)?.nack("no screen")?;
    topic.publish_batch(&mut Vec::from_iter(1..10))?;

    Ok((simulator, group, consumer))
}

/// Returns the settings of each kind of reader whose records the topic can overwrite.
fn lossy_readers() -> Vec<(TopicConfig<u64>, GroupConfig<u64>)> {
    let mut readers = Vec::new();

    for order in ORDERS {
        let group = GroupConfig::latest().order(order);
        readers.push((TopicConfig::new().overwrite_oldest(), group.clone()));
        readers.push((TopicConfig::new(), group.overflow(Overflow::DropOldest(1))));
    }
    readers
}

#[test]
fn failed_record_that_is_overwritten_becomes_a_dead_letter_that_fails_the_close() -> TestResult {
    for (topic, group) in lossy_readers() {
        let (simulator, group, mut consumer) = fail_and_overwrite(topic, group)?;
        assert_eq!(consume(&mut consumer).last(), Some(&9));

        let dead_letters = group.dead_letters(None, 10)?;
        assert_eq!(dead_letters.len(), 1);
        assert_eq!(dead_letters[0].payload(), None);
        assert_eq!(
            (dead_letters[0].kind(), dead_letters[0].attempts()),
            ("Lost", 1)
        );
        assert!(group.stats().is_consistent());

        assert_eq!(
            problems(simulator.broker().close()),
            "t/display has 1 dead letter (call `GroupConfig::on_dead_letter` if you expect that), \
             and last failed at offset 0 of partition 0: \
             \"the record was lost before its retry: no screen\""
        );
    }
    Ok(())
}

#[test]
fn hook_receives_a_failed_record_that_is_overwritten() -> TestResult {
    for (topic, group) in lossy_readers() {
        let (sender, positions) = mpsc::channel();
        let group = group.on_dead_letter(move |lost| sender.send(lost.position()).unwrap());

        let (simulator, _, mut consumer) = fail_and_overwrite(topic, group)?;
        consume(&mut consumer);

        assert_eq!(Vec::from_iter(positions.try_iter()), [at(0, 0)]);
        simulator.broker().close()?;
    }
    Ok(())
}

#[test]
fn close_reports_a_failed_record_that_is_overwritten_after_its_reader_has_left() -> TestResult {
    let lossy = GroupConfig::latest().overflow(Overflow::DropOldest(1));

    for group in [lossy.clone(), lossy.ephemeral()] {
        let (simulator, _, consumer) = fail_and_overwrite(TopicConfig::new(), group)?;
        drop(consumer);

        let problems = problems(simulator.broker().close());
        assert!(
            problems.starts_with("t/display has 1 dead letter"),
            "{problems}"
        );
    }
    Ok(())
}

#[test]
fn close_says_that_the_hook_needs_a_member_for_a_failed_record_that_is_overwritten() -> TestResult {
    for (topic, group) in lossy_readers() {
        let (simulator, _, consumer) = fail_and_overwrite(topic, group.on_dead_letter(|_| {}))?;
        drop(consumer);

        let problems = problems(simulator.broker().close());
        assert!(
            problems.contains(
                "1 dead letter that its hook has not handled \
                 (only a member calls the hook, so keep one receiving until the close)"
            ),
            "{problems}"
        );
    }
    Ok(())
}

#[test]
fn failed_record_that_a_size_limit_removes_from_the_disk_becomes_a_dead_letter() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let config = TopicConfig::<u64>::new().capacity(4).durable();
    let config = config.max_disk_bytes(1 << 16).overwrite_oldest();
    let topic = simulator.broker().create_topic("t", config)?;

    let retry = RetryPolicy::fixed(2, secs(3600));
    let group = topic.group("display", GroupConfig::latest().retry(retry))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    consumer.recv(1)?.nack("no screen")?;

    let mut random = fastrand::Rng::with_seed(1);
    while topic.stats().partitions[0].start == 0 {
        topic.publish_batch(&mut Vec::from_iter((0..100).map(|_| random.u64(..))))?;
        simulator.advance(secs(1));
    }
    consumer.recv(1)?.ack()?;

    let dead_letters = group.dead_letters(None, 10)?;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(
        (dead_letters[0].position(), dead_letters[0].kind()),
        (at(0, 0), "Lost")
    );
    Ok(())
}

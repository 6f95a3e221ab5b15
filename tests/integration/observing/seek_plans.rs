//! The plan of a seek says what the seek does, and only a plan that still holds is applied.

use std::ops::Range;

use ringlog::admin::{Admin, SeekPlan};
use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, RetryPolicy, StartAt, Topic,
    TopicConfig,
};
use serde_json::json;

use crate::support::local_backends::BACKENDS;
use crate::support::*;

fn counted(group: &Group<u64>) -> (u64, u64) {
    let counters = group.stats().counters;

    (counters.skipped, counters.replayed)
}

fn announced(plan: &SeekPlan) -> (u64, u64) {
    (plan.skipped, plan.replayed)
}

fn retrying(order: DeliveryOrder) -> GroupConfig<u64> {
    let retry = RetryPolicy::fixed(5, secs(3600));

    GroupConfig::earliest().order(order).retry(retry)
}

/// Settles all available records, and fails the offsets 3 and 6.
fn process(consumer: &mut Consumer<u64>) {
    while let Ok(batch) = consumer.try_recv(1) {
        match batch.offsets().start {
            3 | 6 => batch.nack("unavailable").unwrap(),
            _ => batch.ack().unwrap(),
        }
    }
}

#[test]
fn plan_has_the_counters_of_its_seek_for_every_target() {
    for backend in BACKENDS {
        each_order(|order| {
            let simulator = backend.simulator();
            let admin = Admin::new(simulator.broker());
            let config = backend.config().partitions(3).key_with(|value| value % 4);
            let config = config.retention(RetentionPolicy::Recent).timestamps();
            let topic = simulator.broker().create_topic("t", config)?;

            for value in 0..12 {
                simulator.advance(secs(1));
                topic.publish_to(0, value)?;
                topic.publish_to(1, value)?;
            }
            simulator.run_until_idle();

            let middle = admin.records("t", 0, Some(5), 1)?.records[0].timestamp;
            let middle = middle.unwrap();
            let mut seeks = vec![
                (None, StartAt::Earliest),
                (None, StartAt::Latest),
                (None, StartAt::LastN(4)),
                (None, StartAt::Time(middle)),
                (None, StartAt::Time(middle.saturating_sub(secs(86_400)))),
                (None, StartAt::Time(middle.saturating_add(secs(86_400)))),
            ];
            seeks.extend((0..=12).map(|offset| (Some(1), StartAt::Offset(offset))));

            for (index, (partition, to)) in seeks.into_iter().enumerate() {
                let [planned, direct] = ["planned", "direct"].map(|it| format!("{it}-{index}"));
                let groups = [&planned, &direct].map(|name| {
                    let group = topic.group(name, retrying(order)).unwrap();
                    process(&mut group.consumer("m").unwrap());
                    group
                });

                let plan = admin.plan_seek("t", &planned, partition, to)?;
                assert_eq!(counted(&groups[0]), (0, 0));
                assert_eq!(admin.apply_seek("t", &planned, &plan)?, plan);
                let positions = admin.seek("t", &direct, partition, to)?;

                let offsets = plan.partitions.iter().map(|it| at(it.partition, it.offset));
                assert!(offsets.eq(positions), "{to:?}");
                for group in &groups {
                    assert_eq!(counted(group), announced(&plan), "{backend:?} {to:?}");
                }
            }
            Ok(())
        });
    }
}

/// The group `g` of the topic `t`, which keeps the last eight records of each of two partitions.
struct Small {
    consumer: Consumer<u64>,
    group: Group<u64>,
    topic: Topic<u64>,
    admin: Admin,
    _simulator: Simulator,
}

impl Small {
    fn new(group: GroupConfig<u64>) -> Result<Self, Error> {
        Self::with(TopicConfig::new().retention(RetentionPolicy::Recent), group)
    }

    fn with(topic: TopicConfig<u64>, group: GroupConfig<u64>) -> Result<Self, Error> {
        let simulator = Simulator::new(0);
        let config = topic.partitions(2).capacity(8);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", group)?;

        Ok(Self {
            consumer: group.consumer("m")?,
            group,
            topic,
            admin: Admin::new(simulator.broker()),
            _simulator: simulator,
        })
    }

    fn publish_and_process(&mut self, partition: u32, count: u64) {
        for value in 0..count {
            self.topic.publish_to(partition, value).unwrap();
            process(&mut self.consumer);
        }
    }

    fn plan(&self, partition: Option<u32>, to: StartAt) -> Result<SeekPlan, Error> {
        self.admin.plan_seek("t", "g", partition, to)
    }

    fn apply(&self, plan: &SeekPlan) -> Result<SeekPlan, Error> {
        self.admin.apply_seek("t", "g", plan)
    }

    #[track_caller]
    fn assert_outdated(&self, plan: &SeekPlan) {
        let before = self.group.stats().partitions;
        let error = self.apply(plan).unwrap_err();

        assert!(matches!(error, Error::OutdatedSeekPlan { .. }), "{error}");
        assert_eq!(self.group.stats().partitions, before);
    }
}

#[test]
fn plan_keeps_or_skips_the_waiting_records_that_the_log_has_lost() -> TestResult {
    for (to, skipped) in [
        (StartAt::Earliest, 0),
        (StartAt::Offset(3), 0),
        (StartAt::Offset(4), 1),
        (StartAt::Offset(12), 2),
    ] {
        let mut small = Small::new(retrying(DeliveryOrder::Shared))?;
        small.publish_and_process(0, 20);

        let plan = small.plan(Some(0), to)?;
        small.apply(&plan)?;
        assert_eq!(announced(&plan), (skipped, 8), "{to:?}");
        assert_eq!(counted(&small.group), (skipped, 8), "{to:?}");
    }
    Ok(())
}

#[test]
fn plan_whose_offset_is_removed_is_outdated_unless_it_is_for_the_earliest_record() -> TestResult {
    let mut small = Small::new(retrying(DeliveryOrder::Shared))?;
    small.publish_and_process(0, 3);
    let to_offset = small.plan(Some(0), StartAt::Offset(0))?;
    let to_earliest = small.plan(Some(0), StartAt::Earliest)?;

    small.publish_and_process(0, 7);
    small.assert_outdated(&to_offset);
    assert_eq!(small.apply(&to_earliest)?.partitions[0].offset, 2);
    Ok(())
}

#[test]
fn plan_that_only_skips_repeats_nothing_once_the_group_has_passed_it() -> TestResult {
    let replayable = TopicConfig::new().retention(RetentionPolicy::Recent);

    for config in [TopicConfig::new(), replayable] {
        let mut small = Small::with(config, GroupConfig::earliest())?;
        let plan = small.plan(None, StartAt::Latest)?;

        small.publish_and_process(1, 2);
        small.topic.publish_to(1, 2)?;
        let in_flight = small.consumer.try_recv(1)?.detach();

        let done = small.apply(&plan)?;
        assert_eq!([announced(&done), counted(&small.group)], [(0, 0); 2]);
        assert_eq!(done.partitions[1].offset, 2);

        in_flight.ack()?;
        assert_eq!(small.group.stats().unacked, 0);
    }
    Ok(())
}

#[test]
fn plan_that_only_skips_leaves_the_later_records_as_they_are() -> TestResult {
    for backend in BACKENDS {
        for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
            let simulator = backend.simulator();
            let admin = Admin::new(simulator.broker());
            let topic = simulator.broker().create_topic("t", backend.config())?;
            let group = topic.group("g", retrying(order))?;
            let stage = GroupConfig::earliest().after(["g"]).order_only();
            let stage = topic.group("stage", stage)?;
            let mut consumer = group.consumer("m")?;
            let publish = |values: Range<u64>| {
                topic.publish_batch(&mut values.collect()).unwrap();
                simulator.run_until_idle();
            };

            // The handler of offset 0 hangs, and offset 3 waits for a retry.
            publish(0..5);
            let hung = consumer.try_recv(1)?.detach();
            process(&mut consumer);
            let plan = admin.plan_seek("t", "g", None, StartAt::Latest)?;

            publish(5..9);
            process(&mut consumer);
            let done = admin.apply_seek("t", "g", &plan)?;
            assert_eq!([announced(&done), counted(&group)], [(2, 0); 2]);
            assert!(hung.ack().is_err());
            assert_eq!(consume(&mut consumer), [0; 0]);

            let retries = group.retries(0, 0, 9)?;
            let waiting = retries.iter().map(|it| (it.position, it.failed_attempts));
            assert_eq!(Vec::from_iter(waiting), [(at(0, 6), 1)]);

            simulator.advance(secs(3600));
            assert_eq!(consume(&mut consumer), [6]);
            simulator.run_until_idle();
            assert_eq!(consume(&mut stage.consumer("m")?), [1, 2, 4, 5, 6, 7, 8]);
        }
    }
    Ok(())
}

#[test]
fn plan_that_only_skips_can_end_inside_a_batch() -> TestResult {
    let mut small = Small::with(TopicConfig::new(), GroupConfig::earliest())?;
    let publish = |value| small.topic.publish_to(0, value).unwrap();
    publish(0);
    publish(1);
    let plan = small.plan(Some(0), StartAt::Offset(1))?;

    publish(2);
    let first = small.consumer.try_recv(2)?.detach();
    small.consumer.try_recv(1)?.ack()?;

    assert_eq!(announced(&small.apply(&plan)?), (1, 0));
    assert_eq!(small.group.stats().unacked, 1);

    first.ack()?;
    assert_eq!(small.group.stats().unacked, 0);
    assert_eq!(small.group.stats().counters.acked, 2);
    Ok(())
}

#[test]
fn plan_counts_the_redrives_that_its_seek_cancels() -> TestResult {
    let cancelled = |plan: &SeekPlan| json!(plan)["cancelled_redrives"].clone();

    for later_records in [0, 1] {
        let mut small = Small::new(retrying(DeliveryOrder::Shared))?;
        small.topic.publish_to(0, 0)?;
        small.consumer.try_recv(1)?.nack(Failure::reject("no"))?;
        let early = small.plan(None, StartAt::Latest)?;

        _ = small.group.redrive(dead_letter_ids(&small.group))?;
        let redriven = small.consumer.try_recv(1)?.detach();
        small.assert_outdated(&early);

        let plan = small.plan(None, StartAt::Latest)?;
        small.publish_and_process(0, later_records);
        let done = small.apply(&plan)?;
        assert_eq!([cancelled(&plan), cancelled(&done)], [1, 1]);

        assert!(redriven.ack().is_err());
        assert_eq!(consume(&mut small.consumer), [0; 0]);
        assert_eq!(small.group.stats().dead_letters, 1);
    }
    Ok(())
}

#[test]
fn seek_among_waiting_records_is_not_refused_as_a_move_backward() -> TestResult {
    let mut small = Small::with(TopicConfig::new(), retrying(DeliveryOrder::Shared))?;
    small.publish_and_process(0, 8);

    let refusal = |offset| {
        let result = small.plan(Some(0), StartAt::Offset(offset));
        result.unwrap_err().to_string()
    };
    assert!(refusal(2).contains("cannot move backward"));

    let forward = refusal(5);
    assert!(!forward.contains("backward"), "{forward}");
    assert!(forward.contains("wait for a retry"), "{forward}");
    assert!(forward.contains("offset 8 or later"), "{forward}");
    Ok(())
}

#[test]
fn plan_is_outdated_if_it_would_skip_more_records() -> TestResult {
    let mut small = Small::new(GroupConfig::earliest())?;
    small.publish_and_process(1, 2);
    small.topic.publish_to(0, 7)?;
    let plan = small.plan(None, StartAt::Latest)?;

    small.group.seek(1, StartAt::Earliest)?;
    small.assert_outdated(&plan);
    Ok(())
}

#[test]
fn plan_for_the_offset_store_has_the_counters_of_its_seek() -> TestResult {
    let store = ringlog::store::MemoryOffsetStore::new();
    let mut small = Small::new(GroupConfig::earliest().offset_store(store))?;
    small.publish_and_process(0, 1);
    small.group.save_offsets()?;
    small.publish_and_process(0, 2);

    let plan = small.plan(None, StartAt::Committed)?;
    small.apply(&plan)?;
    assert_eq!([announced(&plan), counted(&small.group)], [(0, 2); 2]);
    Ok(())
}

#[test]
fn plan_is_refused_as_its_seek_would_be() -> TestResult {
    let mut small = Small::with(TopicConfig::new(), GroupConfig::earliest())?;
    small.publish_and_process(0, 2);

    assert_eq!(invalid_field(small.plan(None, StartAt::Earliest)), "seek");
    assert_eq!(
        invalid_field(small.plan(None, StartAt::Offset(2))),
        "partition"
    );

    let beyond = small.plan(Some(0), StartAt::Offset(3));
    assert!(matches!(beyond, Err(Error::OffsetOutOfRange { .. })));
    let unknown = small.plan(Some(2), StartAt::Latest);
    assert!(matches!(unknown, Err(Error::PartitionNotFound(2))));

    let mut plan = small.plan(None, StartAt::Latest)?;
    plan.partitions[1].partition = 2;
    assert!(matches!(
        small.apply(&plan),
        Err(Error::PartitionNotFound(2))
    ));
    plan.partitions.reverse();
    assert_eq!(invalid_field(small.apply(&plan)), "plan");
    Ok(())
}

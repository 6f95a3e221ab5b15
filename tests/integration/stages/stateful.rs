//! The members of a stage keep the partitions from which they have built their state.

use ringlog::config::{Assignor, MemberConfig};
use ringlog::testing::Simulator;
use ringlog::{Consumer, DeliveryOrder, Error, Group, GroupConfig, StartAt, Topic, TopicConfig};

use crate::support::{TestResult, consume, each_driver, invalid_field, millis};

struct Stage {
    group: Group<u64>,
    topic: Topic<u64>,
    simulator: Simulator,
}

impl Stage {
    fn new(partitions: u32, config: GroupConfig<u64>) -> Result<Self, Error> {
        let simulator = Simulator::new(1);
        let topic = TopicConfig::new().partitions(partitions);
        let topic = simulator.broker().create_topic("t", topic)?;

        Ok(Self {
            group: topic.group("g", config)?,
            topic,
            simulator,
        })
    }

    /// Publishes a record to each of the `partitions`, and lets `consumer` receive those.
    fn feed(&self, consumer: &mut Consumer<u64>, partitions: &[u32]) {
        for &partition in partitions {
            self.topic.publish_to(partition, 0).unwrap();
        }

        assert_eq!(consume(consumer).len(), partitions.len());
    }
}

/// Returns each member as its name and its partitions, such as `a[0, 2]`.
fn assignment(group: &Group<u64>) -> String {
    let members = group.stats().members;
    let mut all = Vec::from_iter(
        members
            .iter()
            .map(|m| format!("{}{:?}", m.name, m.partitions)),
    );

    all.sort();
    all.join(" ")
}

#[test]
fn join_that_would_take_a_used_partition_is_refused_and_changes_nothing() {
    each_driver(|fixture| {
        let topic = fixture.topic(TopicConfig::new().partitions(4));
        let group = topic.group("g", GroupConfig::stage())?;
        let first = fixture.join(&group, "a");

        topic.publish_to(3, 30)?;
        fixture.run();

        let error = group.consumer("b").unwrap_err().to_string();
        assert!(
            error.contains("partition 3 of stage `g` from member `a`"),
            "{error}"
        );
        assert!(error.contains("`GroupConfig::stateless`"), "{error}");
        assert_eq!(assignment(&group), "a[0, 1, 2, 3]");

        // The attempt has briefly taken this partition, which the member had not used.
        topic.publish_to(1, 10)?;
        fixture.run();
        assert_eq!(first.values(), [30, 10]);
        Ok(())
    });
}

#[test]
fn record_in_flight_or_failed_counts_as_received() -> TestResult {
    let stage = Stage::new(2, GroupConfig::stage())?;
    let mut first = stage.group.consumer("a")?;
    stage.topic.publish_to(1, 0)?;

    let batch = first.try_recv(1)?;
    assert_eq!(invalid_field(stage.group.consumer("b")), "member");

    batch.nack("bad")?;
    let fixed = MemberConfig::new("b").partitions([1]);
    assert_eq!(invalid_field(stage.group.consumer(fixed)), "member");
    Ok(())
}

#[test]
fn member_can_join_for_partitions_that_are_unused() -> TestResult {
    let stage = Stage::new(2, GroupConfig::stage())?;
    let mut first = stage.group.consumer("a")?;
    stage.feed(&mut first, &[0]);

    let mut second = stage.group.consumer("b")?;
    stage.feed(&mut second, &[1]);

    let _standby = stage.group.consumer("c")?;
    assert_eq!(assignment(&stage.group), "a[0] b[1] c[]");
    Ok(())
}

#[test]
fn pause_lets_all_members_join_before_a_backlog_is_read() -> TestResult {
    let stage = Stage::new(2, GroupConfig::stage())?;
    stage.topic.publish_to(1, 0)?;

    stage.group.pause();
    for name in ["a", "b"] {
        stage.group.subscribe(name, |_| Ok(()))?;
        stage.simulator.run_until_idle();
    }
    stage.group.resume();
    stage.simulator.run_until_idle();

    assert_eq!(assignment(&stage.group), "a[0] b[1]");
    assert_eq!(stage.group.lag()?, 0);
    Ok(())
}

#[test]
fn standby_takes_over_and_a_new_one_can_join() -> TestResult {
    let stage = Stage::new(1, GroupConfig::stage())?;
    let mut first = stage.group.consumer("a")?;
    stage.feed(&mut first, &[0]);
    let mut standby = stage.group.consumer("b")?;

    drop(first);
    stage.feed(&mut standby, &[0]);

    let _next = stage.group.consumer("c")?;
    assert_eq!(assignment(&stage.group), "b[0] c[]");
    Ok(())
}

#[test]
fn replacement_gets_the_partitions_of_the_member_that_has_left() -> TestResult {
    for assignor in [Assignor::RoundRobin, Assignor::Range] {
        let stage = Stage::new(3, GroupConfig::stage().assignor(assignor))?;
        let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| stage.group.consumer(name).unwrap());
        stage.feed(&mut a, &[0]);
        stage.feed(&mut b, &[1]);
        stage.feed(&mut c, &[2]);

        // The assignor alone would now move partition 1 or 2 as well.
        drop(a);
        assert_eq!(assignment(&stage.group), "b[0, 1] c[2]");

        let _replacement = stage.group.consumer("d")?;
        assert_eq!(assignment(&stage.group), "b[1] c[2] d[0]");
    }
    Ok(())
}

#[test]
fn stalled_member_gets_its_fixed_partition_back() -> TestResult {
    let stage = Stage::new(2, GroupConfig::stage().lease(millis(10)))?;
    let mut fixed = stage
        .group
        .consumer(MemberConfig::new("a").partitions([0]))?;
    let mut other = stage.group.consumer("b")?;
    stage.feed(&mut fixed, &[0]);

    for _ in 0..3 {
        stage.simulator.advance(millis(6));
        stage.feed(&mut other, &[1]);
    }
    stage.feed(&mut other, &[0]);

    stage.feed(&mut fixed, &[0]);
    assert_eq!(assignment(&stage.group), "a[0] b[1]");
    Ok(())
}

#[test]
fn partitions_of_other_groups_move_at_a_join() -> TestResult {
    for config in [
        GroupConfig::stage().stateless(),
        GroupConfig::stage().order(DeliveryOrder::Shared),
        GroupConfig::earliest().halt_on_failure(),
        GroupConfig::earliest(),
    ] {
        let stage = Stage::new(2, config)?;
        let mut first = stage.group.consumer("a")?;
        stage.feed(&mut first, &[0, 1]);

        let mut second = stage.group.consumer("b")?;
        stage.feed(&mut second, &[1]);
    }
    Ok(())
}

#[test]
fn stage_that_starts_late_on_purpose_still_keeps_its_partitions() -> TestResult {
    let stage = Stage::new(2, GroupConfig::stage().start(StartAt::Latest))?;
    let mut first = stage.group.consumer("a")?;
    stage.feed(&mut first, &[1]);

    assert_eq!(invalid_field(stage.group.consumer("b")), "member");
    Ok(())
}

#[test]
fn group_that_follows_the_first_member_is_told_to_be_created_before_it() -> TestResult {
    for config in [GroupConfig::stage(), GroupConfig::earliest()] {
        let stage = Stage::new(1, GroupConfig::stage())?;
        stage.topic.publish(1)?;
        let _first = stage.group.consumer("a")?;

        let error = stage.topic.group("late", config).unwrap_err().to_string();

        assert!(
            error.contains("create all groups before the first member"),
            "{error}"
        );
        assert!(!error.contains("Latest"), "{error}");
    }
    Ok(())
}

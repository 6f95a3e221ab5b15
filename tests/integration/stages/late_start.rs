//! Stages and first groups that are created after their topic has removed records.

use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::table::{Table, TableConfig};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{Consumer, Error, GroupConfig, StartAt, Topic, TopicConfig};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{CAPACITIES, TestResult, consume, invalid_field, secs};

/// Returns a topic of this capacity to which the values below `end` have been published.
fn topic_with(
    simulator: &Simulator,
    backend: Backend,
    capacity: u64,
    end: u64,
) -> Result<Topic<u64>, Error> {
    let config = backend.config().capacity(capacity as usize);
    let topic = simulator.broker().create_topic("t", config)?;

    for value in 0..end {
        topic.publish(value)?;
    }
    simulator.run_until_idle();
    Ok(topic)
}

#[test]
fn stage_is_refused_once_the_ring_has_overwritten_a_record() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = Simulator::new(1);
        let topic = topic_with(&simulator, Backend::Memory, capacity, capacity + 7)?;

        let error = topic.group("engine", GroupConfig::stage()).unwrap_err();
        let message = error.to_string();
        assert!(message.contains("would miss 7 records"), "{message}");
        assert!(message.contains("`GroupConfig::start`"), "{message}");
        assert_eq!(invalid_field(topic.consumer(GroupConfig::stage())), "start");

        // No group is left to hold up the publishers or to fail the close.
        assert_eq!(topic.group_names(), [""; 0]);
        for value in 0..=capacity {
            topic.try_publish(value)?;
        }
        simulator.broker().close()?;
    }
    Ok(())
}

#[test]
fn stage_receives_every_record_of_a_ring_that_is_exactly_full() -> TestResult {
    for backend in BACKENDS {
        for capacity in CAPACITIES {
            let simulator = backend.simulator();
            let topic = topic_with(&simulator, backend, capacity, capacity)?;

            let mut engine = topic.consumer(GroupConfig::stage())?;
            assert_eq!(consume(&mut engine), Vec::from_iter(0..capacity));
        }
    }
    Ok(())
}

#[test]
fn stage_with_a_start_joins_a_running_topic() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = topic_with(&simulator, Backend::Memory, 3, 10)?;

    let mut earliest = topic.consumer(GroupConfig::stage().start(StartAt::Earliest))?;
    assert_eq!(consume(&mut earliest), [7, 8, 9]);

    let latest = topic.group("latest", GroupConfig::stage().start(StartAt::Latest))?;
    assert_eq!(latest.lag()?, 0);

    // Declaring the existing group again creates nothing, so nothing is checked.
    topic.group("latest", GroupConfig::stage())?;
    Ok(())
}

#[test]
fn refusal_counts_the_records_of_all_partitions_and_removes_none() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().partitions(3).capacity(1);
    let topic = simulator.broker().create_topic("t", config)?;

    for partition in [0, 1, 1, 2, 2, 2] {
        topic.publish_to(partition, partition.into())?;
    }

    let error = topic.group("late", GroupConfig::stage()).unwrap_err();
    assert!(
        error.to_string().contains("would miss 3 records"),
        "{error}"
    );

    let from_oldest = GroupConfig::stage().start(StartAt::Earliest);
    let mut remaining = consume(&mut topic.consumer(from_oldest)?);
    remaining.sort_unstable();
    assert_eq!(remaining, [0, 1, 2]);
    Ok(())
}

#[test]
fn late_stage_of_a_durable_topic_reads_the_overwritten_records_from_disk() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let topic = topic_with(&simulator, Backend::Disk, 8, 100)?;

    let engine = topic.group("engine", GroupConfig::stage())?;
    assert_eq!(consume(&mut engine.consumer("m")?), Vec::from_iter(0..100));
    Ok(())
}

#[test]
fn after_retention_only_a_stored_stage_resumes() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let (simulator, topic) = open_with_retention(&disk)?;
    let mut engine = topic.group("engine", GroupConfig::stage())?.consumer("m")?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    simulator.run_until_idle();
    consume(&mut engine);
    drop(engine);

    topic.publish(3)?;
    simulator.advance(secs(60));
    assert_eq!(topic.stats().partitions[0].start, 3);
    assert_eq!(
        invalid_field(topic.group("late", GroupConfig::stage())),
        "start"
    );
    simulator.broker().close()?;

    // If the refused group had been stored, it would now resume.
    let (_simulator, topic) = open_with_retention(&disk.restart())?;
    assert_eq!(
        invalid_field(topic.group("late", GroupConfig::stage())),
        "start"
    );

    let engine = topic.group("engine", GroupConfig::stage())?;
    assert_eq!(consume(&mut engine.consumer("m")?), [3]);
    Ok(())
}

/// Opens a durable topic that removes the records that no group needs.
fn open_with_retention(disk: &SimulatedDisk) -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new())?;
    let config = Backend::Disk.config().retention(RetentionPolicy::Unacked);
    let topic = simulator.broker().create_topic("t", config)?;
    Ok((simulator, topic))
}

/// Lets a stage read 100 of 400 records and a stored group read all, and restarts the broker.
fn restart_with_unread_records(
    join: fn(&Topic<u64>) -> Result<Consumer<u64>, Error>,
) -> Result<(Simulator, Topic<u64>), Error> {
    let disk = SimulatedDisk::new(1);
    let (simulator, topic) = open_with_retention(&disk)?;
    let mut stage = join(&topic)?;
    let journal = topic.group("journal", GroupConfig::stage())?;
    journal.subscribe("m", |_| Ok(()))?;

    topic.publish_batch(&mut Vec::from_iter(0..100))?;
    simulator.run_until_idle();
    assert_eq!(consume(&mut stage).len(), 100);

    topic.publish_batch(&mut Vec::from_iter(100..400))?;
    drop(stage);
    simulator.advance(secs(60));
    simulator.broker().close()?;

    open_with_retention(&disk.restart())
}

#[test]
fn refusal_of_a_stage_that_a_durable_topic_does_not_store_advises_a_named_group() -> TestResult {
    let join = |topic: &Topic<u64>| topic.consumer(GroupConfig::stage().ephemeral());
    let (_simulator, topic) = restart_with_unread_records(join)?;

    let unnamed = topic.consumer(GroupConfig::stage()).unwrap_err();
    let ephemeral = topic.group("engine", GroupConfig::stage().ephemeral());
    for error in [unnamed, ephemeral.unwrap_err()] {
        assert!(error.to_string().contains("`Topic::group`"), "{error}");
    }

    // A named group is stored, so it needs only a start.
    let named = topic.group("engine", GroupConfig::stage()).unwrap_err();
    assert!(!named.to_string().contains("`Topic::group`"), "{named}");

    // A start alone would hide that retention has removed the unread records.
    let with_start = GroupConfig::stage().ephemeral().start(StartAt::Earliest);
    let mut with_start = topic.consumer(with_start)?;
    assert!(consume(&mut with_start).is_empty());
    Ok(())
}

#[test]
fn named_stage_with_a_start_receives_its_unread_records_after_a_restart() -> TestResult {
    let join = |topic: &Topic<u64>| {
        let config = GroupConfig::stage().start(StartAt::Earliest);
        topic.group("engine", config)?.consumer("m")
    };
    let (simulator, topic) = restart_with_unread_records(join)?;

    let mut stage = join(&topic)?;
    simulator.run_until_idle();
    assert_eq!(consume(&mut stage), Vec::from_iter(100..400));
    Ok(())
}

#[test]
fn first_group_is_refused_once_the_ring_has_overwritten_a_record() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = Simulator::new(1);
        let topic = topic_with(&simulator, Backend::Memory, capacity, capacity + 7)?;

        let error = topic.group("billing", GroupConfig::earliest()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid start: group `billing` would miss 7 records that topic `t` has already \
             removed. Create the topic's first group before the first publish. If the topic may \
             overwrite records that no group has read, call `TopicConfig::retention` with \
             `RetentionPolicy::Recent`"
        );

        // A refused group does not count as the first.
        let without_clone = GroupConfig::without_clone(StartAt::Earliest);
        assert_eq!(invalid_field(topic.consumer(without_clone)), "start");

        let table = Table::new(&topic, "table", TableConfig::new(8, |n: &u64| n % 8));
        assert_eq!(invalid_field(table), "start");

        // Publishing to no subscriber is not an error.
        assert_eq!(topic.group_names(), [""; 0]);
        simulator.broker().close()?;
    }
    Ok(())
}

#[test]
fn first_group_receives_every_record_that_the_ring_or_the_disk_has() -> TestResult {
    for (backend, end) in [(Backend::Memory, 8), (Backend::Disk, 100)] {
        let simulator = backend.simulator();
        let topic = topic_with(&simulator, backend, 8, end)?;

        let mut first = topic.consumer(GroupConfig::earliest())?;
        assert_eq!(consume(&mut first), Vec::from_iter(0..end));
    }
    Ok(())
}

#[test]
fn late_first_group_is_accepted_if_a_setting_allows_the_loss() -> TestResult {
    let (default, earliest) = (TopicConfig::<u64>::new, GroupConfig::earliest);

    for (topic, group) in [
        (default().retention(RetentionPolicy::Recent), earliest()),
        (default().overwrite_oldest(), earliest()),
        (default().max_age(secs(60)), earliest()),
        (default(), earliest().start(StartAt::Earliest)),
        (default(), GroupConfig::new(StartAt::LastN(3))),
    ] {
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", topic.capacity(3))?;
        topic.publish_batch(&mut Vec::from_iter(0..10))?;

        assert_eq!(consume(&mut topic.consumer(group)?), [7, 8, 9]);
    }
    Ok(())
}

#[test]
fn later_group_starts_at_the_oldest_record_that_remains() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = topic_with(&simulator, Backend::Memory, 3, 10)?;
    topic.group("first", GroupConfig::latest())?;

    let mut later = topic.consumer(GroupConfig::earliest())?;
    assert_eq!(consume(&mut later), [7, 8, 9]);
    Ok(())
}

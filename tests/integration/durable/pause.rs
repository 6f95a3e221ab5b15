//! An operator's pause of a stored group.

use std::fs;
use std::path::Path;

use ringlog::admin::{Admin, Health};
use ringlog::durable::Directory;
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, Error, Group, GroupConfig, Topic};

use super::{DATA_FILE, config, crash, open, salvage_with_stale_rows, simulator_on, store};
use crate::support::*;

fn declare(broker: &Broker) -> Result<(Topic<u64>, Group<u64>), Error> {
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;

    Ok((topic, group))
}

/// Starts the program on a directory, and returns whether its group withholds a new record.
fn starts_paused(directory: impl AsRef<Path>) -> Result<bool, Error> {
    let broker = Broker::open(directory.as_ref())?;
    let (topic, group) = declare(&broker)?;
    store(&topic, [7]);

    let is_paused = consume(&mut group.consumer("m")?).is_empty();
    assert_eq!(group.stats().paused, is_paused);

    broker.close()?;
    Ok(is_paused)
}

#[test]
fn pause_and_resume_survive_a_crash_as_soon_as_they_return() -> TestResult {
    let mut disk = SimulatedDisk::new(0);
    let broker = open(&disk);
    declare(&broker)?;
    Admin::new(&broker).pause("t", "g")?;

    let broker = crash(broker, &mut disk);
    let (topic, group) = declare(&broker)?;
    let mut consumer = group.consumer("m")?;
    store(&topic, 0..5);
    assert_eq!(consume(&mut consumer), [0; 0]);

    Admin::new(&broker).resume("t", "g")?;
    assert_eq!(consume(&mut consumer), [0, 1, 2, 3, 4]);

    let broker = crash(broker, &mut disk);
    assert!(!declare(&broker)?.1.stats().paused);
    Ok(())
}

#[test]
fn pause_survives_restarts_a_backup_a_compaction_and_a_salvage() -> TestResult {
    let [directory, backups, salvaged] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let backup = backups.path().join("copy");

    let broker = Broker::open(&directory)?;
    declare(&broker)?;
    Admin::new(&broker).pause("t", "g")?;
    broker.backup(&backup, |_| {})?;
    broker.close()?;

    assert!(starts_paused(&backup)?);
    assert!(starts_paused(&directory)?);
    assert!(starts_paused(&directory)?);

    Directory::compact(&directory, |_| {})?;
    assert!(starts_paused(&directory)?);

    let _ = Directory::salvage(&directory, &salvaged, |_| {})?;
    assert!(starts_paused(&salvaged)?);
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_keeps_a_pause_that_was_the_last_change_before_a_crash() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory)?;
    declare(&broker)?.0.flush()?;
    Admin::new(&broker).pause("t", "g")?;

    let (salvaged, _) = salvage_with_stale_rows(directory.path(), &[]);
    assert!(starts_paused(&salvaged)?);
    Ok(())
}

#[test]
fn pause_ends_with_a_resume_or_with_its_group_even_for_a_salvage() -> TestResult {
    for deletes_group in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let broker = Broker::open(&directory)?;
        declare(&broker)?;
        Admin::new(&broker).pause("t", "g")?;
        broker.close()?;
        let earlier = fs::read(directory.path().join(DATA_FILE)).unwrap();

        let broker = Broker::open(&directory)?;
        let (topic, group) = declare(&broker)?;
        if deletes_group {
            group.delete()?;
            topic.group("g", GroupConfig::earliest())?;
        } else {
            Admin::new(&broker).resume("t", "g")?;
        }
        broker.close()?;

        let (salvaged, _) = salvage_with_stale_rows(directory.path(), &earlier);
        assert!(!starts_paused(&salvaged)?);
        assert!(!starts_paused(&directory)?);
    }
    Ok(())
}

#[test]
fn directory_of_a_stopped_program_is_paused_and_resumed() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    assert!(!starts_paused(&directory)?);

    Admin::open(&directory)?.pause("t", "g")?;
    assert!(starts_paused(&directory)?);

    let admin = Admin::open(&directory)?;
    let summary = admin.group("t", "g")?.summary;
    assert_eq!((summary.paused, summary.health), (true, Health::Paused));
    assert!(matches!(
        admin.pause("t", "x"),
        Err(Error::GroupNotFound(_))
    ));

    admin.resume("t", "g")?;
    drop(admin);
    assert!(!starts_paused(&directory)?);
    Ok(())
}

#[test]
fn program_neither_ends_the_pause_of_an_operator_nor_stores_its_own() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory)?;
    let admin = Admin::new(&broker);
    let (_, group) = declare(&broker)?;

    admin.pause("t", "g")?;
    group.pause();
    group.resume();
    assert!(group.stats().paused);

    group.pause();
    admin.resume("t", "g")?;
    assert!(!group.stats().paused);

    group.pause();
    broker.close()?;
    assert!(matches!(admin.pause("t", "g"), Err(Error::Closed)));
    assert!(!starts_paused(&directory)?);
    Ok(())
}

/// The pause outlasts the process, so every close would otherwise take its whole timeout.
#[test]
fn close_does_not_wait_for_the_backlog_of_a_stored_pause() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(0));
    let broker = simulator.broker();
    let (topic, group) = declare(broker)?;

    Admin::new(broker).pause("t", "g")?;
    group.subscribe("m", |_| Ok(()))?;
    store(&topic, 0..5);

    let start = simulator.now();
    broker.close_timeout(secs(600))?;
    assert!(simulator.now() < start.saturating_add(secs(1)));
    Ok(())
}

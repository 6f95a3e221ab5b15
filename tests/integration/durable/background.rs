//! Dead letters whose payloads a job reads from the disk, because a task has failed their records.

use std::collections::HashSet;
use std::sync::mpsc;
use std::thread;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::config::BrokerConfig;
use ringlog::testing::SimulatedDisk;
use ringlog::time::ManualClock;
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Failure, GroupConfig, Overflow, PublishErrorKind,
    Receipt, RecvError, Topic,
};

use super::{config, store, take};
use crate::support::fixtures::{HandleOwner, with_watchdog};
use crate::support::{CloseResultExt, WATCHDOG};

/// The number of records in the topic. The first half of them is only on disk.
const RECORDS: u64 = 100;

/// Opens a broker whose writer stays asleep, and whose close never times out.
fn open(disk: &SimulatedDisk) -> Result<(Broker, Topic<u64>), Error> {
    let settings = BrokerConfig::new().clock(ManualClock::new());
    let broker = Broker::open_with_config(disk.storage().cache_bytes(0), settings)?;
    let topic = broker.create_topic("t", config().capacity(8))?;

    Ok((broker, topic))
}

fn shared() -> GroupConfig<u64> {
    GroupConfig::earliest().order(DeliveryOrder::Shared)
}

/// Fills the topic, and returns receipts for its first `count` records. It acknowledges the others,
/// so the group has no copy of those left.
fn hold_first(topic: &Topic<u64>, consumer: &mut Consumer<u64>, count: u64) -> Vec<Receipt> {
    let mut receipts = Vec::new();

    for value in 0..RECORDS {
        store(topic, [value]);
        let batch = block_on(consumer.recv_async(1)).unwrap();

        if value < count {
            receipts.push(batch.detach());
        } else {
            batch.ack().unwrap();
        }
    }

    topic.flush().unwrap();
    receipts
}

/// Rejects the records, and returns when their job waits for the disk.
fn reject_while_paused(disk: &SimulatedDisk, receipts: Vec<Receipt>) {
    disk.pause_reads();
    for receipt in receipts {
        receipt.nack(Failure::reject("no")).unwrap();
    }
    disk.wait_for_paused_read();
}

#[test]
fn close_waits_for_the_dead_letter_of_a_consumer_that_has_left() {
    with_watchdog(WATCHDOG, || {
        let disk = SimulatedDisk::new(1);
        let (broker, topic) = open(&disk)?;
        let mut consumer = topic.group("g", shared())?.consumer("m")?;
        reject_while_paused(&disk, hold_first(&topic, &mut consumer, 1));
        drop(consumer);

        let mut close = Box::pin(broker.close_async());
        assert!((&mut close).now_or_never().is_none());
        disk.resume_reads();
        assert!(block_on(close).report().is_drained());

        let (_broker, topic) = open(&disk)?;
        let group = topic.group("g", shared())?;
        assert_eq!(group.lag()?, 0);
        assert_eq!(group.dead_letters(None, usize::MAX)?[0].payload(), Some(&0));
        Ok(())
    });
}

#[test]
fn close_waits_for_the_hook_of_an_ephemeral_group_that_is_gone() {
    with_watchdog(WATCHDOG, || {
        let disk = SimulatedDisk::new(1);
        let (broker, topic) = open(&disk)?;
        let failures = HandleOwner::new(&broker.create_topic("failures", config())?);

        let (sender, published) = mpsc::channel();
        let output = failures.getter();
        let mut consumer = topic.consumer(shared().on_dead_letter(move |dead_letter| {
            let result = output().try_publish(dead_letter.position().offset);
            sender.send(result.is_ok()).unwrap();
        }))?;
        reject_while_paused(&disk, hold_first(&topic, &mut consumer, 1));
        drop(consumer);

        let mut close = Box::pin(broker.close_async());
        assert!((&mut close).now_or_never().is_none());
        disk.resume_reads();
        let _ = block_on(close);

        assert_eq!(published.recv(), Ok(true));
        Ok(())
    });
}

#[test]
fn stage_of_an_ended_topic_waits_for_the_last_dead_letter_of_its_upstream_group() {
    with_watchdog(WATCHDOG, || {
        let disk = SimulatedDisk::new(1);
        let (broker, topic) = open(&disk)?;
        let mut consumer = topic.group("g", shared())?.consumer("m")?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
        let mut stage = stage.consumer("m")?;
        let receipts = hold_first(&topic, &mut consumer, 1);

        topic.finish();
        reject_while_paused(&disk, receipts);
        drop(consumer);
        let while_paused = stage.try_recv(1).unwrap_err();
        disk.resume_reads();

        assert_eq!(while_paused, RecvError::Empty);
        assert_eq!(take(&mut stage, 99), Vec::from_iter(1..RECORDS));
        assert_eq!(stage.recv(1).unwrap_err(), RecvError::Closed);
        assert!(broker.close_timeout(WATCHDOG).report().is_drained());
        Ok(())
    });
}

#[test]
fn dead_letters_of_a_partition_are_built_in_order_by_one_thread() {
    with_watchdog(WATCHDOG, || {
        let disk = SimulatedDisk::new(1);
        let (_broker, topic) = open(&disk)?;

        let (sender, calls) = mpsc::channel();
        let config = shared().on_dead_letter(move |dead_letter| {
            let value = *dead_letter.payload().unwrap();
            sender.send((thread::current().id(), value)).unwrap();
        });
        let mut consumer = topic.group("g", config)?.consumer("m")?;
        reject_while_paused(&disk, hold_first(&topic, &mut consumer, 50));
        disk.resume_reads();

        let (threads, values): (HashSet<_>, Vec<_>) = calls.iter().take(50).unzip();
        assert_eq!(threads.len(), 1);
        assert_eq!(values, Vec::from_iter(0..50));
        Ok(())
    });
}

#[test]
fn hook_that_waits_for_a_dead_letter_behind_its_own_is_told_of_the_deadlock() {
    with_watchdog(WATCHDOG, || {
        let disk = SimulatedDisk::new(1);
        let (_broker, topic) = open(&disk)?;
        let owner = HandleOwner::new(&topic);

        let (sender, publishes) = mpsc::channel();
        let own_topic = owner.getter();
        let config = shared().on_dead_letter(move |dead_letter| {
            if dead_letter.position().offset == 1 {
                sender.send(own_topic().publish(RECORDS)).unwrap();
            }
        });
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        let mut receipts = hold_first(&topic, &mut consumer, 2);

        // This stage keeps the topic full until the group commits record 0.
        let stage = GroupConfig::earliest().after(["g"]).order_only();
        topic.group("stage", stage.overflow(Overflow::Block(4)))?;

        receipts.reverse();
        reject_while_paused(&disk, receipts);
        disk.resume_reads();

        let kind = publishes.recv().unwrap().unwrap_err().kind;
        assert!(matches!(kind, PublishErrorKind::WouldDeadlock { .. }));
        Ok(())
    });
}

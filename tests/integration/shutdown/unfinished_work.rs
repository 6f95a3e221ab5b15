//! A call that waits for records to be settled fails if something else ends its wait.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::error::StorageErrorKind;
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, Group, GroupConfig, StartAt, Subscription, Topic, TopicConfig,
};

use super::support::{CannotDecode, storage_kind, unacked};
use crate::support::{
    CloseResultExt, Driver, ORDERS, TestResult, consume, each_driver_on, each_order, keyed_topic,
    secs,
};

type Interruption = fn(&Broker, &Group<u64>);

const INTERRUPTIONS: [(&str, Interruption); 3] = [
    ("delete the group", |_, group| _ = group.delete().unwrap()),
    ("delete the topic", |broker, _| {
        broker.delete_topic("t").unwrap()
    }),
    ("close", |broker, _| {
        _ = broker.close_timeout(Duration::ZERO)
    }),
];

/// Makes the simulator run `event` as soon as a call blocks.
fn during_next_wait(simulator: &Simulator, event: impl FnOnce() + Send + 'static) -> TestResult {
    let trigger = simulator
        .broker()
        .create_topic("trigger", TopicConfig::<()>::new())?;
    let mut event = Some(event);
    trigger.subscribe(move |_| {
        event.take().unwrap()();
        Ok(())
    })?;

    trigger.publish(())?;
    Ok(())
}

/// A paused group with one push member and three records.
struct Backlog {
    simulator: Simulator,
    group: Group<u64>,
    subscription: Subscription,
}

impl Backlog {
    fn new(order: DeliveryOrder) -> Result<Self, Error> {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let subscription = group.subscribe("m", |_| Ok(()))?;

        group.pause();
        topic.publish_batch(&mut vec![1, 2, 3])?;
        Ok(Self {
            simulator,
            group,
            subscription,
        })
    }

    fn interrupt_next_wait(&self, interruption: Interruption) -> TestResult {
        let broker = self.simulator.broker().clone();
        let group = self.group.clone();
        during_next_wait(&self.simulator, move || interruption(&broker, &group))
    }
}

#[test]
fn interrupted_unsubscribe_reports_the_backlog() {
    each_order(|order| {
        for (name, interruption) in INTERRUPTIONS {
            let backlog = Backlog::new(order)?;
            backlog.interrupt_next_wait(interruption)?;
            assert_eq!(
                unacked(backlog.subscription.unsubscribe(secs(60))),
                3,
                "{name}"
            );
            assert_eq!(
                unacked(backlog.subscription.unsubscribe(secs(60))),
                3,
                "{name}"
            );
        }
        Ok(())
    });
}

#[test]
fn unsubscribe_after_an_interruption_reports_the_backlog() {
    each_order(|order| {
        for (name, interruption) in INTERRUPTIONS {
            let backlog = Backlog::new(order)?;
            interruption(backlog.simulator.broker(), &backlog.group);
            backlog.simulator.run_until_idle();
            assert_eq!(
                unacked(backlog.subscription.unsubscribe(secs(60))),
                3,
                "{name}"
            );
        }
        Ok(())
    });
}

#[test]
fn unsubscribe_of_a_member_that_is_stopped_meanwhile_reports_the_backlog() -> TestResult {
    let backlog = Backlog::new(DeliveryOrder::Partition)?;
    let subscription = backlog.subscription.clone();
    during_next_wait(&backlog.simulator, move || subscription.stop())?;

    assert_eq!(unacked(backlog.subscription.unsubscribe(secs(60))), 3);
    Ok(())
}

#[test]
fn unsubscribe_reports_only_its_own_partitions_and_records() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().partitions(2))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let subscription = group.subscribe(MemberConfig::new("m").partitions([0]), |_| Ok(()))?;
    topic.publish_to(0, 1)?;
    topic.publish_to(1, 2)?;
    subscription.unsubscribe(secs(60))?;

    topic.publish_to(0, 3)?;
    subscription.unsubscribe(secs(60))
}

#[test]
fn interrupted_wildcard_unsubscribe_reports_the_backlog() -> TestResult {
    for (name, interruption) in INTERRUPTIONS {
        let simulator = Simulator::new(0);
        let broker = simulator.broker().clone();
        let topic = keyed_topic(&broker);
        let wildcard = broker.subscribe_matching::<u64>("t", |_| Ok(()))?;
        let group = topic.find_group(wildcard.name())?;
        group.pause();
        topic.publish_batch(&mut vec![1, 2, 3])?;

        during_next_wait(&simulator, move || interruption(&broker, &group))?;
        assert_eq!(unacked(wildcard.unsubscribe(secs(60))), 3, "{name}");
        assert_eq!(unacked(wildcard.unsubscribe(secs(60))), 3, "{name}");
    }
    Ok(())
}

#[test]
fn wildcard_stop_during_an_unsubscribe_deletes_the_groups() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let wildcard = simulator
        .broker()
        .subscribe_matching::<u64>("t", |_| Ok(()))?;
    topic.find_group(wildcard.name())?.pause();
    topic.publish(1)?;

    let remaining = Arc::new(OnceLock::new());
    during_next_wait(&simulator, {
        let wildcard = wildcard.clone();
        let remaining = remaining.clone();
        move || {
            wildcard.stop().unwrap();
            remaining.set(topic.group_names()).unwrap();
        }
    })?;

    assert_eq!(unacked(wildcard.unsubscribe(secs(60))), 1);
    assert_eq!(remaining.get(), Some(&Vec::new()));
    Ok(())
}

#[test]
fn interrupted_drain_reports_the_backlog() -> TestResult {
    for (name, interruption) in INTERRUPTIONS {
        let backlog = Backlog::new(DeliveryOrder::Partition)?;
        backlog.interrupt_next_wait(interruption)?;
        assert_eq!(
            unacked(backlog.simulator.broker().drain(secs(60))),
            3,
            "{name}"
        );

        let backlog = Backlog::new(DeliveryOrder::Partition)?;
        let broker = backlog.simulator.broker();
        let mut drain = Box::pin(broker.drain_async(secs(60)));
        assert!(drain.as_mut().now_or_never().is_none());
        interruption(broker, &backlog.group);
        backlog.simulator.run_until_idle();
        assert_eq!(unacked(drain.now_or_never().unwrap()), 3, "{name}");
    }
    Ok(())
}

#[test]
fn interrupted_drain_reports_delayed_records() -> TestResult {
    for (name, interruption) in &INTERRUPTIONS[1..] {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let topic = keyed_topic(broker);
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.publish_after(1, secs(10))?;

        let mut drain = Box::pin(broker.drain_async(secs(60)));
        assert!(drain.as_mut().now_or_never().is_none());
        interruption(broker, &group);
        assert_eq!(unacked(drain.now_or_never().unwrap()), 1, "{name}");
    }
    Ok(())
}

#[test]
fn drain_waits_for_a_topic_that_a_handler_creates() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker().clone();
    during_next_wait(&simulator, move || {
        let topic = keyed_topic(&broker);
        topic.group("g", GroupConfig::earliest()).unwrap();
        topic.publish(1).unwrap();
    })?;

    assert!(matches!(
        simulator.broker().drain(secs(1)),
        Err(Error::TimedOut)
    ));
    Ok(())
}

#[test]
fn drain_waits_for_a_group_that_a_handler_replays() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    topic.publish(1)?;
    let group = topic.group("g", GroupConfig::latest())?;
    during_next_wait(&simulator, move || {
        group.seek_all(StartAt::Earliest).unwrap()
    })?;

    assert!(matches!(
        simulator.broker().drain(secs(1)),
        Err(Error::TimedOut)
    ));
    Ok(())
}

#[test]
fn close_that_finds_another_close_running_does_not_report_success() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = keyed_topic(broker);
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish(1)?;

    let mut first = Box::pin(broker.close_timeout_async(secs(60)));
    assert!(first.as_mut().now_or_never().is_none());
    consume(&mut consumer);

    let second = broker.close_timeout(Duration::ZERO).into_report();
    assert!(!second.is_drained());
    assert!(
        second.to_string().starts_with("still closing with 0 "),
        "{second}"
    );
    assert!(first.now_or_never().unwrap().report().is_drained());
    Ok(())
}

struct FullStore;

impl OffsetStore for FullStore {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        Ok(None)
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        Err("the disk is full".into())
    }
}

#[test]
fn close_that_cannot_save_offsets_does_not_report_success() -> TestResult {
    let simulator = Simulator::new(0);
    keyed_topic(simulator.broker()).group("g", GroupConfig::earliest().offset_store(FullStore))?;

    assert!(!simulator.broker().close().report().is_drained());
    Ok(())
}

#[test]
fn save_offsets_fails_if_nothing_stores_them() -> TestResult {
    let simulator = durable_simulator(0);
    let durable = simulator
        .broker()
        .create_topic("durable", TopicConfig::<u64>::new().durable())?;

    let in_memory = keyed_topic(simulator.broker()).group("g", GroupConfig::earliest())?;
    assert!(matches!(
        in_memory.save_offsets(),
        Err(Error::InvalidConfig { .. })
    ));

    let ephemeral = durable.group("ephemeral", GroupConfig::earliest().ephemeral())?;
    assert!(matches!(
        ephemeral.save_offsets(),
        Err(Error::InvalidConfig { .. })
    ));

    let deleted = durable.group("deleted", GroupConfig::earliest())?;
    deleted.delete()?;
    assert!(matches!(deleted.save_offsets(), Err(Error::Closed)));
    Ok(())
}

#[test]
fn run_reports_the_backlog_of_a_deleted_group() -> TestResult {
    for (name, interruption) in &INTERRUPTIONS[..2] {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest())?;
        group.pause();
        topic.publish_batch(&mut vec![1, 2, 3])?;

        let mut run = Box::pin(group.consumer("m")?.run(1, async |_| Ok(())));
        assert!(run.as_mut().now_or_never().is_none());
        interruption(simulator.broker(), &group);
        assert_eq!(unacked(run.now_or_never().unwrap()), 3, "{name}");
    }
    Ok(())
}

const UNDECODABLE: u64 = 1000;

fn durable_simulator(seed: u64) -> Simulator {
    Simulator::open(
        seed,
        SimulatedDisk::new(seed).storage(),
        BrokerConfig::new(),
    )
    .unwrap()
}

fn damaged_config(partitions: u32) -> TopicConfig<u64> {
    TopicConfig::new()
        .durable_with(CannotDecode(UNDECODABLE))
        .partitions(partitions)
        .capacity(1)
}

/// Stores a record in partition 0 that cannot be decoded, and pushes it out of memory.
fn store_undecodable(topic: &Topic<u64>) -> TestResult {
    for value in [UNDECODABLE, 0, 0, 0, 0, 0] {
        topic.publish_to(0, value)?;
    }
    topic.flush()
}

#[test]
fn undecodable_record_stops_only_its_partition() {
    each_driver_on(durable_simulator, &ORDERS, &[1], |fixture| {
        // The fixture's loop for this driver ends at the first error that a receive returns.
        if fixture.driver == Driver::RecvAsync {
            return Ok(());
        }

        let topic = fixture.durable_topic(damaged_config(4));
        store_undecodable(&topic)?;
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        for name in ["a", "b", "c", "d"] {
            fixture.join(&group, name);
        }
        fixture.run();

        for partition in 1..4 {
            topic.publish_to(partition, partition.into())?;
        }
        fixture.run();
        assert_eq!(
            (group.stats().counters.acked, group.stats().members.len()),
            (3, 4)
        );

        group.seek(0, StartAt::Offset(1))?;
        fixture.run();
        assert_eq!(group.lag().unwrap(), 0);
        Ok(())
    });
}

#[test]
fn run_reports_an_undecodable_record_when_it_ends() -> TestResult {
    let simulator = durable_simulator(0);
    let topic = simulator.broker().create_topic("t", damaged_config(2))?;
    store_undecodable(&topic)?;
    let group = topic.group("g", GroupConfig::earliest())?;

    let mut run = Box::pin(group.consumer("m")?.run(1, async |_| Ok(())));
    assert!(run.as_mut().now_or_never().is_none());

    let _ = simulator.broker().close();
    assert_eq!(
        storage_kind(run.now_or_never().unwrap()),
        StorageErrorKind::Decode
    );
    Ok(())
}

#[test]
fn run_and_stream_end_with_the_error_if_no_partition_can_advance() -> TestResult {
    let simulator = durable_simulator(0);
    let topic = simulator.broker().create_topic("t", damaged_config(2))?;
    store_undecodable(&topic)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let member = MemberConfig::new("m").partitions([0]);

    let run = group.consumer(member.clone())?.run(1, async |_| Ok(()));
    assert_eq!(
        storage_kind(run.now_or_never().unwrap()),
        StorageErrorKind::Decode
    );

    let mut deliveries = group.consumer(member)?.into_stream();
    let last = deliveries.next().now_or_never().flatten().unwrap();
    assert_eq!(storage_kind(last.map(drop)), StorageErrorKind::Decode);
    assert!(deliveries.next().now_or_never().unwrap().is_none());
    Ok(())
}

#[test]
fn delete_and_wildcard_stop_report_a_failure_of_storage() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let simulator = Simulator::open(0, disk.storage(), BrokerConfig::new())?;
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let wildcard = broker.group_matching("t", "w", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    topic.flush()?;
    disk.fail_with(std::io::ErrorKind::StorageFull);

    for _ in 0..2 {
        assert_eq!(
            storage_kind(group.delete().map(drop)),
            StorageErrorKind::DiskFull
        );
        assert_eq!(storage_kind(wildcard.stop()), StorageErrorKind::DiskFull);
    }
    Ok(())
}

/// A payload that runs a closure when it is dropped.
struct OnDrop(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        if let Some(action) = self.0.get_mut().unwrap().take() {
            action();
        }
    }
}

/// The first deletion drops a payload of partition 0, whose destructor makes the second call.
#[test]
fn delete_during_another_delete_returns_when_the_group_is_gone() -> TestResult {
    type Delete = fn(&Broker, &Group<Arc<OnDrop>>);
    let second_calls: [Delete; 2] = [
        |_, group| _ = group.delete().unwrap(),
        |broker, _| broker.delete_topic("t").unwrap(),
    ];

    for second_call in second_calls {
        let broker = Broker::new();
        let config = TopicConfig::new().partitions(2).capacity(1);
        let config = config.retention(ringlog::config::RetentionPolicy::Unacked);
        let topic = broker.create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let mut consumer = group.consumer(MemberConfig::new("m").partitions([1]))?;

        let was_gone = Arc::new(AtomicBool::new(false));
        let action = {
            let (broker, group, was_gone) = (broker.clone(), group.clone(), was_gone.clone());
            move || {
                second_call(&broker, &group);
                let has_ended = matches!(
                    consumer.try_recv(1),
                    Err(ringlog::RecvError::Incomplete { unacked: 1, .. })
                );
                was_gone.store(has_ended && group.consumer("late").is_err(), SeqCst);
            }
        };
        topic.publish_to(0, Arc::new(OnDrop(Mutex::new(Some(Box::new(action))))))?;
        topic.publish_to(1, Arc::new(OnDrop(Mutex::new(None))))?;

        group.delete()?;
        assert!(was_gone.load(SeqCst));
    }
    Ok(())
}

//! Creating, deleting and closing, also concurrently.

use std::assert_matches;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use ringlog::codec::{Codec, CodecError, MessagePack};
use ringlog::error::SettleError;
use ringlog::stats::PartitionStatus;
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::SimulatedDisk;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Receipt, RecvError,
    StartAt, Topic, TopicConfig,
};

use super::failures::{Checked, accept};
use super::{config, crash, open, simulator, simulator_on, store, stored_topics};
use crate::support::{
    CloseResultExt, TestResult, WATCHDOG, at, consume, each_order, invalid_field, secs,
};

/// A payload or a codec whose destructor calls a function.
struct OnDrop(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl OnDrop {
    fn new(call: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(call))))
    }
}

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.get_mut().unwrap().take().unwrap()();
    }
}

impl Codec<u64> for OnDrop {
    fn name(&self) -> &str {
        "msgpack"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        MessagePack.encode(value, buffer)
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        MessagePack.decode(bytes)
    }
}

#[test]
fn acknowledgement_is_saved_only_with_output_to_a_new_topic() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let broker = simulator.broker().clone();
    let input = broker.create_topic("input", config())?;
    let mut stage = input
        .group("stage", GroupConfig::earliest())?
        .consumer("m")?;
    // The writer drops this codec after it has taken its requests and before it reads the offsets.
    let codec = OnDrop::new(move || {
        broker
            .create_topic("output", config())
            .unwrap()
            .publish(7)
            .unwrap();
        consume(&mut stage);
    });
    simulator
        .broker()
        .create_topic("deleted", config().durable_with(codec))?;
    store(&input, [7]);
    simulator.broker().delete_topic("deleted")?;

    let restarted = simulator_on(&disk.restart());
    let [input, output] = ["input", "output"].map(|n| restarted.broker().create_topic(n, config()));
    assert_eq!(
        input?
            .group("stage", GroupConfig::earliest())?
            .lag()
            .unwrap(),
        0
    );
    assert_eq!(
        consume(&mut output?.consumer(GroupConfig::earliest())?),
        [7]
    );
    Ok(())
}

#[test]
fn deleting_an_in_memory_topic_keeps_its_durable_successor() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker().clone();
    let payload = OnDrop::new(move || drop(broker.create_topic("t", config())));
    assert!(
        simulator
            .broker()
            .create_topic("t", TopicConfig::new())?
            .publish(payload)
            .is_ok()
    );
    simulator.broker().delete_topic("t")?;

    let successor = simulator.broker().topic::<u64>("t")?;
    successor.confirm(successor.publish(1)?)
}

#[test]
fn group_created_during_a_deletion_starts_afresh() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    let old = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 0..3);
    consume(&mut old.consumer("m")?);
    topic.flush()?;
    disk.pause_syncs();
    let deletion = std::thread::spawn(move || old.delete().unwrap());
    disk.wait_for_paused_sync();
    let new = topic.group("g", GroupConfig::earliest());
    disk.resume_syncs();
    deletion.join().unwrap();
    assert_eq!(new?.lag().unwrap(), 3);
    topic.flush()?;

    let broker = crash(broker, &mut disk);
    assert_eq!(
        broker
            .create_topic("t", config())?
            .group("g", GroupConfig::latest())?
            .lag()
            .unwrap(),
        3
    );
    Ok(())
}

#[test]
fn wildcard_group_is_saved_when_it_unsubscribes() -> TestResult {
    for timeout in [secs(0), secs(1)] {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let config_of_group = GroupConfig::<u64>::earliest();
        let wildcard = simulator
            .broker()
            .group_matching("*", "g", config_of_group, |group| {
                group
                    .subscribe("m", |_| Err(Failure::reject("no")))
                    .map(drop)
            })?;
        store(&topic, 0..3);
        simulator.run_until_idle();
        wildcard.unsubscribe(timeout)?;
        simulator.broker().close()?;

        let restarted = simulator_on(&disk);
        let topic = restarted.broker().create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        assert_eq!(
            (
                group.lag().unwrap(),
                group.dead_letters(None, usize::MAX).unwrap().len()
            ),
            (0, 3)
        );
    }
    Ok(())
}

#[test]
fn close_reports_the_halt_of_a_stopped_wildcard_unless_its_group_has_resumed() -> TestResult {
    // The name of the second group, whether it fails too, and the halts that the close reports.
    for (name, fails, halts) in [
        ("g", false, None),
        ("g", true, Some(1)),
        ("other", false, Some(1)),
    ] {
        let simulator = simulator(1);
        let broker = simulator.broker();
        let topic = broker.create_topic("t", config())?;
        store(&topic, 0..1);

        let subscribe = |name: &str, fails: bool| {
            broker.group_matching("*", name, GroupConfig::<u64>::stage(), move |group| {
                group.subscribe("m", move |_| if fails { Err("no".into()) } else { Ok(()) })?;
                Ok(())
            })
        };

        let first = subscribe("g", true)?;
        simulator.run_until_idle();
        first.stop()?;

        let _second = subscribe(name, fails)?;
        simulator.run_until_idle();

        let error = broker.close().err();
        let reported = error.map(|error| error.report().halts().count());
        assert_eq!(reported, halts, "{name}, fails: {fails}");
    }
    Ok(())
}

#[test]
fn stored_group_does_not_hide_the_failure_of_an_ephemeral_one_with_its_name() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    store(&topic, 0..1);

    let ephemeral = topic.group("g", GroupConfig::earliest().ephemeral())?;
    let mut consumer = ephemeral.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;
    drop(consumer);

    topic.group("g", GroupConfig::latest())?;

    let error = simulator.broker().close().unwrap_err();
    assert!(
        error.to_string().contains("t/g has 1 dead letter"),
        "{error}"
    );
    Ok(())
}

#[test]
fn clean_close_is_not_a_storage_failure() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    group.subscribe("m", |_| Ok(()))?;
    topic.publish(1)?;
    assert!(simulator.broker().close().report().is_drained());

    assert_eq!(group.diagnose(0)?.status, PartitionStatus::CaughtUp);
    simulator.broker().drain(secs(0)).unwrap();
    Ok(())
}

#[test]
fn drop_newest_group_does_not_resume_at_dropped_records() -> TestResult {
    let disk = SimulatedDisk::new(1);
    for values in [0..9, 9..10] {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;
        store(&topic, values.clone());
        assert_eq!(consume(&mut group.consumer("m")?), [values.start]);
        simulator.broker().close()?;
    }
    Ok(())
}

#[test]
fn min_committed_counts_only_groups() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    topic.publish(1)?;
    assert_eq!(topic.stats().partitions[0].min_committed, None);
    topic.group("g", GroupConfig::latest())?;
    assert_eq!(topic.stats().partitions[0].min_committed, Some(1));
    Ok(())
}

#[test]
fn settling_after_the_close_is_fenced() {
    each_order(|order| {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let topic = simulator
            .broker()
            .create_topic("t", config().key_with(|value| *value))?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        store(&topic, 0..5);

        consumer.try_recv(1)?.ack()?;
        let acked = consumer.try_recv(1)?.detach();
        let rejected = consumer.try_recv(1)?.detach();
        let batch = consumer.try_recv(1)?;
        assert_eq!(
            simulator.broker().close_timeout(secs(0)).report().unacked(),
            4
        );

        assert_eq!(acked.ack(), Err(SettleError::Fenced));
        assert_eq!(
            rejected.nack(Failure::reject("no")),
            Err(SettleError::Fenced)
        );
        assert_eq!(batch.ack(), Err(SettleError::Fenced));
        assert!(consumer.ack_through(at(0, 3)).is_err());
        assert_matches!(
            consumer.try_recv(1),
            Err(RecvError::Incomplete { unacked: 4, .. })
        );

        let mut unacked = Vec::new();
        group.for_each_unacked(|record| unacked.push(*record))?;
        assert_eq!(unacked, [1, 2, 3, 4]);

        let restarted = simulator_on(&disk);
        assert_eq!(stored_topics(restarted.broker())?[0].groups[0].unacked, 4);
        Ok(())
    });
}

#[test]
fn seek_and_commit_fail_after_the_close() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 0..3);
    simulator.broker().close_timeout(secs(0))?;

    assert!(matches!(group.commit(0, 0, 1), Err(Error::Closed)));
    assert!(matches!(group.seek(0, StartAt::Latest), Err(Error::Closed)));
    assert!(matches!(
        group.seek_all(StartAt::Latest),
        Err(Error::Closed)
    ));
    assert_eq!(group.lag().unwrap(), 3);
    Ok(())
}

#[test]
fn unacked_records_of_a_filtering_group_are_readable_after_the_close() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest().filter(|value| value % 2 == 1))?;
    store(&topic, 0..5);
    simulator.broker().close_timeout(secs(0))?;

    let mut unacked = Vec::new();
    group.for_each_unacked(|record| unacked.push(*record))?;
    assert_eq!(unacked, [1, 3]);
    Ok(())
}

/// Returns each stored group as `topic/group`.
fn stored_groups(broker: &Broker) -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    for topic in stored_topics(broker)? {
        for group in &topic.groups {
            names.push(format!("{}/{}", topic.name, group.name));
        }
    }
    Ok(names)
}

#[test]
fn failed_wildcard_subscription_leaves_only_the_groups_that_were_stored_before() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let latest = GroupConfig::<u64>::latest;
    broker.create_topic("new", config())?;
    broker.create_topic("old", config())?;
    broker
        .group_matching("old", "g", latest(), |_| Ok(()))?
        .stop()?;

    let failed = broker.group_matching("*", "g", latest(), |_| Err(Error::TimedOut));
    assert!(matches!(failed, Err(Error::TimedOut)));
    assert_eq!(stored_groups(broker)?, ["old/g"]);
    Ok(())
}

#[test]
fn failed_wildcard_subscription_leaves_only_the_stages_that_were_stored_before() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let latest = GroupConfig::<u64>::latest;

    let wildcard = broker.group_matching("*", "old", latest(), |_| Ok(()))?;
    topic.group("old-stage", latest().after(["old"]).order_only())?;
    wildcard.stop()?;

    for upstream in ["old", "new"] {
        let topic = topic.clone();
        let failed = broker.group_matching("*", upstream, latest(), move |_| {
            topic.group("new-stage", latest().after([upstream]).order_only())?;
            topic.group("old-stage", latest().after(["new-stage"]).order_only())?;
            Err(Error::TimedOut)
        });

        assert!(matches!(failed, Err(Error::TimedOut)));
        assert_eq!(stored_groups(broker)?, ["t/old", "t/old-stage"]);
    }
    Ok(())
}

/// A waker that replaces a topic's group `g` with one that has a stage.
struct ReplaceGroup(Mutex<Option<Topic<u64>>>);

impl Wake for ReplaceGroup {
    fn wake(self: Arc<Self>) {
        let Some(topic) = self.0.lock().unwrap().take() else {
            return;
        };

        let stage = GroupConfig::latest().after(["g"]).order_only();
        topic.find_group("g").unwrap().delete().unwrap();
        topic.group("g", GroupConfig::latest()).unwrap();
        topic.group("stage", stage).unwrap();
    }
}

#[test]
fn failed_wildcard_subscription_spares_a_later_group_with_its_name() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    broker.create_topic("a", config())?;
    let second = broker.create_topic("b", config())?;

    // Deleting the first topic's group wakes its consumer. The group of the second topic is
    // therefore replaced after the subscription has listed it, and before it is erased.
    let waker = Waker::from(Arc::new(ReplaceGroup(Mutex::new(Some(second)))));
    let waiting = Mutex::new(None);

    let failed = broker.group_matching("*", "g", GroupConfig::<u64>::latest(), move |group| {
        let mut waiting = waiting.lock().unwrap();
        if waiting.is_some() {
            return Err(Error::TimedOut);
        }

        let mut consumer = group.consumer("m")?;
        let mut receive = Box::pin(async move { _ = consumer.recv_async(1).await });
        let poll = receive.poll_unpin(&mut Context::from_waker(&waker));
        assert!(poll.is_pending());

        *waiting = Some(receive);
        Ok(())
    });

    assert!(matches!(failed, Err(Error::TimedOut)));
    assert_eq!(stored_groups(broker)?, ["b/g", "b/stage"]);
    Ok(())
}

#[test]
fn failed_declaration_of_a_topic_leaves_only_the_groups_that_were_stored_before() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let latest = GroupConfig::<u64>::latest;
    let broker = open(&disk);
    broker.create_topic("t", config())?.group("old", latest())?;
    broker.close()?;

    // The flush stores the new group before the declaration fails.
    let broker = open(&disk);
    let other = broker.create_topic("other", config())?;
    broker.group_matching("t", "new", latest(), move |_| other.flush())?;
    broker.group_matching("t", "old", latest(), |_| Err(Error::TimedOut))?;

    let failed = broker.create_topic("t", config());
    assert!(matches!(failed, Err(Error::TimedOut)));
    assert_eq!(stored_groups(&broker)?, ["t/old"]);
    Ok(())
}

#[test]
fn delete_erases_a_stopped_wildcard_group_unless_it_has_a_successor() -> TestResult {
    for has_successor in [false, true] {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let broker = simulator.broker();
        let topic = broker.create_topic("t", config())?;
        let subscribe =
            || broker.group_matching("*", "g", GroupConfig::<u64>::earliest(), |_| Ok(()));

        let wildcard = subscribe()?;
        let group = topic.find_group("g").unwrap();
        store(&topic, 0..3);
        consume(&mut group.consumer("m")?);
        wildcard.stop()?;

        if has_successor {
            subscribe()?.stop()?;
        }
        group.delete()?;

        let restarted = simulator_on(&disk.restart());
        let topic = restarted.broker().create_topic("t", config())?;
        let lag = topic.group("g", GroupConfig::earliest())?.lag().unwrap();
        assert_eq!(lag, if has_successor { 0 } else { 3 });
    }
    Ok(())
}

/// Calls a function once: when it is woken as a waker, or read as an empty offset store.
///
/// A new group loads its offsets after it has read its stored state, and before the topic lists it.
struct CallOnce(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl CallOnce {
    fn new(action: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(action))))
    }

    fn call(&self) {
        let action = self.0.lock().unwrap().take();
        if let Some(action) = action {
            action();
        }
    }
}

impl Wake for CallOnce {
    fn wake(self: Arc<Self>) {
        self.call();
    }
}

impl OffsetStore for CallOnce {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        self.call();
        Ok(None)
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Returns the pending receive of a new member of `group`, whose waker calls `action`.
fn call_when_woken(
    group: &Group<u64>,
    action: impl FnOnce() + Send + 'static,
) -> BoxFuture<'static, ()> {
    let waker = Waker::from(Arc::new(CallOnce::new(action)));
    let mut consumer = group.consumer("m").unwrap();
    let mut receive = async move { _ = consumer.recv_async(1).await }.boxed();

    let poll = receive.poll_unpin(&mut Context::from_waker(&waker));
    assert!(poll.is_pending());
    receive
}

/// Creates the group `g`, and calls `action` after it has read its stored state.
fn create_around(
    topic: &Topic<u64>,
    action: impl FnOnce() + Send + 'static,
) -> Result<Group<u64>, Error> {
    let config = GroupConfig::earliest().start(StartAt::Committed);

    topic.group("g", config.offset_store(CallOnce::new(action)))
}

/// Stops a group `g` in shared order that has rejected the first record. Its state stays stored.
fn stopped_group_with_a_dead_letter(broker: &Broker) -> Group<u64> {
    let config = GroupConfig::<u64>::earliest().order(DeliveryOrder::Shared);
    let wildcard = broker.group_matching("t", "g", config, |_| Ok(())).unwrap();
    let group = broker.topic::<u64>("t").unwrap().find_group("g").unwrap();

    let mut consumer = group.consumer("m").unwrap();
    let batch = consumer.recv(1).unwrap();
    batch.nack(Failure::reject("rejected")).unwrap();

    wildcard.stop().unwrap();
    group
}

#[test]
fn new_group_does_not_resume_from_state_that_is_erased_during_its_creation() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);
    let earlier = stopped_group_with_a_dead_letter(&broker);

    let group = create_around(&topic, move || drop(earlier.delete().unwrap()))?;
    topic.flush()?;

    assert_eq!(group.stats().dead_letters, 0);
    assert_eq!(
        stored_topics(&broker)?[0].groups[0].order,
        Some(DeliveryOrder::Partition)
    );
    Ok(())
}

#[test]
fn new_group_resumes_from_state_that_is_saved_during_its_creation() -> TestResult {
    let broker = Arc::new(open(&SimulatedDisk::new(1)));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);

    let same_broker = broker.clone();
    let save = move || drop(stopped_group_with_a_dead_letter(&same_broker));
    let group = create_around(&topic, save)?;
    topic.flush()?;

    assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 1);
    assert_eq!(
        stored_topics(&broker)?[0].groups[0].order,
        Some(DeliveryOrder::Shared)
    );
    Ok(())
}

#[test]
fn deletion_spares_the_state_that_a_later_group_has_saved_meanwhile() -> TestResult {
    let broker = Arc::new(open(&SimulatedDisk::new(1)));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);
    let earlier = topic.group("g", GroupConfig::latest())?;

    // The deletion wakes the consumer before it asks the storage to erase the group.
    let same_broker = broker.clone();
    let save = move || drop(stopped_group_with_a_dead_letter(&same_broker));
    let _receive = call_when_woken(&earlier, save);
    earlier.delete()?;

    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}

#[test]
fn deletion_spares_the_state_that_a_later_stage_has_saved_meanwhile() -> TestResult {
    let broker = Arc::new(open(&SimulatedDisk::new(1)));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);
    let earlier = topic.group("stage", GroupConfig::latest())?;
    let stage = || GroupConfig::earliest().after(["g"]).order_only();

    let (same_broker, same_topic) = (broker.clone(), topic.clone());
    let _receive = call_when_woken(&earlier, move || {
        let config = GroupConfig::<u64>::earliest();
        let wildcard = same_broker.group_matching("t", "g", config, |_| Ok(()));
        let later = same_topic.group("stage", stage()).unwrap();

        for group in [same_topic.find_group("g").unwrap(), later] {
            consume(&mut group.consumer("m").unwrap());
        }
        wildcard.unwrap().stop().unwrap();
    });
    earlier.delete()?;

    topic.group("g", GroupConfig::earliest())?;
    assert_eq!(topic.group("stage", stage())?.lag()?, 0);
    Ok(())
}

#[test]
fn second_deletion_erases_the_stages_of_a_group_that_has_been_replaced() -> TestResult {
    let broker = Arc::new(open(&SimulatedDisk::new(1)));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);
    let earlier = topic.group("g", GroupConfig::latest())?;
    topic.group("stage", GroupConfig::latest().after(["g"]).order_only())?;
    topic.flush()?;

    let (sender, results) = mpsc::channel();
    let same_group = earlier.clone();
    let _receive = call_when_woken(&earlier, move || {
        stopped_group_with_a_dead_letter(&broker);
        same_group.delete().unwrap();
        sender.send((stored_groups(&broker), broker)).unwrap();
    });
    earlier.delete()?;

    let (stored, _broker) = results.try_recv().unwrap();
    assert_eq!(stored?, ["t/g"]);
    Ok(())
}

#[test]
fn group_that_is_being_saved_and_deleted_gets_no_new_stage() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    let wildcard = broker.group_matching("t", "g", GroupConfig::<u64>::latest(), |_| Ok(()))?;
    let stage = || GroupConfig::latest().after(["g"]).order_only();
    let first = topic.group("first", stage())?;

    // The stop has already chosen the groups to save when it wakes the first of them.
    let (sender, results) = mpsc::channel();
    let same_topic = topic.clone();
    let declare = move || sender.send(same_topic.group("second", stage())).unwrap();
    let _receive = call_when_woken(&first, declare);
    wildcard.stop()?;
    assert_eq!(invalid_field(results.try_recv().unwrap()), "after");

    topic.group("g", GroupConfig::latest())?;
    topic.group("second", stage())?;
    Ok(())
}

#[test]
fn deletion_of_an_ephemeral_group_spares_the_state_stored_under_its_name() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    store(&topic, [0]);
    stopped_group_with_a_dead_letter(simulator.broker());

    // This also deletes the stage. The storage does not run, so the erasing has not finished.
    let upstream = topic.group("upstream", GroupConfig::latest())?;
    let _stage = topic.group(
        "g",
        GroupConfig::latest()
            .after(["upstream"])
            .order_only()
            .ephemeral(),
    )?;
    assert!(upstream.delete_async().now_or_never().is_none());

    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}

#[test]
fn deletion_of_a_stopped_group_finishes_although_its_topic_is_gone() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);
    let group = stopped_group_with_a_dead_letter(&broker);

    broker.delete_topic("t")?;
    group.delete()?;

    // This would fail if anything were left to erase.
    broker.close()?;
    group.delete()?;
    Ok(())
}

/// Calls `action` from the codec of a new topic with this name, while the storage thread runs it.
fn call_on_the_storage_thread(
    broker: &Broker,
    name: &str,
    action: impl FnOnce() -> Result<(), Error> + Send + 'static,
) -> Result<(), Error> {
    let (sender, results) = mpsc::channel();
    let action = CallOnce::new(move || sender.send(action()).unwrap());

    // The storage thread decodes a delayed record when it is due.
    let decode = move |_| {
        action.call();
        Ok(())
    };

    let config = config().durable_with(Checked(accept, decode));
    let topic = broker.create_topic(name, config).unwrap();
    topic.flush().unwrap();
    topic.publish_after(0, Duration::ZERO).unwrap();

    results.recv_timeout(WATCHDOG).unwrap()
}

#[test]
fn deletion_on_the_storage_thread_erases_the_group_although_it_cannot_wait() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::latest())?;

    let deleted = call_on_the_storage_thread(&broker, "other", move || group.delete().map(drop));
    assert!(matches!(deleted, Err(Error::TimedOut)));

    topic.flush()?;
    assert!(stored_groups(&broker)?.is_empty());
    Ok(())
}

#[test]
fn group_resumes_after_a_deletion_and_a_stop_that_could_not_wait() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    store(&topic, [0]);

    let first = topic.group("g", GroupConfig::latest())?;
    let deleted = call_on_the_storage_thread(&broker, "a", move || first.delete().map(drop));
    assert!(matches!(deleted, Err(Error::TimedOut)));

    let wildcard = broker.group_matching("t", "g", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    let mut consumer = topic.find_group("g")?.consumer("m")?;
    consumer.recv(1)?.nack(Failure::reject("rejected"))?;
    topic.flush()?;

    let stopped = call_on_the_storage_thread(&broker, "b", move || wildcard.stop());
    assert!(matches!(stopped, Err(Error::TimedOut)));

    let third = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(third.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}

#[test]
fn cancelled_deletion_erases_the_group_and_lets_its_successors_resume() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 0..3);
    consume(&mut group.consumer("m")?);
    topic.flush()?;

    assert!(group.delete_async().now_or_never().is_none());
    simulator.run_until_idle();

    for expected_lag in [3, 0] {
        let config = GroupConfig::<u64>::earliest();
        let wildcard = broker.group_matching("*", "g", config, |_| Ok(()))?;
        let successor = topic.find_group("g")?;
        assert_eq!(successor.lag()?, expected_lag);

        consume(&mut successor.consumer("m")?);
        wildcard.stop()?;
    }
    Ok(())
}

#[test]
fn cancelled_deletion_lets_successors_that_are_stages_resume() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("stage", GroupConfig::earliest())?;
    store(&topic, 0..3);

    assert!(group.delete_async().now_or_never().is_none());
    simulator.run_until_idle();

    for expected_lag in [3, 0] {
        let config = GroupConfig::<u64>::earliest();
        let wildcard = broker.group_matching("*", "g", config, |_| Ok(()))?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;
        assert_eq!(stage.lag()?, expected_lag);

        consume(&mut topic.find_group("g")?.consumer("m")?);
        consume(&mut stage.consumer("m")?);
        wildcard.stop()?;
    }
    Ok(())
}

#[test]
fn stop_async_of_a_wildcard_suspends_until_its_groups_are_stored() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let wildcard = broker.group_matching("*", "g", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    store(&topic, 0..3);
    consume(&mut topic.find_group("g")?.consumer("m")?);

    let mut stop = Box::pin(wildcard.stop_async());
    assert!(stop.as_mut().now_or_never().is_none());
    simulator.run_until_idle();
    assert!(matches!(stop.now_or_never(), Some(Ok(()))));

    assert_eq!(topic.group("g", GroupConfig::earliest())?.lag()?, 0);
    Ok(())
}

#[test]
fn for_each_unacked_async_suspends_while_it_reads_the_disk() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(2))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 0..10);

    let mut unacked = Vec::new();
    let mut visit = group
        .for_each_unacked_async(|record| unacked.push(*record))
        .boxed();
    assert!(visit.as_mut().now_or_never().is_none());

    while visit.as_mut().now_or_never().transpose()?.is_none() {
        simulator.run_until_idle();
    }
    drop(visit);

    assert_eq!(unacked, Vec::from_iter(0..10));
    Ok(())
}

#[test]
fn ack_during_the_last_save_of_a_wildcard_is_fenced() -> TestResult {
    // The writer decodes a due record after it has read the offsets, so this ack is too late for them.
    let held = Arc::new(Mutex::new(None::<Receipt>));
    let (sender, results) = mpsc::channel();
    let ack_held_receipt = {
        let held = held.clone();
        move |_| {
            let receipt = held.lock().unwrap().take();
            if let Some(receipt) = receipt {
                sender.send(receipt.ack()).unwrap();
            }
            Ok(())
        }
    };

    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic(
        "t",
        config().durable_with(Checked(accept, ack_held_receipt)),
    )?;
    let wildcard = broker.group_matching("*", "g", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    let mut consumer = topic.find_group("g")?.consumer("m")?;
    store(&topic, [0]);
    let receipt = consumer.try_recv(1)?.detach();

    // A delayed record can be due only in the round after the one that has stored it.
    topic.publish_after(1, Duration::ZERO)?;
    topic.flush()?;
    *held.lock().unwrap() = Some(receipt);
    wildcard.stop()?;

    assert_eq!(results.try_recv(), Ok(Err(SettleError::Fenced)));
    assert_eq!(topic.group("g", GroupConfig::earliest())?.lag()?, 2);
    Ok(())
}

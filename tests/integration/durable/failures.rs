//! Errors of the disk, the codec and the settings.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::{Full, Storage};
use ringlog::codec::{Codec, CodecError, MessagePack, Postcard};
use ringlog::error::{SettleError, StorageErrorKind};
use ringlog::stats::PartitionStatus;
use ringlog::testing::SimulatedDisk;
use ringlog::time::Timestamp;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, RecvError, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use super::{config, open, simulator, simulator_on, storage_kind, store, take};
use crate::support::{
    CloseResultExt, ORDERS, TestResult, WATCHDOG, at, consume, each_driver_on, each_order, secs,
};

/// MessagePack, except that it calls a function first.
pub(super) struct Checked<E, D>(pub(super) E, pub(super) D);

impl<E, D> Codec<u64> for Checked<E, D>
where
    E: Fn(u64) -> Result<(), CodecError> + Send + Sync + 'static,
    D: Fn(u64) -> Result<(), CodecError> + Send + Sync + 'static,
{
    fn name(&self) -> &str {
        "msgpack"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        self.0(*value)?;
        MessagePack.encode(value, buffer)
    }

    /// This stands for the codec of an earlier version, which could decode all of its values.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        let value = MessagePack.decode(bytes)?;
        self.1(value).map(|()| value)
    }
}

pub(super) fn accept(_: u64) -> Result<(), CodecError> {
    Ok(())
}

pub(super) fn refuse_3(value: u64) -> Result<(), CodecError> {
    if value == 3 {
        Err("unknown field".into())
    } else {
        Ok(())
    }
}

pub(super) fn panic_at_3(value: u64) -> Result<(), CodecError> {
    assert_ne!(value, 3, "injected panic");
    Ok(())
}

#[test]
fn write_error_reaches_every_caller_and_damages_nothing() -> TestResult {
    let errors = [
        (ErrorKind::StorageFull, StorageErrorKind::DiskFull),
        (ErrorKind::Other, StorageErrorKind::Io),
    ];
    for (io_kind, kind) in errors {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk);
        let topic = broker.create_topic("t", config().capacity(2))?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        store(&topic, 0..3);
        assert_eq!(take(&mut consumer, 3), [0, 1, 2]);
        topic.flush()?;
        disk.fail_with(io_kind);

        // This publisher fills the ring, so the failure must end its wait.
        let error = (3..).find_map(|value| topic.publish(value).err()).unwrap();
        assert!(matches!(error.kind, Storage { error, .. } if error.kind() == kind));
        topic.confirm(at(0, 2))?;
        assert_eq!(storage_kind(topic.confirm(at(0, 3))), kind);
        assert_eq!(storage_kind(topic.flush()), kind);
        assert_eq!(storage_kind(broker.create_topic("u", config())), kind);
        assert_eq!(
            storage_kind(topic.group("late", GroupConfig::earliest())),
            kind
        );
        assert_eq!(storage_kind(topic.find_group("g")?.consumer("late")), kind);
        assert_eq!(
            Vec::from_iter(broker.storage_errors().iter().map(|e| e.kind())),
            [kind]
        );
        assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Storage(kind));
        assert_eq!(storage_kind(broker.drain(WATCHDOG)), kind);
        let report = broker.close_timeout(WATCHDOG).into_report();
        assert!(matches!(&report.store_errors[..], [Error::Storage(e)] if e.kind() == kind));

        let broker = open(&disk.restart());
        let topic = broker.create_topic("t", config())?;
        assert_eq!(
            consume(&mut topic.consumer(GroupConfig::earliest())?),
            [0, 1, 2]
        );
    }
    Ok(())
}

#[test]
fn stored_group_accepts_no_change_after_a_write_error() {
    each_order(|order| {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let topic = simulator
            .broker()
            .create_topic("t", config().key_with(|value| *value))?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        let mut ephemeral = topic.consumer(GroupConfig::earliest())?;
        store(&topic, 0..4);
        let receipt = consumer.try_recv(1)?.detach();
        let batch = consumer.try_recv(1)?;

        let kind = StorageErrorKind::DiskFull;
        disk.fail_with(ErrorKind::StorageFull);
        topic.publish(4)?;
        assert_eq!(storage_kind(topic.flush()), kind);

        assert_eq!(batch.ack(), Err(SettleError::Fenced));
        assert_eq!(
            receipt.nack(Failure::reject("no")),
            Err(SettleError::Fenced)
        );
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Storage(kind));
        assert_eq!(storage_kind(group.seek(0, StartAt::Latest)), kind);
        assert_eq!(storage_kind(group.commit(0, 0, 1)), kind);
        assert_eq!(group.diagnose(0)?.status, PartitionStatus::StorageFailed);

        // A group that is not stored loses nothing by continuing.
        assert_eq!(consume(&mut ephemeral), [0, 1, 2, 3]);
        Ok(())
    });
}

#[test]
fn write_error_stops_every_driver_of_a_stored_group() {
    thread_local!(static DISK: RefCell<SimulatedDisk> = RefCell::new(SimulatedDisk::new(0)));

    let simulator = |seed| {
        DISK.set(SimulatedDisk::new(seed));
        DISK.with_borrow(simulator_on)
    };

    each_driver_on(simulator, &ORDERS, &[8], |fixture| {
        let topic = fixture.durable_topic(config());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join(&group, "m");
        group.pause();
        store(&topic, 0..3);

        DISK.with_borrow(|disk| disk.fail_with(ErrorKind::StorageFull));
        topic.publish(3)?;
        assert_eq!(storage_kind(topic.flush()), StorageErrorKind::DiskFull);

        group.resume();
        fixture.run();
        assert_eq!((member.values(), group.lag().unwrap()), (vec![], 4));

        let drained = fixture.simulator.broker().drain(secs(1));
        assert_eq!(storage_kind(drained), StorageErrorKind::DiskFull);
        Ok(())
    });
}

#[test]
fn consumer_is_told_if_a_close_leaves_its_backlog_on_disk() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config().capacity(1))?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    store(&topic, 0..9);
    let _ = simulator.broker().close();
    assert_eq!(
        consumer.recv(1).unwrap_err(),
        RecvError::Storage(StorageErrorKind::Closed)
    );
    assert_eq!(topic.stats().partitions[0].peak_backlog, 9);
    Ok(())
}

#[test]
fn close_reports_unstored_records_of_a_topic_without_groups() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    simulator.broker().create_topic("t", config())?.publish(1)?;
    disk.cut_power();
    assert!(!simulator.broker().close().report().is_drained());
    Ok(())
}

#[test]
fn postcard_refuses_a_type_that_it_could_not_decode() -> TestResult {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u8),
    }

    let simulator = simulator(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().durable_with(Postcard))?;
    let refused = topic.publish(Untagged::Number(1)).unwrap_err().kind;
    assert!(matches!(refused, Storage { error, .. } if error.kind() == StorageErrorKind::Encode));
    Ok(())
}

#[test]
fn undecodable_record_stops_the_group_until_a_seek() {
    each_driver_on(simulator, &ORDERS, &[1], |fixture| {
        let topic = fixture.durable_topic(config().durable_with(Checked(accept, refuse_3)));
        fixture.publish(&topic, 0..9);
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join(&group, "first");
        fixture.run();

        assert_eq!(member.values().len(), 3);
        let diagnosis = group.diagnose(0)?;
        assert_eq!(
            (diagnosis.offset, diagnosis.status),
            (3, PartitionStatus::StorageFailed)
        );
        let message = diagnosis.storage_error.unwrap().to_string();
        assert_eq!(
            message,
            "a stored value cannot be decoded: durable/0@3: unknown field"
        );
        let drained = fixture.simulator.broker().drain(secs(1));
        assert_eq!(storage_kind(drained), StorageErrorKind::Decode);

        // A stream ends at the error, so the group may need another member.
        group.seek(0, StartAt::Offset(4))?;
        fixture.join(&group, "second");
        fixture.run();
        assert_eq!(
            (group.lag().unwrap(), group.stats().counters.skipped),
            (0, 1)
        );
        Ok(())
    });
}

#[test]
fn consumer_gets_a_decode_error_after_the_other_partitions() -> TestResult {
    for group_config in [
        GroupConfig::earliest(),
        GroupConfig::earliest().filter(|_| true),
    ] {
        let simulator = simulator(1);
        let config = config()
            .durable_with(Checked(accept, panic_at_3))
            .partitions(2)
            .capacity(1);
        let topic = simulator.broker().create_topic("t", config)?;
        (0..12).try_for_each(|value| topic.publish_to(value as u32 % 2, value).map(drop))?;
        topic.flush()?;
        let mut consumer = topic.consumer(group_config)?;
        let mut values = consume(&mut consumer);
        values.sort_unstable();

        assert_eq!(values, [0, 1, 2, 4, 6, 8, 10]);
        assert_eq!(
            consumer.recv(1).unwrap_err(),
            RecvError::Storage(StorageErrorKind::Decode)
        );
        assert_eq!(simulator.broker().close().report().store_errors.len(), 1);
    }
    Ok(())
}

#[test]
fn undecodable_dead_letter_stays_on_disk() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let open_group = |config| {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config).unwrap();
        (topic.group("g", GroupConfig::earliest()), topic, simulator)
    };
    let (group, topic, simulator) = open_group(config());
    store(&topic, [3]);
    group?.consumer("m")?.recv(1)?.nack(Failure::reject("no"))?;
    simulator.broker().close()?;

    let (group, _, simulator) = open_group(config().durable_with(Checked(accept, refuse_3)));
    let group = group?;
    let dead_letter = &group.dead_letters(None, usize::MAX).unwrap()[0];
    assert_eq!(dead_letter.payload(), None);
    assert_eq!(
        dead_letter.error().to_string(),
        "no (the payload cannot be decoded: unknown field)"
    );
    let refused = group.redrive(dead_letter.id())?.refused;
    assert_eq!(refused[0].1, ringlog::stats::RedriveRefusal::NoPayload);
    simulator.broker().close()?;
    assert_eq!(
        open_group(config())
            .0?
            .dead_letters(None, usize::MAX)
            .unwrap()[0]
            .payload(),
        Some(&3)
    );
    Ok(())
}

#[test]
fn codec_that_waits_for_the_storage_gets_an_error() -> TestResult {
    let (broker, handle) = (
        open(&SimulatedDisk::new(1)),
        Arc::new(OnceLock::<Topic<u64>>::new()),
    );
    let weak = Arc::downgrade(&handle);
    let (sender, results) = std::sync::mpsc::channel();
    let flush = move |_| {
        let flushed = weak.upgrade().unwrap().get().unwrap().flush();
        Ok(sender.send(flushed)?)
    };
    let topic = broker.create_topic("t", config().durable_with(Checked(flush.clone(), flush)))?;
    handle.get_or_init(|| topic.clone());

    // The storage thread decodes a delayed record when it is due.
    topic.publish_after(1, secs(0))?;

    // The publisher may wait, and the storage thread may not.
    let results = [(); 2].map(|()| results.recv_timeout(WATCHDOG).unwrap());
    assert!(matches!(results, [Ok(()), Err(Error::TimedOut)]));
    Ok(())
}

#[test]
fn settings_that_would_lose_records_are_rejected() -> TestResult {
    let simulator = simulator(1);
    let field = |broker: &Broker, config| match broker.create_topic("t", config) {
        Err(Error::InvalidConfig { field, .. }) => field,
        other => panic!("{other:?}"),
    };
    let broker = simulator.broker();
    assert_eq!(field(&Broker::new(), config()), "durable");
    assert_eq!(
        field(broker, config().overwrite_oldest()),
        "overwrite_oldest"
    );
    assert_eq!(
        field(broker, config().max_disk_bytes(1000)),
        "max_disk_bytes"
    );
    assert_eq!(
        field(broker, TopicConfig::new().max_disk_bytes(1 << 20)),
        "max_disk_bytes"
    );

    let durable = broker.create_topic("t", config())?;
    assert!(matches!(
        durable.confirm(at(0, 0)),
        Err(Error::OffsetOutOfRange { .. })
    ));
    let in_memory = broker.create_topic("u", TopicConfig::new())?;
    assert!(matches!(
        in_memory.confirm(in_memory.publish(1)?),
        Err(Error::InvalidConfig { .. })
    ));
    Ok(())
}

#[test]
fn read_from_disk_after_a_failed_write_reports_that_failure() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config().capacity(1))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    store(&topic, 0..10);
    disk.fail_with(ErrorKind::StorageFull);
    topic.publish(10)?;
    assert_eq!(storage_kind(topic.flush()), StorageErrorKind::DiskFull);
    assert_eq!(
        consumer.try_recv(1).unwrap_err(),
        RecvError::Storage(StorageErrorKind::DiskFull)
    );
    Ok(())
}

#[test]
fn member_continues_when_an_undecodable_record_expires() -> TestResult {
    let simulator = simulator(1);
    let config = config()
        .durable_with(Checked(accept, refuse_3))
        .capacity(1)
        .max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 0..9);
    simulator.advance(secs(5));
    store(&topic, 9..12);
    let group = topic.group("g", GroupConfig::earliest())?;
    group.subscribe("m", |_| Ok(()))?;
    simulator.advance(secs(6));
    assert_eq!((group.stats().counters.acked, group.lag().unwrap()), (6, 0));
    Ok(())
}

#[test]
fn waiting_consumer_is_woken_when_its_group_reaches_an_undecodable_record() -> TestResult {
    let simulator = simulator(1);
    let config = config().durable_with(Checked(accept, refuse_3)).capacity(1);
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 2..9);
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    let (mut first, mut second) = (group.consumer("first")?, group.consumer("second")?);
    let batch = first.recv(1)?;
    let mut waiting = FuturesUnordered::from_iter([second.recv_async(1)]);
    assert!(waiting.next().now_or_never().is_none());
    batch.ack()?;

    // The set polls its future again only if that has been woken.
    let error = waiting
        .next()
        .now_or_never()
        .flatten()
        .and_then(Result::err);
    assert_eq!(error, Some(RecvError::Storage(StorageErrorKind::Decode)));
    Ok(())
}

#[test]
fn retries_that_alternate_with_new_records_do_not_repeat_their_reads() -> TestResult {
    let simulator = simulator(1);
    let decoded = Arc::new(AtomicU32::new(0));
    let count = decoded.clone();
    let decode = move |value| {
        count.fetch_add(1, Relaxed);
        accept(value)
    };
    let config = config().durable_with(Checked(accept, decode)).capacity(64);
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 0..3000);

    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    for _ in 0..1500 {
        consumer.try_recv(1)?.nack("down")?;
    }

    simulator.advance(secs(1));
    decoded.store(0, Relaxed);

    assert_eq!(consume(&mut consumer).len(), 3000);
    assert!(decoded.load(Relaxed) < 2 * 3000, "{decoded:?}");
    Ok(())
}

#[test]
fn unreadable_retry_and_unreadable_new_record_give_an_error() -> TestResult {
    let simulator = simulator(1);
    let (is_broken, failures) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicU32::new(0)),
    );
    let (flag, count) = (is_broken.clone(), failures.clone());
    // The limit ends a loop that would otherwise read the records forever.
    let decode = move |value| match flag.load(Relaxed) && count.fetch_add(1, Relaxed) < 100 {
        true => Err("broken".into()),
        false => refuse_3(value),
    };
    let config = config().durable_with(Checked(accept, decode)).capacity(1);
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 2..9);
    let retry = RetryPolicy::fixed(10, secs(0));
    let group = topic.group(
        "g",
        GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .retry(retry),
    )?;
    let mut consumer = group.consumer("m")?;
    for _ in 0..2 {
        consumer.recv(1)?.nack("no")?;
    }
    // A commit that fails still discards the group's decoded copies.
    assert!(!group.commit(0, 5, 6)?);
    drop(consumer);
    is_broken.store(true, Relaxed);

    let error = group.consumer("m")?.try_recv(1).err();
    assert_eq!(error, Some(RecvError::Storage(StorageErrorKind::Decode)));
    assert_eq!(failures.load(Relaxed), 2);
    Ok(())
}

#[test]
fn unsubscribe_returns_the_error_that_stops_its_group() -> TestResult {
    let simulator = simulator(1);
    let config = config().durable_with(Checked(accept, refuse_3)).capacity(1);
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 0..9);
    let subscription = topic.subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?;
    assert_eq!(
        storage_kind(subscription.unsubscribe(Duration::MAX)),
        StorageErrorKind::Decode
    );

    let group_config = GroupConfig::<u64>::earliest();
    let join = |group: ringlog::Group<u64>| group.subscribe("m", |_| Ok(())).map(drop);
    let wildcard = simulator
        .broker()
        .group_matching("*", "g", group_config, join)?;
    assert_eq!(
        storage_kind(wildcard.unsubscribe(Duration::MAX)),
        StorageErrorKind::Decode
    );
    assert_eq!(wildcard.stats()[0].lag, 6);
    Ok(())
}

#[test]
fn codec_that_publishes_to_a_full_durable_topic_does_not_wait() -> TestResult {
    let simulator = simulator(1);
    let audit = simulator
        .broker()
        .create_topic("audit", config().capacity(1))?;
    let (sender, results) = std::sync::mpsc::channel();
    let decode = move |value| {
        let published = audit.publish(value).and_then(|_| audit.publish(value));
        Ok(sender.send(published.map_err(|error| error.kind))?)
    };
    let config = config().capacity(1).durable_with(Checked(accept, decode));
    let topic = simulator.broker().create_topic("t", config)?;

    // The storage thread decodes a delayed record when it is due.
    topic.publish_after(1, secs(0))?;
    simulator.run_until_idle();
    assert!(matches!(results.try_recv(), Ok(Err(Full { .. }))));
    assert_eq!(simulator.now(), Timestamp::ZERO);
    Ok(())
}

/// Calls a function when it is first woken.
struct OnWake(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Wake for OnWake {
    fn wake(self: Arc<Self>) {
        let function = self.0.lock().unwrap().take();
        if let Some(function) = function {
            function();
        }
    }
}

#[test]
fn no_group_accepts_a_change_once_a_confirm_has_failed() -> TestResult {
    // The writer reports the failure to one topic after the other.
    for name in ["first", "second"] {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let broker = simulator.broker();
        let first = broker.create_topic("first", config())?;
        broker.create_topic("second", config())?;

        let topic = broker.topic::<u64>(name)?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let mut consumer = group.consumer("m")?;
        store(&topic, 0..2);
        consumer.recv(1)?.nack(Failure::reject("bad"))?;
        let receipt = consumer.recv(1)?.detach();

        // The waker runs on the writer, at the first moment at which the failure is visible.
        let (sender, results) = std::sync::mpsc::channel();
        let on_wake = move || {
            let accepted = [
                receipt.ack().is_ok(),
                group.seek(0, StartAt::Earliest).is_ok(),
                group.delete_dead_letters([]).is_ok(),
            ];
            let received = consumer.try_recv(1).map(drop);
            sender.send((accepted, received)).unwrap();
        };
        let waker = Waker::from(Arc::new(OnWake(Mutex::new(Some(Box::new(on_wake))))));

        disk.fail_with(ErrorKind::StorageFull);
        let mut confirm = first.confirm_async(first.publish(9)?).boxed();
        let poll = confirm.poll_unpin(&mut Context::from_waker(&waker));
        assert!(poll.is_pending());
        simulator.run_until_idle();

        let (accepted, received) = results.try_recv().unwrap();
        assert_eq!(accepted, [false; 3], "{name}");

        // `Closed` would tell the consumer that it has finished normally.
        assert!(
            matches!(received, Err(RecvError::Empty | RecvError::Storage(_))),
            "{name}: {received:?}"
        );
        let failed = confirm.now_or_never().unwrap();
        assert_eq!(storage_kind(failed), StorageErrorKind::DiskFull);
    }
    Ok(())
}

//! User code that panics, or that calls back into the broker.

use std::panic::{AssertUnwindSafe, catch_unwind, panic_any, resume_unwind};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use std::{error, fmt, thread};

use ringlog::PublishErrorKind::{Closed, PartitionNotFound};
use ringlog::config::{BrokerConfig, Partitioner, RetentionPolicy};
use ringlog::stats::BrokerState;
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{Broker, Error, Failure, Group, GroupConfig, PublishError, RetryPolicy, StartAt};
use ringlog::{Subscription, TopicConfig};

use crate::support::fixtures::{JoinableThreads, LiveCounts, Tracked, with_watchdog};
use crate::support::{
    CloseResultExt, TestResult, WATCHDOG, dead_letter_ids, each_driver_and_order,
};
use crate::support::{publish_slot, secs, wait_until};

/// A payload or an error whose destructor panics.
#[derive(Clone, Debug)]
struct PanicOnDrop(Tracked);

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("the destructor of {} panicked", self.0.id());
    }
}

impl fmt::Display for PanicOnDrop {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        panic!("the error cannot be displayed");
    }
}

impl error::Error for PanicOnDrop {}

/// Calls a function whenever the library runs one of its trait methods.
struct Callback(Arc<dyn Fn() + Send + Sync>);

impl Clone for Callback {
    fn clone(&self) -> Self {
        self.0();
        Self(self.0.clone())
    }
}

impl Wake for Callback {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

impl Partitioner for Callback {
    fn for_key(&self, _: &[u8], _: u32) -> Option<u32> {
        self.0();
        None
    }

    fn without_key(&self, _: u32) -> u32 {
        self.0();
        0
    }
}

impl OffsetStore for Callback {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        self.0();
        Ok(None)
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        self.0();
        Ok(())
    }
}

/// A payload or an error that also calls the function when it is dropped.
#[derive(Clone)]
struct CallOnDrop(Callback);

impl Drop for CallOnDrop {
    fn drop(&mut self) {
        self.0.0();
    }
}

impl fmt::Debug for CallOnDrop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallOnDrop")
    }
}

impl fmt::Display for CallOnDrop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl error::Error for CallOnDrop {}

fn panicking() -> Callback {
    Callback(Arc::new(|| panic!("the callback panicked")))
}

fn panics<R>(call: impl FnOnce() -> R) -> bool {
    catch_unwind(AssertUnwindSafe(call)).is_err()
}

#[test]
fn handler_survives_panics_whose_payloads_panic_on_drop() -> TestResult {
    let (simulator, counts) = (Simulator::new(0), LiveCounts::new(2));
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u8>::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let captured = PanicOnDrop(counts.track(0));
    let subscription = group.subscribe("m", move |record| match (*record, record.attempt()) {
        (0, _) => panic_any(captured.clone()),
        (_, 1) => Err(captured.clone().into()),
        _ => Ok(()),
    })?;
    topic.publish_batch(&mut vec![0, 1])?;
    subscription.unsubscribe(WATCHDOG)?;
    assert_eq!(
        (
            group.stats().counters.acked,
            group.dead_letters(None, usize::MAX).unwrap()[0].kind()
        ),
        (1, "Panic")
    );
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn batch_handler_survives_an_unused_error_that_panics_on_drop() -> TestResult {
    let (simulator, counts) = (Simulator::new(0), LiveCounts::new(2));
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let (group, errors) = (topic.group("g", GroupConfig::earliest())?, counts.clone());
    group.subscribe_batch("m", move |batch| {
        batch.ack_through(batch.offsets().end - 1)?;
        Err(PanicOnDrop(errors.track(0)).into())
    })?;
    for value in 0..2 {
        topic.publish(value)?;
        simulator.run_until_idle();
    }
    assert_eq!(group.stats().counters.acked, 2);
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn payloads_that_panic_on_drop_are_dropped_once() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let (simulator, counts) = (Simulator::new(0), LiveCounts::new(60));
        let payload = |id| PanicOnDrop(counts.track(id));
        let config = TopicConfig::new().capacity(2).retention(retention);
        let multi = simulator.broker().create_topic("multi", config.clone())?;
        let (single, mut producer) = simulator
            .broker()
            .create_single_producer("single", config)?;
        let subscriptions = [multi.subscribe(|_| Ok(()))?, single.subscribe(|_| Ok(()))?];
        for id in 0..20 {
            multi.publish(payload(id))?;
            producer.publish(payload(20 + id))?;
        }
        multi.publish_batch(&mut (40..60).map(payload).collect())?;
        assert!(simulator.broker().close().report().is_drained());
        assert_eq!(subscriptions.map(|s| s.stats().counters.acked), [40, 20]);
        drop((simulator, multi, single, producer));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

#[test]
fn dead_letters_whose_payload_and_error_panic_on_drop_are_dropped_once() -> TestResult {
    let (simulator, counts) = (Simulator::new(0), LiveCounts::new(6));
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<PanicOnDrop>::new())?;
    let group = topic.group("g", GroupConfig::earliest().dead_letter_capacity(3))?;
    group.subscribe("m", |record| Err(Failure::reject(record.value().clone())))?;
    topic.publish_batch(&mut (0..6).map(|id| PanicOnDrop(counts.track(id))).collect())?;
    simulator.run_until_idle();
    assert_eq!(group.stats().dead_letters_evicted, 3);

    assert_eq!(group.redrive(dead_letter_ids(&group))?.accepted, 3);
    simulator.run_until_idle();
    assert_eq!(group.stats().dead_letters, 3);
    drop((simulator, topic, group));
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn panicking_clone_and_hook_still_produce_a_dead_letter() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest().on_dead_letter(|_| panic!()))?;
    group.subscribe("m", |_| Err(Failure::reject("failed")))?;
    topic.publish_batch(&mut vec![panicking(), panicking()])?;
    assert!(simulator.broker().close().report().is_drained());
    assert_eq!(
        Vec::from_iter(
            group
                .dead_letters(None, usize::MAX)
                .unwrap()
                .iter()
                .map(|d| d.payload().is_none())
        ),
        [true; 2]
    );
    Ok(())
}

#[test]
fn panicking_waker_harms_neither_the_publisher_nor_other_consumers() -> TestResult {
    let (broker, wakes) = (Broker::new(), Arc::new(AtomicUsize::new(0)));
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let counter = wakes.clone();
    let waker = Waker::from(Arc::new(Callback(Arc::new(move || {
        panic!("wake-up {} panicked", counter.fetch_add(1, SeqCst));
    }))));
    let mut consumers = ["a", "b"].map(|name| {
        topic
            .group(name, GroupConfig::earliest())
            .unwrap()
            .consumer("m")
            .unwrap()
    });
    for consumer in &mut consumers {
        assert!(
            consumer
                .poll_ready(&mut Context::from_waker(&waker))
                .is_pending()
        );
    }
    topic.publish(1)?;
    assert_eq!(wakes.load(SeqCst), 2);
    for consumer in &mut consumers {
        consumer.try_recv(1)?.ack()?;
    }
    assert!(broker.close().report().is_drained());
    Ok(())
}

#[test]
fn panicking_key_function_or_partitioner_publishes_nothing() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(4));
    let config = TopicConfig::<Tracked>::new().partitions(2);
    let key = |value: &Tracked| if value.id() == 2 { panic!() } else { 0_u8 };
    let keyed = broker.create_topic("keyed", config.clone().key_with(key))?;
    let partitioned = broker.create_topic("partitioned", config.partitioner(panicking()))?;
    let published = || {
        broker
            .stats()
            .topics
            .into_iter()
            .flat_map(|t| t.partitions)
            .map(|p| p.end)
    };

    assert!(panics(|| keyed.publish(counts.track(2))));
    assert!(panics(|| partitioned.publish(counts.track(2))));
    assert_eq!(published().sum::<u64>(), 0);

    let mut values: Vec<_> = (0..4).map(|id| counts.track(id)).collect();
    assert!(panics(|| keyed.publish_batch(&mut values)));
    assert_eq!(
        Vec::from_iter(values.drain(..).map(|value| value.id())),
        [2, 3]
    );
    assert_eq!(published().sum::<u64>(), 2);
    drop((broker, keyed, partitioned));
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn partitioner_that_returns_an_unknown_partition_fails_the_publish() -> TestResult {
    struct OutOfRange;

    impl Partitioner for OutOfRange {
        fn for_key(&self, _: &[u8], _: u32) -> Option<u32> {
            None
        }

        fn without_key(&self, partitions: u32) -> u32 {
            partitions
        }
    }

    let (broker, config) = (
        Broker::new(),
        TopicConfig::new().partitions(2).partitioner(OutOfRange),
    );
    let multi = broker.create_topic("multi", config.clone())?.publish(7);
    let single = broker
        .create_single_producer("single", config)?
        .1
        .publish(7);

    for result in [multi, single] {
        let error = result.unwrap_err();
        assert_eq!(error.value, 7);
        assert!(matches!(error.kind, PartitionNotFound { partition: 2, .. }));
    }
    Ok(())
}

#[test]
fn panicking_fill_publishes_nothing_and_leaks_nothing() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(21));
    let config = TopicConfig::<Option<Tracked>>::new()
        .capacity(2)
        .factory(|| None);
    let (topic, mut producer) = broker.create_single_producer("t", config)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    for id in 0..20 {
        publish_slot(producer.reserve()?, Some(counts.track(id)))?;
        let batch = consumer.try_recv(2)?;
        assert_eq!(
            Vec::from_iter(batch.iter().map(|r| r.as_ref().map(Tracked::id))),
            [Some(id)]
        );
        batch.ack()?;

        let mut slot = producer.reserve()?;
        assert!(panics(|| {
            *slot = Some(counts.track(20));
            let _dropped_by_the_panic = slot;
            panic!();
        }));
    }
    drop((broker, topic, producer, consumer));
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn panicking_store_is_reported_as_an_error() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u8>::new())?;
    let config = GroupConfig::earliest().offset_store(panicking());
    let result = topic.group("g", config.clone().start(StartAt::Committed));
    assert!(matches!(result, Err(Error::OffsetStore(_))) && topic.group_names().is_empty());
    assert_eq!(
        topic
            .group("g", config)?
            .save_offsets()
            .unwrap_err()
            .to_string(),
        "the offset store failed: the store panicked: the callback panicked"
    );
    assert!(matches!(
        simulator.broker().close().report().store_errors[..],
        [Error::OffsetStore(_)]
    ));
    Ok(())
}

#[test]
fn panicking_factory_leaves_no_member_behind() -> TestResult {
    let (simulator, recorder) = (Simulator::new(0), RecordingHandler::new());
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().partitions(3))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    let factory = |partition| {
        if partition == 1 {
            panic!()
        } else {
            recorder.handler()
        }
    };
    assert!(panics(|| group.subscribe_per_partition("m", factory)));
    simulator.run_until_idle();
    assert_eq!((group.stats().members.len(), recorder.len()), (0, 0));

    group.subscribe("m", recorder.handler())?;
    simulator.run_until_idle();
    assert_eq!(recorder.len(), 3);
    Ok(())
}

/// If the library ran any user code under one of its locks, this would deadlock.
#[test]
fn every_kind_of_user_code_can_call_back_into_the_broker() {
    with_watchdog(WATCHDOG, || {
        for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
            let simulator = Simulator::new(0);
            let target = Arc::new(Mutex::new(None::<(Broker, Group<CallOnDrop>)>));
            let (calls, completed) = mpsc::channel();
            let callback = |name: &'static str| {
                let (target, calls) = (target.clone(), calls.clone());
                Callback(Arc::new(move || {
                    // Taking the target keeps the calls below from recursing.
                    let Some((broker, group)) = target.lock().unwrap().take() else {
                        return;
                    };
                    broker.stats();
                    group.resume();
                    let _ = group.consumer(ringlog::config::MemberConfig::new("n").partitions([1]));
                    let topic = broker.topic::<CallOnDrop>("t").unwrap();
                    let _ = topic
                        .group("nested", GroupConfig::latest())
                        .map(|new| new.delete());
                    let _ = broker
                        .create_topic("u", TopicConfig::new())
                        .map(|u| u.publish(0));
                    let _ = broker.delete_topic("u");
                    calls.send(name).unwrap();
                    *target.lock().unwrap() = Some((broker, group));
                }))
            };
            let key = callback("key");
            let config = TopicConfig::new()
                .partitions(2)
                .capacity(1)
                .retention(retention);
            let config = config
                .partitioner(callback("partitioner"))
                .key_with(move |_| {
                    key.0();
                    0_u8
                });
            let topic = simulator.broker().create_topic("t", config)?;
            let (hook, error) = (callback("hook"), callback("error"));
            let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
            let config = config
                .dead_letter_capacity(1)
                .offset_store(callback("store"));
            let group = topic.group("g", config.on_dead_letter(move |_| hook.0()))?;
            *target.lock().unwrap() = Some((simulator.broker().clone(), group.clone()));

            let mut consumer = group.consumer("pull")?;
            let waker = Waker::from(Arc::new(callback("waker")));
            assert!(
                consumer
                    .poll_ready(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            topic.publish(CallOnDrop(callback("payload")))?;
            drop(consumer);
            group.subscribe_per_partition("push", |_| {
                callback("factory").0();
                let (handler, error) = (CallOnDrop(callback("handler")), error.0.clone());
                move |_| {
                    handler.0.0();
                    Err(CallOnDrop(Callback(error.clone())).into())
                }
            })?;
            for _ in 0..5 {
                topic.publish(CallOnDrop(callback("payload")))?;
            }
            let report = simulator.broker().close().into_report();
            assert!(report.is_drained() && report.store_errors.is_empty());
            assert_eq!(group.stats().counters.dead_lettered, 6);

            assert!(
                target.lock().unwrap().take().is_some(),
                "a callback panicked"
            );
            let completed = std::collections::BTreeSet::from_iter(completed.try_iter());
            let expected = "error factory handler hook key partitioner payload store waker";
            assert_eq!(Vec::from_iter(completed).join(" "), expected);
        }
        Ok(())
    });
}

/// The handler's calls take the locks of the broker, the topic, the group and its partition, so they
/// would deadlock if the library held one of those.
#[test]
fn no_kind_of_handler_runs_under_a_lock() {
    with_watchdog(WATCHDOG, || {
        each_driver_and_order(|f| {
            let topic = f.topic(TopicConfig::new());
            let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
            let group = f.group(&topic, "g", config)?;

            let handles = (f.simulator.broker().clone(), topic.clone(), group.clone());
            let handles = Arc::new(Mutex::new(Some(handles)));
            let shared = handles.clone();
            let member = f.join_with(&group, "m", move |record| {
                let (broker, topic, group) = shared.lock().unwrap().clone().unwrap();
                broker.stats();
                group.resume();
                topic.group("nested", GroupConfig::latest())?.delete()?;

                // In partition order, a retry is delivered on the path that takes the group's lock.
                if record.attempt() == 1 {
                    return Err("the first attempt fails".into());
                }
                Ok(())
            });

            f.publish(&topic, [7]);
            f.run();
            assert_eq!(member.calls(), [(7, 1), (7, 2)]);
            assert_eq!(group.stats().counters.acked, 1);

            // The handler would otherwise keep its own broker alive.
            handles.lock().unwrap().take();
            Ok(())
        });
        Ok(())
    });
}

#[test]
fn destructor_can_publish_to_its_own_topic() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let (broker, counts) = (Broker::new(), LiveCounts::new(50));
        let config = TopicConfig::new().capacity(2).retention(retention);
        let topic = broker.create_topic::<(Tracked, Option<CallOnDrop>)>("t", config)?;
        for id in 0..25 {
            let (own_topic, nested) = (topic.clone(), counts.track(25 + id));
            let publish = move || drop(own_topic.publish((nested.clone(), None)));
            topic.publish((
                counts.track(id),
                Some(CallOnDrop(Callback(Arc::new(publish)))),
            ))?;
        }
        // Overwrite the remaining payloads, because they keep the topic alive.
        (0..25).try_for_each(|id| topic.publish((counts.track(id), None)).map(drop))?;
        assert_eq!(topic.stats().partitions[0].end, 75);
        drop((broker, topic));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

/// Publishes three records to two groups. The first group's handler passes the only handle to the
/// broker to `action`. Returns the number of records that each group has acknowledged.
fn acked_after_handler_calls(action: fn(Broker, Group<Tracked>, Subscription)) -> [u64; 2] {
    let (sender, acked) = mpsc::channel();
    with_watchdog(WATCHDOG, move || {
        // No call may depend on the timeout to return.
        let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(Duration::MAX));
        let (threads, counts) = (JoinableThreads::default(), LiveCounts::new(3));
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let groups = ["a", "b"].map(|name| topic.group(name, GroupConfig::earliest()).unwrap());
        let (handles, arguments) = mpsc::channel();
        let subscription = groups[0].subscribe(threads.member("m"), move |_| {
            arguments
                .iter()
                .for_each(|(broker, group, own)| action(broker, group, own));
            Ok(())
        })?;
        groups[1].subscribe(threads.member("m"), |_| Ok(()))?;
        topic.publish_batch(&mut (0..3).map(|id| counts.track(id)).collect())?;
        handles
            .send((broker, groups[0].clone(), subscription))
            .unwrap();
        drop((handles, topic));
        threads.join();
        let counters = groups.map(|group| group.stats().counters);
        assert_eq!(counters[0].retried, 0, "the handler panicked");
        sender
            .send(counters.map(|counters| counters.acked))
            .unwrap();
        counts.assert_all_dropped_once();
        Ok(())
    });
    acked.recv().unwrap()
}

#[test]
fn handler_can_close_the_broker() {
    let acked = acked_after_handler_calls(|broker, _, _| {
        assert_eq!(broker.close().report().running_members, ["t/a/m"]);
        assert_eq!(
            (broker.close().report().unacked(), broker.state()),
            (3, BrokerState::Stopped)
        );
    });
    assert_eq!(acked, [1, 3]);
}

#[test]
fn handler_can_drop_the_broker() {
    assert_eq!(
        acked_after_handler_calls(|broker, _, _| drop(broker)),
        [1, 3]
    );
}

#[test]
fn destructor_of_a_handler_can_drain_close_or_drop_the_broker() {
    let actions: [fn(Broker); 3] = [
        |broker| _ = broker.drain(Duration::MAX),
        |broker| _ = broker.close(),
        drop,
    ];

    with_watchdog(WATCHDOG, move || {
        for action in actions {
            let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(Duration::MAX));
            let topic = broker.create_topic("t", TopicConfig::<u8>::new())?;
            let group = topic.group("g", GroupConfig::earliest())?;

            // The record is never settled, so a call that waited for it would not return.
            group.pause();
            topic.publish(0)?;

            let only_handle = Mutex::new(Some(broker));
            let captured = CallOnDrop(Callback(Arc::new(move || {
                action(only_handle.lock().unwrap().take().unwrap());
            })));
            let subscription = group.subscribe("m", move |_| Err(captured.clone().into()))?;
            subscription.stop();

            assert!(matches!(
                topic.publish(1),
                Err(PublishError {
                    value: 1,
                    kind: Closed { .. }
                })
            ));
        }
        Ok(())
    });
}

#[test]
fn handler_can_stop_itself() {
    assert_eq!(acked_after_handler_calls(|_, _, own| own.stop()), [1, 3]);
    assert_eq!(
        acked_after_handler_calls(|_, _, own| _ = own.unsubscribe(Duration::MAX).unwrap_err()),
        [1, 3]
    );
}

#[test]
fn handler_can_delete_its_group_or_its_topic() {
    assert_eq!(
        acked_after_handler_calls(|_, group, _| drop(group.delete())),
        [0, 3]
    );
    assert_eq!(
        acked_after_handler_calls(|broker, _, _| broker.delete_topic("t").unwrap())[0],
        0
    );
}

/// A second panic while the first one unwinds would abort the process.
#[test]
fn functions_in_the_settings_may_panic_when_they_are_dropped() -> TestResult {
    let (simulator, counts) = (Simulator::new(0), LiveCounts::new(1));
    let callback = || {
        let captured = PanicOnDrop(counts.track(0));
        Callback(Arc::new(move || _ = captured.0.id()))
    };
    let key = callback();
    let config = TopicConfig::<u8>::new()
        .partitioner(callback())
        .key_with(move |_| {
            key.0();
            0_u8
        });
    let topic = simulator.broker().create_topic("t", config)?;
    for name in ["a", "b"] {
        let (copy, hook) = (callback(), callback());
        let config = GroupConfig::with_payload_copy(StartAt::Earliest, move |&value| {
            copy.0();
            Some(value)
        });
        let config = config
            .offset_store(callback())
            .on_dead_letter(move |_| hook.0());
        topic.group(name, config)?.subscribe("m", |_| Ok(()))?;
    }
    drop(topic);
    simulator.broker().delete_topic("t")?;
    // The members drop their groups on the executor's thread.
    simulator.run_until_idle();
    counts.assert_all_dropped_once();
    Ok(())
}

/// A manual clock that can panic once.
#[derive(Clone, Default)]
struct FailingClock {
    clock: ManualClock,
    /// The name of the thread on which the next reading panics.
    failing_thread: Arc<Mutex<Option<String>>>,
}

impl FailingClock {
    fn panic_on(&self, thread: Option<&str>) {
        *self.failing_thread.lock().unwrap() = thread.map(String::from);
    }
}

impl Clock for FailingClock {
    fn now(&self) -> Timestamp {
        let is_current = |name: &mut String| thread::current().name() == Some(name);
        let failing_thread = self.failing_thread.lock().unwrap().take_if(is_current);
        if failing_thread.is_some() {
            resume_unwind(Box::new(()));
        }
        self.clock.now()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.clock.wake_at(deadline, waker)
    }
}

#[test]
fn leases_expire_after_the_clock_has_panicked_on_the_timer() -> TestResult {
    let clock = FailingClock::default();
    clock.panic_on(Some("ringlog-timer"));
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest().lease(secs(1)))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(1_u64)?;
    let _batch = consumer.recv(1)?;
    wait_until(|| clock.failing_thread.lock().unwrap().is_none());

    // Nothing but the timer can notice the expiry.
    clock.clock.advance(secs(1));
    wait_until(|| group.stats().members[0].stalled);
    Ok(())
}

#[test]
fn record_does_not_expire_because_the_clock_has_panicked_in_its_publish() -> TestResult {
    let clock = FailingClock::default();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::new().max_age(secs(1)))?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    clock.clock.advance(secs(60));
    clock.panic_on(thread::current().name());
    topic.publish(1_u64)?;

    assert_eq!(consumer.try_recv(1)?.len(), 1);
    Ok(())
}

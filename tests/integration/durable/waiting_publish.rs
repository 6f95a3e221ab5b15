//! A publish to a durable topic returns once its record is on disk.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use futures::{FutureExt, SinkExt};
use ringlog::PublishErrorKind::{Cancelled, Full, Storage, StorageThread, Unconfirmed};
use ringlog::codec::{CodecError, RawBytes};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::error::{ConfirmError, StorageErrorKind, UnconfirmedReason};
use ringlog::executor::Pool;
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::SimulatedDisk;
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{
    AnyTopic, Broker, CancellationToken, Error, Failure, GroupConfig, Producer, PublishError,
    PublishErrorKind, RetryPolicy, Topic, TopicConfig,
};

use super::failures::{Checked, accept, refuse_3};
use super::{noise, open, simulator_on};
use crate::support::{TestResult, WATCHDOG, at, consume, invalid_field, millis, secs, wait_until};

type Outcome = Result<(), PublishErrorKind>;

/// One way of publishing a value that waits for the disk.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Topic(fn(&Topic<u64>, u64) -> Outcome),
    Producer(fn(&mut Producer<u64>, u64) -> Outcome),
}

/// Checks that a failed publish has returned its value.
fn single<R>(value: u64, result: Result<R, PublishError<u64>>) -> Outcome {
    result.map(drop).map_err(|error| {
        assert_eq!(error.value, value);
        error.kind
    })
}

fn without_value<R>(result: Result<R, PublishError<()>>) -> Outcome {
    result.map(drop).map_err(|error| error.kind)
}

const BLOCKING_FORMS: &[Form] = &[
    Form::Topic(|t, v| single(v, t.publish(v))),
    Form::Topic(|t, v| single(v, t.publish_to(0, v))),
    Form::Topic(|t, v| single(v, t.publish_timeout(v, WATCHDOG))),
    Form::Topic(|t, v| single(v, t.publish_swap(v))),
    Form::Topic(|t, v| without_value(t.publish_batch(&mut vec![v]))),
    Form::Topic(|t, v| single(v, t.publish_after(v, Duration::ZERO))),
    Form::Topic(|t, v| single(v, t.publish_at(v, Timestamp::ZERO))),
    Form::Producer(|p, v| single(v, p.publish(v))),
    Form::Producer(|p, v| single(v, p.publish_to(0, v))),
    Form::Producer(|p, v| single(v, p.publish_timeout(v, WATCHDOG))),
    Form::Producer(|p, v| without_value(p.publish_batch(&mut vec![v]))),
    Form::Producer(|p, v| {
        let mut slot = p.reserve().map_err(|error| error.kind)?;
        *slot = v;
        without_value(slot.publish())
    }),
    Form::Producer(|p, v| {
        let mut batch = p.reserve_batch(1).map_err(|error| error.kind)?;
        batch[0] = v;
        batch.publish().map_err(|error| error.kind)
    }),
];

const ASYNC_FORMS: &[Form] = &[
    Form::Topic(|t, v| single(v, block_on(t.publish_async(v)))),
    Form::Topic(|t, v| single(v, block_on(t.publish_to_async(0, v)))),
    Form::Topic(|t, v| without_value(block_on(t.publish_batch_async(&mut vec![v])))),
    Form::Topic(|t, v| single(v, block_on(t.publish_after_async(v, Duration::ZERO)))),
    Form::Topic(|t, v| single(v, block_on(t.publish_at_async(v, Timestamp::ZERO)))),
    Form::Producer(|p, v| single(v, block_on(p.publish_async(v)))),
    Form::Producer(|p, v| without_value(block_on(p.publish_batch_async(&mut vec![v])))),
];

pub(super) fn all_forms() -> impl Iterator<Item = Form> {
    BLOCKING_FORMS.iter().chain(ASYNC_FORMS).copied()
}

impl Form {
    /// Declares a topic, and returns a function that publishes to it in this form.
    pub(super) fn declare(
        self,
        broker: &Broker,
        name: &str,
        config: TopicConfig<u64>,
        token: CancellationToken,
    ) -> Box<dyn FnMut(u64) -> Outcome + Send> {
        match self {
            Self::Topic(publish) => {
                let topic = broker.topic(name);
                let topic = topic
                    .or_else(|_| broker.create_topic(name, config))
                    .unwrap();
                topic.flush().unwrap();

                let topic = topic.with_cancellation(token);
                Box::new(move |value| publish(&topic, value))
            }
            Self::Producer(publish) => {
                let created = broker.create_single_producer(name, config.factory(|| 0));
                let (topic, producer) = created.unwrap();
                topic.flush().unwrap();

                let mut producer = producer.with_cancellation(token);
                Box::new(move |value| publish(&mut producer, value))
            }
        }
    }

    fn declare_default(self, broker: &Broker) -> Box<dyn FnMut(u64) -> Outcome + Send> {
        self.declare(broker, "t", durable(), CancellationToken::new())
    }
}

pub(super) fn durable() -> TopicConfig<u64> {
    TopicConfig::new().durable().block_when_full(WATCHDOG)
}

/// Returns the values that the topic `t` has if the power fails now.
pub(super) fn after_power_failure(disk: &SimulatedDisk) -> Vec<u64> {
    let simulator = simulator_on(&disk.restart());
    let topic = simulator.broker().create_topic("t", durable()).unwrap();

    // The clock has started again at zero, and the delayed records are due at the real time.
    let century = secs(100 * 365 * 86_400);
    simulator.advance(century);

    consume(&mut topic.consumer(GroupConfig::earliest()).unwrap())
}

#[track_caller]
fn reason(outcome: Outcome) -> UnconfirmedReason {
    match outcome {
        Err(Unconfirmed { reason, .. }) => reason,
        other => panic!("expected `Unconfirmed`, found {other:?}"),
    }
}

#[track_caller]
fn storage_failure(outcome: Outcome) -> StorageErrorKind {
    match reason(outcome) {
        UnconfirmedReason::Storage(error) => error.kind(),
        other => panic!("expected a failure of the storage, found {other:?}"),
    }
}

#[test]
fn record_survives_a_power_failure_right_after_its_publish() {
    for form in BLOCKING_FORMS {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let mut publish = form.declare_default(simulator.broker());

        for value in 0..3 {
            publish(value).unwrap();
        }
        assert_eq!(after_power_failure(&disk), [0, 1, 2]);
    }
}

#[test]
fn each_value_is_encoded_once() {
    for form in all_forms() {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk);

        let (sender, encoded) = mpsc::channel();
        let config = durable().durable_with(Checked(move |value| Ok(sender.send(value)?), accept));
        let mut publish = form.declare(&broker, "t", config, CancellationToken::new());

        for value in 0..3 {
            publish(value).unwrap();
        }
        broker.close().unwrap();

        assert_eq!(Vec::from_iter(encoded.try_iter()), [0, 1, 2]);
        assert_eq!(after_power_failure(&disk), [0, 1, 2]);
    }
}

#[test]
fn values_of_any_length_from_several_threads_are_stored_at_their_own_offsets() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let broker = open(&disk);
    let topic = broker.create_topic("t", config.clone())?;

    let publish_all = |seed| {
        let values = (0..300).map(|len| noise(seed, len));
        Vec::from_iter(values.map(|value| (topic.publish(value.clone()).unwrap(), value)))
    };
    let mut published = thread::scope(|scope| {
        let publishers = [1, 2, 3, 4].map(|seed| scope.spawn(move || publish_all(seed)));
        publishers
            .map(|publisher| publisher.join().unwrap())
            .concat()
    });
    topic.flush()?;

    let restarted = simulator_on(&disk.restart());
    let topic = restarted.broker().create_topic("t", config)?;
    let stored = consume(&mut topic.consumer(GroupConfig::earliest())?);

    published.sort_by_key(|(position, _)| position.offset);
    assert_eq!(
        stored,
        Vec::from_iter(published.into_iter().map(|(_, value)| value))
    );
    Ok(())
}

#[test]
fn batches_of_any_shape_are_stored_as_they_were_published() -> TestResult {
    // The values fill several buffers, and the last one is larger than a buffer.
    let lengths = (0..400).chain([0, 0, 100_000]);
    let values = Vec::from_iter(lengths.map(|len| noise(len as u64, len)));

    for capacity in [1, 2, 3, 4096] {
        for (partitions, is_async) in [(1, false), (1, true), (3, false), (3, true)] {
            let disk = SimulatedDisk::new(1);
            let config = TopicConfig::<Vec<u8>>::new()
                .durable_with(RawBytes)
                .capacity(capacity)
                .partitions(partitions)
                .key_with(|value| value.len() as u64)
                .block_when_full(WATCHDOG);
            let broker = open(&disk);
            let topic = broker.create_topic("t", config.clone())?;

            // Each record needs a transaction if the capacity is small.
            let step = if capacity < 4 { 29 } else { 1 };
            let published = Vec::from_iter(values.iter().rev().step_by(step).rev().cloned());

            let mut batch = published.clone();
            match is_async {
                true => block_on(topic.publish_batch_async(&mut batch))?,
                false => topic.publish_batch(&mut batch)?,
            }

            let restarted = simulator_on(&disk.restart());
            let topic = restarted.broker().create_topic("t", config)?;
            let mut stored = consume(&mut topic.consumer(GroupConfig::earliest())?);

            let mut expected = published;
            if partitions > 1 {
                stored.sort();
                expected.sort();
            }
            assert!(stored == expected, "{capacity}, {partitions}, {is_async}");
        }
    }
    Ok(())
}

#[test]
fn publish_returns_only_after_its_sync() {
    for form in all_forms() {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk);
        let mut publish = form.declare_default(&broker);

        disk.pause_syncs();
        let syncs = disk.syncs();

        thread::scope(|scope| {
            let publisher = scope.spawn(|| publish(7).map(|()| disk.syncs()));
            disk.wait_for_paused_sync();
            disk.resume_syncs();

            assert!(publisher.join().unwrap().unwrap() > syncs);
        });
        assert_eq!(after_power_failure(&disk), [7]);
    }
}

#[test]
fn failed_sync_and_full_disk_leave_the_record_unconfirmed() {
    let failures: [(fn(&SimulatedDisk), _); 2] = [
        (|disk| disk.fail_sync_after(0), StorageErrorKind::Io),
        (
            |disk| disk.fail_with(ErrorKind::StorageFull),
            StorageErrorKind::DiskFull,
        ),
    ];

    for (fail, kind) in failures {
        let check = |form: Form, broker: &Broker, disk: &SimulatedDisk| {
            let mut publish = form.declare_default(broker);
            fail(disk);

            // With real threads, an empty transaction can meet the failure first.
            match publish(7) {
                Err(Storage { error, .. }) => assert_eq!(error.kind(), kind),
                outcome => assert_eq!(storage_failure(outcome), kind),
            }

            let _ = broker.close();
        };

        for form in all_forms() {
            let disk = SimulatedDisk::new(1);
            check(form, &open(&disk), &disk);
        }

        for form in BLOCKING_FORMS {
            let disk = SimulatedDisk::new(1);
            let simulator = simulator_on(&disk);
            let mut publish = form.declare_default(simulator.broker());
            fail(&disk);

            assert_eq!(storage_failure(publish(7)), kind);
            assert!(matches!(publish(8), Err(Storage { .. })));
        }
    }
}

#[test]
fn limit_of_the_topic_ends_the_wait_and_the_record_is_still_stored() {
    for form in all_forms() {
        let disk = SimulatedDisk::new(1);
        let clock = ManualClock::new();
        let config = BrokerConfig::new().clock(clock.clone());
        let broker = Broker::open_with_config(disk.storage(), config).unwrap();

        let config = durable().block_when_full(millis(10));
        let mut publish = form.declare(&broker, "t", config, CancellationToken::new());
        disk.pause_syncs();

        let publisher = thread::spawn(move || publish(7));
        disk.wait_for_paused_sync();
        wait_until(|| {
            clock.advance(millis(1));
            publisher.is_finished()
        });
        disk.resume_syncs();

        let outcome = publisher.join().unwrap();
        assert_eq!(reason(outcome), UnconfirmedReason::TimedOut);

        broker.topic::<u64>("t").unwrap().flush().unwrap();
        assert_eq!(after_power_failure(&disk), [7]);
    }
}

#[test]
fn token_ends_the_wait_and_then_refuses_records() {
    for form in all_forms() {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk);
        let token = CancellationToken::new();
        let mut publish = form.declare(&broker, "t", durable(), token.clone());

        let topic = broker.topic::<u64>("t").unwrap();
        disk.pause_syncs();

        let outcome = thread::scope(|scope| {
            let publisher = scope.spawn(|| publish(7));
            wait_until(|| {
                let stats = topic.stats();
                stats.delayed + stats.partitions[0].end == 1
            });

            token.cancel();
            publisher.join().unwrap()
        });
        disk.resume_syncs();

        assert_eq!(reason(outcome), UnconfirmedReason::Cancelled);
        assert!(matches!(publish(8), Err(Cancelled { .. })));

        topic.flush().unwrap();
        assert_eq!(after_power_failure(&disk), [7]);
    }
}

#[test]
fn timeout_of_zero_leaves_a_record_that_can_be_confirmed() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", durable())?;

    let error = topic.publish_timeout(7, Duration::ZERO).unwrap_err();
    let Unconfirmed {
        position, reason, ..
    } = error.kind
    else {
        panic!("{error}");
    };
    assert_eq!((error.value, reason), (7, UnconfirmedReason::TimedOut));

    topic.confirm(position.unwrap())?;
    assert_eq!(after_power_failure(&disk), [7]);
    Ok(())
}

#[test]
fn try_publish_and_manual_confirm_do_not_wait() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let broker = simulator.broker();

    let topic = broker.create_topic("try", durable())?;
    let mut manual = Vec::new();
    for (index, form) in all_forms().enumerate() {
        let config = durable().manual_confirm();
        manual.push(form.declare(
            broker,
            &format!("t{index}"),
            config,
            CancellationToken::new(),
        ));
    }

    let syncs = disk.syncs();
    topic.try_publish(1)?;
    topic.try_publish_swap(2)?;
    for publish in &mut manual {
        publish(7).unwrap();
    }

    assert_eq!(disk.syncs(), syncs);
    Ok(())
}

#[test]
fn limit_of_zero_needs_manual_confirm() {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let create = |config| simulator.broker().create_topic::<u64>("t", config);

    let impatient = durable().block_when_full(Duration::ZERO);
    assert_eq!(invalid_field(create(impatient.clone())), "block_when_full");

    let error = create(impatient.clone()).unwrap_err();
    assert!(error.to_string().contains("`TopicConfig::manual_confirm`"));
    assert!(create(impatient.manual_confirm()).is_ok());
}

#[test]
fn topic_in_memory_accepts_manual_confirm() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new().manual_confirm())?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    topic.publish(7)?;
    assert_eq!(consume(&mut consumer), [7]);
    Ok(())
}

#[test]
fn batch_needs_one_transaction_for_all_of_its_partitions() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let config = durable().partitions(4);
    let topic = simulator.broker().create_topic("t", config.clone())?;
    topic.flush()?;

    let before = disk.syncs();
    topic.publish(0)?;
    let syncs_of_one = disk.syncs() - before;

    topic.publish_batch(&mut (1..100).collect())?;
    assert_eq!(disk.syncs() - before, 2 * syncs_of_one);

    let restarted = simulator_on(&disk.restart());
    let stats = restarted.broker().create_topic("t", config)?.stats();
    assert_eq!(stats.partitions.iter().map(|p| p.end).sum::<u64>(), 100);
    Ok(())
}

#[test]
fn batch_that_fails_has_stored_the_values_that_left_its_vector() -> TestResult {
    for is_async in [false, true] {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk);
        let topic = broker.create_topic("t", durable().durable_with(Checked(refuse_3, accept)))?;

        let mut values = vec![1, 2, 3, 4];
        let result = if is_async {
            block_on(topic.publish_batch_async(&mut values))
        } else {
            topic.publish_batch(&mut values)
        };

        assert!(matches!(without_value(result), Err(Storage { .. })));
        assert_eq!(values, [3, 4]);
        assert_eq!(after_power_failure(&disk), [1, 2]);
    }
    Ok(())
}

#[test]
fn fifty_publishers_share_their_syncs() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = BrokerConfig::new().clock(ManualClock::new());
    let broker = Broker::open_with_config(disk.storage(), config)?;
    let topic = broker.create_topic("t", durable())?;
    topic.flush()?;

    let before = disk.syncs();
    topic.publish(0)?;
    let syncs_of_one = disk.syncs() - before;

    // The first transaction has some of the records, and the second one has all of the others.
    disk.pause_syncs();
    thread::scope(|scope| {
        for value in 1..=50 {
            let topic = &topic;
            scope.spawn(move || topic.publish(value).unwrap());
        }

        wait_until(|| topic.stats().partitions[0].end == 51);
        disk.resume_syncs();
    });

    assert!(disk.syncs() - before <= 3 * syncs_of_one);
    Ok(())
}

#[test]
fn close_stores_the_record_of_a_waiting_publish() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", durable())?;
    topic.flush()?;

    disk.pause_syncs();
    let mut publish = topic.publish_async(7);
    assert!((&mut publish).now_or_never().is_none());

    let mut close = Box::pin(broker.close_async());
    assert!(close.as_mut().now_or_never().is_none());
    assert!((&mut publish).now_or_never().is_none());

    disk.resume_syncs();
    block_on(close)?;
    assert_eq!(block_on(publish)?, at(0, 0));
    Ok(())
}

#[test]
fn cancelled_future_returns_its_value_unless_it_has_appended_it() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", durable().capacity(1))?;

    let [mut first, mut second, mut third] = [1, 2, 3].map(|value| topic.publish_async(value));
    for publish in [&mut first, &mut second, &mut third] {
        assert!(publish.now_or_never().is_none());
    }
    assert_eq!((first.into_value(), second.into_value()), (None, Some(2)));

    // A future that has waited for capacity also waits for the disk.
    simulator.run_until_idle();
    assert!((&mut third).now_or_never().is_none());
    simulator.run_until_idle();
    assert_eq!(third.now_or_never().unwrap()?, at(0, 1));

    assert_eq!(after_power_failure(&disk), [1, 3]);
    Ok(())
}

/// Calls a function when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

#[test]
fn only_a_publish_that_precedes_a_stored_commit_skips_the_wait() -> TestResult {
    let stored = GroupConfig::earliest;
    let groups = [
        ("stored", durable(), stored(), false),
        ("in memory", TopicConfig::new(), stored(), true),
        ("ephemeral", durable(), stored().ephemeral(), true),
        (
            "offset store",
            durable(),
            stored().offset_store(MemoryOffsetStore::new()),
            true,
        ),
    ];

    for (name, input, config, waits) in groups {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let input = simulator.broker().create_topic("input", input)?;
        let topic = simulator.broker().create_topic("t", durable())?;
        let other = simulator.broker().create_topic("other", durable())?;

        let (sender, log) = mpsc::channel();
        let publish = move |caller: &'static str, topic: &Topic<u64>| {
            let position = topic.publish(7).unwrap();
            let is_stored = topic.confirm_timeout(position, Duration::ZERO).is_ok();
            sender.send((caller, is_stored)).unwrap();
        };

        let hook = {
            let (publish, topic) = (publish.clone(), topic.clone());
            move |_| publish("hook", &topic)
        };
        let group = input.group("g", config.on_dead_letter(hook))?;
        let output = group.output(&topic)?;
        let foreign = other.group("g", stored())?.output(&topic)?;

        // A commit follows only while the group has a record.
        let mut consumer = group.consumer("consumer")?;
        input.publish(0)?;
        let batch = consumer.recv(1)?;
        publish("output", &output);
        batch.ack()?;
        publish("output after the ack", &output);

        let destructor = {
            let (publish, topic) = (publish.clone(), topic.clone());
            OnDrop(move || publish("destructor", &topic))
        };
        group.subscribe("m", move |_| {
            let _owned = &destructor;
            publish("handler", &topic);
            publish("handler with its output", &output);
            publish("handler with another output", &foreign);
            Err(Failure::reject("this calls the hook"))
        })?;
        drop(consumer);

        input.publish(1)?;
        input.finish();
        simulator.run_until_idle();

        let expected = [
            ("output", waits),
            ("output after the ack", true),
            ("handler", waits),
            ("handler with its output", waits),
            ("handler with another output", true),
            ("hook", true),
            ("destructor", true),
        ];
        assert_eq!(Vec::from_iter(log.try_iter()), expected, "{name}");
    }
    Ok(())
}

/// A handler that calls `block_on` of a shared runtime also polls the publishes of other tasks.
#[test]
fn async_publish_under_a_blocking_handler_waits_unless_it_uses_the_output() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let input = simulator.broker().create_topic("input", durable())?;
    let topic = simulator.broker().create_topic("t", durable())?;
    let group = input.group("g", GroupConfig::earliest())?;
    let output = group.output(&topic)?;

    let (sender, waits) = mpsc::channel();
    group.subscribe("m", move |_| {
        let forms = [&topic, &output].map(|topic| {
            [
                topic.publish_async(7).now_or_never().is_none(),
                topic
                    .publish_batch_async(&mut vec![7])
                    .now_or_never()
                    .is_none(),
                topic
                    .publish_at_async(7, Timestamp::ZERO)
                    .now_or_never()
                    .is_none(),
            ]
        });
        Ok(sender.send(forms)?)
    })?;

    input.publish(0)?;
    simulator.run_until_idle();
    assert_eq!(waits.try_recv(), Ok([[true; 3], [false; 3]]));
    Ok(())
}

#[test]
fn flush_of_a_sink_waits_for_the_disk() -> TestResult {
    for has_producer in [false, true] {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let mut sink = match has_producer {
            false => simulator.broker().create_topic("t", durable())?.into_sink(),
            true => simulator
                .broker()
                .create_single_producer("t", durable())?
                .1
                .into_sink(),
        };

        for value in 0..3 {
            sink.feed(value).now_or_never().unwrap()?;
        }
        assert!(sink.flush().now_or_never().is_none());

        simulator.run_until_idle();
        sink.flush().now_or_never().unwrap()?;
        assert_eq!(after_power_failure(&disk), [0, 1, 2]);
    }
    Ok(())
}

#[test]
fn unconfirmed_publish_uses_an_attempt() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let topic = simulator.broker().create_topic("t", durable())?;
    let input = simulator
        .broker()
        .create_topic("input", TopicConfig::<u64>::new())?;

    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
    let group = input.group("g", config)?;
    let output = topic.clone();
    group.subscribe("m", move |record| {
        output.publish_timeout(*record, Duration::ZERO)?;
        Ok(())
    })?;

    input.publish(7)?;
    simulator.advance(secs(10));

    assert_eq!(group.dead_letters(None, 10)?.len(), 1);
    assert_eq!(topic.stats().partitions[0].end, 2);
    Ok(())
}

#[test]
fn confirmed_publish_reports_a_timeout_as_unconfirmed() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", durable().block_when_full(millis(1)))?;
    topic.flush()?;

    disk.pause_syncs();
    let errors = [
        topic.publish_confirmed(7),
        block_on(topic.publish_confirmed_async(8)),
    ];
    disk.resume_syncs();

    for error in errors {
        assert!(matches!(
            error,
            Err(ConfirmError::Unconfirmed(Error::TimedOut))
        ));
    }
    Ok(())
}

#[test]
fn lease_does_not_expire_while_its_handler_waits_for_the_disk() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let clock = ManualClock::new();
    let config = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::open_with_config(disk.storage(), config)?;
    let topic = broker.create_topic("t", durable())?;
    let input = broker.create_topic("input", TopicConfig::<u64>::new())?;
    topic.flush()?;

    let group = input.group("g", GroupConfig::earliest().lease(secs(1)))?;
    let output = group.output(&topic)?;
    let mut consumer = group.consumer("m")?;
    input.publish(7)?;
    let batch = consumer.try_recv(1)?;

    disk.pause_syncs();
    let mut publish = output.publish_async(7);
    assert!((&mut publish).now_or_never().is_none());
    clock.advance(secs(10));
    disk.resume_syncs();

    block_on(publish)?;
    batch.ack()?;
    Ok(())
}

#[test]
fn last_thread_of_a_pool_waits_for_the_disk() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let input = broker.create_topic("input", TopicConfig::<u64>::new())?;
    let topic = broker.create_topic("t", durable())?;

    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
    let group = input.group("g", config)?;
    let member = MemberConfig::new("m").executor(Pool::with_max_threads(1, 1)?);
    group.subscribe(member, move |record| {
        topic.publish(*record)?;
        Ok(())
    })?;

    input.publish_batch(&mut (0..50).collect())?;
    broker.drain(WATCHDOG)?;
    assert_eq!(group.stats().counters.acked, 50);
    Ok(())
}

#[test]
fn publish_on_the_storage_thread_fails_before_it_appends() -> TestResult {
    for form in all_forms() {
        let simulator = simulator_on(&SimulatedDisk::new(1));
        let broker = simulator.broker();
        let publish = Mutex::new(form.declare_default(broker));

        // The storage thread decodes a delayed record when it is due.
        let outcome = Arc::new(OnceLock::new());
        let is_due = Arc::new(OnceLock::new());
        let decode = {
            let (outcome, is_due) = (outcome.clone(), is_due.clone());
            move |value| -> Result<(), CodecError> {
                if is_due.get().is_some() {
                    outcome.get_or_init(|| publish.lock().unwrap()(value));
                }
                Ok(())
            }
        };

        let config = durable().durable_with(Checked(accept, decode));
        let delayed = broker.create_topic("delayed", config)?;
        delayed.publish_after(7, secs(1))?;
        is_due.set(()).unwrap();
        simulator.advance(secs(2));

        assert_eq!(outcome.get(), Some(&Err(StorageThread)));
        let stats = broker.topic::<u64>("t")?.stats();
        assert_eq!((stats.partitions[0].end, stats.delayed), (0, 0));
    }
    Ok(())
}

#[test]
fn publish_to_a_disk_without_room_fails_as_full() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    simulator
        .broker()
        .create_topic("t", durable())?
        .publish(1)?;
    simulator.broker().close()?;
    disk.set_free_space(0);

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", durable())?;
    assert!(matches!(single(2, topic.publish(2)), Err(Full { .. })));
    Ok(())
}

#[cfg(unix)]
mod kill {
    use std::io::{self, BufRead, BufReader, Write};
    use std::ops::Range;
    use std::path::{Path, PathBuf};
    use std::process::{self, Stdio};
    use std::{env, panic};

    use fastrand::Rng;
    use serde::{Deserialize, Serialize};

    use super::super::{child_argument, child_command};
    use super::*;

    /// Separates the reports from the output of the test harness.
    const PREFIX: &str = "published: ";

    /// The publishers of a child process. Each has a thread, and its values count up.
    #[derive(Clone, Copy, Serialize, Deserialize)]
    enum Publishers {
        /// One for each form, on a topic of its own.
        OfEachForm,
        /// This many on one topic, which take turns in the forms that a topic offers.
        OnOneTopic(usize),
    }

    impl Publishers {
        fn count(self) -> usize {
            match self {
                Self::OfEachForm => all_forms().count(),
                Self::OnOneTopic(count) => count,
            }
        }

        fn topic_of(self, index: usize) -> String {
            match self {
                Self::OfEachForm => format!("t{index}"),
                Self::OnOneTopic(_) => "t".into(),
            }
        }

        fn form_of(self, index: usize) -> Form {
            let fits =
                |form: &Form| matches!((self, form), (Self::OfEachForm, _) | (_, Form::Topic(_)));
            let forms = Vec::from_iter(all_forms().filter(fits));

            forms[index % forms.len()]
        }
    }

    /// Returns the values of the publisher with this index.
    fn values_of(index: usize) -> Range<u64> {
        (index as u64) << 32..(index as u64 + 1) << 32
    }

    /// Publishes, and reports each success.
    fn run_child(directory: PathBuf, publishers: Publishers) -> ! {
        // A panic on any thread ends the child. This includes a write after the parent has exited.
        panic::set_hook(Box::new(|info| {
            _ = writeln!(io::stderr(), "{info}");
            process::exit(1);
        }));

        let broker = Broker::open(directory).unwrap();
        thread::scope(|scope| {
            for index in 0..publishers.count() {
                let (form, topic) = (publishers.form_of(index), publishers.topic_of(index));
                let mut publish =
                    form.declare(&broker, &topic, durable(), CancellationToken::new());

                scope.spawn(move || {
                    for value in values_of(index) {
                        publish(value).unwrap();

                        // One short write to a pipe is atomic, so a kill cannot leave half a line.
                        let line = format!("{PREFIX}{index}\n");
                        io::stdout().write_all(line.as_bytes()).unwrap();
                    }
                });
            }
        });
        unreachable!("the publishers never stop");
    }

    /// Kills a child once each publisher has succeeded, and returns the number of successes of each.
    fn run_and_kill(
        directory: &Path,
        publishers: Publishers,
        rng: &mut Rng,
    ) -> anyhow::Result<Vec<usize>> {
        let mut child = child_command((directory, publishers))
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut reports = lines.filter_map(|line| {
            Some(
                line.unwrap()
                    .split_once(PREFIX)?
                    .1
                    .parse::<usize>()
                    .unwrap(),
            )
        });

        let mut counts = vec![0; publishers.count()];
        while counts.contains(&0) {
            counts[reports.next().expect("the child has ended")] += 1;
        }
        for index in reports.by_ref().take(rng.usize(..200)) {
            counts[index] += 1;
        }

        // The delay only varies the moment of the kill. The check holds for every moment.
        thread::sleep(millis(2).mul_f64(rng.f64()));
        child.kill()?;
        child.wait()?;

        for index in reports {
            counts[index] += 1;
        }
        Ok(counts)
    }

    #[test]
    fn kills_lose_no_record_whose_publish_has_returned() -> anyhow::Result<()> {
        if let Some((directory, publishers)) = child_argument() {
            run_child(directory, publishers);
        }

        let kills = env::var("RINGLOG_KILLS").map_or(4, |count| count.parse().unwrap());
        for seed in 0..kills {
            kill_and_check(Publishers::OfEachForm, seed)?;

            for count in [1, 8, 64] {
                kill_and_check(Publishers::OnOneTopic(count), seed)?;
            }
        }
        Ok(())
    }

    fn kill_and_check(publishers: Publishers, seed: u64) -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let counts = run_and_kill(directory.path(), publishers, &mut Rng::with_seed(seed))?;
        let broker = Broker::open(&directory)?;

        for (index, count) in counts.into_iter().enumerate() {
            let name = publishers.topic_of(index);
            let topic = broker.topic(&name);
            let topic = topic.or_else(|_| broker.create_topic(&name, durable().must_exist()))?;
            let mut consumer = topic.consumer(GroupConfig::earliest())?;

            // A lost record fails the receive, or leaves a gap.
            let mut stored = Vec::new();
            while stored.len() < count {
                let batch = consumer.recv_timeout(usize::MAX, WATCHDOG)?;
                let values = batch.iter().map(|record| *record);

                stored.extend(values.filter(|value| values_of(index).contains(value)));
                batch.ack()?;
            }

            let reported = Vec::from_iter(values_of(index).take(count));
            assert_eq!(stored[..count], reported, "seed {seed}");
        }
        Ok(())
    }
}

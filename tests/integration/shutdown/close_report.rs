//! What the report of a close says, and when it is an error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;
use std::{error, fmt};

use futures::FutureExt;
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, Overflow, Record, RetryPolicy, Topic,
    TopicConfig,
};

use crate::support::local_backends::BACKENDS;
use crate::support::local_backends::{Backend, each_backend_and_driver};
use crate::support::{
    CloseResultExt, ORDERS, TestResult, at, dead_letter_ids, millis, problems, secs,
};

fn simulated() -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;

    Ok((simulator, topic))
}

fn reject(record: Record<'_, u64>) -> Result<(), Failure> {
    Err(Failure::reject(format!("{} is invalid", *record)))
}

#[test]
fn close_says_that_a_failure_was_a_panic() -> TestResult {
    let failure = r#"at offset 0 of partition 0: panic: "a bug""#;
    let cases = [
        (
            GroupConfig::latest(),
            format!("t/g has 1 dead letter, and last failed {failure}"),
        ),
        (
            GroupConfig::stage(),
            format!("t/g has halted {failure}; t/g has 1 unacknowledged record"),
        ),
    ];

    for (config, expected) in cases {
        let (simulator, topic) = simulated()?;
        let group = topic.group("g", config)?;
        group.subscribe("m", |_| panic!("a bug"))?;
        topic.publish(1)?;

        assert_eq!(problems(simulator.broker().close()), expected);
    }
    Ok(())
}

#[test]
fn handler_that_always_fails_makes_main_print_its_error() -> TestResult {
    let (simulator, topic) = simulated()?;
    topic.subscribe(|_| Err("the \"price\" is wrong".into()))?;
    topic.publish(1250)?;

    let result = simulator.broker().close();
    let report = result.report();
    let last_failure = r#"last failed at offset 0 of partition 0: "the \"price\" is wrong""#;
    assert!(
        report
            .to_string()
            .ends_with(&format!("\nt/s1 {last_failure}")),
        "{report}"
    );

    // `main` prints an error with `Debug`.
    let error = result.unwrap_err();
    assert_eq!(
        format!("{error:?}"),
        format!("CloseError(t/s1 has 1 dead letter, and {last_failure})")
    );
    assert_eq!(error.to_string(), Error::from(error.clone()).to_string());

    let printed = format!("{:?}", Error::from(error));
    assert_eq!(
        printed,
        format!("UncleanClose(t/s1 has 1 dead letter, and {last_failure})")
    );
    Ok(())
}

#[test]
fn waiting_retry_is_an_error_with_its_cause_only_in_memory() {
    each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, backend| {
        let retry = RetryPolicy::fixed(2, secs(3600));
        let group = fixture.group(topic, "g", GroupConfig::earliest().retry(retry))?;
        fixture.join_with(&group, "m", |_| Err("the database is down".into()));
        topic.publish_to(1, 7)?;

        let broker = fixture.simulator.broker().clone();
        let result = fixture.complete(async move { broker.close_async().await });
        assert_eq!(result.report().unacked(), 1);

        if backend == Backend::Disk {
            assert_eq!(result.report().last_errors, []);
            result?;
            return Ok(());
        }

        assert_eq!(result.report().last_errors[0].position, at(1, 0));
        assert_eq!(
            problems(result),
            "events/g has 1 unacknowledged record, and last failed at offset 0 of partition 1: \
             \"the database is down\"; \
             the close has given up because of its `close_idle_timeout` of 2s"
        );
        Ok(())
    });
}

#[test]
fn dead_letter_is_an_error_only_in_memory() {
    each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, backend| {
        let group = fixture.group(topic, "g", GroupConfig::earliest())?;
        fixture.join_with(&group, "m", reject);
        topic.publish_to(0, 7)?;

        let broker = fixture.simulator.broker().clone();
        let result = fixture.complete(async move { broker.close_async().await });
        assert_eq!(result.report().groups[0].dead_letters, 1);
        assert!(result.report().is_drained());

        assert_eq!(result.is_err(), backend == Backend::Memory);
        Ok(())
    });
}

#[test]
fn timeout_is_named_as_the_cause_of_a_backlog() -> TestResult {
    let (simulator, topic) = simulated()?;
    let _slow = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish(0)?;

    assert_eq!(
        problems(simulator.broker().close()),
        "t/g has 1 unacknowledged record; \
         the close has given up because of its `close_idle_timeout` of 2s"
    );
    Ok(())
}

#[test]
fn last_error_is_that_of_a_waiting_retry_or_else_of_the_newest_dead_letter() -> TestResult {
    let (simulator, topic) = simulated()?;
    let config = || GroupConfig::earliest().order(DeliveryOrder::Shared);

    topic.group("a", config())?.subscribe("m", reject)?;
    topic
        .group("b", config())?
        .subscribe("m", |record| match *record {
            0 => Err(Failure::postpone(secs(3600))),
            1 => Err(Failure::retry_after(secs(3600), "unavailable")),
            _ => reject(record),
        })?;
    topic.group("c", config())?.subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    let result = simulator.broker().close();
    let errors = result.report().last_errors.iter();
    let errors = Vec::from_iter(errors.map(|error| (&*error.group, &*error.error)));
    assert_eq!(errors, [("a", "2 is invalid"), ("b", "unavailable")]);

    let problems = problems(result);
    assert!(
        problems.starts_with("t/a has 3 dead letters,"),
        "{problems}"
    );
    assert!(problems.contains("; t/b has 2 unacknowledged records and 1 dead letter,"));
    Ok(())
}

#[test]
fn evicted_dead_letters_are_an_error() -> TestResult {
    let (simulator, topic) = simulated()?;
    let config = GroupConfig::earliest().dead_letter_capacity(0);
    topic.group("g", config)?.subscribe("m", reject)?;
    topic.publish_batch(&mut vec![0, 1])?;

    assert_eq!(
        problems(simulator.broker().close()),
        "t/g has 2 dead letters"
    );
    Ok(())
}

#[test]
fn dead_letters_that_a_hook_or_an_operator_has_handled_are_no_error() -> TestResult {
    let (simulator, topic) = simulated()?;
    let with_hook = GroupConfig::earliest().on_dead_letter(drop);
    topic.group("hook", with_hook)?.subscribe("m", reject)?;

    let inspected = topic.group("inspected", GroupConfig::earliest())?;
    inspected.subscribe("m", reject)?;
    topic.publish(0)?;
    simulator.run_until_idle();
    assert_eq!(
        inspected.delete_dead_letters(dead_letter_ids(&inspected))?,
        1
    );

    simulator.broker().close()?;
    Ok(())
}

#[test]
fn records_that_a_chosen_rule_has_dropped_are_no_error() -> TestResult {
    let (simulator, topic) = simulated()?;
    let config = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
    let subscription = topic.subscribe_with_config(config, |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    simulator.broker().close()?;
    assert_eq!(subscription.stats().counters.dropped, 2);
    Ok(())
}

#[test]
fn backlog_of_a_durable_topic_is_an_error_if_its_group_is_not_stored() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let topic = simulator
        .broker()
        .create_topic("t", Backend::Disk.config())?;
    topic.group("stored", GroupConfig::earliest())?;
    topic.group("temporary", GroupConfig::earliest().ephemeral())?;
    topic.publish(0)?;
    topic.publish_after(1, secs(3600))?;

    let result = simulator.broker().close();
    assert_eq!(problems(result), "t/temporary has 1 unacknowledged record");
    Ok(())
}

#[test]
fn backlog_of_an_undeclared_group_is_no_error() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let open = || Simulator::open(1, disk.storage(), BrokerConfig::new());

    let simulator = open()?;
    let topic = simulator
        .broker()
        .create_topic("t", Backend::Disk.config())?;
    topic.group("g", GroupConfig::earliest())?;
    topic.publish(0)?;
    simulator.broker().close()?;

    let result = open()?.broker().close();
    assert_eq!(result.report().unacked(), 1);
    result?;
    Ok(())
}

#[test]
fn backlog_that_a_topic_keeps_for_its_first_group_is_an_error_only_in_memory() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let broker = simulator.broker();
    let config = || TopicConfig::<u64>::new().retention(RetentionPolicy::Backlog);

    broker.create_topic("unread", config())?.publish(0)?;
    broker
        .create_topic("stored", config().durable())?
        .publish(0)?;
    broker
        .create_topic("recent", TopicConfig::new())?
        .publish(0)?;

    let read = broker.create_topic("read", config())?;
    read.publish(0)?;
    read.subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?;

    assert_eq!(
        problems(broker.close()),
        "unread has no group for its backlog of 1"
    );
    Ok(())
}

#[test]
fn halt_is_an_error_even_if_it_is_stored() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let topic = simulator
        .broker()
        .create_topic("t", Backend::Disk.config())?;
    let group = topic.group("g", GroupConfig::earliest().halt_on_failure())?;
    group.subscribe("m", |_| Err("damaged".into()))?;
    topic.publish(0)?;

    assert_eq!(
        problems(simulator.broker().close()),
        "t/g has halted at offset 0 of partition 0: \"damaged\""
    );
    Ok(())
}

#[test]
fn delayed_record_in_memory_is_an_error() -> TestResult {
    let (simulator, topic) = simulated()?;
    topic.publish_after(0, secs(3600))?;

    let result = simulator.broker().close();
    assert_eq!(problems(result), "t has not published 1 delayed record");
    Ok(())
}

#[test]
fn failure_of_an_offset_store_is_an_error() -> TestResult {
    struct Unavailable;

    impl OffsetStore for Unavailable {
        fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
            Ok(None)
        }

        fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
            Err("the database is down".into())
        }
    }

    let (simulator, topic) = simulated()?;
    topic.group("g", GroupConfig::earliest().offset_store(Unavailable))?;

    let problems = problems(simulator.broker().close());
    assert!(problems.contains("the database is down"), "{problems}");
    Ok(())
}

#[test]
fn close_that_has_not_finished_is_an_error() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let broker = simulator.broker();
    let topic = broker.create_topic("t", Backend::Disk.config())?;
    let _consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish(0)?;

    let mut first = pin!(broker.close_timeout_async(secs(60)));
    assert!(first.as_mut().now_or_never().is_none());
    simulator.advance(millis(1));

    let result = broker.close_timeout(Duration::ZERO);
    assert_eq!(
        problems(result),
        "an earlier call is still closing the broker"
    );
    Ok(())
}

#[test]
fn error_that_panics_when_it_is_formatted_does_not_end_the_close() -> TestResult {
    #[derive(Debug)]
    struct Unprintable;

    impl fmt::Display for Unprintable {
        fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
            panic!("the error has a bug");
        }
    }

    impl error::Error for Unprintable {}

    let (simulator, topic) = simulated()?;
    topic.subscribe(|_| Err(Failure::reject(Unprintable)))?;
    topic.publish(0)?;

    let report = simulator.broker().close().into_report();
    assert_eq!(
        report.last_errors[0].error,
        "the error could not be formatted"
    );
    Ok(())
}

#[test]
fn halted_batch_is_reported_once_and_a_retry_finds_its_bad_record() -> TestResult {
    let (simulator, topic) = simulated()?;
    let group = topic.group("g", GroupConfig::earliest().halt_on_failure())?;
    topic.publish_batch(&mut vec![0, 1, 2, 3])?;
    group.subscribe_batch("m", |batch| {
        if batch.offsets().contains(&2) {
            return Err("damaged".into());
        }
        Ok(())
    })?;
    simulator.run_until_idle();

    assert!(group.retry_now(at(0, 0))?);
    assert_eq!(
        problems(simulator.broker().close()),
        "t/g has halted at offset 2 of partition 0: \"damaged\"; t/g has 2 unacknowledged records"
    );
    Ok(())
}

#[test]
fn producer_that_a_panic_drops_is_an_error_unless_its_topic_has_ended() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let (_, mut cut_short) = broker.create_single_producer("open", TopicConfig::new())?;
    let (ended, complete) = broker.create_single_producer("ended", TopicConfig::<u64>::new())?;
    cut_short.publish(0)?;
    ended.finish();

    let _ = catch_unwind(AssertUnwindSafe(move || {
        let _producers = [cut_short, complete];
        panic!("row 50 is invalid");
    }));

    let result = broker.close();
    assert!(
        result
            .report()
            .to_string()
            .ends_with("of open has panicked")
    );
    assert_eq!(problems(result), "the producer of open has panicked");
    Ok(())
}

/// Runs a closure when it is dropped, as a buffered writer flushes.
struct FlushOnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for FlushOnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

#[test]
fn handler_that_is_still_flushing_is_an_error_unless_it_drops_records_or_gets_no_time() -> TestResult
{
    let cases = [
        (Overflow::Block(1), millis(1), true),
        (Overflow::Block(1), Duration::ZERO, false),
        (Overflow::DropOldest(1), millis(1), false),
    ];

    for (overflow, timeout, is_error) in cases {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
        let group = topic.group("g", GroupConfig::earliest().overflow(overflow))?;

        let (_end_flush, flush_ended) = mpsc::channel::<()>();
        let writer = FlushOnDrop(move || _ = flush_ended.recv());
        group.subscribe("m", move |_| {
            let _writer = &writer;
            Ok(())
        })?;

        let result = broker.close_timeout(timeout);
        if is_error {
            assert!(problems(result).starts_with("t/g/m is still running;"));
        } else {
            result?;
        }
    }
    Ok(())
}

#[test]
fn unread_display_is_no_error_and_leaves_another_handler_the_time_to_flush() -> TestResult {
    let (simulator, topic) = simulated()?;
    let _display = topic.consumer(GroupConfig::latest().overflow(Overflow::DropOldest(1)))?;

    let (flush, flushed) = mpsc::channel();
    let writer = FlushOnDrop(move || _ = flush.send(()));
    topic.subscribe(move |_| {
        let _writer = &writer;
        Ok(())
    })?;
    topic.publish(0)?;

    let result = simulator.broker().close();
    assert_eq!(result.report().unacked(), 1);
    assert_eq!(flushed.try_recv(), Ok(()));
    result?;
    Ok(())
}

#[test]
fn dead_letter_whose_hook_could_not_publish_fails_the_close() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let archive = broker.create_topic("archive", TopicConfig::<u64>::new().capacity(2))?;
    let archived = archive.group("files", GroupConfig::latest())?;

    let config = GroupConfig::latest().on_dead_letter(move |_| _ = archive.try_publish(0));
    let group = topic.group("g", config)?;
    group.subscribe("m", |_| Err(Failure::reject("bad")))?;
    topic.publish_batch(&mut vec![0, 1, 2, 3, 4])?;
    simulator.run_until_idle();

    archived.subscribe("m", |_| Ok(()))?;
    assert_eq!(
        problems(broker.close()),
        "t/g has 3 dead letters that its hook has not handled, \
         and last failed at offset 4 of partition 0: \"bad\""
    );
    Ok(())
}

#[test]
fn redrive_that_misses_evicted_dead_letters_says_so_and_fails_the_close() -> TestResult {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    for has_chosen_capacity in [false, true] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;

        let mut config = GroupConfig::<u64>::latest().on_dead_letter(|_| ());
        if has_chosen_capacity {
            config = config.dead_letter_capacity(1024);
        }
        let group = topic.group("g", config)?;

        let is_repaired = std::sync::Arc::new(AtomicBool::new(false));
        let repair = is_repaired.clone();
        group.subscribe("m", move |_| {
            if is_repaired.load(SeqCst) {
                return Ok(());
            }
            Err(Failure::reject("bad"))
        })?;
        topic.publish_batch(&mut vec![0; 1030])?;
        simulator.run_until_idle();

        repair.store(true, SeqCst);
        let dead_letters = group.dead_letters(None, usize::MAX)?;
        let report = group.redrive(dead_letters.iter().filter_map(ringlog::DeadLetter::id))?;
        assert_eq!((report.accepted, report.evicted), (1024, 6));

        let result = simulator.broker().close();
        if has_chosen_capacity {
            result?;
        } else {
            assert_eq!(
                problems(result),
                "t/g has 6 dead letters that no redrive has restored (raise `dead_letter_capacity`)"
            );
        }
    }
    Ok(())
}

#[test]
fn dead_letter_whose_hook_has_panicked_fails_the_close_even_after_its_eviction() -> TestResult {
    for backend in BACKENDS {
        for dead_letter_capacity in [1, 10] {
            let simulator = backend.simulator();
            let topic = simulator.broker().create_topic("t", backend.config())?;

            // A durable topic does not store the dead letters of an ephemeral group.
            let config = GroupConfig::<u64>::latest()
                .ephemeral()
                .dead_letter_capacity(dead_letter_capacity)
                .on_dead_letter(|dead_letter| assert_ne!(dead_letter.payload(), Some(&1)));
            let group = topic.group("g", config)?;
            group.subscribe("m", |_| Err(Failure::reject("bad")))?;
            topic.publish_batch(&mut vec![0, 1, 2])?;

            assert_eq!(
                problems(simulator.broker().close()),
                "t/g has 1 dead letter that its hook has not handled, \
                 and last failed at offset 2 of partition 0: \"bad\""
            );
        }
    }
    Ok(())
}

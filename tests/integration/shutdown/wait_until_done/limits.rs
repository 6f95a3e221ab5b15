//! The limits that the documentation of the wait states.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{panic, thread};

use ringlog::{Broker, Error, Failure, GroupConfig, Record, StartAt, Topic};

use super::support::{
    Call, Case, Gate, Handled, each_form, each_form_and_backend, fail_at, flush_if_durable, halt,
    publish, shard,
};
use crate::shutdown::support::unacked;
use crate::support::local_backends::Backend;
use crate::support::{CloseResultExt, consume, problems, secs, wait_until};

const WEEK: Duration = secs(7 * 24 * 3600);

#[test]
fn delayed_record_of_an_unrelated_topic_keeps_the_call_waiting() {
    each_form_and_backend(|case| {
        let lines = case.topic("lines");
        lines.finish();

        let timers = case.topic("timers");
        let fired = Handled::default();
        timers.subscribe_with_config(GroupConfig::latest().ephemeral(), fired.handler())?;
        timers.publish_after(7, WEEK)?;
        flush_if_durable(&timers);

        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        case.clock.advance(WEEK);
        wait.result()?;
        assert_eq!(fired.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn unrelated_group_that_always_has_work_keeps_the_call_waiting() {
    each_form_and_backend(|case| {
        let lines = case.topic("lines");
        lines.finish();

        let samples = case.topic("samples");
        let mut exporter = samples.consumer(GroupConfig::earliest())?;
        publish(&samples, [0]);

        // Each sample arrives before the previous one is acknowledged.
        let mut wait = case.wait(&lines);
        for sample in 1..=5 {
            publish(&samples, [sample]);
            exporter.recv(1)?.ack()?;
            assert!(wait.is_waiting());
        }

        exporter.recv(1)?.ack()?;
        wait.result()
    });
}

#[test]
fn wait_is_incomplete_if_a_consumer_is_created_too_late() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        let stage = topic.group("stage", GroupConfig::stage())?;
        publish(&topic, 0..3);
        topic.finish();
        assert_eq!(unacked(case.wait(&topic).result()), 3);

        // A consumer that exists is awaited, even if its thread has not started yet.
        let consumer = stage.consumer("worker")?;
        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        consumer.for_each(|_| Ok(()))?;
        wait.result()
    });
}

#[test]
fn repair_after_the_end_of_the_topic_needs_a_new_member() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        let stage = topic.group("stage", GroupConfig::stage())?;
        stage.subscribe("worker", fail_at(0))?;
        publish(&topic, 0..3);
        topic.finish();

        halt(case.wait(&topic).result());
        wait_until(|| stage.stats().members.is_empty());

        stage.seek(0, StartAt::Offset(1))?;
        assert_eq!(unacked(case.wait(&topic).result()), 2);

        let handled = Handled::default();
        stage.subscribe("replacement", handled.handler())?;
        case.wait(&topic).result()?;
        assert_eq!(handled.sorted(), [1, 2]);
        Ok(())
    });
}

#[test]
fn second_feed_is_awaited_only_through_its_own_topic() {
    each_form_and_backend(|case| {
        let first = case.topic("first");
        let (second, mut feed) = case
            .broker
            .create_single_producer("second", case.config())?;
        let handled = Handled::default();
        second.subscribe_with_config(GroupConfig::latest().ephemeral(), handled.handler())?;

        first.finish();
        case.wait(&first).result()?;

        let mut wait = case.wait(&second);
        assert!(wait.is_waiting());

        feed.publish(7)?;
        drop(feed);
        wait.result()?;
        assert_eq!(handled.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn thread_between_two_topics_is_awaited_only_through_its_output_topic() {
    each_form_and_backend(|case| {
        let input = case.topic("input");
        let output = case.topic("output");
        let handled = Handled::default();
        output.subscribe_with_config(GroupConfig::latest().ephemeral(), handled.handler())?;

        let mut consumer = input.consumer(GroupConfig::earliest())?;
        publish(&input, 0..3);
        input.finish();

        // The records are acknowledged, and only this thread has their values.
        let values = consume(&mut consumer);
        case.wait(&input).result()?;

        let mut wait = case.wait(&output);
        assert!(wait.is_waiting());

        publish(&output, values);
        output.finish();
        wait.result()?;
        assert_eq!(handled.sorted(), [0, 1, 2]);
        Ok(())
    });
}

#[test]
fn wait_succeeds_after_the_backlog_of_a_feed_that_fails_or_panics() {
    for panics in [false, true] {
        each_form_and_backend(move |case| {
            let (lines, mut feed) = case.broker.create_single_producer("lines", case.config())?;
            let gate = Gate::default();
            let handled = Handled::default();
            lines.subscribe_with_config(
                GroupConfig::latest().ephemeral(),
                handled.handler_behind(&gate),
            )?;

            let mut wait = case.wait(&lines);
            let feeder = thread::spawn(move || {
                feed.publish(7).unwrap();
                if panics {
                    panic::resume_unwind(Box::new("unreadable input"));
                }
                Err::<(), _>("unreadable input")
            });
            assert!(!matches!(feeder.join(), Ok(Ok(()))));
            assert!(wait.is_waiting());

            gate.open();
            wait.result()?;
            assert_eq!(handled.sorted(), [7]);
            Ok(())
        });
    }
}

#[test]
fn feed_that_drops_its_topic_without_finishing_it_keeps_the_call_waiting() {
    each_form_and_backend(|case| {
        let lines = case.topic("lines");
        let mut consumer = lines.consumer(GroupConfig::earliest())?;
        let mut wait = case.wait(&lines);

        let feed = lines.clone();
        thread::spawn(move || publish(&feed, [7])).join().unwrap();
        assert_eq!(consume(&mut consumer), [7]);
        assert!(wait.is_waiting());

        lines.finish();
        wait.result()
    });
}

#[test]
fn rejected_record_does_not_fail_the_wait() {
    each_form_and_backend(|case| {
        let topic = case.topic("jobs");
        let workers = topic.group("workers", GroupConfig::earliest())?;
        workers.subscribe("worker", |_| Err(Failure::reject("bad record")))?;
        publish(&topic, [7]);
        topic.finish();

        case.wait(&topic).result()?;
        assert_eq!(workers.stats().dead_letters, 1);

        // A durable topic keeps the dead letter, so its close loses nothing.
        let closed = case.broker.close();
        match case.backend {
            Backend::Memory => assert!(problems(closed).contains("dead letter")),
            Backend::Disk => assert!(closed.is_ok()),
        }
        Ok(())
    });
}

#[test]
fn paused_group_keeps_the_call_waiting() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        let stage = topic.group("stage", GroupConfig::stage())?;
        stage.pause();

        let handled = Handled::default();
        stage.subscribe("worker", handled.handler())?;
        publish(&topic, 0..3);
        topic.finish();

        let mut wait = case.wait(&topic);
        case.clock.advance(WEEK);
        assert!(wait.is_waiting());

        stage.resume();
        wait.result()?;
        assert_eq!(handled.sorted(), [0, 1, 2]);
        Ok(())
    });
}

#[test]
fn consumer_that_is_never_read_keeps_the_call_waiting() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        publish(&topic, 0..3);
        topic.finish();

        let mut wait = case.wait(&topic);
        case.clock.advance(WEEK);
        assert!(wait.is_waiting());

        assert_eq!(consume(&mut consumer), [0, 1, 2]);
        wait.result()
    });
}

// A group of a durable topic reads its backlog from the disk, so it does not fill the topic.
#[test]
fn stage_that_is_blocked_by_a_group_without_members_keeps_the_call_waiting() {
    each_form(Backend::Memory, |case| {
        let lines = case.topic("lines");
        let config = case.config().capacity(1);
        let counts = case.broker.create_topic("counts", config)?;
        let sink = counts.group("sink", GroupConfig::stage())?;

        let stage = lines.group("stage", GroupConfig::stage())?;
        let output = stage.output(&counts)?;
        stage.subscribe("worker", move |line| {
            output.publish(*line)?;
            Ok(())
        })?;

        publish(&lines, 0..3);
        lines.finish();
        wait_until(|| sink.stats().lag == 1);

        let mut wait = case.wait(&lines);
        case.clock.advance(WEEK);
        assert!(wait.is_waiting());

        let written = Handled::default();
        sink.subscribe("writer", written.handler())?;
        wait.result()?;
        assert_eq!(written.sorted(), [0, 1, 2]);
        Ok(())
    });
}

/// A healthy stage that is blocked at the first of three records.
struct SlowJournal {
    gate: Gate,
    written: Handled,
}

/// Creates a slow journal and a stage that halts, and waits until the call has reported that halt.
fn fail_beside_a_slow_journal(case: &Case, broker: &Broker) -> Result<SlowJournal, Error> {
    let topic = broker.create_topic("lines", case.config())?;
    let parser = topic.group("parser", GroupConfig::stage())?;
    parser.subscribe("worker", fail_at(0))?;

    let gate = Gate::default();
    let written = Handled::default();
    let journal = topic.group("journal", GroupConfig::stage())?;
    journal.subscribe("writer", written.handler_behind(&gate))?;

    // The later records are not part of the batch that the journal has begun.
    publish(&topic, [0]);
    gate.wait_until_reached();
    publish(&topic, [1, 2]);

    assert_eq!(halt(case.wait_on(broker, &topic).result()).group, "parser");
    Ok(SlowJournal { gate, written })
}

#[test]
fn close_after_an_error_lets_a_healthy_stage_finish() {
    each_form_and_backend(|case| {
        let journal = fail_beside_a_slow_journal(case, &case.broker)?;

        let broker = case.broker.clone();
        let mut close = Call::blocking(move || broker.close());
        assert!(close.is_waiting());

        journal.gate.open();
        assert_eq!(close.result().report().halts().count(), 1);
        assert_eq!(journal.written.sorted(), [0, 1, 2]);
        Ok(())
    });
}

#[test]
fn drop_after_an_error_lets_a_healthy_stage_finish() {
    each_form(Backend::Memory, |case| {
        let broker = case.separate_broker();
        let journal = fail_beside_a_slow_journal(case, &broker)?;

        let mut dropping = Call::blocking(move || drop(broker));
        assert!(dropping.is_waiting());

        journal.gate.open();
        dropping.result();
        assert_eq!(journal.written.sorted(), [0, 1, 2]);
        Ok(())
    });
}

#[test]
fn close_with_a_zero_timeout_after_an_error_abandons_a_healthy_stage() {
    each_form_and_backend(|case| {
        let journal = fail_beside_a_slow_journal(case, &case.broker)?;
        let group = case.broker.topic::<u64>("lines")?.find_group("journal")?;

        assert!(case.close_after(Duration::ZERO, || {}).is_err());

        journal.gate.open();
        wait_until(|| group.stats().members.is_empty());
        assert_eq!(journal.written.sorted(), [0]);
        Ok(())
    });
}

/// Returns a handler that adds each value to `total`. If the value is zero, it panics under the lock,
/// and passes `unwinding` after it has released that lock.
fn add_to(
    total: Arc<Mutex<u64>>,
    unwinding: Gate,
) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> {
    move |record| {
        let value = *record;
        let add = || {
            let mut total = total.lock().map_err(|_| "poisoned")?;
            if value == 0 {
                panic::resume_unwind(Box::new("bad record"));
            }

            *total += value;
            Ok(())
        };

        panic::catch_unwind(add).unwrap_or_else(|payload| {
            unwinding.pass();
            panic::resume_unwind(payload)
        })
    }
}

/// Makes one of two shards panic, and gives the other a valid record. The panic reaches the group only
/// when the returned gate is opened.
fn panic_in_one_shard(
    case: &Case,
    totals: [Arc<Mutex<u64>>; 2],
) -> Result<(Topic<u64>, Gate), Error> {
    let config = case.config().partitions(2);
    let topic = case.broker.create_topic("lines", config)?;
    let shards = topic.group("shards", GroupConfig::stage())?;

    let unwinding = Gate::default();
    for (partition, total) in (0..).zip(totals) {
        shards.subscribe(shard(partition), add_to(total, unwinding.clone()))?;
    }

    topic.publish_to(1, 0)?;
    unwinding.wait_until_reached();

    topic.publish_to(0, 7)?;
    Ok((topic, unwinding))
}

#[test]
fn wait_can_return_the_halt_of_a_shard_whose_shared_mutex_is_poisoned() {
    each_form_and_backend(|case| {
        let total = Arc::new(Mutex::new(0));
        let (topic, unwinding) = panic_in_one_shard(case, [total.clone(), total])?;

        assert_eq!(halt(case.wait(&topic).result()).error, "poisoned");
        unwinding.open();
        Ok(())
    });
}

#[test]
fn wait_returns_the_panic_if_each_shard_has_its_own_mutex() {
    each_form_and_backend(|case| {
        let (topic, unwinding) = panic_in_one_shard(case, [Arc::default(), Arc::default()])?;

        let shards = topic.find_group("shards")?;
        wait_until(|| shards.stats().counters.acked == 1);
        unwinding.open();

        let halt = halt(case.wait(&topic).result());
        assert!(halt.error.contains("bad record"), "{halt:?}");
        Ok(())
    });
}

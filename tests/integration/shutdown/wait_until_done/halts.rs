//! A halt in any group ends the wait.

use std::{panic, thread};

use futures::executor::block_on;
use ringlog::{DeliveryOrder, Failure, GroupConfig, StartAt, TopicConfig};

use super::support::{
    Gate, Handled, async_form_on_each_backend, each_form_and_backend, fail_at, halt, publish, shard,
};
use crate::support::fixtures::with_watchdog;
use crate::support::{WATCHDOG, at, threaded_broker, wait_until};

/// The ways in which a handler can fail.
#[derive(Clone, Copy)]
enum Fault {
    Error,
    Panic,
}

impl Fault {
    fn raise(self) -> Result<(), Failure> {
        match self {
            Self::Error => Err("bad record".into()),
            Self::Panic => panic::resume_unwind(Box::new("bad record")),
        }
    }
}

#[test]
fn failure_of_any_stage_ends_the_wait_while_the_feed_is_idle() {
    for fault in [Fault::Error, Fault::Panic] {
        fail_one_stage("shards", fault);
        fail_one_stage("sink", fault);
    }
}

fn fail_one_stage(failing_stage: &'static str, fault: Fault) {
    let check = move |stage, value| {
        if stage == failing_stage && value == 2 {
            return fault.raise();
        }
        Ok(())
    };

    each_form_and_backend(move |case| {
        let config = case.config().partitions(4);
        let (lines, mut feed) = case.broker.create_single_producer("lines", config)?;
        let counts = case.topic("counts");

        let shards = lines.group("shards", GroupConfig::stage())?;
        for partition in 0..4 {
            let output = shards.output(&counts)?;
            shards.subscribe(shard(partition), move |line| {
                check("shards", *line)?;
                output.publish(*line)?;
                Ok(())
            })?;
        }
        let sink = counts.group("sink", GroupConfig::stage())?;
        sink.subscribe("writer", move |count| check("sink", *count))?;

        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        for partition in 0..4 {
            feed.publish_to(partition, partition.into())?;
        }

        let halt = halt(wait.result());
        assert_eq!(halt.group, failing_stage);
        assert!(halt.error.contains("bad record"), "{halt:?}");
        Ok(())
    });
}

#[test]
fn wait_returns_the_first_halt_and_not_one_that_it_has_caused() {
    // The broker lists its topics by name, so the cause is once before and once after its effect.
    for name in ["counts", "updates"] {
        each_form_and_backend(move |case| {
            let lines = case.topic("lines");
            let full = case
                .broker
                .create_topic(name, TopicConfig::new().capacity(1))?;
            let sink = full.group("sink", GroupConfig::stage())?;
            sink.subscribe("writer", fail_at(0))?;

            let forwarder = lines.group("forwarder", GroupConfig::stage())?;
            forwarder.subscribe("worker", move |line| {
                full.publish(*line)?;
                Ok(())
            })?;

            publish(&lines, 0..2);
            wait_until(|| forwarder.stats().halts.len() == 1);
            assert_eq!(halt(case.wait(&lines).result()).group, "sink");

            // The first halt does not hide the other one once it has been repaired.
            sink.seek(0, StartAt::Latest)?;
            assert_eq!(halt(case.wait(&lines).result()).group, "forwarder");
            Ok(())
        });
    }
}

#[test]
fn halt_ends_the_wait_for_the_backlog_of_another_topic() {
    each_form_and_backend(|case| {
        let lines = case.topic("lines");
        let _unread = lines.consumer(GroupConfig::earliest())?;
        publish(&lines, [1]);
        lines.finish();

        let other = case.topic("other");
        let stage = other.group("stage", GroupConfig::stage())?;
        stage.subscribe("worker", fail_at(7))?;

        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        publish(&other, [7]);
        assert_eq!(halt(wait.result()).topic, "other");
        Ok(())
    });
}

/// With this many topics, a record is published during nearly every pass over them.
#[test]
fn halt_ends_the_wait_while_a_publisher_never_pauses() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topic = |name: &str| broker.create_topic(name, TopicConfig::<u64>::new().capacity(1));
        for index in 0..3000 {
            topic(&format!("idle-{index}"))?;
        }

        let (lines, busy, other) = (topic("lines")?, topic("busy")?, topic("other")?);
        let stage = other.group("stage", GroupConfig::stage())?;
        stage.subscribe("worker", fail_at(7))?;
        lines.finish();

        thread::scope(|scope| {
            scope.spawn(|| while busy.publish(0).is_ok() {});
            let wait = scope.spawn(|| broker.wait_until_done(&lines));

            wait_until(|| busy.stats().partitions[0].end > 10_000);
            publish(&other, [7]);

            // The call may already have succeeded, if the publisher was suspended for a whole pass.
            let result = wait.join().unwrap();
            busy.finish();
            if result.is_err() {
                assert_eq!(halt(result).topic, "other");
            }
        });
        Ok(())
    });
}

#[test]
fn halt_of_an_async_stage_ends_the_wait() {
    each_form_and_backend(|case| {
        let requests = case.topic("requests");
        let stage = requests.group("stage", GroupConfig::stage())?;
        let consumer = stage.consumer("task")?;
        let run = consumer.run(4, |_| async { Err("bad record".into()) });
        let task = thread::spawn(|| block_on(run));

        let mut wait = case.wait(&requests);
        assert!(wait.is_waiting());

        publish(&requests, [1]);
        assert_eq!(halt(wait.result()).error, "bad record");

        requests.finish();
        assert_eq!(halt(task.join().unwrap()).error, "bad record");
        Ok(())
    });
}

#[test]
fn select_loop_learns_of_a_halt_while_no_client_is_sending() {
    async_form_on_each_backend(|case| {
        let requests = case.topic("requests");
        let stage = requests.group("stage", GroupConfig::stage())?;
        let run = stage
            .consumer("task")?
            .run(4, |request| async move { fail_at(2)(request.as_record()) });

        let service = async {
            tokio::spawn(run);

            // One client connects and sends three requests.
            let mut connection = Some(0..3);
            loop {
                let accept = async { connection.take() };

                // The wait is polled first, so a connection drops a future that has begun to wait.
                tokio::select! {
                    biased;
                    result = case.broker.wait_until_done_async(&requests) => return result,
                    Some(values) = accept => publish(&requests, values),
                }
            }
        };

        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let result = runtime.unwrap().block_on(service);
        assert_eq!(halt(result).position, at(0, 2));
        Ok(())
    });
}

#[test]
fn dropping_the_future_stops_nothing_and_loses_no_result() {
    async_form_on_each_backend(|case| {
        let topic = case.topic("requests");
        let stage = topic.group("stage", GroupConfig::stage())?;

        let gate = Gate::default();
        let handled = Handled::default();
        let mut handler = handled.handler_behind(&gate);
        stage.subscribe("worker", move |request| match *request {
            0 => Err("bad record".into()),
            _ => handler(request),
        })?;

        // The first future is dropped before the halt, and the second one after it.
        assert!(case.wait(&topic).is_waiting());
        let never_polled_again = case.wait(&topic);
        publish(&topic, 0..3);
        wait_until(|| !stage.stats().halts.is_empty());
        drop(never_polled_again);
        assert_eq!(halt(case.wait(&topic).result()).position, at(0, 0));

        // This future is dropped while it waits for the backlog.
        stage.seek(0, StartAt::Offset(1))?;
        topic.finish();
        assert!(case.wait(&topic).is_waiting());

        gate.open();
        case.wait(&topic).result()?;
        assert_eq!(handled.sorted(), [1, 2]);
        Ok(())
    });
}

#[test]
fn failed_wait_stops_nothing_and_succeeds_after_a_repair() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        let parser = topic.group("parser", GroupConfig::stage())?;
        parser.subscribe("worker", fail_at(0))?;

        let handled = Handled::default();
        let journal = topic.group("journal", GroupConfig::stage())?;
        journal.subscribe("writer", handled.handler())?;

        publish(&topic, [0]);
        assert_eq!(halt(case.wait(&topic).result()).group, "parser");

        // The topic still accepts records, and the healthy stage still handles them.
        publish(&topic, [1]);
        handled.wait_for(2);

        parser.seek(0, StartAt::Offset(1))?;
        topic.finish();
        case.wait(&topic).result()?;
        assert_eq!(parser.stats().counters.acked, 1);
        Ok(())
    });
}

#[test]
fn failure_in_a_pool_ends_the_wait_while_an_earlier_job_is_running() {
    each_form_and_backend(|case| {
        let jobs = case.topic("jobs");
        let pool = jobs.group("pool", GroupConfig::stage().order(DeliveryOrder::Shared))?;

        let first_job = Gate::default();
        let mut workers = Vec::new();
        for name in ["first", "second"] {
            let consumer = pool.consumer(name)?;
            let first_job = first_job.clone();

            workers.push(thread::spawn(move || {
                consumer.for_each(|job| match *job {
                    0 => {
                        first_job.pass();
                        Err("cancelled".into())
                    }
                    20 => Err("bad record".into()),
                    _ => Ok(()),
                })
            }));
        }

        // The first job is alone in its batch, so the other worker receives all later ones.
        publish(&jobs, [0]);
        first_job.wait_until_reached();

        let mut wait = case.wait(&jobs);
        assert!(wait.is_waiting());

        publish(&jobs, 1..30);
        let reported = halt(wait.result());
        assert_eq!(reported.position, at(0, 20));
        assert_eq!(reported.error, "bad record");

        // Cancelling the first job moves the halt, so only the wait has returned the cause.
        first_job.open();
        for worker in workers {
            assert_eq!(halt(worker.join().unwrap()).error, "cancelled");
        }
        Ok(())
    });
}

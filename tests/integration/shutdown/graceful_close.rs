//! A close waits until every record that can be settled has been, or until its timeout.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use ringlog::config::BrokerConfig;
use ringlog::future::Deliveries;
use ringlog::stats::BrokerState;
use ringlog::testing::Simulator;
use ringlog::{
    Batch, Broker, CloseReport, Consumer, Delivery, DeliveryOrder, Failure, Group, GroupConfig,
    RetryPolicy, TopicConfig,
};

use crate::support::fixtures::{HandleOwner, with_watchdog};
use crate::support::local_backends::{BACKENDS, Backend, each_backend_and_driver};
use crate::support::tasks::{LOCAL_POOL, Tasks};
use crate::support::{CloseResultExt, ORDERS, TestResult, WATCHDOG, millis, secs, wait_until};

/// Begins a close, and only then starts `workers` as tasks. Returns the report.
fn close_with_tasks<F>(simulator: &Simulator, workers: impl IntoIterator<Item = F>) -> CloseReport
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut close = pin!(simulator.broker().close_timeout_async(secs(600)));
    let mut tasks = Tasks::new(LOCAL_POOL, 1);
    let _running = Vec::from_iter(workers.into_iter().map(|worker| tasks.spawn(worker)));

    loop {
        if let Some(result) = close.as_mut().now_or_never() {
            return result.into_report();
        }

        while simulator.step() | tasks.step() {}
        simulator.advance(millis(100));
    }
}

/// Runs `test` on both backends and in every order, with a group that has `count` jobs.
fn each_backlog(count: u64, test: impl Fn(&Simulator, &Group<u64>) -> TestResult) {
    for backend in BACKENDS {
        for order in ORDERS {
            println!("{backend:?} in {order:?} order");

            let simulator = backend.simulator();
            let jobs = simulator.broker().create_topic("jobs", backend.config());
            let jobs = jobs.unwrap();

            let config = GroupConfig::earliest().order(order);
            let group = jobs.group("workers", config.retry(RetryPolicy::default()));
            jobs.publish_batch(&mut (0..count).collect()).unwrap();

            test(&simulator, &group.unwrap()).unwrap();
        }
    }
}

#[test]
fn delivery_that_is_dropped_during_a_close_is_retried() {
    each_backlog(1000, |simulator, group| {
        let mut deliveries = group.consumer("worker")?.into_stream();

        let worker = async move {
            while let Some(job) = deliveries.next().await {
                let job = job.unwrap();

                // A timeout around the job drops its delivery.
                let times_out = *job.value() == 70 && job.attempt() == 1;
                if !times_out {
                    job.ack().unwrap();
                }
            }
        };

        let report = close_with_tasks(simulator, [worker]);
        assert_eq!(report.groups[0].counters.acked, 1000, "{report}");
        assert_eq!(report.groups[0].counters.retried, 1);
        Ok(())
    });
}

#[test]
fn batch_that_is_always_dropped_during_a_close_ends_no_worker() {
    async fn acknowledge_successes(mut consumer: Consumer<u64>) {
        while let Ok(batch) = consumer.recv_async(1).await {
            if batch.iter().all(|job| *job != 11) {
                batch.ack().unwrap();
            }
        }
    }

    each_backlog(1000, |simulator, group| {
        let consumers = ["a", "b", "c", "d"].map(|name| group.consumer(name).unwrap());

        let report = close_with_tasks(simulator, consumers.map(acknowledge_successes));
        let counters = report.groups[0].counters;
        assert_eq!(
            (counters.acked, counters.dead_lettered),
            (999, 1),
            "{report}"
        );
        Ok(())
    });
}

/// Publishes 100 jobs, drops the broker, and then runs a worker that passes its first batch to
/// `mishandle`. Returns the number of jobs that the worker has acknowledged when it ends.
fn work_after_a_drop(order: DeliveryOrder, mishandle: fn(Batch<'_, u64>)) -> u64 {
    let broker = Broker::with_config(BrokerConfig::new().close_idle_timeout(millis(1)));
    let jobs = broker
        .create_topic("jobs", Backend::Memory.config())
        .unwrap();
    let config = GroupConfig::earliest().order(order);
    let group = jobs.group("workers", config.retry(RetryPolicy::fixed(5, millis(1))));
    let group = group.unwrap();

    let mut consumer = group.consumer("worker").unwrap();
    jobs.publish_batch(&mut (0..100).collect()).unwrap();
    drop(broker);

    mishandle(consumer.recv(10).unwrap());
    while let Ok(batch) = consumer.recv(10) {
        batch.ack().unwrap();
    }
    group.stats().counters.acked
}

#[test]
fn worker_that_drops_a_batch_after_the_broker_is_dropped_gets_its_backlog() {
    with_watchdog(WATCHDOG, || {
        for order in ORDERS {
            assert_eq!(work_after_a_drop(order, |batch| drop(batch)), 100);
        }
        Ok(())
    });
}

#[test]
fn worker_that_postpones_a_batch_after_the_broker_is_dropped_ends() {
    with_watchdog(WATCHDOG, || {
        for order in ORDERS {
            let postpone = |batch: Batch<'_, u64>| {
                batch.nack(Failure::postpone(millis(1))).unwrap();
            };
            assert_eq!(work_after_a_drop(order, postpone), 100);
        }
        Ok(())
    });
}

/// Closes the broker while a stream has yielded all of its jobs and asks for more, as it does under
/// `for_each_concurrent`. Then passes each job to `finish`, and returns the report.
fn close_while_processing(
    simulator: &Simulator,
    deliveries: &mut Deliveries<u64>,
    finish: impl Fn(Delivery<u64>),
) -> CloseReport {
    let mut close = pin!(simulator.broker().close_timeout_async(secs(600)));
    assert!(close.as_mut().now_or_never().is_none());

    let mut running = Vec::new();
    while let Some(Some(job)) = deliveries.next().now_or_never() {
        running.push(job.unwrap());
    }

    // The close goes as far as it can without those jobs.
    simulator.run_until_idle();
    assert!(close.as_mut().now_or_never().is_none());
    running.into_iter().for_each(finish);

    loop {
        if let Some(result) = close.as_mut().now_or_never() {
            return result.into_report();
        }
        simulator.advance(millis(1));
    }
}

#[test]
fn handler_can_forward_the_last_records_of_a_concurrent_stream() {
    each_backlog(50, |simulator, group| {
        let broker = simulator.broker();
        let middle = broker.create_topic("middle", TopicConfig::<u64>::new())?;
        let sink = broker.create_topic("sink", TopicConfig::<u64>::new())?;

        let sunk = sink.subscribe(|_| Ok(()))?;
        middle.subscribe(move |job| Ok(sink.publish(*job).map(drop)?))?;

        let output = group.output(&middle)?;
        let mut deliveries = group.consumer("worker")?.into_stream();
        simulator.run_until_idle();

        let report = close_while_processing(simulator, &mut deliveries, |job| {
            output.try_publish(*job.value()).unwrap();
            job.ack().unwrap();
        });
        assert_eq!(sunk.stats().counters.acked, 50, "{report}");
        Ok(())
    });
}

#[test]
fn hook_can_publish_the_last_dead_letters_of_a_concurrent_stream() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let jobs = broker.create_topic("jobs", TopicConfig::<u64>::new())?;
    let failures = broker.create_topic("failures", TopicConfig::<u64>::new())?;
    let received = failures.subscribe(|_| Ok(()))?;

    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let config = config.on_dead_letter(move |dead_letter| {
        failures
            .try_publish(*dead_letter.payload().unwrap())
            .unwrap();
    });
    let mut deliveries = jobs
        .group("workers", config)?
        .consumer("worker")?
        .into_stream();
    jobs.publish_batch(&mut (0..10).collect())?;

    let report = close_while_processing(&simulator, &mut deliveries, |job| {
        job.nack(Failure::reject("invalid")).unwrap();
    });
    assert_eq!(received.stats().counters.acked, 10, "{report}");
    Ok(())
}

#[test]
fn close_waits_for_postponed_records_only_in_memory() {
    each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, backend| {
        let group = fixture.group(topic, "senders", GroupConfig::earliest())?;
        fixture.publish(topic, 0..100);

        // The handler keeps to ten records in each period.
        let broker = HandleOwner::new(fixture.simulator.broker());
        let get_broker = broker.getter();
        let period = millis(10);
        let sent = AtomicU64::new(0);

        fixture.join_with(&group, "sender", move |_| {
            let periods = get_broker().now().as_nanos() / period.as_nanos() as u64;
            if sent.load(SeqCst) >= 10 * (periods + 1) {
                return Err(Failure::postpone(period));
            }

            sent.fetch_add(1, SeqCst);
            Ok(())
        });

        let closing = fixture.simulator.broker().clone();
        let report = fixture
            .complete(async move { closing.close_timeout_async(secs(60)).await })
            .into_report();

        let expected = match backend {
            Backend::Memory => 100,
            Backend::Disk => 10,
        };
        assert_eq!(report.groups[0].counters.acked, expected, "{report}");
        Ok(())
    });
}

#[test]
fn record_that_is_always_postponed_uses_the_whole_timeout() -> TestResult {
    let simulator = Simulator::new(1);
    let jobs = simulator
        .broker()
        .create_topic("jobs", TopicConfig::<u64>::new())?;
    jobs.subscribe(|_| Err(Failure::postpone(secs(1))))?;
    jobs.publish(0)?;

    let report = simulator.broker().close_timeout(secs(60)).into_report();
    assert_eq!(report.unacked(), 1);
    assert_eq!(Duration::from_nanos(simulator.now().as_nanos()), secs(60));
    Ok(())
}

#[test]
fn close_waits_for_receipts_that_other_threads_settle() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::new();
        let jobs = broker.create_topic("jobs", TopicConfig::<u64>::new())?;
        let retry = RetryPolicy::fixed(2, Duration::ZERO);
        let group = jobs.group("workers", GroupConfig::earliest().retry(retry))?;
        let mut consumer = group.consumer("dispatcher")?;
        jobs.publish(0)?;

        let receipt = consumer.recv(1)?.detach();
        let dispatcher = thread::spawn(move || {
            while let Ok(batch) = consumer.recv(1) {
                batch.ack().unwrap();
            }
        });

        let closing = broker.clone();
        let closer = thread::spawn(move || closing.close_timeout(WATCHDOG).into_report());
        wait_until(|| broker.state() == BrokerState::Draining);

        // The dispatcher is still there for the retry.
        receipt.nack("unavailable")?;
        assert_eq!(closer.join().unwrap().groups[0].counters.acked, 1);
        dispatcher.join().unwrap();
        Ok(())
    });
}

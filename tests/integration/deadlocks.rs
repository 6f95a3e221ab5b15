//! Handlers and hooks that wait for each other, and those that only appear to.

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Barrier, Mutex, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::{Closed, Full, WouldDeadlock};
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::stats::BrokerState;
use ringlog::testing::Simulator;
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{
    Broker, Consumer, Error, Failure, GroupConfig, Order, Overflow, Position, PublishError, Record,
    RetryPolicy, SettleError, Subscription, Topic, TopicConfig,
};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::fixtures::{HandleOwner, with_watchdog};
use crate::support::*;

type PublishResult = Result<Position, PublishError<u64>>;

/// Returns the settings of a topic whose publishers wait without a time limit.
fn unlimited(capacity: usize) -> TopicConfig<u64> {
    TopicConfig::<u64>::new()
        .capacity(capacity)
        .key_with(|value| *value)
        .block(Duration::MAX)
}

fn is_deadlock(result: &PublishResult) -> bool {
    matches!(
        result,
        Err(PublishError {
            value: 1,
            kind: WouldDeadlock { .. }
        })
    )
}

/// Returns a handler that waits for `barrier` when it receives 0, and then publishes 1 to `target`.
fn forward(
    target: &Topic<u64>,
    barrier: &Arc<Barrier>,
    results: &mpsc::Sender<PublishResult>,
) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> + use<> {
    let target = target.clone();
    let barrier = barrier.clone();
    let results = results.clone();

    move |record| {
        if *record == 0 {
            barrier.wait();
            results.send(target.publish(1))?;
        }
        Ok(())
    }
}

/// Makes the handler of each topic publish to the next one while all of them are full, and checks
/// that exactly one publish fails.
fn check_cycle(topics: &[Topic<u64>], config: &GroupConfig<u64>) -> TestResult {
    let barrier = Arc::new(Barrier::new(topics.len() + 1));
    let (sender, results) = mpsc::channel();

    for (index, topic) in topics.iter().enumerate() {
        let next = &topics[(index + 1) % topics.len()];
        let group = topic.group("g", config.clone())?;
        group.subscribe("m", forward(next, &barrier, &sender))?;

        topic.publish(0)?;
        wait_until(|| group.stats().partitions[0].in_flight == 1);
        while topic.try_publish(2).is_ok() {}
    }
    barrier.wait();

    let results = Vec::from_iter(results.iter().take(topics.len()));
    assert_eq!(
        results.iter().filter(|result| is_deadlock(result)).count(),
        1,
        "{results:?}"
    );
    assert_eq!(
        results.iter().filter(|result| result.is_err()).count(),
        1,
        "{results:?}"
    );
    Ok(())
}

fn create_topics(broker: &Broker, count: usize, config: &TopicConfig<u64>) -> Vec<Topic<u64>> {
    let create = |index| {
        broker
            .create_topic(&format!("t{index}"), config.clone())
            .unwrap()
    };
    (0..count).map(create).collect()
}

#[test]
fn one_handler_in_a_cycle_of_full_topics_gets_would_deadlock() {
    with_watchdog(WATCHDOG, || {
        let limits = [
            (unlimited(1), GroupConfig::latest()),
            (unlimited(3).block(2 * WATCHDOG), GroupConfig::latest()),
            (
                unlimited(8),
                GroupConfig::latest().overflow(Overflow::Block(2)),
            ),
            (unlimited(8).max_bytes(2, |_| 1), GroupConfig::latest()),
            (unlimited(2), GroupConfig::latest().lease(2 * WATCHDOG)),
        ];
        for (topic, group) in limits {
            for (order, count) in ORDERS.into_iter().zip([2, 3, 2]) {
                let broker = threaded_broker();
                check_cycle(
                    &create_topics(&broker, count, &topic),
                    &group.clone().order(order),
                )?;
            }
        }
        Ok(())
    });
}

#[test]
fn cycle_is_found_on_a_pool_with_every_wait_strategy_and_across_brokers() {
    with_watchdog(WATCHDOG, || {
        let configs = [
            BrokerConfig::new().executor(Pool::new(2)?),
            BrokerConfig::new().wait_strategy(WaitStrategy::Yield),
            BrokerConfig::new().wait_strategy(WaitStrategy::Park),
        ];
        for config in configs {
            let broker = Broker::with_config(config);
            check_cycle(
                &create_topics(&broker, 2, &unlimited(1)),
                &GroupConfig::latest(),
            )?;
        }

        let brokers = [threaded_broker(), threaded_broker()];
        let topics = brokers
            .each_ref()
            .map(|broker| broker.create_topic("t", unlimited(1)));
        check_cycle(&topics.map(Result::unwrap), &GroupConfig::latest())
    });
}

#[test]
fn handler_waits_for_one_whose_shorter_time_limit_ends_the_cycle() {
    with_watchdog(WATCHDOG, || {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let patient = broker.create_topic("patient", unlimited(1))?;
        let limited = broker.create_topic("limited", unlimited(1).block(secs(1)))?;

        let barrier = Arc::new(Barrier::new(2));
        let (sender, results) = mpsc::channel();
        patient.subscribe(forward(&limited, &barrier, &sender))?;
        limited.subscribe(forward(&patient, &barrier, &sender))?;
        patient.publish(0)?;
        limited.publish(0)?;

        wait_until(|| {
            [&patient, &limited]
                .iter()
                .all(|t| t.stats().partitions[0].blocked == 1)
        });
        clock.advance(secs(1));

        let error = results.recv().unwrap().unwrap_err();
        assert!(matches!(
            error,
            PublishError {
                kind: Full { .. },
                ..
            } | PublishError {
                kind: WouldDeadlock { .. },
                ..
            }
        ));
        assert_eq!(results.recv().unwrap(), Ok(at(0, 1)));
        assert_eq!(limited.stats().partitions[0].rejected, 1);
        Ok(())
    });
}

#[test]
fn handler_waits_when_its_lease_will_pass_its_record_to_another_member() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", unlimited(1))?;
    let group = topic.group("g", GroupConfig::latest().lease(secs(1)))?;

    let (sender, results) = mpsc::channel();
    group.subscribe(
        "first",
        forward(&topic, &Arc::new(Barrier::new(1)), &sender),
    )?;
    group.subscribe("second", |_| Ok(()))?;
    topic.publish(0)?;
    simulator.run_until_idle();

    assert_eq!(results.try_recv(), Ok(Ok(at(0, 1))));
    Ok(())
}

#[test]
fn cycle_is_found_through_another_partition_of_a_member_whose_lease_is_suspended() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let input = broker.create_topic("input", unlimited(1).partitions(3))?;
        let output = broker.create_topic("output", unlimited(1))?;
        let barrier = Arc::new(Barrier::new(3));
        let (sender, results) = mpsc::channel();

        // The idle member could read every partition, but no lease expires to give it one.
        let group = input.group("g", GroupConfig::latest().lease(2 * WATCHDOG))?;
        group.subscribe("blocked", forward(&output, &barrier, &sender))?;
        group.subscribe("idle", |_| Ok(()))?;
        let [held, full] = group.stats().members[0].partitions[..] else {
            panic!("the first member has two partitions");
        };

        output.subscribe({
            let input = input.clone();
            let barrier = barrier.clone();
            move |record| {
                if *record == 0 {
                    barrier.wait();
                    sender.send(input.publish_to(full, 1))?;
                }
                Ok(())
            }
        })?;

        output.publish(0)?;
        input.publish_to(held, 0)?;
        wait_until(|| group.stats().partitions[held as usize].in_flight == 1);
        input.publish_to(full, 2)?;
        barrier.wait();

        let results = Vec::from_iter(results.iter().take(2));
        assert_eq!(
            results.iter().filter(|result| is_deadlock(result)).count(),
            1,
            "{results:?}"
        );
        assert_eq!(
            results.iter().filter(|result| result.is_err()).count(),
            1,
            "{results:?}"
        );
        Ok(())
    });
}

#[test]
fn handler_without_a_delivery_that_publishes_to_its_own_full_partition_gets_would_deadlock()
-> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", unlimited(1).block(secs(60)))?;
    let group = topic.group("g", GroupConfig::latest().lease(secs(1)))?;
    let (sender, results) = mpsc::channel();

    // After its ack the handler has no lease, so no expiry can give its partition to the other.
    let own = topic.clone();
    group.subscribe_batch("blocked", move |batch| {
        if batch.iter().any(|record| record.offset() == 0) {
            batch.ack_through(0)?;
            own.publish(2)?;
            sender.send(own.publish(1))?;
        }
        Ok(())
    })?;
    group.subscribe("idle", |_| Ok(()))?;

    topic.publish(0)?;
    simulator.advance(secs(60));

    let result = results.try_recv().unwrap();
    assert!(is_deadlock(&result), "{result:?}");
    Ok(())
}

#[test]
fn hook_that_publishes_to_its_own_full_topic_gets_would_deadlock() {
    each_driver_with(&ORDERS, &[1], |f| {
        let topic = f.topic(TopicConfig::new());
        let result = Arc::new(OnceLock::new());
        let config = GroupConfig::earliest().on_dead_letter({
            let topic = topic.clone();
            let result = result.clone();
            move |_| _ = result.get_or_init(|| topic.publish(1))
        });

        let group = f.group(&topic, "g", config)?;
        for name in ["first", "second"] {
            f.join_with(&group, name, |_| Err(Failure::reject("malformed")));
        }
        f.publish(&topic, [0]);
        f.run();

        assert!(result.get().is_some_and(is_deadlock), "{result:?}");
        group.delete()?;
        Ok(())
    });
}

/// Adds a dead-letter hook that publishes 1 to `target`, and returns a receiver of its results.
fn with_publishing_hook(
    config: GroupConfig<u64>,
    target: &Topic<u64>,
) -> (GroupConfig<u64>, HookResults) {
    let owner = HandleOwner::new(target);
    let target = owner.getter();
    let (sender, receiver) = mpsc::channel();

    let config = config.on_dead_letter(move |_| _ = sender.send(target().publish(1)));
    (
        config,
        HookResults {
            receiver,
            _target: owner,
        },
    )
}

/// The results of a hook's publishes.
struct HookResults {
    receiver: mpsc::Receiver<PublishResult>,
    _target: HandleOwner<Topic<u64>>,
}

impl HookResults {
    fn try_recv(&self) -> Result<PublishResult, mpsc::TryRecvError> {
        self.receiver.try_recv()
    }
}

#[test]
fn hook_of_an_expired_lease_that_publishes_to_its_own_full_topic_gets_would_deadlock() -> TestResult
{
    for order in ORDERS {
        for has_push_member in [false, true] {
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", unlimited(1).block(secs(60)))?;
            let config = GroupConfig::latest()
                .order(order)
                .retry(RetryPolicy::immediate(1));
            let (config, results) = with_publishing_hook(config.lease(secs(1)), &topic);
            let group = topic.group("g", config)?;

            let mut consumer = group.consumer("hung")?;
            topic.publish(0)?;
            let _receipt = consumer.try_recv(1)?.detach();
            if has_push_member {
                group.subscribe("push", |_| Ok(()))?;
            }
            simulator.advance(secs(1));
            if !has_push_member {
                assert!(consumer.try_recv(1).is_err());
            }

            let result = results.try_recv().unwrap();
            assert!(is_deadlock(&result), "{order:?} order: {result:?}");
        }
    }
    Ok(())
}

#[test]
fn hook_that_waits_for_its_own_consumer_to_receive_gets_would_deadlock() -> TestResult {
    for order in ORDERS {
        for ending in ["batch", "lease", "receipt"] {
            println!("{order:?} order, {ending}");
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", unlimited(8).block(secs(60)))?;
            let config = GroupConfig::latest()
                .order(order)
                .retry(RetryPolicy::immediate(1));
            let config = config.lease(secs(1)).overflow(Overflow::Block(1));
            let (config, results) = with_publishing_hook(config, &topic);
            let mut consumer = topic.group("g", config)?.consumer("m")?;

            topic.publish(0)?;
            let batch = consumer.try_recv(1)?;
            topic.publish(2)?;
            match ending {
                "batch" => batch.nack("failed")?,
                "receipt" => batch.detach().nack("failed")?,
                _ => {
                    let _receipt = batch.detach();
                    simulator.advance(secs(1));
                    consumer.try_recv(1)?.ack()?;
                }
            }

            // A receipt does not borrow its consumer, which could receive on another thread.
            let result = results.try_recv().unwrap();
            if ending == "receipt" {
                assert!(
                    matches!(
                        result,
                        Err(PublishError {
                            kind: Full { .. },
                            ..
                        })
                    ),
                    "{result:?}"
                );
            } else {
                assert!(is_deadlock(&result), "{result:?}");
            }
        }
    }
    Ok(())
}

#[test]
fn hook_waits_for_an_earlier_record_only_if_another_thread_could_settle_it() -> TestResult {
    for is_in_flight in [true, false] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", unlimited(2).block(secs(60)))?;
        let config = GroupConfig::latest().order(Order::Shared);
        let (config, results) = with_publishing_hook(config, &topic);
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish_batch(&mut vec![0, 2])?;
        let earlier = consumer.try_recv(1)?.detach();
        let batch = consumer.try_recv(1)?;
        if !is_in_flight {
            earlier.release()?;
        }
        batch.nack(Failure::reject("malformed"))?;

        let result = results.try_recv().unwrap();
        assert!(result.is_err());
        assert_eq!(is_deadlock(&result), !is_in_flight, "{result:?}");
    }
    Ok(())
}

#[test]
fn nested_hook_that_publishes_to_the_full_topic_of_the_outer_one_gets_would_deadlock() -> TestResult
{
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(1).block(secs(60)));

    let (config, results) = with_publishing_hook(GroupConfig::latest(), &topics[0]);
    let inner = std::sync::Mutex::new(topics[1].consumer(config)?);
    let mut outer = topics[0].consumer(GroupConfig::latest().on_dead_letter(move |_| {
        inner
            .lock()
            .unwrap()
            .try_recv(1)
            .unwrap()
            .nack(Failure::reject("inner"))
            .unwrap();
    }))?;

    topics[0].publish(0)?;
    topics[1].publish(0)?;
    outer.try_recv(1)?.nack(Failure::reject("outer"))?;

    let result = results.try_recv().unwrap();
    assert!(is_deadlock(&result), "{result:?}");
    Ok(())
}

#[test]
fn consumer_waits_for_its_own_batch_because_another_thread_can_settle_it() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topic = broker.create_topic("t", unlimited(1))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        topic.publish(0)?;
        let batch = consumer.try_recv(1)?;
        thread::scope(|scope| {
            scope.spawn(|| {
                wait_until(|| topic.stats().partitions[0].blocked == 1);
                batch.ack().unwrap();
            });
            assert_eq!(topic.publish(1), Ok(at(0, 1)));
        });
        Ok(consumer.try_recv(1)?.ack()?)
    });
}

#[test]
fn one_consumer_in_a_cycle_of_processed_batches_gets_would_deadlock() {
    with_watchdog(WATCHDOG, || {
        let limits = [
            (unlimited(2), GroupConfig::latest()),
            (
                unlimited(8),
                GroupConfig::latest().overflow(Overflow::Block(2)),
            ),
            (unlimited(8).max_bytes(2, |_| 1), GroupConfig::latest()),
        ];
        for (topic, group) in limits {
            for (order, count) in ORDERS.into_iter().zip([2, 1, 3]) {
                let broker = threaded_broker();
                let topics = create_topics(&broker, count, &topic);
                let barrier = Arc::new(Barrier::new(count + 1));
                let (sender, results) = mpsc::channel();

                let mut threads = Vec::new();
                for (index, topic) in topics.iter().enumerate() {
                    let mut handler = forward(&topics[(index + 1) % count], &barrier, &sender);
                    let group = topic.group("g", group.clone().order(order))?;
                    let mut consumer = group.consumer("m")?;
                    threads.push(thread::spawn(move || {
                        while let Ok(batch) = consumer.recv(4) {
                            batch.process(&mut handler).unwrap();
                        }
                    }));

                    topic.publish(0)?;
                    wait_until(|| group.stats().partitions[0].in_flight == 1);
                    while topic.try_publish(2).is_ok() {}
                }
                barrier.wait();

                let errors = Vec::from_iter(results.iter().take(count).filter(Result::is_err));
                assert!(
                    matches!(&errors[..], [error] if is_deadlock(error)),
                    "{errors:?}"
                );

                assert!(broker.close().is_drained());
                for thread in threads {
                    thread.join().unwrap();
                }
            }
        }
        Ok(())
    });
}

/// Returns a consumer for each topic, with one record to receive.
fn consumers_with_a_record(topics: &[Topic<u64>], config: &GroupConfig<u64>) -> Vec<Consumer<u64>> {
    let mut consumers = Vec::new();
    for topic in topics {
        consumers.push(topic.consumer(config.clone()).unwrap());
        topic.publish(0).unwrap();
    }
    consumers
}

/// Processes a record of each consumer in the handler of the one before, and calls `innermost` in
/// the last handler.
fn process_nested(consumers: &mut [Consumer<u64>], innermost: &mut dyn FnMut()) {
    let Some((first, rest)) = consumers.split_first_mut() else {
        return innermost();
    };

    let result = first.try_recv(1).unwrap().process(|_| {
        process_nested(rest, innermost);
        Ok(())
    });
    assert_eq!(result, Ok(()));
}

#[test]
fn publish_in_nested_handlers_gets_would_deadlock_for_the_record_of_each() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 4, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics[1..], &GroupConfig::latest());
    let (sender, results) = mpsc::channel();

    let targets = topics.clone();
    topics[0].subscribe(move |_| {
        process_nested(&mut consumers, &mut || {
            for topic in &targets {
                sender.send(topic.publish(1)).unwrap();
            }

            // The enclosing handler must be recognized again after this.
            panic!("the innermost handler fails");
        });
        Ok(sender.send(targets[0].publish(1))?)
    })?;
    topics[0].publish(0)?;
    simulator.advance(secs(0));

    let results = Vec::from_iter(results.try_iter());
    simulator.broker().close();

    assert_eq!(results.len(), 5);
    assert!(results.iter().all(is_deadlock), "{results:?}");
    Ok(())
}

#[test]
fn publish_in_a_batch_that_an_async_handler_processes_gets_would_deadlock() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(1).block(secs(60)));
    let mut inner = consumers_with_a_record(&topics, &GroupConfig::latest());
    let outer = inner.remove(0);

    let mut results = Vec::new();
    let run = outer.run(1, |_| {
        let topics = topics.clone();
        let mut inner = mem::take(&mut inner);
        let (sender, receiver) = mpsc::channel();
        results.push(receiver);

        async move {
            process_nested(&mut inner, &mut || {
                for topic in &topics {
                    sender.send(topic.publish(1)).unwrap();
                }
            });
            Ok(())
        }
    });
    assert!(run.now_or_never().is_none());

    let results = Vec::from_iter(results[0].try_iter());
    assert_eq!(results.len(), 2);
    assert!(results.iter().all(is_deadlock), "{results:?}");
    Ok(())
}

/// Polls `consumer.run` once, with a handler that awaits `call` for the first record.
fn poll_run_once(consumer: Consumer<u64>, call: impl Future<Output = ()>) {
    let mut call = Some(call);
    let run = consumer.run(1, |_| {
        let call = call.take().unwrap();
        call.map(Ok)
    });

    assert!(run.now_or_never().is_none());
}

#[test]
fn publish_in_a_run_that_a_handler_polls_gets_would_deadlock_for_that_handler() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics[1..], &GroupConfig::latest());
    let (sender, results) = mpsc::channel();

    let targets = topics.clone();
    topics[0].subscribe(move |_| {
        let inner = consumers.pop().unwrap();
        let outer = consumers.pop().unwrap();

        poll_run_once(outer, async {
            poll_run_once(inner, async {
                for topic in &targets {
                    sender.send(topic.publish(1)).unwrap();
                }
                for topic in &targets[1..] {
                    sender.send(topic.publish_async(1).await).unwrap();
                }
            });
        });
        Ok(())
    })?;
    topics[0].publish(0)?;
    simulator.advance(secs(0));

    let results = Vec::from_iter(results.try_iter());
    assert_eq!(results.len(), 5);
    assert!(results.iter().all(is_deadlock), "{results:?}");
    Ok(())
}

#[test]
fn async_publish_of_a_run_waits_for_a_blocking_handler_that_polls_it() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics, &GroupConfig::latest());
    let (sender, results) = mpsc::channel();

    let (sender, target) = (&sender, &topics[0]);
    let mut run = Box::pin(consumers.remove(1).run(1, |_| async move {
        Ok(sender.send(target.publish_async(1).await)?)
    }));

    // A handler that blocks on a shared executor polls unrelated tasks in this way.
    consumers[0].try_recv(1)?.process(|_| {
        assert!(run.as_mut().now_or_never().is_none());
        Ok(())
    })?;
    assert!(run.as_mut().now_or_never().is_none());

    assert!(matches!(results.try_recv(), Ok(Ok(_))));
    Ok(())
}

#[test]
fn async_publish_of_a_run_outlasts_the_stop_of_a_handler_that_once_polled_it() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
    let mut slow = consumers_with_a_record(&topics[2..], &GroupConfig::latest());

    let config = GroupConfig::latest().retry(RetryPolicy::immediate(1));
    let group = topics[1].group("inner", config)?;
    let full = topics[2].clone();
    let run = group.consumer("m")?.run(1, move |_| {
        let full = full.clone();
        async move { Ok(full.publish_async(1).await.map(drop)?) }
    });
    topics[1].publish(0)?;

    let run = Arc::new(Mutex::new(Box::pin(run)));
    let poll = move || assert!(run.lock().unwrap().as_mut().now_or_never().is_none());

    let poll_in_handler = poll.clone();
    let subscription = topics[0].subscribe(move |_| {
        poll_in_handler();
        Ok(())
    })?;
    topics[0].publish(0)?;
    simulator.advance(secs(1));

    subscription.stop();
    poll();
    assert_eq!(group.stats().dead_letters, 0);

    slow[0].try_recv(1)?.ack()?;
    poll();
    assert_eq!(group.stats().counters.acked, 1);
    Ok(())
}

#[test]
fn would_deadlock_in_nested_handlers_names_the_group_that_fills_the_topic() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(1).block(secs(60)));

    let mut consumers = Vec::new();
    for (topic, name) in topics.iter().zip(["outer", "inner"]) {
        consumers.push(topic.group(name, GroupConfig::latest())?.consumer("m")?);
        topic.publish(0)?;
    }

    let mut names = Vec::new();
    process_nested(&mut consumers, &mut || {
        for topic in &topics {
            if let WouldDeadlock { group, .. } = topic.publish(1).unwrap_err().kind {
                names.push(group.to_string());
            }
        }
    });

    assert_eq!(names, ["outer", "inner"]);
    Ok(())
}

#[test]
fn stop_of_an_enclosing_handler_does_not_defer_an_unrelated_rejection() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
    let _idle = consumers_with_a_record(&topics[2..], &GroupConfig::latest());

    let group = topics[1].group("inner", GroupConfig::latest())?;
    let mut inner = group.consumer("m")?;
    topics[1].publish(0)?;

    let subscription = Arc::new(OnceLock::<Subscription>::new());
    let (own, full) = (Arc::downgrade(&subscription), topics[2].clone());
    let handler = move |_: Record<'_, u64>| {
        own.upgrade().unwrap().get().unwrap().stop();
        assert!(matches!(full.publish(1).unwrap_err().kind, Closed { .. }));

        let batch = inner.try_recv(1)?;
        Ok(batch.process(|_| Err(Failure::reject("invalid")))?)
    };
    subscription.set(topics[0].subscribe(handler)?).unwrap();

    topics[0].publish(0)?;
    simulator.advance(secs(1));

    assert_eq!(group.stats().dead_letters, 1);
    Ok(())
}

#[test]
fn stop_of_an_enclosing_handler_uses_no_attempt_of_the_inner_record() -> TestResult {
    for is_run in [false, true] {
        let simulator = Simulator::new(0);
        let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
        let _idle = consumers_with_a_record(&topics[2..], &GroupConfig::latest());

        let config = GroupConfig::latest().retry(RetryPolicy::immediate(1));
        let group = topics[1].group("inner", config)?;
        let mut inner = Some(group.consumer("m")?);
        topics[1].publish(0)?;

        let subscription = Arc::new(OnceLock::<Subscription>::new());
        let (own, full) = (Arc::downgrade(&subscription), topics[2].clone());
        let (sender, results) = mpsc::channel();
        let handler = move |_: Record<'_, u64>| {
            own.upgrade().unwrap().get().unwrap().stop();

            let forward = || {
                let error = full.publish(1).unwrap_err();
                sender.send(error.kind.clone()).unwrap();

                // The text does not say that a stop has caused the error.
                Err(Failure::reject(error.to_string()))
            };

            let mut inner = inner.take().unwrap();
            if is_run {
                let run = inner.run(1, |_| std::future::ready(forward()));
                assert!(run.now_or_never().is_none());
            } else {
                inner.try_recv(1)?.process(|_| forward())?;
            }
            Ok(())
        };
        subscription.set(topics[0].subscribe(handler)?).unwrap();

        topics[0].publish(0)?;
        simulator.advance(secs(1));

        let results = Vec::from_iter(results.try_iter());
        assert!(matches!(results[..], [Closed { .. }]), "{results:?}");
        assert_eq!(group.stats().dead_letters, 0);

        let mut successor = group.consumer("successor")?;
        let batch = successor.try_recv(1)?;
        assert_eq!(batch.iter().next().unwrap().attempt(), 1);
        batch.ack()?;
    }
    Ok(())
}

/// Calls `inner` in a push handler that is stopping. It gets a consumer whose group has two records
/// and allows one attempt, and a topic that is full. Returns the offsets of the dead letters.
fn dead_letters_inside_stopping_handler(
    inner: impl Fn(Consumer<u64>, &Topic<u64>) + Send + 'static,
) -> Result<Vec<u64>, Error> {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let outer = broker.create_topic("outer", unlimited(1))?;
    let input = broker.create_topic("input", unlimited(2))?;
    let full = broker.create_topic("full", unlimited(1))?;
    let _idle = consumers_with_a_record(std::slice::from_ref(&full), &GroupConfig::latest());

    let config = GroupConfig::latest()
        .order(Order::Shared)
        .retry(RetryPolicy::immediate(1));
    let group = input.group("inner", config)?;
    let mut consumer = Some(group.consumer("m")?);
    input.publish(0)?;
    input.publish(1)?;

    let subscription = Arc::new(OnceLock::<Subscription>::new());
    let own = Arc::downgrade(&subscription);
    let handler = move |_: Record<'_, u64>| {
        own.upgrade().unwrap().get().unwrap().stop();
        inner(consumer.take().unwrap(), &full);
        Ok(())
    };
    subscription.set(outer.subscribe(handler)?).unwrap();

    outer.publish(0)?;
    simulator.advance(secs(1));

    let dead_letters = group.dead_letters(None, usize::MAX)?;
    Ok(Vec::from_iter(
        dead_letters.iter().map(|dead| dead.position().offset),
    ))
}

#[test]
fn stop_of_an_enclosing_handler_defers_exactly_the_calls_that_it_has_interrupted() -> TestResult {
    for (publishers, rejected) in [(&[0, 1][..], &[][..]), (&[0], &[1]), (&[1], &[0])] {
        let dead_letters = dead_letters_inside_stopping_handler(move |consumer, full| {
            // Neither call fails before both have been polled.
            let (open, gate) = futures::channel::oneshot::channel::<()>();
            let gate = gate.shared();

            let mut run = Box::pin(consumer.run(2, |record| {
                let gate = gate.clone();
                async move {
                    if publishers.contains(&*record) {
                        full.publish_async(1).await.unwrap_err();
                    }
                    gate.await?;
                    Err(Failure::reject("failed"))
                }
            }));

            assert!(run.as_mut().now_or_never().is_none());
            open.send(()).unwrap();
            assert!(run.now_or_never().is_none());
        })?;

        assert_eq!(dead_letters, rejected);
    }
    Ok(())
}

#[test]
fn interrupted_publish_that_a_call_ignores_does_not_defer_the_next_record() -> TestResult {
    for is_run in [false, true] {
        let dead_letters = dead_letters_inside_stopping_handler(move |mut consumer, full| {
            let handle = |value: u64| {
                if value == 1 {
                    return Err(Failure::reject("failed"));
                }
                full.publish(1).unwrap_err();
                Ok(())
            };

            if is_run {
                let run = consumer.run(1, |record| std::future::ready(handle(*record)));
                assert!(run.now_or_never().is_none());
            } else {
                let batch = consumer.try_recv(2).unwrap();
                batch.process(|record| handle(*record)).unwrap();
            }
        })?;

        assert_eq!(dead_letters, [1]);
    }
    Ok(())
}

#[test]
fn publish_in_a_run_that_a_handler_polls_keeps_the_lease_of_that_handler() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics, &GroupConfig::latest().lease(secs(1)));
    let mut inner = consumers.pop();

    let result = consumers[1].try_recv(1)?.process(|_| {
        poll_run_once(inner.take().unwrap(), async {
            let mut publish = Box::pin(topics[0].publish_async(1));
            assert!(futures::poll!(&mut publish).is_pending());
            simulator.advance(secs(30));
        });
        Ok(())
    });

    Ok(result?)
}

#[test]
fn one_run_in_a_cycle_that_a_handler_polls_gets_would_deadlock() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 3, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics, &GroupConfig::latest());
    let mut outer = consumers.remove(0);
    let (sender, results) = mpsc::channel();

    // Each of the other two consumers publishes to the topic of the other.
    let mut runs = Vec::new();
    for (consumer, target) in consumers.into_iter().zip([&topics[2], &topics[1]]) {
        let sender = &sender;
        runs.push(Box::pin(consumer.run(1, move |_| async move {
            sender.send(target.publish_async(1).await).unwrap();
            std::future::pending().await
        })));
    }

    outer.try_recv(1)?.process(|_| {
        for run in &mut runs {
            assert!(run.now_or_never().is_none());
        }
        Ok(())
    })?;

    let results = Vec::from_iter(results.try_iter());
    assert_eq!(results.len(), 1);
    assert!(is_deadlock(&results[0]), "{results:?}");
    Ok(())
}

#[test]
fn close_in_nested_handlers_waits_for_none_of_them() {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topics = create_topics(broker, 3, &unlimited(1));
    let mut consumers = consumers_with_a_record(&topics, &GroupConfig::latest());

    let start = simulator.now();
    let mut waited = None;
    process_nested(&mut consumers, &mut || {
        broker.close_timeout(secs(60));
        waited = Some(simulator.now() != start);
    });

    assert_eq!(waited, Some(false));
}

#[test]
fn publish_that_a_close_refuses_in_nested_handlers_makes_no_dead_letter() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topics = create_topics(broker, 2, &unlimited(1));
    let group = topics[1].group("inner", GroupConfig::latest())?;
    let mut inner = group.consumer("m")?;
    topics[1].publish(0)?;
    let mut outer = consumers_with_a_record(&topics[..1], &GroupConfig::latest());

    process_nested(&mut outer, &mut || {
        let result = inner.try_recv(1).unwrap().process(|_| {
            broker.close_timeout(secs(0));
            Err(Failure::reject(topics[0].publish(1).unwrap_err()))
        });
        assert_eq!(result, Ok(()));
    });

    assert_eq!(group.stats().dead_letters, 0);
    assert_eq!(group.stats().counters.acked, 0);
    Ok(())
}

#[test]
fn publish_in_nested_handlers_keeps_the_leases_of_all_consumers_of_its_thread() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 4, &unlimited(1).block(secs(60)));
    let mut consumers = consumers_with_a_record(&topics, &GroupConfig::latest().lease(secs(1)));

    let [_idle, plain, nested @ ..] = &mut consumers[..] else {
        unreachable!();
    };
    let batch = plain.try_recv(1)?;

    let mut results = Vec::new();
    process_nested(nested, &mut || results.push(topics[0].publish(1)));

    assert!(matches!(&results[..], [Err(error)] if matches!(error.kind, Full { .. })));
    Ok(batch.ack()?)
}

#[test]
fn processed_batch_waits_for_a_receipt_that_another_thread_can_settle() -> TestResult {
    for order in [Order::Partition, Order::Shared] {
        let simulator = Simulator::new(0);
        let config = unlimited(2).block(secs(60));
        let topic = simulator.broker().create_topic("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::latest().order(order))?;

        topic.publish_batch(&mut vec![0, 2])?;
        let earlier = consumer.try_recv(1)?.detach();

        let mut results = Vec::new();
        consumer.try_recv(1)?.process(|_| {
            results.push(topic.publish(1));
            Ok(())
        })?;
        assert!(
            matches!(&results[..], [Err(error)] if matches!(error.kind, Full { .. })),
            "{results:?}"
        );
        earlier.ack()?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn stream_call_waits_for_its_own_delivery_because_another_task_can_settle_it() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(1))?;
    let deliveries = topic.consumer(GroupConfig::latest())?.into_stream();
    topic.publish_async(0).await?;

    let (sender, results) = mpsc::channel();
    tokio::spawn(deliveries.for_each_concurrent(1, move |delivery| {
        let topic = topic.clone();
        let sender = sender.clone();
        async move {
            let is_first = *delivery.value() == 0;
            tokio::spawn(async move {
                sleep(secs(5)).await;
                delivery.ack().unwrap();
            });

            if is_first {
                sender.send(topic.publish_async(1).await).unwrap();
            }
        }
    }));

    sleep(secs(20)).await;
    assert_eq!(results.try_recv().unwrap(), Ok(at(0, 1)));
    Ok(())
}

#[test]
fn push_handler_that_blocks_on_an_async_publish_to_its_own_topic_gets_would_deadlock() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topic = broker.create_topic("t", unlimited(1))?;

        let own = topic.clone();
        let (sender, results) = mpsc::channel();
        topic.subscribe(move |_| {
            Ok(sender.send(futures::executor::block_on(own.publish_async(1)))?)
        })?;
        topic.publish(0)?;

        assert!(is_deadlock(&results.recv().unwrap()));
        Ok(())
    });
}

#[test]
fn other_task_of_a_runtime_that_a_handler_or_hook_blocks_on_waits_for_capacity() {
    for caller in ["process", "run", "hook"] {
        with_watchdog(WATCHDOG, move || {
            let broker = threaded_broker();
            let topic = broker.create_topic("t", unlimited(1))?;
            let runtime = Arc::new(
                tokio::runtime::Builder::new_current_thread()
                    .build()
                    .unwrap(),
            );

            // The task is first polled when the handler or hook blocks on the runtime.
            let own = topic.clone();
            let (polled, is_polled) = futures::channel::oneshot::channel();
            let task = runtime.spawn(async move {
                let mut publish = own.publish_async(1);
                let first_poll = futures::poll!(&mut publish);
                polled.send(()).unwrap();

                assert!(first_poll.is_pending(), "{first_poll:?}");
                publish.await
            });

            let shared = runtime.clone();
            let is_polled = is_polled.shared();
            let block = move || shared.block_on(is_polled.clone()).unwrap();

            let in_hook = block.clone();
            let config = GroupConfig::latest().on_dead_letter(move |_| in_hook());
            let mut consumer = topic.group("g", config)?.consumer("m")?;
            topic.publish(0)?;

            let handle = || {
                if caller == "hook" {
                    return Err(Failure::reject("failed"));
                }
                block();
                Ok(())
            };

            if caller == "run" {
                let run = consumer.run(1, |_| async { handle() });
                assert!(run.now_or_never().is_none());
            } else {
                consumer.try_recv(1)?.process(|_| handle())?;
            }

            assert_eq!(runtime.block_on(task).unwrap()?.offset, 1);
            Ok(())
        });
    }
}

#[test]
fn lease_ends_a_cycle_through_a_task_that_a_handler_waits_for() -> TestResult {
    let simulator = Simulator::new(0);
    let topics = create_topics(simulator.broker(), 2, &unlimited(1));
    let leased = GroupConfig::latest().lease(secs(1));
    let mut first = consumers_with_a_record(&topics[..1], &leased).remove(0);
    let second = consumers_with_a_record(&topics[1..], &GroupConfig::latest()).remove(0);

    let mut run = Box::pin(second.run(1, |_| async {
        topics[0].publish_async(1).await?;
        Ok(())
    }));
    assert!(run.as_mut().now_or_never().is_none());

    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let target = topics[1].clone();
    let (polled, is_polled) = futures::channel::oneshot::channel();
    runtime.spawn(async move {
        let mut publish = target.publish_async(1);
        assert!(futures::poll!(&mut publish).is_pending());
        polled.send(()).unwrap();
        publish.await
    });

    // Deadlock detection does not see this cycle, so the task must not suspend the lease.
    let is_polled = is_polled.shared();
    let result = first.try_recv(1)?.process(|_| {
        runtime.block_on(is_polled.clone())?;
        simulator.advance(secs(30));
        Ok(())
    });

    assert_eq!(result, Err(SettleError::Fenced));
    Ok(())
}

#[test]
fn handler_in_a_task_that_blocks_on_an_async_publish_to_its_own_topic_gets_would_deadlock() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topic = broker.create_topic("t", unlimited(1))?;
        let mut consumer = topic.group("g", GroupConfig::latest())?.consumer("m")?;
        topic.publish(0)?;

        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let task = runtime.spawn_blocking(move || {
            let mut results = Vec::new();
            let batch = consumer.try_recv(1).unwrap();
            let handler = |_: Record<'_, u64>| {
                results.push(Handle::current().block_on(topic.publish_async(1)));
                Ok(())
            };

            batch.process(handler).unwrap();
            results
        });

        assert!(is_deadlock(&runtime.block_on(task).unwrap()[0]));
        Ok(())
    });
}

fn paused_broker() -> Broker {
    Broker::with_config(BrokerConfig::new().tokio_clock(Handle::current()))
}

/// Runs async handlers that publish 1 to `target` a second after they have received 0.
fn run_forwarder(
    topic: &Topic<u64>,
    (config, concurrency): (GroupConfig<u64>, usize),
    target: &Topic<u64>,
    results: &mpsc::Sender<PublishResult>,
) -> TestResult {
    let consumer = topic.group("g", config)?.consumer("m")?;
    let target = target.clone();
    let results = results.clone();

    tokio::spawn(consumer.run(concurrency, move |record| {
        let target = target.clone();
        let results = results.clone();
        async move {
            sleep(secs(1)).await;
            if *record == 0 {
                results.send(target.publish_async(1).await)?;
            }
            Ok(())
        }
    }));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn one_async_handler_in_a_cycle_of_full_topics_gets_would_deadlock() -> TestResult {
    let with_queue = GroupConfig::latest().overflow(Overflow::Block(1));
    for order in ORDERS {
        for count in 1..=3 {
            for (capacity, config, concurrency) in
                [(2, GroupConfig::latest(), 4), (8, with_queue.clone(), 1)]
            {
                println!("{order:?} order, {count} topics of capacity {capacity}");
                let broker = paused_broker();
                let topics = create_topics(&broker, count, &unlimited(capacity));
                let (sender, results) = mpsc::channel();

                for (index, topic) in topics.iter().enumerate() {
                    let member = (config.clone().order(order), concurrency);
                    run_forwarder(topic, member, &topics[(index + 1) % count], &sender)?;
                    topic.publish_async(0).await?;
                    topic.publish_async(2).await?;
                }
                broker.drain_async(secs(60)).await?;

                let errors = Vec::from_iter(results.try_iter().filter(Result::is_err));
                assert!(
                    matches!(&errors[..], [error] if is_deadlock(error)),
                    "{errors:?}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_waits_when_another_call_can_free_the_capacity() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(2))?;
    let group = topic.group("g", GroupConfig::latest().order(Order::Shared))?;

    let own = topic.clone();
    tokio::spawn(group.consumer("m")?.run(2, move |record| {
        let own = own.clone();
        async move {
            match *record {
                0 => _ = own.publish_async(1).await.map_err(Failure::reject)?,
                _ => sleep(secs(1)).await,
            }
            Ok(())
        }
    }));
    topic.publish_batch(&mut vec![2, 0])?;

    broker.drain_async(secs(60)).await?;
    assert_eq!(group.stats().counters.acked, 3);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cancelled_async_publish_is_no_part_of_a_cycle() -> TestResult {
    let broker = paused_broker();
    let topics = create_topics(&broker, 2, &unlimited(1));
    let (sender, results) = mpsc::channel();
    run_forwarder(&topics[0], (GroupConfig::latest(), 1), &topics[1], &sender)?;

    let target = topics[0].clone();
    tokio::spawn(
        topics[1]
            .consumer(GroupConfig::latest())?
            .run(1, move |record| {
                let target = target.clone();
                async move {
                    if *record == 0 {
                        let _ = timeout(millis(1), target.publish_async(1)).await;
                        sleep(secs(5)).await;
                    }
                    Ok(())
                }
            }),
    );
    topics[0].publish(0)?;
    topics[1].publish(0)?;

    broker.drain_async(secs(60)).await?;
    assert_eq!(results.try_recv(), Ok(Ok(at(0, 1))));
    Ok(())
}

#[test]
fn handler_cannot_wait_to_unsubscribe_a_member_that_needs_its_record() -> TestResult {
    for is_stage in [false, true] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", unlimited(8))?;
        let own = topic.group("own", GroupConfig::latest().order(Order::Shared))?;
        let stage = topic.group("stage", GroupConfig::latest().after(["own"]))?;

        let (sender, results) = mpsc::channel();
        own.clone().subscribe("caller", move |_| {
            let other = if is_stage { &stage } else { &own }.subscribe("other", |_| Ok(()))?;
            Ok(sender.send(other.unsubscribe(secs(60)))?)
        })?;
        topic.publish(0)?;
        simulator.run_until_idle();

        let result = results.try_recv().unwrap();
        assert!(matches!(result, Err(Error::WouldDeadlock)), "{result:?}");
        assert_eq!(simulator.now(), Timestamp::ZERO);
    }
    Ok(())
}

#[test]
fn handlers_that_unsubscribe_each_other_both_return() {
    with_watchdog(WATCHDOG, || {
        let broker = threaded_broker();
        let topics = create_topics(&broker, 2, &unlimited(8));
        let subscriptions = Arc::new(OnceLock::<Vec<Subscription>>::new());
        let barrier = Arc::new(Barrier::new(2));
        let (sender, results) = mpsc::channel();

        let mut all = Vec::new();
        for (index, topic) in topics.iter().enumerate() {
            let subscriptions = subscriptions.clone();
            let barrier = barrier.clone();
            let sender = sender.clone();

            all.push(topic.subscribe(move |_| {
                barrier.wait();
                let other = &subscriptions.get().unwrap()[1 - index];
                Ok(sender.send(other.unsubscribe(Duration::MAX))?)
            })?);
        }
        subscriptions.get_or_init(|| all);
        topics
            .iter()
            .try_for_each(|topic| topic.publish(0).map(drop))?;

        let errors = Vec::from_iter(results.iter().take(2).filter_map(Result::err));
        assert!(
            errors
                .iter()
                .any(|error| matches!(error, Error::WouldDeadlock)),
            "{errors:?}"
        );
        Ok(())
    });
}

#[test]
fn handler_can_wait_to_unsubscribe_an_unrelated_member() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", unlimited(8))?;

    let own = topic.clone();
    let (sender, results) = mpsc::channel();
    topic.subscribe(move |_| {
        let other = own.subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?;
        Ok(sender.send(
            other
                .unsubscribe(secs(60))
                .map(|_| other.stats().counters.acked),
        )?)
    })?;
    topic.publish(0)?;
    simulator.run_until_idle();

    assert_eq!(results.try_recv().unwrap()?, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cycle_is_found_although_one_handler_has_a_lease_that_its_wait_suspends() -> TestResult {
    let broker = paused_broker();
    let topics = create_topics(&broker, 2, &unlimited(1));
    let (sender, results) = mpsc::channel();
    run_forwarder(
        &topics[0],
        (GroupConfig::latest().lease(secs(10)), 1),
        &topics[1],
        &sender,
    )?;
    run_forwarder(&topics[1], (GroupConfig::latest(), 1), &topics[0], &sender)?;

    topics[0].publish(0)?;
    sleep(millis(1)).await;
    topics[1].publish(0)?;

    broker.drain_async(secs(60)).await?;
    assert_eq!(results.try_iter().filter(is_deadlock).count(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cycle_is_found_when_handlers_with_suspended_leases_occupy_their_member() -> TestResult {
    for order in ORDERS {
        let broker = paused_broker();
        let topics = create_topics(&broker, 2, &unlimited(8));
        let config = GroupConfig::latest()
            .order(order)
            .overflow(Overflow::Block(1));
        let (sender, results) = mpsc::channel();
        run_forwarder(
            &topics[0],
            (config.clone().lease(secs(10)), 1),
            &topics[1],
            &sender,
        )?;
        run_forwarder(&topics[1], (config, 1), &topics[0], &sender)?;

        for topic in &topics {
            topic.publish_async(0).await?;
            topic.publish_async(2).await?;
            sleep(millis(1)).await;
        }

        broker.drain_async(secs(60)).await?;
        assert_eq!(
            results.try_iter().filter(is_deadlock).count(),
            1,
            "{order:?} order"
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_gets_would_deadlock_when_a_release_completes_its_cycle() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(1).partitions(2))?;
    let group = topic.group("g", GroupConfig::latest())?;

    let mut previous_owner = group.consumer("previous")?;
    topic.publish_to(1, 2)?;
    let receipt = previous_owner.try_recv(1)?.detach();

    let own = topic.clone();
    let (sender, results) = mpsc::channel();
    let consumer = group.consumer(MemberConfig::new("m").partitions([0, 1]))?;
    tokio::spawn(consumer.run(1, move |record| {
        let own = own.clone();
        let sender = sender.clone();
        async move {
            if *record == 0 {
                sender.send(own.publish_to_async(1, 1).await)?;
            }
            Ok(())
        }
    }));
    topic.publish_to(0, 0)?;
    sleep(secs(1)).await;
    assert!(results.try_recv().is_err());

    receipt.release()?;
    sleep(secs(1)).await;
    assert!(results.try_recv().is_ok_and(|result| is_deadlock(&result)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_gets_would_deadlock_when_a_rebalance_completes_its_cycle() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(1).partitions(2))?;
    let group = topic.group("g", GroupConfig::latest())?;

    let previous_owner = group.consumer(MemberConfig::new("previous").partitions([1]))?;
    topic.publish_to(1, 2)?;

    let own = topic.clone();
    let (sender, results) = mpsc::channel();
    tokio::spawn(group.consumer("m")?.run(1, move |record| {
        let own = own.clone();
        let sender = sender.clone();
        async move {
            if *record == 0 {
                sender.send(own.publish_to_async(1, 1).await)?;
            }
            Ok(())
        }
    }));
    topic.publish_to(0, 0)?;
    sleep(secs(1)).await;
    assert!(results.try_recv().is_err());

    drop(previous_owner);
    sleep(secs(1)).await;
    assert!(results.try_recv().is_ok_and(|result| is_deadlock(&result)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_gets_would_deadlock_when_an_ack_completes_its_cycle() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(2).partitions(3))?;
    let group = topic.group("g", GroupConfig::latest().order(Order::Shared))?;

    // This member will receive no more records, but its first delivery keeps it in the group.
    let mut stream = group.consumer("previous")?.into_stream();
    topic.publish_to(2, 4)?;
    let _unsettled = stream.next().await.unwrap();

    topic.publish_to(1, 2)?;
    topic.publish_to(1, 3)?;
    let first = stream.next().await.unwrap();
    let second = stream.next().await.unwrap();
    drop(stream);

    let own = topic.clone();
    let (sender, results) = mpsc::channel();
    tokio::spawn(group.consumer("m")?.run(1, move |record| {
        let own = own.clone();
        let sender = sender.clone();
        async move {
            if *record == 0 {
                sender.send(own.publish_to_async(1, 1).await)?;
            }
            Ok(())
        }
    }));
    topic.publish_to(0, 0)?;
    sleep(secs(10)).await;

    first.release()?;
    sleep(secs(10)).await;
    assert!(results.try_recv().is_err());

    // This commits nothing, so it wakes no publisher.
    second.ack()?;
    sleep(secs(10)).await;
    assert!(results.try_recv().is_ok_and(|result| is_deadlock(&result)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_that_unsubscribes_its_later_stage_gets_would_deadlock() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(8))?;
    let first = topic.group("first", GroupConfig::latest())?;
    let second = topic.group("second", GroupConfig::latest().after(["first"]))?;
    let subscription = second.subscribe("m", |_| Ok(()))?;

    let (sender, results) = mpsc::channel();
    tokio::spawn(first.consumer("m")?.run(1, move |_| {
        let subscription = subscription.clone();
        let sender = sender.clone();
        async move { Ok(sender.send(subscription.unsubscribe_async(secs(60)).await)?) }
    }));
    topic.publish(0)?;

    sleep(secs(1)).await;
    assert!(matches!(results.try_recv(), Ok(Err(Error::WouldDeadlock))));
    Ok(())
}

#[test]
fn full_queue_of_the_own_group_is_a_deadlock_only_for_a_record_that_its_filter_accepts()
-> TestResult {
    // The order of creation decides which of the two limits the publisher finds first.
    for names in [["own", "other"], ["other", "own"]] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", unlimited(8).block(secs(1)))?;
        for name in names {
            let config = match name {
                "own" => GroupConfig::latest()
                    .filter(|value| value % 2 == 0)
                    .overflow(Overflow::Block(1)),
                _ => GroupConfig::latest().overflow(Overflow::Block(2)),
            };
            topic.group(name, config)?;
        }

        let own = topic.clone();
        let (sender, results) = mpsc::channel();
        topic.find_group("own")?.subscribe("m", move |record| {
            if *record == 0 {
                own.publish(2)?;
                let rejected = own.publish(3);
                own.find_group("other")?.delete()?;
                sender.send((rejected, own.publish(4)))?;
            }
            Ok(())
        })?;
        topic.publish(0)?;
        simulator.run_until_idle();

        let (rejected, accepted) = results.try_recv().unwrap();
        assert!(
            matches!(
                rejected,
                Err(PublishError {
                    kind: Full { .. },
                    ..
                })
            ),
            "{rejected:?}"
        );
        assert!(
            matches!(
                accepted,
                Err(PublishError {
                    kind: WouldDeadlock { .. },
                    ..
                })
            ),
            "{accepted:?}"
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cycle_is_found_when_async_handlers_have_reached_max_in_flight() -> TestResult {
    for order in ORDERS {
        for count in 1..=2 {
            println!("{order:?} order, {count} topics");
            let broker = paused_broker();
            let topics = create_topics(&broker, count, &unlimited(8));
            let config = GroupConfig::latest()
                .overflow(Overflow::Block(1))
                .max_in_flight(1);
            let (sender, results) = mpsc::channel();

            for (index, topic) in topics.iter().enumerate() {
                let member = (config.clone().order(order), 4);
                run_forwarder(topic, member, &topics[(index + 1) % count], &sender)?;
                topic.publish_async(0).await?;
                topic.publish_async(2).await?;
            }
            broker.drain_async(secs(60)).await?;

            let errors = Vec::from_iter(results.try_iter().filter(Result::is_err));
            assert!(
                matches!(&errors[..], [error] if is_deadlock(error)),
                "{errors:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn async_handler_waits_when_another_call_can_free_a_place_in_flight() -> TestResult {
    let broker = paused_broker();
    let topic = broker.create_topic("t", unlimited(8))?;
    let config = GroupConfig::latest()
        .order(Order::Shared)
        .overflow(Overflow::Block(1));
    let (sender, results) = mpsc::channel();
    run_forwarder(&topic, (config.max_in_flight(2), 4), &topic, &sender)?;

    topic.publish_async(0).await?;
    sleep(millis(500)).await;
    topic.publish_batch_async(&mut vec![2, 3]).await?;

    broker.drain_async(secs(60)).await?;
    assert_eq!(results.try_recv(), Ok(Ok(at(0, 3))));
    Ok(())
}

#[test]
fn close_in_a_handler_does_not_wait_for_a_publisher_that_waits_for_that_handler() {
    with_watchdog(WATCHDOG, || {
        for blocks_first in [true, false] {
            // The clock stands still, so no timeout can end the close.
            let broker = Broker::with_config(BrokerConfig::new().clock(ManualClock::new()));
            let source = broker.create_topic("source", unlimited(1))?;
            let target = broker.create_topic("target", unlimited(1).block(secs(30)))?;

            let (own, output) = (broker.clone(), target.clone());
            let forwarders = source.group("g", GroupConfig::latest())?;
            forwarders.subscribe("m", move |_| {
                wait_until(|| blocks_first || own.stats().state != BrokerState::Running);
                Ok(output.publish(1).map(drop)?)
            })?;

            let (own, input) = (broker.clone(), target.clone());
            let (sender, reports) = mpsc::channel();
            target
                .group("g", GroupConfig::latest())?
                .subscribe("m", move |_| {
                    source.publish(0)?;
                    wait_until(|| !blocks_first || input.stats().partitions[0].blocked == 1);
                    Ok(sender.send(own.close_timeout(secs(60)))?)
                })?;
            target.publish(0)?;

            assert!(!reports.recv().unwrap().is_drained());
            let stats = forwarders.stats();
            assert_eq!((stats.unacked, stats.counters.retried), (1, 0));
        }
        Ok(())
    });
}

#[test]
fn simulator_panics_in_an_endless_receive_although_a_lease_keeps_its_timer_busy() {
    with_watchdog(WATCHDOG, || {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", unlimited(8))?;
        let group = topic.group("g", GroupConfig::latest().lease(secs(1)))?;
        let mut blocked = group.consumer("blocked")?;
        let mut sleeping = group.consumer("sleeping")?;
        assert!(
            Arc::<CountingWaker>::default()
                .poll(&mut sleeping)
                .is_pending()
        );

        let panic = catch_unwind(AssertUnwindSafe(|| blocked.recv(1).is_ok())).unwrap_err();
        assert!(
            panic
                .downcast_ref::<&str>()
                .unwrap()
                .starts_with("the simulation is livelocked")
        );
        Ok(())
    });
}

//! Tests that apply only to the async API: cancellation, yielding, streams, concurrent handlers and
//! tokio's clock. The behaviour tables and the reference model cover its delivery rules.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::{FutureExt, StreamExt, future, poll};
use ringlog::PublishErrorKind::{Cancelled, Closed, Full, PartitionNotFound, SingleProducer};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::future::OwnedRecord;
use ringlog::stats::BrokerState;
use ringlog::store::{MemoryOffsetStore, OffsetKey, OffsetStore};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, CancellationToken, DeliveryOrder, Failure, Group, GroupConfig, PublishError, RecvError,
    RetryPolicy, StartAt, Topic, TopicConfig,
};
use tokio::runtime::Handle;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{
    CloseResultExt, CountingWaker, ORDERS, TestResult, WATCHDOG, consume, keyed_topic, lengthened,
    millis, secs, shortened, threaded_broker, wait_until,
};

/// Returns a broker that follows the paused time of the test's runtime.
fn paused_broker() -> Broker {
    let config = BrokerConfig::new().tokio_clock(Handle::current());
    Broker::with_config(config.close_idle_timeout(secs(100_000)))
}

/// Runs `future`, and panics if it does not finish within the [`lengthened`] `limit`.
async fn finish_within<F: Future>(limit: Duration, future: F) -> F::Output {
    // The watchdog is checked first, because its wake-up would otherwise replace a lost one.
    tokio::select! {
        biased;
        () = sleep(lengthened(limit)) => panic!("the future did not finish"),
        output = future => output,
    }
}

/// Runs `future` in paused time, where a lost wake-up fails at once.
async fn finish<F: Future>(future: F) -> F::Output {
    finish_within(secs(10_000_000), future).await
}

fn bounded_topic(broker: &Broker, name: &str, capacity: usize) -> Topic<u64> {
    let config = TopicConfig::new()
        .capacity(capacity)
        .block_when_full(Duration::MAX);
    broker.create_topic(name, config).unwrap()
}

fn group_with(topic: &Topic<u64>, order: DeliveryOrder) -> Group<u64> {
    let config = GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::fixed(3, secs(1)));
    topic.group("g", config).unwrap()
}

fn poll_with<F: Future + Unpin>(future: &mut F, waker: &Arc<CountingWaker>) -> Poll<F::Output> {
    future.poll_unpin(&mut Context::from_waker(&Waker::from(waker.clone())))
}

fn dead_letters(group: &Group<u64>) -> Vec<(u64, u32, &'static str)> {
    let dead_letters = group.dead_letters(None, usize::MAX).unwrap();
    dead_letters
        .iter()
        .map(|d| (*d.payload().unwrap(), d.attempts(), d.kind()))
        .collect()
}

mod publishing {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn small_topic_passes_many_records_on_one_thread() -> TestResult {
        let broker = paused_broker();
        let topic = bounded_topic(&broker, "t", 4);
        let mut consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        let receiver = tokio::spawn(async move {
            let mut values = Vec::new();
            while let Ok(batch) = consumer.recv_async(3).await {
                for record in &batch {
                    // The batch, its iterator and its records must be `Send`.
                    yield_now().await;
                    values.push(*record);
                }
                batch.ack().unwrap();
            }
            values
        });
        let publisher = tokio::spawn(async move {
            for value in 0..10_000 {
                assert_eq!(topic.publish_async(value).await.unwrap().offset, value);
            }
            broker.close_async().await
        });
        assert!(finish(publisher).await.unwrap().report().is_drained());
        assert_eq!(finish(receiver).await.unwrap(), Vec::from_iter(0..10_000));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn single_producer_waits_for_capacity() -> TestResult {
        let broker = paused_broker();
        let config = TopicConfig::<u64>::new()
            .partitions(2)
            .capacity(2)
            .key(|value| value);
        let (topic, mut producer) = broker.create_single_producer("t", config)?;
        let error = topic.publish_async(0).await.unwrap_err();
        assert!(matches!(
            error,
            PublishError {
                value: 0,
                kind: SingleProducer
            }
        ));
        let stream = group_with(&topic, DeliveryOrder::Partition)
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap);
        let receive = stream.take(30).map(|delivery| {
            assert_eq!(topic.partition_for(&delivery), Some(delivery.partition()));
            let (value, receipt) = delivery.into_parts();
            receipt.ack().map(|()| value).unwrap()
        });
        let publish = async {
            for value in 0..10 {
                producer.publish_async(value).await.unwrap();
            }
            producer
                .publish_batch_async(&mut (10..30).collect())
                .await
                .unwrap();
        };
        let (mut values, ()) = finish(future::join(receive.collect::<Vec<_>>(), publish)).await;
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..30));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn full_topic_returns_the_value_after_its_limit() -> TestResult {
        let broker = paused_broker();
        for limit in [Duration::ZERO, secs(5)] {
            let config = TopicConfig::new().capacity(1).block_when_full(limit);
            let topic = broker.create_topic(&format!("{limit:?}"), config)?;
            group_with(&topic, DeliveryOrder::Partition);
            topic.publish_async(1).await?;

            let (start, mut publish) = (Instant::now(), topic.publish_async(2));
            let error = finish(&mut publish).await.unwrap_err();
            assert!(
                matches!(error, PublishError { value: 2, kind: Full { timeout, .. } } if timeout == limit)
            );
            assert_eq!((start.elapsed(), publish.into_value()), (limit, None));
            let stats = &topic.stats().partitions[0];
            assert_eq!(
                (stats.blocked, stats.rejected),
                (u64::from(!limit.is_zero()), 1)
            );
            let error = topic.publish_to_async(1, 3).await.unwrap_err();
            assert!(matches!(
                error,
                PublishError {
                    value: 3,
                    kind: PartitionNotFound { partition: 1, .. }
                }
            ));
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_publish_continues_when_a_record_expires() -> TestResult {
        let broker = paused_broker();
        let config = TopicConfig::new()
            .capacity(1)
            .block_when_full(Duration::MAX)
            .max_age(secs(9));
        let topic = broker.create_topic("t", config)?;
        group_with(&topic, DeliveryOrder::Partition);
        topic.publish_async(1).await?;
        let start = Instant::now();
        assert_eq!(finish(topic.publish_async(2)).await?.offset, 1);
        assert_eq!(start.elapsed().as_secs(), 9);
        Ok(())
    }

    #[test]
    fn waiting_publish_wakes_only_its_latest_waker() -> TestResult {
        for event in ["ack", "cancel", "close", "delete"] {
            let (broker, token) = (threaded_broker(), CancellationToken::new());
            let topic = bounded_topic(&broker, "t", 1).with_cancellation(token.clone());
            let group = group_with(&topic, DeliveryOrder::Partition);
            topic.publish(1)?;
            let (old, new) = (Arc::default(), Arc::default());
            let mut publish = topic.publish_async(2);
            assert!(poll_with(&mut publish, &old).is_pending());
            assert!(poll_with(&mut publish, &new).is_pending());
            match event {
                "ack" => group.commit(0, 0, 1).map(drop)?,
                "cancel" => token.cancel(),
                "close" => drop(broker.close()),
                _ => broker.delete_topic("t")?,
            }
            assert_eq!((old.take(), new.take()), (false, true), "{event}");
            match (event, poll_with(&mut publish, &new)) {
                ("ack", Poll::Ready(Ok(_)))
                | (
                    "cancel",
                    Poll::Ready(Err(PublishError {
                        value: 2,
                        kind: Cancelled { .. },
                    })),
                )
                | (
                    "close" | "delete",
                    Poll::Ready(Err(PublishError {
                        value: 2,
                        kind: Closed { .. },
                    })),
                ) => {}
                unexpected => panic!("{unexpected:?}"),
            }
            assert_eq!(
                Arc::strong_count(&new),
                1,
                "a completed publish keeps no waker"
            );
        }
        Ok(())
    }

    #[test]
    fn publish_drops_the_value_that_it_displaces() -> TestResult {
        let (broker, value) = (threaded_broker(), Arc::new(()));
        let topic = broker.create_topic("t", TopicConfig::new().capacity(1))?;
        for _ in 0..1000 {
            let mut publish = topic.publish_async(value.clone());
            (&mut publish).now_or_never().unwrap()?;
            assert_eq!(publish.into_value(), None);
        }
        assert!(Arc::strong_count(&value) < 100);
        Ok(())
    }
}

mod cancellation {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cancelled_publish_stores_nothing_and_returns_its_values() -> TestResult {
        let broker = paused_broker();
        let topic = bounded_topic(&broker, "t", 2);
        let mut consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        let mut values = vec![1, 2, 3, 4];
        assert!(
            timeout(secs(1), topic.publish_batch_async(&mut values))
                .await
                .is_err()
        );
        assert_eq!(values, [3, 4]);

        let mut publish = topic.publish_async(5);
        assert!(poll!(&mut publish).is_pending());
        assert_eq!(consume(&mut consumer), [1, 2]);
        assert_eq!(publish.into_value(), Some(5));
        assert_eq!(topic.stats().partitions[0].end, 2);
        Ok(())
    }

    #[test]
    fn cancelled_receive_leaves_the_record_to_another_waiter() -> TestResult {
        let broker = threaded_broker();
        let topic = keyed_topic(&broker);
        let group = group_with(&topic, DeliveryOrder::Shared);
        let [mut first, mut second] = ["a", "b"].map(|name| group.consumer(name).unwrap());
        let wakers: [Arc<CountingWaker>; 2] = Default::default();
        let (mut cancelled, mut kept) = (first.recv_async(1).boxed(), second.recv_async(1).boxed());
        assert!(poll_with(&mut cancelled, &wakers[0]).is_pending());
        assert!(poll_with(&mut kept, &wakers[1]).is_pending());

        topic.publish(7)?;
        drop(cancelled);
        assert_eq!(group.stats().partitions[0].in_flight, 0);
        assert!(wakers[1].take());
        let Poll::Ready(Ok(batch)) = poll_with(&mut kept, &wakers[1]) else {
            panic!()
        };
        assert_eq!(
            batch.iter().map(|r| (*r, r.attempt())).collect::<Vec<_>>(),
            [(7, 1)]
        );
        Ok(())
    }

    #[test]
    fn token_ends_a_waiting_receive() -> TestResult {
        let broker = threaded_broker();
        let topic = keyed_topic(&broker);
        let mut consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        let waker = Arc::default();
        // The second token replaces one on which the consumer has already waited.
        for _ in 0..2 {
            let token = CancellationToken::new();
            consumer = consumer.with_cancellation(token.clone());
            let mut receive = consumer.recv_async(1).boxed();
            assert!(poll_with(&mut receive, &waker).is_pending());
            token.cancel();
            assert!(waker.take());
            let result = poll_with(&mut receive, &waker).map(|result| result.err());
            assert_eq!(result, Poll::Ready(Some(RecvError::Cancelled)));
        }
        topic.publish(7)?;
        consumer.recv_async(1).now_or_never().unwrap()?.ack()?;
        Ok(())
    }

    /// Yields up to twice. Returns 1 if it has yielded, because the call that it interrupts has
    /// then been polled and is pending, and otherwise 0.
    async fn interruption(rng: &mut fastrand::Rng) -> u32 {
        let yields = rng.u32(0..3);
        for _ in 0..yields {
            yield_now().await;
        }
        yields.min(1)
    }

    /// Two tasks publish, and two share the records. Half of the calls race with an interruption.
    /// The others have only the library to wake them.
    async fn cancel_at_random() -> TestResult {
        let per_publisher = if cfg!(miri) { 100 } else { shortened(50_000) };
        let broker = threaded_broker();
        let topic = bounded_topic(&broker, "t", 16);
        let group = group_with(&topic, DeliveryOrder::Shared);
        let publishers = [0, 1].map(|id| {
            let (topic, mut rng) = (topic.clone(), fastrand::Rng::with_seed(id));
            tokio::spawn(async move {
                let mut cancelled = 0;
                for value in id * per_publisher..(id + 1) * per_publisher {
                    let mut unpublished = Some(value);
                    while let Some(value) = unpublished {
                        let mut publish = topic.publish_async(value);
                        tokio::select! {
                            result = &mut publish => assert!(result.is_ok()),
                            n = interruption(&mut rng), if rng.bool() => cancelled += n,
                        }
                        unpublished = publish.into_value();
                    }
                }
                cancelled
            })
        });
        let consumers = [2, 3].map(|id| {
            let mut consumer = group.consumer(id.to_string()).unwrap();
            let mut rng = fastrand::Rng::with_seed(id);
            tokio::spawn(async move {
                let (mut values, mut cancelled) = (Vec::new(), 0);
                loop {
                    tokio::select! {
                        result = consumer.recv_async(rng.usize(1..4)) => {
                            let Ok(batch) = result else { return (values, cancelled) };
                            assert!(batch.iter().all(|record| record.attempt() == 1));
                            values.extend(batch.iter().map(|record| *record));
                            batch.ack().unwrap();
                        }
                        n = interruption(&mut rng), if rng.bool() => cancelled += n,
                    }
                }
            })
        });
        let cancelled = future::try_join_all(publishers).await.unwrap();
        assert!(cancelled.iter().sum::<u32>() > 0);
        assert!(broker.close_async().await.report().is_drained());
        let (mut all, mut cancelled) = (Vec::new(), 0);
        for consumer in consumers {
            let (values, count) = consumer.await.unwrap();
            all.extend(values);
            cancelled += count;
        }
        all.sort_unstable();
        assert!(cancelled > 0 && all.into_iter().eq(0..2 * per_publisher));
        Ok(())
    }

    #[tokio::test]
    async fn random_cancellation_on_one_thread_loses_and_duplicates_nothing() -> TestResult {
        finish_within(WATCHDOG, cancel_at_random()).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn random_cancellation_on_two_threads_loses_and_duplicates_nothing() -> TestResult {
        finish_within(WATCHDOG, cancel_at_random()).await
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_close_acts_as_a_timeout() -> TestResult {
        let (broker, store) = (paused_broker(), MemoryOffsetStore::new());
        let topic = keyed_topic(&broker);
        let group = topic.group("g", GroupConfig::earliest().offset_store(store.clone()))?;
        let (sender, tasks) = mpsc::channel();
        group.subscribe(MemberConfig::new("m").executor(sender), |_| Ok(()))?;
        let output = group.output(&bounded_topic(&broker, "next", 1))?;
        topic.publish(7)?;

        drop(broker.close_async());
        assert_eq!(broker.state(), BrokerState::Running);
        let (mut first, mut second) = (broker.close_async().boxed(), pin!(broker.close_async()));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(first);

        assert_eq!(broker.state(), BrokerState::Stopped);
        assert!(matches!(
            output.try_publish(1),
            Err(PublishError {
                kind: Closed { .. },
                ..
            })
        ));
        let report = second.now_or_never().unwrap().into_report();
        assert_eq!(report.unacked(), 1);
        assert_eq!(
            report.running_members, [""; 0],
            "no handler has been called"
        );
        tasks.recv().unwrap().run();
        assert_eq!(group.stats().counters.acked, 0);
        wait_until(|| store.load(&OffsetKey::new("g", "t", 0)).unwrap().is_some());
        Ok(())
    }
}

mod scheduling {
    use super::*;

    #[tokio::test]
    async fn busy_consumer_yields_to_other_tasks() -> TestResult {
        for driver in ["receive", "stream", "run"] {
            let broker = threaded_broker();
            let topic = keyed_topic(&broker);
            let group = group_with(&topic, DeliveryOrder::Partition);
            topic.publish_batch(&mut (0..1000).collect())?;
            let mut consumer = group.consumer("m")?;
            let mut task = match driver {
                "stream" => consumer
                    .into_stream()
                    .map(Result::unwrap)
                    .for_each(async |d| d.ack().unwrap())
                    .boxed(),
                "run" => consumer
                    .run(4, async |_| Ok(()))
                    .map(Result::unwrap)
                    .boxed(),
                _ => Box::pin(async move {
                    while let Ok(batch) = consumer.recv_async(1).await {
                        batch.ack().unwrap();
                    }
                }),
            };
            let waker = Arc::default();
            for acked in [128, 256] {
                assert!(poll_with(&mut task, &waker).is_pending() && waker.take());
                assert_eq!(group.stats().counters.acked, acked, "{driver}");
            }
        }
        Ok(())
    }

    #[test]
    fn receive_yields_once_after_a_short_batch() -> TestResult {
        let broker = threaded_broker();
        let topic = keyed_topic(&broker);
        let mut consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        topic.publish_batch(&mut vec![1, 2])?;
        consumer.recv_async(8).now_or_never().unwrap()?.ack()?;

        topic.publish(3)?;
        let waker = Arc::default();
        assert!(
            poll_with(&mut consumer.recv_async(8).boxed(), &waker).is_pending() && waker.take()
        );
        Ok(consumer.recv_async(8).now_or_never().unwrap()?.ack()?)
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_lease_and_drain_follow_paused_time() -> TestResult {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let retry = RetryPolicy::fixed(5, secs(3600));
        let group = topic.group("g", GroupConfig::earliest().retry(retry).lease(secs(60)))?;
        let mut consumer = group.consumer("m")?;
        topic.publish(7)?;

        let start = Instant::now();
        consumer.recv_async(1).await?.nack("failed")?;
        let _unsettled = finish(consumer.recv_async(1)).await?.detach();
        assert_eq!(start.elapsed(), secs(3600));
        assert!(matches!(
            finish(broker.drain_async(secs(10))).await,
            Err(ringlog::Error::TimedOut)
        ));
        assert_eq!(start.elapsed(), secs(3610));
        finish(consumer.recv_async(1)).await?.ack()?;
        assert_eq!(start.elapsed(), secs(3600 + 60 + 3600));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn handler_thread_notices_that_paused_time_has_advanced() -> TestResult {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let group = topic.group("g", GroupConfig::earliest())?;
        group.subscribe("m", |record| match record.attempt() {
            1 => Err(Failure::retry_after(secs(3600), "failed")),
            _ => Ok(()),
        })?;
        topic.publish(7)?;
        wait_until(|| group.stats().counters.retried == 1);
        tokio::time::advance(secs(3600)).await;
        wait_until(|| group.lag().unwrap() == 0);
        broker.close_async().await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn paused_time_does_not_skip_past_the_saving_of_offsets() -> TestResult {
        for _ in 0..100 {
            let broker = paused_broker();
            let config = GroupConfig::earliest().offset_store(MemoryOffsetStore::new());
            keyed_topic(&broker).group("g", config)?;
            assert!(broker.close_async().await.report().store_errors.is_empty());
        }
        Ok(())
    }

    #[test]
    #[should_panic = "timers are disabled"]
    fn tokio_clock_needs_the_time_driver() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let _ = BrokerConfig::new().tokio_clock(runtime.handle().clone());
    }

    // R12
    #[tokio::test]
    async fn threads_and_tasks_share_a_topic_and_a_group() -> TestResult {
        const COUNT: u64 = if cfg!(miri) { 10 } else { 2000 };
        for order in ORDERS {
            let broker = threaded_broker();
            let config = TopicConfig::<u64>::new()
                .partitions(2)
                .capacity(4)
                .key(|value| value);
            let topic = broker.create_topic("t", config.block_when_full(Duration::MAX))?;
            let group = group_with(&topic, order);
            let ((to_test, by_thread), by_task) = (mpsc::channel(), RefCell::new(Vec::new()));
            group.subscribe("thread", move |record| Ok(to_test.send(*record)?))?;
            let member = group.consumer("task")?.run(2, |record| {
                by_task.borrow_mut().push(*record);
                future::ready(Ok(()))
            });
            let publisher = topic.clone();
            let thread = spawn_blocking(move || publisher.publish_batch(&mut (0..COUNT).collect()));
            let publish = async {
                topic
                    .publish_batch_async(&mut (COUNT..2 * COUNT).collect())
                    .await
                    .unwrap();
                thread.await.unwrap().unwrap();
                assert!(broker.close_async().await.report().is_drained());
            };
            finish_within(WATCHDOG, future::join(member, publish))
                .await
                .0?;
            let shares = [by_thread.try_iter().collect(), by_task.into_inner()];
            assert!(
                order != DeliveryOrder::Partition || shares.iter().all(|share| !share.is_empty())
            );
            let mut values = shares.concat();
            values.sort_unstable();
            assert!(values.into_iter().eq(0..2 * COUNT));
        }
        Ok(())
    }
}

mod stream {
    use super::*;

    /// Processes the values 0 to 7 concurrently, value `n` for `n + 1` ms. The first attempts of
    /// the values 2 and 5 fail. Returns the values in the order of their deliveries.
    async fn process_concurrently(order: DeliveryOrder) -> Vec<u64> {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let (group, delivered) = (group_with(&topic, order), RefCell::new(Vec::new()));
        topic.publish_batch(&mut (0..8).collect()).unwrap();
        let deliveries = group
            .consumer("m")
            .unwrap()
            .into_stream()
            .map(Result::unwrap);
        let process = deliveries.for_each_concurrent(None, async |delivery| {
            let value = *delivery.value();
            let is_first = !delivered.borrow().contains(&value);
            delivered.borrow_mut().push(value);
            sleep(millis(value + 1)).await;
            let fails = is_first && [2, 5].contains(&value);
            let result = delivery.settle(if fails { Err("failed".into()) } else { Ok(()) });
            assert_eq!(
                result.is_err(),
                order == DeliveryOrder::Partition && is_first && value > 2
            );
        });
        let ((), closed) = finish(future::join(process, broker.close_async())).await;
        let report = closed.into_report();
        assert_eq!(report.groups[0].counters.acked, 8);
        delivered.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn shared_order_redelivers_exactly_the_failed_records() {
        assert_eq!(
            process_concurrently(DeliveryOrder::Shared).await,
            [0, 1, 2, 3, 4, 5, 6, 7, 2, 5]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn partition_order_also_redelivers_the_later_unsettled_records() {
        let expected = Vec::from_iter((0..8).chain(2..8));
        assert_eq!(
            process_concurrently(DeliveryOrder::Partition).await,
            expected
        );
    }

    #[tokio::test(start_paused = true)]
    async fn record_that_always_times_out_becomes_a_dead_letter() -> TestResult {
        for order in ORDERS {
            let broker = paused_broker();
            let topic = keyed_topic(&broker);
            let group = group_with(&topic, order);
            topic.publish_batch(&mut vec![1, 2, 3])?;
            let deliveries = group.consumer("m")?.into_stream().map(Result::unwrap);
            let process = deliveries.for_each_concurrent(2, async |job| {
                let _ = timeout(secs(5), async {
                    sleep(if *job.value() == 2 { secs(6) } else { secs(1) }).await;
                    job.ack()
                })
                .await;
            });
            let close = async {
                broker.drain_async(secs(60)).await.unwrap();
                broker.close_async().await
            };
            let ((), closed) = finish(future::join(process, close)).await;
            let report = closed.into_report();
            assert_eq!(dead_letters(&group), [(2, 3, "Unsettled")]);
            assert_eq!(report.groups[0].counters.acked, 2);
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn deliveries_outlive_their_stream() -> TestResult {
        let (broker, token) = (paused_broker(), CancellationToken::new());
        let topic = keyed_topic(&broker);
        let group = group_with(&topic, DeliveryOrder::Partition);
        topic.publish_batch(&mut vec![1, 2, 3])?;
        let mut stream = group
            .consumer("first")?
            .with_cancellation(token.clone())
            .into_stream()
            .map(Result::unwrap);
        let mut successor = group.consumer("second")?;
        let (one, two) = (
            stream.next().await.unwrap(),
            stream.next().await.unwrap().into_parts().1,
        );
        token.cancel();
        assert!(stream.next().await.is_none() && stream.next().await.is_none());
        drop(stream);

        one.ack()?;
        assert_eq!(successor.try_recv(9).unwrap_err(), RecvError::Empty);
        two.ack()?;
        assert_eq!(consume(&mut successor), [3]);
        assert_eq!(group.stats().members.len(), 1);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn panic_in_clone_fails_only_its_record() -> TestResult {
        struct PanicOnClone(bool);

        impl Clone for PanicOnClone {
            fn clone(&self) -> Self {
                if self.0 {
                    std::panic::resume_unwind(Box::new("failed"))
                } else {
                    Self(false)
                }
            }
        }

        let broker = paused_broker();
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.publish_batch(&mut vec![PanicOnClone(true), PanicOnClone(false)])?;
        let mut stream = group.consumer("m")?.into_stream().map(Result::unwrap);
        assert_eq!(finish(stream.next()).await.unwrap().offset(), 1);
        assert_eq!(
            group.dead_letters(None, usize::MAX).unwrap()[0].kind(),
            "Panic"
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn delivery_has_details_and_can_be_released() -> TestResult {
        let broker = Broker::with_config(BrokerConfig::new().clock(ManualClock::new()));
        let config = TopicConfig::new()
            .partitions(2)
            .capacity(1)
            .overwrite_oldest()
            .timestamps();
        let topic = broker.create_topic("t", config)?;
        let mut stream = group_with(&topic, DeliveryOrder::Partition)
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap);
        topic.publish_to(1, 6)?;
        topic.publish_to(1, 7)?;
        let delivery = stream.next().await.unwrap();
        assert_eq!((delivery.to_string(), delivery.gap()), ("7".into(), 1));
        assert!(delivery.timestamp().is_some());
        delivery.release()?;
        assert_eq!(stream.next().await.unwrap().attempt(), 1);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn extend_prolongs_the_lease() -> TestResult {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let group = topic.group("g", GroupConfig::earliest().lease(secs(2)))?;
        topic.publish(7)?;
        let delivery = group
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap)
            .next()
            .await
            .unwrap();
        delivery.extend_lease(secs(10))?;
        sleep(secs(9)).await;
        Ok(delivery.ack()?)
    }
}

mod run {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrency_is_bounded_and_keeps_the_groups_order() -> TestResult {
        // Three partitions and six keys.
        let cases = [
            (DeliveryOrder::Partition, 3),
            (DeliveryOrder::Key, 6),
            (DeliveryOrder::Shared, 60),
        ];
        for ((order, max_calls), limit) in cases.into_iter().flat_map(|c| [1, 2, 8].map(|n| (c, n)))
        {
            let broker = paused_broker();
            let config = TopicConfig::<u64>::new()
                .partitions(3)
                .key_with(|value| value % 6);
            let topic = broker.create_topic("t", config)?;
            let group = group_with(&topic, order);
            (0..60).try_for_each(|value| topic.publish_to(value as u32 % 3, value).map(drop))?;

            let (running, peak) = (Cell::new(0), Cell::new(0));
            let finished = RefCell::new(BTreeMap::<u64, Vec<u64>>::new());
            let run = group
                .consumer("m")?
                .run(limit, async |record: OwnedRecord<u64>| {
                    running.set(running.get() + 1);
                    peak.set(peak.get().max(running.get()));
                    // Later records would finish first if they were allowed to overlap.
                    sleep(millis(100 - *record)).await;
                    running.set(running.get() - 1);
                    if record.is_multiple_of(7) && record.attempt() == 1 {
                        return Err("failed".into());
                    }
                    finished
                        .borrow_mut()
                        .entry(*record % max_calls)
                        .or_default()
                        .push(*record);
                    Ok(())
                });
            finish(future::join(run, broker.close_async())).await.0?;
            assert_eq!(
                peak.get(),
                limit.min(max_calls as usize),
                "{order:?} with {limit}"
            );
            let expected =
                (0..max_calls).map(|n| (n, Vec::from_iter((n..60).step_by(max_calls as usize))));
            assert_eq!(
                finished.into_inner(),
                expected.collect(),
                "{order:?} with {limit}"
            );
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn panics_in_the_call_the_future_and_its_destructor_are_contained() -> TestResult {
        fn fail() {
            std::panic::resume_unwind(Box::new("failed"));
        }

        struct PanicOnDrop;

        impl Drop for PanicOnDrop {
            fn drop(&mut self) {
                fail();
            }
        }

        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let group = group_with(&topic, DeliveryOrder::Partition);
        topic.publish_batch(&mut vec![1, 2, 3])?;
        let run = group.consumer("m")?.run(1, |record| {
            (*record == 1).then(fail);
            let guard = (*record == 3).then(|| PanicOnDrop);
            poll_fn(move |_| {
                let _owned_by_future = &guard;
                (*record == 2).then(fail);
                Poll::Ready(Ok(()))
            })
        });
        let (result, closed) = finish(future::join(run, broker.close_async())).await;
        let report = closed.into_report();
        result?;
        assert_eq!(dead_letters(&group), [(1, 3, "Panic"), (2, 3, "Panic")]);
        assert_eq!(report.groups[0].counters.acked, 1);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn expired_lease_drops_the_call() -> TestResult {
        for order in ORDERS {
            let (broker, live) = (paused_broker(), Arc::new(()));
            let topic = keyed_topic(&broker);
            let config = GroupConfig::earliest().order(order).lease(secs(30));
            let group = topic.group("g", config.retry(RetryPolicy::fixed(3, Duration::ZERO)))?;
            topic.publish_batch(&mut vec![1, 2])?;
            let run = group
                .consumer("m")?
                .run(1, async |record: OwnedRecord<u64>| {
                    let _live = live.clone();
                    assert_eq!(Arc::strong_count(&live), 2);
                    if *record == 1 {
                        pending().await
                    } else {
                        Ok(())
                    }
                });
            let start = Instant::now();
            let (result, closed) = finish(future::join(run, broker.close_async())).await;
            let report = closed.into_report();
            result?;
            assert_eq!(dead_letters(&group), [(1, 3, "LeaseExpired")]);
            assert_eq!(
                (report.groups[0].counters.acked, start.elapsed()),
                (1, secs(90))
            );
        }
        Ok(())
    }

    #[tokio::test]
    async fn slow_hook_does_not_use_up_the_lease_of_the_next_call() -> TestResult {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let topic = keyed_topic(&broker);
        let config = GroupConfig::earliest()
            .lease(secs(1))
            .retry(RetryPolicy::immediate(1));
        let in_hook = clock.clone();
        let group = topic.group(
            "g",
            config.on_dead_letter(move |_| in_hook.advance(secs(2))),
        )?;
        topic.publish_batch(&mut vec![1, 2])?;
        let mut consumer = group.consumer("m")?;
        let _expired = consumer.try_recv(1)?.detach();
        clock.advance(secs(1));

        // The first fetch builds a dead letter and then acquires the second record.
        assert!(poll!(pin!(consumer.run(1, async |_| Ok(())))).is_pending());
        assert_eq!(dead_letters(&group), [(1, 1, "LeaseExpired")]);
        assert_eq!(group.stats().counters.acked, 1);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn token_lets_running_calls_finish_and_drop_releases_them() -> TestResult {
        for is_graceful in [true, false] {
            let (broker, token) = (paused_broker(), CancellationToken::new());
            let topic = keyed_topic(&broker);
            let group = group_with(&topic, DeliveryOrder::Shared);
            topic.publish_batch(&mut vec![1, 2, 3])?;
            let consumer = group.consumer("m")?.with_cancellation(token.clone());
            let mut run = consumer.run(2, |_| sleep(secs(1)).map(Ok)).boxed();
            assert!(poll!(&mut run).is_pending());
            token.cancel();
            if is_graceful {
                finish(&mut run).await?;
            }
            drop(run);
            assert_eq!(group.stats().counters.retried, 0);
            let expected: &[u64] = if is_graceful { &[3] } else { &[1, 2, 3] };
            assert_eq!(consume(&mut group.consumer("m")?), expected);
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn seek_does_not_overlap_calls_of_one_partition() -> TestResult {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let (group, starts) = (
            group_with(&topic, DeliveryOrder::Partition),
            RefCell::new(Vec::new()),
        );
        topic.publish(7)?;
        let start = Instant::now();
        let mut run = pin!(group.consumer("m")?.run(4, |_| {
            starts.borrow_mut().push(start.elapsed());
            sleep(secs(1)).map(Ok)
        }));
        assert!(poll!(&mut run).is_pending());
        group.seek_all(StartAt::Earliest)?;
        finish(future::join(run, broker.close_async())).await.0?;
        assert_eq!(*starts.borrow(), [secs(0), secs(1)]);
        Ok(())
    }

    #[tokio::test]
    async fn call_that_waits_holds_only_its_own_record() -> TestResult {
        // These offsets are at the start, in the middle and at the end of a batch.
        for waiting in 0..16 {
            let broker = threaded_broker();
            let topic = keyed_topic(&broker);
            let group = group_with(&topic, DeliveryOrder::Partition);
            topic.publish_batch(&mut (0..20).collect())?;

            let calls = RefCell::new(Vec::new());
            let handler = async |record: OwnedRecord<u64>| {
                calls.borrow_mut().push((*record, record.attempt()));
                if *record == waiting {
                    crate::support::tasks::yield_now().await;
                }
                Ok(())
            };
            let mut run = pin!(group.consumer("m")?.run(1, handler));

            assert!(poll!(&mut run).is_pending());
            let stats = group.stats();
            assert_eq!(
                (stats.counters.acked, stats.partitions[0].in_flight),
                (waiting, 1)
            );

            assert!(poll!(&mut run).is_pending());
            assert_eq!(group.stats().counters.acked, 20);
            assert_eq!(*calls.borrow(), Vec::from_iter((0..20).map(|n| (n, 1))));
        }
        Ok(())
    }

    #[tokio::test]
    async fn no_prefetched_record_is_handled_after_a_cancellation_pause_or_seek() -> TestResult {
        type Control = fn(&Group<u64>, &CancellationToken);
        let controls: [Control; 3] = [
            |_, token| token.cancel(),
            |group, _| group.pause(),
            |group, _| _ = group.seek(0, StartAt::Latest),
        ];

        for control in controls {
            let (broker, token) = (threaded_broker(), CancellationToken::new());
            let topic = keyed_topic(&broker);
            let group = group_with(&topic, DeliveryOrder::Partition);
            topic.publish_batch(&mut (0..20).collect())?;

            let last = Cell::new(0);
            let handler = async |record: OwnedRecord<u64>| {
                last.set(*record);
                if *record == 9 {
                    assert!(
                        group.stats().partitions[0].in_flight > 1,
                        "records are prefetched"
                    );
                    control(&group, &token);
                }
                Ok(())
            };
            let consumer = group.consumer("m")?.with_cancellation(token.clone());
            let mut run = pin!(consumer.run(1, handler));
            let _ = poll!(&mut run);

            let stats = group.stats();
            assert_eq!(last.get(), 9);
            assert_eq!(
                (stats.partitions[0].in_flight, stats.counters.retried),
                (0, 0)
            );
        }
        Ok(())
    }

    #[tokio::test]
    async fn record_does_not_use_up_its_lease_during_earlier_calls() -> TestResult {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let topic = keyed_topic(&broker);
        let group = topic.group("g", GroupConfig::earliest().lease(secs(3)))?;
        topic.publish_batch(&mut (0..20).collect())?;

        let run = group.consumer("m")?.run(1, async |_| {
            clock.advance(secs(2));
            Ok(())
        });
        assert!(poll!(pin!(run)).is_pending());

        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.retried), (20, 0));
        Ok(())
    }
}

mod stages {
    use super::*;

    /// Starts a stage with a backlog of 100 records and a slow sink behind a topic of capacity 2.
    fn start_pipeline(broker: &Broker, driver: &str) -> [Group<u64>; 2] {
        let (from, to) = (
            bounded_topic(broker, "from", 100),
            bounded_topic(broker, "to", 2),
        );
        let groups = [&from, &to].map(|topic| group_with(topic, DeliveryOrder::Partition));
        let output = groups[0].output(&to).unwrap();
        let [stage, sink] = groups.each_ref().map(|group| group.consumer("m").unwrap());
        from.publish_batch(&mut (0..100).collect()).unwrap();
        tokio::spawn(sink.run(1, async |record: OwnedRecord<u64>| {
            assert_eq!(*record, record.offset());
            sleep(secs(10)).await;
            Ok(())
        }));
        match driver {
            "stream" => {
                _ = tokio::spawn(stage.into_stream().map(Result::unwrap).for_each(
                    move |delivery| {
                        let output = output.clone();
                        async move {
                            output.publish_async(*delivery.value()).await.unwrap();
                            delivery.ack().unwrap();
                        }
                    },
                ))
            }
            "run" => {
                _ = tokio::spawn(stage.run(8, move |record| {
                    let output = output.clone();
                    async move { Ok(output.publish_async(*record).await.map(drop)?) }
                }))
            }
            _ => {
                _ = tokio::spawn(stage.run(8, move |record| {
                    let to = to.clone();
                    async move { Ok(to.publish_async(*record).await.map(drop)?) }
                }))
            }
        };
        groups
    }

    #[tokio::test(start_paused = true)]
    async fn stage_forwards_its_backlog_during_close() {
        for driver in ["stream", "run", "run with a plain topic"] {
            let broker = paused_broker();
            let groups = start_pipeline(&broker, driver);
            assert!(finish(broker.close_async()).await.report().is_drained());
            for counters in groups.map(|group| group.stats().counters) {
                assert_eq!((counters.acked, counters.retried), (100, 0), "{driver}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn close_waits_for_the_deliveries_of_a_dropped_stream() -> TestResult {
        for is_acked in [true, false] {
            let broker = paused_broker();
            let (from, to) = (
                bounded_topic(&broker, "from", 1),
                bounded_topic(&broker, "to", 1),
            );
            let group = group_with(&from, DeliveryOrder::Partition);
            let output = group.output(&to)?;
            from.publish(7)?;
            let delivery = group
                .consumer("m")?
                .into_stream()
                .map(Result::unwrap)
                .next()
                .await
                .unwrap();
            let forward = async {
                sleep(secs(1)).await;
                output.publish_async(7).await.unwrap();
                if is_acked {
                    delivery.ack()
                } else {
                    delivery.release()
                }
                .unwrap();
            };
            let start = Instant::now();
            let (closed, ()) = finish(future::join(broker.close_async(), forward)).await;
            let report = closed.into_report();
            assert_eq!((report.is_drained(), start.elapsed()), (is_acked, secs(1)));
        }
        Ok(())
    }

    #[test]
    fn close_that_reacts_at_once_notices_that_a_consumer_has_left() -> TestResult {
        /// Polls its future inside the wake-up, which is as early as another thread could.
        struct Eager(std::sync::Mutex<future::Fuse<future::BoxFuture<'static, ()>>>);

        impl std::task::Wake for Eager {
            fn wake(self: Arc<Self>) {
                if let Ok(mut future) = self.0.try_lock() {
                    _ = future.poll_unpin(&mut Context::from_waker(&self.clone().into()));
                }
            }
        }

        let broker = Broker::new();
        let (topic, closer) = (keyed_topic(&broker), broker.clone());
        let consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        topic.publish(7)?;
        let close = async move { drop(closer.close_timeout_async(Duration::MAX).await) };
        Waker::from(Arc::new(Eager(close.boxed().fuse().into()))).wake();
        assert_ne!(broker.state(), BrokerState::Stopped);
        drop(consumer);
        assert_eq!(broker.state(), BrokerState::Stopped);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn close_that_times_out_does_not_dead_letter_the_backlog() {
        for driver in ["run", "run with a plain topic"] {
            let broker = paused_broker();
            let [stage, _] = start_pipeline(&broker, driver);
            assert!(
                !finish(broker.close_timeout_async(secs(35)))
                    .await
                    .report()
                    .is_drained()
            );
            sleep(secs(100_000)).await;
            let stats = stage.stats();
            assert_eq!(
                (stats.counters.acked, stats.unacked, stats.counters.retried),
                (5, 95, 0)
            );
            assert_eq!(stats.members, [], "{driver}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn panic_after_a_publish_to_a_closed_broker_releases_the_record() -> TestResult {
        let broker = paused_broker();
        let (from, to) = (
            bounded_topic(&broker, "from", 4),
            bounded_topic(&broker, "to", 4),
        );
        let group = group_with(&from, DeliveryOrder::Partition);
        let (consumer, output) = (group.consumer("m")?, group.output(&to)?);
        from.publish_batch(&mut vec![1, 2, 3])?;
        let _ = broker.close_timeout_async(Duration::ZERO).await;
        let result = finish(consumer.run(1, |record| {
            output.try_publish(*record).unwrap();
            future::ok(())
        }))
        .await;
        assert!(
            matches!(result, Err(ringlog::Error::Incomplete { unacked: 3, .. })),
            "{result:?}"
        );
        assert_eq!((dead_letters(&group), group.lag().unwrap()), (vec![], 3));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn handler_can_close_and_drain_its_own_broker() -> TestResult {
        let broker = paused_broker();
        let topic = keyed_topic(&broker);
        let consumer = group_with(&topic, DeliveryOrder::Partition).consumer("m")?;
        topic.publish(7)?;
        let start = Instant::now();
        finish(consumer.run(1, async |_| {
            assert!(matches!(
                broker.drain_async(Duration::MAX).await,
                Err(ringlog::Error::TimedOut)
            ));
            assert_eq!(broker.close_async().await.report().unacked(), 1);
            Ok(())
        }))
        .await?;
        assert_eq!(
            (start.elapsed(), topic.stats().groups[0].counters.acked),
            (secs(0), 1)
        );
        Ok(())
    }
}

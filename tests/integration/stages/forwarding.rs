//! Pull consumers that publish for their records, with and without an output.

use std::assert_matches;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use ringlog::config::BrokerConfig;
use ringlog::error::SettleError;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Failure, GroupConfig, Overflow, RecvError, RetryPolicy,
    Topic, TopicConfig,
};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::support::*;

/// A broker on paused time, with a topic to read and a topic to publish to.
struct Pipeline {
    broker: Broker,
    source: Topic<u64>,
    target: Topic<u64>,
}

impl Pipeline {
    fn new(target_capacity: usize) -> Result<Self, Error> {
        let broker = Broker::with_config(BrokerConfig::new().tokio_clock(Handle::current()));
        let source = TopicConfig::<u64>::new().key_with(|value| *value);
        let target = TopicConfig::new()
            .capacity(target_capacity)
            .block_when_full(Duration::MAX);

        Ok(Self {
            source: broker.create_topic("source", source)?,
            target: broker.create_topic("target", target)?,
            broker,
        })
    }
}

/// Returns the settings of a group that dead-letters a record at its first failure.
fn strict(order: DeliveryOrder) -> GroupConfig<u64> {
    GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::immediate(1))
}

/// Publishes each record to `target`, and drops its batch if that fails.
async fn forward(consumer: &mut Consumer<u64>, target: &Topic<u64>) -> TestResult {
    while let Ok(batch) = consumer.recv_async(3).await {
        for record in &batch {
            target.publish_async(*record).await?;
        }
        batch.ack()?;
    }
    Ok(())
}

// X17
#[tokio::test(start_paused = true)]
async fn pull_loop_with_an_output_finishes_its_backlog_during_a_close() -> TestResult {
    for order in ORDERS {
        let Pipeline {
            broker,
            source,
            target,
        } = Pipeline::new(2)?;
        let sink = target.group("sink", GroupConfig::earliest())?;
        tokio::spawn(sink.consumer("m")?.run(1, async |_| Ok(())));

        let group = source.group("g", strict(order))?;
        let output = group.output(&target)?;
        let mut consumer = group.consumer("m")?;
        source.publish_batch(&mut (0..10).collect())?;

        // The close is polled first, so it has begun before the first receive.
        let close = broker.close_timeout_async(secs(60));
        let (closed, result) = futures::join!(close, forward(&mut consumer, &output));
        let report = closed.into_report();
        result?;

        assert!(report.is_drained(), "{report}");
        assert_eq!(sink.stats().counters.acked, 10);
    }
    Ok(())
}

// X17
#[tokio::test(start_paused = true)]
async fn pull_loop_without_an_output_gets_closed_and_uses_no_attempt() -> TestResult {
    for order in ORDERS {
        for config in [strict(order), strict(order).ephemeral()] {
            let Pipeline {
                broker,
                source,
                target,
            } = Pipeline::new(100)?;
            let group = source.group("g", config)?;
            let mut consumer = group.consumer("m")?;
            source.publish_batch(&mut (0..10).collect())?;

            let close = broker.close_timeout_async(secs(60));
            let (closed, ()) = futures::join!(close, async move {
                let batch = consumer.recv_async(3).await.unwrap();
                let error = target.publish_async(0).await.unwrap_err();
                assert!(error.to_string().contains("`Group::output`"), "{error}");
                batch.nack(error).unwrap();

                assert_matches!(
                    consumer.try_recv(1),
                    Err(RecvError::Incomplete { unacked: 10, .. })
                );
            });
            let report = closed.into_report();

            let counters = group.stats().counters;
            assert_eq!((counters.retried, counters.dead_lettered), (0, 0));
            assert_eq!(report.unacked(), 10, "{report}");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn report_counts_the_records_that_reach_an_ephemeral_group_after_its_consumer_was_refused()
-> TestResult {
    let Pipeline {
        broker,
        source,
        target,
    } = Pipeline::new(100)?;
    let mut consumer = target.consumer(GroupConfig::earliest())?;
    target.publish(0)?;

    tokio::spawn(
        source
            .consumer(GroupConfig::earliest())?
            .run(1, move |record| {
                let target = target.clone();
                async move {
                    sleep(secs(1)).await;
                    Ok(target.publish_async(*record).await.map(drop)?)
                }
            }),
    );
    source.publish(1)?;

    let close = broker.close_timeout_async(secs(60));
    let (closed, ()) = futures::join!(close, async move {
        let refusal = source.try_publish(2).unwrap_err();
        consumer.try_recv(1).unwrap().nack(refusal).unwrap();
    });
    let report = closed.into_report();

    assert_eq!(report.unacked(), 2, "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn report_counts_the_records_that_reach_an_ephemeral_group_after_its_handler_was_refused()
-> TestResult {
    let Pipeline {
        broker,
        source,
        target,
    } = Pipeline::new(100)?;
    let full = broker.create_topic("full", TopicConfig::<u64>::new().capacity(1))?;
    full.group("unattended", GroupConfig::earliest())?;
    full.publish(0)?;

    let refused = target.consumer(GroupConfig::earliest())?;
    tokio::spawn(refused.run(1, move |_| {
        let full = full.clone();
        async move { Ok(full.publish_async(1).await.map(drop)?) }
    }));
    target.publish(0)?;

    let late = source.consumer(GroupConfig::earliest())?;
    tokio::spawn(late.run(1, move |record| {
        let target = target.clone();
        async move {
            sleep(secs(1)).await;
            Ok(target.publish_async(*record).await.map(drop)?)
        }
    }));
    source.publish(1)?;

    // One record is in `full`, and two are in `target`.
    let report = broker.close_timeout_async(secs(60)).await.into_report();
    assert_eq!(report.unacked(), 3, "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lease_of_a_waiting_pull_loop_is_suspended_only_by_an_output() -> TestResult {
    for has_output in [false, true] {
        let Pipeline {
            broker: _broker,
            source,
            target,
        } = Pipeline::new(1)?;
        let mut sink = target.consumer(GroupConfig::earliest())?;
        target.publish(0)?;

        let group = source.group("g", GroupConfig::earliest().lease(secs(1)))?;
        let handle = if has_output {
            group.output(&target)?
        } else {
            target
        };
        let mut consumer = group.consumer("m")?;
        source.publish(1)?;

        let batch = consumer.try_recv(1)?;
        let (published, ()) = tokio::join!(handle.publish_async(1), async {
            sleep(secs(10)).await;
            consume(&mut sink);
        });
        published?;

        let expected = if has_output {
            Ok(())
        } else {
            Err(SettleError::Fenced)
        };
        assert_eq!(batch.ack(), expected);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_of_a_stream_keep_their_leases_through_an_output() -> TestResult {
    let Pipeline {
        broker,
        source,
        target,
    } = Pipeline::new(1)?;
    let sink = target.group("sink", GroupConfig::earliest())?;
    tokio::spawn(sink.consumer("m")?.run(1, async |_| {
        sleep(secs(10)).await;
        Ok(())
    }));

    let group = source.group("g", strict(DeliveryOrder::Shared).lease(secs(1)))?;
    let output = group.output(&target)?;
    let deliveries = group.consumer("m")?.into_stream().map(Result::unwrap);
    source.publish_batch(&mut (0..10).collect())?;

    let forward = deliveries.for_each_concurrent(4, async |delivery| {
        output.publish_async(*delivery.value()).await.unwrap();
        delivery.ack().unwrap();
    });
    let (closed, ()) = futures::join!(broker.close_timeout_async(secs(600)), forward);
    let report = closed.into_report();

    assert!(report.is_drained(), "{report}");
    assert_eq!(sink.stats().counters.acked, 10);
    Ok(())
}

#[test]
fn pull_loop_can_feed_its_own_durable_topic_through_an_output() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().capacity(2).durable())?;

    // Only a group that makes publishers wait can complete a cycle.
    let blocking = GroupConfig::earliest().overflow(Overflow::Block(1));
    let blocking = topic.group("blocking", blocking)?;
    assert!(matches!(
        blocking.output(&topic),
        Err(Error::OutputCycle { .. })
    ));
    blocking.delete()?;

    let group = topic.group("g", strict(DeliveryOrder::Shared))?;
    let output = group.output(&topic)?;
    let mut consumer = group.consumer("m")?;
    topic.publish(4)?;

    let mut close = Box::pin(broker.close_timeout_async(WATCHDOG));
    assert!(close.as_mut().now_or_never().is_none());

    // Each record has two children, down to the depth of 0.
    for _ in 0..31 {
        let batch = consumer.recv(1)?;
        for depth in batch
            .iter()
            .filter_map(|record| record.value().checked_sub(1))
        {
            output.publish_batch(&mut vec![depth; 2])?;
        }
        batch.ack()?;
    }

    let report = futures::executor::block_on(close).into_report();
    assert!(report.is_drained(), "{report}");
    Ok(())
}

#[test]
fn hook_of_a_pull_consumer_keeps_the_leases_of_its_group_while_it_waits() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let full = broker.create_topic(
        "full",
        TopicConfig::new().capacity(1).block_when_full(secs(10)),
    )?;
    full.group("idle", GroupConfig::earliest())?;
    full.publish(0)?;

    let config = strict(DeliveryOrder::Shared).lease(secs(1));
    let group = source.group("g", config.on_dead_letter(move |_| _ = full.publish(1)))?;
    let mut consumer = group.consumer("m")?;
    source.publish_batch(&mut vec![0, 1])?;

    let start = simulator.now();
    let batch = consumer.recv(2)?;
    batch.settle(0, Err(Failure::reject("malformed")))?;

    assert_eq!(simulator.now(), start.saturating_add(secs(10)));
    Ok(batch.settle(1, Ok(()))?)
}

//! Consumers that hold several unsettled records while the broker closes.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::testing::Simulator;
use ringlog::{
    Broker, Delivery, DeliveryOrder, Error, Failure, GroupConfig, RecvError, RetryPolicy, Topic,
    TopicConfig,
};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::support::unacked;
use crate::support::fixtures::with_watchdog;
use crate::support::*;

fn paused_broker() -> Broker {
    Broker::with_config(BrokerConfig::new().tokio_clock(Handle::current()))
}

fn topic(broker: &Broker, name: &str, partitions: u32) -> Topic<u64> {
    let config = TopicConfig::<u64>::new()
        .partitions(partitions)
        .key_with(|value| *value);
    broker.create_topic(name, config).unwrap()
}

/// Acknowledges each chunk on a new task. That returns the number of those records, and the number
/// that the stream has reported as remaining.
fn ack_chunks(
    chunks: impl Stream<Item = Vec<Result<Delivery<u64>, Error>>> + Send + 'static,
) -> JoinHandle<(usize, u64)> {
    tokio::spawn(
        chunks.fold((0, 0), async |(mut acked, mut remaining), chunk| {
            for item in chunk {
                match item {
                    Ok(delivery) => {
                        delivery.ack().unwrap();
                        acked += 1;
                    }
                    Err(error) => remaining += unacked(Err(error)),
                }
            }
            (acked, remaining)
        }),
    )
}

/// Closes a broker with paused time, and checks that it has drained without waiting for a timer.
async fn close_at_once(broker: &Broker) {
    let start = Instant::now();
    let report = broker.close_timeout_async(secs(60)).await.into_report();

    assert!(report.is_drained(), "{report}");
    assert_eq!(start.elapsed(), Duration::ZERO);
}

/// Starts a close, and runs it until it waits.
fn begin_close(broker: &Broker) -> impl Future<Output = CloseResult> + Unpin {
    let mut close = Box::pin(broker.close_timeout_async(secs(3600)));
    assert!(close.as_mut().now_or_never().is_none());

    close
}

#[tokio::test(start_paused = true)]
async fn close_drains_a_stream_of_ready_chunks() -> TestResult {
    for order in ORDERS {
        for (partitions, members) in [(1, 1), (3, 1), (1, 2), (3, 2)] {
            println!("{order:?} order, {partitions} partitions, {members} members");
            let broker = paused_broker();
            let topic = topic(&broker, "t", partitions);
            let group = topic.group("g", GroupConfig::earliest().order(order))?;

            let mut tasks = Vec::new();
            for member in 0..members {
                let deliveries = group.consumer(format!("m{member}"))?.into_stream();
                tasks.push(ack_chunks(deliveries.ready_chunks(100)));
            }
            topic.publish_batch(&mut (0..150).collect())?;
            close_at_once(&broker).await;

            let counts = futures::future::try_join_all(tasks).await.unwrap();
            let (acked, remaining): (Vec<_>, Vec<_>) = counts.into_iter().unzip();
            assert_eq!(acked.iter().sum::<usize>(), 150);
            assert_eq!(remaining.iter().sum::<u64>(), 0);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn ready_chunks_are_forwarded_through_outputs_during_a_close() -> TestResult {
    let broker = paused_broker();
    let [source, middle, sink] = ["c", "b", "a"].map(|name| topic(&broker, name, 1));

    let readers = source.group("g", GroupConfig::earliest())?;
    let output = readers.output(&middle)?;
    let mut chunks = readers.consumer("m")?.into_stream().ready_chunks(100);
    tokio::spawn(async move {
        while let Some(chunk) = chunks.next().await {
            for delivery in chunk {
                let delivery = delivery.unwrap();
                output.publish_async(*delivery.value()).await.unwrap();
                delivery.ack().unwrap();
            }
        }
    });

    let forwarders = middle.group("g", GroupConfig::earliest())?;
    let output = forwarders.output(&sink)?;
    tokio::spawn(forwarders.consumer("m")?.run(1, move |record| {
        let result = output.try_publish(*record);
        async move { Ok(result.map(drop)?) }
    }));

    let consumer = sink.group("g", GroupConfig::earliest())?.consumer("m")?;
    let task = ack_chunks(consumer.into_stream().ready_chunks(100));
    sink.publish(1000)?;
    source.publish_batch(&mut (0..150).collect())?;
    close_at_once(&broker).await;

    assert_eq!(task.await.unwrap(), (151, 0));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn stream_of_a_stage_ends_when_its_upstream_group_has_no_member() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let mut upstream = topic
        .group("first", GroupConfig::earliest())?
        .consumer("m")?;
    let stage = topic.group("second", GroupConfig::earliest().after(["first"]))?;
    let task = ack_chunks(stage.consumer("m")?.into_stream().ready_chunks(100));

    topic.publish_batch(&mut vec![0, 1])?;
    upstream.try_recv(1)?.ack()?;

    let start = Instant::now();
    let (closed, ()) = tokio::join!(broker.close_timeout_async(secs(60)), async {
        sleep(secs(1)).await;
        drop(upstream);
    });
    let report = closed.into_report();

    assert_eq!((task.await.unwrap(), report.unacked()), ((1, 1), 2));
    assert_eq!(start.elapsed(), secs(1));
    Ok(())
}

#[test]
fn members_are_closed_only_when_all_receipts_are_settled() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 2);
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    let mut holders = [group.consumer("a")?, group.consumer("b")?];
    let mut idle = group.consumer(MemberConfig::new("idle"))?;

    let mut receipts = Vec::new();
    for (partition, holder) in (0..).zip(&mut holders) {
        topic.publish_to(partition, 7)?;
        receipts.push(holder.try_recv(1)?.detach());
    }

    let mut close = begin_close(simulator.broker());
    for holder in &mut holders {
        assert_eq!(holder.try_recv(1).unwrap_err(), RecvError::Empty);
    }
    assert!((&mut close).now_or_never().is_none());

    // This member stays for the records that the others give back.
    assert_eq!(idle.try_recv(1).unwrap_err(), RecvError::Empty);
    receipts.remove(0).release()?;
    let batch = idle.try_recv(1)?;
    assert_eq!(batch.partition(), 0);
    batch.ack()?;

    assert!((&mut close).now_or_never().is_none());
    assert_eq!(holders[1].try_recv(1).unwrap_err(), RecvError::Empty);

    receipts.remove(0).ack()?;
    close.now_or_never().unwrap()?;
    for member in holders.iter_mut().chain([&mut idle]) {
        assert_eq!(member.try_recv(1).unwrap_err(), RecvError::Closed);
    }
    Ok(())
}

#[test]
fn receipts_stay_valid_when_a_closed_consumer_is_dropped() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 1);
    let group = topic.group("g", GroupConfig::earliest().ephemeral())?;
    let mut consumer = group.consumer("m")?;

    topic.publish(7)?;
    let receipt = consumer.try_recv(1)?.detach();
    let _ = simulator.broker().close_timeout(Duration::ZERO);
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
    drop(consumer);

    receipt.ack()?;
    let stats = group.stats();
    assert_eq!((stats.counters.acked, stats.members.len()), (1, 0));
    Ok(())
}

#[test]
fn receive_after_a_close_returns_what_is_deliverable_and_never_waits() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = topic(simulator.broker(), "t", 1);
        let config = GroupConfig::earliest().order(order).max_in_flight(2);
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish_batch(&mut vec![0, 1, 2])?;
        let first = consumer.try_recv(1)?.detach();
        let second = consumer.try_recv(1)?.detach();
        let _ = simulator.broker().close_timeout(Duration::ZERO);
        assert_matches!(
            consumer.recv(1),
            Err(RecvError::Incomplete { unacked: 1, .. })
        );

        first.ack()?;
        let third = consumer.recv(1)?.detach();
        second.ack()?;

        third.nack(Failure::retry_after(secs(1), "busy"))?;
        assert_matches!(
            consumer.recv(1),
            Err(RecvError::Incomplete { unacked: 1, .. })
        );

        simulator.advance(secs(1));
        Ok(consumer.recv(1)?.ack()?)
    });
}

#[tokio::test(start_paused = true)]
async fn run_retries_a_call_that_fails_during_the_close() -> TestResult {
    for order in ORDERS {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let config = GroupConfig::earliest()
            .order(order)
            .retry(RetryPolicy::immediate(2));
        let group = topic.group("g", config)?;

        tokio::spawn(group.consumer("m")?.run(4, async |record| {
            sleep(secs(1)).await;
            if record.attempt() == 1 {
                Err("busy".into())
            } else {
                Ok(())
            }
        }));
        topic.publish(7)?;
        let _ = broker.close_timeout_async(Duration::ZERO).await;

        broker.drain_async(secs(60)).await?;
        assert_eq!(group.stats().counters.acked, 1);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_waits_for_a_stream_whose_next_record_needs_a_slow_ack() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Key))?;

    tokio::spawn(
        group
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap)
            .for_each_concurrent(8, async |delivery| {
                sleep(secs(11)).await;
                delivery.ack().unwrap();
            }),
    );
    topic.publish_batch(&mut vec![7; 5])?;

    let report = broker.close_timeout_async(secs(60)).await.into_report();
    assert!(report.is_drained(), "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn partial_chunk_blocks_the_close_until_its_timeout() -> TestResult {
    for order in ORDERS {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let task = ack_chunks(group.consumer("m")?.into_stream().chunks(100));
        topic.publish_batch(&mut (0..150).collect())?;

        let start = Instant::now();
        let report = broker.close_timeout_async(secs(60)).await.into_report();
        assert_eq!((start.elapsed(), report.unacked()), (secs(60), 50));

        // The stream then ends, so the last chunk is settled after all.
        assert_eq!((task.await.unwrap(), group.stats().unacked), ((150, 0), 0));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn chunk_that_can_never_fill_blocks_the_close_until_its_timeout() -> TestResult {
    let earliest = GroupConfig::earliest;
    let configs = [
        earliest().order(DeliveryOrder::Key),
        earliest().order(DeliveryOrder::Key).ephemeral(),
        earliest().order(DeliveryOrder::Shared).max_in_flight(2),
        earliest().max_in_flight(2),
    ];

    for config in configs {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let group = topic.group("g", config)?;
        let task = ack_chunks(group.consumer("m")?.into_stream().chunks(100));
        topic.publish_batch(&mut vec![0, 1, 0])?;

        let start = Instant::now();
        let report = broker.close_timeout_async(secs(60)).await.into_report();
        assert_eq!((start.elapsed(), report.unacked()), (secs(60), 3));

        // The stream ends instead of waiting, so the chunk is settled after all.
        let acked = tokio::time::timeout(secs(1), task)
            .await
            .expect("the stream has ended");
        assert_eq!((acked.unwrap(), group.stats().unacked), ((2, 1), 1));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn error_of_a_stream_that_outlasts_the_close_counts_only_undelivered_records() -> TestResult {
    let earliest = GroupConfig::earliest;
    let cases = [
        (earliest().order(DeliveryOrder::Key), 1),
        (earliest().order(DeliveryOrder::Shared).max_in_flight(2), 1),
        (earliest().max_in_flight(1), 2),
    ];

    for (config, partitions) in cases {
        let broker = paused_broker();
        let topic = topic(&broker, "t", partitions);
        let group = topic.group("g", config)?;
        let mut first = group.consumer("a")?.into_stream();
        let mut second = group.consumer("b")?.into_stream();

        topic.publish_to(0, 0)?;
        topic.publish_to(partitions - 1, 1)?;
        topic.publish_to(0, 0)?;
        let collected = [first.next().await.unwrap()?, second.next().await.unwrap()?];

        let close = broker.close_timeout_async(secs(60));
        let (closed, first_end, second_end) = tokio::join!(close, first.next(), second.next());
        let report = closed.into_report();

        assert_eq!(report.unacked(), 3);
        collected.into_iter().try_for_each(Delivery::ack)?;
        for end in [first_end, second_end] {
            assert_matches!(end, Some(Err(Error::Incomplete { unacked: 1, .. })));
        }
    }
    Ok(())
}

#[test]
#[should_panic(expected = "the simulation is deadlocked")]
fn simulator_detects_a_close_that_can_never_end() {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 1);
    let _consumer = topic.consumer(GroupConfig::earliest()).unwrap();
    topic.publish(0).unwrap();

    let _ = simulator.broker().close_timeout(Duration::MAX);
}

#[test]
fn simulator_panics_in_an_endless_receive_although_a_lease_keeps_its_timer_busy() {
    with_watchdog(WATCHDOG, || {
        let simulator = Simulator::new(0);
        let topic = topic(simulator.broker(), "t", 1);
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

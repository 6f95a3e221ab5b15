//! Consumers that collect records, and acknowledge them when they have enough or no more can come.

use std::task::Poll;
use std::thread;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::select::Select;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, Delivery, Error, Failure, GroupConfig, Order, RecvError, RetryPolicy, Topic,
    TopicConfig,
};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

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

/// Starts a task that acknowledges chunks of 100 records, and returns the number of records.
fn ack_in_chunks(
    deliveries: impl Stream<Item = Delivery<u64>> + Send + 'static,
) -> JoinHandle<usize> {
    tokio::spawn(deliveries.chunks(100).fold(0, async |total, chunk| {
        total
            + chunk
                .into_iter()
                .map(|delivery| delivery.ack().unwrap())
                .count()
    }))
}

/// Closes a broker with paused time, and checks that it has drained without waiting for a timer.
async fn close_at_once(broker: &Broker) {
    let start = Instant::now();
    let report = broker.close_timeout_async(secs(60)).await;

    assert!(report.is_drained(), "{report}");
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn close_ends_a_stream_that_holds_a_partial_chunk() -> TestResult {
    for order in ORDERS {
        for (partitions, members) in [(1, 1), (3, 1), (1, 2), (3, 2)] {
            println!("{order:?} order, {partitions} partitions, {members} members");
            let broker = paused_broker();
            let topic = topic(&broker, "t", partitions);
            let group = topic.group("g", GroupConfig::earliest().order(order))?;

            let mut tasks = Vec::new();
            for member in 0..members {
                tasks.push(ack_in_chunks(
                    group.consumer(format!("m{member}"))?.into_stream(),
                ));
            }
            topic.publish_batch(&mut (0..150).collect())?;
            close_at_once(&broker).await;

            let counts = futures::future::try_join_all(tasks).await.unwrap();
            assert_eq!(counts.iter().sum::<usize>(), 150);
        }
    }
    Ok(())
}

#[test]
fn close_ends_a_blocking_receive_that_holds_receipts() -> TestResult {
    for (is_durable, uses_select) in [(false, false), (false, true), (true, false)] {
        let disk = SimulatedDisk::new(0);
        let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
        let config = TopicConfig::<u64>::new();
        let topic = broker.create_topic("t", if is_durable { config.durable() } else { config })?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        topic.publish_batch(&mut (0..150).collect())?;

        let collector = thread::spawn(move || {
            let mut receipts = Vec::new();
            while !uses_select || Select::new().ready(&mut [&mut consumer]).is_ok() {
                let Ok(batch) = consumer.recv(7) else { break };
                receipts.push(batch.detach());
            }
            receipts.into_iter().try_for_each(|receipt| receipt.ack())
        });

        let report = broker.close_timeout(WATCHDOG);
        assert!(report.is_drained(), "{report}");
        collector.join().unwrap()?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_ends_streams_that_one_task_has_merged() -> TestResult {
    let broker = paused_broker();
    let busy = topic(&broker, "busy", 1);
    let quiet = topic(&broker, "quiet", 1);
    let first = busy.group("g", GroupConfig::earliest())?.consumer("m")?;
    let second = quiet.group("g", GroupConfig::earliest())?.consumer("m")?;

    let task = ack_in_chunks(stream::select(first.into_stream(), second.into_stream()));
    busy.publish_batch(&mut (0..150).collect())?;
    close_at_once(&broker).await;

    assert_eq!(task.await.unwrap(), 150);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_ends_a_stage_and_its_upstream_group_that_both_hold_chunks() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let first = topic.group("first", GroupConfig::earliest())?;
    let second = GroupConfig::earliest()
        .after(["first"])
        .filter(|value| value % 2 == 0);
    let second = topic.group("second", second)?;

    let first = ack_in_chunks(first.consumer("m")?.into_stream());
    let second = ack_in_chunks(second.consumer("m")?.into_stream());
    topic.publish_batch(&mut (0..150).collect())?;
    close_at_once(&broker).await;

    assert_eq!((first.await.unwrap(), second.await.unwrap()), (150, 75));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn last_chunk_can_be_forwarded_to_a_topic_whose_consumer_also_holds_a_chunk() -> TestResult {
    let broker = paused_broker();
    let [source, middle, sink] = ["c", "b", "a"].map(|name| topic(&broker, name, 1));

    let collectors = source.group("g", GroupConfig::earliest())?;
    let output = collectors.output(&middle)?;
    let mut chunks = collectors.consumer("m")?.into_stream().chunks(100);
    tokio::spawn(async move {
        while let Some(chunk) = chunks.next().await {
            for delivery in chunk {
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

    let task = ack_in_chunks(
        sink.group("g", GroupConfig::earliest())?
            .consumer("m")?
            .into_stream(),
    );
    sink.publish(1000)?;
    source.publish_batch(&mut (0..150).collect())?;
    close_at_once(&broker).await;

    assert_eq!(task.await.unwrap(), 151);
    Ok(())
}

#[test]
fn stage_that_holds_receipts_is_closed_when_its_upstream_group_has_no_member() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 1);
    let mut upstream = topic
        .group("first", GroupConfig::earliest())?
        .consumer("m")?;
    let stage = topic.group("second", GroupConfig::earliest().after(["first"]))?;
    let mut consumer = stage.consumer("m")?;

    topic.publish_batch(&mut vec![0, 1])?;
    upstream.try_recv(1)?.ack()?;
    let receipt = consumer.try_recv(1)?.detach();
    simulator.broker().close_timeout(Duration::ZERO);

    let waker = std::sync::Arc::<CountingWaker>::default();
    assert_eq!(waker.poll(&mut consumer), Poll::Pending);
    waker.take();
    drop(upstream);

    assert!(waker.take());
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
    Ok(receipt.ack()?)
}

#[test]
fn members_that_hold_records_of_different_partitions_are_both_closed() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 2);
    let group = topic.group("g", GroupConfig::earliest().order(Order::Shared))?;
    let mut holders = [group.consumer("a")?, group.consumer("b")?];
    let mut idle = group.consumer(MemberConfig::new("idle"))?;

    let mut receipts = Vec::new();
    for (partition, holder) in (0..).zip(&mut holders) {
        topic.publish_to(partition, 7)?;
        receipts.push(holder.try_recv(1)?.detach());
    }
    simulator.broker().close_timeout(Duration::ZERO);

    for holder in &mut holders {
        assert_eq!(holder.try_recv(1).unwrap_err(), RecvError::Closed);
    }

    // This member does not wait for itself, so it stays for the records that the others give back.
    assert_eq!(idle.try_recv(1).unwrap_err(), RecvError::Empty);
    receipts.remove(0).release()?;
    assert_eq!(idle.try_recv(1)?.partition(), 0);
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
    simulator.broker().close_timeout(Duration::ZERO);
    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
    drop(consumer);

    receipt.ack()?;
    let stats = group.stats();
    assert_eq!((stats.counters.acked, stats.members.len()), (1, 0));
    Ok(())
}

#[test]
fn consumer_is_not_closed_while_a_record_waits_for_its_ack_or_for_a_retry() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = topic(simulator.broker(), "t", 1);
        let config = GroupConfig::earliest().order(order).max_in_flight(2);
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish_batch(&mut vec![0, 1, 2])?;
        let first = consumer.try_recv(1)?.detach();
        let second = consumer.try_recv(1)?.detach();
        simulator.broker().close_timeout(Duration::ZERO);
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);

        first.ack()?;
        let third = consumer.try_recv(1)?.detach();
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);

        third.nack(Failure::retry_after(secs(1), "busy"))?;
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
        consumer.recv(1)?.ack()?;
        Ok(second.ack()?)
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
        broker.close_timeout_async(Duration::ZERO).await;

        broker.drain_async(secs(60)).await?;
        assert_eq!(group.stats().counters.acked, 1);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_ends_a_stream_whose_next_record_waits_for_its_partial_chunk() -> TestResult {
    let earliest = GroupConfig::earliest;
    let configs = [
        earliest().order(Order::Key),
        earliest().order(Order::Key).ephemeral(),
        earliest().order(Order::Shared).max_in_flight(2),
        earliest().max_in_flight(2),
    ];

    for config in configs {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let group = topic.group("g", config)?;
        let task = ack_in_chunks(group.consumer("m")?.into_stream());
        topic.publish_batch(&mut vec![0, 1, 0])?;

        let start = Instant::now();
        let report = broker.close_timeout_async(secs(60)).await;

        assert!(start.elapsed() < secs(60));
        assert!(!report.is_drained(), "{report}");
        assert_eq!((task.await.unwrap(), group.stats().unacked), (2, 1));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_ends_a_stream_whose_partial_chunk_blocks_an_upstream_handler() -> TestResult {
    let broker = paused_broker();
    let source = topic(&broker, "source", 1);
    let small = broker.create_topic("small", TopicConfig::new().capacity(2))?;
    let task = ack_in_chunks(small.consumer(GroupConfig::earliest())?.into_stream());

    let forwarders = source.group("g", GroupConfig::earliest())?;
    let output = forwarders.output(&small)?;
    tokio::spawn(forwarders.consumer("m")?.run(1, move |record| {
        let output = output.clone();
        async move { Ok(output.publish_async(*record).await.map(drop)?) }
    }));
    source.publish_batch(&mut vec![0, 1, 2])?;

    let start = Instant::now();
    let report = broker.close_timeout_async(secs(60)).await;

    assert!(start.elapsed() < secs(60));
    assert!(!report.is_drained(), "{report}");
    assert_eq!(task.await.unwrap(), 2);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_ends_streams_that_select_all_has_merged() -> TestResult {
    let broker = paused_broker();
    let topics = ["busy", "quiet"].map(|name| topic(&broker, name, 1));
    let consumers = topics
        .each_ref()
        .map(|topic| topic.consumer(GroupConfig::earliest()));

    let task = ack_in_chunks(stream::select_all(
        consumers.map(|c| c.unwrap().into_stream()),
    ));
    topics[0].publish_batch(&mut (0..150).collect())?;
    let report = broker.close_timeout_async(secs(60)).await;

    assert!(report.is_drained(), "{report}");
    assert_eq!(task.await.unwrap(), 150);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_does_not_end_a_stream_that_keeps_settling_its_records() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;

    tokio::spawn(
        group
            .consumer("m")?
            .into_stream()
            .for_each_concurrent(8, async |delivery| {
                sleep(secs(11)).await;
                delivery.ack().unwrap();
            }),
    );
    topic.publish_batch(&mut vec![7; 5])?;

    let report = broker.close_timeout_async(secs(60)).await;
    assert!(report.is_drained(), "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_that_times_out_ends_a_stream_that_waits_for_its_partial_chunk() -> TestResult {
    // Either the timeout is too short for an earlier check, or the stream stalls too late for it.
    for (timeout, start) in [(millis(400), Duration::ZERO), (secs(60), secs(20))] {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;
        let deliveries = group.consumer("m")?.into_stream();
        topic.publish_batch(&mut vec![0, 1, 0])?;

        let task = tokio::spawn(async move {
            sleep(start).await;
            ack_in_chunks(deliveries).await.unwrap()
        });
        let report = broker.close_timeout_async(timeout).await;
        assert!(!report.is_drained(), "{report}");

        let acked = tokio::time::timeout(secs(1), task)
            .await
            .expect("the stream has ended");
        assert_eq!(acked.unwrap(), 2);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_does_not_stop_an_idle_run_because_another_consumer_is_slow() -> TestResult {
    let broker = paused_broker();
    let [slow, source, sink] = ["slow", "source", "sink"].map(|name| topic(&broker, name, 1));

    let deliveries = slow.consumer(GroupConfig::earliest())?.into_stream();
    tokio::spawn(deliveries.for_each_concurrent(8, async |delivery| {
        sleep(secs(50)).await;
        delivery.ack().unwrap();
    }));

    let results = sink.group("g", GroupConfig::earliest())?;
    tokio::spawn(results.consumer("m")?.run(1, async |_| Ok(())));
    tokio::spawn(
        source
            .consumer(GroupConfig::earliest())?
            .run(1, move |record| {
                let sink = sink.clone();
                async move {
                    sleep(secs(50)).await;
                    Ok(sink.publish_async(*record).await.map(drop)?)
                }
            }),
    );

    slow.publish(0)?;
    source.publish(0)?;
    let report = broker.close_timeout_async(secs(60)).await;

    assert!(report.is_drained(), "{report}");
    assert_eq!(results.stats().counters.acked, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_does_not_stop_a_slow_consumer_that_receives_until_settled() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;
    let mut consumer = group.consumer("m")?.until_settled();

    tokio::spawn(async move {
        while let Ok(batch) = consumer.recv_async(1).await {
            let time = if batch.offsets().start == 0 {
                secs(50)
            } else {
                secs(1)
            };
            let receipt = batch.detach();
            tokio::spawn(async move {
                sleep(time).await;
                receipt.ack().unwrap();
            });
        }
    });
    topic.publish_batch(&mut vec![7; 3])?;

    let report = broker.close_timeout_async(secs(60)).await;
    assert!(report.is_drained(), "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn error_of_a_stalled_stream_counts_only_undelivered_records() -> TestResult {
    let earliest = GroupConfig::earliest;
    let cases = [
        (earliest().order(Order::Key), 1),
        (earliest().order(Order::Shared).max_in_flight(2), 1),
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
        let collected = [first.next().await.unwrap(), second.next().await.unwrap()];

        let (report, ()) = tokio::join!(broker.close_timeout_async(secs(60)), async {
            let ends = tokio::join!(first.next(), second.next());
            assert!(matches!(ends, (None, None)));
            collected
                .into_iter()
                .for_each(|delivery| delivery.ack().unwrap());
        });

        assert_eq!(report.unacked(), 1);
        for error in [first.error(), second.error()] {
            assert!(
                matches!(error, Some(Error::Incomplete { unacked: 1 })),
                "{error:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn stalled_stream_that_has_yielded_every_record_has_no_error() -> TestResult {
    let broker = paused_broker();
    let topics = ["busy", "quiet"].map(|name| topic(&broker, name, 1));
    let mut busy = topics[0].consumer(GroupConfig::earliest())?.into_stream();
    let mut quiet = topics[1].consumer(GroupConfig::earliest())?.into_stream();

    // The first record of this key holds up the second, so the close seals no topic.
    let keyed = topic(&broker, "keyed", 1);
    let mut slow = keyed
        .consumer(GroupConfig::earliest().order(Order::Key))?
        .until_settled();
    keyed.publish_batch(&mut vec![7, 7])?;
    let receipt = slow.try_recv(1)?.detach();
    topics[0].publish(0)?;

    let (report, result) = tokio::join!(broker.close_timeout_async(secs(60)), async {
        let chunk: Vec<_> = stream::select(&mut busy, &mut quiet).collect().await;
        chunk.into_iter().try_for_each(Delivery::ack)?;

        receipt.ack()?;
        slow.try_recv(1)?.ack()?;
        TestResult::Ok(())
    });
    result?;

    assert!(report.is_drained(), "{report}");
    assert!(
        busy.error().or(quiet.error()).is_none(),
        "{:?}",
        busy.error()
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn collector_at_max_in_flight_is_closed_when_the_last_records_expire() -> TestResult {
    for order in ORDERS {
        let broker = paused_broker();
        let config = TopicConfig::<u64>::new()
            .key_with(|value| *value)
            .max_age(secs(10));
        let topic = broker.create_topic("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::earliest().order(order).max_in_flight(1))?;

        topic.publish_batch(&mut vec![0, 1])?;
        let receipt = consumer.try_recv(1)?.detach();
        broker.close_timeout_async(Duration::ZERO).await;

        let start = Instant::now();
        let received = tokio::time::timeout(secs(60), consumer.recv_async(1)).await;
        assert!(
            matches!(received, Ok(Err(RecvError::Closed))),
            "{order:?} order"
        );
        assert!(start.elapsed() < secs(11), "{order:?} order");
        receipt.ack()?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn time_until_a_stalled_stream_ends_does_not_grow_with_the_timeout() -> TestResult {
    for timeout in [secs(3600), Duration::MAX] {
        let broker = paused_broker();
        let topic = topic(&broker, "t", 1);
        let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;
        let task = ack_in_chunks(group.consumer("m")?.into_stream());
        topic.publish_batch(&mut vec![0, 1, 0])?;

        let close = tokio::time::timeout(secs(31), broker.close_timeout_async(timeout));
        let report = close.await.expect("the close has ended");

        assert_eq!((task.await.unwrap(), report.unacked()), (2, 1));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_without_a_timeout_ends_a_stream_only_when_it_stops_settling() -> TestResult {
    let broker = paused_broker();
    let topic = topic(&broker, "t", 1);
    let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;
    let mut deliveries = group.consumer("m")?.into_stream();
    topic.publish_batch(&mut vec![7; 12])?;

    // Other tasks settle the first ten records, slowly. The eleventh is collected.
    let task = tokio::spawn(async move {
        for _ in 0..10 {
            let delivery = deliveries.next().await.unwrap();
            tokio::spawn(async move {
                sleep(secs(29)).await;
                delivery.ack().unwrap();
            });
        }
        ack_in_chunks(deliveries).await.unwrap()
    });

    // The ten acks take 290 s of paused time, and the close finds the stall within 45 s more.
    let close = broker.close_timeout_async(Duration::MAX);
    let report = tokio::time::timeout(secs(290 + 46), close).await;

    assert_eq!(report.expect("the close has ended").unacked(), 1);
    assert_eq!(task.await.unwrap(), 1);
    Ok(())
}

#[test]
#[should_panic(expected = "the simulation is deadlocked")]
fn simulator_detects_a_close_that_can_never_end() {
    let simulator = Simulator::new(0);
    let topic = topic(simulator.broker(), "t", 1);
    let _consumer = topic.consumer(GroupConfig::earliest()).unwrap();
    topic.publish(0).unwrap();

    simulator.broker().close_timeout(Duration::MAX);
}

//! The table of endings on the local backends, and the cases that need a pipeline or an exact time.

#[path = "../../endings/mod.rs"]
mod table;

use std::assert_matches;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use futures::{FutureExt, StreamExt, TryStreamExt};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Group, GroupConfig, Receipt, RecvError, TopicConfig,
};
use tokio::time::{Instant, timeout};

use crate::support::local_backends::BACKENDS;
use crate::support::{TestResult, at, consume, millis, secs};
use table::{Backend, check_every_ending};

#[test]
fn every_way_of_consuming_ends_by_one_rule_in_memory() -> anyhow::Result<()> {
    check_every_ending(&Backend {
        is_stored: false,
        is_remote: false,
        open: &|config| Ok(Broker::with_config(config)),
        create_topic: |broker, name, config| Ok(Arc::new(broker.create_topic(name, config)?)),
    })
}

#[test]
fn every_way_of_consuming_ends_by_one_rule_on_disk() -> anyhow::Result<()> {
    check_every_ending(&Backend {
        is_stored: true,
        is_remote: false,
        open: &|config| {
            Ok(Broker::open_with_config(
                SimulatedDisk::new(1).storage(),
                config,
            )?)
        },
        create_topic: |broker, name, config| {
            Ok(Arc::new(broker.create_topic(name, config.durable())?))
        },
    })
}

/// A clock that stands still, and closes a broker when that broker's test thread next reads it.
#[derive(Clone, Default)]
struct ClosingClock {
    time: ManualClock,
    to_close: Arc<Mutex<Option<(ThreadId, Broker)>>>,
}

impl Clock for ClosingClock {
    fn now(&self) -> Timestamp {
        let is_due = |(id, _): &mut (ThreadId, Broker)| *id == thread::current().id();
        let to_close = self.to_close.lock().unwrap().take_if(is_due);

        if let Some((_, broker)) = to_close {
            assert!(broker.close_timeout(Duration::ZERO).is_err());
        }
        self.time.now()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.time.wake_at(deadline, waker)
    }

    fn cancel_wake(&self, waker: &Waker) {
        self.time.cancel_wake(waker);
    }
}

#[test]
fn receive_that_a_whole_close_overtakes_is_still_told_the_halt() -> TestResult {
    let clock = ClosingClock::default();
    let config = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), config)?;
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;

    // A member that ticks reads the clock in the middle of each receive.
    let member = MemberConfig::new("m").tick(Duration::from_hours(1));
    let mut consumer = topic.group("g", GroupConfig::stage())?.consumer(member)?;
    topic.publish(0)?;
    consumer.recv_timeout(1, secs(60))?.nack("bad")?;
    assert_matches!(consumer.try_recv(1), Err(RecvError::Halted(_)));

    *clock.to_close.lock().unwrap() = Some((thread::current().id(), broker));
    assert_matches!(consumer.try_recv(1), Err(RecvError::Halted(_)));
    assert!(clock.to_close.lock().unwrap().is_none());
    Ok(())
}

#[test]
fn recv_loop_after_a_halt_is_told_the_halt_before_and_after_the_end() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let parser = topic.group("parser", GroupConfig::stage())?;
    let writer = topic.group("writer", GroupConfig::stage().after(["parser"]))?;

    parser.subscribe("m", |row| match *row {
        3 => Err("bad row".into()),
        _ => Ok(()),
    })?;
    let mut consumer = writer.consumer("m")?;
    topic.publish_batch(&mut (0..10).collect())?;

    let mut rows: Vec<u64> = Vec::new();
    let end = loop {
        match consumer.recv_timeout(100, secs(60)) {
            Ok(batch) => {
                rows.extend(batch.iter().map(|row| *row));
                batch.ack()?;
            }
            Err(end) => break end,
        }
    };
    assert_eq!(rows, [0, 1, 2]);
    assert_matches!(
        &end,
        RecvError::Halted(halt) if halt.group == "parser" && halt.position == at(0, 3)
    );

    topic.finish();
    assert_eq!(consumer.recv_timeout(100, secs(60)).err(), Some(end));
    Ok(())
}

/// A durable pipeline of two stages, in which the second one needs 10 ms for each of 1,000 rows. That
/// is five periods of a plain close.
mod durable_pipeline {
    use super::*;

    const ROWS: u64 = 1000;

    /// What the second stage has returned, the number of rows that it has seen, and the close's time.
    type Outcome = (Result<(), Error>, u64, Duration);

    fn close_with_backlog(ends_topic: bool) -> Result<Outcome, Error> {
        let storage = SimulatedDisk::new(1).storage();
        let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
        let broker = simulator.broker();

        let config = TopicConfig::<u64>::new().capacity(64).durable();
        let (topic, mut feed) = broker.create_single_producer("rows", config)?;
        let parser = topic.group("parser", GroupConfig::stage())?;
        let config = GroupConfig::stage().after(["parser"]).order_only();
        let writer = topic.group("writer", config)?;

        parser.subscribe("m", |_| Ok(()))?;
        let mut consumer = writer.consumer("m")?;
        feed.publish_batch(&mut (0..ROWS).collect())?;
        let _open_feed = (!ends_topic).then_some(feed);

        let start = simulator.now();
        let mut close = pin!(broker.close_async());
        let mut rows = 0;
        while close.as_mut().now_or_never().transpose()?.is_none() {
            if let Ok(batch) = consumer.try_recv(1) {
                assert_eq!(batch.offsets(), rows..rows + 1);
                batch.ack()?;
                rows += 1;
            }
            simulator.advance(millis(10));
        }
        let elapsed = simulator.now().saturating_duration_since(start);

        let result = consumer.for_each(|row| panic!("row {row} has come after the close"));
        Ok((result, rows, elapsed))
    }

    #[test]
    fn plain_close_finishes_the_backlog_after_the_end() -> TestResult {
        let (result, rows, elapsed) = close_with_backlog(true)?;

        assert_eq!(rows, ROWS);
        assert!(elapsed >= secs(10), "{elapsed:?}");
        result
    }

    #[test]
    fn plain_close_without_the_end_tells_the_consumer_what_remains() -> TestResult {
        let (result, rows, _) = close_with_backlog(false)?;

        assert!(0 < rows && rows < ROWS, "{rows}");
        assert_matches!(result, Err(Error::Incomplete { unacked, .. }) if unacked == ROWS - rows);
        Ok(())
    }
}

/// A consumer that settles 250 rows in chunks of 100, so that it holds 50 at the end of the topic.
mod last_chunk {
    use super::*;

    /// Returns the settings of each kind of group, and the seconds for which it waits for receipts.
    fn groups() -> Vec<(GroupConfig<u64>, u64)> {
        let mut groups = Vec::new();
        for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
            groups.push((GroupConfig::stage().order(order), 0));
            groups.push((GroupConfig::earliest().order(order), 30));
        }
        groups
    }

    fn ended_group(
        broker: &Broker,
        topic: TopicConfig<u64>,
        group: GroupConfig<u64>,
    ) -> Result<Group<u64>, Error> {
        let topic = broker.create_topic("rows", topic)?;
        let group = topic.group("writer", group)?;

        topic.publish_batch(&mut (0..250).collect())?;
        topic.finish();
        Ok(group)
    }

    #[test]
    fn loop_that_detaches_ends_and_settles_the_rest() -> TestResult {
        for backend in BACKENDS {
            for (config, wait) in groups() {
                let simulator = backend.simulator();
                let group = ended_group(simulator.broker(), backend.config(), config)?;
                let mut consumer = group.consumer("m")?;
                simulator.run_until_idle();
                let start = simulator.now();

                let mut chunk = Vec::new();
                let end = loop {
                    match consumer.recv_timeout(10, secs(600)) {
                        Ok(batch) => chunk.push(batch.detach()),
                        Err(end) => break end,
                    }
                    if chunk.len() == 10 {
                        chunk.drain(..).try_for_each(Receipt::ack)?;
                    }
                };
                assert_eq!((end, group.lag()?), (RecvError::Closed, 50));
                assert_eq!(simulator.now(), start.saturating_add(secs(wait)));

                drop(consumer);
                chunk.into_iter().try_for_each(Receipt::ack)?;
                assert_eq!(group.lag()?, 0);
            }
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_of_a_stream_end_with_a_short_one() -> TestResult {
        for (config, wait) in groups() {
            let runtime = tokio::runtime::Handle::current();
            let broker = Broker::with_config(BrokerConfig::new().tokio_clock(runtime));
            let group = ended_group(&broker, TopicConfig::new(), config)?;
            let mut chunks = group.consumer("m")?.into_stream().chunks(100);
            let start = Instant::now();

            let mut sizes = Vec::new();
            while let Some(chunk) = timeout(secs(600), chunks.next()).await.unwrap() {
                sizes.push(chunk.len());
                for delivery in chunk {
                    delivery?.ack()?;
                }
            }

            assert_eq!(sizes, [100, 100, 50]);
            assert_eq!((start.elapsed(), group.lag()?), (secs(wait), 0));
        }
        Ok(())
    }

    /// Returns a consumer of a group that retries, and its receipts for the last two batches.
    fn holding_two(simulator: &Simulator) -> Result<(Consumer<u64>, [Receipt; 2]), Error> {
        let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
        let group = ended_group(simulator.broker(), TopicConfig::new(), config)?;
        let mut consumer = group.consumer("m")?;

        let first = consumer.try_recv(200)?.detach();
        let second = consumer.try_recv(50)?.detach();
        Ok((consumer, [first, second]))
    }

    #[test]
    fn wait_for_receipts_starts_again_when_one_is_settled() -> TestResult {
        let simulator = Simulator::new(1);
        let (mut consumer, [first, second]) = holding_two(&simulator)?;

        let received = consumer.recv_timeout(1, secs(29));
        assert_eq!(received.err(), Some(RecvError::TimedOut));
        first.ack()?;

        let received = consumer.recv_timeout(1, secs(600));
        assert_eq!(received.err(), Some(RecvError::Closed));
        assert_eq!(simulator.now(), Timestamp::ZERO.saturating_add(secs(59)));
        Ok(second.ack()?)
    }

    #[test]
    fn receipt_that_fails_during_the_wait_is_redelivered() -> TestResult {
        let simulator = Simulator::new(1);
        let (mut consumer, [first, second]) = holding_two(&simulator)?;

        let received = consumer.recv_timeout(1, secs(29));
        assert_eq!(received.err(), Some(RecvError::TimedOut));
        first.ack()?;
        second.ack_through(248)?;
        second.nack("unavailable")?;

        let batch = consumer.recv_timeout(100, secs(600))?;
        assert_eq!(batch.offsets(), 249..250);
        batch.ack()?;

        assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Closed));
        Ok(())
    }
}

#[test]
fn deliveries_that_are_dropped_after_the_error_of_their_stream_are_released() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let parser = topic.group("parser", GroupConfig::stage())?;
    let config = GroupConfig::stage().order(DeliveryOrder::Shared);
    let writer = topic.group("writer", config.after(["parser"]))?;

    let mut parsing = parser.consumer("m")?;
    topic.publish_batch(&mut vec![0_u64, 1, 2])?;
    parsing.try_recv(2)?.ack()?;
    parsing.try_recv(1)?.nack("bad row")?;

    let deliveries = writer.consumer("m")?.into_stream();
    let jobs = deliveries.try_for_each_concurrent(8, async |delivery| {
        std::future::pending::<()>().await;
        Ok(delivery.ack()?)
    });
    assert_matches!(jobs.now_or_never(), Some(Err(Error::Halted(halt))) if halt.group == "parser");

    assert_eq!(writer.stats().halts, []);
    assert_eq!(consume(&mut writer.consumer("next")?), [0, 1]);
    Ok(())
}

/// Members of a group in shared order wait together, and an event wakes only one of them.
#[test]
fn member_with_a_receipt_is_woken_for_its_end_among_idle_members() -> TestResult {
    for (holder, has_halt) in (0..4).flat_map(|holder| [(holder, true), (holder, false)]) {
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let mut parser = topic.group("parser", GroupConfig::stage())?.consumer("m")?;
        let config = GroupConfig::stage().order(DeliveryOrder::Shared);
        let writer = topic.group("writer", config.after(["parser"]))?;

        let members = (0..4).map(|index| writer.consumer(format!("m{index}")));
        let mut members = members.collect::<Result<Vec<_>, _>>()?;

        topic.publish_batch(&mut vec![0_u64, 1])?;
        parser.try_recv(1)?.ack()?;
        let receipt = members[holder].try_recv(1)?.detach();
        if !has_halt {
            topic.finish();
        }

        // This executor polls a task only when it has been woken.
        let mut pool = LocalPool::new();
        let mut ends = Vec::new();
        for mut member in members {
            let end = pool.spawner().spawn_local_with_handle(async move {
                loop {
                    match member.recv_async(1).await {
                        Ok(batch) => batch.ack().unwrap(),
                        Err(end) => break end,
                    }
                }
            });
            ends.push(end.unwrap());
        }
        pool.run_until_stalled();

        let last = parser.try_recv(1)?;
        if has_halt {
            last.nack("bad row")?;
        } else {
            last.ack()?;
        }
        pool.run_until_stalled();

        match ends.remove(holder).now_or_never() {
            Some(RecvError::Halted(_)) if has_halt => {}
            Some(RecvError::Closed) if !has_halt => {}
            end => panic!("member {holder} has got {end:?}, with has_halt = {has_halt}"),
        }
        receipt.ack()?;
    }
    Ok(())
}

//! In shared and key order a record wakes one idle member, and none sleeps beside a record.
//!
//! The tests poll the futures themselves. In a simulator the watchdog runs only when a test runs
//! it, so it cannot make up for a lost wake-up.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::testing::Simulator;
use ringlog::time::ManualClock;
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Group, GroupConfig, Receipt, RecvError, Topic,
    TopicConfig,
};
use self_cell::{MutBorrow, self_cell};

use crate::support::{TestResult, WATCHDOG, consume, secs, shortened};

/// Returns a topic whose values are their own keys, and a group of it.
fn work_queue(
    broker: &Broker,
    order: DeliveryOrder,
    partitions: u32,
) -> Result<(Topic<u64>, Group<u64>), Error> {
    let config = TopicConfig::new()
        .partitions(partitions)
        .key(|value: &u64| value);
    let topic = broker.create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().order(order))?;

    Ok((topic, group))
}

/// Adds a member's index to the queue of those that have been woken.
struct Schedule(usize, Arc<Mutex<VecDeque<usize>>>);

impl Wake for Schedule {
    fn wake(self: Arc<Self>) {
        self.1.lock().unwrap().push_back(self.0);
    }
}

type ReceiveFuture<'a> = BoxFuture<'a, (u64, Receipt)>;

self_cell! {
    struct Receive {
        owner: MutBorrow<Consumer<u64>>,
        #[not_covariant]
        dependent: ReceiveFuture,
    }
}

/// An executor for members that each receive one record, and are then busy until they start again.
struct Members {
    waiting: Vec<Option<Receive>>,
    busy: Vec<Option<Consumer<u64>>>,
    wakers: Vec<Waker>,
    woken: Arc<Mutex<VecDeque<usize>>>,
    /// The index of the member, the value and the receipt of each record.
    received: Vec<(usize, u64, Receipt)>,
    polls: usize,
}

impl Members {
    /// Returns `count` members, which all wait.
    fn new(group: &Group<u64>, count: usize) -> Result<Self, Error> {
        let woken = Arc::<Mutex<VecDeque<usize>>>::default();
        let new_waker = |index| Waker::from(Arc::new(Schedule(index, woken.clone())));
        let new_consumer = |index| group.consumer(format!("m{index}")).map(Some);

        let mut members = Self {
            waiting: (0..count).map(|_| None).collect(),
            busy: (0..count).map(new_consumer).collect::<Result<_, _>>()?,
            wakers: (0..count).map(new_waker).collect(),
            woken,
            received: Vec::new(),
            polls: 0,
        };

        for index in 0..count {
            members.start(index);
        }
        members.run_until_idle();
        Ok(members)
    }

    fn start(&mut self, index: usize) {
        let consumer = self.busy[index].take().expect("the member is not waiting");

        self.waiting[index] = Some(Receive::new(MutBorrow::new(consumer), |consumer| {
            let consumer = consumer.borrow_mut();
            async move {
                let batch = consumer.recv_async(1).await.unwrap();
                let value = *batch.iter().next().unwrap();
                (value, batch.detach())
            }
            .boxed()
        }));
        self.poll(index);
    }

    /// Drops a member's future. Returns `false` if it has none.
    fn cancel(&mut self, index: usize) -> bool {
        let Some(receive) = self.waiting[index].take() else {
            return false;
        };

        self.busy[index] = Some(receive.into_owner().into_inner());
        true
    }

    fn poll(&mut self, index: usize) {
        let Some(receive) = &mut self.waiting[index] else {
            return;
        };

        self.polls += 1;
        let mut cx = Context::from_waker(&self.wakers[index]);
        let polled = receive.with_dependent_mut(|_, future| future.poll_unpin(&mut cx));

        if let Poll::Ready((value, receipt)) = polled {
            self.received.push((index, value, receipt));
            self.cancel(index);
        }
    }

    fn next_woken(&self) -> Option<usize> {
        self.woken.lock().unwrap().pop_front()
    }

    fn run_until_idle(&mut self) {
        while let Some(index) = self.next_woken() {
            self.poll(index);
        }
    }

    /// Acknowledges the records that were received, and returns their values. Their members wait
    /// again.
    fn finish_records(&mut self) -> Vec<u64> {
        let mut values = Vec::new();

        for (index, value, receipt) in std::mem::take(&mut self.received) {
            values.push(value);
            receipt.ack().unwrap();
            self.start(index);
        }
        values
    }
}

#[test]
fn record_wakes_one_member_and_the_members_take_turns() -> TestResult {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        for (partitions, count) in [(1, 2), (1, 3), (1, 100), (4, 3), (32, 4)] {
            let simulator = Simulator::new(0);
            let (topic, group) = work_queue(simulator.broker(), order, partitions)?;
            let mut members = Members::new(&group, count)?;
            let mut receivers = BTreeSet::new();

            // Enough records for a partition to become idle, if waiting made it so.
            for value in 0..200 {
                topic.publish_to(partitions - 1, value)?;
                assert_eq!(members.woken.lock().unwrap().len(), 1);

                members.polls = 0;
                members.run_until_idle();
                assert_eq!(members.polls, 1);

                receivers.insert(members.received[0].0);
                assert_eq!(members.finish_records(), [value]);
                members.run_until_idle();
            }
            assert_eq!(receivers.len(), count);
        }
    }
    Ok(())
}

#[test]
fn burst_wakes_as_many_members_as_it_has_records() -> TestResult {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        for partitions in [1, 3, 16] {
            let simulator = Simulator::new(0);
            let (topic, group) = work_queue(simulator.broker(), order, partitions)?;
            let mut members = Members::new(&group, 100)?;

            members.polls = 0;
            topic.publish_batch(&mut Vec::from_iter(0..20))?;
            members.run_until_idle();

            assert_eq!(members.received.len(), 20);
            assert!(members.polls <= 40, "{} polls", members.polls);
        }
    }
    Ok(())
}

#[test]
fn upstream_commit_wakes_as_many_members_as_it_has_records() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first) = work_queue(simulator.broker(), DeliveryOrder::Partition, 1)?;
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .after(["g"]);
    let mut members = Members::new(&topic.group("stage", config)?, 100)?;

    members.polls = 0;
    topic.publish_batch(&mut vec![1, 2, 3])?;
    consume(&mut first.consumer("m")?);
    members.run_until_idle();

    assert_eq!(members.received.len(), 3);
    assert!(members.polls <= 4, "{} polls", members.polls);
    Ok(())
}

#[test]
fn ack_wakes_a_member_that_slept_while_its_key_became_blocked() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Key, 1)?;
    let mut members = Members::new(&group, 3)?;
    topic.publish(7)?;
    members.run_until_idle();
    let (_, _, first) = members.received.remove(0);

    // One member passes over the second record of the key, and takes the last record.
    topic.publish_batch(&mut vec![7, 8])?;
    members.run_until_idle();

    first.ack()?;
    members.run_until_idle();
    assert_eq!(members.finish_records(), [8, 7]);
    Ok(())
}

#[test]
fn wake_up_is_passed_on_for_records_whose_keys_were_freed_meanwhile() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Key, 1)?;
    let mut awake = group.consumer("awake")?;
    topic.publish_batch(&mut vec![1, 2])?;
    let first = awake.try_recv(2)?.detach();
    let mut members = Members::new(&group, 2)?;

    // Before the woken member runs, two records become blocked and are unblocked again.
    topic.publish_batch(&mut vec![1, 2, 3])?;
    awake.try_recv(1)?.ack()?;
    first.ack()?;

    members.run_until_idle();
    assert_eq!(members.finish_records(), [1, 2]);
    Ok(())
}

#[test]
fn member_that_has_timed_out_is_not_woken() -> TestResult {
    let clock = ManualClock::new();
    let config = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::with_config(config.wait_strategy(WaitStrategy::Park));
    let (topic, group) = work_queue(&broker, DeliveryOrder::Shared, 1)?;

    // The member that has waited first would be the first to be woken.
    let mut blocking = group.consumer("blocking")?;
    let _other = group.consumer("other")?;
    let received = blocking.recv_timeout(1, Duration::ZERO).map(drop);
    assert_eq!(received, Err(RecvError::TimedOut));
    let mut members = Members::new(&group, 1)?;

    topic.publish(7)?;
    members.run_until_idle();
    assert_eq!(members.finish_records(), [7]);

    group.delete()?;
    Ok(())
}

#[test]
fn member_that_only_checks_takes_no_wake_up() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Shared, 1)?;
    let mut checking = group.consumer("checking")?;

    let mut cx = Context::from_waker(Waker::noop());
    assert!(checking.poll_ready(&mut cx).is_pending());
    let mut members = Members::new(&group, 1)?;

    topic.publish(7)?;
    members.run_until_idle();
    assert_eq!(members.finish_records(), [7]);
    Ok(())
}

#[test]
fn watchdog_passes_the_wake_up_of_a_suspended_member_on() -> TestResult {
    for count in [2, 3, 1000] {
        let simulator = Simulator::new(0);
        let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Shared, 1)?;
        let mut members = Members::new(&group, count)?;
        simulator.run_until_idle();

        topic.publish(7)?;
        let _suspended = members.next_woken().unwrap();
        assert_eq!(members.next_woken(), None);

        simulator.run_until_idle();
        members.run_until_idle();
        assert_eq!(members.finish_records(), [7]);
    }
    Ok(())
}

#[test]
fn handler_receives_beside_a_suspended_stream_while_the_clock_stands_still() -> TestResult {
    let config = BrokerConfig::new().clock(ManualClock::new());
    let broker = Broker::with_config(config.wait_strategy(WaitStrategy::Park));
    let (topic, group) = work_queue(&broker, DeliveryOrder::Shared, 1)?;

    let mut stream = group.consumer("stream")?.into_stream();
    let (sender, values) = mpsc::channel();
    group.subscribe("handler", move |value| Ok(sender.send(*value)?))?;

    for value in 0..10 {
        assert!(stream.next().now_or_never().is_none());
        topic.publish(value)?;
        assert_eq!(values.recv_timeout(WATCHDOG).unwrap(), value);
    }
    Ok(())
}

#[test]
fn retry_reaches_a_member_after_the_woken_one_is_cancelled() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Shared, 1)?;
    let mut members = Members::new(&group, 3)?;
    topic.publish(7)?;
    members.run_until_idle();

    let (_, _, receipt) = members.received.remove(0);
    receipt.nack("failed")?;
    let first = members.next_woken().unwrap();
    members.cancel(first);
    members.run_until_idle();

    simulator.advance(secs(60));
    members.run_until_idle();
    assert_eq!(members.finish_records(), [7]);
    Ok(())
}

#[test]
fn random_cancellations_lose_no_wake_up_and_no_record() -> TestResult {
    const WAITERS: usize = 1000;

    let simulator = Simulator::new(0);
    let (topic, group) = work_queue(simulator.broker(), DeliveryOrder::Shared, 2)?;
    let mut members = Members::new(&group, WAITERS)?;
    let mut rng = fastrand::Rng::with_seed(35);
    let mut published = 0;
    let mut cancellations = 0;
    let mut received = Vec::new();

    let wanted_cancellations = shortened(100_000) as usize;
    while cancellations < wanted_cancellations {
        let mut cancelled = Vec::new();

        for _ in 0..rng.usize(..64) {
            // A random member is rarely one that has a wake-up to pass on.
            let random = rng.usize(..WAITERS);
            match rng.u8(..8) {
                0 => {
                    topic.publish(published)?;
                    published += 1;
                }
                1 => members.poll(members.next_woken().unwrap_or(random)),
                _ => {
                    let chosen = members.next_woken().unwrap_or(random);
                    if members.cancel(chosen) {
                        cancelled.push(chosen);
                    }
                }
            }
        }

        members.run_until_idle();
        received.extend(members.finish_records());
        assert_eq!(received.len() as u64, published, "a record was left");

        cancellations += cancelled.len();
        for index in cancelled {
            members.start(index);
        }
    }

    received.sort_unstable();
    assert!(received.into_iter().eq(0..published));
    Ok(())
}

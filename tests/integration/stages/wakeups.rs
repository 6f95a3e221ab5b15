//! A stage is woken by the group that it waits for and by its end, but not by other groups.
//!
//! A stage is polled only after its waker has been woken, so these tests need no timing.

use std::assert_matches;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, mpsc};
use std::task::Poll;
use std::thread::{self, ThreadId};

use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, Consumer, Error, Failure, GroupConfig, Overflow, Receipt, RecvError, RetryPolicy,
    Topic, TopicConfig,
};

use crate::support::local_backends::each_backend_and_driver;
use crate::support::*;

/// A consumer that is driven as a task is.
struct Stage {
    consumer: Consumer<u64>,
    waker: Arc<CountingWaker>,
    wakeups: usize,
    received: usize,
}

impl Stage {
    /// Creates a group, whose only member then waits for its first record.
    fn new(topic: &Topic<u64>, name: &str, config: GroupConfig<u64>) -> Result<Self, Error> {
        let mut stage = Self {
            consumer: topic.group(name, config)?.consumer("m")?,
            waker: Arc::default(),
            wakeups: 0,
            received: 0,
        };

        stage.sleep();
        Ok(stage)
    }

    /// Polls until the stage waits, and asserts that it has nothing to receive and has not ended.
    #[track_caller]
    fn sleep(&mut self) {
        loop {
            assert_eq!(self.waker.poll(&mut self.consumer), Poll::Pending);
            if !self.waker.take() {
                return;
            }
        }
    }

    /// If the stage has been woken, acknowledges all that it can receive, and sleeps again.
    #[track_caller]
    fn run_if_woken(&mut self) {
        if self.waker.take() {
            self.wakeups += 1;
            self.received += consume(&mut self.consumer).len();
            self.sleep();
        }
    }

    /// Asserts that the stage has been woken, and returns why it has ended.
    #[track_caller]
    fn end_after_wakeup(&mut self) -> RecvError {
        assert!(self.waker.take(), "the stage was not woken");
        self.consumer.try_recv(1).unwrap_err()
    }
}

/// Returns settings that allow later stages in every order.
fn earliest() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::default())
}

fn after<const N: usize>(upstream: [&str; N]) -> GroupConfig<u64> {
    earliest().after(upstream).order_only()
}

/// Creates a group that halts on failure, and returns its only member.
fn halting(topic: &Topic<u64>, name: &str) -> Result<Consumer<u64>, Error> {
    topic.group(name, GroupConfig::stage())?.consumer("m")
}

fn receipt(consumer: &mut Consumer<u64>) -> Receipt {
    consumer.try_recv(1).unwrap().detach()
}

#[test]
fn stage_behind_a_stuck_journal_is_not_woken_by_the_pricer() {
    // The journal's name decides whether it comes before or after the pricer.
    // An engine that waits for the pricer first is woken once, and then waits for the journal.
    for (journal, expected_wakeups) in [("journal", 0), ("slow-journal", 1)] {
        each_backend_and_driver(&ORDERS, &[1000], |fixture, topic, _| {
            let mut writer = halting(topic, journal)?;
            let pricer = fixture.group(topic, "pricer", earliest())?;
            let pricer = fixture.join(&pricer, "m");

            let mut upstream = [journal, "pricer"];
            upstream.sort();
            let mut engine = Stage::new(topic, "engine", after(upstream).order(fixture.order))?;

            for value in 0..5 {
                topic.publish_to(0, value)?;
                fixture.run();
                engine.run_if_woken();
            }
            assert_eq!(pricer.values().len(), 5);
            assert_eq!(engine.wakeups, expected_wakeups);

            consume(&mut writer);
            engine.run_if_woken();
            assert_eq!(engine.received, 5);
            Ok(())
        });
    }
}

#[test]
fn stage_behind_a_stuck_journal_is_not_woken_after_finish() {
    each_order(|order| {
        let simulator = Simulator::new(1);
        let topic = keyed_topic(simulator.broker());
        let _journal = halting(&topic, "journal")?;
        let mut pricer = halting(&topic, "pricer")?;
        let mut engine = Stage::new(&topic, "engine", after(["journal", "pricer"]).order(order))?;

        topic.publish_batch(&mut Vec::from_iter(0..100))?;
        topic.finish();
        engine.sleep();

        for _ in 0..100 {
            pricer.try_recv(1)?.ack()?;
            engine.run_if_woken();
        }
        assert_eq!(engine.wakeups, 0);
        Ok(())
    });
}

#[test]
fn stage_is_not_woken_by_a_group_that_it_does_not_run_after() {
    each_order(|order| {
        let simulator = Simulator::new(1);
        let topic = keyed_topic(simulator.broker());
        let _journal = halting(&topic, "journal")?;
        let mut other = halting(&topic, "other")?;
        let mut engine = Stage::new(&topic, "engine", after(["journal"]).order(order))?;

        for value in 0..100 {
            topic.publish(value)?;
            assert_eq!(consume(&mut other), [value]);
            engine.run_if_woken();
        }
        assert_eq!(engine.wakeups, 0);
        Ok(())
    });
}

#[test]
fn record_wakes_each_stage_of_a_chain_once() {
    each_order(|order| {
        let simulator = Simulator::new(1);
        let topic = keyed_topic(simulator.broker());

        let mut chain = vec![Stage::new(&topic, "0", earliest())?];
        for index in 1..10 {
            let config = after([&(index - 1).to_string()]).order(order);
            chain.push(Stage::new(&topic, &index.to_string(), config)?);
        }

        for value in 0..100 {
            topic.publish(value)?;

            // In this order, every woken stage runs before the record moves on.
            for _ in 0..chain.len() {
                chain.iter_mut().rev().for_each(Stage::run_if_woken);
            }
        }

        for stage in &chain {
            assert_eq!((stage.received, stage.wakeups), (100, 100));
        }
        Ok(())
    });
}

#[test]
fn ack_of_every_driver_wakes_the_next_stage() {
    each_driver_order_and_capacity(|fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let first = fixture.group(&topic, "first", earliest())?;
        fixture.join(&first, "m");
        let mut stage = Stage::new(&topic, "stage", after(["first"]))?;

        for value in 0..3 {
            topic.try_publish(value)?;
            fixture.run();
            stage.run_if_woken();
        }
        assert_eq!((stage.received, stage.wakeups), (3, 3));
        Ok(())
    });
}

/// The ack ends a run in partition order, takes the lock after `finish`, and is an advance in the
/// other orders.
#[test]
fn ack_in_the_middle_of_a_batch_wakes_the_stage_before_the_next_call() {
    for is_finished in [false, true] {
        each_order(|order| {
            let simulator = Simulator::new(1);
            let topic = keyed_topic(simulator.broker());
            let first = topic.group("first", earliest().order(order))?;
            let mut stage = Stage::new(&topic, "stage", after(["first"]))?;

            topic.publish_batch(&mut vec![0, 1, 2, 3])?;
            if is_finished {
                topic.finish();
                stage.sleep();
            }

            let mut received_before_call = Vec::new();
            first.consumer("m")?.for_each(|record| {
                stage.run_if_woken();
                received_before_call.push(stage.received);

                if *record == 3 {
                    topic.finish();
                }
                Ok(())
            })?;

            assert_eq!(received_before_call, [0, 1, 2, 3]);
            Ok(())
        });
    }
}

/// A stage that goes to sleep during a run can miss the run's progress. It then depends on this
/// wake-up, because the hook may block.
#[test]
fn run_that_ends_with_a_rejection_wakes_the_stage_before_the_hook() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = keyed_topic(simulator.broker());

    let waker = Arc::<CountingWaker>::default();
    let (sender, was_woken) = mpsc::channel();
    let config = earliest().on_dead_letter({
        let waker = waker.clone();
        move |_| sender.send(waker.take()).unwrap()
    });
    let first = topic.group("first", config)?;
    let mut stage = Stage::new(&topic, "stage", after(["first"]))?;
    stage.waker = waker;

    // The first record wakes the stage. The other two are one run.
    first.subscribe("m", move |record| {
        if *record < 2 {
            return Ok(());
        }

        assert_eq!(consume(&mut stage.consumer), [0, 1]);
        stage.sleep();
        Err(Failure::reject("invalid"))
    })?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    simulator.run_until_idle();

    assert_eq!(was_woken.try_recv(), Ok(true));
    Ok(())
}

#[test]
fn publisher_that_filters_for_a_group_wakes_its_stage() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = keyed_topic(simulator.broker());
    let config = earliest().filter(|_| false);
    let first = topic.group("first", config.overflow(Overflow::Block(1)))?;
    let stage = Stage::new(&topic, "stage", after(["first"]))?;

    topic.try_publish(0)?;
    topic.try_publish(1)?;

    assert!(stage.waker.take());
    assert!(first.stats().partitions[0].committed > 0);
    Ok(())
}

#[test]
fn halt_two_groups_upstream_ends_a_stage() {
    each_order(|order| {
        let simulator = Simulator::new(1);
        let topic = keyed_topic(simulator.broker());
        let mut first = halting(&topic, "first")?;
        let _second = Stage::new(&topic, "second", after(["first"]))?;
        let mut third = Stage::new(&topic, "third", after(["second"]).order(order))?;

        topic.publish(0)?;
        topic.finish();
        third.sleep();

        receipt(&mut first).nack("failed")?;
        assert_matches!(third.end_after_wakeup(), RecvError::Halted(halt) if halt.group == "first");
        Ok(())
    });
}

#[test]
fn join_ends_when_the_group_that_it_is_not_waiting_for_reaches_a_halt() -> TestResult {
    let clock = ThreadClock::new();
    let broker = parking_broker(&clock);
    let topic = keyed_topic(&broker);

    let _left = halting(&topic, "left")?;
    let mut first = halting(&topic, "first")?;
    let mut right = topic.group("right", after(["first"]))?.consumer("m")?;

    // The join starts ahead of both groups, and waits for the left one.
    topic.publish_batch(&mut vec![0, 1])?;
    let join = topic.group("join", GroupConfig::latest().after(["left", "right"]))?;

    receipt(&mut first).ack()?;
    receipt(&mut first).nack("failed")?;

    // The topic has not ended, so this ack takes no lock.
    assert_halts_for_each(&clock, join.consumer("m")?, || {
        assert_eq!(consume(&mut right), [0]);
    });
    Ok(())
}

#[test]
fn stage_ends_at_a_halt_without_waiting_for_its_own_receipt() {
    each_order(|order| {
        let simulator = Simulator::new(1);
        let topic = keyed_topic(simulator.broker());
        let mut first = halting(&topic, "first")?;
        let mut stage = Stage::new(&topic, "stage", after(["first"]).order(order))?;

        topic.publish_batch(&mut vec![0, 1])?;
        topic.finish();
        receipt(&mut first).ack()?;

        let last = receipt(&mut stage.consumer);
        stage.sleep();

        receipt(&mut first).nack("failed")?;
        assert_matches!(stage.end_after_wakeup(), RecvError::Halted(halt) if halt.group == "first");
        Ok(last.ack()?)
    });
}

#[test]
fn stage_ends_when_the_last_upstream_member_leaves_a_dropped_broker() {
    each_order(|order| {
        let config = BrokerConfig::new().close_idle_timeout(millis(1));
        let broker = Broker::with_config(config);
        let topic = keyed_topic(&broker);
        let first = halting(&topic, "first")?;
        let mut stage = Stage::new(&topic, "stage", after(["first"]).order(order))?;

        topic.publish(0)?;
        drop(broker);
        stage.run_if_woken();

        drop(first);
        assert_matches!(
            stage.end_after_wakeup(),
            RecvError::Incomplete { unacked: 1, .. }
        );
        Ok(())
    });
}

/// The upstream group is closed although the stage's is not, so the stage must be deleted with it.
#[test]
fn stage_ends_when_its_upstream_wildcard_unsubscribes() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let topic = keyed_topic(broker);
    let config = GroupConfig::<u64>::earliest();
    let wildcard = broker.group_matching("*", "first", config, |_| Ok(()))?;
    let mut stage = Stage::new(&topic, "stage", after(["first"]))?;

    topic.publish(0)?;
    topic.finish();
    stage.sleep();

    assert!(wildcard.unsubscribe(secs(1)).is_err());
    assert_matches!(
        stage.end_after_wakeup(),
        RecvError::Incomplete { unacked: 1, .. }
    );
    Ok(())
}

#[test]
fn stage_ends_when_the_rest_of_a_finished_topic_expires() -> TestResult {
    let clock = ThreadClock::new();
    let broker = parking_broker(&clock);
    let topic = broker.create_topic("t", TopicConfig::new().max_age(secs(1)))?;
    topic.group("first", earliest())?;
    let mut other = topic.consumer(earliest())?;
    let mut stage = Stage::new(&topic, "stage", after(["first"]))?;

    topic.publish(0)?;
    topic.finish();
    stage.sleep();

    // Another group removes the record from the log.
    clock.time.advance(secs(2));
    assert_eq!(other.try_recv(1).err(), Some(RecvError::Closed));

    assert_eq!(stage.end_after_wakeup(), RecvError::Closed);
    Ok(())
}

#[test]
fn for_each_ends_when_an_upstream_member_finds_its_own_lease_expired() -> TestResult {
    let clock = ThreadClock::new();
    let broker = parking_broker(&clock);
    let topic = keyed_topic(&broker);

    let first = topic.group("first", GroupConfig::stage().lease(secs(1)))?;
    let mut first = first.consumer("m")?;
    let stage = topic.group("stage", after(["first"]))?;

    topic.publish(0)?;
    let _held = receipt(&mut first);
    clock.time.advance(secs(2));

    assert_halts_for_each(&clock, stage.consumer("m")?, || {
        assert!(first.try_recv(1).is_err());
    });
    Ok(())
}

/// Asserts that `event` makes a sleeping `for_each` return the halt of the group `first`.
#[track_caller]
fn assert_halts_for_each(clock: &ThreadClock, consumer: Consumer<u64>, event: impl FnOnce()) {
    let stage = thread::spawn(move || consumer.for_each(|_| Ok(())));
    let id = stage.thread().id();
    wait_until(|| clock.sleepers.lock().unwrap().contains(&id));

    event();
    wait_until(|| stage.is_finished());

    let result = stage.join().unwrap();
    assert!(matches!(result, Err(Error::Halted(halt)) if halt.group == "first"));
}

/// Returns a broker whose threads park at once.
fn parking_broker(clock: &ThreadClock) -> Broker {
    let config = BrokerConfig::new().clock(clock.clone());

    Broker::with_config(config.wait_strategy(WaitStrategy::Park))
}

/// A clock that advances only for the test's thread, so that the broker's timer finds nothing due.
#[derive(Clone)]
struct ThreadClock {
    test_thread: ThreadId,
    time: ManualClock,
    /// The threads that have gone to sleep, with or without a deadline.
    sleepers: Arc<Mutex<HashSet<ThreadId>>>,
}

impl ThreadClock {
    fn new() -> Self {
        Self {
            test_thread: thread::current().id(),
            time: ManualClock::new(),
            sleepers: Arc::default(),
        }
    }
}

impl Clock for ThreadClock {
    fn now(&self) -> Timestamp {
        if thread::current().id() == self.test_thread {
            self.time.now()
        } else {
            Timestamp::ZERO
        }
    }

    fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
        self.sleepers.lock().unwrap().insert(thread::current().id());
        false
    }
}

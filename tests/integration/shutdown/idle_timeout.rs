//! A plain close waits while a backlog shrinks, and gives up after a period without progress.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};
use std::time::Duration;

use futures::FutureExt;
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{
    Broker, Consumer, Error, Failure, Group, GroupConfig, Overflow, RetryPolicy, Topic, TopicConfig,
};

use crate::support::local_backends::Backend;
use crate::support::{
    CAPACITIES, CloseResult, CloseResultExt, CountingWaker, TestResult, dead_letter_ids,
    each_driver_and_order, each_order, millis, problems, secs,
};

/// The time that one record takes. The default period has four of these.
const TICK: Duration = millis(500);

const GAVE_UP: &str = "the close has given up because of its `close_idle_timeout` of 2s";

/// The group `t/g`, which has a backlog of 100 records and no member yet.
struct Backlog {
    simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
}

impl Backlog {
    fn new(backend: Backend, config: GroupConfig<u64>) -> Result<Self, Error> {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let group = topic.group("g", config)?;

        topic.publish_batch(&mut Vec::from_iter(0..100))?;
        simulator.run_until_idle();

        Ok(Self {
            simulator,
            topic,
            group,
        })
    }

    fn in_memory() -> Result<Self, Error> {
        Self::new(Backend::Memory, GroupConfig::earliest())
    }

    /// Adds a push member that takes a tick for each record.
    fn subscribe_slowly(&self) -> TestResult {
        let broker = self.simulator.broker();
        let empty = broker.create_topic("empty", TopicConfig::<u64>::new())?;
        let mut timer = empty.consumer(GroupConfig::latest())?;

        // The simulator runs a whole batch inside one wait of the close.
        let member = MemberConfig::new("slow").prefetch(1);
        self.group.subscribe(member, move |_| {
            let _ = timer.recv_timeout(1, TICK);
            Ok(())
        })?;
        Ok(())
    }

    /// Closes the broker while a consumer acknowledges one record in each tick.
    fn close_while_reading(&self) -> Result<CloseResult, Error> {
        let mut consumer = self.group.consumer("m")?;

        Ok(close_with(&self.simulator, || ack_one(&mut consumer)))
    }

    fn elapsed(&self) -> Duration {
        elapsed(&self.simulator)
    }
}

fn elapsed(simulator: &Simulator) -> Duration {
    simulator.now().saturating_duration_since(Timestamp::ZERO)
}

/// Closes the broker, and calls `work` once in each tick until the close returns.
fn close_with(simulator: &Simulator, mut work: impl FnMut()) -> CloseResult {
    let mut close = pin!(simulator.broker().close_async());

    for _ in 0..10_000 {
        // The last steps of a close wait for tasks, but take no time.
        loop {
            if let Some(result) = close.as_mut().now_or_never() {
                return result;
            }
            if !simulator.step() {
                break;
            }
        }

        work();
        simulator.advance(TICK);
    }
    panic!("the close does not end");
}

fn ack_one(consumer: &mut Consumer<u64>) {
    if let Ok(batch) = consumer.try_recv(1) {
        batch.ack().unwrap();
    }
}

#[test]
fn close_finishes_the_long_backlog_of_a_handler() {
    each_order(|order| {
        let backlog = Backlog::new(Backend::Memory, GroupConfig::earliest().order(order))?;
        backlog.subscribe_slowly()?;

        backlog.simulator.broker().close()?;
        assert_eq!(backlog.group.stats().counters.acked, 100);
        assert_eq!(backlog.elapsed(), 100 * TICK);
        Ok(())
    });
}

#[test]
fn acks_of_every_driver_extend_the_wait_to_later_retries() {
    each_driver_and_order(|fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;

        // Each record can succeed one second after the previous one.
        let broker = fixture.simulator.broker().clone();
        fixture.join_with(&group, "m", move |record| {
            if broker.now() < Timestamp::ZERO.saturating_add(secs(*record)) {
                return Err(Failure::postpone(TICK));
            }
            Ok(())
        });
        topic.publish_batch(&mut Vec::from_iter(0..10))?;

        close_with(&fixture.simulator, || fixture.run())?;
        assert_eq!(group.stats().counters.acked, 10);
        Ok(())
    });
}

#[test]
fn close_finishes_a_chain_in_which_each_topic_gets_more_records() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = Simulator::new(1);
        let broker = simulator.broker();
        let first = broker.create_topic("0", TopicConfig::<u64>::new())?;
        first.publish_batch(&mut Vec::from_iter(0..10))?;

        // Each step publishes as many records for each input as fit in its output, but at most two.
        let copies = capacity.min(2);
        let mut group = first.group("g", GroupConfig::earliest())?;
        let mut steps = Vec::new();
        for name in ["1", "2", "3"] {
            let next = broker.create_topic(name, TopicConfig::new().capacity(capacity as usize))?;
            steps.push((group.consumer("m")?, group.output(&next)?));
            group = next.group("g", GroupConfig::earliest())?;
        }
        let mut sink = group.consumer("m")?;

        let result = close_with(&simulator, || {
            ack_one(&mut sink);

            for (consumer, output) in &mut steps {
                let has_room = output.stats().groups[0].unacked + copies <= capacity;
                if has_room && let Ok(batch) = consumer.try_recv(1) {
                    let mut results = vec![0; copies as usize];
                    output.publish_batch(&mut results).unwrap();
                    batch.ack().unwrap();
                }
            }
        });

        result?;
        assert_eq!(group.stats().counters.acked, 10 * copies.pow(3));
    }
    Ok(())
}

#[test]
fn close_gives_up_one_whole_period_after_a_handler_gets_stuck() -> TestResult {
    let backlog = Backlog::in_memory()?;
    let mut run = pin!(backlog.group.consumer("m")?.run(1, async |record| {
        if *record.as_record() == 10 {
            std::future::pending::<()>().await;
        }
        Ok(())
    }));

    let result = close_with(&backlog.simulator, || {
        assert!(run.as_mut().now_or_never().is_none());
    });
    assert_eq!(backlog.elapsed(), secs(4));
    assert_eq!(
        problems(result),
        format!("t/g has 90 unacknowledged records; {GAVE_UP}")
    );
    Ok(())
}

#[test]
fn unread_consumer_is_reported_and_does_not_cut_another_group_short() -> TestResult {
    let backlog = Backlog::in_memory()?;
    let unread = backlog.topic.group("a", GroupConfig::earliest())?;
    let _consumer = unread.consumer("m")?;

    let result = backlog.close_while_reading()?;
    assert_eq!(backlog.elapsed(), 100 * TICK + secs(2));
    assert_eq!(
        problems(result),
        format!("t/a has 100 unacknowledged records; {GAVE_UP}")
    );
    Ok(())
}

#[test]
fn paused_group_gets_one_period() -> TestResult {
    let backlog = Backlog::in_memory()?;
    backlog.group.pause();

    let result = backlog.close_while_reading()?;
    assert_eq!(backlog.elapsed(), secs(2));
    assert_eq!(
        problems(result),
        format!("t/g has 100 unacknowledged records; {GAVE_UP}")
    );
    Ok(())
}

#[test]
fn dead_letters_are_no_progress() -> TestResult {
    let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, millis(600)));
    let backlog = Backlog::new(Backend::Memory, config)?;
    backlog.group.subscribe("m", |_| Err("down".into()))?;

    let problems = problems(backlog.simulator.broker().close());
    assert_eq!(backlog.elapsed(), millis(1800));
    assert!(
        problems.starts_with("t/g has 97 unacknowledged records and 3 dead letters"),
        "{problems}"
    );
    assert!(problems.ends_with(GAVE_UP), "{problems}");
    Ok(())
}

#[test]
fn handler_that_feeds_itself_gets_one_more_backlog_however_many_topics_are_idle() -> TestResult {
    let backlog = Backlog::in_memory()?;
    let broker = backlog.simulator.broker();

    let mut timers = Vec::new();
    for index in 0..20 {
        let idle = broker.create_topic(&format!("idle-{index}"), TopicConfig::<u64>::new())?;
        timers.push(idle.consumer(GroupConfig::latest())?);
    }

    let topic = backlog.topic.clone();
    let member = MemberConfig::new("m").prefetch(1);
    backlog.group.subscribe(member, move |record| {
        let _ = timers[0].recv_timeout(1, TICK);
        topic.publish(*record)?;
        Ok(())
    })?;

    let problems = problems(broker.close());
    assert_eq!(backlog.elapsed(), 2 * (100 * TICK + secs(2)));
    assert_eq!(
        problems,
        format!("t/g has 100 unacknowledged records; {GAVE_UP}")
    );
    Ok(())
}

#[test]
fn slow_lossy_reader_gets_one_period_and_causes_no_error() -> TestResult {
    for overflow in [Overflow::DropOldest(50), Overflow::DropNewest(50)] {
        let backlog = Backlog::new(Backend::Memory, GroupConfig::latest().overflow(overflow))?;

        let result = backlog.close_while_reading()?;
        assert_eq!(backlog.elapsed(), secs(2));
        assert_eq!(result.report().unacked(), 46);
        result?;
    }
    Ok(())
}

#[test]
fn stored_backlog_gets_one_period_and_causes_no_error() -> TestResult {
    let backlog = Backlog::new(Backend::Disk, GroupConfig::earliest())?;

    let result = backlog.close_while_reading()?;
    assert_eq!(backlog.elapsed(), secs(2));
    assert_eq!(result.report().unacked(), 96);
    result?;
    Ok(())
}

#[test]
fn unstored_replay_of_a_durable_topic_gets_one_period_and_is_reported() -> TestResult {
    let backlog = Backlog::new(Backend::Disk, GroupConfig::earliest().ephemeral())?;

    let result = backlog.close_while_reading()?;
    assert_eq!(backlog.elapsed(), secs(2));
    assert_eq!(
        problems(result),
        format!("t/g has 96 unacknowledged records; {GAVE_UP}")
    );
    Ok(())
}

#[test]
fn progress_does_not_extend_an_explicit_timeout() -> TestResult {
    let backlog = Backlog::in_memory()?;
    backlog.subscribe_slowly()?;

    assert_eq!(
        problems(backlog.simulator.broker().close_timeout(secs(3))),
        "t/g has 94 unacknowledged records; the close has given up because of its timeout of 3s"
    );
    Ok(())
}

#[test]
fn longer_idle_timeout_waits_for_a_late_retry() -> TestResult {
    let config = BrokerConfig::new().close_idle_timeout(secs(10));
    let simulator = Simulator::with_config(1, config);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    topic.subscribe(|record| match record.attempt() {
        1 => Err(Failure::retry_after(secs(9), "busy")),
        _ => Ok(()),
    })?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    simulator.broker().close()?;
    assert_eq!(elapsed(&simulator), secs(27));
    Ok(())
}

#[test]
fn second_close_waits_for_as_long_as_the_first() -> TestResult {
    let backlog = Backlog::in_memory()?;
    let mut consumer = backlog.group.consumer("m")?;

    let mut first = pin!(backlog.simulator.broker().close_async().fuse());
    assert!(first.as_mut().now_or_never().is_none());

    let second = close_with(&backlog.simulator, || {
        ack_one(&mut consumer);
        let _ = first.as_mut().now_or_never();
    });
    second?;
    Ok(())
}

#[test]
fn close_from_a_handler_gets_one_period() -> TestResult {
    let backlog = Backlog::in_memory()?;
    let broker = backlog.simulator.broker().clone();
    let commands = broker.create_topic("commands", TopicConfig::<()>::new())?;

    let (send_time, close_time) = mpsc::channel();
    commands.subscribe(move |_| {
        let start = broker.now();
        let _ = broker.close();
        Ok(send_time.send(broker.now().saturating_duration_since(start))?)
    })?;
    commands.publish(())?;

    // The simulator would nest the close in a handler that blocks, so this one waits with retries.
    backlog
        .group
        .subscribe("m", |record| match record.attempt() {
            1 => Err(Failure::retry_after(TICK, "busy")),
            _ => Ok(()),
        })?;

    backlog.simulator.run_until_idle();
    assert_eq!(close_time.try_recv(), Ok(secs(2)));
    Ok(())
}

#[test]
fn close_from_a_panicking_thread_gets_one_period() -> TestResult {
    struct CloseOnDrop<'a>(&'a Broker);

    impl Drop for CloseOnDrop<'_> {
        fn drop(&mut self) {
            let _ = self.0.close();
        }
    }

    let backlog = Backlog::in_memory()?;
    backlog.subscribe_slowly()?;

    let _ = catch_unwind(AssertUnwindSafe(|| {
        let _guard = CloseOnDrop(backlog.simulator.broker());
        panic!("the program has a bug");
    }));
    assert_eq!(backlog.elapsed(), secs(2));
    Ok(())
}

/// Returns a backlog of redriven records, whose dead letters have been passed to a hook.
fn redriven_backlog(config: GroupConfig<u64>) -> Result<Backlog, Error> {
    let backlog = Backlog::new(Backend::Memory, config.on_dead_letter(drop))?;
    let group = &backlog.group;

    let failing = group.subscribe("failing", |_| Err(Failure::reject("invalid")))?;
    failing.unsubscribe(secs(1))?;

    let _ = group.redrive(dead_letter_ids(group))?;
    Ok(backlog)
}

#[test]
fn close_finishes_a_backlog_of_redriven_records() {
    each_order(|order| {
        let backlog = redriven_backlog(GroupConfig::earliest().order(order))?;
        backlog.subscribe_slowly()?;

        backlog.simulator.broker().close()?;
        assert_eq!(backlog.group.stats().dead_letters, 0);
        assert_eq!(backlog.elapsed(), 100 * TICK);
        Ok(())
    });
}

#[test]
fn close_reports_redriven_records_even_if_a_hook_has_had_their_dead_letters() -> TestResult {
    let backlog = redriven_backlog(GroupConfig::earliest())?;

    let problems = problems(backlog.simulator.broker().close());
    assert!(problems.starts_with("t/g has 100 unacknowledged records"));
    Ok(())
}

#[test]
fn close_finishes_what_a_stored_backlog_has_forwarded_to_memory() -> TestResult {
    let backlog = Backlog::new(Backend::Disk, GroupConfig::earliest())?;
    let broker = backlog.simulator.broker();
    let results = broker.create_topic("results", TopicConfig::new().capacity(8))?;
    let sink_group = results.group("sink", GroupConfig::earliest())?;
    let mut sink = sink_group.consumer("m")?;

    let output = backlog.group.output(&results)?;
    let mut forwarder = backlog.group.consumer("m")?;

    let result = close_with(&backlog.simulator, || {
        ack_one(&mut sink);

        while let Ok(batch) = forwarder.try_recv(1) {
            if output.try_publish(0).is_err() {
                return batch.release().unwrap();
            }
            batch.ack().unwrap();
        }
    });
    result?;

    let forwarded = backlog.group.stats().counters.acked;
    assert!(
        forwarded < 100,
        "the close has waited for the stored backlog"
    );
    assert_eq!(sink_group.stats().counters.acked, forwarded);
    Ok(())
}

#[test]
fn idle_member_gets_a_period_to_stop_after_a_lossy_reader_has_used_one() -> TestResult {
    let config = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
    let backlog = Backlog::new(Backend::Memory, config)?;
    let _unread = backlog.group.consumer("m")?;

    // The member leaves when the test drops its task.
    let (executor, tasks) = mpsc::channel();
    let writer = backlog.topic.group("writer", GroupConfig::latest())?;
    writer.subscribe(MemberConfig::new("m").executor(executor), |_| Ok(()))?;

    let result = close_with(&backlog.simulator, || {
        if backlog.elapsed() == secs(3) {
            drop(tasks.try_recv());
        }
    });
    assert_eq!(result.report().running_members, [""; 0]);
    result?;
    Ok(())
}

#[test]
fn close_is_woken_when_the_last_redriven_record_gets_a_late_retry() {
    each_order(|order| {
        let backlog = redriven_backlog(GroupConfig::earliest().order(order))?;
        let mut consumer = backlog.group.consumer("m")?;
        for _ in 0..99 {
            ack_one(&mut consumer);
        }
        let last = consumer.try_recv(1)?;

        let wakeups = Arc::new(CountingWaker::default());
        let waker = Waker::from(wakeups.clone());
        let mut context = Context::from_waker(&waker);
        let mut close = pin!(backlog.simulator.broker().close_async());
        assert!(close.as_mut().poll(&mut context).is_pending());
        assert!(!wakeups.take());

        last.nack(Failure::retry_after(secs(3600), "down"))?;
        assert!(wakeups.take());
        assert!(close.poll(&mut context).is_ready());
        Ok(())
    });
}

//! Push members that share the threads of a `Pool`.

use std::collections::HashSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Barrier, Mutex};
use std::time::{Duration, Instant};
use std::{io, panic, thread};

use ringlog::PublishErrorKind::{Full, WouldDeadlock};
use ringlog::config::presets::mailbox;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::testing::RecordingHandler;
use ringlog::time::ManualClock;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, Overflow, PublishError, Record,
    RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::fixtures::{LiveCounts, with_watchdog};
use crate::support::{CloseResultExt, CountingWaker, TestResult, WATCHDOG, secs, wait_until};

/// Enough subscriptions of one topic for most of them to be woken through a relay.
const MANY: usize = 40;

fn config(pool: Pool) -> BrokerConfig {
    BrokerConfig::new()
        .executor(pool)
        .close_idle_timeout(WATCHDOG)
}

fn pooled_broker(threads: usize) -> Broker {
    Broker::with_config(config(Pool::new(threads).unwrap()))
}

fn manual_broker(pool: Pool) -> (Broker, ManualClock) {
    let clock = ManualClock::new();
    let config = config(pool)
        .clock(clock.clone())
        .close_idle_timeout(Duration::ZERO);
    (Broker::with_config(config), clock)
}

fn topic(broker: &Broker, name: &str, capacity: usize) -> Topic<u64> {
    broker
        .create_topic(
            name,
            TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .capacity(capacity)
                .block_when_full(WATCHDOG),
        )
        .unwrap()
}

fn publish(topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
    values
        .into_iter()
        .for_each(|value| _ = topic.publish(value).unwrap());
}

#[track_caller]
fn next<T>(receiver: &Receiver<T>) -> T {
    receiver.recv_timeout(WATCHDOG).unwrap()
}

fn thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

type Handler = Box<dyn FnMut(Record<'_, u64>) -> Result<(), Failure> + Send>;

/// Returns a handler that reports each value, and then blocks until the sender sends or is dropped.
fn blocking_handler() -> (Handler, Receiver<u64>, Sender<()>) {
    let ((enter, entered), (release, released)) = (mpsc::channel(), mpsc::channel());
    let handler = move |record: Record<'_, u64>| {
        let _ = enter.send(*record);
        let _ = released.recv();
        Ok(())
    };
    (Box::new(handler), entered, release)
}

/// Returns a handler that adds each value to `total` if the values so far are 0, 1, 2 and so on.
fn count_in_order(
    total: &Arc<AtomicU64>,
) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> + Send + use<> {
    let (total, mut expected) = (total.clone(), 0);
    move |record| {
        if *record != expected {
            return Err(Failure::reject("out of order"));
        }
        expected += 1;
        total.fetch_add(1, SeqCst);
        Ok(())
    }
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Makes the calling thread send its name when it exits.
fn report_exit(sender: &Sender<String>) {
    thread_local! {
        static GUARDS: Mutex<Vec<Box<dyn Send>>> = Mutex::default();
    }
    let (sender, name) = (sender.clone(), thread_name());
    let guard = OnDrop(move || _ = sender.send(name.clone()));
    GUARDS.with(|guards| guards.lock().unwrap().push(Box::new(guard)));
}

#[test]
fn invalid_thread_counts_are_refused() {
    let error = Pool::new(0).unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid threads: a pool needs at least one thread"
    );
    let result = Pool::with_max_threads(2, 1);
    assert!(matches!(
        result,
        Err(Error::InvalidConfig {
            field: "max_threads",
            ..
        })
    ));
}

#[test]
fn as_many_handlers_run_at_once_as_the_pool_has_threads() -> TestResult {
    let broker = pooled_broker(3);
    let events = topic(&broker, "events", 4);
    let (barrier, (sender, names)) = (Arc::new(Barrier::new(3)), mpsc::channel());
    for _ in 0..9 {
        let (barrier, sender) = (barrier.clone(), sender.clone());
        events.subscribe(move |_| {
            barrier.wait();
            Ok(sender.send(thread_name())?)
        })?;
    }
    events.publish(0)?;
    let names: HashSet<_> = (0..9).map(|_| next(&names)).collect();
    assert_eq!(
        names,
        (0..3)
            .map(|index| format!("ringlog-pool-{index}"))
            .collect()
    );
    Ok(())
}

#[test]
fn member_config_overrides_the_default_executor() -> TestResult {
    let broker = pooled_broker(1);
    let events = topic(&broker, "events", 4);
    let (sender, names) = mpsc::channel();
    let member = MemberConfig::new("m").executor(ringlog::executor::Threads);
    let group = events.group("g", GroupConfig::latest())?;
    group.subscribe(member, move |_| Ok(sender.send(thread_name())?))?;
    events.publish(0)?;
    assert_eq!(next(&names), "g-events-m");
    Ok(())
}

// B-E9, C-30
#[test]
fn subscriptions_see_one_order_and_never_run_on_two_threads_at_once() -> TestResult {
    for capacity in [1, 3, 1000] {
        let broker = pooled_broker(4);
        let events = topic(&broker, "events", capacity);
        let mut logs = Vec::new();
        for _ in 0..MANY {
            let log = Arc::new(Mutex::new(Vec::new()));
            logs.push(log.clone());
            events.subscribe(move |record| {
                let mut log = log
                    .try_lock()
                    .map_err(|_| Failure::reject("concurrent calls"))?;
                log.push(*record);
                Ok(())
            })?;
        }
        thread::scope(|scope| {
            scope.spawn(|| publish(&events, 0..50));
            scope.spawn(|| publish(&events, 50..100));
        });
        assert!(broker.close().report().is_drained());
        let first = logs[0].lock().unwrap().clone();
        let (low, high): (Vec<u64>, Vec<u64>) = first.iter().partition(|&&value| value < 50);
        assert_eq!([low, high].concat(), Vec::from_iter(0..100));
        assert!(logs.iter().all(|log| *log.lock().unwrap() == first));
    }
    Ok(())
}

// Each round begins while the subscriptions are on their way to sleep.
#[test]
fn two_pools_on_one_topic_lose_no_wakeup() -> TestResult {
    let (broker, total) = (pooled_broker(2), Arc::default());
    let config = TopicConfig::<u64>::new().capacity(4);
    let (single, mut producer) = broker.create_single_producer("single", config)?;
    let multi = topic(&broker, "multi", 4);
    let other = MemberConfig::new("m").executor(Pool::new(1)?);
    for topic in [&single, &multi] {
        for index in 0..MANY / 2 {
            topic.subscribe(count_in_order(&total))?;
            let group = topic.group(&index.to_string(), GroupConfig::latest())?;
            group.subscribe(other.clone(), count_in_order(&total))?;
        }
    }
    for value in 0..30 {
        producer.publish(value)?;
        multi.publish(value)?;
        wait_until(|| total.load(SeqCst) == (value + 1) * 2 * MANY as u64);
    }
    Ok(())
}

#[test]
fn blocked_handler_stalls_no_other_subscription() -> TestResult {
    for position in [0, MANY] {
        let (broker, total) = (pooled_broker(2), Arc::default());
        let events = topic(&broker, "events", 16);
        let subscribe = |_| events.subscribe(count_in_order(&total)).map(drop);
        let (handler, entered, _release) = blocking_handler();
        (0..position).try_for_each(subscribe)?;
        events.subscribe(handler)?;
        (position..MANY).try_for_each(subscribe)?;
        events.publish(0)?;
        next(&entered);
        for value in 1..10 {
            events.publish(value)?;
            wait_until(|| total.load(SeqCst) == (value + 1) * MANY as u64);
        }
    }
    Ok(())
}

#[test]
fn blocked_destructor_stalls_no_other_subscription() -> TestResult {
    let broker = pooled_broker(2);
    let (deleted, events) = (topic(&broker, "deleted", 4), topic(&broker, "events", 4));
    let ((enter, entered), (_release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    let guard = OnDrop(move || _ = (enter.send(thread_name()), released.recv()));
    deleted.subscribe(move |_| Ok(_ = &guard))?;
    broker.delete_topic("deleted")?;
    assert!(next(&entered).starts_with("ringlog-pool-"));
    let total = Arc::default();
    events.subscribe(count_in_order(&total))?;
    publish(&events, 0..10);
    wait_until(|| total.load(SeqCst) == 10);
    Ok(())
}

#[test]
fn turn_ends_after_two_batches_if_another_task_is_waiting() -> TestResult {
    let broker = pooled_broker(1);
    let (handler, entered, release) = blocking_handler();
    let first = topic(&broker, "first", 1);
    first.subscribe(handler)?;
    first.publish(0)?;
    next(&entered);

    let (events, (sender, calls)) = (topic(&broker, "events", 8), mpsc::channel());
    publish(&events, 0..6);
    for name in ["a", "b", "c"] {
        let (member, sender) = (MemberConfig::new("m").prefetch(1), sender.clone());
        let group = events.group(name, GroupConfig::earliest())?;
        group.subscribe(member, move |_| Ok(sender.send(name)?))?;
    }
    drop(release);
    assert_eq!(
        (0..18).map(|_| next(&calls)).collect::<String>(),
        "aabbcc".repeat(3)
    );
    Ok(())
}

/// Subscribes a busy member whose calls from `first_slow` on take a millisecond each. One of its
/// calls, `arrival`, publishes a record for a second member. Returns the number of further calls
/// for which that record waits.
fn calls_before_another_member(
    config: GroupConfig<u64>,
    member: MemberConfig,
    first_slow: u64,
    arrival: u64,
) -> u64 {
    const BACKLOG: u64 = 200;

    let (broker, clock) = manual_broker(Pool::new(1).unwrap());
    let (sender, calls) = mpsc::channel();

    let quiet = topic(&broker, "quiet", 1);
    let report = sender.clone();
    quiet.subscribe(move |_| Ok(report.send(None)?)).unwrap();

    let busy = broker
        .create_topic("busy", TopicConfig::<u64>::new().key(|v| v))
        .unwrap();
    publish(&busy, 0..BACKLOG);
    let handler = move |record: Record<'_, u64>| {
        if *record == arrival {
            quiet.publish(0)?;
        }
        if *record >= first_slow {
            clock.advance(Duration::from_millis(1));
        }
        Ok(sender.send(Some((*record, record.attempt(), record.gap())))?)
    };
    busy.group("g", config)
        .unwrap()
        .subscribe(member, handler)
        .unwrap();

    // The end of a turn must not reorder, repeat or fail a record.
    let calls = Vec::from_iter((0..=BACKLOG).map(|_| next(&calls)));
    assert!(
        calls
            .iter()
            .flatten()
            .copied()
            .eq((0..BACKLOG).map(|value| (value, 1, 0)))
    );

    calls.iter().position(Option::is_none).unwrap() as u64 - arrival - 1
}

#[test]
fn slow_handler_ends_its_turn_within_a_batch() {
    let member = MemberConfig::new("m");
    let cases = [
        (GroupConfig::earliest(), member.clone()),
        (
            GroupConfig::earliest().order(DeliveryOrder::Shared),
            member.clone(),
        ),
        (
            GroupConfig::earliest().overflow(Overflow::DropOldest(500)),
            member.clone().prefetch(100),
        ),
        (
            GroupConfig::earliest().order(DeliveryOrder::Shared),
            member.clone().prefetch(100),
        ),
        (
            GroupConfig::earliest().order(DeliveryOrder::Key),
            member.prefetch(100),
        ),
    ];

    for (config, member) in cases {
        for arrival in [0, 1, 37, 99] {
            let calls = calls_before_another_member(config.clone(), member.clone(), 0, arrival);
            assert!(
                calls <= 2,
                "{config:?}: the record waited for {calls} calls"
            );
        }
    }
}

#[test]
fn slow_batch_handler_ends_its_turn_after_one_call() -> TestResult {
    let (broker, clock) = manual_broker(Pool::new(1)?);
    let (sender, calls) = mpsc::channel();

    let quiet = topic(&broker, "quiet", 8);
    let report = sender.clone();
    quiet.subscribe(move |_| Ok(report.send('q')?))?;

    let busy = topic(&broker, "busy", 8);
    publish(&busy, 0..8);
    let member = MemberConfig::new("m").prefetch(2);
    busy.group("g", GroupConfig::earliest())?
        .subscribe_batch(member, move |_| {
            quiet.publish(0)?;
            clock.advance(Duration::from_millis(1));
            Ok(sender.send('b')?)
        })?;

    assert_eq!(
        (0..8).map(|_| next(&calls)).collect::<String>(),
        "bq".repeat(4)
    );
    Ok(())
}

#[test]
fn handler_that_becomes_slow_ends_its_turn_within_eight_calls() {
    for first_slow in [1, 5, 50, 57] {
        let member = MemberConfig::new("m");
        let calls = calls_before_another_member(GroupConfig::earliest(), member, first_slow, 0);

        // Fast calls do not end the turn.
        assert!(
            (first_slow..first_slow + 8).contains(&calls),
            "{calls} for {first_slow}"
        );
    }
}

#[test]
fn handlers_that_keep_waking_each_other_starve_no_other_subscription() -> TestResult {
    let (broker, total) = (pooled_broker(1), Arc::default());
    let [ping, pong, looping, events] =
        ["ping", "pong", "looping", "events"].map(|name| topic(&broker, name, 4));
    let stop = Arc::new(AtomicBool::new(false));
    for (from, to) in [(&ping, &pong), (&pong, &ping), (&looping, &looping)] {
        let (to, stop) = (to.clone(), stop.clone());
        from.subscribe(move |_| Ok(_ = stop.load(SeqCst) || to.publish(0).is_ok()))?;
    }
    (0..MANY).try_for_each(|_| events.subscribe(count_in_order(&total)).map(drop))?;
    ping.publish(0)?;
    looping.publish(0)?;
    publish(&events, 0..20);
    wait_until(|| total.load(SeqCst) == 20 * MANY as u64);
    stop.store(true, SeqCst);
    Ok(())
}

#[test]
fn panics_in_a_handler_a_hook_and_a_destructor_end_no_thread() -> TestResult {
    let fail = || panic::resume_unwind(Box::new("injected"));
    let broker = Broker::with_config(config(Pool::with_max_threads(1, 1)?));
    let events = topic(&broker, "events", 4);
    let config = GroupConfig::latest().retry(RetryPolicy::immediate(2));
    let group = events.group("g", config.on_dead_letter(move |_| fail()))?;
    let guard = OnDrop(fail);
    let subscription = group.subscribe("m", move |_| {
        let _owned_by_handler = &guard;
        fail();
        Ok(())
    })?;
    publish(&events, 0..3);
    subscription.unsubscribe(WATCHDOG)?;
    assert_eq!(group.delete().unwrap().counters.dead_lettered, 3);

    let (sender, names) = mpsc::channel();
    events.subscribe(move |_| Ok(sender.send(thread_name())?))?;
    events.publish(3)?;
    assert_eq!(next(&names), "ringlog-pool-0");
    Ok(())
}

#[test]
fn threads_exit_when_the_handles_are_dropped_and_the_members_have_stopped() -> TestResult {
    let (broker, pool, counts) = (Broker::new(), Pool::new(2)?, LiveCounts::new(1));
    let events = broker.create_topic("events", TopicConfig::new())?;
    let (barrier, (sender, exits)) = (Arc::new(Barrier::new(2)), mpsc::channel());
    let total = Arc::new(AtomicU64::new(0));
    for index in 0..MANY {
        let (barrier, sender, total) = (barrier.clone(), sender.clone(), total.clone());
        let group = events.group(&index.to_string(), GroupConfig::latest())?;
        group.subscribe(MemberConfig::new("m").executor(pool.clone()), move |_| {
            if total.fetch_add(1, SeqCst) < 2 {
                report_exit(&sender);
                barrier.wait();
            }
            Ok(())
        })?;
    }
    drop(pool);
    events.publish(counts.track(0))?;
    assert!(broker.close_timeout(WATCHDOG).report().is_drained());
    assert_eq!(total.load(SeqCst), MANY as u64);
    assert_ne!(next(&exits), next(&exits));
    drop((events, broker));
    counts.assert_all_dropped_once();
    assert_eq!(Arc::strong_count(&total), 1);
    Ok(())
}

#[test]
fn handler_can_drop_its_own_pool_broker_and_subscription() -> TestResult {
    let (broker, pool) = (Broker::new(), Pool::new(1)?);
    let events = topic(&broker, "events", 4);
    let ((give, owned), (sender, exits)) = (mpsc::channel(), mpsc::channel());
    let group = events.group("g", GroupConfig::latest())?;
    let subscription =
        group.subscribe(MemberConfig::new("m").executor(pool.clone()), move |_| {
            report_exit(&sender);
            drop(owned.recv()?);
            Ok(())
        })?;
    events.publish(0)?;
    give.send((pool, broker, subscription)).unwrap();
    assert_eq!(next(&exits), "ringlog-pool-0");
    assert_eq!(group.stats().counters.acked, 1);
    Ok(())
}

#[test]
fn payload_of_one_mebibyte_fits_the_stack_and_a_larger_one_is_refused() {
    const SIZE: usize = 1 << 20;
    let test = || {
        let broker = pooled_broker(1);
        let large = broker.create_topic("large", TopicConfig::<[u8; SIZE]>::new().capacity(1))?;
        let group = large.group("g", GroupConfig::latest())?;
        group.subscribe("m", |record| {
            let copy = std::hint::black_box(*record.value());
            Err(Failure::reject(copy[SIZE - 1].to_string()))
        })?;
        large.publish([7; SIZE])?;
        broker.drain(WATCHDOG).unwrap();
        assert_eq!(group.stats().counters.dead_lettered, 1);

        let config = TopicConfig::<[u8; SIZE + 1]>::new().capacity(1);
        let larger = broker.create_topic("larger", config)?;
        let Err(Error::Spawn(error)) = larger.subscribe(|_| Ok(())) else {
            panic!("accepted")
        };
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        assert!(larger.group_names().is_empty());
        TestResult::Ok(())
    };
    thread::Builder::new()
        .stack_size(64 * SIZE)
        .spawn(test)
        .unwrap()
        .join()
        .unwrap()
        .unwrap();
}

mod timers {
    use super::*;

    /// Subscribes a handler that fails each record once, asking for a retry after `value` seconds.
    /// Returns the values of the retries.
    fn retry_after_value(topic: &Topic<u64>, name: &str) -> Receiver<u64> {
        let (sender, retries) = mpsc::channel();
        let config = GroupConfig::latest().retry(RetryPolicy::immediate(2));
        let handler = move |record: Record<'_, u64>| match record.attempt() {
            1 => Err(Failure::retry_after(secs(*record), "first attempt")),
            _ => Ok(sender.send(*record)?),
        };
        topic
            .group(name, config)
            .unwrap()
            .subscribe("m", handler)
            .unwrap();
        retries
    }

    /// Returns once the only thread of the broker's pool has finished the turns that were due.
    fn finish_turns(broker: &Broker) {
        let (marker, (sender, calls)) = (topic(broker, "marker", 1), mpsc::channel());
        marker.subscribe(move |_| Ok(sender.send(())?)).unwrap();
        for _ in 0..3 {
            marker.publish(0).unwrap();
            next(&calls);
        }
        broker.delete_topic("marker").unwrap();
    }

    #[test]
    fn backoff_follows_the_clock_of_each_broker() -> TestResult {
        let pool = Pool::new(1)?;
        let brokers = [(); 2].map(|()| manual_broker(pool.clone()));
        let retries = brokers.each_ref().map(|(broker, clock)| {
            let events = topic(broker, "events", 4);
            let retries = retry_after_value(&events, "g");
            publish(&events, [10]);
            clock.wait_for_sleepers(1);
            retries
        });
        for ((broker, clock), retries) in brokers.iter().zip(retries) {
            clock.advance(secs(9));
            finish_turns(broker);
            assert!(retries.try_recv().is_err());
            clock.advance(secs(1));
            assert_eq!(next(&retries), 10);
        }
        Ok(())
    }

    #[test]
    fn earlier_backoff_of_another_partition_does_not_cancel_a_later_one() -> TestResult {
        let (broker, clock) = manual_broker(Pool::new(1)?);
        let events = broker.create_topic("events", TopicConfig::new().partitions(2))?;
        let retries = retry_after_value(&events, "g");
        for (partition, delay) in [(0, 20), (1, 10)] {
            events.publish_to(partition, delay)?;
            finish_turns(&broker);
        }
        for delay in [10, 20] {
            clock.advance(secs(10));
            assert_eq!(next(&retries), delay);
        }
        Ok(())
    }

    #[test]
    fn record_published_during_a_backoff_follows_the_retry() -> TestResult {
        let (broker, clock) = manual_broker(Pool::new(1)?);
        let events = topic(&broker, "events", 4);
        let retries = retry_after_value(&events, "g");
        events.publish(10)?;
        clock.wait_for_sleepers(1);
        events.publish(0)?;
        clock.advance(secs(10));
        assert_eq!([next(&retries), next(&retries)], [10, 0]);
        Ok(())
    }

    #[test]
    fn blocked_handler_delays_no_retry() -> TestResult {
        let (broker, clock) = manual_broker(Pool::new(2)?);
        let events = topic(&broker, "events", 4);
        let (handler, entered, _release) = blocking_handler();
        events.subscribe(handler)?;
        let retries = retry_after_value(&events, "g");
        events.publish(10)?;
        next(&entered);
        clock.wait_for_sleepers(1);
        clock.advance(secs(10));
        assert_eq!(next(&retries), 10);
        Ok(())
    }

    #[test]
    fn lease_expires_while_every_pool_thread_is_blocked() -> TestResult {
        let (broker, clock) = manual_broker(Pool::new(1)?);
        let events = topic(&broker, "events", 4);
        let group = events.group("g", GroupConfig::latest().lease(secs(10)))?;
        let (handler, entered, _release) = blocking_handler();
        group.subscribe("blocked", handler)?;
        events.publish(0)?;
        next(&entered);
        clock.advance(secs(10));
        wait_until(|| group.stats().members[0].stalled);
        Ok(())
    }

    #[test]
    fn partition_of_a_blocked_member_moves_to_another_and_returns() -> TestResult {
        let (broker, clock) = manual_broker(Pool::new(2)?);
        let events = topic(&broker, "events", 4);
        let config = GroupConfig::latest()
            .lease(secs(10))
            .retry(RetryPolicy::immediate(5));
        let group = events.group("g", config)?;
        let ((handler, entered, release), other) = (blocking_handler(), RecordingHandler::new());
        group.subscribe("blocked", handler)?;
        group.subscribe("other", other.handler())?;
        publish(&events, 0..2);
        assert_eq!(next(&entered), 0);
        clock.advance(secs(10));
        wait_until(|| group.lag().unwrap() == 0);
        assert_eq!(other.payloads(), [0, 1]);

        drop(release);
        wait_until(|| group.stats().members[0].partitions == [0]);
        events.publish(2)?;
        assert_eq!(next(&entered), 2);
        wait_until(|| group.lag().unwrap() == 0);
        assert_eq!(group.stats().counters.acked, 3);
        Ok(())
    }
}

mod blocking_calls {
    use super::*;

    #[test]
    fn stages_on_one_thread_wait_for_each_other() -> TestResult {
        for strategy in [
            WaitStrategy::Park,
            WaitStrategy::Adaptive,
            WaitStrategy::Yield,
        ] {
            let broker = Broker::with_config(config(Pool::new(1)?).wait_strategy(strategy));
            let topics = [("a", 64), ("b", 1), ("c", 1)].map(|(n, size)| topic(&broker, n, size));
            publish(&topics[0], 0..20);
            let total = Arc::default();
            topics[2].subscribe(count_in_order(&total))?;
            for index in [1, 0] {
                let group = topics[index].group("stage", GroupConfig::earliest())?;
                let output = group.output(&topics[index + 1])?;
                group.subscribe("m", move |record| Ok(_ = output.publish(*record)?))?;
            }
            assert!(broker.close().report().is_drained());
            assert_eq!(total.load(SeqCst), 20);
        }
        Ok(())
    }

    #[test]
    fn last_thread_fails_to_wait_at_the_limit() -> TestResult {
        let broker = Broker::with_config(config(Pool::with_max_threads(1, 3)?));
        let (input, full) = (topic(&broker, "input", 4), topic(&broker, "full", 1));
        let mut consumer = full.group("g", GroupConfig::latest())?.consumer("m")?;
        full.publish(0)?;
        let (sender, results) = mpsc::channel();
        for index in 0..5 {
            let group = input.group(&index.to_string(), GroupConfig::latest())?;
            let (output, sender) = (group.output(&full)?, sender.clone());
            group.subscribe("m", move |_| Ok(sender.send(output.publish(0))?))?;
        }
        input.publish(0)?;
        for _ in 0..3 {
            assert!(matches!(
                next(&results),
                Err(PublishError {
                    kind: Full { .. },
                    ..
                })
            ));
        }
        for _ in 0..2 {
            consumer.recv_timeout(1, WATCHDOG)?.ack()?;
            next(&results)?;
        }
        Ok(())
    }

    #[test]
    fn handler_can_close_on_the_only_thread() -> TestResult {
        let (broker, total) = (pooled_broker(1), Arc::default());
        let (control, events) = (topic(&broker, "control", 1), topic(&broker, "events", 8));
        events.subscribe(count_in_order(&total))?;
        let ((sender, results), handle) = (mpsc::channel(), broker.clone());
        control.subscribe(move |_| {
            publish(&events, 0..16);
            Ok(sender.send(handle.close().report().running_members.len())?)
        })?;
        control.publish(0)?;
        assert_eq!((next(&results), total.load(SeqCst)), (1, 16));
        Ok(())
    }

    // C-23
    #[test]
    fn handler_publishes_to_its_own_topic_until_that_would_deadlock() -> TestResult {
        let broker = pooled_broker(1);
        let (events, (sender, results)) = (topic(&broker, "events", 3), mpsc::channel());
        let own = events.clone();
        events.subscribe(move |record| match *record {
            0 => Ok(sender.send([1, 2, 3].map(|value| own.publish(value)))?),
            _ => Ok(()),
        })?;
        events.publish(0)?;
        assert!(matches!(
            next(&results),
            [
                Ok(_),
                Ok(_),
                Err(PublishError {
                    kind: WouldDeadlock { .. },
                    ..
                })
            ]
        ));
        Ok(())
    }

    // The consumer must not depend on the pool that it was first used on.
    #[test]
    fn consumer_used_in_a_handler_is_woken_while_the_pool_is_blocked() -> TestResult {
        let broker = pooled_broker(1);
        let (control, events) = (topic(&broker, "control", 1), topic(&broker, "events", 4));
        (0..MANY).try_for_each(|_| events.subscribe(|_| Ok(())).map(drop))?;
        let group = events.group("g", GroupConfig::latest())?;
        let ((sender, consumers), (_release, released)) = (mpsc::channel(), mpsc::channel::<()>());
        control.subscribe(move |_| {
            let mut consumer = group.consumer("m")?;
            assert!(consumer.try_recv(1).is_err());
            sender.send(consumer).unwrap();
            Ok(_ = released.recv())
        })?;
        control.publish(0)?;
        let (mut consumer, waker) = (next(&consumers), Arc::<CountingWaker>::default());
        assert!(waker.poll(&mut consumer).is_pending());
        events.publish(0)?;
        assert!(waker.take());
        Ok(())
    }
}

mod orders {
    use super::*;

    #[test]
    fn shared_and_key_order_deliver_each_record_once() -> TestResult {
        const KEYS: u64 = 5;
        for (order, capacity) in [DeliveryOrder::Shared, DeliveryOrder::Key]
            .map(|o| [(o, 2), (o, 64)])
            .concat()
        {
            let broker = pooled_broker(3);
            let config = TopicConfig::<u64>::new()
                .capacity(capacity)
                .block_when_full(WATCHDOG);
            let events = broker.create_topic("events", config.key_with(|value| value % KEYS))?;
            let config = GroupConfig::latest()
                .order(order)
                .retry(RetryPolicy::immediate(2));
            let group = events.group("g", config)?;
            let by_key = Arc::<[Mutex<Vec<u64>>; KEYS as usize]>::default();
            for member in 0..20 {
                let by_key = by_key.clone();
                group.subscribe(MemberConfig::new(member.to_string()), move |record| {
                    let values = &by_key[(*record % KEYS) as usize];
                    let mut values = match order {
                        DeliveryOrder::Key => {
                            values.try_lock().map_err(|_| Failure::reject("busy key"))?
                        }
                        _ => values.lock().unwrap(),
                    };
                    if *record % 7 == 0 && record.attempt() == 1 {
                        return Err("first attempt".into());
                    }
                    values.push(*record);
                    Ok(())
                })?;
            }
            publish(&events, 0..100);
            assert!(broker.close().report().is_drained());
            for (key, values) in (0..).zip(&*by_key) {
                let mut values = values.lock().unwrap();
                if order == DeliveryOrder::Shared {
                    values.sort();
                }
                assert_eq!(*values, Vec::from_iter((key..100).step_by(KEYS as usize)));
            }
        }
        Ok(())
    }

    #[test]
    fn blocked_handler_keeps_only_its_record_until_the_lease_expires() -> TestResult {
        for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
            let (broker, clock) = manual_broker(Pool::new(2)?);
            let events = broker.create_topic("events", TopicConfig::<u64>::new().key(|v| v))?;
            let config = GroupConfig::latest().order(order).lease(secs(10));
            let group = events.group("g", config.retry(RetryPolicy::immediate(2)))?;
            let (handler, entered, release) = blocking_handler();
            let blocked = group.subscribe("blocked", handler)?;
            publish(&events, 0..4);
            assert_eq!(next(&entered), 0);
            let other = RecordingHandler::new();
            group.subscribe("other", other.handler())?;
            wait_until(|| group.stats().counters.acked == 3);
            clock.advance(secs(10));
            wait_until(|| group.lag().unwrap() == 0);
            assert_eq!(other.payloads(), [1, 2, 3, 0]);
            drop(release);
            blocked.stop();
            assert_eq!(group.stats().counters.acked, 4);
        }
        Ok(())
    }
}

mod overflow {
    use super::*;

    #[test]
    fn policy_applies_to_a_blocked_handler_and_others_receive_everything() -> TestResult {
        for (overflow, accepted, expected) in [
            (Overflow::Block(2), 3, [1, 2]),
            (Overflow::DropOldest(2), 6, [4, 5]),
            (Overflow::DropNewest(2), 6, [1, 2]),
        ] {
            let (broker, total) = (pooled_broker(2), Arc::default());
            let events = topic(&broker, "events", 8);
            (0..MANY).try_for_each(|_| events.subscribe(count_in_order(&total)).map(drop))?;
            let (handler, entered, release) = blocking_handler();
            let blocked = events.subscribe_with_config(mailbox::group(overflow), handler)?;
            events.publish(0)?;
            next(&entered);
            let published = (1..6).take_while(|&value| events.try_publish(value).is_ok());
            assert_eq!(1 + published.count() as u64, accepted);
            wait_until(|| total.load(SeqCst) == accepted * MANY as u64);
            drop(release);
            blocked.unsubscribe(WATCHDOG)?;
            assert_eq!(Vec::from_iter(entered), expected);
            assert_eq!(blocked.stats().counters.dropped, accepted - 3);
        }
        Ok(())
    }

    #[test]
    fn every_record_is_delivered_in_order_or_counted_as_dropped() -> TestResult {
        let broker = pooled_broker(2);
        let events = topic(&broker, "events", 8);
        let policies = [
            Overflow::Block(2),
            Overflow::DropOldest(2),
            Overflow::DropNewest(2),
        ];
        let mut subscribers = Vec::new();
        for overflow in policies.repeat(7) {
            let (seen, config) = (RecordingHandler::new(), mailbox::group(overflow));
            subscribers.push((
                overflow,
                events.subscribe_with_config(config, seen.handler())?,
                seen,
            ));
        }
        publish(&events, 0..100);
        for (overflow, subscription, seen) in subscribers {
            subscription.unsubscribe(WATCHDOG)?;
            let (values, dropped) = (seen.payloads(), subscription.stats().counters.dropped);
            assert!(
                values.is_sorted_by(|a, b| a < b),
                "{overflow:?}: {values:?}"
            );
            assert_eq!(values.len() as u64 + dropped, 100, "{overflow:?}");
            assert!(dropped == 0 || overflow != Overflow::Block(2));
        }
        Ok(())
    }
}

#[test]
fn joins_leaves_pauses_and_seeks_lose_no_record() {
    with_watchdog(WATCHDOG, || {
        const RECORDS: u64 = 2_000;
        let broker = pooled_broker(3);
        let config = TopicConfig::<u64>::new()
            .retention(RetentionPolicy::Recent)
            .partitions(4)
            .capacity(8)
            .block_when_full(WATCHDOG);
        let events = broker.create_topic("events", config.key(|value| value))?;
        let group = events.group("g", GroupConfig::earliest())?;
        let seen = RecordingHandler::new();
        group.subscribe_per_partition("permanent", |_| seen.handler())?;
        thread::scope(|scope| {
            let publisher = scope.spawn(|| publish(&events, 0..RECORDS));
            for round in (0..50).take_while(|_| !publisher.is_finished()) {
                // The subscriptions create a relay, and then remove it again.
                let count = if round % 10 == 0 { 20 } else { 0 };
                let extra: Vec<_> = (0..count).map(|_| events.subscribe(|_| Ok(()))).collect();
                let member = group.subscribe("temporary", seen.handler())?;
                group.pause();
                group.seek(round % 4, StartAt::Earliest)?;
                group.resume();
                member.stop();
                extra
                    .into_iter()
                    .for_each(|subscription| subscription.unwrap().stop());
            }
            TestResult::Ok(())
        })?;
        assert!(broker.close().report().is_drained());
        assert_eq!(
            HashSet::<u64>::from_iter(seen.payloads()),
            (0..RECORDS).collect()
        );
        assert!(group.stats().is_consistent());
        Ok(())
    });
}

mod scale {
    use super::*;

    const SUBSCRIPTIONS: usize = if cfg!(debug_assertions) {
        2_000
    } else {
        100_000
    };
    const RECORDS: u64 = 3;

    /// Spreads the subscriptions over `topics` topics, and unsubscribes a tenth of them before
    /// the broker closes. Run with `--nocapture` to see the times.
    fn deliver_on_two_threads(
        topics: usize,
        topic_config: TopicConfig<u64>,
        group_config: GroupConfig<u64>,
    ) -> TestResult {
        let mut start = Instant::now();
        let mut report = |phase| {
            println!("{phase}: {:.1?}", start.elapsed());
            start = Instant::now();
        };
        let (broker, total) = (pooled_broker(2), Arc::default());
        let create = |index: usize| broker.create_topic(&index.to_string(), topic_config.clone());
        let topics = (0..topics).map(create).collect::<Result<Vec<_>, _>>()?;
        report("create");
        let subscribe = |topic: &Topic<u64>| {
            topic.subscribe_with_config(group_config.clone(), count_in_order(&total))
        };
        let subscriptions = topics.iter().cycle().take(SUBSCRIPTIONS).map(subscribe);
        let subscriptions = subscriptions.collect::<Result<Vec<_>, _>>()?;
        report("subscribe");
        for value in 0..RECORDS {
            topics.iter().for_each(|topic| publish(topic, [value]));
            report("publish");
            broker.drain(WATCHDOG).unwrap();
            report("drain");
            assert_eq!(total.load(SeqCst), (value + 1) * SUBSCRIPTIONS as u64);
        }
        subscriptions[..SUBSCRIPTIONS / 10]
            .iter()
            .try_for_each(|s| s.unsubscribe(WATCHDOG))?;
        report("unsubscribe");
        let closed = broker.close().into_report();
        report("close");
        assert!(closed.is_drained() && closed.running_members.is_empty());
        assert_eq!(Arc::strong_count(&total), 1);
        drop((subscriptions, topics, broker));
        report("drop");
        Ok(())
    }

    #[test]
    fn one_default_topic() -> TestResult {
        deliver_on_two_threads(1, TopicConfig::new(), GroupConfig::latest())
    }

    #[test]
    fn default_topic_each() -> TestResult {
        deliver_on_two_threads(SUBSCRIPTIONS, TopicConfig::new(), GroupConfig::latest())
    }

    #[test]
    fn one_mailbox_topic() -> TestResult {
        deliver_on_two_threads(1, mailbox::topic(), mailbox::group(Overflow::Block(1024)))
    }

    #[test]
    fn mailbox_topic_each() -> TestResult {
        let group = mailbox::group(Overflow::Block(1024));
        deliver_on_two_threads(SUBSCRIPTIONS, mailbox::topic(), group)
    }
}

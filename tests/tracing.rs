//! The events and spans of the `tracing` feature.
//!
//! `tracing` caches the interest in each callsite for the whole process, and some events come from
//! other threads. These tests therefore share one global subscriber, and run one at a time.
#![cfg(not(ringlog_loom))]

mod traces;

use std::fmt::{Debug, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use std::{future, iter, mem, thread};

use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, CloseError, DeliveryOrder, Failure, GroupConfig, Overflow, RetryPolicy, StartAt, Topic,
    TopicConfig,
};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};

type TestResult = Result<(), ringlog::Error>;
type Hook = Arc<dyn Fn(&str) + Send + Sync>;

const WATCHDOG: Duration = Duration::from_secs(60);
const LEASE: Duration = Duration::from_secs(10);
const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Shared,
    DeliveryOrder::Key,
];

struct State {
    /// The prefix of the enabled targets.
    target: &'static str,
    lines: Vec<String>,
    /// Runs after each line is recorded.
    hook: Option<Hook>,
}

static STATE: Mutex<State> = Mutex::new(State {
    target: "none",
    lines: Vec::new(),
    hook: None,
});

fn record(line: String) {
    let mut state = STATE.lock().unwrap();
    state.lines.push(line.clone());
    let hook = state.hook.clone();
    drop(state);
    hook.inspect(|hook| hook(&line));
}

/// Records a line of text for each event and each change of a span.
struct Recorder;

fn write_field(line: &mut String) -> impl FnMut(&Field, &dyn Debug) {
    move |field, value| match field.name() {
        "message" => write!(line, " {value:?}:").unwrap(),
        name => write!(line, " {name}={}", format!("{value:?}").trim_matches('"')).unwrap(),
    }
}

impl Subscriber for Recorder {
    fn register_callsite(&self, _: &Metadata<'_>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        assert_ne!(thread::current().name(), Some("ringlog-timer"));
        metadata.target().starts_with(STATE.lock().unwrap().target)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut write_field(&mut line));
        record(line);
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut line = format!("{} {}:", span.metadata().level(), span.metadata().name());
        span.record(&mut write_field(&mut line));
        record(line);
        Id::from_u64(1)
    }

    fn enter(&self, _: &Id) {
        record("enter".into());
    }

    fn exit(&self, _: &Id) {
        record("exit".into());
    }

    fn try_close(&self, _: Id) -> bool {
        record("close".into());
        true
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}
}

/// Exclusive use of the subscriber.
struct Capture {
    _turn: MutexGuard<'static, ()>,
}

impl Capture {
    fn new(target: &'static str) -> Self {
        static INSTALL: Once = Once::new();
        static TURN: Mutex<()> = Mutex::new(());
        INSTALL.call_once(|| tracing::subscriber::set_global_default(Recorder).unwrap());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = State {
            target,
            lines: Vec::new(),
            hook: None,
        };
        let previous = mem::replace(&mut *STATE.lock().unwrap(), previous);
        drop(previous);
        Self { _turn }
    }

    fn set_hook(&self, hook: impl Fn(&str) + Send + Sync + 'static) {
        STATE.lock().unwrap().hook = Some(Arc::new(hook));
    }

    fn take(&self) -> Vec<String> {
        mem::take(&mut STATE.lock().unwrap().lines)
    }

    /// Checks the lines since the last call. `@` stands for `topic=t group=g partition=0`.
    #[track_caller]
    fn expect(&self, lines: &[&str]) {
        let expand = |line: &&str| line.replace('@', "topic=t group=g partition=0");
        assert_eq!(self.take(), lines.iter().map(expand).collect::<Vec<_>>());
    }
}

fn topic(broker: &Broker, config: TopicConfig<u64>) -> Topic<u64> {
    broker
        .create_topic("t", config.key_with(|value| *value))
        .unwrap()
}

fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn dead_letter_is_reported_once_it_is_stored() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::dead_letter"), Simulator::new(1));
    let topic = topic(
        simulator.broker(),
        TopicConfig::new().retention(RetentionPolicy::Recent),
    );
    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
    let group = topic.group("g", config)?;
    group.subscribe("m", |r| {
        Ok(["1", "x"][*r as usize].parse::<u8>().map(drop)?)
    })?;
    topic.publish_batch(&mut vec![0, 1])?;
    simulator.run_until_idle();
    capture.expect(&[
        "WARN record dead-lettered: @ offset=1 attempts=2 kind=ParseIntError \
         error=invalid digit found in string",
    ]);

    // A seek from the hook discards the record before its dead letter is stored.
    let handle = topic.clone();
    let seek = move |_| _ = handle.find_group("h").unwrap().seek(0, StartAt::Latest);
    let group = topic.group("h", GroupConfig::earliest().on_dead_letter(seek))?;
    group
        .consumer("m")?
        .try_recv(1)?
        .nack(Failure::reject("no"))?;
    capture.expect(&[]);
    Ok(())
}

#[test]
fn failure_is_reported_if_it_leads_to_a_retry() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::retry"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new());
    let group = topic.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::immediate(2)),
    )?;
    group.subscribe("m", |r| {
        Ok(["1", "x"][*r as usize].parse::<u8>().map(drop)?)
    })?;
    topic.publish_batch(&mut vec![0, 1])?;
    simulator.run_until_idle();
    capture.expect(&["DEBUG retry scheduled: @ offset=1 error=invalid digit found in string"]);
    Ok(())
}

/// A subscriber escapes a string, but prints a displayed value as it is.
#[test]
fn users_text_cannot_forge_a_line_or_control_a_terminal() -> TestResult {
    const TEXT: &str = "a\nERROR forged\x1b[2J";

    let (capture, simulator) = (Capture::new("ringlog"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new());
    let retrying = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
    let halting = GroupConfig::earliest().halt_on_failure();

    for (name, config) in [("g", retrying), ("h", halting)] {
        let group = topic.group(name, config)?;
        group.subscribe("m", |_| Err(anyhow::anyhow!("cause").context(TEXT).into()))?;
    }
    topic.publish(0)?;
    simulator.run_until_idle();

    let mut lines = capture.take();
    lines.retain(|line| line.contains("forged"));
    assert_eq!(lines.len(), 3, "{lines:?}");
    for line in &lines {
        assert!(line.contains(r"error=a\nERROR forged\u{1b}[2J"), "{line:?}");
    }

    let dead_letter = lines.iter().find(|line| line.contains("dead-lettered"));
    assert!(dead_letter.unwrap().ends_with(": cause"), "{lines:?}");
    Ok(())
}

#[test]
fn halt_is_reported_for_a_failure_and_for_an_expired_lease() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::halt"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new());
    let group = topic.group("g", GroupConfig::earliest().halt_on_failure().lease(LEASE))?;
    let mut consumer = group.consumer("m")?;
    let position = topic.publish(0)?;

    consumer.try_recv(1)?.nack("damaged")?;
    capture.expect(&["ERROR partition halted: @ offset=0 kind=Error error=damaged"]);

    group.retry_now(position)?;
    let _late = consumer.try_recv(1)?.detach();
    simulator.advance(LEASE * 2);
    capture
        .expect(&["ERROR partition halted: @ offset=0 kind=LeaseExpired error=the lease expired"]);
    Ok(())
}

#[test]
fn only_first_gap_is_a_warning() -> TestResult {
    let capture = Capture::new("ringlog::gap");
    for (order, own_policy) in ORDERS
        .into_iter()
        .flat_map(|order| [(order, true), (order, false)])
    {
        let (simulator, group) = (Simulator::new(1), GroupConfig::earliest().order(order));
        let (config, group) = match own_policy {
            true => (TopicConfig::new(), group.overflow(Overflow::DropOldest(2))),
            false => (TopicConfig::new().capacity(2).overwrite_oldest(), group),
        };
        let topic = topic(simulator.broker(), config);
        topic.group("g", group)?.subscribe("m", |_| Ok(()))?;
        for count in [2, 5, 3] {
            topic.publish_batch(&mut (0..count).collect())?;
            simulator.run_until_idle();
        }
        capture.expect(&[
            "WARN records lost: @ member=m offset=5 count=3",
            "DEBUG records lost: @ member=m offset=8 count=1",
        ]);
    }
    Ok(())
}

/// Returns a broker with real threads whose clock moves only when the test advances it.
fn manual_broker() -> (Broker, ManualClock) {
    let clock = ManualClock::new();
    let config = BrokerConfig::new()
        .clock(clock.clone())
        .close_idle_timeout(Duration::ZERO);
    (Broker::with_config(config), clock)
}

/// A clock that never wakes the timer, so that only members can find an expired lease.
struct SilentClock(ManualClock);

impl Clock for SilentClock {
    fn now(&self) -> Timestamp {
        let is_timer = thread::current().name() == Some("ringlog-timer");
        if is_timer {
            Timestamp::ZERO
        } else {
            self.0.now()
        }
    }

    fn wake_at(&self, _: Timestamp, _: &Waker) -> Option<Duration> {
        None
    }
}

#[test]
fn each_expired_lease_is_reported_by_timer_or_member() -> TestResult {
    let capture = Capture::new("ringlog::lease");
    for (order, by_timer) in ORDERS
        .into_iter()
        .flat_map(|order| [(order, true), (order, false)])
    {
        let (simulator, clock) = (Simulator::new(1), ManualClock::new());
        let config = BrokerConfig::new().clock(SilentClock(clock.clone()));
        let threaded = Broker::with_config(config.close_idle_timeout(Duration::ZERO));
        let topic = topic(
            if by_timer {
                simulator.broker()
            } else {
                &threaded
            },
            TopicConfig::new(),
        );
        let group = topic.group("g", GroupConfig::earliest().order(order).lease(LEASE))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut (0..5).collect())?;
        let first = consumer.try_recv(4)?.detach();
        let _second = consumer.try_recv(1)?.detach();
        first.settle(1, Ok(()))?;
        capture.expect(&[]);
        if by_timer {
            simulator.advance(LEASE * 2);
        } else {
            clock.advance(LEASE * 2);
            let _ = consumer.try_recv(1);
        }
        let expected = [
            "WARN lease expired: @ member=m offset=0 count=3",
            "WARN lease expired: @ member=m offset=4 count=1",
        ];
        // In partition order, the first expiry also releases the later records.
        capture.expect(
            &expected[..if order == DeliveryOrder::Partition {
                1
            } else {
                2
            }],
        );
    }
    Ok(())
}

#[test]
fn async_handler_timeout_is_reported_once() -> TestResult {
    let capture = Capture::new("ringlog::lease");
    for by_timer in [true, false] {
        let (simulator, clock) = (Simulator::new(1), ManualClock::new());
        let config = BrokerConfig::new().clock(SilentClock(clock.clone()));
        let threaded = Broker::with_config(config.close_idle_timeout(Duration::ZERO));
        let topic = topic(
            if by_timer {
                simulator.broker()
            } else {
                &threaded
            },
            TopicConfig::new(),
        );
        let group = topic.group("g", GroupConfig::earliest().lease(LEASE))?;
        let mut run = pin!(group.consumer("m")?.run(1, |_| {
            // The handler wakes itself, because the timer may not.
            future::poll_fn(|cx| {
                cx.waker().wake_by_ref();
                Poll::Pending
            })
        }));
        topic.publish(0)?;
        assert!(poll(run.as_mut()).is_pending());
        simulator.advance(LEASE * 2);
        clock.advance(LEASE * 2);
        assert!(poll(run.as_mut()).is_pending());
        capture.expect(&["WARN lease expired: @ member=m offset=0 count=1"]);
    }
    Ok(())
}

#[test]
fn blocked_subscriber_does_not_delay_the_timer() -> TestResult {
    const EXPIRIES: usize = 1100;
    let (capture, (broker, clock)) = (Capture::new("ringlog::lease"), manual_broker());
    let topic = topic(&broker, TopicConfig::new());
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .max_in_flight(2 * EXPIRIES);
    let group = topic.group(
        "g",
        config
            .lease(LEASE)
            .retry(RetryPolicy::fixed(2, LEASE * 100)),
    )?;
    let mut consumer = group.consumer("m")?;
    let ((called, calls), (resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
    let resumed = Mutex::new(resumed);
    capture.set_hook(move |line| {
        called.send(line.to_owned()).unwrap();
        let _ = resumed.lock().unwrap().recv();
    });
    let mut expire = |count: usize| {
        topic.publish_batch(&mut vec![0; count]).unwrap();
        let receipts = Vec::from_iter((0..count).map(|_| consumer.try_recv(1).unwrap().detach()));
        clock.advance(LEASE * 2);
        let start = Instant::now();
        while group.stats().partitions[0].in_flight > 0 {
            assert!(start.elapsed() < WATCHDOG, "the timer is blocked");
            thread::yield_now();
        }
        drop(receipts);
    };
    expire(1);
    assert!(
        calls
            .recv_timeout(WATCHDOG)
            .unwrap()
            .ends_with("offset=0 count=1")
    );
    expire(EXPIRIES);
    // The timer has queued or discarded all earlier events by the time that it handles this lease.
    expire(1);
    drop(resume);
    for offset in 1..=1024 {
        let line = calls.recv_timeout(WATCHDOG).unwrap();
        assert!(
            line.ends_with(&format!("offset={offset} count=1")),
            "{line}"
        );
    }
    // Events are reported again once the subscriber has caught up.
    expire(1);
    let offset = |line: String| line.split(['=', ' ']).nth_back(2).unwrap().parse().unwrap();
    let mut offsets = iter::repeat_with(|| offset(calls.recv_timeout(WATCHDOG).unwrap()));
    assert_eq!(
        offsets.find(|&offset: &usize| offset != EXPIRIES + 1),
        Some(EXPIRIES + 2)
    );
    Ok(())
}

#[test]
fn partition_moves_are_reported() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::rebalance"), Simulator::new(1));
    let topic = topic(
        simulator.broker(),
        TopicConfig::new().retention(RetentionPolicy::Recent),
    );
    let group = topic.group("g", GroupConfig::earliest().lease(LEASE))?;
    let (mut first, mut second) = (group.consumer("a")?, group.consumer("b")?);
    capture.expect(&["DEBUG partition reassigned: @ to=a"]);
    topic.publish(0)?;
    let batch = first.try_recv(1)?;

    // A partition moves only to a consumer that keeps asking for records.
    simulator.advance(LEASE / 2);
    assert!(second.try_recv(1).is_err());
    simulator.advance(LEASE * 3 / 4);
    capture.expect(&["INFO partition reassigned: @ from=a to=b"]);
    drop(batch);
    drop((first, second));
    capture.expect(&["DEBUG partition reassigned: @ from=b"]);

    topic
        .group("h", GroupConfig::earliest().order(DeliveryOrder::Shared))?
        .consumer("a")?;
    capture.expect(&[]);
    Ok(())
}

#[test]
fn each_wait_for_capacity_is_reported_once() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::publish"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new().capacity(1));
    topic.group("g", GroupConfig::earliest())?;
    topic.publish(0)?;
    assert!(topic.try_publish(1).is_err());
    capture.expect(&[]);

    let blocked = "DEBUG publisher blocked: topic=t partition=0 group=g \
                   reason=no member reads the partition";
    assert!(topic.publish(1).is_err());
    capture.expect(&[blocked]);
    let mut publish = pin!(topic.publish_async(1));
    (0..3).for_each(|_| assert!(poll(publish.as_mut()).is_pending()));
    capture.expect(&[blocked]);
    Ok(())
}

#[test]
fn every_kind_of_close_is_reported_once() -> TestResult {
    let capture = Capture::new("ringlog::close");
    let closes: [fn(&Broker); 3] = [
        |broker| drop([broker.close(), broker.close()]),
        |broker| assert!(poll(pin!(broker.close_async())).is_ready()),
        |_| {},
    ];
    for close in closes {
        close(&Broker::new());
        capture.expect(&["INFO broker closing:", "INFO broker closed:"]);
    }
    let broker = Broker::new();
    let topic = topic(&broker, TopicConfig::new());
    let _consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish_batch(&mut vec![1, 2])?;
    assert!(poll(pin!(broker.close_timeout_async(WATCHDOG))).is_pending());
    let warning = "WARN broker closed with unfinished work: unacked=2 delayed=0 running_members=0 \
                   store_errors=0";
    capture.expect(&["INFO broker closing:", warning]);
    Ok(())
}

#[test]
fn close_with_a_delayed_record_is_a_warning() -> TestResult {
    let capture = Capture::new("ringlog::close");
    let broker = Broker::new();
    topic(&broker, TopicConfig::new()).publish_after(1, WATCHDOG)?;

    let _ = broker.close();
    let warning = "WARN broker closed with unfinished work: unacked=0 delayed=1 running_members=0 \
                   store_errors=0";
    capture.expect(&["INFO broker closing:", warning]);
    Ok(())
}

#[test]
fn span_covers_each_push_handler_call() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::delivery"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new());
    let group = topic.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::immediate(2)),
    )?;
    let subscription = group.subscribe("m", |delivered| {
        record("call".into());
        assert!(delivered.attempt() > 1, "injected");
        Ok(())
    })?;
    topic.publish(0)?;
    simulator.run_until_idle();
    let call = |span| [span, "enter", "call", "exit", "close"];
    let first = call("TRACE delivery: @ member=m offset=0 count=1 attempt=1");
    let second = call("TRACE delivery: @ member=m offset=0 count=1 attempt=2");
    capture.expect(&[first, second].concat());

    subscription.stop();
    group.subscribe_batch("n", |_| {
        record("call".into());
        Ok(())
    })?;
    topic.publish_batch(&mut vec![1, 2, 3])?;
    simulator.run_until_idle();
    capture.expect(&call(
        "TRACE delivery: @ member=n offset=1 count=3 attempt=1",
    ));
    Ok(())
}

#[test]
fn span_covers_each_poll_of_an_async_handler() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog::delivery"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new());
    let (sender, receiver) = futures::channel::oneshot::channel();
    let mut receiver = Some(receiver);
    let mut run = pin!(
        topic
            .group("g", GroupConfig::earliest())?
            .consumer("m")?
            .run(1, |_| {
                record("call".into());
                let receiver = receiver.take().unwrap();
                async {
                    record("start".into());
                    record(receiver.await?);
                    Ok(())
                }
            })
    );
    topic.publish(0)?;
    assert!(poll(run.as_mut()).is_pending());
    let span = "TRACE delivery: @ member=m offset=0 count=1 attempt=1";
    capture.expect(&[span, "enter", "call", "exit", "enter", "start", "exit"]);
    sender.send("end".into()).unwrap();
    assert!(poll(run.as_mut()).is_pending());
    capture.expect(&["enter", "end", "exit", "close"]);
    Ok(())
}

/// Causes every event and a span, and checks that delivery is unaffected.
fn cause_every_event(simulator: &Simulator, topic: &Topic<u64>) -> TestResult {
    let config = GroupConfig::earliest()
        .lease(LEASE)
        .retry(RetryPolicy::immediate(2));
    let group = topic.group("g", config)?;
    let lossy = topic.group(
        "h",
        GroupConfig::earliest().overflow(Overflow::DropOldest(1)),
    )?;
    let mut consumer = group.consumer("a")?;
    topic.publish_batch(&mut vec![0, 1])?;
    assert!(topic.publish(2).is_err());
    let receipt = consumer.try_recv(1)?.detach();
    group.subscribe("b", |record| {
        if *record == 0 {
            Err("failed".into())
        } else {
            Ok(())
        }
    })?;
    lossy.subscribe("c", |_| Ok(()))?;
    simulator.advance(LEASE * 2);
    assert!(receipt.ack().is_err());
    let report = simulator
        .broker()
        .close()
        .unwrap_or_else(CloseError::into_report);
    let counts = report.groups.iter().filter(|group| group.topic == "t");
    let counts = counts.map(|group| (group.counters.acked, group.counters.dead_lettered));
    assert_eq!(Vec::from_iter(counts), [(1, 1), (1, 0)]);
    Ok(())
}

#[test]
fn subscriber_may_panic_in_any_call() -> TestResult {
    let capture = Capture::new("ringlog");
    for prefix in ["WARN", "INFO", "DEBUG", "TRACE", "enter", "exit", "close"] {
        let simulator = Simulator::new(1);
        capture.set_hook(move |line| assert!(!line.starts_with(prefix), "injected"));
        cause_every_event(
            &simulator,
            &topic(simulator.broker(), TopicConfig::new().capacity(2)),
        )?;
        let lines = capture.take();
        for text in [
            prefix, "lettered", "lost", "expired", "from=a", "blocked", "closed",
        ] {
            assert!(
                lines.iter().any(|line| line.contains(text)),
                "no `{text}` in {lines:#?}"
            );
        }
    }
    Ok(())
}

#[test]
fn subscriber_may_use_the_broker_and_causes_no_events() -> TestResult {
    let (capture, simulator) = (Capture::new("ringlog"), Simulator::new(1));
    let topic = topic(simulator.broker(), TopicConfig::new().capacity(2));
    let log = simulator.broker().create_topic("log", TopicConfig::new())?;
    log.group("reader", GroupConfig::earliest())?;
    let (handle, completed) = (topic.clone(), Arc::new(AtomicUsize::new(0)));
    let count = completed.clone();
    capture.set_hook(move |line| {
        // This takes the locks of every group, and joining would cause an event.
        handle.stats();
        drop(log.find_group("reader").unwrap().consumer("m"));
        let _ = log.publish(line.to_owned());
        count.fetch_add(1, SeqCst);
    });
    cause_every_event(&simulator, &topic)?;
    let lines = capture.take();
    assert!(
        lines.iter().all(|line| !line.contains("topic=log")),
        "{lines:#?}"
    );
    assert_eq!(completed.load(SeqCst), lines.len());
    Ok(())
}

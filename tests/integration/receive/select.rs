//! Waiting for several consumers with `Select`, and in an event loop with `EventFd`.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use ringlog::config::BrokerConfig;
use ringlog::select::Select;
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, CancellationToken, Consumer, Error, GroupConfig, RecvError, RetryPolicy, Topic,
    TopicConfig,
};

use crate::support::{TestResult, WATCHDOG, at, consume, secs, threaded_broker, wait_until};

fn topic_with_consumer<T: Clone + Send + Sync + 'static>(
    broker: &Broker,
    name: &str,
    config: GroupConfig<T>,
) -> (Topic<T>, Consumer<T>) {
    let topic = broker
        .create_topic(
            name,
            TopicConfig::new().capacity(8).block_when_full(WATCHDOG),
        )
        .unwrap();
    let consumer = topic
        .group("group", config)
        .unwrap()
        .consumer("member")
        .unwrap();
    (topic, consumer)
}

fn manual_broker() -> (ManualClock, Broker) {
    let clock = ManualClock::new();
    (
        clock.clone(),
        Broker::with_config(BrokerConfig::new().clock(clock).close_idle_timeout(secs(0))),
    )
}

// A-E6
#[test]
fn ready_consumers_are_returned_in_turn() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (words, mut text) = topic_with_consumer(broker, "words", GroupConfig::earliest());
    let (_, mut idle) = topic_with_consumer::<()>(broker, "idle", GroupConfig::earliest());
    let (numbers, mut count) = topic_with_consumer(broker, "numbers", GroupConfig::earliest());
    words.publish_batch(&mut vec!["word"; 4])?;
    numbers.publish_batch(&mut vec![1, 2])?;

    let (mut select, mut indices) = (Select::new(), Vec::new());
    while let Ok(index) = select.try_ready(&mut [&mut text, &mut idle, &mut count]) {
        indices.push(index);
        match index {
            0 => text.try_recv(1)?.ack()?,
            _ => count.try_recv(1)?.ack()?,
        }
    }
    assert_eq!(indices, [0, 2, 0, 2, 0, 0]);
    assert_eq!(
        select.try_ready(&mut [&mut text, &mut count]),
        Err(RecvError::Empty)
    );
    assert_eq!(simulator.now(), Timestamp::ZERO);
    Ok(())
}

#[test]
fn closed_consumers_are_skipped_until_all_are_closed() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (first, mut a) = topic_with_consumer::<u8>(broker, "first", GroupConfig::earliest());
    let (second, mut b) = topic_with_consumer(broker, "second", GroupConfig::earliest());
    let mut select = Select::new();
    assert_eq!(select.ready(&mut []), Err(RecvError::Closed));
    assert_eq!(select.try_ready(&mut []), Err(RecvError::Closed));

    first.find_group("group")?.delete().unwrap();
    assert_eq!(
        select.try_ready(&mut [&mut a, &mut b]),
        Err(RecvError::Empty)
    );
    second.publish(7)?;
    assert_eq!(select.ready(&mut [&mut a, &mut b]), Ok(1));
    assert_eq!(consume(&mut b), [7]);
    broker.close()?;
    assert_eq!(select.ready(&mut [&mut a, &mut b]), Err(RecvError::Closed));
    Ok(())
}

// B-8, B-34
/// Returns a consumer that has halted at its only record, and the topic.
fn halted_consumer(broker: &Broker, name: &str) -> Result<(Topic<u64>, Consumer<u64>), Error> {
    let (topic, mut consumer) = topic_with_consumer(broker, name, GroupConfig::stage());

    topic.publish(7)?;
    consumer.try_recv(1)?.nack("failed")?;
    Ok((topic, consumer))
}

/// Returns a consumer whose group has been deleted with this number of records.
fn deleted_consumer(broker: &Broker, name: &str, records: u64) -> Result<Consumer<u64>, Error> {
    let (topic, consumer) = topic_with_consumer(broker, name, GroupConfig::earliest());

    topic.publish_batch(&mut (0..records).collect())?;
    topic.find_group("group")?.delete()?;
    Ok(consumer)
}

// R13
#[test]
fn failed_consumer_is_returned_until_a_receive_has_reported_its_error() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (_topic, halted) = halted_consumer(broker, "halted")?;
    let deleted = deleted_consumer(broker, "deleted", 2)?;
    let (open, mut other) = topic_with_consumer(broker, "open", GroupConfig::earliest());

    let mut errors = Vec::new();
    for mut failed in [halted, deleted] {
        let mut select = Select::new();
        for _ in 0..2 {
            let ready = select.ready_timeout(&mut [&mut other, &mut failed], secs(1));
            assert_eq!(ready, Ok(1));
        }
        errors.push(failed.try_recv(1).unwrap_err());

        let ready = select.ready_timeout(&mut [&mut other, &mut failed], secs(1));
        assert_eq!(ready, Err(RecvError::TimedOut));
        let ready = select.try_ready(&mut [&mut other, &mut failed]);
        assert_eq!(ready, Err(RecvError::Empty));

        open.publish(7)?;
        assert_eq!(select.try_ready(&mut [&mut other, &mut failed]), Ok(0));
        assert_eq!(consume(&mut other), [7]);
    }

    assert_matches!(
        errors[..],
        [
            RecvError::Halted(_),
            RecvError::Incomplete { unacked: 2, .. }
        ]
    );
    Ok(())
}

#[test]
fn loop_that_ignores_receive_errors_ends_with_the_first_failure() -> TestResult {
    for is_halted_first in [true, false] {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let mut closed = deleted_consumer(broker, "closed", 0)?;
        let (_topic, mut first) = halted_consumer(broker, "halted")?;
        let mut second = deleted_consumer(broker, "deleted", 2)?;
        if !is_halted_first {
            std::mem::swap(&mut first, &mut second);
        }

        let mut select = Select::new();
        let mut errors = Vec::new();
        let end = loop {
            match select.ready_timeout(&mut [&mut closed, &mut first, &mut second], secs(1)) {
                Ok(1) => errors.push(first.try_recv(1).unwrap_err()),
                Ok(2) => errors.push(second.try_recv(1).unwrap_err()),
                other => break other,
            }
            assert!(errors.len() <= 2, "{errors:?}");
        };

        assert_eq!(errors.len(), 2);
        assert_eq!(matches!(errors[0], RecvError::Halted(_)), is_halted_first);
        assert_eq!(end, Err(errors[0].clone()));

        let ready = select.try_ready(&mut [&mut closed, &mut first, &mut second]);
        assert_eq!(ready, end);
    }
    Ok(())
}

#[test]
fn skipped_consumer_is_returned_again_after_a_repair_and_at_its_next_halt() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (topic, mut halted) = halted_consumer(broker, "halted")?;
    let (_open, mut idle) = topic_with_consumer::<u64>(broker, "idle", GroupConfig::earliest());
    let mut select = Select::new();

    for _ in 0..2 {
        assert_eq!(select.try_ready(&mut [&mut idle, &mut halted]), Ok(1));
        assert_matches!(halted.try_recv(1), Err(RecvError::Halted(_)));
        let ready = select.ready_timeout(&mut [&mut idle, &mut halted], secs(1));
        assert_eq!(ready, Err(RecvError::TimedOut));

        assert!(topic.find_group("group")?.retry_now(at(0, 0))?);
        let ready = select.ready_timeout(&mut [&mut idle, &mut halted], secs(1));
        assert_eq!(ready, Ok(1));
        halted.try_recv(1)?.nack("failed")?;
    }
    Ok(())
}

#[test]
fn parked_select_is_woken_by_an_upstream_halt() -> TestResult {
    let (clock, broker) = manual_broker();
    let (topic, mut upstream) = topic_with_consumer(&broker, "t", GroupConfig::<u64>::stage());
    let stage = topic.group("stage", GroupConfig::stage().after(["group"]))?;
    let mut consumer = stage.consumer("member")?;
    topic.publish(7)?;

    let waiter = thread::spawn(move || {
        let ready = Select::new().ready_timeout(&mut [&mut consumer], secs(1));
        (ready, consumer.try_recv(1).err())
    });
    clock.wait_for_sleepers(1);
    upstream.try_recv(1)?.nack("failed")?;

    wait_until(|| waiter.is_finished());
    assert_matches!(waiter.join().unwrap(), (Ok(0), Some(RecvError::Halted(_))));
    Ok(())
}

#[test]
fn simulated_wait_ends_at_timeout_lease_expiry_and_backoff() -> TestResult {
    let simulator = Simulator::new(0);
    let elapsed = || simulator.now().saturating_duration_since(Timestamp::ZERO);
    let lease = GroupConfig::earliest()
        .lease(secs(30))
        .retry(RetryPolicy::fixed(3, secs(0)));
    let retry = GroupConfig::earliest().retry(RetryPolicy::fixed(3, secs(40)));
    let (leased, mut a) = topic_with_consumer(simulator.broker(), "leased", lease);
    let (retried, mut b) = topic_with_consumer(simulator.broker(), "retried", retry);
    leased.publish(1)?;
    retried.publish("job")?;
    let _receipt = a.try_recv(1)?.detach();
    b.try_recv(1)?.nack("failed")?;

    let mut select = Select::new();
    assert_eq!(
        select.ready_timeout(&mut [&mut a, &mut b], secs(5)),
        Err(RecvError::TimedOut)
    );
    assert_eq!(elapsed(), secs(5));
    assert_eq!(
        (select.ready(&mut [&mut a, &mut b]), elapsed()),
        (Ok(0), secs(30))
    );
    assert_eq!(consume(&mut a), [1]);
    assert_eq!(
        (select.ready(&mut [&mut a, &mut b]), elapsed()),
        (Ok(1), secs(40))
    );
    assert_eq!(consume(&mut b), ["job"]);
    Ok(())
}

#[test]
fn parked_select_is_woken_by_each_kind_of_event() -> TestResult {
    type Event = fn(&ManualClock, &Topic<u64>, &CancellationToken);
    let cases: [(Event, _); 4] = [
        (|_, topic, _| _ = topic.publish(7).unwrap(), Ok(1)),
        (
            |_, topic, _| _ = topic.find_group("group").unwrap().delete().unwrap(),
            Err(RecvError::Closed),
        ),
        (
            |clock, _, _| clock.advance(secs(1)),
            Err(RecvError::TimedOut),
        ),
        (|_, _, token| token.cancel(), Err(RecvError::Cancelled)),
    ];
    for (event, expected) in cases {
        // The consumers belong to different brokers, and the first one's clock sets the timeout.
        let ((clock, first), second) = (manual_broker(), threaded_broker());
        let (closed, mut a) = topic_with_consumer::<u8>(&first, "t", GroupConfig::earliest());
        let (topic, mut b) = topic_with_consumer(&second, "t", GroupConfig::earliest());
        closed.find_group("group")?.delete().unwrap();
        let token = CancellationToken::new();
        let mut select = Select::new().with_cancellation(token.clone());
        let waiter = thread::spawn(move || select.ready_timeout(&mut [&mut a, &mut b], secs(1)));
        clock.wait_for_sleepers(1);
        event(&clock, &topic, &token);
        assert_eq!(waiter.join().unwrap(), expected);
    }
    Ok(())
}

#[test]
fn record_published_before_cancellation_is_reported() -> TestResult {
    /// A clock that runs a callback after a given number of reads.
    #[derive(Clone, Default)]
    struct CallbackClock(Arc<Mutex<Option<(u32, Callback)>>>);
    type Callback = Box<dyn FnOnce() + Send>;

    impl Clock for CallbackClock {
        fn now(&self) -> Timestamp {
            let armed = self.0.lock().unwrap().take();
            match armed {
                Some((0, callback)) => callback(),
                Some((reads, callback)) => *self.0.lock().unwrap() = Some((reads - 1, callback)),
                None => {}
            }
            Timestamp::ZERO
        }
    }

    // The second consumer reads the clock after the first one has been found empty.
    for reads in 0..3 {
        let clock = CallbackClock::default();
        let broker = Broker::with_config(
            BrokerConfig::new()
                .clock(clock.clone())
                .close_idle_timeout(secs(0)),
        );
        let (topic, mut a) = topic_with_consumer(&broker, "t", GroupConfig::earliest());
        let aged = broker.create_topic("aged", TopicConfig::<u8>::new().max_age(secs(1)))?;
        let mut b = aged
            .group("group", GroupConfig::earliest())?
            .consumer("member")?;
        let token = CancellationToken::new();
        let mut select = Select::new().with_cancellation(token.clone());
        let callback = move || {
            topic.publish(7).unwrap();
            token.cancel();
        };
        *clock.0.lock().unwrap() = Some((reads, Box::new(callback)));
        let timeout = Duration::from_nanos(1);
        assert_eq!(select.ready_timeout(&mut [&mut a, &mut b], timeout), Ok(0));
        assert_eq!(consume(&mut a), [7]);
        assert_eq!(
            select.ready(&mut [&mut a, &mut b]),
            Err(RecvError::Cancelled)
        );
    }
    Ok(())
}

const RECORDS: u64 = 2000;

/// Publishes to both topics from a thread each, and then closes the broker.
fn publish_and_close(broker: &Broker, topics: [&Topic<u64>; 2]) {
    thread::scope(|scope| {
        for topic in topics {
            scope.spawn(|| (0..RECORDS).for_each(|n| _ = topic.publish(n).unwrap()));
        }
    });
    let _ = broker.close();
}

// A-E6
#[test]
fn select_loop_receives_everything_in_order() {
    let broker = threaded_broker();
    let (first, mut a) = topic_with_consumer(&broker, "first", GroupConfig::earliest());
    let (second, mut b) = topic_with_consumer(&broker, "second", GroupConfig::earliest());
    let (mut select, mut received) = (Select::new(), [Vec::new(), Vec::new()]);
    thread::scope(|scope| {
        scope.spawn(|| publish_and_close(&broker, [&first, &second]));
        loop {
            match select.ready_timeout(&mut [&mut a, &mut b], WATCHDOG) {
                Ok(index) => received[index].extend(consume([&mut a, &mut b][index])),
                Err(error) => break assert_eq!(error, RecvError::Closed),
            }
        }
    });
    assert!(
        received
            .into_iter()
            .all(|values| values.into_iter().eq(0..RECORDS))
    );
}

#[cfg(target_os = "linux")]
mod eventfd {
    use std::task::Context;

    use ringlog::select::EventFd;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    fn is_readable(event: &EventFd, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).unwrap();
        let mut fds = [PollFd::new(event, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut fds, Some(&timeout))).unwrap() == 1
    }

    fn is_ready(consumer: &mut Consumer<u64>, event: &EventFd) -> bool {
        consumer
            .poll_ready(&mut Context::from_waker(&event.waker()))
            .is_ready()
    }

    #[test]
    fn descriptor_is_readable_from_publish_until_reset() -> TestResult {
        let (_, broker) = manual_broker();
        let (topic, mut consumer) = topic_with_consumer(&broker, "t", GroupConfig::earliest());
        let event = EventFd::new().unwrap();
        for value in 0..3 {
            assert!(!is_ready(&mut consumer, &event));
            assert!(!is_readable(&event, Duration::ZERO) && !event.reset());
            topic.publish(value)?;
            assert!(is_readable(&event, Duration::ZERO));
            event.waker().wake();
            assert!(event.reset());
            assert!(!is_readable(&event, Duration::ZERO));
            assert_eq!(consume(&mut consumer), [value]);
        }
        Ok(())
    }

    #[test]
    fn end_of_backoff_makes_descriptor_readable() -> TestResult {
        let simulator = Simulator::new(0);
        let retry = GroupConfig::earliest().retry(RetryPolicy::fixed(3, secs(40)));
        let (topic, mut consumer) = topic_with_consumer(simulator.broker(), "t", retry);
        let event = EventFd::new().unwrap();
        topic.publish(1)?;
        consumer.try_recv(1)?.nack("failed")?;
        assert!(!is_ready(&mut consumer, &event));
        event.reset();
        simulator.advance(secs(39));
        assert!(!is_readable(&event, Duration::ZERO));
        simulator.advance(secs(1));
        assert!(is_readable(&event, Duration::ZERO));
        assert_eq!(consume(&mut consumer), [1]);
        Ok(())
    }

    // A-E6
    #[test]
    fn poll_loop_receives_everything_from_two_consumers() {
        let broker = threaded_broker();
        let (first, a) = topic_with_consumer(&broker, "first", GroupConfig::earliest());
        let (second, b) = topic_with_consumer(&broker, "second", GroupConfig::earliest());
        let event = EventFd::new().unwrap();
        let mut open = vec![(a, Vec::new()), (b, Vec::new())];
        thread::scope(|scope| {
            scope.spawn(|| publish_and_close(&broker, [&first, &second]));
            loop {
                event.reset();
                open.retain_mut(|(consumer, received)| {
                    while is_ready(consumer, &event) {
                        match consumer.try_recv(3) {
                            Ok(batch) => {
                                received.extend(batch.iter().map(|record| *record));
                                batch.ack().unwrap();
                            }
                            Err(error) => {
                                assert_eq!(error, RecvError::Closed);
                                assert!(received.iter().copied().eq(0..RECORDS));
                                return false;
                            }
                        }
                    }
                    true
                });
                if open.is_empty() {
                    break;
                }
                assert!(is_readable(&event, WATCHDOG), "a wake-up was lost");
            }
        });
    }
}

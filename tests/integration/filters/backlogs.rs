//! A task checks a long backlog in several polls, with the same result as in one.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};

use futures::StreamExt;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::select::Select;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, CancellationToken, Consumer, Error, Group, GroupConfig, Overflow, RecvError, Topic,
    TopicConfig,
};

use crate::support::{CountingWaker, TestResult, consume, each_driver_with, secs};

const BACKLOG: u64 = 5000;
const LAST: u64 = BACKLOG - 1;
const MAX_CALLS_PER_POLL: u64 = 1024;

/// A group whose filter rejects all of its backlog except the last record.
struct Backlog {
    _simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
    filter_calls: Arc<AtomicU64>,
}

impl Backlog {
    fn new(is_durable: bool) -> Result<Self, Error> {
        let simulator = Simulator::open(1, SimulatedDisk::new(1).storage(), BrokerConfig::new())?;
        let config = match is_durable {
            true => TopicConfig::new().durable().capacity(512),
            false => TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .capacity(5 * BACKLOG as usize),
        };
        let topic = simulator.broker().create_topic("t", config)?;

        let filter_calls = Arc::new(AtomicU64::new(0));
        let calls = filter_calls.clone();
        let config = GroupConfig::earliest().filter(move |&value: &u64| {
            calls.fetch_add(1, SeqCst);
            value == LAST
        });
        let group = topic.group("g", config)?;

        topic.publish_batch(&mut (0..BACKLOG).collect())?;
        simulator.run_until_idle();
        Ok(Self {
            _simulator: simulator,
            topic,
            group,
            filter_calls,
        })
    }

    /// Polls until there is a result. Each poll must be short, and must ask for the next one.
    fn complete<T>(&self, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
        let wakeups = Arc::new(CountingWaker::default());
        let waker = Waker::from(wakeups.clone());

        for _ in 0..BACKLOG {
            let result = poll(&mut Context::from_waker(&waker));
            let calls = self.filter_calls.swap(0, SeqCst);
            assert!(
                calls <= MAX_CALLS_PER_POLL,
                "one poll has checked {calls} records"
            );

            match result {
                Poll::Ready(result) => return result,
                Poll::Pending => assert!(wakeups.take(), "the task has not been woken"),
            }
        }
        panic!("the polls make no progress");
    }
}

fn each_backlog(test: impl Fn(&Backlog) -> TestResult) {
    for is_durable in [false, true] {
        test(&Backlog::new(is_durable).unwrap()).unwrap();
    }
}

async fn receive_offset(consumer: &mut Consumer<u64>) -> Result<u64, Error> {
    Ok(consumer.recv_async(1).await?.offsets().start)
}

#[test]
fn recv_async_yields() {
    each_backlog(|backlog| {
        let mut consumer = backlog.group.consumer("m")?;
        let mut receive = pin!(receive_offset(&mut consumer));
        assert_eq!(backlog.complete(|cx| receive.as_mut().poll(cx))?, LAST);
        Ok(())
    });
}

#[test]
fn poll_ready_yields() {
    each_backlog(|backlog| {
        let mut consumer = backlog.group.consumer("m")?;
        backlog.complete(|cx| consumer.poll_ready(cx));
        assert_eq!(consume(&mut consumer), [LAST]);
        Ok(())
    });
}

#[test]
fn stream_yields() {
    each_backlog(|backlog| {
        let mut stream = backlog
            .group
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap);
        let delivery = backlog.complete(|cx| stream.poll_next_unpin(cx)).unwrap();
        assert_eq!(*delivery.value(), LAST);
        Ok(())
    });
}

#[test]
fn push_member_yields() {
    each_backlog(|backlog| {
        let (executor, tasks) = mpsc::channel();
        let (sender, values) = mpsc::channel();
        let member = MemberConfig::new("m").executor(executor);
        backlog
            .group
            .subscribe(member, move |record| Ok(sender.send(*record)?))?;

        let mut task = tasks.try_recv().unwrap();
        let value = backlog.complete(|cx| {
            let _ = task.poll(Some(cx.waker()));
            values.try_recv().map_or(Poll::Pending, Poll::Ready)
        });
        assert_eq!(value, LAST);
        Ok(())
    });
}

#[test]
fn calls_that_cannot_yield_find_the_record() {
    let calls: [fn(&mut Consumer<u64>) -> bool; 6] = [
        |consumer| consumer.try_recv(1).is_ok(),
        |consumer| consumer.recv(1).is_ok(),
        |consumer| Select::new().ready(&mut [consumer]).is_ok(),
        |consumer| {
            Select::new()
                .ready_timeout(&mut [consumer], secs(0))
                .is_ok()
        },
        |consumer| consumer.recv_timeout(1, secs(0)).is_ok(),
        |consumer| Select::new().try_ready(&mut [consumer]).is_ok(),
    ];

    for finds_record in calls {
        each_backlog(|backlog| {
            assert!(finds_record(&mut backlog.group.consumer("m")?));
            Ok(())
        });
    }
}

#[test]
fn blocking_calls_time_out_within_a_backlog_and_continue_later() -> TestResult {
    type Call = fn(&mut Consumer<u64>) -> Option<RecvError>;

    let calls: [Call; 2] = [
        |consumer| consumer.recv_timeout(1, secs(1)).err(),
        |consumer| Select::new().ready_timeout(&mut [consumer], secs(1)).err(),
    ];

    for call in calls {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let mut consumer = topic.consumer(GroupConfig::latest().filter(move |&value: &u64| {
            clock.advance(secs(1));
            value == LAST
        }))?;
        topic.publish_batch(&mut (0..BACKLOG).collect())?;

        assert_eq!(call(&mut consumer), Some(RecvError::TimedOut));
        assert!((0..BACKLOG / MAX_CALLS_PER_POLL).any(|_| call(&mut consumer).is_none()));
    }
    Ok(())
}

#[test]
fn backlog_of_one_consumer_starves_neither_it_nor_the_others_of_a_select() {
    each_backlog(|backlog| {
        let mut filtered = backlog.group.consumer("m")?;
        let mut ready = backlog.topic.consumer(GroupConfig::earliest())?;
        let mut select = Select::new();

        assert_eq!(select.ready(&mut [&mut filtered, &mut ready])?, 1);
        assert_eq!(select.try_ready(&mut [&mut filtered, &mut ready])?, 1);
        assert!(backlog.filter_calls.load(SeqCst) <= 2 * MAX_CALLS_PER_POLL);

        let mut turns = 0..BACKLOG / MAX_CALLS_PER_POLL;
        assert!(turns.any(|_| select.ready(&mut [&mut filtered, &mut ready]) == Ok(0)));
        Ok(())
    });
}

#[test]
fn cancelled_receive_finds_the_record() {
    each_backlog(|backlog| {
        let token = CancellationToken::new();
        token.cancel();
        let mut consumer = backlog.group.consumer("m")?.with_cancellation(token);

        assert_eq!(
            futures::executor::block_on(receive_offset(&mut consumer))?,
            LAST
        );
        Ok(())
    });
}

#[test]
fn publisher_that_outpaces_the_filter_does_not_prevent_delivery() -> TestResult {
    let backlog = Backlog::new(false)?;
    let mut consumer = backlog.group.consumer("m")?;

    backlog.complete(|cx| {
        let mut rejected = vec![0; 2 * MAX_CALLS_PER_POLL as usize];
        backlog.topic.publish_batch(&mut rejected).unwrap();
        consumer.poll_ready(cx)
    });
    Ok(())
}

#[test]
fn drop_oldest_covers_the_whole_backlog() {
    each_driver_with(
        &[ringlog::DeliveryOrder::Partition],
        &[BACKLOG],
        |fixture| {
            let topic = fixture.topic(TopicConfig::new());
            let config = GroupConfig::earliest().filter(|_| true);
            let group = fixture.group(&topic, "g", config.overflow(Overflow::DropOldest(1)))?;
            topic.publish_batch(&mut (0..BACKLOG).collect())?;

            let member = fixture.join(&group, "m");
            fixture.run();
            assert_eq!(member.values(), [LAST]);
            Ok(())
        },
    );
}

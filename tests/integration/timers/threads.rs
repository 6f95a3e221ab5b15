//! Both timers on real threads, pools and tasks, with every wait strategy and a manual clock.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::time::{Clock, ManualClock};
use ringlog::{Batch, Broker, Error, Failure, Group, GroupConfig, RecvError, Topic, TopicConfig};
use tokio::runtime::{Builder, Handle, Runtime};

use super::support::{Batches, TICK};
use crate::support::{TestResult, millis, wait_until};

const MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Way {
    Thread(WaitStrategy),
    ForEachBatch(WaitStrategy),
    Recv(WaitStrategy),
    RecvAsync(WaitStrategy),
    Pool,
}

struct Running {
    clock: ManualClock,
    topic: Topic<u64>,
    batches: Batches,
    broker: Broker,
    consumer: Option<JoinHandle<TestResult>>,
}

impl Running {
    fn start(way: Way, member: MemberConfig, runtime: &Runtime) -> Result<Self, Error> {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", GroupConfig::stage())?;

        let batches = Batches::default();
        let received = batches.clone();
        let handler = move |batch: &Batch<'_, u64>| {
            received.add(batch);
            Ok(())
        };
        let consumer = join(&group, way, member, runtime, handler)?;

        Ok(Self {
            clock,
            topic,
            batches,
            broker,
            consumer,
        })
    }

    fn next_batches(&self) -> Vec<Vec<u64>> {
        wait_until(|| self.batches.len() > 0);
        self.batches.take()
    }

    /// Closes the broker without advancing the clock, and returns the last batches.
    fn close(self) -> Result<Vec<Vec<u64>>, Error> {
        self.broker.close()?;

        if let Some(consumer) = self.consumer {
            consumer.join().unwrap()?;
        }
        Ok(self.batches.take())
    }
}

/// Adds a member, and returns its thread if it is a consumer.
fn join(
    group: &Group<u64>,
    way: Way,
    member: MemberConfig,
    runtime: &Runtime,
    handler: impl Fn(&Batch<'_, u64>) -> Result<(), Failure> + Send + 'static,
) -> Result<Option<JoinHandle<TestResult>>, Error> {
    let member = match way {
        Way::Pool => member.executor(Pool::new(1)?),
        Way::Thread(strategy)
        | Way::ForEachBatch(strategy)
        | Way::Recv(strategy)
        | Way::RecvAsync(strategy) => member.wait_strategy(strategy),
    };

    if let Way::Thread(_) | Way::Pool = way {
        group.subscribe_batch(member.prefetch(MAX), handler)?;
        return Ok(None);
    }

    let mut consumer = group.consumer(member)?;
    let runtime = runtime.handle().clone();

    Ok(Some(thread::spawn(move || {
        if let Way::ForEachBatch(_) = way {
            return consumer.for_each_batch(MAX, handler);
        }

        loop {
            let received = match way {
                Way::RecvAsync(_) => runtime.block_on(consumer.recv_async(MAX)),
                _ => consumer.recv(MAX),
            };
            let batch = match received {
                Err(RecvError::Closed) => return Ok(()),
                result => result?,
            };

            handler(&batch).unwrap();
            batch.ack()?;
        }
    })))
}

fn each_way(member: MemberConfig, test: impl Fn(Running) -> TestResult) {
    use WaitStrategy::{Adaptive, BusySpin, Park, Yield};

    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();

    let mut ways = vec![Way::Pool];
    for strategy in [BusySpin, Yield, Adaptive, Park] {
        let kinds = [Way::Thread, Way::ForEachBatch, Way::Recv, Way::RecvAsync];
        ways.extend(kinds.map(|kind| kind(strategy)));
    }

    for way in ways {
        println!("{way:?}");
        test(Running::start(way, member.clone(), &runtime).unwrap()).unwrap();
    }
}

#[test]
fn lingering_batch_is_delivered_when_it_is_full_overdue_or_closed() {
    let limit = Duration::from_secs(1);

    each_way(MemberConfig::new("m").linger(limit), |running| {
        for value in 0..4 {
            running.topic.publish(value)?;
        }
        assert_eq!(running.next_batches(), [[0, 1, 2, 3]]);

        // The test cannot tell when the member has found the record, so the clock keeps moving.
        let start = running.clock.now();
        running.topic.publish(4)?;
        wait_until(|| {
            let is_delivered = running.batches.len() > 0;
            if !is_delivered {
                running.clock.advance(limit / 4);
            }
            is_delivered
        });
        assert!(running.clock.now() >= start.saturating_add(limit));
        assert_eq!(running.batches.take(), [[4]]);

        running.topic.publish_batch(&mut vec![5, 6])?;
        assert_eq!(running.close()?, [[5, 6]]);
        Ok(())
    });
}

#[test]
fn each_period_has_one_tick() {
    each_way(MemberConfig::new("m").tick(millis(5)), |running| {
        for value in 0..3 {
            running.clock.advance(millis(5));
            assert_eq!(running.next_batches(), [TICK]);

            running.topic.publish(value)?;
            assert_eq!(running.next_batches(), [[value]]);
        }

        assert_eq!(running.close()?.len(), 0);
        Ok(())
    });
}

#[test]
fn for_each_batch_returns_the_panic_of_a_tick() -> TestResult {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;

    let member = MemberConfig::new("m").tick(millis(5));
    let consumer = topic.group("g", GroupConfig::stage())?.consumer(member)?;
    clock.advance(millis(5));

    let Err(Error::Halted(halt)) = consumer.for_each_batch(1, |_| panic!("no heartbeat")) else {
        panic!("the tick has not halted its stage");
    };
    assert_eq!(halt.error_kind, "Panic");
    assert!(broker.close().is_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn task_follows_the_paused_clock_of_tokio() -> TestResult {
    let broker = Broker::with_config(BrokerConfig::new().tokio_clock(Handle::current()));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;

    let start = tokio::time::Instant::now();
    let member = MemberConfig::new("m").linger(millis(7)).tick(millis(5));
    let mut consumer = topic.group("g", GroupConfig::stage())?.consumer(member)?;
    topic.publish_async(1).await?;

    for (len, time) in [(0, 5), (1, 7), (0, 10)] {
        let batch = consumer.recv_async(MAX).await?;
        assert_eq!((batch.len(), start.elapsed()), (len, millis(time)));
        batch.ack()?;
    }

    broker.close_async().await?;
    Ok(())
}

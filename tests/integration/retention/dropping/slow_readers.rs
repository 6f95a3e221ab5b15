//! A slow or idle reader holds only the payloads that it can still receive.

use std::time::Duration;

use fastrand::Rng;
use ringlog::table::{Table, TableConfig};
use ringlog::{Receipt, RetryPolicy};

use super::*;

/// The buffers of a camera, or the permits of a feed.
const POOL: usize = 16;

#[test]
fn lossy_group_holds_only_what_it_can_deliver() {
    for has_recorder in [false, true] {
        for (overflow, waiting) in [
            (Overflow::DropOldest(2), [19, 20]),
            (Overflow::DropNewest(2), [1, 2]),
        ] {
            each_topic(&TopicConfig::new(), |jobs| {
                let mut display = jobs
                    .topic
                    .consumer(GroupConfig::latest().overflow(overflow))?;
                let mut recorder = has_recorder.then(|| jobs.consumer().unwrap());
                let mut film = |jobs: &mut Jobs, count| {
                    jobs.publish(count);
                    recorder.as_mut().map(consume);
                };

                film(jobs, 1);
                let batch = display.try_recv(1)?;
                film(jobs, 10);
                let receipt = batch.detach();
                film(jobs, 10);
                assert_eq!(jobs.alive(), [0, waiting[0], waiting[1]]);

                receipt.release()?;
                let ids = Vec::from_iter(consume(&mut display).iter().map(Tracked::id));
                assert_eq!(ids, [0, waiting[0], waiting[1]]);
                assert_eq!(jobs.alive(), NONE);
                Ok(())
            });
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Display {
    Idle,
    /// It holds each frame that it receives while 25 more are taken.
    Slow,
}

#[test]
fn camera_always_has_a_buffer_beside_a_lossy_display() {
    for display in [Display::Idle, Display::Slow] {
        for overflow in [Overflow::DropOldest(1), Overflow::DropNewest(1)] {
            for has_recorder in [false, true] {
                println!("{display:?} with {overflow:?}, recorder: {has_recorder}");

                each_topic(&TopicConfig::new(), |jobs| {
                    let config = GroupConfig::latest().overflow(overflow);
                    let mut consumer = jobs.topic.consumer(config)?;
                    let mut recorder = has_recorder.then(|| jobs.consumer().unwrap());

                    for _ in 0..24 {
                        let _frame = match display {
                            Display::Idle => None,
                            Display::Slow => consumer.try_recv(1).ok().map(AckOnDrop::new),
                        };

                        for _ in 0..25 {
                            jobs.publish(1);
                            recorder.as_mut().map(consume);
                            assert!(jobs.alive().len() <= 2, "{:?}", jobs.alive());
                        }
                    }
                    Ok(())
                });
            }
        }
    }
}

/// Reads its batch again just before it acknowledges it.
struct AckOnDrop<'a>(Option<ringlog::Batch<'a, Tracked>>);

impl<'a> AckOnDrop<'a> {
    fn new(batch: ringlog::Batch<'a, Tracked>) -> Self {
        Self(Some(batch))
    }
}

impl Drop for AckOnDrop<'_> {
    fn drop(&mut self) {
        let batch = self.0.take().unwrap();

        assert!(batch.iter().all(|job| job.id() as u64 == job.offset()));
        batch.ack().unwrap();
    }
}

#[test]
fn unsettled_record_of_a_lossy_group_keeps_no_later_payload() {
    for order in ORDERS {
        for overflow in [Overflow::DropOldest(1), Overflow::DropNewest(1)] {
            each_topic(&TopicConfig::new(), |jobs| {
                let config = GroupConfig::latest().order(order).overflow(overflow);
                let mut display = jobs.topic.consumer(config)?;
                jobs.publish(1);
                let receipt = display.try_recv(1)?.detach();

                for _ in 0..300 {
                    jobs.publish(1);
                    assert_eq!(consume(&mut display).len(), 1);
                    assert_eq!(jobs.alive(), [0], "{overflow:?} in {order:?} order");
                }

                receipt.ack()?;
                assert_eq!(jobs.alive(), NONE);
                Ok(())
            });
        }
    }
}

#[test]
fn gap_that_a_display_skips_before_the_recorder_has_finished_it_is_dropped() {
    for (overflow, newest) in [(Overflow::DropOldest(1), 100), (Overflow::DropNewest(1), 1)] {
        each_topic(&TopicConfig::new(), |jobs| {
            let group = jobs
                .topic
                .group("display", GroupConfig::latest().overflow(overflow))?;
            let mut recorder = jobs.consumer()?;
            let mut display = group.consumer("m")?;
            jobs.publish(1);
            let _receipt = display.try_recv(1)?.detach();

            for _ in 0..20 {
                jobs.publish(5);

                // This makes the group apply its policy.
                group.stats();
                consume(&mut recorder);
            }
            assert_eq!(jobs.alive(), [0, newest]);
            Ok(())
        });
    }
}

#[test]
fn camera_always_has_a_buffer_beside_a_table() {
    each_topic(&TopicConfig::new(), |jobs| {
        let config = TableConfig::new(1, |_: &Tracked| ());
        let (table, _changes) = Table::new(&jobs.topic, "display", config)?;

        for id in 0..300 {
            jobs.publish(1);
            jobs.simulator.run_until_idle();

            assert_eq!(table.get(&()).unwrap().id(), id);
            assert_eq!(jobs.alive(), [id]);
        }
        Ok(())
    });
}

#[test]
fn idle_group_holds_at_most_a_quarter_more_than_its_limit() {
    for limit in [1, 2, 3, 4, 17, 64, 300] {
        for overflow in [Overflow::DropOldest(limit), Overflow::DropNewest(limit)] {
            each_topic(&TopicConfig::new().capacity(512), |jobs| {
                let _idle = jobs
                    .topic
                    .consumer(GroupConfig::latest().overflow(overflow))?;

                for count in [1; 700].into_iter().chain([5, 100, 600]) {
                    match count {
                        1 => jobs.publish(1),
                        _ => jobs.publish_batch(count),
                    }

                    let held = jobs.alive().len();
                    assert!(held <= limit + limit / 4, "{overflow:?} holds {held}");
                }
                Ok(())
            });
        }
    }
}

#[test]
fn feed_goes_on_past_a_call_whose_lease_has_expired() -> TestResult {
    const LEASE: Duration = Duration::from_secs(10);

    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let config = TopicConfig::new().key_with(|job: &Tracked| job.id() as u64);
        let topic = broker.create_topic("t", config)?;

        let config = GroupConfig::latest().order(order).lease(LEASE);
        let group = topic.group("g", config.retry(RetryPolicy::immediate(2)))?;
        let counts = LiveCounts::new(1000);
        topic.publish_batch(&mut Vec::from_iter((0..POOL).map(|id| counts.track(id))))?;

        // The sixth call hangs, after five quick ones and before ten records that it could read ahead.
        let (has_begun, begun) = mpsc::channel();
        let (resume, may_return) = mpsc::channel::<()>();
        let hanging = group.consumer("hanging")?;
        let hanging = thread::spawn(move || {
            hanging.for_each(|job| {
                if job.id() == 5 {
                    has_begun.send(())?;
                    let _ = may_return.recv();
                    assert_eq!(job.id(), 5);
                }
                Ok(())
            })
        });
        begun.recv().unwrap();
        clock.advance(2 * LEASE);

        let mut healthy = group.consumer("healthy")?;
        for id in POOL..1000 {
            consume(&mut healthy);
            assert_eq!(counts.unbalanced(), [5], "in {order:?} order");

            topic.publish(counts.track(id))?;
        }

        consume(&mut healthy);
        drop(resume);
        topic.finish();
        hanging.join().unwrap()?;
        counts.assert_all_dropped_once();
    }
    Ok(())
}

/// There are more readers than keep their announcements, and they borrow records that sweeps are passing.
#[test]
fn lossy_readers_on_threads_read_only_live_payloads_and_leave_none() -> TestResult {
    const RECORDS: usize = 4000;

    for capacity in [3, 40, 1000] {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::<Tracked>::new().capacity(capacity))?;
        let counts = LiveCounts::new(RECORDS);

        let mut consumers = Vec::new();
        for overflow in [Overflow::DropOldest(1), Overflow::DropNewest(2)].repeat(2) {
            let config = GroupConfig::latest().order(DeliveryOrder::Shared);
            let name = format!("g{}", consumers.len());
            let group = topic.group(&name, config.overflow(overflow))?;

            for member in ["a", "b", "c"] {
                consumers.push(group.consumer(member)?);
            }
        }

        thread::scope(|scope| {
            for (seed, consumer) in consumers.iter_mut().enumerate() {
                scope.spawn(move || read_until_closed(consumer, Rng::with_seed(seed as u64)));
            }

            thread::scope(|publishers| {
                for first in 0..2 {
                    let (topic, counts) = (&topic, &counts);

                    publishers.spawn(move || {
                        for id in (first..RECORDS).step_by(2) {
                            topic.publish(counts.track(id)).unwrap();
                        }
                    });
                }
            });
            topic.finish();
        });

        drop((consumers, topic, broker));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

fn read_until_closed(consumer: &mut Consumer<Tracked>, mut random: Rng) {
    while let Ok(batch) = consumer.recv(2) {
        for job in &batch {
            job.id();
        }

        // The group may have dropped a record since it was delivered.
        let _ = match random.usize(..4) {
            0 => batch.release(),
            1 => batch.detach().ack(),
            _ => batch.ack(),
        };
    }
}

/// Groups and members that take seeded steps, and write down all that they can observe.
struct Script {
    jobs: Jobs,
    groups: Vec<Group<Tracked>>,
    consumers: Vec<Consumer<Tracked>>,
    receipts: Vec<Receipt>,
    random: Rng,
    observed: Vec<String>,
}

impl Script {
    fn new(seed: u64, config: TopicConfig<Tracked>) -> Result<Self, Error> {
        let mut random = Rng::with_seed(seed);
        let capacity = [2, 3, 4, 40, 1000][random.usize(0..5)];
        let jobs = Jobs::new(config.capacity(capacity), random.bool())?;

        let mut groups = Vec::new();
        for index in 0..random.usize(1..4) {
            let limit = random.usize(1..capacity.min(20));
            let config = GroupConfig::latest()
                .order(ORDERS[random.usize(0..ORDERS.len())])
                .retry(RetryPolicy::immediate(2))
                .dead_letter_capacity(0);

            let config = match random.usize(0..5) {
                0 => config,
                1 | 2 => config.overflow(Overflow::DropOldest(limit)),
                _ => config.overflow(Overflow::DropNewest(limit)),
            };
            groups.push(jobs.topic.group(&format!("g{index}"), config)?);
        }

        let mut consumers = Vec::new();
        for group in &groups {
            for index in 0..random.usize(1..3) {
                consumers.push(group.consumer(format!("m{index}"))?);
            }
        }

        Ok(Self {
            jobs,
            groups,
            consumers,
            receipts: Vec::new(),
            random,
            observed: Vec::new(),
        })
    }

    fn step(&mut self) {
        match self.random.usize(0..20) {
            0..6 => publish_some(&mut self.jobs, &mut self.random),
            6..15 => self.receive(),
            15..19 => self.settle_receipt(),
            _ => {
                let group = &self.groups[self.random.usize(0..self.groups.len())];
                let offset = group.seek(0, StartAt::Latest);
                self.observed.push(format!("seek: {offset:?}"));
            }
        }

        // Reading the stats makes a group apply its policy, so that must be rare.
        if self.random.usize(..10) == 0 {
            self.observe_stats();
        }
    }

    fn receive(&mut self) {
        let index = self.random.usize(0..self.consumers.len());
        let max = self.random.usize(1..30);
        let Ok(batch) = self.consumers[index].try_recv(max) else {
            return self.observed.push(format!("{index} has no records"));
        };

        if self.random.bool() {
            publish_some(&mut self.jobs, &mut self.random);
        }

        let records = Vec::from_iter(batch.iter().map(|job| (job.id(), job.attempt())));
        let gap = batch.gap();
        self.observed
            .push(format!("{index}: {records:?} after {gap}"));

        let result = match self.random.usize(0..8) {
            0 => batch.nack("bad"),
            1 => batch.release(),
            2 | 3 => return self.receipts.push(batch.detach()),
            _ => batch.ack(),
        };
        self.observed.push(format!("{result:?}"));
    }

    fn settle_receipt(&mut self) {
        if self.receipts.is_empty() {
            return;
        }

        let index = self.random.usize(0..self.receipts.len());
        let receipt = self.receipts.swap_remove(index);
        let result = match self.random.usize(0..4) {
            0 => receipt.nack("bad"),
            1 => receipt.release(),
            _ => receipt.ack(),
        };
        self.observed.push(format!("{result:?}"));
    }

    fn observe_stats(&mut self) {
        for group in &self.groups {
            self.observed.push(format!("{:?}", group.stats()));
        }
    }

    /// Takes all steps, and then finishes every record.
    fn run(&mut self) {
        for _ in 0..100 {
            self.step();
        }

        for receipt in self.receipts.drain(..) {
            let _ = receipt.ack();
        }
        for consumer in &mut self.consumers {
            let ids = Vec::from_iter(consume(consumer).iter().map(Tracked::id));
            self.observed.push(format!("{ids:?}"));
        }
        self.observe_stats();

        // The dead letters would make the drop of the broker print an error.
        let _ = self.jobs.simulator.broker().close();
    }
}

/// Publishes up to 15 records, or as many as there is room for.
fn publish_some(jobs: &mut Jobs, random: &mut Rng) {
    let count = random.u64(1..16);
    let room = jobs.topic.remaining_capacity(0).unwrap() as u64;

    jobs.publish(room.min(count));
}

#[test]
fn dropping_payloads_changes_no_delivery_gap_or_counter() -> TestResult {
    for seed in 0..if cfg!(miri) { 2 } else { 500 } {
        let mut keeping = Script::new(seed, TopicConfig::new().retention(RetentionPolicy::Recent))?;
        let mut dropping = Script::new(seed, TopicConfig::new())?;
        keeping.run();
        dropping.run();

        for (kept, dropped) in keeping.observed.iter().zip(&dropping.observed) {
            assert_eq!(kept, dropped, "seed {seed}");
        }
        assert_eq!(keeping.observed.len(), dropping.observed.len());
        assert_eq!(dropping.jobs.alive(), NONE, "seed {seed}");
    }
    Ok(())
}

//! Handlers that read ahead in a group with a filter or an overflow policy. They must receive, drop
//! and refuse the same records as a consumer that receives one at a time.

use std::sync::mpsc;

use fastrand::Rng;
use ringlog::CancellationToken;
use ringlog::PublishErrorKind::WouldDeadlock;
use ringlog::config::BrokerConfig;
use ringlog::executor::{Pool, Step};
use ringlog::time::ManualClock;

use super::*;

type Policy = fn(usize) -> Overflow;

/// In key order, a group with a filter or a policy does not read ahead.
const ORDERS_THAT_READ_AHEAD: [DeliveryOrder; 2] =
    [DeliveryOrder::Partition, DeliveryOrder::Shared];

/// The settings of one comparison.
#[derive(Clone, Copy, Debug)]
struct Setup {
    order: DeliveryOrder,
    overflow: Option<Overflow>,
    /// The filter rejects every record whose value is a multiple of this.
    rejects_every: Option<u64>,
    /// The number of records that can wait for the group.
    limit: u64,
    /// The capacity of the topic.
    capacity: u64,
    seed: u64,
}

/// Something that a program can observe.
#[derive(Debug, PartialEq)]
enum Event {
    Delivered {
        by_other_member: bool,
        offset: u64,
        attempt: u32,
        gap: u64,
    },
    Published {
        accepted: u64,
        refused: u64,
    },
    Sought(Option<u64>),
    Counted {
        acked: u64,
        dropped: u64,
        retried: u64,
        dead_lettered: u64,
    },
}

impl Event {
    fn delivered(record: Record<'_, u64>, by_other_member: bool) -> Self {
        assert_eq!(*record, record.offset());

        Self::Delivered {
            by_other_member,
            offset: record.offset(),
            attempt: record.attempt(),
            gap: record.gap(),
        }
    }
}

/// A program whose handler disturbs its own group at random. Its seed decides all that it does.
struct Program {
    setup: Setup,
    log: Log<u64>,
    group: Group<u64>,
    other_member: Option<Consumer<u64>>,
    rng: Rng,
    end: u64,
    calls: u64,
    events: Vec<Event>,
}

impl Program {
    const ROUNDS: usize = 8;

    /// After this many calls the handler only acknowledges, so that each backlog ends.
    const DISTURBING_CALLS: u64 = 300;

    fn new(broker: &Broker, setup: Setup) -> Result<Self, Error> {
        let mut rng = Rng::with_seed(setup.seed);
        let config = TopicConfig::new().capacity(setup.capacity as usize);
        let log = Log::new(broker, rng.bool(), config)?;

        let retry = match rng.bool() {
            true => RetryPolicy::immediate(2),
            false => RetryPolicy::fixed(2, millis(10)),
        };
        let mut config = GroupConfig::latest().order(setup.order).retry(retry);
        if let Some(overflow) = setup.overflow {
            config = config.overflow(overflow);
        }
        if let Some(divisor) = setup.rejects_every {
            config = config.filter(move |value| value % divisor != 0);
        }

        Ok(Self {
            setup,
            group: log.topic.group("g", config.on_dead_letter(drop))?,
            log,
            other_member: None,
            rng,
            end: 0,
            calls: 0,
            events: Vec::new(),
        })
    }

    fn handle(&mut self, record: Record<'_, u64>) -> Result<(), Failure> {
        self.events.push(Event::delivered(record, false));
        self.calls += 1;
        if self.calls > Self::DISTURBING_CALLS {
            return Ok(());
        }

        match self.rng.u8(0..40) {
            // Short bursts take the queue to just below and just above its limit.
            0..8 => self.publish_up_to(3),
            8 => self.publish_up_to(2 * self.setup.limit + 2),
            9 => self.group.pause(),
            10 => self.seek_near(record.offset()),
            11 => self.run_other_member(),
            12 => self.count(),
            13 => return Err("failed".into()),
            14 => return Err(Failure::reject("invalid")),
            _ => {}
        }
        Ok(())
    }

    fn publish_up_to(&mut self, max: u64) {
        let count = self.rng.u64(1..=max);
        self.publish(count);
    }

    fn publish(&mut self, count: u64) {
        let start = self.end;
        for _ in 0..count {
            match self.log.try_publish(self.end) {
                Ok(_) => self.end += 1,
                // A handler is told that it could not wait for its own group.
                Err(error) => assert!(matches!(error.kind, Full { .. } | WouldDeadlock { .. })),
            }
        }

        let accepted = self.end - start;
        self.events.push(Event::Published {
            accepted,
            refused: count - accepted,
        });
    }

    fn seek_near(&mut self, offset: u64) {
        let target = self.rng.u64(offset.saturating_sub(2)..offset + 4);
        let result = self.group.seek(0, StartAt::Offset(target));

        self.events.push(Event::Sought(result.ok()));
    }

    /// Lets a second member join, and receive a record if it can. In partition order, that member
    /// takes the partition over.
    fn run_other_member(&mut self) {
        let member = MemberConfig::new("other").partitions([0]);
        let join = || self.group.consumer(member).unwrap();

        if let Ok(batch) = self.other_member.get_or_insert_with(join).try_recv(1) {
            let deliveries = batch.iter().map(|record| Event::delivered(record, true));
            self.events.extend(deliveries);
            batch.ack().unwrap();
        }
    }

    fn count(&mut self) {
        let stats = self.group.stats();
        assert!(stats.is_consistent(), "{stats:?}");

        self.events.push(Event::Counted {
            acked: stats.counters.acked,
            dropped: stats.counters.dropped,
            retried: stats.counters.retried,
            dead_lettered: stats.counters.dead_lettered,
        });
    }

    /// Ends whatever has stopped the handler, and publishes the next backlog.
    fn start_round(&mut self) {
        if self.other_member.is_some() {
            self.run_other_member();
            self.other_member = None;
        }
        self.group.resume();

        let limit = self.setup.limit;
        let backlog = self.rng.u64(limit.div_ceil(2)..=limit + 2);
        self.publish(backlog);
    }
}

type SharedProgram = Arc<Mutex<Program>>;

/// Runs a program with the member that `join` adds, and returns its events. That member is a
/// function that makes one step, and returns `false` if it is idle.
///
/// This also returns the number of calls that were not the first of their step.
fn run_program<M: FnMut() -> bool>(
    setup: Setup,
    join: impl FnOnce(&Group<u64>, SharedProgram) -> M,
) -> (Vec<Event>, u64) {
    let simulator = Simulator::new(0);
    let program = Program::new(simulator.broker(), setup).unwrap();
    let group = program.group.clone();

    let shared = Arc::new(Mutex::new(program));
    let mut step = join(&group, shared.clone());
    let program = || shared.lock().unwrap();

    let mut advances = 0;
    for _ in 0..Program::ROUNDS {
        simulator.advance(secs(1));
        program().start_round();

        let mut calls = program().calls;
        while step() {
            let previous = std::mem::replace(&mut calls, program().calls);
            advances += (calls - previous).saturating_sub(1);
        }
        program().count();
    }

    let events = std::mem::take(&mut program().events);
    (events, advances)
}

fn join_as_handler(group: &Group<u64>, program: SharedProgram) -> impl FnMut() -> bool + use<> {
    let (executor, tasks) = mpsc::channel();
    let member = MemberConfig::new("m").executor(executor);
    let handler = move |record: Record<'_, u64>| program.lock().unwrap().handle(record);
    group.subscribe(member, handler).unwrap();

    let mut task = tasks.recv().unwrap();
    move || task.poll(None) == Step::Progress
}

fn join_as_consumer(group: &Group<u64>, program: SharedProgram) -> impl FnMut() -> bool + use<> {
    let mut consumer = group.consumer("m").unwrap();

    move || {
        let Ok(batch) = consumer.try_recv(1) else {
            return false;
        };
        let record = batch.iter().next().unwrap();
        let result = program.lock().unwrap().handle(record);

        // A seek has fenced the batch if this fails.
        let _ = batch.settle(record.offset(), result);
        true
    }
}

/// Compares a handler with a consumer, and returns how many records the handler has read ahead.
fn compare(setup: Setup) -> u64 {
    let (expected, _) = run_program(setup, join_as_consumer);
    let (actual, advances) = run_program(setup, join_as_handler);

    // The whole lists are too long to read.
    let common = (0..expected.len())
        .take_while(|&index| actual.get(index) == expected.get(index))
        .count();
    assert_eq!(
        actual.get(common),
        expected.get(common),
        "{setup:?}, after {:#?}",
        &expected[common.saturating_sub(12)..common]
    );
    advances
}

/// Compares a handler with a consumer in each order, and with each filter and several capacities.
fn assert_handler_matches_consumer(policy: Option<Policy>, filters: &[Option<u64>]) {
    let mut seed = 0;
    let mut advances = Vec::new();

    for order in ORDERS_THAT_READ_AHEAD {
        for &rejects_every in filters {
            let mut total = 0;

            for limit in [1, 2, 3, 8, 40] {
                // Publishers soon lap a lossy group in the smallest topic that it can have.
                let smallest = limit + u64::from(policy.is_some());

                for capacity in [smallest, 1000] {
                    for _ in 0..shortened(60) {
                        seed += 1;
                        total += compare(Setup {
                            order,
                            overflow: policy.map(|policy| policy(limit as usize)),
                            rejects_every,
                            limit,
                            capacity,
                            seed,
                        });
                    }
                }
            }
            advances.push(total);
        }
    }

    // Otherwise the comparison would show nothing.
    assert!(advances.iter().all(|&total| total > 0), "{advances:?}");
}

const FILTERS: [Option<u64>; 3] = [None, Some(3), Some(17)];

#[test]
fn handler_with_a_filter_matches_a_consumer() {
    assert_handler_matches_consumer(None, &[Some(3), Some(17)]);
}

#[test]
fn handler_that_blocks_publishers_matches_a_consumer() {
    assert_handler_matches_consumer(Some(Block), &FILTERS);
}

#[test]
fn handler_that_drops_the_oldest_records_matches_a_consumer() {
    assert_handler_matches_consumer(Some(DropOldest), &FILTERS);
}

#[test]
fn handler_that_drops_the_newest_records_matches_a_consumer() {
    assert_handler_matches_consumer(Some(DropNewest), &FILTERS);
}

/// What a group with a limit of 4 does with a flood of records that arrives while 2 and 3 wait.
struct Flood {
    overflow: Overflow,
    /// The offset and the gap of each further delivery.
    deliveries: Vec<(u64, u64)>,
    /// The end of the log.
    end: u64,
    dropped: u64,
}

/// Publishes the values from 4 to 999 until one is refused, and returns the end of the log.
fn flood(topic: &Topic<u64>) -> u64 {
    let refused = (4..1000).find(|&value| topic.try_publish(value).is_err());

    refused.unwrap_or(1000)
}

/// Runs `test` with each policy, in each order, and with and without a filter.
fn each_flood(test: impl Fn(GroupConfig<u64>, &Flood) -> TestResult) {
    let floods = [
        Flood {
            overflow: DropOldest(4),
            deliveries: after_gap(994, 996..1000),
            end: 1000,
            dropped: 994,
        },
        Flood {
            overflow: DropNewest(4),
            deliveries: after_gap(0, 2..6),
            end: 1000,
            dropped: 994,
        },
        Flood {
            overflow: Block(4),
            deliveries: after_gap(0, 2..6),
            end: 6,
            dropped: 0,
        },
    ];

    for flood in &floods {
        for order in ORDERS_THAT_READ_AHEAD {
            let config = GroupConfig::latest().order(order).overflow(flood.overflow);

            for config in [config.clone(), config.filter(|_| true)] {
                println!("{config:?}");
                test(config, flood).unwrap();
            }
        }
    }
}

#[test]
fn end_of_a_turn_lets_no_record_escape_the_policy() {
    each_flood(|config, expected| {
        let clock = ManualClock::new();
        let pool = Pool::with_max_threads(1, 1)?;
        let broker = Broker::with_config(BrokerConfig::new().executor(pool).clock(clock.clone()));

        let topic = broker.create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", config)?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;

        // This subscriber gets the only thread when the slow handler's turn ends, after two calls.
        let trigger = broker.create_topic("trigger", TopicConfig::new())?;
        let (sender, flooded) = mpsc::channel();
        trigger.subscribe(move |_| Ok(sender.send(flood(&topic))?))?;

        let (sender, calls) = mpsc::channel();
        group.subscribe("slow", move |record| {
            if *record == 0 {
                trigger.publish(())?;
            }
            clock.advance(millis(1));
            Ok(sender.send((*record, record.gap()))?)
        })?;

        let deliveries = Vec::from_iter((0..6).map(|_| calls.recv_timeout(WATCHDOG).unwrap()));
        assert_eq!(deliveries[..2], [(0, 0), (1, 0)]);
        assert_eq!(deliveries[2..], expected.deliveries);
        assert_eq!(flooded.recv_timeout(WATCHDOG), Ok(expected.end));
        assert_eq!(group.stats().counters.dropped, expected.dropped);

        broker.close()?;
        Ok(())
    });
}

#[test]
fn cancellation_lets_no_record_escape_the_policy() {
    each_flood(|config, expected| {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", config)?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;

        let token = CancellationToken::new();
        let consumer = group.consumer("m")?.with_cancellation(token.clone());
        consumer.for_each(|record| {
            if *record == 1 {
                token.cancel();
            }
            Ok(())
        })?;
        assert_eq!(flood(&topic), expected.end);

        let mut successor = group.consumer("successor")?;
        let deliveries = Vec::from_iter((0..4).map(|_| take_one(&mut successor)));
        assert_eq!(deliveries, expected.deliveries);
        assert_eq!(depth_and_drops(&group), (0, expected.dropped));
        Ok(())
    });
}

//! The settings and operations of one run, decoded from arbitrary bytes. All times are in
//! milliseconds.

use arbitrary::{Result, Unstructured};
use ringlog::config::{Assignor, RetentionPolicy};
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, Overflow, StartAt};

/// The bytes of one step. A fixed size lets a shrinker or a fuzzer remove or change one step
/// without changing the others.
pub(super) type Chunk = [u8; 16];

/// The bytes that decide the settings of the topic and of its first groups.
pub(super) type Setup = [Chunk; 5];

/// A time that no scenario reaches.
const HOUR: u64 = 3_600_000;

pub(super) const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Shared,
    DeliveryOrder::Key,
];
pub(super) const CAPACITIES: [Option<u64>; 4] = [Some(1), Some(2), Some(3), None];
const WEIGHTS: [[u32; 3]; 4] = [[1, 1, 1], [3, 2, 1], [1, 4, 2], [9, 1, 3]];
pub(super) const POLICIES: [Option<Policy>; 4] = [
    None,
    Some(Policy::Block),
    Some(Policy::DropOldest),
    Some(Policy::DropNewest),
];
pub(super) const DRIVERS: [Driver; 7] = [
    Driver::Pull,
    Driver::PushRecords,
    Driver::PushBatches,
    Driver::PushPerPartition,
    Driver::RecvAsync,
    Driver::Stream,
    Driver::Run,
];

/// The settings of a scenario's first group that the tests enumerate. The bytes decide the others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Combination {
    pub(super) order: DeliveryOrder,
    pub(super) policy: Option<Policy>,
    pub(super) has_lease: bool,
    pub(super) driver: Driver,
    /// The topic's capacity, or `None` for a larger one.
    pub(super) capacity: Option<u64>,
}

impl Combination {
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for order in ORDERS {
            for policy in POLICIES {
                for has_lease in [false, true] {
                    for driver in DRIVERS {
                        for capacity in CAPACITIES {
                            all.push(Self {
                                order,
                                policy,
                                has_lease,
                                driver,
                                capacity,
                            });
                        }
                    }
                }
            }
        }
        all
    }
}

/// An [`Overflow`] without its capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Policy {
    Block,
    DropOldest,
    DropNewest,
}

impl Policy {
    pub(super) fn with_capacity(self, capacity: usize) -> Overflow {
        match self {
            Self::Block => Overflow::Block(capacity),
            Self::DropOldest => Overflow::DropOldest(capacity),
            Self::DropNewest => Overflow::DropNewest(capacity),
        }
    }
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    /// Whether tasks publish and close, instead of the blocking calls.
    pub(super) is_async: bool,
    pub(super) topic: TopicSpec,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TopicSpec {
    pub(super) partitions: usize,
    pub(super) capacity: u64,
    pub(super) drop_oldest: bool,
    pub(super) retention: RetentionPolicy,
    pub(super) max_age: Option<u64>,
    /// Whether the topic asks for timestamps. A topic that has them publishes on a slower path.
    pub(super) requests_timestamps: bool,
    pub(super) single_producer: bool,
    pub(super) allows_membarrier: bool,
    pub(super) has_keys: bool,
    /// `None` if the scenario delays no records.
    pub(super) delay_capacity: Option<usize>,
    /// The weights of the partitions, if they are priority levels.
    pub(super) weights: Option<[u32; 3]>,
    /// Bit `i % 8` is set if a wildcard subscription creates group `i`. If the two lowest bits are
    /// set, the first subscription precedes the topic.
    pub(super) wildcards: u8,
    /// Whether groups may filter and run after other groups.
    pub(super) has_exclusions: bool,
    /// How long a publisher waits for capacity. With `None`, it fails at once.
    pub(super) max_wait: Option<u64>,
    /// Whether the topic is stored on a simulated disk.
    pub(super) is_durable: bool,
    /// Whether most deliveries fail, and some retries wait for longer.
    pub(super) fails_often: bool,
    /// Whether groups halt at a failure, if their other settings allow that.
    pub(super) has_halts: bool,
    /// Whether the scenario may end the topic.
    pub(super) may_finish: bool,
    /// Whether members may linger, and tick if their group halts.
    pub(super) has_timers: bool,
}

impl TopicSpec {
    pub(super) fn has_timestamps(&self) -> bool {
        self.requests_timestamps || self.max_age.is_some() || self.is_durable
    }

    /// Returns whether `Unacked` retention applies to the ring, and not to the disk.
    pub(super) fn drops_acked_payloads(&self) -> bool {
        self.retention == RetentionPolicy::Unacked && !self.is_durable
    }

    /// Returns a durable topic with as many of these settings as possible.
    fn durable(self) -> Self {
        Self {
            is_durable: true,
            // A durable topic needs a size limit for this, and the model has no sizes on disk.
            drop_oldest: false,
            // The model knows neither when the writer removes old records, nor the state that a
            // stopped wildcard subscription leaves on the disk.
            max_age: None,
            wildcards: 0,
            ..self
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupSpec {
    pub(super) start: StartAt,
    pub(super) order: DeliveryOrder,
    pub(super) policy: Option<Policy>,
    /// The capacity of the overflow policy, if there is one.
    pub(super) capacity: usize,
    pub(super) custom_copy: bool,
    pub(super) lease: Option<u64>,
    pub(super) max_attempts: Option<u32>,
    /// If this is set, `max_attempts` is 1, and applies only to redriven records.
    pub(super) halts: bool,
    /// The delay after the first failure. Each further failure adds the same delay.
    pub(super) backoff: u64,
    pub(super) max_in_flight: usize,
    pub(super) max_waiting: Option<usize>,
    pub(super) assignor: Assignor,
    pub(super) dead_letter_capacity: usize,
    /// Bit `i` is set if the group runs after group `i`.
    pub(super) after: u8,
    /// The filter accepts the payload with the id `i` if bit `i % 8` is set.
    pub(super) filter: Option<u8>,
}

impl GroupSpec {
    /// Returns whether a record that waits for a retry holds back the later ones, instead of moving
    /// to the retry queue.
    pub(super) fn retries_in_place(&self) -> bool {
        self.order == DeliveryOrder::Partition || self.halts
    }

    /// Returns whether the members clone the records of the retry queue.
    pub(super) fn clones_retries(&self, topic: &TopicSpec) -> bool {
        let is_lossless = !topic.drop_oldest && !self.drops();

        !self.retries_in_place() && is_lossless && !topic.is_durable && !self.custom_copy
    }

    /// Returns whether a receive that returns nothing can change the effect of the next append, by
    /// settling, cloning or admitting a record. A handler cannot report such a receive,
    /// so these groups have only pull members in a scenario that delays records.
    pub(super) fn has_unreported_effects(&self, topic: &TopicSpec) -> bool {
        let admits_records = self.order == DeliveryOrder::Key && self.policy.is_some();
        // The model repeats a stage's empty receives, but not once its member is busy with a record
        // of another partition.
        let skips_records = self.after != 0 && (topic.drop_oldest || topic.partitions > 1);
        let clones_records = self.clones_retries(topic)
            && (self.lease.is_some() || self.order == DeliveryOrder::Key);

        self.can_exhaust_by_lease() || admits_records || skips_records || clones_records
    }

    /// Returns whether a lease can use a record's last attempt. A receive then builds the
    /// dead letter.
    fn can_exhaust_by_lease(&self) -> bool {
        self.lease.is_some() && self.max_attempts.is_some()
    }

    /// Returns whether the time of a receive that returns nothing decides which records the group
    /// excludes, and no filter reports that time. These groups have only pull members.
    pub(super) fn excludes_unreported(&self) -> bool {
        self.after != 0 && self.policy == Some(Policy::DropOldest)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MemberSpec {
    pub(super) driver: Driver,
    pub(super) fixed_partition: Option<usize>,
    /// For `recv_async` this is also the largest batch, and for `run` the concurrency.
    pub(super) prefetch: Option<usize>,
    pub(super) linger: Option<u64>,
    pub(super) tick: Option<TickSpec>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TickSpec {
    pub(super) period: u64,
    /// A handler fails each tick whose number is a multiple of this. The first has the number 1.
    pub(super) fails_every: u32,
    /// The number of the scenario's steps that run inside a handler at each tick.
    pub(super) steps: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Driver {
    Pull,
    PushRecords,
    PushBatches,
    PushPerPartition,
    RecvAsync,
    Stream,
    Run,
}

impl Driver {
    pub(super) fn is_push(self) -> bool {
        matches!(
            self,
            Self::PushRecords | Self::PushBatches | Self::PushPerPartition
        )
    }

    pub(super) fn takes_batches(self) -> bool {
        matches!(self, Self::Pull | Self::PushBatches | Self::RecvAsync)
    }

    pub(super) fn is_async(self) -> bool {
        matches!(self, Self::RecvAsync | Self::Stream | Self::Run)
    }
}

impl MemberSpec {
    /// Returns the number of handlers that an async member runs at once.
    pub(super) fn concurrency(&self) -> usize {
        if self.driver == Driver::Run {
            self.prefetch.unwrap_or(8)
        } else {
            1
        }
    }

    /// Returns the number of records that an async member acquires at once.
    pub(super) fn max_batch(&self) -> usize {
        if self.driver == Driver::RecvAsync {
            self.prefetch.unwrap_or(usize::MAX)
        } else {
            1
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Retry,
    RetryAfter(u64),
    Postpone(u64),
    Reject,
}

/// A record's key, and what handlers do with the record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Script {
    pub(super) key: Option<u8>,
    /// The number of attempts that fail with `fault`.
    pub(super) failures: u32,
    pub(super) fault: Fault,
    /// The number of the scenario's steps that run inside the handler on the first attempt.
    pub(super) steps: usize,
}

/// A call on a batch or a receipt. Offsets are relative to its first record, and can be outside it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settle {
    Ack,
    Nack(Fault),
    Release,
    Drop,
    Extend(u64),
    AckThrough(u64),
    One(u64, Option<Fault>),
    Detach,
}

/// Up to `len` consecutive dead letters of a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Selection {
    pub(super) group: usize,
    pub(super) first: usize,
    pub(super) len: usize,
    /// Whether the call also names a dead letter of the group's last selection.
    pub(super) repeats: bool,
}

/// An operator's call on one record.
#[derive(Clone, Copy, Debug)]
pub(super) enum Control {
    RetryNow,
    DeadLetterNow,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) operation: Operation,
    /// Reading stats makes the broker skip lost records, so some steps leave that to the next one.
    pub(super) skips_stats: bool,
    /// Whether the waiting publishers and consumers that have been woken stay unpolled.
    pub(super) skips_polls: bool,
}

impl Step {
    /// Returns a step that skips nothing.
    pub(super) fn new(operation: Operation) -> Self {
        Self {
            operation,
            skips_stats: false,
            skips_polls: false,
        }
    }
}

/// Groups, members and deliveries are chosen by an index modulo the number that exist.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Publish {
        partition: usize,
        script: Script,
    },
    /// Publishes `len` records that take turns among `keys` keys.
    PublishBatch {
        len: u64,
        keys: u64,
        script: Script,
    },
    PublishDelayed {
        delay: i64,
        script: Script,
    },
    TakeDelayed,
    CreateGroup(GroupSpec),
    DeleteGroup {
        group: usize,
    },
    Join {
        group: usize,
        spec: MemberSpec,
    },
    Leave {
        member: usize,
    },
    /// Receives a batch, and applies `then` to it at once.
    Receive {
        member: usize,
        max: usize,
        then: Option<Settle>,
    },
    /// Calls `recv_async`, and keeps the future if it is pending.
    Wait {
        member: usize,
        max: usize,
    },
    /// Drops the future of a waiting publisher or consumer.
    Cancel {
        waiter: usize,
    },
    Settle {
        delivery: usize,
        call: Settle,
    },
    /// Calls `Consumer::ack_through` with an offset relative to the committed one.
    AckThrough {
        member: usize,
        partition: usize,
        ahead: u64,
    },
    Seek {
        group: usize,
        partition: usize,
        to: StartAt,
    },
    /// Commits the offset that is `back` before the end of the log plus one.
    Commit {
        group: usize,
        partition: usize,
        is_stale: bool,
        back: u64,
    },
    SetPaused {
        group: usize,
        paused: bool,
    },
    Redrive(Selection),
    DeleteDeadLetters(Selection),
    Control {
        record: usize,
        call: Control,
    },
    Advance(u64),
    Finish,
    Close,
    /// Opens a new broker on the same disk, after a close or else after a flush. Only one restart
    /// of a scenario does without the close.
    Restart {
        closes: bool,
    },
}

impl Scenario {
    /// Decodes any bytes. Unless the `setup` chunk says otherwise, the scenario begins with a group
    /// that has the combination's settings, a member with its driver, and a consumer.
    pub(super) fn decode(combination: Combination, setup: &Setup, steps: &[u8]) -> Self {
        Self::try_decode(combination, setup, steps).expect("missing bytes decode as zeros")
    }

    fn try_decode(combination: Combination, setup: &Setup, bytes: &[u8]) -> Result<Self> {
        use RetentionPolicy::{Backlog, Recent, Unacked};
        let u = &mut Unstructured::new(setup[..2].as_flattened());
        let weights = WEIGHTS.get(usize::from(setup[1][14] % 8)).copied();
        let mut partitions = *u.choose(&[1, 1, 1, 2, 3])?;

        // A member of more than eight partitions visits only the active ones.
        if partitions == 3 && weights.is_none() && setup[1][14] % 2 == 1 {
            partitions = 9;
        }

        let has_timers = setup[4][10] % 8 == 7;
        let mut topic = TopicSpec {
            partitions,
            capacity: combination
                .capacity
                .unwrap_or(*u.choose(&[4, 7, 8, 8, 20, 20, 300])?),
            drop_oldest: chance(u, 3)? && combination.policy != Some(Policy::Block),
            retention: *u.choose(&[Recent, Backlog, Unacked])?,
            max_age: *u.choose(&[None, None, None, None, Some(2), Some(9)])?,
            requests_timestamps: setup[4][12] % 4 == 3,
            single_producer: chance(u, 3)?,
            allows_membarrier: setup[4][11] % 2 == 1,
            // Without keys, the model could not tell which partitions a batch is published to.
            has_keys: !chance(u, 2)? || partitions > 1 || combination.order == DeliveryOrder::Key,
            delay_capacity: None,
            // The model does not know what a tick or a linger costs a priority level.
            weights: weights.filter(|_| partitions > 1 && !has_timers),
            wildcards: setup[1][13],
            has_exclusions: false,
            max_wait: None,
            is_durable: false,
            fails_often: setup[4][15] % 4 == 3,
            has_halts: setup[4][14] % 8 == 7 || (has_timers && setup[4][14] % 2 == 1),
            may_finish: setup[4][13] % 8 == 7,
            has_timers,
        };
        // With an age limit, the harness makes the groups skip expired records before each publish.
        // It cannot do that for a record that becomes due just when another one expires.
        if !topic.single_producer && topic.max_age.is_none() && chance(u, 2)? {
            topic.delay_capacity = Some(*u.choose(&[2, 5, 100])?);
        }

        let more = &mut Unstructured::new(setup[2..].as_flattened());
        topic.has_exclusions = chance(more, 3)?;
        if chance(more, 6)? {
            topic = topic.durable();
        }
        if !topic.drop_oldest {
            topic.max_wait = *more.choose(&[None, None, None, Some(3), Some(HOUR)])?;
        }

        let mut steps = Vec::new();
        if !chance(u, 16)? {
            let Combination {
                order,
                policy,
                has_lease,
                driver,
                ..
            } = combination;
            let group = with_filter(more, &topic, group(u, &topic, order, policy, has_lease)?)?;
            let mut first = vec![
                Operation::CreateGroup(group),
                join(u, &topic, 0, driver, None)?,
            ];
            if chance(u, 2)? {
                first.insert(
                    u.int_in_range(1..=2)?,
                    join(u, &topic, 0, Driver::Pull, None)?,
                );
            }
            if topic.has_exclusions && !group.drops() {
                first.extend(stages(more, &topic, driver)?);
            }
            steps.extend(first.into_iter().map(Step::new));
        }
        for chunk in bytes.chunks(size_of::<Chunk>()) {
            let u = &mut Unstructured::new(chunk);
            let operation = operation(u, &topic, combination.driver)?;
            steps.push(Step {
                operation,
                skips_stats: !chance(u, 3)?,
                skips_polls: chance(u, 4)?,
            });
        }
        Ok(Self {
            seed: setup[1][15].into(),
            is_async: combination.driver.is_async(),
            topic,
            steps,
        })
    }
}

/// Returns `true` once in `n` times, and `false` when the bytes have run out.
fn chance(u: &mut Unstructured<'_>, n: u8) -> Result<bool> {
    Ok(u.int_in_range(1..=n)? == n)
}

fn index(u: &mut Unstructured<'_>) -> Result<usize> {
    u.int_in_range(0..=59)
}

/// Returns a partition, which occasionally does not exist.
fn partition(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<usize> {
    Ok(if chance(u, 32)? {
        topic.partitions
    } else {
        index(u)? % topic.partitions
    })
}

fn start(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<StartAt> {
    let n: u64 = u.int_in_range(0..=39)?;
    let time = if topic.has_timestamps() {
        StartAt::Time(Timestamp::from_nanos(n * 1_000_000))
    } else {
        StartAt::Offset(n)
    };

    let (earliest, latest) = (StartAt::Earliest, StartAt::Latest);
    u.choose(&[
        earliest,
        earliest,
        latest,
        StartAt::Offset(n),
        StartAt::LastN(n % 5),
        time,
    ])
    .copied()
}

fn fault(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<Fault> {
    use Fault::{Reject, Retry, RetryAfter};
    let long = if topic.fails_often {
        RetryAfter(8)
    } else {
        Retry
    };

    u.choose(&[Retry, Retry, long, RetryAfter(0), RetryAfter(3), Reject])
        .copied()
}

/// Returns the fault of a call on a batch or a receipt. A script cannot postpone its record, because
/// it counts the attempts.
fn fault_of_call(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<Fault> {
    Ok(match fault(u, topic)? {
        Fault::RetryAfter(delay) if u.arbitrary()? => Fault::Postpone(delay),
        fault => fault,
    })
}

fn script(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<Script> {
    let failures = if topic.fails_often {
        [0, 0, 1, 1, 2, 2, 4, 4]
    } else {
        [0, 0, 0, 0, 1, 1, 2, 4]
    };

    Ok(Script {
        key: *u.choose(&[Some(0), Some(0), Some(0), Some(1), Some(1), Some(2), None])?,
        failures: *u.choose(&failures)?,
        fault: fault(u, topic)?,
        steps: *u.choose(&[0, 0, 0, 0, 0, 1, 4, 12])?,
    })
}

/// Returns the settings of a group, which are valid if the arguments allow that.
fn group(
    u: &mut Unstructured<'_>,
    topic: &TopicSpec,
    order: DeliveryOrder,
    policy: Option<Policy>,
    has_lease: bool,
) -> Result<GroupSpec> {
    let largest = (topic.capacity as usize - 1).max(1);
    let limits: usize = u.int_in_range(0..=24)?;
    let max_in_flight = [1024, 1024, 1, 2, 5][limits % 5];
    let max_waiting = [None, Some(1024), Some(1024), Some(1), Some(3)][limits / 5];

    let spec = GroupSpec {
        start: if policy == Some(Policy::DropNewest) {
            StartAt::Latest
        } else {
            start(u, topic)?
        },
        order,
        policy,
        capacity: largest.min(*u.choose(&[1, 2, 3, 5, largest, largest])?),
        custom_copy: false,
        lease: has_lease.then_some(*u.choose(&[1, 3, 6])?),
        max_attempts: *u.choose(&[None, Some(1), Some(2), Some(3)])?,
        halts: false,
        backoff: *u.choose(&[0, 0, 1, 2])?,
        max_in_flight,
        max_waiting: max_waiting.filter(|_| order != DeliveryOrder::Partition),
        assignor: *u.choose(&[Assignor::RoundRobin, Assignor::Range])?,
        // The order of dead letters across partitions depends on the scheduler, and so would the
        // choice of those that are evicted.
        dead_letter_capacity: match topic.partitions {
            1 => *u.choose(&[8, 0, 2])?,
            _ => usize::MAX,
        },
        after: 0,
        filter: None,
    };

    let may_lose_records = spec.drops() || topic.drop_oldest || topic.max_age.is_some();
    if topic.has_halts && order != DeliveryOrder::Key && !may_lose_records {
        return Ok(GroupSpec {
            halts: true,
            max_attempts: Some(1),
            max_waiting: None,
            ..spec
        });
    }
    Ok(spec)
}

/// May add a filter to a group, if its settings allow one.
fn with_filter(u: &mut Unstructured<'_>, topic: &TopicSpec, spec: GroupSpec) -> Result<GroupSpec> {
    if !topic.has_exclusions || (spec.after != 0 && spec.policy.is_some()) {
        return Ok(spec);
    }

    // On a disk, one receive can alternate between checking records and moving them to the window,
    // and the filter's calls do not show where it has switched. That decides which records are
    // dropped. It happens for a record that waits for its key, and for one that a lease had
    // exhausted before a restart.
    let alternates =
        topic.is_durable && (spec.order == DeliveryOrder::Key || spec.can_exhaust_by_lease());
    if alternates && spec.drops() {
        return Ok(spec);
    }

    // Nor do they show whether the receive has looked at its timers before or after them.
    if topic.is_durable && topic.has_timers {
        return Ok(spec);
    }

    let filters = [
        None,
        None,
        None,
        Some(0),
        Some(0x10),
        Some(0x55),
        Some(0xb7),
        Some(0xff),
    ];
    let filter = *u.choose(&filters)?;
    Ok(GroupSpec { filter, ..spec })
}

/// Returns the operations that create up to two stages after the first group, each with a member.
fn stages(u: &mut Unstructured<'_>, topic: &TopicSpec, driver: Driver) -> Result<Vec<Operation>> {
    let mut operations = Vec::new();
    let graph = *u.choose(&[&[][..], &[1], &[1], &[1, 2], &[1, 2], &[1, 3], &[0, 3]])?;
    for (index, &after) in (1..).zip(graph) {
        let policies = [
            None,
            None,
            None,
            None,
            Some(Policy::Block),
            Some(Policy::DropOldest),
        ];
        let (order, policy, has_lease) =
            (*u.choose(&ORDERS)?, *u.choose(&policies)?, chance(u, 2)?);
        let spec = group(u, topic, order, policy, has_lease)?;
        let spec = with_filter(u, topic, GroupSpec { after, ..spec })?;
        let driver = *u.choose(&[Driver::Pull, driver, driver])?;
        operations.extend([
            Operation::CreateGroup(spec),
            join(u, topic, index, driver, None)?,
        ]);
    }
    Ok(operations)
}

/// Returns the settings of a further group, which are sometimes invalid.
fn any_group(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<GroupSpec> {
    let (order, policy, has_lease) = (*u.choose(&ORDERS)?, *u.choose(&POLICIES)?, chance(u, 2)?);
    let mut spec = group(u, topic, order, policy, has_lease)?;
    if topic.has_exclusions {
        spec = with_filter(u, topic, spec)?;
        spec.after = *u.choose(&[0, 0, 0, 1, 1, 1, 2, 3, 4, 6])?;
    }
    Ok(match u.int_in_range(0..=7)? {
        0..=3 => spec,
        4 => GroupSpec {
            capacity: 0,
            ..spec
        },
        5 => GroupSpec {
            capacity: topic.capacity as usize,
            ..spec
        },
        6 => GroupSpec {
            start: start(u, topic)?,
            ..spec
        },
        _ => GroupSpec {
            custom_copy: true,
            ..spec
        },
    })
}

fn join(
    u: &mut Unstructured<'_>,
    topic: &TopicSpec,
    group: usize,
    driver: Driver,
    fixed_partition: Option<usize>,
) -> Result<Operation> {
    let prefetch = *u.choose(&[None, None, None, Some(1), Some(2), Some(3)])?;
    let spec = MemberSpec {
        driver,
        fixed_partition,
        prefetch,
        linger: None,
        tick: None,
    };

    let spec = with_timers(u, topic, spec)?;
    Ok(Operation::Join { group, spec })
}

/// May give a member timers, occasionally also one that it must refuse.
fn with_timers(
    u: &mut Unstructured<'_>,
    topic: &TopicSpec,
    spec: MemberSpec,
) -> Result<MemberSpec> {
    if !topic.has_timers {
        return Ok(spec);
    }

    let may_be_invalid = chance(u, 16)?;
    if !spec.driver.takes_batches() && !(may_be_invalid && spec.driver.is_push()) {
        return Ok(spec);
    }

    let linger = *u.choose(&[Some(3), Some(1), Some(2), Some(8), None])?;
    let tick = TickSpec {
        period: *u.choose(&[2, 1, 3, 7])?,
        fails_every: *u.choose(&[u32::MAX, u32::MAX, 2, 5])?,
        steps: *u.choose(&[0, 0, 0, 3])?,
    };
    let has_ticks = (topic.has_halts || may_be_invalid) && !chance(u, 4)?;

    Ok(MemberSpec {
        linger,
        tick: has_ticks.then_some(tick),
        ..spec
    })
}

fn settle(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<Settle> {
    let offset = *u.choose(&[0, 0, 0, 1, 1, 2, 3, 5])?;
    Ok(match u.int_in_range(0..=15)? {
        1 | 2 | 7 | 9 if topic.fails_often => Settle::Nack(fault_of_call(u, topic)?),
        0..=2 => Settle::Ack,
        3 => Settle::Nack(fault_of_call(u, topic)?),
        4 => Settle::Release,
        5 => Settle::Drop,
        6 => Settle::Extend(u.int_in_range(0..=9)?),
        7..=8 => Settle::AckThrough(offset),
        9..=11 => Settle::One(offset, None),
        12..=13 => Settle::One(offset, Some(fault_of_call(u, topic)?)),
        _ => Settle::Detach,
    })
}

fn selection(u: &mut Unstructured<'_>) -> Result<Selection> {
    Ok(Selection {
        group: index(u)?,
        first: index(u)?,
        len: *u.choose(&[1, 1, 2, 4])?,
        repeats: chance(u, 3)?,
    })
}

fn operation(u: &mut Unstructured<'_>, topic: &TopicSpec, driver: Driver) -> Result<Operation> {
    Ok(match u.arbitrary::<u8>()? {
        0 if topic.delay_capacity.is_some() => Operation::TakeDelayed,
        1..=20 | 35..=45 if topic.delay_capacity.is_some() => {
            // The model can tell the partition only of a record that has a key.
            let script = script(u, topic)?;
            let script = Script {
                key: script.key.or(Some(3)),
                ..script
            };
            Operation::PublishDelayed {
                delay: *u.choose(&[-2, 0, 1, 1, 2, 3, 7])?,
                script,
            }
        }
        0..=34 => Operation::Publish {
            partition: partition(u, topic)?,
            script: script(u, topic)?,
        },
        35..=59 => {
            // The longest batch laps the ring several times, if no group applies backpressure.
            let (long, laps) = (topic.capacity / 2 + 7, topic.capacity.min(130) * 9);
            let len = *u.choose(&[0, 2, 2, 2, 3, 3, 3, 5, 5, 8, long, laps])?;
            Operation::PublishBatch {
                len,
                keys: *u.choose(&[1, 2, 3, 7])?,
                script: script(u, topic)?,
            }
        }
        60..=67 => Operation::Wait {
            member: index(u)?,
            max: *u.choose(&[1, 2, 4, usize::MAX])?,
        },
        68..=69 => Operation::Cancel { waiter: index(u)? },
        70..=129 => Operation::Receive {
            member: index(u)?,
            max: *u.choose(&[1, 1, 2, 3, 4, 4, 6, usize::MAX])?,
            then: match u.int_in_range(0..=5)? {
                0 | 1 => None,
                2 => Some(Settle::Ack),
                3 => Some(Settle::Detach),
                _ => Some(settle(u, topic)?),
            },
        },
        130..=137 if topic.is_durable => Operation::Restart {
            closes: chance(u, 2)?,
        },
        174..=184 => Operation::Redrive(selection(u)?),
        185..=187 => Operation::DeleteDeadLetters(selection(u)?),
        188..=193 => Operation::Control {
            record: index(u)?,
            call: *u.choose(&[Control::RetryNow, Control::DeadLetterNow])?,
        },
        194..=197 if topic.may_finish => Operation::Finish,
        150..=169 if topic.has_timers => Operation::Advance(*u.choose(&[1, 1, 2, 4])?),
        130..=199 => Operation::Settle {
            delivery: index(u)?,
            call: settle(u, topic)?,
        },
        200..=219 => Operation::Advance(*u.choose(&[1, 1, 2, 4])?),
        220..=225 => Operation::AckThrough {
            member: index(u)?,
            partition: partition(u, topic)?,
            ahead: u.int_in_range(0..=3)?,
        },
        226..=232 => {
            let drivers = [Driver::Pull, Driver::Pull, driver, *u.choose(&DRIVERS)?];
            let fixed = if chance(u, 5)? {
                Some(partition(u, topic)?)
            } else {
                None
            };
            let (group, driver) = (index(u)?, *u.choose(&drivers)?);
            join(u, topic, group, driver, fixed)?
        }
        233..=236 => Operation::Leave { member: index(u)? },
        237..=241 => Operation::Seek {
            group: index(u)?,
            partition: partition(u, topic)?,
            to: start(u, topic)?,
        },
        242..=244 => Operation::Commit {
            group: index(u)?,
            partition: partition(u, topic)?,
            is_stale: chance(u, 4)?,
            back: u.int_in_range(0..=5)?,
        },
        245..=250 => Operation::SetPaused {
            group: index(u)?,
            paused: chance(u, 4)?,
        },
        251..=253 => Operation::CreateGroup(any_group(u, topic)?),
        // A closed broker cannot read from the disk, so a durable topic closes only to restart.
        254..=255 if !topic.is_durable && chance(u, 3)? => Operation::Close,
        254..=255 => Operation::DeleteGroup { group: index(u)? },
    })
}

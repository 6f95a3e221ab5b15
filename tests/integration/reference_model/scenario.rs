//! The settings and operations of one run, decoded from arbitrary bytes. All times are in
//! milliseconds.

use arbitrary::{Result, Unstructured};
use ringlog::StartAt;
use ringlog::config::{Assignor, RetentionPolicy};
use ringlog::time::Timestamp;

/// The bytes of one step. A fixed size lets a shrinker or a fuzzer remove or change one step
/// without changing the others.
pub(super) type Chunk = [u8; 16];

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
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
    pub(super) single_producer: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupSpec {
    pub(super) start: StartAt,
    pub(super) lease: Option<u64>,
    pub(super) max_attempts: Option<u32>,
    /// The delay after the first failure. Each further failure adds the same delay.
    pub(super) backoff: u64,
    pub(super) max_in_flight: usize,
    pub(super) assignor: Assignor,
    pub(super) dead_letter_capacity: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MemberSpec {
    pub(super) driver: Driver,
    pub(super) fixed_partition: Option<usize>,
    pub(super) prefetch: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Driver {
    Pull,
    PushRecords,
    PushBatches,
    PushPerPartition,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Retry,
    RetryAfter(u64),
    Reject,
}

/// Push handlers fail a record with `fault` on its first `failures` attempts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Script {
    pub(super) failures: u32,
    pub(super) fault: Fault,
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

#[derive(Debug)]
pub(super) struct Step {
    pub(super) operation: Operation,
    /// Reading stats makes the broker skip lost records, so some steps leave that to the next one.
    pub(super) skips_stats: bool,
}

/// Groups, members and deliveries are chosen by an index modulo the number that exist.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Publish {
        partition: usize,
        script: Script,
    },
    PublishBatch {
        len: u32,
        script: Script,
    },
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
    Advance(u64),
    Close,
}

impl Scenario {
    /// Decodes any bytes. The scenario begins with a group and a consumer, unless the `setup` chunk
    /// says otherwise, so that most steps have something to act on.
    pub(super) fn decode(setup: &Chunk, steps: &[u8]) -> Self {
        Self::try_decode(setup, steps).expect("missing bytes decode as zeros")
    }

    fn try_decode(setup: &Chunk, bytes: &[u8]) -> Result<Self> {
        use RetentionPolicy::{Backlog, Recent, Unacked};
        let u = &mut Unstructured::new(setup);
        let topic = TopicSpec {
            partitions: *u.choose(&[1, 1, 2, 3])?,
            capacity: *u.choose(&[1, 2, 3, 4, 7, 8, 8, 20, 20, 300])?,
            drop_oldest: chance(u, 3)?,
            retention: *u.choose(&[Recent, Backlog, Unacked])?,
            max_age: *u.choose(&[None, None, None, None, Some(2), Some(9)])?,
            single_producer: chance(u, 3)?,
        };
        let mut steps = Vec::new();
        if !chance(u, 8)? {
            let spec = MemberSpec { driver: Driver::Pull, fixed_partition: None, prefetch: None };
            let first =
                [Operation::CreateGroup(group(u, &topic)?), Operation::Join { group: 0, spec }];
            steps.extend(first.map(|operation| Step { operation, skips_stats: false }));
        }
        for chunk in bytes.chunks(size_of::<Chunk>()) {
            let u = &mut Unstructured::new(chunk);
            steps.push(Step { operation: operation(u, &topic)?, skips_stats: chance(u, 2)? });
        }
        Ok(Self { seed: setup[15].into(), topic, steps })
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
    Ok(if chance(u, 32)? { topic.partitions } else { index(u)? % topic.partitions })
}

fn start(u: &mut Unstructured<'_>) -> Result<StartAt> {
    let n: u64 = u.int_in_range(0..=39)?;
    let time = StartAt::Time(Timestamp::from_nanos(n * 1_000_000));
    let (earliest, latest) = (StartAt::Earliest, StartAt::Latest);
    u.choose(&[earliest, earliest, latest, StartAt::Offset(n), StartAt::LastN(n % 5), time])
        .copied()
}

fn fault(u: &mut Unstructured<'_>) -> Result<Fault> {
    use Fault::{Reject, Retry, RetryAfter};
    u.choose(&[Retry, Retry, Retry, RetryAfter(0), RetryAfter(3), Reject]).copied()
}

fn script(u: &mut Unstructured<'_>) -> Result<Script> {
    Ok(Script { failures: *u.choose(&[0, 0, 0, 0, 1, 1, 2, 4])?, fault: fault(u)? })
}

fn group(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<GroupSpec> {
    Ok(GroupSpec {
        start: start(u)?,
        lease: *u.choose(&[None, None, Some(1), Some(3), Some(6)])?,
        max_attempts: *u.choose(&[None, Some(1), Some(2), Some(3)])?,
        backoff: *u.choose(&[0, 0, 1, 2])?,
        max_in_flight: *u.choose(&[1024, 1024, 1, 2, 5])?,
        assignor: *u.choose(&[Assignor::RoundRobin, Assignor::Range])?,
        // The order of dead letters across partitions depends on the scheduler, and so would the
        // choice of those that are evicted.
        dead_letter_capacity: match topic.partitions {
            1 => *u.choose(&[8, 0, 2])?,
            _ => usize::MAX,
        },
    })
}

fn settle(u: &mut Unstructured<'_>) -> Result<Settle> {
    let offset = *u.choose(&[0, 0, 0, 1, 1, 2, 3, 5])?;
    Ok(match u.int_in_range(0..=15)? {
        0..=2 => Settle::Ack,
        3 => Settle::Nack(fault(u)?),
        4 => Settle::Release,
        5 => Settle::Drop,
        6 => Settle::Extend(u.int_in_range(0..=9)?),
        7..=8 => Settle::AckThrough(offset),
        9..=11 => Settle::One(offset, None),
        12..=13 => Settle::One(offset, Some(fault(u)?)),
        _ => Settle::Detach,
    })
}

fn operation(u: &mut Unstructured<'_>, topic: &TopicSpec) -> Result<Operation> {
    use Driver::{Pull, PushBatches, PushPerPartition, PushRecords};
    Ok(match u.arbitrary::<u8>()? {
        0..=34 => Operation::Publish { partition: partition(u, topic)?, script: script(u)? },
        35..=59 => {
            let long = if topic.capacity > 256 { 130 } else { 17 };
            Operation::PublishBatch {
                len: *u.choose(&[0, 2, 2, 3, 3, 5, 8, long])?,
                script: script(u)?,
            }
        }
        60..=129 => Operation::Receive {
            member: index(u)?,
            max: *u.choose(&[0, 1, 2, 3, 4, 4, 6, usize::MAX])?,
            then: match u.int_in_range(0..=5)? {
                0 | 1 => None,
                2 => Some(Settle::Ack),
                3 => Some(Settle::Detach),
                _ => Some(settle(u)?),
            },
        },
        130..=199 => Operation::Settle { delivery: index(u)?, call: settle(u)? },
        200..=219 => Operation::Advance(*u.choose(&[1, 1, 2, 4])?),
        220..=225 => Operation::AckThrough {
            member: index(u)?,
            partition: partition(u, topic)?,
            ahead: u.int_in_range(0..=3)?,
        },
        226..=232 => Operation::Join {
            group: index(u)?,
            spec: MemberSpec {
                driver: *u.choose(&[
                    Pull,
                    Pull,
                    Pull,
                    Pull,
                    PushRecords,
                    PushBatches,
                    PushPerPartition,
                ])?,
                fixed_partition: if chance(u, 5)? { Some(partition(u, topic)?) } else { None },
                prefetch: *u.choose(&[None, Some(1), Some(3)])?,
            },
        },
        233..=236 => Operation::Leave { member: index(u)? },
        237..=241 => {
            Operation::Seek { group: index(u)?, partition: partition(u, topic)?, to: start(u)? }
        }
        242..=244 => Operation::Commit {
            group: index(u)?,
            partition: partition(u, topic)?,
            is_stale: chance(u, 4)?,
            back: u.int_in_range(0..=5)?,
        },
        245..=250 => Operation::SetPaused { group: index(u)?, paused: chance(u, 4)? },
        251..=253 => Operation::CreateGroup(group(u, topic)?),
        254..=255 if chance(u, 4)? => Operation::Close,
        254..=255 => Operation::DeleteGroup { group: index(u)? },
    })
}

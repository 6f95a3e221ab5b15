//! The settings of a scenario's topic, its groups and its table.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;
use ringlog::{DeliveryOrder, Overflow, StartAt};

use super::ops::{MemberId, Outcome};
use crate::payload::RecordId;

/// The most members that a group has at once.
pub(crate) const MEMBERS: usize = 2;
/// The attempts that a record gets in a group that does not halt.
pub(crate) const ATTEMPTS: u32 = 2;
pub(crate) const KEYS: Key = 3;
/// The time by which an operation moves the clock.
pub(crate) const ADVANCE: Duration = Duration::from_secs(20);

pub(crate) type Key = u8;

#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) kind: TopicKind,
    /// Whether the topic has `Recent` retention. Otherwise it has none, unless it is `Unacked`.
    pub(crate) is_recent: bool,
    /// Whether a publish waits until its record is stored. Only a durable topic has this.
    pub(crate) confirms: bool,
    pub(crate) is_single_producer: bool,
    pub(crate) capacity: usize,
    pub(crate) partitions: u32,
    pub(crate) groups: Vec<GroupSettings>,
    pub(crate) table: Option<TableSettings>,
    pub(crate) records: Records,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum TopicKind {
    Plain,
    Overwrite,
    Unacked,
    MaxAge,
    Durable,
    Prepared,
}

#[derive(Clone, Debug)]
pub(crate) struct GroupSettings {
    /// The indexes of the upstream groups, which come earlier in the list.
    pub(crate) after: Vec<usize>,
    pub(crate) order: DeliveryOrder,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) filters: bool,
    pub(crate) has_lease: bool,
    pub(crate) halts: bool,
    pub(crate) has_backoff: bool,
    pub(crate) max_in_flight: Option<usize>,
    pub(crate) start: StartAt,
    /// Whether an operation creates the group. Otherwise it exists before the first publish.
    pub(crate) is_late: bool,
    /// The number of members that the group has at first.
    pub(crate) members: usize,
    pub(crate) drivers: [Driver; MEMBERS],
    /// The prefetch of a handler, or the concurrency of `run`.
    pub(crate) prefetch: Option<usize>,
    /// This and `tick` apply to the members that [take batches](Driver::takes_batches).
    pub(crate) linger: Option<Linger>,
    pub(crate) tick: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Linger {
    pub(crate) limit: Duration,
    /// The size of a full batch. It replaces the prefetch, and the `max` of every receive.
    pub(crate) batch: usize,
}

/// The interface through which a member receives.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Driver {
    Pull,
    Handler,
    BatchHandler,
    Stream,
    Run,
}

impl Driver {
    pub(crate) fn takes_batches(self) -> bool {
        matches!(self, Self::Pull | Self::BatchHandler)
    }

    pub(crate) fn is_consumer(self) -> bool {
        matches!(self, Self::Pull | Self::Stream | Self::Run)
    }

    /// Returns `true` if the member can have records in flight that no handler has seen.
    pub(crate) fn acquires_ahead(self) -> bool {
        matches!(self, Self::Handler | Self::Run)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TableSettings {
    pub(crate) after: Vec<usize>,
    pub(crate) is_late: bool,
}

impl Settings {
    pub(crate) fn driver(&self, member: MemberId) -> Driver {
        self.groups[member.group].drivers[member.index]
    }

    pub(crate) fn linger(&self, member: MemberId) -> Option<Linger> {
        let linger = self.groups[member.group].linger;

        linger.filter(|_| self.driver(member).takes_batches())
    }

    pub(crate) fn tick(&self, member: MemberId) -> Option<Duration> {
        let tick = self.groups[member.group].tick;

        tick.filter(|_| self.driver(member).takes_batches())
    }

    /// Returns `true` if the topic can remove a record that a group has not settled.
    pub(crate) fn is_lossy(&self) -> bool {
        matches!(self.kind, TopicKind::Overwrite | TopicKind::MaxAge)
    }

    /// Returns `true` if `group` runs after `upstream`, directly or not.
    pub(crate) fn runs_after(&self, group: usize, upstream: usize) -> bool {
        let mut direct = self.groups[group].after.iter();

        direct.any(|&next| next == upstream || self.runs_after(next, upstream))
    }
}

impl GroupSettings {
    pub(crate) fn has_timer(&self) -> bool {
        self.linger.is_some() || self.tick.is_some()
    }

    pub(crate) fn drops(&self) -> bool {
        matches!(
            self.overflow,
            Some(Overflow::DropOldest(_) | Overflow::DropNewest(_))
        )
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topic")
            .field("kind", &self.kind)
            .field("is_recent", &self.is_recent)
            .field("confirms", &self.confirms)
            .field("is_single_producer", &self.is_single_producer)
            .field("capacity", &self.capacity)
            .field("partitions", &self.partitions)
            .field("table", &self.table)
            .finish()?;

        for (index, group) in self.groups.iter().enumerate() {
            write!(f, "\ngroup {index}: {group:?}")?;
        }
        Ok(())
    }
}

/// The properties of a scenario's records. They depend only on a record's id, and so on no schedule.
#[derive(Clone, Copy)]
pub(crate) struct Records {
    pub(crate) seed: u64,
}

/// What a handler does with the first attempt of a record. It acknowledges every later one.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Behavior {
    Returns(Outcome),
    /// An async handler waits for an operation to end its call. A batch handler settles a part of
    /// its batch itself. Any other handler succeeds.
    TakesSteps,
}

impl Records {
    pub(crate) fn key(self, id: RecordId) -> Key {
        self.property(id, 0, KEYS)
    }

    pub(crate) fn passes_filter(self, id: RecordId) -> bool {
        self.property(id, 1, 3) > 0
    }

    pub(crate) fn behavior(self, id: RecordId, group: usize) -> Behavior {
        match self.property(id, 2 + group as u64, 10) {
            0 => Behavior::Returns(Outcome::Nack),
            1 => Behavior::Returns(Outcome::Reject),
            2..5 => Behavior::TakesSteps,
            _ => Behavior::Returns(Outcome::Ack),
        }
    }

    /// Returns what a batch handler does with the tick that has this index in the history.
    pub(crate) fn outcome_of_tick(self, index: usize) -> Outcome {
        match self.property(index, 8, 6) {
            0 => Outcome::Nack,
            1 => Outcome::Reject,
            _ => Outcome::Ack,
        }
    }

    /// Returns a number below `bound`.
    fn property(self, id: RecordId, property: u64, bound: u8) -> u8 {
        Rng::with_seed(self.seed ^ ((id as u64) << 8) ^ property).u8(..bound)
    }
}

//! The data of one race.

mod ops;
mod settings;

use std::fmt;

pub(crate) use ops::{
    Due, GroupOp, Job, MemberId, MemberOp, Op, Outcome, Settlement, TableOp, Then, Wait,
};
pub(crate) use settings::{
    ADVANCE, ATTEMPTS, Behavior, Driver, GroupSettings, KEYS, Key, Linger, MEMBERS, Records,
    Settings, TableSettings, TopicKind,
};

pub(crate) struct Scenario {
    pub(crate) settings: Settings,
    /// The operations that put the broker in some state before the race.
    pub(crate) prefix: Vec<Op>,
    /// The operations of each thread of the race.
    pub(crate) actors: Vec<Vec<Op>>,
}

/// Leaves out the prefix, which a history shows.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.settings)?;

        for (actor, ops) in self.actors.iter().enumerate() {
            writeln!(f, "actor {actor}: {ops:?}")?;
        }
        Ok(())
    }
}

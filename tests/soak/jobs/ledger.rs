//! Decides which deliveries of a group in key order fail, and accounts for each of its records.
//!
//! The ledger outlives the broker. It has an entry for a record from before the publish until a
//! flush has stored the record's outcome, so its size depends on the backlog and not on the run.
//!
//! 1. A record is delivered only while it has an entry, or after its dead letter is redriven.
//! 2. A record is delivered only when the earlier ones of its key are handled or dead-lettered.
//!    Only a restart makes a key go back, and the deliveries of a key never overlap.
//! 3. Each record that the group commits has been handled, or has failed and has a dead letter.
//! 4. A dead letter stays until the operator deletes it, or until its redrive is handled.

use std::collections::{BTreeMap, BTreeSet};

use ringlog::{Failure, Position};

use super::job::{Job, KEYS_PER_PARTITION, key_at};

/// The last thing that has happened to a record. A crash can undo it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Waiting,
    Running,
    Handled,
    DeadLettered,
}

#[derive(Debug)]
struct Entry {
    state: State,
    deliveries: u32,
    has_failed: bool,
}

impl Entry {
    fn is_finished(&self) -> bool {
        matches!(self.state, State::Handled | State::DeadLettered)
    }
}

/// What has happened to a dead letter since it was stored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Repair {
    None,
    Deleted,
    Redriven,
    Handled,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) acked: u64,
    pub(super) dead_lettered: u64,
    /// The dead letters that are gone after a redrive.
    pub(super) redriven: u64,
    pub(super) deleted: u64,
}

#[derive(Default)]
pub(super) struct Ledger {
    name: String,
    entries: BTreeMap<Position, Entry>,
    dead_letters: BTreeMap<Position, Repair>,
    /// For each key, the offset that the current broker has delivered last.
    latest: BTreeMap<u64, u64>,
    /// The index of the key that fails in each partition.
    pub(super) failing_key: Option<u64>,
    pub(super) totals: Totals,
}

impl Ledger {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(super) fn before_publish(&mut self, position: Position) {
        let entry = Entry {
            state: State::Waiting,
            deliveries: 0,
            has_failed: false,
        };
        self.entries.insert(position, entry);
    }

    /// Forgets the unconfirmed records that a crash has lost. `ends` are the ends of the partitions.
    pub(super) fn after_restart(&mut self, ends: &[u64]) {
        self.latest.clear();

        for (position, entry) in &mut self.entries {
            let is_stored = position.offset < ends[position.partition as usize];
            assert!(
                is_stored || entry.deliveries == 0,
                "{}: {position} was delivered, and is not in the log",
                self.name
            );

            // A close can drop an async call.
            if entry.state == State::Running {
                entry.state = State::Waiting;
            }
        }

        self.entries
            .retain(|position, _| position.offset < ends[position.partition as usize]);
    }

    pub(super) fn begin_delivery(&mut self, position: Position, job: &Job) {
        let name = &self.name;
        assert_eq!(*job, Job::at(position), "{name}: {position}");

        if let Some(&repair) = self.dead_letters.get(&position) {
            let is_redriven = matches!(repair, Repair::Redriven | Repair::Handled);
            assert!(is_redriven, "{name}: {position} has a dead letter");
            return;
        }

        // Invariant 2.
        for (&earlier, entry) in self.entries.range(..position) {
            assert!(
                key_at(earlier) != job.key || entry.is_finished(),
                "{name}: {position} has overtaken {earlier}: {entry:?}"
            );
        }
        let latest = self.latest.insert(job.key, position.offset);
        assert!(
            latest <= Some(position.offset),
            "{name}: {position} follows offset {latest:?}"
        );

        // Invariant 1.
        let Some(entry) = self.entries.get_mut(&position) else {
            panic!("{name}: {position} is delivered although its ack was stored");
        };
        assert_ne!(entry.state, State::Running, "{name}: {position}");
        entry.state = State::Running;
        entry.deliveries += 1;
    }

    /// Returns the result of the handler.
    pub(super) fn end_delivery(&mut self, position: Position) -> Result<(), Failure> {
        if let Some(repair) = self.dead_letters.get_mut(&position) {
            *repair = Repair::Handled;
            return Ok(());
        }

        let is_failing = self.is_failing(position);
        let entry = self.entries.get_mut(&position).unwrap();

        // Three of every 23 jobs fail their first delivery, and one of those is then rejected.
        let result = match (position.offset % 23, entry.deliveries) {
            _ if is_failing => Err("the key is unavailable".into()),
            (0..3, 1) => Err("transient failure".into()),
            (0, _) => Err(Failure::reject("invalid job")),
            _ => Ok(()),
        };

        entry.has_failed |= result.is_err();
        entry.state = match result {
            Ok(()) => State::Handled,
            Err(_) => State::Waiting,
        };
        result
    }

    pub(super) fn on_dead_letter(&mut self, position: Position) {
        match self.entries.get_mut(&position) {
            Some(entry) if entry.has_failed => entry.state = State::DeadLettered,
            entry => panic!("{}: {position} has not failed: {entry:?}", self.name),
        }
    }

    fn is_failing(&self, position: Position) -> bool {
        self.failing_key == Some(position.offset % KEYS_PER_PARTITION)
    }

    /// Returns `true` if only the failing keys have records that are not finished.
    pub(super) fn has_finished_healthy_keys(&self) -> bool {
        self.entries
            .iter()
            .all(|(&position, entry)| entry.is_finished() || self.is_failing(position))
    }

    pub(super) fn has_dead_letters(&self) -> bool {
        !self.dead_letters.is_empty()
    }

    /// Notes what the operator is about to do with a dead letter. Returns `false` if the ledger
    /// does not know yet that the dead letter is stored, in which case the operator must leave it.
    pub(super) fn before_repair(&mut self, position: Position, repair: Repair) -> bool {
        let Some(current) = self.dead_letters.get_mut(&position) else {
            return false;
        };

        if *current == Repair::None {
            *current = repair;
        }
        true
    }

    /// Compares the ledger with a state that is on disk, and moves what is final to the totals.
    pub(super) fn reconcile(&mut self, committed: &[u64], dead_letters: &BTreeSet<Position>) {
        let name = &self.name;

        // Invariant 4.
        for (position, repair) in std::mem::take(&mut self.dead_letters) {
            match (repair, dead_letters.contains(&position)) {
                (Repair::Deleted, true) => panic!("{name}: {position} was not deleted"),
                (_, true) => _ = self.dead_letters.insert(position, repair),
                (Repair::Deleted, false) => self.totals.deleted += 1,
                (Repair::Handled, false) => self.totals.redriven += 1,
                (_, false) => panic!("{name}: the dead letter of {position} is lost"),
            }
        }

        for &position in dead_letters {
            if self.dead_letters.contains_key(&position) {
                continue;
            }

            let state = self.entries.remove(&position).map(|entry| entry.state);
            assert_eq!(state, Some(State::DeadLettered), "{name}: {position}");
            self.dead_letters.insert(position, Repair::None);
            self.totals.dead_lettered += 1;
        }

        // Invariant 3.
        for (position, entry) in std::mem::take(&mut self.entries) {
            if position.offset >= committed[position.partition as usize] {
                self.entries.insert(position, entry);
            } else if entry.state == State::Handled {
                self.totals.acked += 1;
            } else {
                panic!("{name}: {position} is lost: {entry:?}");
            }
        }
    }
}

//! Finding a record that kills the process.
//!
//! An attempt normally counts only once it has failed. If a record aborts the process instead, no
//! attempt is ever stored, and every start delivers it again. Storing each attempt in advance would
//! cost a sync for each record, so a partition does that only after repeated crashes.
//!
//! # Protocol
//!
//! 1. A start after an unclean stop raises the partition's [count](Crashes::count), and stores it
//!    before the first delivery.
//! 2. The count is cleared once the records at which the partition has resumed have had their turn.
//!    A record that kills the process prevents that. If the next start would repeat settled records,
//!    passing those proves nothing, so all records that were in the log must have had their turn.
//! 3. From a count of two, the partition *searches*: the records that were in the log at the start
//!    are *suspects*. Each goes through the steps below, while no other record of the partition is
//!    decoded, filtered or delivered.
//! 4. A start that finds an attempt stored as running blames the crash on its record.
//! 5. A record that has been blamed often enough is dead-lettered without being decoded.
//!
//! ```text
//!          a record is        the broker's other     the attempt        the attempt
//!          deliverable        suspects are done      is stored          has ended
//!   Idle --------------> Queued ------------> Storing --------> Running ----------> Clearing
//!     ^                                                                                |
//!     +---------------------------- no attempt is stored ------------------------------+
//! ```
//!
//! A search is slow, so it ends as soon as step 5 has been taken. It also ends after a time, even if
//! a suspect is still running. If the process then crashes again at once, the next search lasts twice
//! as long.
//!
//! # Invariants
//!
//! 1. During a search, user code sees a record only in the step Running, and only that step's record.
//! 2. The partition keeps its place among the broker's suspects, and delivers nothing else, until
//!    the stored state no longer has its attempt. Another suspect's crash is thus not blamed on it.

use std::time::Duration;

use super::intake::Intake;
use super::window::Window;
use crate::time::Timestamp;
use crate::types::retry::RetryPolicy;

/// The count at which a partition searches. One unclean stop is usually not caused by a record.
const CRASHES_BEFORE_SEARCH: u32 = 2;

const FIRST_SEARCH_TIME: Duration = Duration::from_secs(60);
/// This makes the longest search last about 17 hours.
const MAX_DOUBLINGS: u32 = 10;

/// A partition that is not searching can cause a crash too, so one crash proves too little.
const MIN_BLAMED_CRASHES: u32 = 2;
/// Each of these attempts stops the whole process, so they are limited under any retry policy.
const MAX_BLAMED_CRASHES: u32 = 10;

/// What a backend stores about the crashes of a group in one partition. Usually that is the default.
///
/// The fields and their order are part of the stored formats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Crashes {
    /// The number of unclean stops since the partition last made progress.
    count: u32,
    running: Option<Attempt>,
    blamed: Option<Blamed>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Attempt {
    offset: u64,
    /// The record's first attempt has the number 1.
    number: u32,
}

/// The record that was running in the last crash during a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Blamed {
    last: Attempt,
    crashes: u32,
}

impl Crashes {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the records that may have caused the crashes, given the committed offset.
    #[cfg(feature = "admin")]
    pub(crate) fn suspects(&self, committed: u64) -> impl Iterator<Item = std::ops::Range<u64>> {
        let attempts = [self.running, self.blamed.map(|blamed| blamed.last)];
        let offsets = attempts.into_iter().flatten().map(|attempt| attempt.offset);

        // Invariant 1.
        let unsettled = (self.count >= CRASHES_BEFORE_SEARCH).then_some(committed..u64::MAX);

        let records = offsets.map(|offset| offset..offset.saturating_add(1));
        records
            .chain(unsettled)
            .filter(|records| !records.is_empty())
    }

    /// Returns the state with which to start.
    pub(crate) fn after_stop(self, has_crashed: bool) -> Self {
        if has_crashed {
            self.after_crash()
        } else {
            self.after_clean_stop()
        }
    }

    /// Returns the state with which to start if the previous process has stopped cleanly.
    pub(crate) fn after_clean_stop(self) -> Self {
        Self {
            running: None,
            ..self
        }
    }

    /// Returns the state with which to start if the previous process has crashed.
    pub(crate) fn after_crash(self) -> Self {
        let mut blamed = self.blamed;

        if let Some(last) = self.running {
            let same_record = blamed.filter(|blamed| blamed.last.offset == last.offset);
            let earlier = same_record.map_or(0, |blamed| blamed.crashes);

            blamed = Some(Blamed {
                last,
                crashes: earlier.saturating_add(1),
            });
        }

        Self {
            count: self.count.saturating_add(1),
            running: None,
            blamed,
        }
    }
}

impl Blamed {
    fn is_exhausted(self, retry: &RetryPolicy) -> bool {
        let is_last_attempt = !retry.should_retry(self.last.number);

        self.crashes >= MAX_BLAMED_CRASHES
            || (self.crashes >= MIN_BLAMED_CRASHES && is_last_attempt)
    }
}

/// Which stored records a group may decode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Decoding {
    /// The one that a member asks for, and some that follow it.
    #[default]
    Ahead,
    /// Only the one that a member asks for. The record at `poison` is not decoded at all.
    Singly { poison: Option<u64> },
}

/// The steps in the module's diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// There is no suspect.
    Idle,
    /// The suspect waits for those of other partitions.
    Queued(Attempt),
    /// The backend must store the attempt.
    Storing(Attempt),
    Running(Attempt),
    /// The backend must store that no attempt is running.
    Clearing,
}

/// The record that an acquire would deliver if the partition were not searching.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Candidate {
    None,
    /// This record is next, but the group may not have it yet.
    Awaited(u64),
    Available(u64),
}

/// The result of [`Recovery::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permission {
    /// The candidate may be fetched and delivered, alone.
    Granted,
    /// There is no suspect, so the member waits as it would without a search.
    NoSuspect,
    /// The member waits for a change of the window, or until this time.
    Wait(Timestamp),
    /// The step has changed, or needs something that only the group can do.
    AskGroup,
}

/// What a backend knows about a partition that has just resumed.
#[derive(Clone, Copy)]
pub(crate) struct Restart {
    pub(crate) crashes: Crashes,
    /// The end of the log after the last of those crashes.
    pub(crate) log_end: u64,
    /// Whether the partition may deliver records again that the checkpoint could have passed.
    pub(crate) repeats_settled: bool,
}

/// The state of a partition whose stored count is not zero.
#[derive(Clone, Debug)]
pub(super) struct Recovery {
    count: u32,
    blamed: Option<Blamed>,
    /// The end of the log at the start. Later records cannot have caused the crashes.
    suspects_end: u64,
    /// The count is cleared once the records below this offset have had their turn.
    progress_end: u64,
    /// The retries that were due at this time must have had their turn too.
    started: Timestamp,
    /// `None` unless the partition is searching.
    step: Option<Step>,
    /// When the search ends. Its time runs from the first suspect on.
    deadline: Option<Timestamp>,
    /// The number of suspects that have given up their places in the broker's queue.
    finished: u64,
}

impl Recovery {
    /// Returns the state of a partition that has just resumed. No record from `new_start` on was
    /// known to be in flight or waiting.
    pub(super) fn new(restart: Restart, new_start: u64, now: Timestamp) -> Self {
        let crashes = restart.crashes;
        debug_assert!(crashes.running.is_none(), "the backend has noted the stop");

        let progress_end = if restart.repeats_settled {
            restart.log_end
        } else {
            restart.log_end.min(new_start + 1)
        };

        Self {
            count: crashes.count,
            blamed: crashes.blamed,
            suspects_end: restart.log_end,
            progress_end,
            started: now,
            step: (crashes.count >= CRASHES_BEFORE_SEARCH).then_some(Step::Idle),
            deadline: None,
            finished: 0,
        }
    }

    pub(super) fn is_searching(&self) -> bool {
        self.step.is_some()
    }

    /// Returns the suspect that user code may see now.
    pub(super) fn running(&self) -> Option<u64> {
        match self.step? {
            Step::Running(attempt) => Some(attempt.offset),
            _ => None,
        }
    }

    /// Returns the number of the suspect that has a place in the broker's queue, or of the next one.
    pub(super) fn suspect_number(&self) -> u64 {
        self.finished
    }

    pub(super) fn is_queued(&self) -> bool {
        matches!(self.step, Some(Step::Queued(_)))
    }

    pub(super) fn waits_for_save(&self) -> bool {
        matches!(self.step, Some(Step::Storing(_) | Step::Clearing))
    }

    pub(super) fn decoding(&self, retry: &RetryPolicy) -> Decoding {
        if !self.is_searching() {
            return Decoding::Ahead;
        }

        let exhausted = self.blamed.filter(|blamed| blamed.is_exhausted(retry));
        Decoding::Singly {
            poison: exhausted.map(|blamed| blamed.last.offset),
        }
    }

    /// Returns what the backend must store.
    pub(super) fn to_stored(&self, window: &Window, intake: &Intake) -> Crashes {
        let running = match self.step {
            None if window.has_tried_all(self.progress_end, self.started) => {
                return Crashes::default();
            }
            Some(Step::Storing(attempt)) => Some(attempt),
            // The member that has ended the attempt might not acquire again.
            Some(Step::Running(attempt)) if !has_ended(attempt, window, intake) => Some(attempt),
            _ => None,
        };

        Crashes {
            count: self.count,
            running,
            blamed: self.blamed,
        }
    }

    /// Decides whether an acquire during the search may deliver `candidate`.
    pub(super) fn check(
        &mut self,
        candidate: Candidate,
        window: &mut Window,
        intake: &Intake,
        now: Timestamp,
    ) -> Permission {
        let deadline = self.deadline.unwrap_or(Timestamp::MAX);

        match self.step.expect("the partition is searching") {
            Step::Idle | Step::Queued(_) if now >= deadline => self.end_search(window),
            Step::Idle | Step::Queued(_) => self.choose_suspect(candidate, window, now),
            Step::Storing(_) | Step::Clearing => Permission::Wait(Timestamp::MAX),
            Step::Running(_) if now >= deadline => self.begin_clearing(window),
            Step::Running(attempt) => {
                // Invariant 1: no other record may start while the suspect is in flight.
                if window.delivery_of(attempt.offset).is_some() {
                    window.wake_on_ack();
                    return Permission::Wait(deadline);
                }

                let is_next = candidate == Candidate::Available(attempt.offset);
                if is_next && !has_ended(attempt, window, intake) {
                    return Permission::Granted;
                }
                self.begin_clearing(window)
            }
        }
    }

    fn choose_suspect(
        &mut self,
        candidate: Candidate,
        window: &mut Window,
        now: Timestamp,
    ) -> Permission {
        match candidate {
            // Lower records go first, so every suspect that is deliverable has had its turn.
            Candidate::Awaited(offset) | Candidate::Available(offset)
                if offset >= self.suspects_end =>
            {
                self.end_search(window)
            }
            Candidate::Available(offset) => {
                let end_of_search = now.saturating_add(self.search_time());
                self.deadline.get_or_insert(end_of_search);

                self.step = Some(Step::Queued(self.next_attempt(offset, window)));
                Permission::AskGroup
            }
            // The queued suspect can no longer be delivered, so it gives up its place.
            _ if self.is_queued() => {
                self.finish_suspect();
                Permission::AskGroup
            }
            _ => Permission::NoSuspect,
        }
    }

    fn search_time(&self) -> Duration {
        let doublings = (self.count - CRASHES_BEFORE_SEARCH).min(MAX_DOUBLINGS);

        FIRST_SEARCH_TIME * (1 << doublings)
    }

    fn next_attempt(&self, offset: u64, window: &Window) -> Attempt {
        let mut failed = window.failed_attempts(offset);

        // A redrive starts without attempts, however the record has become a dead letter.
        let blamed = self.blamed.filter(|_| !window.is_redriven(offset));

        if let Some(blamed) = blamed.filter(|blamed| blamed.last.offset == offset) {
            // The rejection of a poison record counts as an attempt, but is not a further one.
            let is_poison = blamed.is_exhausted(&window.config().retry);
            failed = failed.max(blamed.last.number.saturating_sub(is_poison.into()));
        }

        Attempt {
            offset,
            number: failed.saturating_add(1),
        }
    }

    /// Returns the running suspect and its failed attempts, including those that have crashed.
    pub(super) fn failed_attempts(&self) -> Option<(u64, u32)> {
        match self.step? {
            Step::Running(attempt) => Some((attempt.offset, attempt.number - 1)),
            _ => None,
        }
    }

    /// Notes that the suspect with this number is first in the broker's queue.
    pub(super) fn begin_storing(&mut self, suspect_number: u64, window: &mut Window) {
        let Some(Step::Queued(attempt)) = self.step else {
            return;
        };

        if suspect_number == self.suspect_number() {
            self.step = Some(Step::Storing(attempt));
            window.note_change();
        }
    }

    fn begin_clearing(&mut self, window: &mut Window) -> Permission {
        self.step = Some(Step::Clearing);
        window.note_change();

        Permission::AskGroup
    }

    /// Continues after the backend has stored `crashes`, which can be older than the current step.
    pub(super) fn note_stored(&mut self, crashes: Crashes, window: &mut Window, intake: &Intake) {
        match (self.step, crashes.running) {
            (Some(Step::Storing(attempt)), Some(stored)) if stored == attempt => {
                self.step = Some(Step::Running(attempt));
            }
            (Some(Step::Running(_) | Step::Clearing), None) => {
                self.finish_suspect();
                self.forget_settled(window, intake);
            }
            _ => return,
        }

        window.wake();
    }

    /// Forgets the blamed record if it is settled, so that a redrive starts without blame.
    fn forget_settled(&mut self, window: &mut Window, intake: &Intake) {
        let is_settled = |blamed: &mut Blamed| intake.is_settled(window, blamed.last.offset);
        let Some(blamed) = self.blamed.take_if(is_settled) else {
            return;
        };

        // The cause has been found, and its dead letter is stored.
        if blamed.is_exhausted(&window.config().retry) {
            self.end_search(window);
        }
    }

    fn finish_suspect(&mut self) {
        self.step = Some(Step::Idle);
        self.finished += 1;
    }

    fn end_search(&mut self, window: &mut Window) -> Permission {
        self.finish_suspect();
        self.step = None;

        // If the next record kills the process, the search must resume at the next start.
        let next_end = self.suspects_end.min(window.next() + 1);
        self.progress_end = self.progress_end.max(next_end);
        window.note_change();
        window.wake();

        Permission::AskGroup
    }
}

/// Returns `true` if an attempt has settled its record or has failed.
fn has_ended(attempt: Attempt, window: &Window, intake: &Intake) -> bool {
    let Attempt { offset, number } = attempt;
    if window.delivery_of(offset).is_some() {
        return false;
    }

    // The record may have become a dead letter and been redriven since, with no attempts.
    let failed = window.failed_attempts(offset);
    if window.is_redriven(offset) {
        return failed != number - 1;
    }

    intake.is_settled(window, offset) || failed >= number
}

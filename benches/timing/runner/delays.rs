//! Delays that make a machine behave like one that is slow to wake a thread.
//!
//! If a wake-up takes longer than a queue spins, both sides of a round trip can keep going to
//! sleep once one of them has. A machine that wakes threads quickly does not show this.

use std::time::{Duration, Instant};

use crate::runner::handlers::spin_for;

const WAKE_UP_DELAY: Duration = Duration::from_micros(50);
/// Stands for an occasional slow publish, such as one that allocates.
const PAUSE: Duration = Duration::from_micros(3);
const PUBLISHES_PER_PAUSE: u64 = 256;
/// A thread that has waited for less than this cannot have slept.
const SHORTEST_SLEEP: Duration = Duration::from_micros(2);

/// The delays of one thread, which publishes once for each record that it receives.
pub(crate) struct Delays {
    previous_record: Instant,
    sleeps: u64,
    records: u64,
}

impl Delays {
    pub(crate) fn for_current_thread() -> Self {
        Self {
            previous_record: Instant::now(),
            sleeps: sleeps(),
            records: 0,
        }
    }

    /// Delays the thread between receiving a record and publishing the next.
    pub(crate) fn apply(&mut self) {
        // Counting the sleeps takes a system call, which is too slow for every record.
        if self.previous_record.elapsed() >= SHORTEST_SLEEP {
            let sleeps = sleeps();
            if sleeps != self.sleeps {
                self.sleeps = sleeps;
                spin_for(WAKE_UP_DELAY);
            }
        }

        self.records += 1;
        if self.records.is_multiple_of(PUBLISHES_PER_PAUSE) {
            spin_for(PAUSE);
        }

        self.previous_record = Instant::now();
    }
}

/// Returns how often the calling thread has gone to sleep. A yield does not count.
#[cfg(target_os = "linux")]
fn sleeps() -> u64 {
    // SAFETY: `rusage` consists of integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid for writes.
    let status = unsafe { libc::getrusage(libc::RUSAGE_THREAD, &mut usage) };
    assert_eq!(status, 0, "getrusage failed");

    usage.ru_nvcsw as u64
}

/// Other systems have no count for each thread, so they get only the pauses.
#[cfg(not(target_os = "linux"))]
fn sleeps() -> u64 {
    0
}

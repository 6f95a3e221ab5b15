//! What the workloads have in common.

use std::thread;
use std::time::{Duration, Instant};

/// The time without progress after which the test is considered to hang.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(60);

/// A broker with its publishers and members.
pub(crate) trait Workload: Send {
    /// Publishes the records of a round over `duration`. Every round must end with the same threads
    /// and open files, and with about the same memory.
    fn run_round(&mut self, round: u64, duration: Duration);

    /// Closes the broker, and checks that every record is accounted for.
    fn finish(self: Box<Self>, rounds: u64);

    /// Returns how much of the heap a simulated disk occupies between two rounds.
    fn simulated_disk_bytes(&self) -> usize {
        0
    }
}

#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();

    while !condition() {
        assert!(
            start.elapsed() < WATCHDOG,
            "timed out waiting until {description}"
        );
        thread::sleep(Duration::from_millis(5));
    }
}

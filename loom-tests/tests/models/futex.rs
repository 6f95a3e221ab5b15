//! The futex of systems other than Linux. Loom reports a lost wake-up as a deadlock.

use std::sync::atomic::Ordering::Relaxed;

use ringlog::{PortableFutex, preemption_point};

use crate::harness::{check, race, race3};

fn add_permit(permits: &PortableFutex) {
    permits.fetch_add(1, Relaxed);
    permits.wake_one();
}

/// Takes a permit as a pool thread does. Returns `true` if it had to wait.
fn take_permit(permits: &PortableFutex) -> bool {
    let mut has_waited = false;
    while permits
        .fetch_update(Relaxed, Relaxed, |count| count.checked_sub(1))
        .is_err()
    {
        preemption_point();
        permits.wait(0, None);
        has_waited = true;
    }
    has_waited
}

#[test]
fn wake_against_wait() {
    check(3, [false, true], || {
        let permits = PortableFutex::new(0);
        race(|| take_permit(&permits), || add_permit(&permits)).0
    });
}

#[test]
fn two_wake_ups_reach_two_sleepers() {
    check(1, [0, 1, 2], || {
        let permits = PortableFutex::new(0);
        let add_two = || {
            add_permit(&permits);
            add_permit(&permits);
        };

        let (first, second, ()) =
            race3(|| take_permit(&permits), || take_permit(&permits), add_two);
        usize::from(first) + usize::from(second)
    });
}

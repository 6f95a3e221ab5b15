//! Runs several brokers side by side on real threads and the system clock, accounts for each of
//! their records, and checks that the process does not grow.
//!
//! | Workload | Broker | Faults |
//! |---|---|---|
//! | `members` | in memory | Members fail, hang past their leases, panic, leave and return. |
//! | `jobs` | in a directory, never restarted | Keys fail, and an operator uses the console. |
//! | `jobs` | in a directory | The same, and a restart after each round |
//! | `jobs` | on a simulated disk | The same, and most restarts follow a power failure. |
//!
//! The run consists of rounds, each with a fixed number of records. Nothing is asserted about how
//! long a round takes. The resources of the process are measured between two rounds.
//!
//! The tests have a process of their own because they replace the allocator and the panic hook.
//! `scripts/extended soak` runs the long one for `SOAK_SECONDS`.
#![cfg(not(any(miri, ringlog_loom)))]
// The sanitizers build this test without the console, which leaves some of its helpers unused.
#![cfg_attr(not(feature = "console"), allow(dead_code))]

#[cfg(feature = "console")]
mod console;
#[cfg(feature = "local")]
mod jobs;
mod members;
mod resources;
mod workload;

use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, panic, process, thread};

use crate::members::Members;
use crate::resources::Monitor;
use crate::workload::{WATCHDOG, Workload};

#[test]
fn short_soak_accounts_for_every_record() {
    soak(Duration::ZERO, |rounds| rounds == 2);
}

#[test]
#[ignore = "runs for SOAK_SECONDS, by default an hour"]
fn long_soak_accounts_for_every_record_and_does_not_grow() {
    let seconds = env::var("SOAK_SECONDS").map_or(3600, |s| s.parse().expect("SOAK_SECONDS"));
    let start = Instant::now();

    soak(Duration::from_secs(3), |rounds| {
        Monitor::has_just_compared(rounds) && start.elapsed().as_secs() >= seconds
    });
}

/// Runs rounds until `is_done` returns `true` for the number of completed rounds. The publishers
/// spread the records of a round over `round_duration`.
fn soak(round_duration: Duration, is_done: impl Fn(u64) -> bool) {
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _exclusive = EXCLUSIVE.lock().unwrap();
    exit_on_panic();
    let enter_phase = start_watchdog();

    let mut workloads: Vec<Box<dyn Workload>> = vec![
        Box::new(Members::start()),
        #[cfg(feature = "local")]
        Box::new(jobs::Jobs::never_restarted()),
        #[cfg(feature = "local")]
        Box::new(jobs::Jobs::with_restarts()),
        #[cfg(feature = "local")]
        Box::new(jobs::Jobs::with_power_failures()),
    ];
    let mut monitor = Monitor::new();

    let mut round = 0;
    while !is_done(round) {
        enter_phase(format!("running round {round}"));
        thread::scope(|scope| {
            for workload in &mut workloads {
                scope.spawn(move || workload.run_round(round, round_duration));
            }
        });

        round += 1;
        monitor.sample(workloads.iter().map(|w| w.simulated_disk_bytes()).sum());
    }

    monitor.print_last_period();

    enter_phase("finishing".into());
    thread::scope(|scope| {
        for workload in workloads {
            scope.spawn(move || workload.finish(round));
        }
    });
}

/// The library catches panics in handlers, hooks and destructors, which would hide a failure.
fn exit_on_panic() {
    panic::set_hook(Box::new(|info| {
        // Unlike `eprintln`, this bypasses the output capture of the test harness.
        let _ = writeln!(io::stderr(), "\n{info}");
        process::exit(101);
    }));
}

/// Returns a function that resets the watchdog and names the next phase of the test.
fn start_watchdog() -> impl Fn(String) {
    let (sender, phases) = mpsc::channel();
    thread::spawn(move || {
        let mut phase = String::from("starting");
        loop {
            match phases.recv_timeout(WATCHDOG * 3) {
                Ok(next) => phase = next,
                Err(RecvTimeoutError::Timeout) => panic!("the test hangs while {phase}"),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    move |phase| sender.send(phase).unwrap()
}

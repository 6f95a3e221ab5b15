//! Reporting the first failure: a broken rule, a deadlock, or any panic in the library.

use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::Arc;
use std::{env, panic, process};

use crate::history;
use crate::scenario::Scenario;

/// Fails the run unless a condition holds. The message says what has gone wrong, and the values
/// after it are printed as the evidence.
macro_rules! require {
    ($condition:expr, $message:literal $(, $evidence:expr)* $(,)?) => {
        if !$condition {
            let evidence: &[String] =
                &[$(format!("\n  {} = {:?}", stringify!($evidence), $evidence)),*];
            panic!("{}{}", $message, evidence.concat());
        }
    };
}

thread_local! {
    static CURRENT: RefCell<Current> = RefCell::default();
}

/// What this thread of the system is exploring.
#[derive(Default)]
struct Current {
    seed: u64,
    /// `None` while the scenario is being drawn.
    scenario: Option<Arc<Scenario>>,
}

pub(crate) fn set_current(seed: u64, scenario: Option<Arc<Scenario>>) {
    CURRENT.set(Current { seed, scenario });
}

/// Makes the first panic print the scenario and its history, and end the process. The library would
/// otherwise catch the panics in handlers, wakers and destructors.
pub(crate) fn report_panics() {
    panic::set_hook(Box::new(|panic| {
        // The lock keeps another thread's failure out of this report.
        let mut output = io::stdout().lock();

        let report = CURRENT.with_borrow(|current| describe(current, panic));
        let _ = writeln!(output, "{report}");
        process::exit(1);
    }));
}

fn describe(Current { seed, scenario }: &Current, panic: &panic::PanicHookInfo<'_>) -> String {
    let scenario = scenario.as_ref().map(|scenario| scenario.to_string());
    let scenario = scenario.unwrap_or_default();
    let history = history::describe();

    let mut command = String::new();
    for name in ["PREEMPTIONS", "SAMPLES"] {
        if let Ok(value) = env::var(name) {
            command += &format!("{name}={value} ");
        }
    }
    command += "scripts/races";
    if !cfg!(feature = "scheduler") {
        command += " --loom";
    }

    format!("{scenario}\n{history}\nseed {seed} {panic}\nrepeat it with: {command} {seed}")
}

//! Counting instructions with callgrind.

use std::hint::black_box;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, Result, ensure};

/// Calls `work`. Callgrind counts only the instructions inside this function.
#[inline(never)]
pub(crate) fn measured(work: &mut dyn FnMut()) {
    work();

    // This prevents a tail call, which would end callgrind's collection early.
    black_box(());
}

/// The result of a run under callgrind.
pub(crate) struct Run {
    /// The total over all calls of [`measured`].
    pub(crate) instructions: u64,
    pub(crate) stdout: String,
}

/// Runs this program with `args` under callgrind. The profile stays in `target/tmp` for
/// `callgrind_annotate`, or in `target/instructions/tmp` under `.ci/run`. The file is named after
/// `profile_name`.
pub(crate) fn run_self(profile_name: &str, args: &[&str]) -> Result<Run> {
    let mut words: Vec<&str> = profile_name.split(|c: char| !c.is_alphanumeric()).collect();
    words.retain(|word| !word.is_empty());

    let file_name = format!("callgrind.{}", words.join("-"));
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(file_name);

    let output = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind"])
        .arg(concat!("--toggle-collect=", module_path!(), "::measured"))
        .arg(format!("--callgrind-out-file={}", path.display()))
        .arg(env::current_exe()?)
        .args(args)
        .stderr(Stdio::inherit())
        .output()
        .context("failed to run valgrind")?;

    let status = output.status;
    ensure!(status.success(), "the scenario failed: {status}");

    let profile = fs::read_to_string(path)?;
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("totals: "))
        .context("the profile has no total")?;

    Ok(Run {
        instructions: total.parse()?,
        stdout: String::from_utf8(output.stdout)?,
    })
}

//! The `ringlog` command, which inspects and repairs a running program through its console, or a
//! stopped one through its directory.
//!
//! A command sends its calls to a [`Target`](target::Target), which hides that difference, and
//! prints only through [`Output`], which escapes all text.

mod args;
mod commands;
mod error;
mod http;
mod output;
#[path = "../../redact.rs"]
mod redact;
mod target;
mod text;

use std::env;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use clap_complete::Shell;

use crate::args::{Cli, Command};
use crate::commands::{control, dead_letters, diagnose, overview, retries, seek, storage, tail};
use crate::error::{CommandError, Result, Status};
use crate::output::Output;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage(&error).into(),
    };

    let out = Output::new(cli.output);
    let result = run(cli, &out).and_then(|status| out.finish().map(|()| status));

    match result {
        Ok(status) => status.into(),
        Err(failure) => {
            out.report(&failure);
            failure.status.into()
        }
    }
}

fn run(cli: Cli, out: &Output) -> Result<Status> {
    reject_misplaced_link()?;
    let target = cli.target;

    match cli.command {
        Command::Topics(args) => overview::topics(&args, &target.open(out)?, out),
        Command::Groups(args) => overview::groups(&args, &target.open(out)?, out),
        Command::Diagnose(args) => diagnose::run(&args, &target.running("diagnose")?, out),
        Command::Tail(args) if args.follow => {
            tail::run(&args, &target.running("tail --follow")?, out)
        }
        Command::Tail(args) => tail::run(&args, &target.open(out)?, out),
        Command::Retries(args) => retries::list(&args, &target.open(out)?, out),
        Command::DeadLetters(args) => dead_letters::list(&args, &target.open(out)?, out),

        Command::Redrive(args) => dead_letters::redrive(&args, &target.running("redrive")?, out),
        Command::DeleteDeadLetters(args) => {
            dead_letters::delete(&args, &target.running("delete-dead-letters")?, out)
        }
        Command::RetryNow(args) => retries::retry_now(&args, &target.running("retry-now")?, out),
        Command::DeadLetterNow(args) => {
            retries::dead_letter_now(&args, &target.running("dead-letter-now")?, out)
        }
        Command::Pause(group) => control::pause(&group, &target.open(out)?, out),
        Command::Resume(group) => control::resume(&group, &target.open(out)?, out),
        Command::Seek(args) => seek::run(&args, &target.open(out)?, out),

        Command::Verify => storage::verify(&target.stopped("verify")?, out),
        Command::Backup(args) => storage::backup(&args, &target.open(out)?, out),
        Command::Salvage(args) => storage::salvage(&args, &target.stopped("salvage")?, out),
        Command::Compact => storage::compact(&target.stopped("compact")?, out),

        Command::Completions { shell } => print_completions(shell, out),
    }
}

/// Fails if an argument other than `--url` has a token, which a command would print or send as a
/// name.
fn reject_misplaced_link() -> Result<()> {
    let mut follows_url_option = false;

    for argument in env::args_os() {
        let argument = argument.to_string_lossy();
        let is_url = follows_url_option || argument.starts_with("--url=");

        if argument.contains("#token=") && !is_url {
            return Err(CommandError::usage("an argument is a link with a token")
                .hint("Pass the console's link with --url, or set RINGLOG_URL."));
        }
        follows_url_option = argument == "--url";
    }
    Ok(())
}

fn print_completions(shell: Shell, out: &Output) -> Result<Status> {
    if out.is_json() {
        return Err(CommandError::usage("`completions` has no JSON form"));
    }

    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ringlog", &mut script);

    out.own_text(&String::from_utf8_lossy(&script));
    Ok(Status::Success)
}

/// Prints the help, the version or a mistake in the arguments.
fn report_usage(error: &clap::Error) -> Status {
    if !error.use_stderr() {
        _ = error.print();
        return Status::Success;
    }

    // The message quotes the argument, which can be a link that was pasted in the wrong place.
    for line in error.to_string().lines() {
        output::note(&redact::hide_token(line));
    }
    Status::Usage
}

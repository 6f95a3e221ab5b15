//! The command line. The arguments of each command are next to its code.

use clap::{Parser, Subcommand};
use clap_complete::Shell;

use crate::commands::{GroupName, dead_letters, diagnose, overview, retries, seek, storage, tail};
use crate::output::OutputArgs;
use crate::target::TargetArgs;

const EXAMPLES: &str = "\
Examples:
  export RINGLOG_URL=http://127.0.0.1:8080/console/ RINGLOG_TOKEN=...
  ringlog diagnose
  ringlog dead-letters orders billing --by-error
  ringlog redrive orders billing --error 'timed out'
  ringlog --dir /var/lib/shop verify

Exit status:
  0  Success
  1  A failure that is not listed here
  2  The arguments are wrong, or the command needs the other kind of target
  3  The console cannot be reached, or the directory is locked
  4  The token is missing or wrong, or lacks a permission
  5  The topic, group, partition or directory does not exist
  6  A group is stalled, the storage has failed, or the directory is damaged
  7  The change was not confirmed, and nothing has changed
  8  Some or all of the change was refused, or a salvage has lost data";

/// Inspects and repairs the topics and groups of a program that uses ringlog.
///
/// It works on a running program through its console (--url), or on a stopped program's directory
/// (--dir). If nothing is being delivered, start with `ringlog diagnose`. A record is named
/// PARTITION@OFFSET, and times are in UTC.
#[derive(Parser)]
#[command(name = "ringlog", version, after_help = EXAMPLES, verbatim_doc_comment)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the topics, or the partitions of one
    Topics(overview::TopicsArgs),

    /// List the groups, or the partitions and members of one
    Groups(overview::GroupsArgs),

    /// Explain why records are not being delivered (running program)
    ///
    /// A hung handler shows only over time, so this watches the groups until each has made
    /// progress or is stalled. The exit status is 6 if a group is stalled, the storage has failed
    /// or the broker is not running. Paused groups, retries and dead letters are only reported.
    #[command(verbatim_doc_comment)]
    Diagnose(diagnose::Args),

    /// Print the last records of a topic, without consuming them
    ///
    /// Records that are removed before they can be read are reported as a gap. With --json, each
    /// line is a record or an object with the field `gap`.
    #[command(verbatim_doc_comment)]
    Tail(tail::Args),

    /// List the records that wait for a retry
    Retries(retries::ListArgs),

    /// List the dead letters of a group, oldest first, or count them by error
    DeadLetters(dead_letters::ListArgs),

    /// Deliver dead letters to their group again (running program)
    ///
    /// A dead letter stays in the list until its record is acknowledged. If the record fails
    /// again, it gets a new id, and the same command does not redrive it a second time.
    #[command(verbatim_doc_comment)]
    #[command(override_usage = "ringlog redrive [OPTIONS] <TOPIC> <GROUP> <ID...|FILTER...|--all>")]
    Redrive(dead_letters::RedriveArgs),

    /// Delete dead letters permanently (running program)
    #[command(
        override_usage = "ringlog delete-dead-letters [OPTIONS] <TOPIC> <GROUP> <ID...|FILTER...|--all>"
    )]
    DeleteDeadLetters(dead_letters::Selection),

    /// Retry a waiting record without its backoff (running program)
    RetryNow(retries::RecordArgs),

    /// Make a dead letter of a waiting record (running program)
    DeadLetterNow(retries::RecordArgs),

    /// Stop delivering records to a group
    Pause(GroupName),

    /// Continue delivering records to a paused group
    Resume(GroupName),

    /// Move a group, to repeat records or to skip them
    Seek(seek::Args),

    /// Check a directory for damage (stopped program)
    Verify,

    /// Copy the stored topics and groups to a new directory
    Backup(storage::BackupArgs),

    /// Copy what is intact in a damaged directory to a new one (stopped program)
    Salvage(storage::SalvageArgs),

    /// Shrink the data file by removing its unused space (stopped program)
    Compact,

    /// Print a completion script for a shell
    ///
    /// For example, add `source <(ringlog completions bash)` to ~/.bashrc.
    Completions {
        /// The shell
        shell: Shell,
    },
}

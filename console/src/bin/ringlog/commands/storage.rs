//! `verify`, `backup`, `salvage` and `compact`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

use indicatif::HumanBytes;
use ringlog::Error;
use ringlog::durable::{Directory, Progress, SalvageReport};
use ringlog_console::protocol::Backup;
use serde_json::json;

use crate::error::{CommandError, Result, Status};
use crate::output::Output;
use crate::target::{Kind, Target, suggest_salvage};
use crate::text::{self, count};

/// The file that the library leaves in a directory even if it fails to fill it.
const LOCK_FILE: &str = "ringlog.lock";

#[derive(clap::Args)]
pub(crate) struct BackupArgs {
    /// With --dir, a new or empty directory whose parent exists. With a console, the name of a new
    /// directory in the program's backup directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    destination: String,
}

#[derive(clap::Args)]
pub(crate) struct SalvageArgs {
    /// A new or empty directory whose parent exists
    #[arg(value_hint = clap::ValueHint::DirPath)]
    destination: PathBuf,
}

/// Runs an operation of the library with a bar that follows its progress.
fn with_bar<T>(
    message: &'static str,
    out: &Output,
    operation: impl FnOnce(&dyn Fn(Progress)) -> std::result::Result<T, Error>,
) -> Result<T> {
    let bar = out.bar(message, u64::MAX);

    let result = operation(&|progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    });
    Ok(result?)
}

pub(crate) fn verify(path: &Path, out: &Output) -> Result<Status> {
    let result = with_bar("Verifying", out, |progress| {
        let directory = Directory::open(path)?;
        let topics = directory.verify(progress)?;

        Ok((topics, directory.is_rolled_back()))
    });

    let (topics, is_rolled_back) = result.map_err(|failure| {
        if out.is_json() && failure.status == Status::Unhealthy {
            out.json(&json!({ "intact": false, "problem": failure.message }));
        }
        suggest_salvage(failure, path)
    })?;

    let topics_text = count(topics as u64, "topic");
    out.result(
        &json!({ "intact": true, "topics": topics, "rolled_back": is_rolled_back }),
        &format!("Found no damage in {} ({topics_text}).", path.display()),
    );

    if is_rolled_back {
        out.note(text::ROLLED_BACK);
    }
    Ok(Status::Success)
}

pub(crate) fn backup(args: &BackupArgs, target: &Target, out: &Output) -> Result<Status> {
    let name = &args.destination;

    let created = match &target.kind {
        Kind::Console(_) => {
            out.confirm(&[format!(
                "This makes the program copy its stored data to `{name}` in its backup directory."
            )])?;

            let _spinner = out.spinner("Backing up");
            target.call(&Backup { name: name.clone() })?.path
        }
        Kind::Directory { admin, path } => {
            let destination = Destination::check(name.as_ref())?;
            out.confirm(&[format!(
                "This copies the directory {} to {name}.",
                path.display()
            )])?;

            destination
                .fill(|| with_bar("Backing up", out, |progress| admin.backup(name, progress)))
                .map_err(|failure| suggest_salvage(failure, path))?;
            name.into()
        }
    };

    out.result(
        &json!({ "path": created }),
        &format!("Wrote the backup to {}.", created.display()),
    );
    Ok(Status::Success)
}

pub(crate) fn salvage(args: &SalvageArgs, damaged: &Path, out: &Output) -> Result<Status> {
    let path = &args.destination;
    let destination = Destination::check(path)?;

    out.confirm(&[
        format!(
            "This copies what is intact in {} to {}. The original does not change.",
            damaged.display(),
            path.display()
        ),
        "In the copy, each group repeats all records from its committed offset on.".into(),
    ])?;

    let report = destination.fill(|| {
        with_bar("Salvaging", out, |progress| {
            Directory::salvage(damaged, path, progress)
        })
    })?;
    let losses = describe_losses(&report);

    if out.is_json() {
        out.json(&report);
    } else {
        out.line(&format!("Wrote what is intact to {}.", path.display()));
        for loss in &losses {
            out.line(&format!("  {loss}"));
        }
        if losses.is_empty() {
            out.line("  Nothing is known to be lost.");
        }

        out.line("If the file was truncated, records may be missing that are not listed here.");
        out.line("Next, start the program on the new directory. Keep the old one until it works.");
    }

    if losses.is_empty() {
        return Ok(Status::Success);
    }
    Ok(Status::Partial)
}

fn describe_losses(report: &SalvageReport) -> Vec<String> {
    let mut losses = Vec::new();

    for lost in &report.lost_records {
        let Range { start, end } = lost.offsets;
        let partition = lost.partition;

        let records = match end - start {
            1 => format!("record {partition}@{start}"),
            number => {
                let records = count(number, "record");
                format!(
                    "{records}, from {partition}@{start} to {partition}@{}",
                    end - 1
                )
            }
        };
        losses.push(format!("Topic `{}` has lost {records}.", lost.topic));
    }
    for (group, number) in &report.lost_dead_letters {
        let lost = count(*number, "dead letter");
        losses.push(format!("Group `{group}` has lost {lost}."));
    }
    for (partition, number) in &report.lost_delayed {
        let lost = count(*number, "delayed record");
        losses.push(format!("Partition `{partition}` has lost {lost}."));
    }
    for group in &report.reset_groups {
        losses.push(format!(
            "Group `{group}` has lost an offset, and starts at that partition's oldest record."
        ));
    }
    for topic in &report.renamed_topics {
        losses.push(format!(
            "A topic has lost its name and settings, and is now `{topic}`. \
             To read its records, the program must declare a topic of that name, with \
             `replace_stored_settings`."
        ));
    }
    losses
}

pub(crate) fn compact(path: &Path, out: &Output) -> Result<Status> {
    out.confirm(&[
        format!(
            "This replaces the data file in {} with a copy that has no unused space.",
            path.display()
        ),
        "The disk needs room for that copy. An interruption loses nothing.".into(),
    ])?;

    let report = with_bar("Compacting", out, |progress| {
        Directory::compact(path, progress)
    })
    .map_err(|failure| suggest_salvage(failure, path))?;

    out.result(
        &json!({
            "old_bytes": report.old_bytes,
            "new_bytes": report.new_bytes,
            "rolled_back": report.rolled_back,
        }),
        &format!(
            "The data file had {}, and now has {}.",
            HumanBytes(report.old_bytes),
            HumanBytes(report.new_bytes)
        ),
    );

    if report.rolled_back {
        out.note(text::ROLLED_BACK);
    }
    Ok(Status::Success)
}

/// The directory for a copy. The library would create it with all of its ancestors, and leave them
/// there after a failure.
struct Destination<'a> {
    path: &'a Path,
    exists: bool,
}

impl<'a> Destination<'a> {
    /// Fails unless `path` is an empty directory, or a new name in an existing one.
    fn check(path: &'a Path) -> Result<Self> {
        let refuse = |reason: &str| {
            CommandError::usage(format!(
                "cannot copy to {}: {reason}",
                text::quote_path(path)
            ))
            .hint("Name a new or empty directory whose parent exists.")
        };

        let exists = match fs::read_dir(path).map(|mut entries| entries.next()) {
            Ok(None) => true,
            Ok(Some(_)) => return Err(refuse("it is not empty")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(refuse(&error.to_string())),
        };

        let has_parent = std::path::absolute(path)
            .is_ok_and(|absolute| absolute.parent().is_some_and(Path::is_dir));
        if !has_parent {
            return Err(refuse("its parent does not exist"));
        }
        Ok(Self { path, exists })
    }

    /// Runs `copy`, and leaves nothing behind if it fails.
    fn fill<T>(self, copy: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = copy();

        // If there is anything else in the directory, another process has begun to use it.
        let entries = || fs::read_dir(self.path).map_or(0, Iterator::count);
        if result.is_err() && entries() <= 1 {
            _ = fs::remove_file(self.path.join(LOCK_FILE));

            if !self.exists {
                _ = fs::remove_dir(self.path);
            }
        }
        result
    }
}

//! The calls that need [`Permission::Change`].

use std::path::{Path, PathBuf};

use ringlog::admin::{Admin, SeekPlan};
use ringlog::stats::RedriveReport;
use ringlog::{DeadLetterId, Error, Position, StartAt};
use serde::{Deserialize, Serialize};

use super::call::{Call, Permission, Sealed};

/// Calls [`Admin::pause`] or [`Admin::resume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetPaused {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// Whether the group is paused afterwards.
    pub paused: bool,
}

impl Sealed for SetPaused {}

impl Call for SetPaused {
    const NAME: &str = "set-paused";
    const PERMISSION: Permission = Permission::Change;
    type Output = ();

    fn run(&self, admin: &Admin) -> Result<(), Error> {
        if self.paused {
            admin.pause(&self.topic, &self.group)
        } else {
            admin.resume(&self.topic, &self.group)
        }
    }
}

/// Calls [`Admin::seek`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seek {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The partition, or `None` for all of them.
    pub partition: Option<u32>,
    /// The target: `"earliest"`, `"latest"`, `{"offset": 7}`, `{"last_n": 7}`, or `{"time": T}` with
    /// the nanoseconds since the Unix epoch.
    pub to: StartAt,
}

impl Sealed for Seek {}

impl Call for Seek {
    const NAME: &str = "seek";
    const PERMISSION: Permission = Permission::Change;
    type Output = Vec<Position>;

    fn run(&self, admin: &Admin) -> Result<Vec<Position>, Error> {
        admin.seek(&self.topic, &self.group, self.partition, self.to)
    }
}

/// Calls [`Admin::apply_seek`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplySeek {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The unchanged output of [`GetSeekPlan`](super::GetSeekPlan).
    pub plan: SeekPlan,
}

impl Sealed for ApplySeek {}

impl Call for ApplySeek {
    const NAME: &str = "apply-seek";
    const PERMISSION: Permission = Permission::Change;
    type Output = SeekPlan;

    fn run(&self, admin: &Admin) -> Result<SeekPlan, Error> {
        admin.apply_seek(&self.topic, &self.group, &self.plan)
    }
}

/// Calls [`Admin::retry_now`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryNow {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The waiting record.
    pub position: Position,
}

impl Sealed for RetryNow {}

impl Call for RetryNow {
    const NAME: &str = "retry-now";
    const PERMISSION: Permission = Permission::Change;
    type Output = bool;

    fn run(&self, admin: &Admin) -> Result<bool, Error> {
        admin.retry_now(&self.topic, &self.group, self.position)
    }
}

/// Calls [`Admin::dead_letter_now`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadLetterNow {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The waiting record.
    pub position: Position,
}

impl Sealed for DeadLetterNow {}

impl Call for DeadLetterNow {
    const NAME: &str = "dead-letter-now";
    const PERMISSION: Permission = Permission::Change;
    type Output = bool;

    fn run(&self, admin: &Admin) -> Result<bool, Error> {
        admin.dead_letter_now(&self.topic, &self.group, self.position)
    }
}

/// Calls [`Admin::redrive`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redrive {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// Up to 1,000 dead letters.
    pub ids: Vec<DeadLetterId>,
}

impl Sealed for Redrive {}

impl Call for Redrive {
    const NAME: &str = "redrive";
    const PERMISSION: Permission = Permission::Change;
    type Output = RedriveReport;

    fn run(&self, admin: &Admin) -> Result<RedriveReport, Error> {
        admin.redrive(&self.topic, &self.group, &self.ids)
    }
}

/// Calls [`Admin::delete_dead_letters`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteDeadLetters {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// Up to 1,000 dead letters.
    pub ids: Vec<DeadLetterId>,
}

impl Sealed for DeleteDeadLetters {}

impl Call for DeleteDeadLetters {
    const NAME: &str = "delete-dead-letters";
    const PERMISSION: Permission = Permission::Change;
    type Output = usize;

    fn run(&self, admin: &Admin) -> Result<usize, Error> {
        admin.delete_dead_letters(&self.topic, &self.group, &self.ids)
    }
}

/// Copies the broker's directory to a new directory, as `Admin::backup` does.
///
/// A console creates it in its backup directory, which needs the `durable` feature. Without such a
/// directory the call fails, and so does [`run`](Call::run).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// The name of the new directory: 1 to 100 ASCII letters, digits, `-`, `_` and `.`, of which
    /// the first is not a `.`.
    pub name: String,
}

/// The output of [`Backup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupReport {
    /// The new directory, on the machine that has the broker.
    pub path: PathBuf,
}

impl Backup {
    pub(crate) fn run_in(&self, admin: &Admin, parent: &Path) -> Result<BackupReport, Error> {
        if !is_plain_name(&self.name) {
            let reason =
                "use 1 to 100 letters, digits, `-`, `_` and `.`, and do not start with `.`";
            return Err(invalid_name(reason));
        }

        // An existing entry could be a symbolic link that leads out of `parent`.
        let path = parent.join(&self.name);
        if path.symlink_metadata().is_ok() {
            return Err(invalid_name("a backup or a file with this name exists"));
        }

        back_up(admin, &path)?;
        Ok(BackupReport { path })
    }
}

impl Sealed for Backup {}

impl Call for Backup {
    const NAME: &str = "backup";
    const PERMISSION: Permission = Permission::Change;
    type Output = BackupReport;

    fn run(&self, _: &Admin) -> Result<BackupReport, Error> {
        Err(Error::InvalidConfig {
            field: "backup",
            reason: "the console has no backup directory; see `Console::backup_directory`".into(),
        })
    }
}

/// Returns `true` if `name` can only denote a visible entry of the backup directory.
fn is_plain_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);

    (1..=100).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

fn invalid_name(reason: &str) -> Error {
    Error::InvalidConfig {
        field: "name",
        reason: reason.into(),
    }
}

#[cfg(feature = "durable")]
fn back_up(admin: &Admin, path: &Path) -> Result<(), Error> {
    admin.backup(path, |_| {})
}

#[cfg(not(feature = "durable"))]
fn back_up(_: &Admin, _: &Path) -> Result<(), Error> {
    Err(Error::InvalidConfig {
        field: "backup",
        reason: "it needs the `durable` feature of ringlog-console".into(),
    })
}

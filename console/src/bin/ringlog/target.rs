//! What a command works on: the console of a running program, or the directory of a stopped one.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use ringlog::admin::Admin;
use ringlog_console::protocol::Call;

use crate::error::{CommandError, Result, Status};
use crate::http::{Client, Link};
use crate::output::Output;
use crate::text;

#[derive(clap::Args)]
#[command(next_help_heading = "Target")]
pub(crate) struct TargetArgs {
    /// The console of a running program [default: $RINGLOG_URL]
    #[arg(long, global = true)]
    url: Option<String>,

    /// A file with the token [default: #token=... in the URL, or $RINGLOG_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// The time limit of each request other than a backup [default: 30s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,

    /// The directory of a stopped program
    #[arg(long, global = true, value_hint = clap::ValueHint::DirPath)]
    dir: Option<PathBuf>,
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

impl TargetArgs {
    /// Returns a target of either kind.
    pub(crate) fn open(&self, out: &Output) -> Result<Target> {
        let Some(path) = self.directory()? else {
            return self.connect();
        };

        let _spinner = out.spinner("Opening the directory");
        let admin = Admin::open(path).map_err(|error| suggest_salvage(error.into(), path))?;

        Ok(Target {
            kind: Kind::Directory {
                admin,
                path: path.into(),
            },
            invocation: format!("ringlog --dir {}", text::quote_path(path)),
        })
    }

    /// Returns the target of a command that needs a running program.
    pub(crate) fn running(&self, command: &str) -> Result<Target> {
        if self.dir.is_none() {
            return self.connect();
        }

        let message = format!("`{command}` needs a running program, and not its directory");
        Err(CommandError::usage(message)
            .hint("Start the program, and pass the --url of its console instead of --dir.")
            .hint("On a directory, try `groups`, `tail`, `retries`, `dead-letters` or `verify`."))
    }

    /// Returns the directory for a command that needs a stopped program.
    pub(crate) fn stopped(&self, command: &str) -> Result<PathBuf> {
        if let Some(path) = self.directory()? {
            return Ok(path.into());
        }

        let message = format!("`{command}` needs the directory of a stopped program");
        Err(CommandError::usage(message)
            .hint("Stop the program, and pass its directory with --dir."))
    }

    fn directory(&self) -> Result<Option<&Path>> {
        let Some(path) = &self.dir else {
            return Ok(None);
        };

        if self.url.is_some() || self.token_file.is_some() || self.timeout.is_some() {
            let message = "--dir cannot be used with --url, --token-file or --timeout";
            return Err(CommandError::usage(message));
        }

        // Opening the directory reports any other error, such as a lack of permission.
        if path.is_file() || matches!(path.try_exists(), Ok(false)) {
            let message = format!("there is no directory {}", path.display());
            return Err(CommandError::new(Status::NotFound, message));
        }
        Ok(Some(path))
    }

    fn connect(&self) -> Result<Target> {
        let Some(url) = self.url.clone().or_else(|| variable("RINGLOG_URL")) else {
            return Err(
                CommandError::usage("neither a console nor a directory is given")
                    .hint(
                        "For a running program, pass the --url of its console or set RINGLOG_URL.",
                    )
                    .hint("For a stopped program, pass its directory with --dir."),
            );
        };
        let link = Link::parse(&url)?;

        let mut invocation = String::from("ringlog");
        if self.url.is_some() {
            invocation += &format!(" --url {}", text::quote(&link.base));
        }

        let token = match &self.token_file {
            Some(path) => {
                invocation += &format!(" --token-file {}", text::quote_path(path));
                Some(read_token(path)?)
            }
            None => link.token.clone().or_else(|| variable("RINGLOG_TOKEN")),
        };

        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        Ok(Target {
            kind: Kind::Console(Client::new(link, token.as_deref(), timeout)?),
            invocation,
        })
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn read_token(path: &Path) -> Result<String> {
    // The message omits the path, because that could be the token itself.
    fs::read_to_string(path)
        .map_err(|error| CommandError::usage(format!("cannot read the --token-file: {error}")))
}

/// Adds the complete command to a failure that is caused by damage in `directory`.
pub(crate) fn suggest_salvage(failure: CommandError, directory: &Path) -> CommandError {
    if failure.status != Status::Unhealthy {
        return failure;
    }

    let directory = text::quote_path(directory);
    failure.hint(format!(
        "To copy what is intact: ringlog --dir {directory} salvage NEW_DIRECTORY"
    ))
}

pub(crate) struct Target {
    pub(crate) kind: Kind,
    /// The start of a command line for the same target. It never has the token.
    invocation: String,
}

pub(crate) enum Kind {
    Console(Client),
    Directory { admin: Admin, path: PathBuf },
}

impl Target {
    pub(crate) fn call<C: Call>(&self, call: &C) -> Result<C::Output> {
        let result = match &self.kind {
            Kind::Console(client) => client.call(call),
            Kind::Directory { admin, path } => call
                .run(admin)
                .map_err(|error| suggest_salvage(error.into(), path)),
        };

        result.map_err(|failure| {
            if failure.status != Status::NotFound {
                return failure;
            }
            failure.hint("The commands `topics` and `groups` list what exists.")
        })
    }

    /// Returns a command line for this target that the user can paste into a shell.
    pub(crate) fn suggest(&self, command: &str, names: &[&str]) -> String {
        let mut line = format!("{} {command}", self.invocation);

        // A name such as `--yes` must not become an option.
        if names.iter().any(|name| name.starts_with('-')) {
            line += " --";
        }
        for name in names {
            line = format!("{line} {}", text::quote(name));
        }
        line
    }
}

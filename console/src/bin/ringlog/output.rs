//! Everything that the command prints or asks.
//!
//! Names, keys, errors and payloads can contain sequences that control a terminal. Callers pass
//! them as they are, and this module [escapes](escape) each line and each cell. Results go to
//! stdout, and everything else to stderr.

use std::cell::OnceCell;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Row, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;

use crate::error::{CommandError, Result, Status};
use crate::redact::hide_token;

/// The most lines that a row of a table takes on a terminal.
const MAX_ROW_HEIGHT: usize = 6;

#[derive(Clone, Copy, clap::Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct OutputArgs {
    /// Print one JSON document, or a line for each item of tail, retries and dead-letters
    #[arg(long, global = true)]
    json: bool,

    /// Make changes without asking
    #[arg(short, long, global = true)]
    yes: bool,
}

pub(crate) struct Output {
    args: OutputArgs,
    /// The first failure to write to stdout, after which nothing more is written.
    error: OnceCell<io::Error>,
}

/// The heading of a table's column, and how its cells are laid out.
#[derive(Clone, Copy)]
pub(crate) enum Column {
    /// Short text, which stays on one line.
    Word(&'static str),
    /// Aligned to the right.
    Number(&'static str),
    /// Wrapped to fit the terminal.
    Text(&'static str),
}

/// Results.
impl Output {
    pub(crate) fn new(args: OutputArgs) -> Self {
        Self {
            args,
            error: OnceCell::new(),
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.args.json
    }

    pub(crate) fn line(&self, line: &str) {
        self.own_text(&(escape(line) + "\n"));
    }

    pub(crate) fn json(&self, value: &impl Serialize) {
        self.line(&serde_json::to_string(value).expect("all keys are strings"));
    }

    /// Prints a result that is a single sentence for people.
    pub(crate) fn result(&self, value: &impl Serialize, sentence: &str) {
        if self.is_json() {
            self.json(value);
        } else {
            self.line(sentence);
        }
    }

    /// Prints a table. Unless stdout is a terminal, each row is one line and nothing is cut.
    pub(crate) fn table<const N: usize>(
        &self,
        columns: [Column; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(columns.map(|(Column::Word(s) | Column::Number(s) | Column::Text(s))| s));

        if let Some((_, width)) = console::Term::stdout().size_checked() {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }

        for (column, kind) in table.column_iter_mut().zip(columns) {
            column.set_padding((0, 2));

            if !matches!(kind, Column::Text(_)) {
                column.set_constraint(ColumnConstraint::ContentWidth);
            }
            if matches!(kind, Column::Number(_)) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        for cells in rows {
            let mut row = Row::from(cells.map(|cell| escape(&cell)));
            row.max_height(MAX_ROW_HEIGHT);
            table.add_row(row);
        }

        for line in table.lines() {
            self.line(line.trim_end());
        }
    }

    /// Prints text without escaping it. It must have no part that comes from a target.
    pub(crate) fn own_text(&self, text: &str) {
        if self.is_closed() {
            return;
        }

        if let Err(error) = io::stdout().write_all(text.as_bytes()) {
            _ = self.error.set(error);
        }
    }

    /// Whether stdout takes no more, so that a long list should stop.
    pub(crate) fn is_closed(&self) -> bool {
        self.error.get().is_some()
    }

    /// Fails if results have been lost. A reader that has closed its pipe did not want them.
    pub(crate) fn finish(&self) -> Result<()> {
        match self.error.get() {
            Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                let message = format!("cannot write the output: {error}");
                Err(CommandError::new(Status::Failed, message))
            }
            _ => Ok(()),
        }
    }
}

/// Messages, questions and progress.
impl Output {
    /// Prints a remark about the results, unless their reader has closed stdout.
    pub(crate) fn note(&self, line: &str) {
        if !self.is_closed() {
            note(line);
        }
    }

    pub(crate) fn report(&self, failure: &CommandError) {
        // A link that was pasted in the wrong place comes back as a name or a path.
        note(&hide_token(&format!("error: {}", failure.message)));

        for hint in &failure.hints {
            note(&format!("  {hint}"));
        }
    }

    /// Whether changes are made without showing them first.
    pub(crate) fn skips_questions(&self) -> bool {
        self.args.yes
    }

    /// Shows what is about to happen, and fails unless the user agrees.
    pub(crate) fn confirm(&self, plan: &[String]) -> Result<()> {
        if self.args.yes {
            return Ok(());
        }

        for line in plan {
            note(line);
        }

        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            let message = "there is no terminal on which to confirm this, so nothing has changed";
            return Err(
                CommandError::new(Status::Declined, message).hint("Pass --yes to confirm it.")
            );
        }

        _ = write!(io::stderr(), "Continue? [y/N] ");
        let answer = io::stdin().lines().next().and_then(io::Result::ok);

        match answer.unwrap_or_default().trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(CommandError::new(
                Status::Declined,
                "not confirmed, so nothing has changed",
            )),
        }
    }

    /// Shows a spinner until the result is dropped, if stderr is a terminal.
    pub(crate) fn spinner(&self, message: &'static str) -> ProgressBar {
        start_progress(message, "{spinner} {msg} ({elapsed})")
    }

    /// Shows a bar until the result is dropped, if stderr is a terminal.
    pub(crate) fn bar(&self, message: &'static str, len: u64) -> ProgressBar {
        let bar = start_progress(message, "{spinner} {msg} {wide_bar} {percent}% ({elapsed})");

        bar.set_length(len);
        bar
    }
}

fn start_progress(message: &'static str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = ProgressBar::no_length()
        .with_style(style)
        .with_message(message)
        .with_finish(ProgressFinish::AndClear);

    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// Prints a line to stderr. There is nowhere to report a failure to do so.
pub(crate) fn note(line: &str) {
    _ = writeln!(io::stderr(), "{}", escape(line));
}

/// Replaces the characters that control a terminal, break a line or change its direction.
///
/// The replacements are those of JSON. Compact JSON has such characters only inside its strings, so
/// it keeps its value. Escaping a second time changes nothing.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());

    for character in text.chars() {
        match character {
            '\n' => escaped.push_str(r"\n"),
            '\t' => escaped.push_str(r"\t"),
            '\0'..='\u{1f}'
            | '\u{7f}'..='\u{9f}'
            | '\u{61c}'
            | '\u{200e}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                escaped.push_str(&format!(r"\u{:04x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

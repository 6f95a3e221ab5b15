//! Formats numbers and writes text that is safe to display on a terminal.

use std::io::{self, Write};
use std::time::Duration;

use num_format::{Locale, ToFormattedString};

/// Writes and flushes `lines`, escaping control characters and other unprintable characters.
///
/// All reports and diagnostics pass through this function, because they can contain field values
/// and file names, which are untrusted.
pub(crate) fn write_lines(
    out: &mut dyn Write,
    lines: impl IntoIterator<Item = impl AsRef<str>>,
) -> io::Result<()> {
    let mut text = String::new();
    for line in lines {
        for character in line.as_ref().chars() {
            match character {
                '"' | '\'' | '\\' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.push('\n');
    }
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Formats a number with thousands separators.
pub(crate) fn count(value: u64) -> String {
    value.to_formatted_string(&Locale::en)
}

/// Formats a number followed by a noun in the singular or the plural.
pub(crate) fn count_of(value: u64, noun: &str) -> String {
    format!(
        "{} {noun}{}",
        count(value),
        if value == 1 { "" } else { "s" }
    )
}

/// Formats the number of events per second.
pub(crate) fn rate(events: u64, elapsed: Duration) -> String {
    count((events as f64 / elapsed.as_secs_f64()) as u64)
}

//! Turning values into text for people.

use std::path::Path;
use std::time::{Duration, SystemTime};

use indicatif::HumanCount;
use ringlog::admin::Payload;
use ringlog::time::Timestamp;

/// What a table shows for a missing value.
pub(crate) const NONE: &str = "-";

pub(crate) const ROLLED_BACK: &str = "The last transaction in the data file was incomplete or \
    damaged, and has been left out. That is normal after a crash. Otherwise, confirmed records may \
    be missing.";

/// Returns a phrase such as "1 record" or "2,000 records".
pub(crate) fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };

    format!("{} {noun}{plural}", HumanCount(number))
}

pub(crate) fn time(time: Timestamp) -> String {
    humantime::format_rfc3339_seconds(SystemTime::from(time)).to_string()
}

pub(crate) fn precise_time(time: Timestamp) -> String {
    humantime::format_rfc3339_millis(SystemTime::from(time)).to_string()
}

/// Returns a duration in whole seconds, or in milliseconds if it is shorter than one.
pub(crate) fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{}ms", duration.as_millis()),
        seconds => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    }
}

/// Returns the time since `time` in its largest unit, such as "3h".
pub(crate) fn age(time: Timestamp) -> String {
    let age = Timestamp::from(SystemTime::now()).saturating_duration_since(time);

    match age.as_secs() {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7200 => format!("{}m", seconds / 60),
        seconds @ 7200..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

pub(crate) fn payload(payload: &Payload) -> String {
    match payload {
        Payload::Json(value) => value.to_string(),
        Payload::Truncated(start) => format!("{start}... (truncated)"),
        Payload::Bytes { hex, len, .. } => format!("({}) {hex}", count(*len, "byte")),
        Payload::Unavailable(reason) => format!("({reason})"),
        _ => "(a payload in an unknown format)".into(),
    }
}

/// What a suggested command has in place of a word that cannot be quoted.
const UNQUOTABLE: &str = r#""(quote this argument for your shell)""#;

/// Returns a word as this system's shells need it, so that a name in a suggested command cannot run
/// another command.
pub(crate) fn quote(word: &str) -> String {
    let quote = if cfg!(windows) {
        quote_for_windows
    } else {
        quote_for_unix
    };

    quote(word)
}

fn is_plain(word: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@".contains(c);

    !word.is_empty() && word.chars().all(is_plain)
}

fn quote_for_unix(word: &str) -> String {
    if is_plain(word) {
        return word.into();
    }

    // Unlike a POSIX shell, fish lets a backslash escape a quote within quotes.
    let mut quoted = String::from("'");
    for c in word.chars() {
        match c {
            '\'' | '\\' => quoted.extend(['\'', '\\', c, '\'']),
            _ => quoted.push(c),
        }
    }
    quoted + "'"
}

/// The user's shell may be cmd.exe or PowerShell, which have only double quotes in common.
fn quote_for_windows(word: &str) -> String {
    // In PowerShell, `@name` is a variable.
    if is_plain(word) && !word.starts_with('@') {
        return word.into();
    }

    // These end the quotes or are expanded within them, and no escape works in both shells.
    let is_special = |c: char| c.is_control() || "\"“”„$`%!".contains(c);
    if word.contains(is_special) {
        return UNQUOTABLE.into();
    }

    // A program takes a backslash before the closing quote for an escape, unless it is doubled.
    let last_backslashes = &word[word.trim_end_matches('\\').len()..];
    format!("\"{word}{last_backslashes}\"")
}

pub(crate) fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::{UNQUOTABLE, quote_for_unix, quote_for_windows};

    #[test]
    fn word_stays_one_argument_on_windows() {
        for (word, quoted) in [
            ("orders", "orders"),
            (r"C:\data", r#""C:\data""#),
            ("a&calc", r#""a&calc""#),
            ("a'; calc | b", r#""a'; calc | b""#),
            ("@a", r#""@a""#),
            (r"C:\my data\", r#""C:\my data\\""#),
            ("", r#""""#),
        ] {
            assert_eq!(quote_for_windows(word), quoted);
        }
    }

    #[test]
    fn word_that_could_leave_its_quotes_on_windows_is_left_out() {
        let words = [
            "a\"&calc",
            "a”;calc",
            "$(calc)",
            "a`",
            "%A%",
            "!A!",
            "a\ncalc",
        ];

        for word in words {
            assert_eq!(quote_for_windows(word), UNQUOTABLE);
        }
    }

    #[test]
    fn backslash_cannot_escape_a_quote_in_fish() {
        assert_eq!(quote_for_unix(r"a\';b"), r"'a'\\''\'';b'");
    }
}

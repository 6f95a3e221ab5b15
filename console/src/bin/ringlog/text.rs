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

/// Returns a word as a POSIX shell needs it, so that a name in a suggested command cannot run
/// another command.
pub(crate) fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@".contains(c);

    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

pub(crate) fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

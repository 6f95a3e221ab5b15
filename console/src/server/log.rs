//! The log of changes.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::reply::Reply;
use crate::redact::hide_token;

/// Where the lines go.
pub(super) struct ChangeLog(Box<dyn Fn(&str) + Send + Sync>);

impl ChangeLog {
    pub(super) fn new(write: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Box::new(write))
    }

    pub(super) fn stderr() -> Self {
        Self::new(write_to_stderr)
    }

    pub(super) fn record(&self, caller: &str, call: &str, parameters: &[u8], reply: &Reply) {
        let parameters = String::from_utf8_lossy(parameters);
        let status = reply.status.as_u16();
        let result = String::from_utf8_lossy(&reply.body);
        let line = escape(&format!(
            "caller={caller:?} call={call} parameters={parameters} status={status} result={result}"
        ));

        // A link that was pasted in the wrong place arrives as a name.
        let line = hide_token(&line);

        if catch_unwind(AssertUnwindSafe(|| self.0(&line))).is_err() {
            write_to_stderr(&line);
        }
    }
}

fn write_to_stderr(line: &str) {
    // Unlike `eprintln!`, this does not panic if the stream is closed.
    _ = writeln!(io::stderr(), "ringlog-console: {line}");
}

/// Escapes the characters that could start a line, control a terminal or reorder the text.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());

    for character in text.chars() {
        if character.is_ascii_graphic() {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_debug());
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn link_in_a_parameter_or_an_error_is_logged_without_its_token() {
        let (sender, lines) = mpsc::channel();
        let log = ChangeLog::new(move |line| sender.send(line.to_owned()).unwrap());

        let link = "http://localhost/#token=secret";
        let reply = Reply::from(ringlog::Error::TopicNotFound(link.into()));
        log.record("operator", "backup", link.as_bytes(), &reply);

        let line = lines.recv().unwrap();
        assert!(!line.contains("secret"), "{line}");
    }
}

//! Patterns of topic names.

use crate::config::validate_name;
use crate::error::Error;

/// Tokens that are separated by dots. `*` stands for one token, and a final `>` for one or more.
pub(super) struct Pattern(String);

impl Pattern {
    pub(super) fn parse(pattern: &str) -> Result<Self, Error> {
        validate_name("pattern", pattern)?;

        let mut tokens = pattern.split('.').peekable();
        while let Some(token) = tokens.next() {
            Error::require(!token.is_empty(), "pattern", "must not have an empty token")?;

            let is_whole = token.len() == 1 || !token.contains(['*', '>']);
            Error::require(is_whole, "pattern", "`*` and `>` must be whole tokens")?;

            if token == ">" {
                let is_last = tokens.peek().is_none();
                Error::require(is_last, "pattern", "`>` must be the last token")?;
            }
        }

        Ok(Self(pattern.into()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if the pattern matches a name, in which `*` and `>` are ordinary tokens.
    pub(super) fn matches(&self, name: &str) -> bool {
        matches_pattern(&self.0, name)
    }

    /// Returns `true` if some name matches both patterns.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let mut own = self.0.split('.');
        let mut other = other.0.split('.');

        loop {
            match (own.next(), other.next()) {
                (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
                (Some(own), Some(other)) if own == "*" || other == "*" || own == other => {}
                _ => return false,
            }
        }
    }
}

/// Returns `true` if a pattern in the syntax of [`Pattern`], which is also that of NATS, matches a
/// topic's name or a subject.
pub(crate) fn matches_pattern(pattern: &str, name: &str) -> bool {
    let mut pattern = pattern.split('.');
    let mut name = name.split('.');

    loop {
        match (pattern.next(), name.next()) {
            (None, None) | (Some(">"), Some(_)) => return true,
            (Some(expected), Some(token)) if expected == "*" || expected == token => {}
            _ => return false,
        }
    }
}

//! Counting dead letters by error.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::iter;

use ringlog::admin::DeadLetterView;
use ringlog::time::Timestamp;
use serde::{Deserialize, Serialize};

/// What a pattern has in the place of a part that varies.
const WILDCARD: &str = "*";

/// The words that introduce a status code, in any case.
const STATUS_WORDS: [&str; 3] = ["code", "http", "status"];

/// The dead letters whose errors differ only in the record's key and in words that contain a digit.
/// Their status codes are equal too: those are numbers of three digits after the word `HTTP`,
/// `status` or `code`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ErrorCount {
    /// The text of the errors, with `*` where they differ.
    pub pattern: String,
    /// The number of dead letters.
    pub count: u64,
    /// The time of the earliest failure.
    pub first_failed_at: Timestamp,
    /// The time of the latest failure.
    pub last_failed_at: Timestamp,
}

/// Counts dead letters by error.
///
/// To bound its memory, it keeps only the first 1,000 patterns. Their counts are exact.
///
/// # Examples
///
/// ```
/// use ringlog::admin::Admin;
/// use ringlog_console::protocol::ErrorCounts;
/// # use ringlog::*;
///
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// # let mut worker = jobs.group("workers", GroupConfig::earliest())?.consumer("worker")?;
/// # jobs.publish_batch(&mut vec![7, 8])?;
/// worker.recv(1)?.nack(Failure::reject("job 7: status 503"))?;
/// worker.recv(1)?.nack(Failure::reject("job 8: status 503"))?;
///
/// let mut counts = ErrorCounts::default();
/// for dead_letter in Admin::new(&broker).dead_letters("jobs", "workers", None, 100)? {
///     counts.add(&dead_letter);
/// }
/// assert_eq!(counts.finish()[0].pattern, "job *: status 503");
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug, Default)]
pub struct ErrorCounts {
    /// The key is the error with a wildcard for each of its variable parts.
    by_shape: HashMap<String, Entry>,
}

#[derive(Debug)]
struct Entry {
    /// For each variable part, the text that all errors have there, or else the wildcard.
    values: Vec<String>,
    count: u64,
    first_failed_at: Timestamp,
    last_failed_at: Timestamp,
}

impl ErrorCounts {
    const CAPACITY: usize = 1000;

    /// Counts a dead letter.
    pub fn add(&mut self, dead_letter: &DeadLetterView) {
        let time = dead_letter.failed_at;

        self.add_error(&dead_letter.error, dead_letter.key.as_deref(), time);
    }

    fn add_error(&mut self, error: &str, key: Option<&str>, time: Timestamp) {
        let mut shape = String::new();
        let mut values = Vec::new();
        for part in split(error, key) {
            if part.is_variable {
                shape += WILDCARD;
                values.push(part.text);
            } else {
                shape += part.text;
            }
        }

        if self.by_shape.len() >= Self::CAPACITY && !self.by_shape.contains_key(&shape) {
            return;
        }

        let entry = self.by_shape.entry(shape).or_insert_with(|| Entry {
            values: values.iter().copied().map(String::from).collect(),
            count: 0,
            first_failed_at: time,
            last_failed_at: time,
        });
        entry.count += 1;
        entry.first_failed_at = entry.first_failed_at.min(time);
        entry.last_failed_at = entry.last_failed_at.max(time);

        debug_assert_eq!(entry.values.len(), values.len(), "one for each wildcard");
        for (common, value) in entry.values.iter_mut().zip(values) {
            if common != value {
                WILDCARD.clone_into(common);
            }
        }
    }

    /// Returns the counts, starting with the largest.
    pub fn finish(self) -> Vec<ErrorCount> {
        let mut counts = Vec::new();

        for (shape, entry) in self.by_shape {
            let values = entry.values.iter().map(String::as_str).chain([""]);
            let pieces = shape.split(WILDCARD).zip(values);

            counts.push(ErrorCount {
                pattern: pieces.flat_map(<[&str; 2]>::from).collect(),
                count: entry.count,
                first_failed_at: entry.first_failed_at,
                last_failed_at: entry.last_failed_at,
            });
        }

        counts.sort_by_cached_key(|error| (Reverse(error.count), error.pattern.clone()));
        counts
    }
}

/// Returns `true` if `pattern` is the error, with a wildcard for any of its variable parts.
pub(super) fn matches_pattern(error: &str, key: Option<&str>, pattern: &str) -> bool {
    let rest = split(error, key).try_fold(pattern, |rest, part| {
        let after_wildcard = rest.strip_prefix(WILDCARD).filter(|_| part.is_variable);

        rest.strip_prefix(part.text).or(after_wildcard)
    });

    rest == Some("")
}

/// The record's key, a word, or one other character.
struct Part<'a> {
    text: &'a str,
    /// Whether it can differ between the errors of one pattern.
    is_variable: bool,
}

fn split<'a>(error: &'a str, key: Option<&'a str>) -> impl Iterator<Item = Part<'a>> {
    let key = key.filter(|key| !key.is_empty());
    let mut rest = error;
    let mut last_word = "";

    iter::from_fn(move || {
        let first = rest.chars().next()?;

        // The key `acme` is not a part of `acme-eu`, nor is the key `7` a part of `7.5`.
        let word_len = word_len(rest);
        let key = key.filter(|key| {
            let after_key = rest.strip_prefix(key);
            key.len() >= word_len && after_key.is_some_and(|after| !after.starts_with(is_in_word))
        });

        let len = key.map_or(word_len.max(first.len_utf8()), str::len);
        let (text, after) = rest.split_at(len);
        rest = after;

        let is_status = is_status_code(text, last_word);
        if word_len > 0 {
            last_word = text;
        }

        // An asterisk in the error counts as variable, so that each one in a shape has a value.
        let is_variable = key.is_some() || text == WILDCARD || text.contains(char::is_numeric);

        Some(Part {
            text,
            is_variable: is_variable && !is_status,
        })
    })
}

fn is_status_code(word: &str, previous: &str) -> bool {
    let is_introduced = STATUS_WORDS
        .iter()
        .any(|it| it.eq_ignore_ascii_case(previous));

    is_introduced && word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_digit())
}

/// A UUID is one word, because some of its segments may have no digit.
fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '-' || character == '_'
}

/// Returns the length of the word at the start of `text`. A number such as `1,024.5` is one word.
fn word_len(text: &str) -> usize {
    let is_inside_number = |index: usize| {
        let (before, after) = text.split_at(index);
        let after_separator = after.strip_prefix(['.', ',', ':']);

        before.ends_with(char::is_numeric)
            && after_separator.is_some_and(|after| after.starts_with(char::is_numeric))
    };

    let mut characters = text.char_indices();
    let end = characters.find(|&(index, it)| !is_in_word(it) && !is_inside_number(index));
    end.map_or(text.len(), |(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts pairs of a key and an error, and checks that each pattern selects as many.
    fn patterns(errors: &[(&str, &str)]) -> Vec<String> {
        let mut counts = ErrorCounts::default();
        for (key, error) in errors {
            counts.add_error(error, Some(key), Timestamp::from_nanos(0));
        }

        let counts = counts.finish();
        for ErrorCount { pattern, count, .. } in &counts {
            let is_match =
                |(key, error): &&(&str, &str)| matches_pattern(error, Some(key), pattern);
            assert_eq!(errors.iter().filter(is_match).count() as u64, *count);
        }
        counts.into_iter().map(|error| error.pattern).collect()
    }

    #[test]
    fn pattern_has_a_wildcard_only_where_the_errors_differ() {
        for (first, second, pattern) in [
            ("410 Gone", "410 Gone", "410 Gone"),
            ("job 7: 503", "job 1234: 503", "job *: 503"),
            ("took 2s.", "took 1,024.5s.", "took *."),
            ("id 0a-face-1b", "id 77-1234-cd", "id *"),
            ("at 10.0.0.1:80", "at 10.0.0.2:443", "at *"),
            ("größe 1 × *", "größe 2 × *", "größe * × *"),
            ("", "", ""),
        ] {
            assert_eq!(patterns(&[("", first), ("", second)]), [pattern]);
        }
    }

    #[test]
    fn key_varies_only_as_whole_words() {
        let errors = [
            ("ada@a.example", "<ada@a.example> is unknown"),
            ("un", "<un> is unknown"),
            ("*", "<*> is unknown"),
            ("ada", "<ada-eu> is unknown"),
        ];

        assert_eq!(patterns(&errors), ["<*> is unknown", "<ada-eu> is unknown"]);
    }

    #[test]
    fn other_words_separate_patterns() {
        let errors = [("", "timeout"), ("", "timeout 1"), ("", "timeout again")];

        assert_eq!(patterns(&errors), ["timeout", "timeout 1", "timeout again"]);
    }

    #[test]
    fn status_codes_separate_patterns() {
        let errors = [
            ("", "HTTP 503 after 100 ms"),
            ("", "HTTP 503 after 200 ms"),
            ("", "HTTP 410 after 300 ms"),
            ("", "status: 404"),
            ("", "status: 429"),
            ("", "zip code 10115"),
            ("", "zip code 80331"),
        ];

        let expected = [
            "HTTP 503 after * ms",
            "zip code *",
            "HTTP 410 after 300 ms",
            "status: 404",
            "status: 429",
        ];
        assert_eq!(patterns(&errors), expected);
    }

    #[test]
    fn patterns_are_bounded_and_keep_their_counts_and_times() {
        let mut counts = ErrorCounts::default();
        for time in [5, 3, 9, 7] {
            for len in 0..=ErrorCounts::CAPACITY {
                counts.add_error(&"x".repeat(len), None, Timestamp::from_nanos(time));
            }
        }

        let counts = counts.finish();
        assert_eq!(counts.len(), ErrorCounts::CAPACITY);
        for error in counts {
            let times = [error.first_failed_at, error.last_failed_at];
            assert_eq!((error.count, times), (4, [3, 9].map(Timestamp::from_nanos)));
        }
    }
}

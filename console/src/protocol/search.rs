//! Searching a group's dead letters.

use ringlog::admin::{Admin, DeadLetterView};
use ringlog::{DeadLetterId, Error};
use serde::{Deserialize, Serialize};

use super::call::{Call, Permission, Sealed};
use super::error_counts::{ErrorCount, ErrorCounts, matches_pattern};
use super::reads::{check_limit, default_limit};

/// The most dead letters that one call examines. On a remote topic, each takes a request.
const MAX_EXAMINED: usize = 5000;

/// The most patterns of errors that one call returns.
const MAX_ERRORS: usize = 10;

/// Selects the dead letters that meet all of its conditions. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// The error contains this text, ignoring case.
    pub error: Option<String>,
    /// The [key](DeadLetterView::key) is exactly this.
    pub key: Option<String>,
    /// The whole error matches this [pattern](ErrorCount::pattern), in which `*` stands for the
    /// record's key or for one word that contains a digit and is not a status code.
    pub pattern: Option<String>,
}

impl DeadLetterFilter {
    /// Returns `true` if it selects a dead letter.
    pub fn matches(&self, dead_letter: &DeadLetterView) -> bool {
        let error = &dead_letter.error;
        let key = dead_letter.key.as_deref();

        let has_key = |wanted| key == Some(wanted);
        let has_text = |text: &str| error.to_lowercase().contains(&text.to_lowercase());
        let has_pattern = |pattern| matches_pattern(error, key, pattern);

        self.key.as_deref().is_none_or(has_key)
            && self.error.as_deref().is_none_or(has_text)
            && self.pattern.as_deref().is_none_or(has_pattern)
    }
}

/// Applies a [`DeadLetterFilter`] to a group's oldest 5,000 dead letters, and counts the matches by
/// error.
///
/// To act on the matches, pass their ids to [`Redrive`](super::Redrive) or
/// [`DeleteDeadLetters`](super::DeleteDeadLetters). A record that fails again gets a new id, so
/// neither affects a dead letter that is newer than the search. While that happens, a search can find
/// one record under both ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SearchDeadLetters {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// See [`DeadLetterFilter::error`].
    pub error: Option<String>,
    /// See [`DeadLetterFilter::key`].
    pub key: Option<String>,
    /// See [`DeadLetterFilter::pattern`].
    pub pattern: Option<String>,
    /// Starts after this id, which is the [`next`](DeadLetterMatches::next) of the previous search.
    pub after: Option<DeadLetterId>,
    /// The number of matches before the page.
    #[serde(default)]
    pub skip: usize,
    /// The most dead letters in the page: at most 100, which is the default.
    #[serde(default = "default_limit")]
    pub limit: usize,
}

/// The output of [`SearchDeadLetters`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetterMatches {
    /// The ids of all matches, oldest first.
    pub ids: Vec<DeadLetterId>,
    /// The ten most common errors among the matches, starting with the most common.
    pub errors: Vec<ErrorCount>,
    /// One page of the matches.
    pub page: Vec<DeadLetterView>,
    /// The number of dead letters that have been examined.
    pub examined: usize,
    /// The last of those, if more follow it.
    pub next: Option<DeadLetterId>,
}

impl Sealed for SearchDeadLetters {}

impl Call for SearchDeadLetters {
    const NAME: &str = "search-dead-letters";
    const PERMISSION: Permission = Permission::ReadData;
    type Output = DeadLetterMatches;

    fn run(&self, admin: &Admin) -> Result<DeadLetterMatches, Error> {
        check_limit(self.limit, Admin::MAX_PAYLOADS)?;

        let read = |after, limit| admin.dead_letters(&self.topic, &self.group, after, limit);
        let filter = DeadLetterFilter {
            error: self.error.clone(),
            key: self.key.clone(),
            pattern: self.pattern.clone(),
        };

        let mut ids = Vec::new();
        let mut errors = ErrorCounts::default();
        let mut page = Vec::new();
        let mut examined = 0;
        let mut last = self.after;

        let has_more = loop {
            let part = read(last, Admin::MAX_PAYLOADS)?;
            let is_last = part.len() < Admin::MAX_PAYLOADS;
            examined += part.len();
            last = part.last().map(|dead_letter| dead_letter.id);

            for dead_letter in part.into_iter().filter(|it| filter.matches(it)) {
                ids.push(dead_letter.id);
                errors.add(&dead_letter);

                if ids.len() > self.skip && page.len() < self.limit {
                    page.push(dead_letter);
                }
            }

            if is_last {
                break false;
            }
            if examined >= MAX_EXAMINED {
                break !read(last, 1)?.is_empty();
            }
        };

        let mut errors = errors.finish();
        errors.truncate(MAX_ERRORS);

        Ok(DeadLetterMatches {
            ids,
            errors,
            page,
            examined,
            next: last.filter(|_| has_more),
        })
    }
}

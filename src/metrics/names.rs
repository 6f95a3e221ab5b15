//! Limiting the number of series, which the `metrics` crate cannot remove.

use std::collections::HashMap;
use std::sync::Arc;

/// The label of the groups whose names are generated.
pub(super) const UNNAMED: &str = "(unnamed)";

/// The label of the topics and groups that appear after too many others have been deleted.
const OTHER: &str = "(other)";

/// A topic, or a group with its topic.
type Name = (Arc<str>, Option<Arc<str>>);

/// Decides which topics and groups have series of their own.
#[derive(Default)]
pub(super) struct Names {
    /// The names that have series, and whether the current report has included each.
    labeled: HashMap<Name, bool>,
    /// Whether too many of those have been deleted for the current report to add another.
    is_full: bool,
}

impl Names {
    pub(super) fn begin_report(&mut self, max_deleted: usize) {
        if max_deleted == usize::MAX {
            // Without a limit, there is no reason to remember deleted names.
            self.labeled.clear();
        }

        // A name that the previous report did not include has been deleted.
        let deleted = self
            .labeled
            .values()
            .filter(|is_reported| !**is_reported)
            .count();
        self.is_full = deleted > max_deleted;

        for is_reported in self.labeled.values_mut() {
            *is_reported = false;
        }
    }

    /// Returns the label for the last part of `name`.
    pub(super) fn label(&mut self, name: Name) -> Arc<str> {
        if self.is_full && !self.labeled.contains_key(&name) {
            return OTHER.into();
        }

        self.labeled.insert(name.clone(), true);
        let (topic, group) = name;
        group.unwrap_or(topic)
    }
}

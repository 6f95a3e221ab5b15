//! The description of a record's failure, for the report of a close.

use std::fmt;

use crate::error::failure;
use crate::position::Position;

/// The error with which a group has last failed to process a record. It displays as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct RecordError {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
    /// The record's partition and offset.
    pub position: Position,
    /// The [kind](crate::DeadLetter::kind) of the error.
    pub error_kind: String,
    /// The first 512 bytes of the messages of the error and its causes.
    pub error: String,
}

impl RecordError {
    /// Describes the failure for a sentence that has already named the group.
    pub(super) fn without_names(&self) -> String {
        let Position { partition, offset } = self.position;
        let error = failure::quote(&self.error_kind, &self.error);

        format!("last failed at offset {offset} of partition {partition}: {error}")
    }
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} {}", self.topic, self.group, self.without_names())
    }
}

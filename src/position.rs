//! The place of a record in its topic, and the start of a log.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// The most partitions that a topic can have.
pub(crate) const MAX_PARTITIONS: u32 = 1 << 16;

/// The place of a record in its topic.
///
/// # Examples
///
/// Its text form is `PARTITION@OFFSET`:
///
/// ```
/// use ringlog::Position;
///
/// let position: Position = "2@17".parse()?;
/// assert_eq!((position.partition, position.offset), (2, 17));
/// assert_eq!(position.to_string(), "2@17");
///
/// for text in ["17", "2@", "@17", "2@17@1", "-1@17", "4294967296@17"] {
///     assert!(text.parse::<Position>().is_err());
/// }
/// # Ok::<(), ringlog::error::ParsePositionError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Position {
    /// The partition, from 0 to one less than the topic's number of partitions.
    pub partition: u32,
    /// The offset in the partition. Offsets start at 0 and have no holes.
    pub offset: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.partition, self.offset)
    }
}

impl FromStr for Position {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let (partition, offset) = text.split_once('@').ok_or(ParsePositionError)?;

        Ok(Self {
            partition: partition.parse().map_err(|_| ParsePositionError)?,
            offset: offset.parse().map_err(|_| ParsePositionError)?,
        })
    }
}

/// The error from parsing text that is not a [`Position`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParsePositionError;

impl fmt::Display for ParsePositionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("expected PARTITION@OFFSET, such as 0@17")
    }
}

impl std::error::Error for ParsePositionError {}

/// The oldest record that a log retains, and the reason why older ones are gone.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LogStart {
    pub(crate) offset: u64,
    /// Records below this offset were removed by age. It is at most `offset`.
    pub(crate) expired_end: u64,
}

/// The first of a group's settled ranges. Listing all of them after each operation would take
/// quadratic time.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct SettledList {
    pub(crate) ranges: Vec<Range<u64>>,
    /// The offset from which ranges may be missing, if any are. Once records have expired beyond it, a
    /// producer that finds the log full makes the group skip them.
    pub(crate) end: Option<u64>,
}

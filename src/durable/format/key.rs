//! Building the keys of rows.

use std::ops::Range;

use serde::Serialize;

use super::rows::append;
use crate::durable::store::Change;

/// A key, or the common prefix of several keys.
#[derive(Clone)]
pub(crate) struct Key(pub(crate) Vec<u8>);

#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum TopicField {
    Row = 0,
    DelaySummary = b'd',
    Epoch = b'e',
    Group = b'g',
    Partition = b'p',
}

#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum GroupField {
    Row = 0,
    DeadLetter = b'd',
    DeadLetterBounds = b'e',
    DeadLetterIds = b'f',
    Offset = b'o',
    Paused = b'p',
    Waiting = b'r',
    Unsettled = b'u',
    WithheldBlock = b'v',
    Withheld = b'w',
    HasOwnOffsets = b'x',
}

impl Key {
    fn with(&self, parts: &[&[u8]]) -> Self {
        Self([&self.0[..], &parts.concat()].concat())
    }

    /// Returns the keys of all rows.
    pub(crate) fn all() -> Range<Vec<u8>> {
        vec![0]..vec![0xff]
    }

    /// Returns the prefix of all rows other than chunks and delayed records.
    pub(crate) fn topics() -> Self {
        Self(vec![0])
    }

    /// Returns the prefix of a topic's rows other than chunks and delayed records.
    pub(crate) fn topic(log_id: u64) -> Self {
        Self::topics().number(log_id)
    }

    /// Returns the prefix of one kind of a topic's rows.
    pub(crate) fn of_topic(log_id: u64, field: TopicField) -> Self {
        Self::topic(log_id).with(&[&[field as u8]])
    }

    pub(crate) fn partition(log_id: u64, partition: u32) -> Self {
        Self::of_topic(log_id, TopicField::Partition).number(partition)
    }

    /// Returns the prefix of a partition's epochs.
    pub(crate) fn epochs(log_id: u64, partition: u32) -> Self {
        Self::of_topic(log_id, TopicField::Epoch).number(partition)
    }

    /// Returns the prefix of a group's rows.
    pub(crate) fn group(log_id: u64, group: &str) -> Self {
        Self::of_topic(log_id, TopicField::Group).with(&[group.as_bytes(), b"\0"])
    }

    /// Returns the prefix of one kind of a group's rows.
    pub(crate) fn field(&self, field: GroupField) -> Self {
        self.with(&[&[field as u8]])
    }

    /// Returns the keys of a group's dead letters and of their ids.
    pub(crate) fn dead_letter_rows(&self) -> Range<Vec<u8>> {
        self.field(GroupField::DeadLetter).0..self.field(GroupField::DeadLetterIds).prefixed().end
    }

    /// Returns the prefix of a topic's chunks.
    pub(crate) fn chunks(log_id: u64) -> Self {
        Self(vec![1]).number(log_id)
    }

    /// Returns the prefix of a topic's delayed records.
    pub(crate) fn delayed(log_id: u64) -> Self {
        Self(vec![2]).number(log_id)
    }

    /// Appends a partition, an offset or an id.
    pub(crate) fn number(&self, number: impl Into<u64>) -> Self {
        self.with(&[&number.into().to_be_bytes()])
    }

    /// Returns the keys that start with this one.
    pub(crate) fn prefixed(&self) -> Range<Vec<u8>> {
        let last = self.0.iter().rposition(|&byte| byte != u8::MAX);
        let last = last.expect("a key starts with a small tag");

        let mut end = self.0[..=last].to_vec();
        end[last] += 1;
        self.0.clone()..end
    }

    /// Returns the keys that consist of this one and a number in `numbers`.
    pub(crate) fn numbered(&self, numbers: Range<u64>) -> Range<Vec<u8>> {
        self.number(numbers.start).0..self.number(numbers.end).0
    }

    pub(crate) fn put(self, row: &impl Serialize) -> Change {
        let mut value = Vec::new();
        append(&mut value, row);
        Change::Put(self.0, value)
    }

    /// Returns the log id in the key of any row.
    pub(crate) fn log_id_in(key: &[u8]) -> Option<u64> {
        let (id, _) = key.get(1..)?.split_first_chunk()?;
        Some(u64::from_be_bytes(*id))
    }

    /// Returns the number at the end of a key.
    pub(crate) fn last_number_in(key: &[u8]) -> Option<u64> {
        key.last_chunk().copied().map(u64::from_be_bytes)
    }

    /// Returns the partition in the key of a chunk, a partition's row, a group's offset, a delayed
    /// record or a summary of those.
    pub(crate) fn partition_in(key: &[u8]) -> Option<u32> {
        let log_id = Self::log_id_in(key)?;

        let mut prefixes = vec![
            Self::chunks(log_id),
            Self::delayed(log_id),
            Self::of_topic(log_id, TopicField::Partition),
            Self::of_topic(log_id, TopicField::DelaySummary),
        ];
        if let Some(group) = Self::group_name_in(key) {
            prefixes.push(Self::group(log_id, group).field(GroupField::Offset));
        }

        let rest = prefixes.iter().find_map(|p| key.strip_prefix(&p.0[..]))?;
        let (number, _) = rest.split_first_chunk()?;
        u32::try_from(u64::from_be_bytes(*number)).ok()
    }

    /// Returns `true` for the key of a row that each group has once.
    pub(crate) fn is_group_field(key: &[u8], field: GroupField) -> bool {
        let Some((log_id, name)) = Self::log_id_in(key).zip(Self::group_name_in(key)) else {
            return false;
        };

        key == Self::group(log_id, name).field(field).0
    }

    /// Returns `true` for the key of the summary of a partition's delayed records.
    pub(crate) fn is_delay_summary(key: &[u8]) -> bool {
        Self::log_id_in(key).is_some_and(|log_id| {
            key.starts_with(&Self::of_topic(log_id, TopicField::DelaySummary).0)
        })
    }

    /// Returns the name in the key of a group's row.
    pub(crate) fn group_name_in(key: &[u8]) -> Option<&str> {
        let prefix = Self::of_topic(Self::log_id_in(key)?, TopicField::Group);
        let name = key
            .strip_prefix(&prefix.0[..])?
            .split(|&byte| byte == 0)
            .next()?;

        std::str::from_utf8(name).ok()
    }
}

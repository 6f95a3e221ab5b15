//! The settings that are stored with a durable or remote topic, and how a declaration changes them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{AnyCodec, NewTopic};
use crate::error::{StorageError, StorageErrorKind};

/// The fields and their order are part of the file format.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicSettings {
    pub(crate) partitions: u32,
    pub(crate) codec: String,
    pub(crate) schema: Option<(String, u32)>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) max_age: Option<Duration>,
}

impl TopicSettings {
    pub(crate) fn declared(topic: &NewTopic<'_>, codec: &dyn AnyCodec) -> Self {
        Self {
            partitions: topic.partitions,
            codec: codec.name().into(),
            schema: topic.declaration.schema.clone(),
            max_bytes: topic.max_disk_bytes,
            max_age: topic.log.max_age,
        }
    }

    /// Combines these stored settings with the `declared` ones. Unless `replaces` is set, this
    /// fails for a change that could remove records or make them unreadable.
    pub(crate) fn combine(
        &self,
        topic: &str,
        declared: Self,
        replaces: bool,
    ) -> Result<Self, StorageError> {
        if self.partitions != declared.partitions {
            let details = format!(
                "topic `{topic}` is stored with {} partitions and declared with {}",
                self.partitions, declared.partitions
            );
            return Err(StorageError::new(StorageErrorKind::PartitionCount, details));
        }
        if replaces {
            return Ok(declared);
        }

        if let Some(conflict) = self.find_conflict(&declared) {
            return Err(mismatch(topic, &conflict));
        }

        Ok(Self {
            schema: declared.schema.or_else(|| self.schema.clone()),
            max_bytes: declared.max_bytes.or(self.max_bytes),
            max_age: declared.max_age.or(self.max_age),
            ..declared
        })
    }

    /// Describes a stored setting that the declaration may not change.
    fn find_conflict(&self, declared: &Self) -> Option<String> {
        if self.codec != declared.codec {
            return Some(format!(
                "the codec `{}`, not `{}`",
                self.codec, declared.codec
            ));
        }

        let schemas = self.schema.as_ref().zip(declared.schema.as_ref());
        if let Some(((name, version), (new_name, new_version))) = schemas
            && (new_name != name || new_version < version)
        {
            return Some(format!(
                "version {version} of the schema `{name}`, but this program declares version \
                     {new_version} of `{new_name}`"
            ));
        }

        if is_lowered(self.max_bytes, declared.max_bytes) {
            return Some(describe_limit("max_disk_bytes", self.max_bytes));
        }
        if is_lowered(self.max_age, declared.max_age) {
            return Some(describe_limit("max_age", self.max_age));
        }
        None
    }
}

/// Returns the error for a declaration that conflicts with the `stored` setting of a topic.
pub(crate) fn mismatch(topic: &str, stored: &str) -> StorageError {
    let details = format!(
        "topic `{topic}` is stored with {stored}; to change that, declare all of its settings and \
         use `TopicConfig::replace_stored_settings`"
    );

    StorageError::new(StorageErrorKind::SettingsMismatch, details)
}

fn describe_limit(name: &str, stored: Option<impl fmt::Debug>) -> String {
    match stored {
        Some(limit) => format!("a higher `{name}` of {limit:?}"),
        None => format!("no `{name}`"),
    }
}

/// A stored `None` is no limit, and a declared `None` keeps the stored limit.
fn is_lowered<T: Ord>(stored: Option<T>, declared: Option<T>) -> bool {
    match (stored, declared) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(stored), Some(declared)) => declared < stored,
    }
}

//! Combining the declaration of a topic with the settings that are stored for it.

use super::format::TopicRow;
use crate::types::storage::{StorageError, StorageErrorKind};

/// Returns the settings with which a `stored` topic continues. Unless the declaration `replaces`
/// those, it can only add to them, and cannot remove records or make them unreadable.
pub(super) fn combine(
    stored: &TopicRow,
    declared: TopicRow,
    replaces: bool,
) -> Result<TopicRow, StorageError> {
    if stored.partitions != declared.partitions {
        let details = format!(
            "topic `{}` is stored with {} partitions and declared with {}",
            stored.name, stored.partitions, declared.partitions
        );
        return Err(StorageError::new(StorageErrorKind::PartitionCount, details));
    }

    let declared = TopicRow {
        log_id: stored.log_id,
        ..declared
    };
    if replaces {
        return Ok(declared);
    }

    if let Some(conflict) = find_conflict(stored, &declared) {
        let details = format!(
            "topic `{}` is stored with {conflict}; to change that, use \
             `TopicConfig::replace_stored_settings`",
            stored.name
        );
        return Err(StorageError::new(
            StorageErrorKind::SettingsMismatch,
            details,
        ));
    }

    Ok(TopicRow {
        schema: declared.schema.or_else(|| stored.schema.clone()),
        max_bytes: declared.max_bytes.or(stored.max_bytes),
        max_age: declared.max_age.or(stored.max_age),
        ..declared
    })
}

/// Describes a stored setting that the declaration may not change.
fn find_conflict(stored: &TopicRow, declared: &TopicRow) -> Option<String> {
    if stored.codec != declared.codec {
        return Some(format!(
            "the codec `{}`, not `{}`",
            stored.codec, declared.codec
        ));
    }

    if let (Some((name, version)), Some(new)) = (&stored.schema, &declared.schema) {
        if *name != new.0 || *version > new.1 {
            return Some(format!("version {version} of the schema `{name}`"));
        }
    }

    if is_lowered(stored.max_bytes, declared.max_bytes) {
        return Some("a higher `max_disk_bytes`, or none".into());
    }
    if is_lowered(stored.max_age, declared.max_age) {
        return Some("a higher `max_age`, or none".into());
    }
    None
}

fn is_lowered<T: Ord>(stored: Option<T>, declared: Option<T>) -> bool {
    match (stored, declared) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(stored), Some(declared)) => declared < stored,
    }
}

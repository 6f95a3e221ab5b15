//! The configurations of the streams that hold a topic.

use std::fmt::Display;
use std::time::Duration;

use async_nats::Subject;
use async_nats::jetstream::stream::{Config, DiscardPolicy};

use super::tasks::unique_id;
use crate::backend::topic_settings::TopicSettings;
use crate::error::storage::StorageErrorKind as Kind;
use crate::error::{Error, StorageError};
use crate::position::MAX_PARTITIONS;

/// In the metadata of a partition's stream, a random id that distinguishes the stream from an
/// earlier one with the same name.
pub(super) const LOG_ID: &str = "ringlog.log_id";
const PARTITIONS: &str = "ringlog.partitions";
const CODEC: &str = "ringlog.codec";
const SCHEMA: &str = "ringlog.schema";
const SCHEMA_VERSION: &str = "ringlog.schema_version";

const NO_LIMIT: i64 = -1;

/// Checks a name that becomes part of subjects and of the names of streams.
pub(super) fn validate_remote_name(field: &'static str, name: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_valid = (1..=128).contains(&name.len()) && name.chars().all(is_allowed);
    Error::require(
        is_valid,
        field,
        &format!("`{name}` must be 1 to 128 ASCII letters, digits, `-` or `_`"),
    )
}

pub(super) fn partition_name(topic: &str, partition: u32) -> String {
    format!("ringlog_{topic}_{partition}")
}

pub(super) fn partition_subject(topic: &str, partition: u32) -> String {
    format!("ringlog.{topic}.{partition}")
}

/// Returns the name of a topic if `stream` has the name of its first partition.
pub(super) fn topic_of_first_partition(stream: &str) -> Option<&str> {
    stream.strip_prefix("ringlog_")?.strip_suffix("_0")
}

/// Returns the subject of a key in a topic's bucket.
pub(super) fn key(topic: &str, group: &str, name: impl Display) -> Subject {
    format!("$KV.ringlog_{topic}.{group}.{name}").into()
}

pub(super) fn partition(topic: &str, partition: u32, settings: &TopicSettings) -> Config {
    let mut config = Config {
        name: partition_name(topic, partition),
        subjects: vec![partition_subject(topic, partition)],
        deny_delete: true,
        metadata: [(LOG_ID.to_owned(), unique_id())].into(),
        ..Config::default()
    };

    write_settings(&mut config, settings);
    config
}

pub(super) fn dead_letters(topic: &str) -> Config {
    Config {
        name: format!("ringlog_{topic}_dead"),
        subjects: vec![format!("ringlog.{topic}.dead.*")],
        // If the stream has a limit, it must not remove dead letters.
        discard: DiscardPolicy::New,
        ..Config::default()
    }
}

pub(super) fn bucket(topic: &str) -> Config {
    Config {
        name: format!("KV_ringlog_{topic}"),
        subjects: vec![format!("$KV.ringlog_{topic}.>")],
        max_messages_per_subject: 1,
        discard: DiscardPolicy::New,
        allow_direct: true,
        allow_rollup: true,
        deny_delete: true,
        ..Config::default()
    }
}

/// Returns the topic's settings that the stream of a partition has.
pub(super) fn read_settings(config: &Config) -> Result<TopicSettings, StorageError> {
    let text = |key| config.metadata.get(key).cloned();
    let number = |key| text(key)?.parse::<u32>().ok();

    let partitions = number(PARTITIONS).filter(|count| (1..=MAX_PARTITIONS).contains(count));
    let Some((partitions, codec)) = partitions.zip(text(CODEC)) else {
        let details = format!(
            "`{}` was not created by this version of ringlog",
            config.name
        );
        return Err(StorageError::new(Kind::SettingsMismatch, details));
    };

    Ok(TopicSettings {
        partitions,
        codec,
        schema: text(SCHEMA).zip(number(SCHEMA_VERSION)),
        // Both zero and a negative number mean that there is no limit.
        max_bytes: u64::try_from(config.max_bytes).ok().filter(|&max| max > 0),
        max_age: Some(config.max_age).filter(|max| !max.is_zero()),
    })
}

pub(super) fn write_settings(config: &mut Config, settings: &TopicSettings) {
    let metadata = &mut config.metadata;
    metadata.insert(PARTITIONS.into(), settings.partitions.to_string());
    metadata.insert(CODEC.into(), settings.codec.clone());

    if let Some((name, version)) = &settings.schema {
        metadata.insert(SCHEMA.into(), name.clone());
        metadata.insert(SCHEMA_VERSION.into(), version.to_string());
    } else {
        metadata.remove(SCHEMA);
        metadata.remove(SCHEMA_VERSION);
    }

    // The duplicate window may not exceed `max_age`. Zero makes the server choose it again.
    let window = config.duplicate_window;
    if window == config.max_age || settings.max_age.is_some_and(|max| max < window) {
        config.duplicate_window = Duration::ZERO;
    }

    config.max_age = settings.max_age.unwrap_or_default();
    config.max_bytes = settings.max_bytes.map_or(NO_LIMIT, byte_limit);
}

pub(super) fn byte_limit(bytes: u64) -> i64 {
    bytes.try_into().unwrap_or(i64::MAX)
}

/// Fails if an existing stream differs from the `wanted` one in a way that breaks a guarantee.
pub(super) fn check(actual: &Config, wanted: &Config) -> Result<(), StorageError> {
    let pairs = required_settings(actual)
        .into_iter()
        .zip(required_settings(wanted));

    for ((setting, found), (_, expected)) in pairs {
        if found != expected {
            let details = format!("`{}` has {setting} = {found}, not {expected}", actual.name);
            return Err(StorageError::new(Kind::SettingsMismatch, details));
        }
    }
    Ok(())
}

/// Returns the settings that an existing stream must have. An operator may change the others.
fn required_settings(config: &Config) -> Vec<(&'static str, String)> {
    let limit = |value: i64| {
        if value > 0 {
            value.to_string()
        } else {
            "unlimited".into()
        }
    };
    let is_partition = config.metadata.contains_key(LOG_ID);

    let mut settings = vec![
        ("subjects", format!("{:?}", config.subjects)),
        ("storage", format!("{:?}", config.storage)),
        ("retention", format!("{:?}", config.retention)),
        ("replicas", config.num_replicas.to_string()),
        ("max_msgs", limit(config.max_messages)),
        ("max_msg_size", limit(config.max_message_size.into())),
        ("no_ack", config.no_ack.to_string()),
        ("deny_delete", config.deny_delete.to_string()),
        ("discard", format!("{:?}", config.discard)),
        (LOG_ID, if is_partition { "an id" } else { "none" }.into()),
    ];

    // Offsets and dead letters must not expire.
    if !is_partition {
        settings.push(("max_age", format!("{:?}", config.max_age)));
    }

    // In a bucket, this limit is the length of each key's history.
    if !config.name.starts_with("KV_") {
        settings.push((
            "max_msgs_per_subject",
            limit(config.max_messages_per_subject),
        ));
    }
    settings
}

//! The entry in which the server keeps a group's settings, so that its processes agree on them.
//!
//! The rules are those of a durable group. Only a declaration reads the entry, so a process keeps
//! the settings with which it has opened the group.

use futures_util::future::try_join_all;

use super::conflicts::Conflicts;
use super::group::Coordinator;
use super::partition::Entry;
use super::streams::Streams;
use crate::error::{Error, StorageError};
use crate::group::StoredSettings;
use crate::policy::StartAt;

/// The last part of the entry's key.
pub(super) const KEY: &str = "settings";

/// The part of a group's configuration that concerns the server.
pub(super) struct GroupDeclaration {
    pub(super) name: String,
    pub(super) start: StartAt,
    pub(super) declared: StoredSettings,
    pub(super) replaces_settings: bool,
}

impl GroupDeclaration {
    /// Returns the settings that apply unless the declaration has its own.
    pub(super) fn inherited(&self, stored: StoredSettings) -> StoredSettings {
        if self.replaces_settings {
            StoredSettings::default()
        } else {
            stored
        }
    }

    /// Creates the group on the server if it is new, and stores its settings. Returns the inherited
    /// ones. Nothing is written unless `validate` accepts those.
    pub(super) async fn store(
        &self,
        streams: &Streams,
        validate: impl Fn(StoredSettings) -> Result<(), Error>,
    ) -> Result<StoredSettings, Error> {
        let server = &streams.server;
        let key = streams.key(&self.name, KEY);

        let mut conflicts = Conflicts::new(&key);
        loop {
            let (revision, stored) = server.retry(|| streams.read(&key)).await?;
            let inherited = self.inherited(stored.unwrap_or_default());
            validate(inherited)?;

            // A start that is rejected must leave no settings behind.
            Coordinator::create_entries(streams, &self.name, self.start).await?;

            let settings = self.declared.or(inherited);
            if stored == Some(settings) {
                return Ok(inherited);
            }

            let earlier = stored.filter(|_| !self.replaces_settings);
            if let Some(setting) = earlier.and_then(|old| settings.risky_change_from(&old)) {
                let backlog = server.retry(|| self.backlog(streams)).await?;
                StoredSettings::check_change(&streams.topic, &self.name, setting, backlog)?;
            }

            // After a conflict, the declaration must inherit what the other process has stored.
            let write = || streams.write(&key, revision, &settings);
            if server.retry(write).await?.is_some() {
                return Ok(inherited);
            }
            conflicts.add()?;
        }
    }

    /// Returns the number of stored records that the group has not settled.
    async fn backlog(&self, streams: &Streams) -> Result<u64, StorageError> {
        let indexed = streams.partitions.iter().enumerate();
        let counts = indexed.map(|(index, stream)| async move {
            let key = streams.key(&self.name, index);
            let (_, entry) = streams.read::<Entry>(&key).await?;
            let bounds = stream.bounds().await?;

            let end = bounds.end;
            let count = entry.map_or(0, |entry| entry.backlog(bounds).unsettled_below(end));
            Ok::<_, StorageError>(count)
        });

        Ok(try_join_all(Vec::from_iter(counts))
            .await?
            .into_iter()
            .sum())
    }
}

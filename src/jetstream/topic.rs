//! What all handles of a remote topic share, and the declaration of its groups.

use std::collections::HashMap;
use std::sync::Arc;

use super::backend::ServerTopic;
use super::checkpoint;
use super::stored_settings::GroupDeclaration;
use crate::broker::group::Group;
use crate::broker::topic::TopicState;
use crate::broker::topic::declare::{declare_group, group_settings};
use crate::config::GroupConfig;
use crate::config::router::Router;
use crate::error::Error;
use crate::group::{GroupSettings, StoredSettings};
use crate::policy::StartAt;

pub(super) struct TopicInner<T> {
    pub(super) state: Arc<TopicState>,
    /// The same backend as that of `state`.
    pub(super) server: Arc<ServerTopic>,
    pub(super) router: Router<T>,
    /// Whether the program itself waits until the server has its records.
    pub(super) manual_confirm: bool,
    /// The stored settings that each open group has inherited. A declaration holds this lock, so
    /// that the backend opens each group only once.
    pub(super) inherited: tokio::sync::Mutex<HashMap<String, StoredSettings>>,
}

impl<T: Send + Sync + 'static> TopicInner<T> {
    pub(super) async fn declare_group(
        self: Arc<Self>,
        name: String,
        config: GroupConfig<T>,
    ) -> Result<Group<T>, Error> {
        let declaration = GroupDeclaration {
            name: name.clone(),
            start: config.settings.start,
            declared: config.declared,
            replaces_settings: config.replaces_settings,
        };
        let settings = |inherited| self.group_settings(config.clone(), inherited);

        let mut open_groups = self.inherited.lock().await;
        let inherited = match open_groups.get(&name) {
            // A second declaration must inherit the same as the first, to be comparable with it.
            Some(&inherited) => declaration.inherited(inherited),
            None => {
                let streams = &self.server.outbox.streams;
                let validate = |inherited| settings(inherited).map(drop);
                declaration.store(streams, validate).await?
            }
        };

        let group = declare_group(&self.state, &name, || settings(inherited))?;
        open_groups.entry(name).or_insert(inherited);
        Ok(group)
    }

    /// Completes and checks the settings of the local group.
    fn group_settings(
        &self,
        config: GroupConfig<T>,
        inherited: StoredSettings,
    ) -> Result<GroupSettings, Error> {
        let Self { state, server, .. } = self;
        let chosen = config.declared.or(inherited);

        // The server keeps every dead letter that it receives, and the local queue holds only those
        // that are on their way there. A group can therefore keep all of them or none.
        let reason = "a remote group keeps all of its dead letters, or none with a capacity of 0";
        let is_supported = matches!(chosen.dead_letter_capacity, None | Some(0));
        Error::require(is_supported, "dead_letter_capacity", reason)?;

        // The server applies the start. The local group moves there when it claims a partition.
        let config = config.start(StartAt::Earliest).apply_stored(inherited);
        let history = server.log.capacity as u64;
        let mut settings = group_settings(state, &self.router, &server.log, history, config)?;

        if chosen.max_waiting.is_none() {
            Arc::make_mut(&mut settings.window).max_waiting = checkpoint::MAX_WAITING;
        }
        checkpoint::check_limits(&settings.window, server.client().max_payload())?;

        Ok(settings)
    }
}

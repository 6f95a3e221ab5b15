//! The arguments that name a group.

use std::fmt;

use ringlog::admin::GroupDescription;
use ringlog_console::protocol::GetGroup;

use crate::error::Result;
use crate::target::Target;

#[derive(clap::Args)]
pub(crate) struct GroupName {
    /// The topic's name
    pub(super) topic: String,
    /// The group's name
    pub(super) group: String,
}

impl GroupName {
    pub(super) fn new(topic: &str, group: &str) -> Self {
        Self {
            topic: topic.into(),
            group: group.into(),
        }
    }

    /// Returns the group's totals with one partition, which is a stalled one if there is any.
    pub(super) fn look_up(&self, target: &Target) -> Result<GroupDescription> {
        let page = target.call(&GetGroup {
            topic: self.topic.clone(),
            group: self.group.clone(),
            skip: 0,
            limit: 1,
        })?;

        Ok(page.group)
    }

    /// Returns a command line for this group.
    pub(super) fn suggest(&self, target: &Target, command: &str) -> String {
        target.suggest(command, &[&self.topic, &self.group])
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}/{}`", self.topic, self.group)
    }
}

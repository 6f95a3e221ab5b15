//! The stored groups that the program has not opened.

use std::collections::{BTreeSet, HashSet};

use ringlog::Error;
use ringlog::admin::Admin;
use serde::{Deserialize, Serialize};

use super::call::{Call, Permission, Sealed};

/// Gets all groups of [`Admin::stored_topics`] that [`Admin::overview`] lacks, in name order.
///
/// On a server, those are usually the groups of other processes. In a directory, they are groups of
/// an earlier run, which keep their records on the disk.
///
/// This sends a server one request for each partition of each stored group, so call it seldom. The
/// list has no pages, because each of them would cost as much.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetUnopenedGroups {}

/// A stored group that this process has not opened. Only a process that has knows its health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnopenedGroup {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub name: String,
    /// The number of stored records that it has not settled.
    pub unacked: u64,
    /// The names of the processes that own any of its partitions, in order.
    pub owners: Vec<String>,
}

impl Sealed for GetUnopenedGroups {}

impl Call for GetUnopenedGroups {
    const NAME: &str = "unopened-groups";
    const PERMISSION: Permission = Permission::View;
    type Output = Vec<UnopenedGroup>;

    fn run(&self, admin: &Admin) -> Result<Vec<UnopenedGroup>, Error> {
        let stored = admin.stored_topics()?;
        if stored.is_empty() {
            return Ok(Vec::new());
        }

        // This comes second, so that it has the groups that were opened during the slower call.
        let open = admin.overview()?.groups;
        let open: HashSet<_> = open.iter().map(|it| (&it.topic, &it.name)).collect();

        let mut unopened = Vec::new();
        for topic in stored {
            for group in topic.groups {
                if open.contains(&(&topic.name, &group.name)) {
                    continue;
                }

                let owners = BTreeSet::from_iter(group.owners.into_iter().flatten());
                unopened.push(UnopenedGroup {
                    topic: topic.name.clone(),
                    name: group.name,
                    unacked: group.unacked,
                    owners: owners.into_iter().collect(),
                });
            }
        }
        Ok(unopened)
    }
}

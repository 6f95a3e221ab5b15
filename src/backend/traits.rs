//! What the broker asks of a backend.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rangemap::RangeSet;

use super::Extent;
use super::any_codec::AnyCodec;
#[cfg(feature = "admin")]
use super::catalog::StoredTopicInfo;
use super::delay_store::DelayStore;
#[cfg(feature = "admin")]
use super::inspection::Inspect;
use super::operation::{BoxFuture, Operation, ready};
use super::redrive::redrive_local;
use crate::backend_kind::BackendKind;
use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::error::{Error, StorageError};
use crate::executor::mode::Waits;
use crate::executor::{Runtime, offload};
use crate::group::{
    GroupList, GroupSettings, GroupState, Member, RestoredGroup, StoredSettings, TopicLogs,
};
use crate::log::{ExternalLog, LogConfig};
use crate::policy::{RetentionPolicy, StartAt};
use crate::position::Position;
use crate::ring::SlotLayout;
use crate::stats::{Diagnosis, RedriveReport, Retry, StorageStats};
use crate::sync::unwind::ContainedArc;

/// A place in which a broker keeps topics, such as a directory or a server.
pub(crate) trait Backend: Send + Sync {
    /// Reserves the name of a topic, and continues the stored topic with that name if there is one.
    ///
    /// If the broker then fails to create the topic, it calls [`TopicBackend::abandon`].
    fn open_topic<'a>(
        &'a self,
        topic: NewTopic<'a>,
        waits: Waits<'a>,
    ) -> Operation<'a, Arc<dyn TopicBackend>>;

    /// Erases a stored topic, and returns `false` if there is none. `is_open` tells whether the
    /// broker had opened it. A topic that another thread opens in the meantime is not erased.
    fn erase_topic<'a>(&'a self, _name: &str, _is_open: bool, _: Waits<'a>) -> Operation<'a, bool> {
        ready(Ok(false))
    }

    /// Returns the stored topics in name order, including those that the broker has not opened.
    #[cfg(feature = "admin")]
    fn stored_topics<'a>(&'a self, _: Waits<'a>) -> Operation<'a, Vec<StoredTopicInfo>> {
        ready(Ok(Vec::new()))
    }

    /// Returns the number of records that topics have accepted without writing them to a ring.
    fn published(&self) -> u64 {
        0
    }

    /// Waits until the groups' logs include the records that a drain of this extent must wait for.
    fn synchronize<'a>(&'a self, _extent: Extent, _: Waits<'a>) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    /// Returns the failures that have stopped the backend, and those that it is retrying.
    fn errors(&self) -> Vec<StorageError> {
        Vec::new()
    }

    /// Returns the backend as its own type, for the calls that only it supports.
    fn as_any(&self) -> Option<&dyn Any> {
        None
    }

    /// Returns the counters of the backend's files, if it has any.
    fn stats(&self) -> Option<StorageStats> {
        None
    }

    /// Returns the stored groups that had a backlog and were not declared when the backend closed.
    fn undeclared_groups(&self) -> Vec<(String, u64)> {
        Vec::new()
    }

    /// Stores what is left and releases the backend's resources. Returns the reasons why anything
    /// may not have been stored. The backend extends the deadline by the time that it needs.
    fn close<'a>(&'a self, _: Waits<'a>) -> BoxFuture<'a, Vec<StorageError>> {
        Box::pin(async { Vec::new() })
    }
}

/// The records of a partition from a group's oldest unsettled one to the end.
pub(crate) struct Backlog {
    /// This range is reversed if a server has lost its last records.
    pub(crate) offsets: Range<u64>,
    /// Records that a server knows to be settled.
    pub(crate) settled: RangeSet<u64>,
}

impl Backlog {
    pub(crate) fn unsettled_below(&self, end: u64) -> u64 {
        let offsets = self.offsets.start..end.max(self.offsets.start);

        let unsettled = self.settled.gaps(&offsets);
        unsettled.map(|offsets| offsets.end - offsets.start).sum()
    }

    /// Returns the number of settled records from `first` on, including the committed ones.
    #[cfg(feature = "admin")]
    pub(crate) fn settled_from(&self, first: u64) -> u64 {
        let end = self.offsets.end.max(first);
        let unsettled = self.unsettled_below(end) - self.unsettled_below(first);

        end - first - unsettled
    }
}

/// The part of a backend that serves one topic and its groups.
///
/// The default methods are those of a topic in memory.
pub(crate) trait TopicBackend: Any + Send + Sync {
    // What the backend can do.

    fn kind(&self) -> BackendKind {
        BackendKind::Memory
    }

    /// Rejects a setting or a call that the backend does not support.
    fn require(&self, _capability: Capability) -> Result<(), Error> {
        Ok(())
    }

    /// Returns `false` if the backend needs the calling thread to make progress.
    fn can_block(&self) -> bool {
        true
    }

    // The topic and its records.

    /// Returns the id of the stored log, if the backend has one.
    fn log_id(&self) -> Option<u64> {
        None
    }

    /// Returns the limit on the age of records that the backend has stored for the topic.
    fn max_age(&self) -> Option<Duration> {
        None
    }

    /// Returns `true` if the groups can make publishers wait at a limit of the stored bytes.
    fn blocks_at_disk_limit(&self) -> bool {
        false
    }

    /// Returns `true` if the storage removes a record as soon as all groups have finished it.
    fn retains_only_unacked(&self) -> bool {
        false
    }

    /// Replaces `bytes` with what a durable topic would store for a value of the payload type. Fails
    /// if it could not store them or read them back. This runs the codec.
    fn encode_value(&self, _value: &dyn Any, _bytes: &mut Vec<u8>) -> Result<(), StorageError> {
        Ok(())
    }

    /// Decodes the result of [`encode_value`](Self::encode_value) into `target`, which is an empty
    /// `Option` of the payload type. This runs the codec, and returns the message of its error.
    fn decode_value(&self, _bytes: &[u8], _target: &mut dyn Any) -> Result<(), String> {
        Err("the topic has no codec".into())
    }

    /// Returns the topic's delayed records, unless the broker must keep those in memory.
    fn delay_store(&self) -> Option<&dyn DelayStore> {
        None
    }

    /// Returns the admin API's access to the stored records, if the topic has any.
    #[cfg(feature = "admin")]
    fn inspect(&self) -> Option<&dyn Inspect> {
        None
    }

    /// Returns the stored records of a partition whose ring has this capacity.
    fn external_log(
        &self,
        _partition: u32,
        _capacity: usize,
    ) -> Result<Option<Box<ExternalLog>>, StorageError> {
        Ok(None)
    }

    /// Begins to store the records and the groups of a new topic.
    fn start<'a>(
        &'a self,
        _topic: &TopicLogs,
        _host: Arc<dyn TopicHost>,
        _: Waits<'a>,
    ) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    /// Frees the name of a topic that could not be created. What was stored before stays.
    fn abandon<'a>(&'a self, _: Waits<'a>) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    /// Waits until a record that has been published to one of the topic's logs is stored.
    fn confirm<'a>(
        &'a self,
        _topic: &'a TopicLogs,
        _position: Position,
        _: Waits<'a>,
    ) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    /// Waits until the records so far are stored. A durable backend also saves the groups.
    fn flush<'a>(&'a self, _: Waits<'a>) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    // Its groups.

    /// Returns the settings that are stored for a group, and the number of records in its backlog.
    fn stored_group(
        &self,
        _topic: &TopicLogs,
        _name: &str,
    ) -> Result<Option<(StoredSettings, u64)>, StorageError> {
        Ok(None)
    }

    /// Returns the names of the stored groups that may run after `group`. The list of a stage's
    /// upstream groups is not stored, so these are all of them if `group` has ever had a stage.
    fn possible_stages<'a>(&'a self, _: &GroupState, _: Waits<'a>) -> Operation<'a, Vec<String>> {
        ready(Ok(Vec::new()))
    }

    /// Creates a group with its stored state, if there is any. The caller holds no lock.
    fn open_group(&self, group: NewGroup) -> Result<Arc<GroupState>, Error> {
        group.build(RestoredGroup::default())
    }

    /// Erases the stored state of deleted groups. Dropping the operation does not cancel that.
    /// Each stage in the slice comes after its upstream groups.
    ///
    /// The slice has only [stored](crate::group::GroupSettings::is_on_disk) groups. The backend must
    /// call [`GroupState::end_erasing`] for each one that it has erased.
    fn erase_groups<'a>(&'a self, _groups: &[Arc<GroupState>], _: Waits<'a>) -> Operation<'a, ()> {
        ready(Ok(()))
    }

    /// Learns that a group has a new member.
    fn member_joined(&self, _group: &GroupState) {}

    /// Explains what this process is waiting for in a partition, without I/O.
    fn diagnose(&self, group: &GroupState, partition: u32) -> Result<Diagnosis, Error> {
        group.diagnose(partition)
    }

    /// Moves a group in one partition, and returns the offset at which it continues.
    fn seek<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        partition: u32,
        to: StartAt,
        waits: Waits<'a>,
    ) -> Operation<'a, u64> {
        Box::pin(group.seek(partition, to, waits))
    }

    /// Returns the records that a group has not committed in each partition.
    fn backlogs<'a>(&'a self, group: &'a GroupState, _: Waits<'a>) -> Operation<'a, Vec<Backlog>> {
        let mut backlogs = Vec::new();
        for partition in group.views() {
            backlogs.push(Backlog {
                offsets: partition.backlog(),
                settled: RangeSet::new(),
            });
        }

        ready(Ok(backlogs))
    }

    /// Waits until this process can deliver the records that a member must settle before it
    /// unsubscribes, and returns their end in each partition. Returns `None` if the group's logs
    /// already end there.
    fn fetch_backlog<'a>(
        &'a self,
        _group: &'a GroupState,
        _member: &'a Member,
        _: Waits<'a>,
    ) -> Operation<'a, Option<Vec<u64>>> {
        ready(Ok(None))
    }

    // Their waiting records.

    /// Returns up to `limit` of a group's waiting records in one partition, from a position on.
    fn retries<'a>(
        &'a self,
        group: &'a GroupState,
        from: Position,
        limit: usize,
        _: Waits<'a>,
    ) -> Operation<'a, Vec<Retry>> {
        ready(group.retries(from, limit))
    }

    /// Makes a record's retry due now, and returns `false` if it is not waiting for one.
    fn retry_now<'a>(
        &'a self,
        group: &'a GroupState,
        position: Position,
        _: Waits<'a>,
    ) -> Operation<'a, bool> {
        ready(group.retry_now(position))
    }

    /// Makes a waiting record a dead letter, and returns `false` if it is not waiting.
    fn dead_letter_now<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        position: Position,
        waits: Waits<'a>,
    ) -> Operation<'a, bool> {
        Box::pin(async move {
            group.check_partition(position.partition)?;

            let Some(stored) = group.partition(position.partition).source().on_disk() else {
                return group.dead_letter_now(position);
            };
            let group = group.clone();
            offload(waits, stored.payload_size(), move || {
                group.dead_letter_now(position)
            })
            .await
        })
    }

    // Their dead letters.

    /// Returns a group's oldest `limit` dead letters after an id.
    fn dead_letters<'a>(
        &'a self,
        group: &'a GroupState,
        after: Option<DeadLetterId>,
        limit: usize,
        waits: Waits<'a>,
    ) -> Operation<'a, Vec<AnyDeadLetter>> {
        Box::pin(group.dead_letters.page(after, limit, waits))
    }

    /// Removes the dead letters with these ids, and returns how many the group had.
    fn delete_dead_letters<'a>(
        &'a self,
        group: &'a GroupState,
        ids: Vec<DeadLetterId>,
        _: Waits<'a>,
    ) -> Operation<'a, usize> {
        let deleted = group.dead_letters.delete(&ids);
        group.notify_storage();

        ready(deleted)
    }

    /// Makes the group's members receive the records of the dead letters with these ids.
    fn redrive<'a>(
        &'a self,
        group: &'a Arc<GroupState>,
        ids: Vec<DeadLetterId>,
        _: Waits<'a>,
    ) -> Operation<'a, RedriveReport> {
        ready(redrive_local(group, None, &ids))
    }
}

/// The broker's side of a topic, for a backend that works in the background.
pub(crate) trait TopicHost: Send + Sync {
    fn groups(&self) -> Vec<Arc<GroupState>>;

    /// Returns `true` if a deleted group's state may still be stored. A request to erase it can
    /// arrive after another call has done that, or after a later group has stored its own state.
    fn must_erase(&self, group: &Arc<GroupState>) -> bool;

    /// Makes all later publishes fail, and wakes the members.
    fn seal(&self);
}

/// A setting or a call that not every backend supports.
#[derive(Clone, Copy)]
pub(crate) enum Capability {
    UpstreamGroups,
    Overflow,
    Halting,
    OffsetStore,
    EphemeralGroups,
    FixedPartitions,
    Commit,
    SaveOffsets,
    DeliveryState,
    VisitUnacked,
    Delete,
}

impl Capability {
    /// Returns the name that the setting or the method has in the public API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::UpstreamGroups => "after",
            Self::Overflow => "overflow",
            Self::Halting => "halt_on_failure",
            Self::OffsetStore => "offset_store",
            Self::EphemeralGroups => "ephemeral",
            Self::FixedPartitions => "partitions",
            Self::Commit => "commit",
            Self::SaveOffsets => "save_offsets",
            Self::DeliveryState => "delivery_state",
            Self::VisitUnacked => "for_each_unacked",
            Self::Delete => "delete",
        }
    }
}

/// The valid settings of a topic that is being created.
pub(crate) struct NewTopic<'a> {
    pub(crate) name: &'a str,
    pub(crate) partitions: u32,
    pub(crate) log: LogConfig,
    pub(crate) layout: SlotLayout,
    /// Present if the topic must be stored.
    pub(crate) codec: Option<ContainedArc<dyn AnyCodec>>,
    pub(crate) max_disk_bytes: Option<u64>,
    pub(crate) declaration: Declaration,
    /// A number from the broker's generator, for the id of a new log.
    pub(crate) random: u64,
}

/// How a topic that is being created relates to the stored one of its name.
#[derive(Clone, Default)]
pub(crate) struct Declaration {
    /// The name and the version of the payload type.
    pub(crate) schema: Option<(String, u32)>,
    /// The retention policy, if the user has chosen one.
    pub(crate) retention: Option<RetentionPolicy>,
    pub(crate) must_exist: bool,
    pub(crate) replaces_settings: bool,
}

impl Declaration {
    /// Fails for a setting that needs storage, because the topic's backend would ignore it.
    pub(crate) fn reject(&self, reason: &'static str) -> Result<(), Error> {
        Error::require(self.schema.is_none(), "schema", reason)?;
        Error::require(!self.must_exist, "must_exist", reason)?;
        Error::require(!self.replaces_settings, "replace_stored_settings", reason)
    }
}

/// The valid settings of a group that is being created.
pub(crate) struct NewGroup {
    pub(crate) name: Arc<str>,
    pub(crate) topic: Arc<TopicLogs>,
    pub(crate) settings: GroupSettings,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) list: Weak<dyn GroupList>,
    /// Whether the group continues from the state that is stored under its name.
    pub(crate) resumes: bool,
}

impl NewGroup {
    pub(crate) fn build(self, restored: RestoredGroup) -> Result<Arc<GroupState>, Error> {
        GroupState::new(
            self.name,
            self.topic,
            self.settings,
            self.runtime,
            self.list,
            restored,
        )
    }
}

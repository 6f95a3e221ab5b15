//! What the admin API asks of a running broker or of a directory.

#[cfg(all(feature = "durable", not(ringlog_loom)))]
use std::path::Path;

use super::page::Selection;
use super::views::{
    DeadLetterView, DelayedKey, DelayedRecordView, GroupDescription, Overview, RecordPage,
    TopicDescription,
};
use crate::backend::catalog::StoredTopicInfo;
use crate::dead_letter::DeadLetterId;
#[cfg(all(feature = "durable", not(ringlog_loom)))]
use crate::durable::tools::Progress;
use crate::error::Error;
use crate::policy::StartAt;
use crate::policy::seek_plan::SeekPlan;
use crate::position::Position;
use crate::stats::{Diagnosis, RedriveReport, Retry};

/// The names of a group and of its topic.
#[derive(Clone, Copy)]
pub(super) struct GroupName<'a> {
    pub(super) topic: &'a str,
    pub(super) group: &'a str,
}

/// The methods are those of [`Admin`](crate::admin::Admin), which has checked their limits.
pub(super) trait Target: Send + Sync {
    /// The groups may be in any order.
    fn overview(&self) -> Result<Overview, Error>;

    /// The topics may be in any order.
    fn stored_topics(&self) -> Result<Vec<StoredTopicInfo>, Error>;

    fn topic(&self, topic: &str) -> Result<TopicDescription, Error>;

    fn group(&self, name: GroupName<'_>) -> Result<GroupDescription, Error>;

    fn diagnose(&self, name: GroupName<'_>, partition: u32) -> Result<Diagnosis, Error>;

    fn records(&self, topic: &str, selection: Selection<'_>) -> Result<RecordPage, Error>;

    fn delayed_records(
        &self,
        topic: &str,
        skip: usize,
        limit: usize,
    ) -> Result<Vec<DelayedRecordView>, Error>;

    fn retries(
        &self,
        name: GroupName<'_>,
        from: Position,
        limit: usize,
    ) -> Result<Vec<Retry>, Error>;

    fn delayed_keys(&self, name: GroupName<'_>, limit: usize) -> Result<Vec<DelayedKey>, Error>;

    fn dead_letters(
        &self,
        name: GroupName<'_>,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterView>, Error>;

    fn set_paused(&self, name: GroupName<'_>, paused: bool) -> Result<(), Error>;

    fn seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<Vec<Position>, Error>;

    fn plan_seek(
        &self,
        name: GroupName<'_>,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<SeekPlan, Error>;

    fn apply_seek(&self, name: GroupName<'_>, plan: &SeekPlan) -> Result<SeekPlan, Error>;

    fn retry_now(&self, name: GroupName<'_>, position: Position) -> Result<bool, Error>;

    fn dead_letter_now(&self, name: GroupName<'_>, position: Position) -> Result<bool, Error>;

    fn redrive(&self, name: GroupName<'_>, ids: &[DeadLetterId]) -> Result<RedriveReport, Error>;

    fn delete_dead_letters(
        &self,
        name: GroupName<'_>,
        ids: &[DeadLetterId],
    ) -> Result<usize, Error>;

    #[cfg(all(feature = "durable", not(ringlog_loom)))]
    fn backup(&self, target: &Path, progress: &mut dyn FnMut(Progress)) -> Result<(), Error>;
}

//! A consumer group: a cursor for each partition, the members, and the dead letters.
//!
//! This layer runs window operations and then carries out their effects, with no lock held. It does
//! not know the payload type.

mod awaited_topics;
mod backpressure;
mod blocked_calls;
mod copies;
mod dead_letters;
pub(crate) mod deadlock;
mod history;
mod membership;
mod selector;

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::iter;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

pub(crate) use backpressure::{SuspendedLeases, WaitingDeliveries};
pub(crate) use copies::CopyRecords;
#[cfg(feature = "durable")]
pub(crate) use dead_letters::DeadLetterIds;
pub(crate) use dead_letters::{CopyPayload, DeadLetterConfig, ReadOnly};
pub(crate) use membership::{Member, MemberKind, Worker};
pub(crate) use selector::{AnyFilter, BatchFilter};

use crate::delivery::config::WindowConfig;
use crate::delivery::cursor::{Cursor, Effects, KeyHashes, LogLimits, UpstreamState};
use crate::delivery::intake::{Check, FilterResult, SkipReason};
use crate::delivery::progress::Progress;
use crate::delivery::window::{DeliveryId, Exhausted, Outcome, SettleErrorKind, Settled};
use crate::delivery::withheld::Withheld;
use crate::executor::Runtime;
use crate::log::{Log, expiry};
use crate::ring::{Reader, UNLIMITED};
use crate::sync::Mutex;
use crate::sync::atomic::AtomicBool;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind::{self, ContainedArc};
use crate::time::Timestamp;
use crate::trace;
use crate::types::dead_letter::{AnyDeadLetter, Details};
use crate::types::error::{Error, SettleError};
use crate::types::failure::Failure;
use crate::types::policy::{Assignor, Overflow, StartAt};
use crate::types::refusal::Backpressure;
use crate::types::stats::{
    Counters, DeliveryState, Diagnosis, GroupPartitionStats, GroupStats, PartitionStatus,
};
use crate::types::storage::StorageError;
use crate::types::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use crate::types::{LogStart, MemberId, Position};
use crate::wait::{CancellationToken, Sleep};
use awaited_topics::AwaitedTopics;
use blocked_calls::BlockedCalls;
use copies::Copies;
use dead_letters::DeadLetterQueue;
use deadlock::HeldRecord;
use history::{History, Loaded};
use membership::Membership;
use selector::Selector;

/// Replaces the key hashes with those of the records that a reader has borrowed.
pub(crate) type HashKeys = dyn Fn(&Reader, &mut KeyHashes) + Send + Sync;

/// The topic's list of groups, from which an ephemeral group removes itself.
pub(crate) trait GroupList: Send + Sync {
    /// Deletes a group. It is gone when this returns, even if another call began to delete it.
    fn delete_group(&self, group: &Arc<GroupState>);

    /// Returns the groups of any topic that has applied backpressure, if that topic is local.
    fn groups_of(&self, topic: &Backpressure) -> Vec<Arc<GroupState>>;

    /// Returns the groups that run after `group`, directly or not.
    fn downstream_of(&self, group: &GroupState) -> Vec<Arc<GroupState>>;
}

/// The state with which a group of a durable topic resumes.
#[derive(Default)]
pub(crate) struct RestoredGroup {
    /// The committed offset and the withheld records of each partition, or nothing.
    pub(crate) partitions: Vec<(u64, Withheld)>,
    pub(crate) dead_letters: Vec<AnyDeadLetter>,
}

#[derive(Clone)]
pub(crate) struct GroupSettings {
    pub(crate) start: StartAt,
    pub(crate) window: Arc<WindowConfig>,
    /// `None` for the default.
    pub(crate) assignor: Option<Assignor>,
    pub(crate) dead_letters: DeadLetterConfig,
    pub(crate) store: Option<ContainedArc<dyn OffsetStore>>,
    /// The prefetch of push members that set none. Only presets set it.
    pub(crate) prefetch: Option<usize>,
    /// Whether the group is deleted when its last member leaves.
    pub(crate) ephemeral: bool,
    /// Whether the broker has chosen the name, which another group may have after a restart.
    pub(crate) has_generated_name: bool,
    /// Present if the payload type is `Clone`.
    pub(crate) copy_records: Option<CopyRecords>,
    /// Present in key order.
    pub(crate) hash_keys: Option<Arc<HashKeys>>,
    /// Present if the group filters.
    pub(crate) filter: Option<Arc<AnyFilter>>,
    /// Present if the group filters or conflates.
    pub(crate) select: Option<Arc<BatchFilter>>,
    /// The groups that must commit a record before this group receives it.
    pub(crate) upstream: Box<[Arc<GroupState>]>,
}

impl GroupSettings {
    /// Returns `true` if a durable topic stores the group's offsets and dead letters.
    pub(crate) fn is_stored(&self) -> bool {
        !self.ephemeral && !self.has_generated_name
    }

    /// Returns how far publishers may get ahead of the group's committed offset in `log`.
    fn gating_capacity(&self, log: &Log) -> u64 {
        if self.window.drops_records() {
            UNLIMITED
        } else {
            log.gating_capacity()
        }
    }

    /// Checks that a second declaration of an existing group asks for the settings that it has.
    ///
    /// The start is not compared, because it applies only when a group is created.
    pub(crate) fn check_redeclaration(&self, requested: &Self) -> Result<(), Error> {
        let own = &self.window;
        let other = &requested.window;

        let comparisons = [
            ("order", own.order == other.order),
            ("overflow", own.overflow == other.overflow),
            ("conflate", own.conflates == other.conflates),
            ("lease", own.lease == other.lease),
            ("retry", own.retry == other.retry),
            ("max_in_flight", own.max_in_flight == other.max_in_flight),
            (
                "assignor",
                self.assignor.unwrap_or_default() == requested.assignor.unwrap_or_default(),
            ),
            (
                "dead_letter_capacity",
                self.dead_letters.capacity == requested.dead_letters.capacity,
            ),
            ("ephemeral", self.is_stored() == requested.is_stored()),
            (
                "after",
                self.runs_after_all_of(requested) && requested.runs_after_all_of(self),
            ),
            ("prefetch", self.prefetch == requested.prefetch),
            (
                "with_payload_copy",
                self.dead_letters.copy_type == requested.dead_letters.copy_type,
            ),
        ];

        for (field, is_same) in comparisons {
            let reason = "the group already exists with another value of this setting; \
                          use `find_group` to join it as it is";
            Error::require(is_same, field, reason)?;
        }

        if let Some(field) = self.user_code().or(requested.user_code()) {
            let reason = "the group already exists, and this setting cannot be compared; \
                          use `find_group` to join it as it is";
            return Err(Error::invalid(field, reason));
        }
        Ok(())
    }

    /// Returns `true` if each upstream group of `other` is also one of these settings.
    fn runs_after_all_of(&self, other: &Self) -> bool {
        let is_upstream = |group| self.upstream.iter().any(|own| Arc::ptr_eq(own, group));
        other.upstream.iter().all(is_upstream)
    }

    /// Returns the name of a setting that is user code, and therefore cannot be compared.
    fn user_code(&self) -> Option<&'static str> {
        if self.filter.is_some() {
            Some("filter")
        } else if self.dead_letters.hook.is_some() {
            Some("on_dead_letter")
        } else if self.store.is_some() {
            Some("offset_store")
        } else if self.dead_letters.copy_type.is_none() {
            Some("with_payload_copy")
        } else {
            None
        }
    }

    /// Returns how far publishers may get ahead of the target of a join or a seek.
    fn target_capacity(&self, log: &Log) -> u64 {
        let own_capacity = self.window.blocking_capacity();
        own_capacity.unwrap_or_else(|| self.gating_capacity(log))
    }
}

/// A group's state for one partition.
struct GroupPartition {
    cursor: Arc<Cursor>,
    selector: Option<Arc<Selector>>,
    copies: Option<Arc<Copies>>,
    history: Option<Arc<History>>,
    /// The log's key of the gating sequence that holds the committed offset.
    committed_key: usize,
    /// The log's key of the gating sequence that a blocking policy or the copies add.
    overflow_key: Option<usize>,
}

impl GroupPartition {
    /// Adds a group's gating sequences to a log, at `target`. If that is a stored offset, `resumed`
    /// has the withheld records before it.
    fn new(
        name: &Arc<str>,
        settings: &GroupSettings,
        (partition, log): (u32, &Arc<Log>),
        (target, resumed): (StartAt, Option<Withheld>),
    ) -> Self {
        let resolve = |start, end| resolve_target(target, log, start, end);
        log.with_retained(name, settings.target_capacity(log), resolve, |offset, _| {
            let capacity = settings.gating_capacity(log);

            // A group that resumes, or asks for an offset, must count the records that the log has
            // lost from there on. The start of a remote group is resolved by the server instead.
            let asks_for_offset = matches!(settings.start, StartAt::Offset(_)) && !log.is_remote();
            let start = match target {
                StartAt::Offset(wanted) if resumed.is_some() || asks_for_offset => {
                    wanted.min(offset)
                }
                _ => offset,
            };
            let new_cursor = |selector| {
                let upstream = settings
                    .upstream
                    .iter()
                    .map(|group| group.cursor(partition).clone());
                let (window, upstream) = (settings.window.clone(), upstream.collect());
                let limits = LogLimits {
                    capacity,
                    high_watermark: log
                        .external()
                        .map(|external| external.high_watermark.clone()),
                    has_max_age: log.config().max_age.is_some(),
                };
                Arc::new(Cursor::new(name, window, start, limits, upstream, selector))
            };
            let history = History::new(log);
            let selector = settings.select.clone().map(|select| {
                Arc::new_cyclic(|this: &Weak<Selector>| {
                    let (cursor, membership) = (new_cursor(Some(this.clone())), OnceLock::new());
                    let (log, history) = (log.clone(), history.clone());
                    let early_filter = settings.filter.clone();
                    Selector {
                        select,
                        early_filter,
                        cursor,
                        log,
                        history,
                        partition,
                        membership,
                    }
                })
            });
            let cursor = selector
                .as_ref()
                .map_or_else(|| new_cursor(None), |s| s.cursor.clone());
            // The group has no members yet, so there are no effects to carry out.
            let expired_end = history
                .as_ref()
                .map_or(0, |_| log.bounds().0.expired_end.min(offset));
            let _ = cursor.update(|progress| {
                resumed
                    .into_iter()
                    .for_each(|withheld| progress.resume_withheld(withheld));
                progress.skip_to(LogStart {
                    offset,
                    expired_end,
                });
            });
            let needs_copies = settings.window.keeps_copies() && history.is_none();
            let copy = settings.copy_records.filter(|_| needs_copies);
            let copies = copy.map(|copy| {
                Copies::new(cursor.clone(), selector.clone(), log.ring().clone(), copy)
            });
            let overflow = cursor
                .queue_sequence()
                .or(copies.as_ref().map(|c| &c.sequence));
            let committed_key = log.add_sequence(cursor.sequence());
            let overflow_key = overflow.map(|sequence| log.add_sequence(sequence));
            Self {
                cursor,
                selector,
                copies,
                history,
                committed_key,
                overflow_key,
            }
        })
    }
}

/// The name and the logs of a topic.
pub(crate) struct TopicLogs {
    pub(crate) name: Arc<str>,
    pub(crate) log_id: u64,
    pub(crate) logs: Arc<[Arc<Log>]>,
    /// The weight of each partition, or nothing if the topic has no priorities.
    pub(crate) priority_weights: Box<[u32]>,
    /// The age above which no record is delivered, even if its log has not removed it yet.
    pub(crate) max_age: Option<Duration>,
    pub(crate) blocked_calls: BlockedCalls,
}

impl TopicLogs {
    pub(crate) fn is_durable(&self) -> bool {
        self.logs[0].external().is_some()
    }
}

/// What a member does with records that it has received.
pub(crate) enum Action {
    Ack,
    Fail(Failure),
    Release,
    Extend(Duration),
}

/// Consecutive records of one delivery that a consumer has [collected](Cursor::mark_collected).
#[derive(PartialEq)]
pub(crate) struct Collected {
    partition: u32,
    id: DeliveryId,
    len: u64,
}

/// A worker and its group. The worker itself does not refer to the group, which contains it.
#[derive(Clone)]
pub(crate) struct GroupWorker {
    pub(crate) group: Weak<GroupState>,
    pub(crate) worker: Arc<Worker>,
}

pub(crate) struct GroupState {
    pub(crate) name: Arc<str>,
    pub(crate) topic: Arc<TopicLogs>,
    pub(crate) settings: GroupSettings,
    pub(crate) membership: Arc<Membership>,
    pub(crate) dead_letters: DeadLetterQueue,
    /// Cancelled when the group is deleted.
    pub(crate) deleted: CancellationToken,
    partitions: Box<[GroupPartition]>,
    list: Weak<dyn GroupList>,
    this: Weak<Self>,
    paused: AtomicBool,
    /// Whether a deletion has fenced the windows and removed the gating sequences. It is locked
    /// before a window.
    is_detached: Mutex<bool>,
    /// The number of calls to [`save_offsets`](Self::save_offsets) that have started.
    saves: Mutex<u64>,
    awaited_topics: AwaitedTopics,
    /// The first record of each delivery that was dropped after a close had refused a publish.
    dropped_after_refusal: Mutex<BTreeSet<Position>>,
}

impl GroupState {
    /// Creates a group, which applies backpressure until it is deleted.
    pub(crate) fn new(
        name: Arc<str>,
        topic: Arc<TopicLogs>,
        settings: GroupSettings,
        runtime: Arc<Runtime>,
        list: Weak<dyn GroupList>,
        restored: RestoredGroup,
    ) -> Result<Arc<Self>, Error> {
        if settings.window.lease.is_some() {
            runtime.start_timer()?;
        }
        let store = settings.store.as_deref();
        let (mut stored, is_durable) = (restored.partitions.into_iter(), topic.is_durable());
        let is_committed = settings.start == StartAt::Committed;
        let start_of = |partition| {
            let prepare = |target| prepare_target(target, store, &name, &topic, partition);
            Ok(match stored.next() {
                // The user's own offset store takes precedence over the topic's storage.
                stored if is_committed && (store.is_some() || !is_durable) => {
                    let withheld = stored.map_or(Withheld::new(0), |(_, withheld)| withheld);
                    (prepare(StartAt::Committed)?, Some(withheld))
                }
                Some((offset, withheld)) => (StartAt::Offset(offset), Some(withheld)),
                None if is_committed => (StartAt::Earliest, None),
                None => {
                    check_start(settings.start, &topic.logs[partition as usize])?;
                    (prepare(settings.start)?, None)
                }
            })
        };
        let starts = (0..topic.logs.len() as u32)
            .map(start_of)
            .collect::<Result<Vec<_>, Error>>()?;
        let partitions: Box<[_]> = ((0..).zip(topic.logs.iter()).zip(starts))
            .map(|(log, target)| GroupPartition::new(&name, &settings, log, target))
            .collect();
        let cursors = partitions
            .iter()
            .map(|partition| partition.cursor.clone())
            .collect();
        let assignor = settings.assignor.unwrap_or_default();
        let assignor = settings.window.is_partition_order().then_some(assignor);
        let lease = settings.window.lease;
        let leased_logs = topic.logs.iter().filter(|_| lease.is_some());
        let waiters = leased_logs
            .map(|log| log.commit_waiters().clone())
            .collect();
        let membership = Membership::new(
            topic.name.clone(),
            name.clone(),
            cursors,
            waiters,
            assignor,
            lease,
            runtime,
        );
        for selector in partitions.iter().flat_map(|partition| &partition.selector) {
            selector
                .membership
                .get_or_init(|| Arc::downgrade(&membership));
        }
        Ok(Arc::new_cyclic(|this| Self {
            membership,
            dead_letters: DeadLetterQueue::new(
                settings.dead_letters.capacity,
                restored.dead_letters,
            ),
            deleted: CancellationToken::new(),
            paused: AtomicBool::new(false),
            is_detached: Mutex::new(false),
            saves: Mutex::default(),
            awaited_topics: AwaitedTopics::default(),
            dropped_after_refusal: Mutex::default(),
            name,
            topic,
            settings,
            partitions,
            list,
            this: this.clone(),
        }))
    }

    pub(crate) fn runtime(&self) -> &Arc<Runtime> {
        &self.membership.runtime
    }

    /// Returns the groups that run after this one, directly or not.
    fn stages(&self) -> Vec<Arc<Self>> {
        match self.list.upgrade() {
            Some(list) => list.downstream_of(self),
            None => Vec::new(),
        }
    }

    pub(crate) fn partitions(&self) -> Range<u32> {
        0..self.partitions.len() as u32
    }

    pub(crate) fn check_partition(&self, partition: u32) -> Result<(), Error> {
        self.partitions()
            .contains(&partition)
            .then_some(())
            .ok_or(Error::PartitionNotFound(partition))
    }

    pub(crate) fn log(&self, partition: u32) -> &Arc<Log> {
        &self.topic.logs[partition as usize]
    }

    pub(crate) fn cursor(&self, partition: u32) -> &Arc<Cursor> {
        &self.partitions[partition as usize].cursor
    }

    /// Returns `true` if records can leave the log before the group has committed them.
    pub(crate) fn is_lossy(&self) -> bool {
        self.log(0).is_lossy() || self.settings.window.drops_records()
    }

    /// Gives `reader` the group's copy of an overwritten record. Returns `false` if there is none.
    pub(crate) fn load_copy(&self, partition: u32, offset: u64, reader: &mut Reader) -> bool {
        let GroupPartition {
            copies, history, ..
        } = &self.partitions[partition as usize];
        if let Some(history) = history {
            return history.load(offset, reader) == Loaded::Copies;
        }
        let copy = copies.as_ref().and_then(|copies| copies.find(offset));
        copy.map(|copy| reader.set_copies(Some(copy))).is_some()
    }

    /// Returns the failure of storage that keeps the record at `offset` from
    /// being delivered.
    pub(crate) fn storage_error_at(&self, partition: u32, offset: u64) -> Option<StorageError> {
        self.partitions[partition as usize]
            .history
            .as_ref()?
            .error_at(offset)
    }

    /// Returns the failure that keeps the group from advancing in a partition.
    pub(crate) fn storage_error(&self, partition: u32) -> Option<StorageError> {
        let error = match self.log(partition).storage_failure() {
            // Such a group is read-only, because it can no longer store its offsets.
            Some(failure) if self.settings.is_stored() => Some(failure.clone()),
            _ => self.storage_error_at(partition, self.committed(partition)),
        };
        error.filter(|_| !self.deleted.is_cancelled())
    }

    /// Returns the failure that keeps the group, or an upstream group that it has caught up with,
    /// from advancing in a partition.
    pub(crate) fn blocking_storage_error(&self, partition: u32) -> Option<StorageError> {
        self.storage_error(partition).or_else(|| {
            let error = Cell::new(None);
            let has_failed = |upstream: &Self| {
                upstream
                    .storage_error(partition)
                    .map(|found| error.set(Some(found)))
                    .is_some()
            };
            self.is_stalled_by_upstream(partition, &has_failed)
                .then(|| error.take())?
        })
    }

    /// Tells a durable topic's storage about a change other than a commit.
    pub(crate) fn notify_storage(&self) {
        if self.topic.is_durable() {
            self.log(0).wake_commit_waiters();
        }
    }

    /// If the group filters or conflates, applies that to the new records of a partition, and
    /// returns the first offset that it has yet to filter, if there is one. It filters at most
    /// `budget` records, and subtracts their number.
    #[inline(always)]
    pub(crate) fn filter_new_records(
        &self,
        partition: u32,
        reader: &mut Reader,
        budget: &mut u64,
    ) -> Option<u64> {
        let selector = self.partitions[partition as usize].selector.as_ref()?;
        let apply = |effects| self.apply(partition, effects);
        let unfiltered = selector.filter_new_records(reader, self.trim(partition), budget, apply);
        Some(unfiltered).filter(|&end| end != u64::MAX)
    }

    /// If the group filters or conflates an external log, returns the end of the records that it
    /// has filtered. Such a group filters only a limited number ahead of its window.
    pub(crate) fn first_unfiltered(&self, partition: u32) -> Option<u64> {
        let selector = self.partitions[partition as usize].selector.as_ref()?;
        selector.history.as_ref()?;

        Some(
            selector
                .cursor
                .inspect(|progress| progress.unfiltered(u64::MAX).start),
        )
    }

    /// Carries out the check of a record whose filter or key function has failed, and ends its
    /// delivery. `reader` borrows the record. Returns `true` if it has failed and will be retried.
    #[cold]
    pub(crate) fn check_record(
        &self,
        Position { partition, offset }: Position,
        id: DeliveryId,
        check: Check,
        reader: &Reader,
    ) -> bool {
        let failure = match check {
            Check::Fail(message) => Failure::panicked(&message),
            Check::Reject(message) => Failure::panicked(&message).into_rejection(),
            Check::Repeat => {
                let selector = self.partitions[partition as usize].selector.as_ref();
                match selector
                    .expect("the group filters or conflates")
                    .repeat_filter(reader)
                {
                    FilterResult::Failed(message) => Failure::panicked(&message),
                    result => {
                        let is_accepted = result != FilterResult::Filtered;
                        self.update(partition, |progress| {
                            progress.pass_check(id, offset, is_accepted)
                        });
                        return false;
                    }
                }
            }
        };

        let action = Action::Fail(failure);
        let settled = self.settle(partition, id, offset..offset + 1, action, Some(reader));
        settled.is_ok_and(|settled| settled.exhausted.is_empty())
    }

    /// Returns `true` if the group has caught up with an upstream group that cannot advance,
    /// because `is_stuck` returns `true` for it or because its own upstream group cannot.
    pub(crate) fn is_stalled_by_upstream(
        &self,
        partition: u32,
        is_stuck: &dyn Fn(&Self) -> bool,
    ) -> bool {
        self.is_stalled_with(partition, is_stuck, &mut HashMap::new())
    }

    /// `known` has the result for each group that has been visited, because a graph can have
    /// exponentially many paths.
    fn is_stalled_with<'a>(
        &'a self,
        partition: u32,
        is_stuck: &dyn Fn(&Self) -> bool,
        known: &mut HashMap<&'a str, bool>,
    ) -> bool {
        self.settings.upstream.iter().any(|upstream| {
            let cannot_advance = known.get(&*upstream.name).copied().unwrap_or_else(|| {
                is_stuck(upstream) || upstream.is_stalled_with(partition, is_stuck, known)
            });
            known.insert(&upstream.name, cannot_advance);
            cannot_advance && self.committed(partition) >= upstream.committed(partition)
        })
    }

    /// Returns `true` if the group will receive no more records of a sealed partition, because an
    /// upstream group has no member left for it.
    pub(crate) fn has_abandoned_upstream(&self, partition: u32) -> bool {
        self.cursor(partition).has_upstream()
            && self.log(partition).ring().is_sealed()
            && self.is_stalled_by_upstream(partition, &|upstream| {
                upstream.membership.is_abandoned(partition)
                    || upstream.storage_error(partition).is_some()
            })
    }

    /// Returns `true` if the group will never receive another record of a partition, because it or
    /// an upstream group has no member left for it and can get none, or it is read-only or deleted.
    pub(crate) fn is_abandoned(&self, partition: u32) -> bool {
        self.membership.is_abandoned(partition)
            || self.has_abandoned_upstream(partition)
            || self
                .cursor(partition)
                .inspect(|progress| progress.window.is_deleted())
    }

    /// [Marks](Cursor::mark_collected) the records that a member has in flight. Returns `false` if
    /// there are none.
    pub(crate) fn mark_collected(&self, member: MemberId) -> bool {
        let mut has_records = false;

        for partition in self.partitions() {
            let cursor = self.cursor(partition);
            if cursor.inspect(|progress| progress.window.holders().any(|holder| holder == member)) {
                self.apply(partition, cursor.mark_collected(member));
                has_records = true;
            }
        }
        has_records
    }

    /// Returns what a member has in flight, or `None` if it has not collected all of that.
    pub(crate) fn collected_by(&self, member: MemberId) -> Option<Vec<Collected>> {
        let mut records = Vec::new();

        for partition in self.partitions() {
            let spans = self
                .cursor(partition)
                .inspect(|progress| progress.window.collected_by(member))?;
            records.extend(
                spans
                    .into_iter()
                    .map(|(id, len)| Collected { partition, id, len }),
            );
        }
        Some(records)
    }

    /// Returns `true` if the group has delivered all that it can of a partition which is not
    /// sealed, and commits no more until consumers settle the records that they have collected.
    pub(crate) fn waits_for_seal(&self, partition: u32) -> bool {
        let ring = self.log(partition).ring();
        let Some(collected_end) = self
            .cursor(partition)
            .inspect(|progress| progress.window.collected_end())
        else {
            return false;
        };

        let upstream_ends = self
            .settings
            .upstream
            .iter()
            .map(|group| group.committed(partition));
        !ring.is_sealed() && collected_end >= upstream_ends.fold(ring.end(), u64::min)
    }

    /// Returns `true` if the group will deliver no more records of a partition, unless a delivery
    /// fails.
    pub(crate) fn has_delivered_all(&self, partition: u32) -> bool {
        let cursor = self.cursor(partition);
        if cursor.inspect(|progress| progress.window.has_delivered_all()) {
            return true;
        }

        // A stage also ends where an upstream group has stopped for good.
        let has_stopped = |upstream: &Self| {
            upstream.is_abandoned(partition) || upstream.storage_error(partition).is_some()
        };
        self.settings.upstream.iter().any(|upstream| {
            has_stopped(upstream)
                && cursor.inspect(|progress| progress.window.first_undelivered())
                    >= upstream.committed(partition)
        })
    }

    /// Returns the start of the log after `reader` has failed to fetch a record, or `None` if the
    /// record is stored but cannot be read.
    ///
    /// A stage skips the record if it is withheld. Otherwise `reader` gets the group's copy of the
    /// record, or one from the external log. A group that keeps copies drops a record that has
    /// none.
    pub(crate) fn handle_lost(
        &self,
        partition: u32,
        offset: u64,
        reader: &mut Reader,
    ) -> Option<LogStart> {
        let (start, _) = self.log_bounds(partition);
        match self.cursor(partition).upstream_state(offset) {
            UpstreamState::Withheld(end) if offset >= start.offset => {
                self.update(partition, |progress| {
                    progress.skip(offset..end, SkipReason::Withheld)
                });
                return Some(start);
            }
            _ => {}
        }
        let needs_copy = self.settings.window.keeps_copies() && offset >= start.expired_end;
        let is_missing = match &self.partitions[partition as usize].history {
            Some(history) => match history.load(offset, reader) {
                Loaded::Unreadable => return None,
                loaded => loaded == Loaded::Removed,
            },
            None => needs_copy && !self.load_copy(partition, offset, reader),
        };
        if needs_copy && is_missing {
            self.update(partition, |progress| {
                progress.skip(offset..offset + 1, SkipReason::Dropped)
            });
        }
        Some(start)
    }

    /// Carries out the effects of a window operation.
    pub(crate) fn apply(&self, partition: u32, mut effects: Effects) {
        if effects.sequence_moved {
            let GroupPartition {
                copies, history, ..
            } = &self.partitions[partition as usize];
            copies.iter().for_each(|copies| copies.after_commit());
            if let Some(history) = history {
                effects.wake |= history.after_commit(self.committed(partition));
            }
            self.log(partition).after_commit();
        }
        // An expired lease always sets `wake`, so the membership has no work unless `wake` or
        // `timer` is set.
        if effects.wake || effects.timer.is_some() {
            self.membership.apply(partition, effects);
        }
    }

    /// Runs an operation on a partition's window, and then its effects.
    pub(crate) fn update<R>(
        &self,
        partition: u32,
        operation: impl FnOnce(&mut Progress) -> R,
    ) -> R {
        let (result, effects) = self.cursor(partition).update(operation);
        self.apply(partition, effects);
        result
    }

    /// Settles records under the lock, and dead-letters those that this exhausts. `reader` is the
    /// reader that is borrowing the records, if there is one.
    pub(crate) fn settle(
        &self,
        partition: u32,
        id: DeliveryId,
        offsets: Range<u64>,
        action: Action,
        reader: Option<&Reader>,
    ) -> Result<Settled, SettleErrorKind> {
        let outcome = match action {
            Action::Ack => Outcome::Ack,
            Action::Release => Outcome::Release,
            Action::Extend(by) => Outcome::Extend(by),
            Action::Fail(failure) => return self.fail(partition, id, offsets, failure, reader),
        };

        let moment = self.membership.moment(partition);
        let result = self.update(partition, |progress| {
            progress.window.settle(id, offsets, outcome, moment)
        });

        if matches!(outcome, Outcome::Release) {
            self.after_return(partition);
        }
        result
    }

    /// Does what [`settle`](Self::settle) does for records that have failed.
    #[cold]
    fn fail(
        &self,
        partition: u32,
        id: DeliveryId,
        offsets: Range<u64>,
        failure: Failure,
        reader: Option<&Reader>,
    ) -> Result<Settled, SettleErrorKind> {
        let first = offsets.start;
        let last = Position {
            partition,
            offset: offsets.end - 1,
        };
        let (outcome, member_to_stop) = self.outcome_of(&failure, id, last);

        let moment = self.membership.moment(partition);
        let mut receiver = None;
        let result = self.update(partition, |progress| {
            // A member cannot receive while its reader is in use, which a hook's publish must know.
            if reader.is_some() {
                receiver = progress.window.holder_of(id);
            }
            progress.window.settle(id, offsets, outcome, moment)
        });

        if let Some(member) = member_to_stop {
            self.stop_member(&member);
        }
        self.after_return(partition);

        match &result {
            Ok(Settled { exhausted, .. }) if !exhausted.is_empty() => {
                self.dead_letter(partition, exhausted, failure, moment.now, reader, receiver);
            }
            Ok(_) if matches!(outcome, Outcome::Nack(_)) => {
                trace::retry(self.membership.origin(partition), first, &failure);
                unwind::drop_contained(failure);
            }
            _ => unwind::drop_contained(failure),
        }
        result
    }

    /// Wakes the publishers whose wait can end because a record has been released or has failed.
    fn after_return(&self, partition: u32) {
        // A record that has left the log can be skipped now that it is no longer in flight. And if
        // only a blocked member can receive the record again, that may complete a deadlock.
        if self.is_lossy() || !self.topic.blocked_calls.is_empty() {
            self.log(partition).wake_commit_waiters();
        }
    }

    pub(crate) fn ack_through(
        &self,
        member: MemberId,
        position: Position,
    ) -> Result<(), SettleError> {
        let Position { partition, offset } = position;
        let ack = |partition| {
            let moment = self.membership.moment(partition);
            self.update(partition, |progress| {
                progress.window.ack_through(member, offset, moment)
            })
        };
        if self.partitions().contains(&partition) && ack(partition) {
            return Ok(());
        }
        Err(self.not_in_flight(position))
    }

    pub(crate) fn not_in_flight(&self, Position { partition, offset }: Position) -> SettleError {
        let state = self.partitions.get(partition as usize);
        let in_flight = state.and_then(|state| {
            state
                .cursor
                .inspect(|progress| progress.window.in_flight_bounds())
        });
        SettleError::NotInFlight {
            offset,
            group: self.name.clone(),
            in_flight,
        }
    }

    /// Builds and stores the dead letters of exhausted records, and commits those records. This
    /// must not unwind, because no other thread would finish them.
    ///
    /// `receiver` is the member that cannot receive until this returns, if there is one.
    pub(crate) fn dead_letter(
        &self,
        partition: u32,
        records: &[Exhausted],
        failure: Failure,
        failed_at: Timestamp,
        reader: Option<&Reader>,
        receiver: Option<MemberId>,
    ) {
        let (kind, error) = failure.into_parts();
        let log = self.log(partition);
        let mut own_reader = None;
        for &record in records {
            let reader = reader.unwrap_or_else(|| {
                let reader = own_reader.get_or_insert_with(|| Reader::new(log.ring().clone()));
                // If the record is gone, its dead letter has no payload.
                if reader.fetch(record.offset, 1).is_none()
                    && self.load_copy(partition, record.offset, reader)
                {
                    reader.fetch_with_copies(record.offset, 1);
                }
                reader
            });
            let details = Details {
                topic: self.topic.name.clone(),
                group: self.name.clone(),
                position: Position {
                    partition,
                    offset: record.offset,
                },
                timestamp: reader.timestamp(record.offset),
                attempts: record.attempts,
                kind,
                error: error.clone().into(),
                failed_at,
            };
            let held = HeldRecord {
                position: details.position,
                id: record.id,
            };
            let build = || self.settings.dead_letters.build(reader, details);
            let dead_letter = deadlock::while_building(self, held, receiver, build);
            // The dead letter is stored in the critical section that commits the record, so a
            // thread that sees the commit also finds the dead letter.
            let (is_stored, discarded) =
                self.update(partition, |progress| match progress.dead_letter(record) {
                    true => (true, self.dead_letters.push(dead_letter)),
                    false => (false, Some(dead_letter)),
                });
            drop(discarded);
            if is_stored {
                let origin = self.membership.origin(partition);
                trace::dead_letter(origin, record.offset, record.attempts, kind, &*error);
            }
        }
        if own_reader.is_some_and(|mut reader| reader.release()) {
            log.reclaim();
        }
        unwind::drop_contained(error);
    }

    /// Returns the start and the end of a partition's log. If the group is behind that start, the
    /// log's stats are updated first, so the caller may skip to it.
    pub(crate) fn log_bounds(&self, partition: u32) -> (LogStart, u64) {
        let log = self.log(partition);
        let (mut start, end) = log.bounds_for(self.cursor(partition).sequence());
        if self.committed(partition) < start.offset {
            log.count_dropped(start.offset);
            if let Some((offset, _)) = self.expire_copies(partition) {
                start.expired_end = start.expired_end.max(offset.min(start.offset));
            }
        }
        (start, end)
    }

    /// Returns the earliest timestamp that a record may have if it is delivered now.
    pub(crate) fn oldest_deliverable(&self) -> Timestamp {
        match self.topic.max_age {
            Some(max_age) => self.runtime().clock.now().saturating_sub(max_age),
            None => Timestamp::ZERO,
        }
    }

    /// Returns the end of the copies that are too old, and when the next copy will be.
    fn expire_copies(&self, partition: u32) -> Option<(u64, Timestamp)> {
        let copies = self.partitions[partition as usize].copies.as_ref()?;
        let max_age = self.log(partition).config().max_age?;
        let (end, next) = copies.find_time(self.runtime().clock.now().saturating_sub(max_age));
        Some((
            end,
            next.map_or(Timestamp::MAX, |time| expiry(time, max_age)),
        ))
    }

    /// Returns when the next record in a partition's log, or the next copy, becomes too old.
    pub(crate) fn next_expiry(&self, partition: u32) -> Timestamp {
        let in_log = self.log(partition).expire_now().until;
        self.expire_copies(partition)
            .map_or(in_log, |(_, time)| time.min(in_log))
    }

    pub(crate) fn committed(&self, partition: u32) -> u64 {
        self.cursor(partition).sequence().offset()
    }

    /// Skips the records that a partition's log has lost or that the overflow policy drops, and
    /// returns the end of that log.
    pub(crate) fn trim(&self, partition: u32) -> u64 {
        let (start, end) = self.log_bounds(partition);
        let horizon = if self.settings.window.drops_records() {
            end
        } else {
            start.offset
        };
        if self.is_lossy() && self.committed(partition) < horizon {
            self.update(partition, |progress| {
                progress.skip_to(start);
                progress.drop_overflow(end.min(self.cursor(partition).upstream_limit()));
            });
        }
        end
    }

    /// Runs `operation` on the window while the record at `target` cannot be overwritten. It
    /// receives the offset of that record, and the start and the end of the log.
    fn reposition<R>(
        &self,
        partition: u32,
        target: StartAt,
        operation: impl FnOnce(&mut Progress, u64, (u64, u64)) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.check_partition(partition)?;
        let reason = match self.settings.window.overflow {
            Some(Overflow::DropNewest(_)) => "a drop-newest group cannot seek",
            _ => "a drop-oldest group that filters or conflates cannot seek",
        };
        Error::require(!self.settings.window.keeps_copies(), "seek", reason)?;
        let store = self.settings.store.as_deref();
        let target = prepare_target(target, store, &self.name, &self.topic, partition)?;
        self.trim(partition);
        self.partitions[partition as usize]
            .history
            .iter()
            .for_each(|history| history.clear());
        let log = self.log(partition);
        let resolve = |start, end| resolve_target(target, log, start, end);
        let capacity = self.settings.target_capacity(log);
        let (result, effects) =
            log.with_retained(&self.name, capacity, resolve, |offset, bounds| {
                self.cursor(partition)
                    .update(|progress| match progress.window.is_deleted() {
                        true => Err(Error::Closed),
                        false => operation(progress, offset, bounds),
                    })
            });
        self.apply(partition, effects);
        result
    }

    pub(crate) fn seek(&self, partition: u32, target: StartAt) -> Result<u64, Error> {
        let offset = self.reposition(partition, target, |progress, offset, _| {
            progress.seek(offset, false);
            Ok(offset)
        })?;

        self.membership.start_poll_deadlines(partition);
        Ok(offset)
    }

    /// Fences all deliveries of a remote partition and continues at `offset`. Unless that is a
    /// seek, other processes have settled or will settle the records in between.
    #[cfg(feature = "jetstream")]
    pub(crate) fn restart(&self, partition: u32, offset: u64, is_seek: bool) {
        self.partitions[partition as usize]
            .history
            .iter()
            .for_each(|history| history.clear());
        self.update(partition, |progress| match is_seek {
            true => progress.seek(offset, false),
            false => progress.relocate(offset),
        });
        self.membership.start_poll_deadlines(partition);
    }

    pub(crate) fn commit(&self, partition: u32, expected: u64, new: u64) -> Result<bool, Error> {
        // Later stages would receive records that the upstream groups have not processed.
        let reason = "a group that runs after other groups can only seek";
        Error::require(self.settings.upstream.is_empty(), "commit", reason)?;

        let target = StartAt::Offset(new);
        let has_moved = self.reposition(partition, target, |progress, clamped, (start, end)| {
            if progress.window.committed() != expected {
                return Ok(false);
            }
            if clamped != new {
                return Err(Error::OffsetOutOfRange {
                    offset: new,
                    valid: start..=end,
                });
            }
            progress.seek(new, true);
            Ok(true)
        })?;

        if has_moved {
            self.membership.start_poll_deadlines(partition);
        }
        Ok(has_moved)
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Relaxed);
        for partition in self.partitions() {
            // Reading the flag under each lock makes concurrent calls agree on the final state.
            self.update(partition, |progress| {
                progress.window.set_paused(self.paused.load(Relaxed))
            });
        }
    }

    /// Returns a condition for a wait. It holds when the group has committed everything below `end`
    /// in a partition, or is deleted, or `give_up` returns `true`. `give_up` is checked again when
    /// a member joins, stops or leaves.
    pub(crate) fn has_committed(
        &self,
        partition: u32,
        end: u64,
        give_up: impl Fn() -> bool,
    ) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
        let (sequence, mut registration) = (self.cursor(partition).sequence(), None);
        move |waker| {
            self.log(partition)
                .check_commits(&mut registration, waker, |synchronize| {
                    // The log knows when its own records expire, but not when the group's copies
                    // do.
                    let next_expiry = self.next_expiry(partition);
                    self.trim(partition);
                    let committed = if synchronize {
                        sequence.synchronize()
                    } else {
                        sequence.offset()
                    };
                    let is_done = committed >= end || self.deleted.is_cancelled() || give_up();
                    is_done.then_some(()).ok_or(Sleep::until(next_expiry))
                })
        }
    }

    /// If the group will be deleted when `member` leaves, makes it receive nothing from `ends` on.
    pub(crate) fn seal_for_last_member(&self, member: &Member, ends: &[u64]) {
        if self.settings.ephemeral && self.membership.close_if_empty(Some(member.id)) {
            self.seal(ends);
        }
    }

    /// Makes a member acquire no more records. It can still settle those that it has.
    pub(crate) fn stop_member(&self, member: &Member) {
        self.membership.stop(member);
        self.topic
            .logs
            .iter()
            .for_each(|log| log.wake_commit_waiters());
    }

    /// Removes a worker and releases the records that it has in flight.
    pub(crate) fn leave(self: &Arc<Self>, worker: &Arc<Worker>) {
        self.stop_member(&worker.member);
        for partition in self
            .partitions()
            .filter(|&partition| worker.covers(partition))
        {
            self.update(partition, |progress| {
                progress.window.leave(worker.member.id)
            });
        }
        worker.set_waker(None);
        if self.membership.remove(worker) {
            self.delete_if_unused();
            worker.member.finished.cancel();
            // A close waits for a stopped consumer until it has left.
            self.topic
                .logs
                .iter()
                .for_each(|log| log.wake_commit_waiters());
        }
    }

    /// Records that a call that adds a member has succeeded. Until then, an ephemeral group
    /// outlives a member that leaves, so that the caller can try again after a failure.
    pub(crate) fn confirm_join(self: &Arc<Self>) {
        self.membership.confirm_join();

        // A push member is already running, and may have left in the meantime.
        self.delete_if_unused();
    }

    /// Deletes an ephemeral group whose last member has left.
    fn delete_if_unused(self: &Arc<Self>) {
        if self.settings.ephemeral && self.membership.close_if_empty(None) && !self.is_kept() {
            self.list.upgrade().inspect(|list| list.delete_group(self));
        }
    }

    /// Returns `true` if the group is ephemeral and will deliver nothing more. Only a handler that
    /// has not returned keeps it from being deleted.
    pub(crate) fn has_ended(&self) -> bool {
        self.settings.ephemeral && self.membership.has_ended()
    }

    /// Returns `true` if a close has left records behind, which must stay readable, or may yet.
    fn is_kept(&self) -> bool {
        if self.membership.outlives_members() {
            return true;
        }

        self.membership.has_drain_ended()
            && self
                .partitions()
                .any(|partition| self.partition_stats(partition).unacked > 0)
    }

    /// Tells the members that the partitions end permanently at these offsets.
    pub(crate) fn seal(&self, ends: &[u64]) {
        for (partition, &end) in (0..).zip(ends) {
            self.update(partition, |progress| progress.seal(end));
        }
        self.membership.close(false);
        // If the group has no members, its downstream groups can now finish.
        self.topic
            .logs
            .iter()
            .for_each(|log| log.wake_commit_waiters());
    }

    /// Fences all deliveries and refuses every later change of the offsets and the dead letters,
    /// because it would not be stored. The unsettled records stay readable.
    pub(crate) fn make_read_only(&self) {
        self.dead_letters.make_read_only();

        for partition in self.partitions() {
            let end = self.trim(partition);
            self.update(partition, |progress| progress.delete(end));

            // A drain must stop waiting for the group.
            self.log(partition).wake_commit_waiters();
        }
    }

    /// Fences all deliveries, stops the members and removes the gating sequences.
    pub(crate) fn delete(&self) {
        // The final stats must not count lost records as unacknowledged.
        for partition in self.partitions() {
            self.trim(partition);
        }
        self.finish_delete();
    }

    /// Completes a deletion, which another call may have begun and may still be running.
    ///
    /// That call may be blocked in user code, or may have made this one from there. So this does
    /// the remaining steps instead of waiting. Each step runs user code only the first time, which
    /// bounds the recursion.
    pub(crate) fn finish_delete(&self) {
        let effects = self.detach_from_logs();
        if !self.deleted.is_cancelled() {
            self.deleted.cancel();
        }
        self.membership.close(true);

        // Only the call that has detached the group has effects, and frees its records.
        for ((partition, state), effects) in (0..).zip(&self.partitions).zip(effects) {
            self.apply(partition, effects);
            self.log(partition).reclaim();
            self.log(partition).wake_commit_waiters();
            state.copies.iter().for_each(|copies| copies.clear());
            state.history.iter().for_each(|history| history.clear());
        }
    }

    /// Fences all deliveries and removes the gating sequences, without running user code. Returns
    /// the effects for each partition, or nothing if an earlier call has done this.
    fn detach_from_logs(&self) -> Vec<Effects> {
        let mut is_detached = self.is_detached.lock();
        if std::mem::replace(&mut *is_detached, true) {
            return Vec::new();
        }

        let mut all_effects = Vec::new();
        for (state, log) in self.partitions.iter().zip(self.topic.logs.iter()) {
            let end = log.ring().end();
            let ((), effects) = state.cursor.update(|progress| progress.delete(end));
            all_effects.push(effects);

            log.remove_group(iter::once(state.committed_key).chain(state.overflow_key));
        }
        all_effects
    }

    /// Writes the committed offsets to the group's store, if it has one.
    pub(crate) fn save_offsets(&self) -> Result<(), Error> {
        let Some(store) = &self.settings.store else {
            return Ok(());
        };
        *self.saves.lock() += 1;
        self.partitions().try_for_each(|partition| {
            let key = OffsetKey::new(&*self.name, &*self.topic.name, partition);
            loop {
                let saves = *self.saves.lock();
                let offset = self.committed(partition);
                call_store(|| {
                    store.save(
                        &key,
                        StoredOffset {
                            log_id: self.topic.log_id,
                            offset,
                        },
                    )
                })?;
                // If another call has started meanwhile, this write may have replaced a newer one.
                if *self.saves.lock() == saves || self.committed(partition) == offset {
                    return Ok(());
                }
            }
        })
    }

    pub(crate) fn delivery_state(&self, position: Position) -> Result<DeliveryState, Error> {
        let Position { partition, offset } = position;
        self.check_partition(partition)?;
        let end = self.trim(partition);
        if offset >= end {
            let valid = self.log(partition).bounds().0.offset..=end;
            return Err(Error::OffsetOutOfRange { offset, valid });
        }
        let state = self
            .cursor(partition)
            .inspect(|progress| progress.delivery_state(offset));
        let is_dead = || {
            self.dead_letters
                .snapshot()
                .iter()
                .any(|d| d.position() == position)
        };
        Ok(
            if matches!(state, DeliveryState::Acked | DeliveryState::Passed) && is_dead() {
                DeliveryState::DeadLettered
            } else {
                state
            },
        )
    }

    pub(crate) fn diagnose(&self, partition: u32) -> Result<Diagnosis, Error> {
        self.check_partition(partition)?;
        let end = self.trim(partition);
        let cursor = self.cursor(partition);
        let (mut diagnosis, id) = cursor.inspect(|progress| progress.diagnose(end));
        diagnosis.storage_error = self.storage_error(partition);
        diagnosis.status = match diagnosis.storage_error {
            Some(_) => PartitionStatus::StorageFailed,
            None => cursor.refine_status(diagnosis.status, diagnosis.offset),
        };
        let member = self
            .membership
            .members()
            .into_iter()
            .find(|member| Some(member.id) == id);
        Ok(Diagnosis {
            member: member.map(|member| member.name.clone()),
            ..diagnosis
        })
    }

    pub(crate) fn partition_stats(&self, partition: u32) -> GroupPartitionStats {
        let (end, now) = (self.trim(partition), self.runtime().clock.now());
        self.cursor(partition)
            .inspect(|progress| progress.stats(end, now))
    }

    /// Returns the timestamp of a record, or of a later one if it has been overwritten.
    #[cfg(feature = "metrics")]
    pub(crate) fn timestamp(&self, partition: u32, offset: u64) -> Option<Timestamp> {
        let (log, copies) = (
            self.log(partition),
            &self.partitions[partition as usize].copies,
        );
        let ring = log.ring();
        match (
            copies.as_ref().and_then(|copies| copies.find(offset)),
            log.external(),
        ) {
            (Some(copy), _) => copy.timestamp(offset),
            (_, Some(external)) if offset < ring.start(ring.end()) => {
                external.source.timestamp(offset)
            }
            _ => ring.find_time(offset, Timestamp::ZERO).1,
        }
    }

    pub(crate) fn stats(&self) -> GroupStats {
        let partitions: Vec<_> = self.partitions().map(|p| self.partition_stats(p)).collect();
        let mut counters = Counters::default();
        partitions
            .iter()
            .for_each(|partition| counters += partition.counters);
        let (dead_letters, dead_letters_evicted) = self.dead_letters.counts();
        GroupStats {
            topic: self.topic.name.to_string(),
            name: self.name.to_string(),
            counters,
            lag: partitions.iter().map(|partition| partition.lag).sum(),
            unacked: partitions.iter().map(|partition| partition.unacked).sum(),
            queued: partitions.iter().map(|p| p.unacked - p.in_flight).sum(),
            dead_letters,
            dead_letters_evicted,
            paused: self.paused.load(Relaxed),
            members: self.membership.stats(),
            partitions,
        }
    }
}

fn call_store<R>(call: impl FnOnce() -> Result<R, StoreError>) -> Result<R, Error> {
    let result = unwind::contain_with_message(call)
        .unwrap_or_else(|message| Err(format!("the store panicked: {message}").into()));
    result.map_err(|error| Error::OffsetStore(error.into()))
}

/// Rejects a start beyond the end of the log. Unlike a seek, the creation of a group has no result
/// that would show that it receives earlier records than it has asked for.
fn check_start(start: StartAt, log: &Log) -> Result<(), Error> {
    match start {
        StartAt::Offset(offset) if offset > log.ring().end() => {
            let (start, end) = log.bounds();
            Err(Error::OffsetOutOfRange {
                offset,
                valid: start.offset..=end,
            })
        }
        _ => Ok(()),
    }
}

/// Validates a start or seek target, and replaces `Committed` with what the store has.
fn prepare_target(
    target: StartAt,
    store: Option<&dyn OffsetStore>,
    group: &str,
    topic: &TopicLogs,
    partition: u32,
) -> Result<StartAt, Error> {
    match (target, store) {
        (StartAt::Time(_), _) if !topic.logs[0].config().timestamps => Err(Error::invalid(
            "start",
            "`StartAt::Time` needs a topic with timestamps",
        )),
        // This search reads from disk and can fail, so it cannot run while the log is retained.
        (StartAt::Time(time), _) if topic.is_durable() => Ok(StartAt::Offset(
            topic.logs[partition as usize].find_time(time)?,
        )),
        (StartAt::Committed, None) => Err(Error::invalid(
            "start",
            "`StartAt::Committed` needs an offset store",
        )),
        (StartAt::Committed, Some(store)) => {
            let stored =
                call_store(|| store.load(&OffsetKey::new(group, &*topic.name, partition)))?;
            let stored = stored.filter(|stored| stored.log_id == topic.log_id);
            Ok(stored.map_or(StartAt::Earliest, |stored| StartAt::Offset(stored.offset)))
        }
        _ => Ok(target),
    }
}

/// Returns the offset of a prepared target in a log that retains `start..end`.
fn resolve_target(target: StartAt, log: &Log, start: u64, end: u64) -> u64 {
    let offset = match target {
        StartAt::Earliest | StartAt::Committed => start,
        StartAt::Latest => end,
        StartAt::Offset(offset) => offset,
        StartAt::LastN(count) => end.saturating_sub(count),
        StartAt::Time(time) => log.ring().find_time(start, time).0,
    };
    offset.clamp(start, end)
}

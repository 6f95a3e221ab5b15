//! The publish path that topics, outputs and producers share.

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::context::Context;
use super::outputs::OutputEdge;
use super::topic_state::TopicState;
use crate::broker::partitioner::{Partitioner, RecordKey, xxh3_partition};
use crate::driver::caller;
use crate::driver::push::{current_member, current_worker, running_worker};
use crate::executor::Runtime;
use crate::group::deadlock::{self, Awaited, Blocked, BlockedCall, Hold};
use crate::group::{HashKeys, Member, SuspendedLeases};
use crate::log::{AppendError, Deadlock, Log, NewRecord, Obstacle, Pending};
use crate::ring::{Permit, Reader, ValueBatch, Values};
use crate::source::KeyHashes;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind::{self, ContainedArc};
use crate::time::Timestamp;
use crate::trace;
use crate::types::Position;
use crate::types::policy::WhenFull;
use crate::types::publish_error::{PublishError, PublishErrorKind};
use crate::types::refusal::{Backpressure, Closed};
use crate::wait::{CancellationToken, Wait};

/// Returns `true` if this thread is running a dead-letter hook, or a handler of this broker.
pub(super) fn is_in_handler(runtime: &Arc<Runtime>) -> bool {
    deadlock::is_building_dead_letter() || current_member(runtime).is_some()
}

/// Returns `true` if the caller is processing a record, and may therefore publish while the broker
/// drains. `waker` is present if the publish is async.
pub(super) fn is_processing(context: &Context, waker: Option<&Waker>) -> bool {
    is_in_handler(&context.runtime)
        || (context.closing.is_cancelled() && context.consumers.caller_has_records(waker))
}

/// Extracts a value's key and passes it to [`partition_of`].
pub(super) type RouteByKey<T> =
    dyn Fn(&T, Option<&dyn Partitioner>, u32) -> Option<u32> + Send + Sync;

/// Returns a 128-bit hash of a value's key, or `None` if the value has no key.
pub(super) type DigestKey<T> = dyn Fn(&T) -> Option<u128> + Send + Sync;

/// Returns the weight of a value, which must have the topic's payload type.
pub(super) type Weigher = dyn Fn(&dyn Any) -> u64 + Send + Sync;

/// Returns the partition of a key. Without a partitioner this uses the default hash, which can
/// then be inlined for the key's type.
#[inline(always)]
pub(super) fn partition_of(
    key: &(impl RecordKey + ?Sized),
    partitioner: Option<&dyn Partitioner>,
    partitions: u32,
) -> Option<u32> {
    key.with_bytes(|key| match partitioner {
        Some(partitioner) => partitioner.for_key(key?, partitions),
        None => Some(xxh3_partition(key?, partitions)),
    })
}

/// Chooses the partition of a value.
pub(super) struct Router<T> {
    pub(super) partitions: u32,
    /// The level function if the topic has priorities, and otherwise `key`.
    pub(super) route: Option<ContainedArc<RouteByKey<T>>>,
    pub(super) key: Option<ContainedArc<RouteByKey<T>>>,
    pub(super) key_digest: Option<ContainedArc<DigestKey<T>>>,
    pub(super) partitioner: ContainedArc<dyn Partitioner>,
    /// Whether the user has chosen the partitioner. If not, it is a `KeyHash`.
    pub(super) has_custom_partitioner: bool,
}

impl<T> Router<T> {
    /// Returns the value's partition, if that depends only on the value.
    #[inline(always)]
    pub(super) fn by_key(&self, value: &T) -> Option<u32> {
        if self.partitions == 1 {
            return Some(0);
        }
        self.route.as_ref()?(
            value,
            self.has_custom_partitioner.then(|| &*self.partitioner),
            self.partitions,
        )
    }

    /// Returns the value with its partition. Taking it by value lets it stay in registers when
    /// there is one partition, because only the other branch needs its address.
    #[inline(always)]
    pub(super) fn route_owned(&self, value: T) -> (u32, T) {
        if self.partitions == 1 {
            return (0, value);
        }
        let value = std::convert::identity(value);
        (self.route(&value), value)
    }

    #[inline(always)]
    pub(super) fn route(&self, value: &T) -> u32 {
        self.by_key(value)
            .unwrap_or_else(|| self.partitioner.without_key(self.partitions))
    }

    /// Returns the partition of the first of `len` values, and how many values may go with it.
    #[inline(always)]
    pub(super) fn route_batch(&self, first: &T, len: u64) -> (u32, u64) {
        (
            self.route(first),
            if self.partitions == 1 { len } else { 1 },
        )
    }
}

impl<T: 'static> Router<T> {
    /// Returns the function that key order needs, if the topic has keys.
    pub(super) fn hash_keys(&self) -> Option<Arc<HashKeys>> {
        let key = self.key.clone()?;
        Some(Arc::new(move |reader: &Reader, keys: &mut KeyHashes| {
            let records = reader
                .records::<T>()
                .expect("the window has fetched records");
            let key = &*key;
            let offsets = records.offsets();
            keys.first_offset = offsets.start;
            keys.hashes
                .resize((offsets.end - offsets.start) as usize, 0);

            let mut hashed = 0;
            let result = unwind::contain_with_message(|| {
                for (offset, hash) in offsets.zip(&mut keys.hashes) {
                    let (value, _) = records.get(offset).expect("the record is borrowed");
                    // A record without a key gets a hash that no other record has.
                    *hash = key(value, None, u32::MAX).map_or((1 << 32) + offset, u64::from);
                    hashed += 1;
                }
            });
            keys.hashes.truncate(hashed);
            keys.failure = result.err().map(Arc::from);
        }))
    }
}

impl<T> Clone for Router<T> {
    fn clone(&self) -> Self {
        Self {
            route: self.route.clone(),
            key: self.key.clone(),
            key_digest: self.key_digest.clone(),
            partitioner: self.partitioner.clone(),
            ..*self
        }
    }
}

/// Claims slots in a partition and writes values to them.
pub(super) trait Writer<T> {
    /// Whether this is the writer of a single-producer topic.
    const SINGLE: bool;

    /// Does what [`Ring::push`](crate::ring::Ring::push) does. `log` is the partition's log.
    fn push(
        &mut self,
        position: (u32, &Log),
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
        permit: Option<&Permit>,
    ) -> Option<u64>;

    /// Prepares for the next push, after the consumers have been woken for this one.
    #[inline(always)]
    fn prepare_next(&mut self, _position: (u32, &Log)) {}
}

pub(super) struct MultiWriter;

impl<T: 'static> Writer<T> for MultiWriter {
    const SINGLE: bool = false;

    #[inline(always)]
    fn push(
        &mut self,
        (_, log): (u32, &Log),
        values: &mut impl Values<T>,
        max: u64,
        timestamp: Option<Timestamp>,
        permit: Option<&Permit>,
    ) -> Option<u64> {
        log.ring().push(values, max, timestamp, permit)
    }
}

/// Values of which a writer is to publish up to `max` to one partition.
pub(super) struct PendingValues<'a, T, W: ?Sized, V> {
    writer: &'a mut W,
    position: (u32, &'a Log),
    values: &'a mut V,
    max: u64,
    payload: PhantomData<T>,
}

impl<'a, T, W: ?Sized, V> PendingValues<'a, T, W, V> {
    #[inline]
    pub(super) fn new(
        writer: &'a mut W,
        position: (u32, &'a Log),
        values: &'a mut V,
        max: u64,
    ) -> Self {
        Self {
            writer,
            position,
            values,
            max,
            payload: PhantomData,
        }
    }
}

impl<T: 'static, W: Writer<T> + ?Sized, V: Values<T>> Pending for PendingValues<'_, T, W, V> {
    fn value(&mut self) -> Option<&dyn Any> {
        Some(self.values.first())
    }

    #[inline(always)]
    fn push(&mut self, timestamp: Option<Timestamp>, permit: Option<&Permit>) -> Option<u64> {
        self.writer
            .push(self.position, self.values, self.max, timestamp, permit)
    }
}

/// Unregisters a blocked call before each push, because the push may succeed.
struct UnblockOnPush<'a> {
    pending: &'a mut dyn Pending,
    blocked: &'a Cell<Option<Blocked>>,
}

impl Pending for UnblockOnPush<'_> {
    fn value(&mut self) -> Option<&dyn Any> {
        self.pending.value()
    }

    fn push(&mut self, timestamp: Option<Timestamp>, permit: Option<&Permit>) -> Option<u64> {
        self.blocked.set(None);
        self.pending.push(timestamp, permit)
    }
}

/// The reason why a publish failed. It is small, so that returning it costs a success nothing.
#[derive(Clone, Copy)]
pub(super) enum ErrorCode {
    Full(Obstacle),
    TooLarge,
    OutOfMemory,
    Closed,
    Cancelled,
    WouldDeadlock,
    PartitionNotFound,
    SingleProducer,
    DelayQueueFull,
    DelayNotDurable,
    Spawn,
}

/// A topic, and the rules under which one handle waits for it.
#[derive(Clone)]
pub(super) struct Publisher {
    pub(super) state: Arc<TopicState>,
    // These three are copied from `state` to save loads on each publish.
    logs: Arc<[Arc<Log>]>,
    single_producer: bool,
    closing: CancellationToken,
    pub(super) weigher: Option<ContainedArc<Weigher>>,
    pub(super) token: Option<CancellationToken>,
    /// Set if the handle is an [output](crate::Group::output).
    pub(super) stage: Option<Arc<OutputEdge>>,
}

impl Publisher {
    pub(super) fn new(state: Arc<TopicState>, weigher: Option<ContainedArc<Weigher>>) -> Self {
        let (logs, closing) = (state.topic.logs.clone(), state.context.closing.clone());
        Self {
            logs,
            single_producer: state.single_producer,
            closing,
            state,
            weigher,
            token: None,
            stage: None,
        }
    }

    /// Returns the weight of a value if the topic has a byte limit. A panic in the weigher makes
    /// the value heavier than any limit, so that the publish returns it.
    #[inline(always)]
    pub(super) fn weigh(&self, value: &dyn Any) -> Option<u64> {
        self.weigher
            .as_ref()
            .map(|weigher| unwind::contain(|| weigher(value)).unwrap_or(u64::MAX))
    }

    /// Publishes one value. The common case is tried inline, where the value can stay in registers,
    /// which saves more than a third of the instructions.
    #[inline(always)]
    pub(super) fn publish<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        partition: u32,
        mut value: T,
        timeout: Duration,
    ) -> Result<Position, PublishError<T>> {
        let is_open = (W::SINGLE || !self.single_producer) && !self.closing.is_cancelled();
        if let Some(log) = self
            .logs
            .get(partition as usize)
            .filter(|log| is_open && log.has_fast_append())
        {
            let mut pending = Some(value);
            if let Some(offset) = writer.push((partition, log), &mut pending, 1, None, None) {
                log.wake_consumers();
                writer.prepare_next((partition, log));
                unwind::drop_contained(pending);
                return Ok(Position { partition, offset });
            }
            value = pending.expect("a failed push does not take the value");
        }
        self.publish_general(writer, partition, value, timeout)
    }

    #[inline(never)]
    fn publish_general<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        partition: u32,
        value: T,
        timeout: Duration,
    ) -> Result<Position, PublishError<T>> {
        let weight = self.weigh(&value);
        let mut value = Some(value);
        let result = self.append(W::SINGLE, partition, weight, timeout, |log| {
            PendingValues::new(writer, (partition, log), &mut value, 1)
        });
        match result {
            Ok(offset) => {
                // The option now holds the value that the new one has displaced, if any.
                unwind::drop_contained(value);
                Ok(Position { partition, offset })
            }
            Err(kind) => {
                let value = value.expect("a failed publish does not take the value");
                Err(self
                    .error(kind, partition, weight, timeout)
                    .with_value(value))
            }
        }
    }

    #[inline(always)]
    pub(super) fn publish_batch<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        router: &Router<T>,
        values: &mut Vec<T>,
    ) -> Result<(), PublishError<()>> {
        let mut values = ValueBatch::new(values);
        while let Some((first, len)) = values.peek() {
            let weight = self.weigh(first);
            let (partition, max) = router.route_batch(first, weight.map_or(len, |_| 1));
            let result = self.append(W::SINGLE, partition, weight, Duration::MAX, |log| {
                PendingValues::new(&mut *writer, (partition, log), &mut values, max)
            });
            result.map_err(|kind| {
                self.error(kind, partition, weight, Duration::MAX)
                    .with_value(())
            })?;
        }
        Ok(())
    }

    /// Adds a value to the topic's delay queue.
    pub(super) fn publish_at<T: Send + 'static>(
        &self,
        partition: u32,
        value: T,
        due: Timestamp,
    ) -> Result<(), PublishError<T>> {
        let weight = self.weigh(&value);
        let mut value = Some(value);
        let result = self.open_log(false, partition, None).and_then(|log| {
            if log.is_too_large(weight) {
                return Err(ErrorCode::TooLarge);
            } else if log.external().is_some() {
                return Err(ErrorCode::DelayNotDurable);
            }
            let queue = self.state.start_delay_queue(size_of::<T>())?;
            queue.insert(
                (partition, due),
                &mut value,
                weight,
                self.state.delay_capacity,
            )
        });
        result.map_err(|mut kind| {
            if matches!(kind, ErrorCode::Closed) {
                let member = current_member(&self.state.context.runtime);
                kind = self.on_append_error(
                    AppendError::Sealed,
                    Obstacle::Capacity,
                    member.as_deref(),
                );
            }
            let value = value.expect("a failed publish does not take the value");
            self.error(kind, partition, weight, Duration::ZERO)
                .with_value(value)
        })
    }

    /// Pushes what `pending` returns for the partition's log until that succeeds, waiting for
    /// capacity for at most `timeout`. `weight` is the result of [`weigh`](Self::weigh).
    #[inline(always)]
    pub(super) fn append<'a, P: Pending>(
        &'a self,
        is_single_writer: bool,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
        pending: impl FnOnce(&'a Log) -> P,
    ) -> Result<u64, ErrorCode> {
        let log = self.open_log(is_single_writer, partition, None)?;
        let timestamp = log.before_append();
        let mut pending = pending(log);
        let pushed = if weight.is_none() {
            pending.push(timestamp, None)
        } else {
            None
        };
        let offset = match pushed {
            Some(offset) => offset,
            None => self.append_slow(partition, weight, timeout, timestamp, &mut pending)?,
        };
        log.wake_consumers();
        log.reclaim();
        Ok(offset)
    }

    /// Returns a partition's log if the caller may publish to it. `waker` is present if the publish
    /// is async.
    #[inline(always)]
    pub(super) fn open_log(
        &self,
        is_single_writer: bool,
        partition: u32,
        waker: Option<&Waker>,
    ) -> Result<&Log, ErrorCode> {
        let log = self
            .logs
            .get(partition as usize)
            .ok_or(ErrorCode::PartitionNotFound)?;
        if !is_single_writer && self.single_producer {
            return Err(ErrorCode::SingleProducer);
        }
        if self.closing.is_cancelled() && !self.may_publish_while_closing(waker) {
            return Err(ErrorCode::Closed);
        }
        Ok(log)
    }

    #[cold]
    fn may_publish_while_closing(&self, waker: Option<&Waker>) -> bool {
        self.stage.is_some() || is_processing(&self.state.context, waker)
    }

    /// Returns `true` if the start of a close has ended the wait of a pull consumer, which must
    /// continue to wait. Until then, the broker does not look for consumers that have no lease.
    pub(super) fn must_wait_again(&self, error: AppendError, waker: Option<&Waker>) -> bool {
        let is_cancelled = self
            .token
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled);
        error == AppendError::Cancelled
            && !is_cancelled
            && self.stage.is_none()
            && !is_in_handler(&self.state.context.runtime)
            && self.may_publish_while_closing(waker)
    }

    /// Suspends the leases of the records that the caller is processing, for a wait for capacity.
    pub(super) fn suspend_leases(&self, waker: Option<&Waker>) -> SuspendedLeases {
        let output = self.stage.as_ref().and_then(|stage| stage.group.upgrade());
        let topic = Backpressure::new(&self.state);
        self.state
            .context
            .consumers
            .suspend_leases(running_worker(), waker, output, &topic)
    }

    /// Returns how long a call with this timeout may wait for capacity.
    fn max_wait(&self, log: &Log, timeout: Duration) -> Duration {
        match log.config().when_full {
            // Only the storage's writer can free the capacity of a durable topic.
            _ if !self.state.backend.prepare_to_block() => Duration::ZERO,
            WhenFull::Block(limit) if self.stage.is_none() => timeout.min(limit),
            _ => timeout,
        }
    }

    /// Returns the settings of a wait for capacity, or `None` if the call may not wait. `member` is
    /// the member whose handler is publishing, if any.
    pub(super) fn wait<'a>(
        &'a self,
        log: &Log,
        timeout: Duration,
        member: Option<&'a Member>,
        waker: Option<&Waker>,
    ) -> Option<Wait<'a>> {
        let max_wait = Some(self.max_wait(log, timeout)).filter(|wait| !wait.is_zero())?;
        let stop = match &self.stage {
            Some(stage) => Some(&stage.group_deleted),
            None => (!self.may_publish_while_closing(waker)).then_some(&self.closing),
        };
        let tokens = [
            self.token.as_ref(),
            stop,
            member.map(|member| &member.stopping),
        ];
        Some(Wait {
            tokens,
            ..self.state.context.runtime.wait(max_wait)
        })
    }

    /// Reports that a publish begins to wait for capacity.
    pub(super) fn trace_blocked(&self, partition: u32, obstacle: Obstacle) {
        trace::publisher_blocked(&self.state.topic.name, partition, || {
            let group = self.logs[partition as usize].gating_group(obstacle);
            group.map(|group| (group.name, group.status))
        });
    }

    #[cold]
    fn append_slow(
        &self,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
        timestamp: Option<Timestamp>,
        pending: &mut dyn Pending,
    ) -> Result<u64, ErrorCode> {
        let (log, runtime) = (&self.logs[partition as usize], &self.state.context.runtime);
        let worker = current_worker(runtime);
        let member = worker.as_ref().map(|worker| &*worker.member);

        // A close can make a consumer wait twice. Both waits share one suspension and one deadline.
        let leases = OnceCell::new();
        let deadline = OnceCell::new();
        let wait = |obstacle| {
            let wait = self.wait(log, timeout, member, None)?;
            self.trace_blocked(partition, obstacle);
            leases.get_or_init(|| self.suspend_leases(None));
            Some(Wait {
                deadline: *deadline.get_or_init(|| wait.deadline),
                ..wait
            })
        };

        let blocked = Cell::new(None);
        let mut pending = UnblockOnPush {
            pending,
            blocked: &blocked,
        };
        let check_deadlock = |record: &NewRecord<'_>| {
            let awaited = Awaited::Capacity {
                weight,
                queue: record.needed_queue,
            };
            let register = || {
                let holds = Hold::of_thread(running_worker());
                self.register_blocked(partition, awaited, timeout, holds)
            };
            let current = blocked.take().filter(|call| call.awaited() == awaited);
            let Some(call) = current.or_else(register) else {
                return Deadlock::No;
            };

            let deadlock = call.check();
            blocked.set(Some(call));
            deadlock
        };

        let mut record = NewRecord::new(&mut pending, timestamp, weight);
        let mut result = log.append_slow(&mut record, wait, check_deadlock);
        if result.is_err_and(|error| self.must_wait_again(error, None)) {
            result = log.append_slow(&mut record, wait, check_deadlock);
        }
        result.map_err(|error| self.on_append_error(error, record.obstacle, member))
    }

    /// Registers a call that waits for capacity, if it has `holds` and so could deadlock.
    pub(super) fn register_blocked(
        &self,
        partition: u32,
        awaited: Awaited,
        timeout: Duration,
        holds: Vec<Hold>,
    ) -> Option<Blocked> {
        if holds.is_empty() {
            return None;
        }

        Some(Blocked::register(BlockedCall {
            topic: self.state.topic.clone(),
            partition,
            awaited,
            time_limit: self.max_wait(&self.logs[partition as usize], timeout),
            holds,
            backpressure: Some(Backpressure::new(&self.state)),
        }))
    }

    /// Converts the error of an append. If the broker or the publishing handler's `member` is
    /// stopping, this also marks that member as interrupted.
    pub(super) fn on_append_error(
        &self,
        error: AppendError,
        obstacle: Obstacle,
        member: Option<&Member>,
    ) -> ErrorCode {
        let kind = match error {
            AppendError::WouldDeadlock => return ErrorCode::WouldDeadlock,
            AppendError::Full => return ErrorCode::Full(obstacle),
            AppendError::TooLarge => return ErrorCode::TooLarge,
            AppendError::OutOfMemory => return ErrorCode::OutOfMemory,
            AppendError::Cancelled
                if self
                    .token
                    .as_ref()
                    .is_some_and(CancellationToken::is_cancelled) =>
            {
                ErrorCode::Cancelled
            }
            AppendError::Cancelled | AppendError::Sealed => ErrorCode::Closed,
        };

        // The handler may still be able to publish to other topics.
        if self.state.deletion.get().is_some() {
            return kind;
        }

        if let Some(member) =
            member.filter(|m| m.stopping.is_cancelled() || self.closing.is_cancelled())
        {
            member.interrupted.store(true, Relaxed);
        }
        kind
    }

    #[cold]
    pub(super) fn error(
        &self,
        kind: ErrorCode,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
    ) -> PublishErrorKind {
        match kind {
            ErrorCode::Full(obstacle) => {
                let log = &self.logs[partition as usize];
                let gating = log.gating_group(obstacle);
                let max_bytes = log
                    .config()
                    .max_bytes
                    .filter(|_| obstacle == Obstacle::Bytes);
                let capacity = gating
                    .as_ref()
                    .map_or(log.ring().capacity(), |g| g.capacity);
                PublishErrorKind::Full {
                    topic: self.state.topic.name.clone(),
                    partition,
                    is_byte_limit: max_bytes.is_some(),
                    capacity: max_bytes.unwrap_or(capacity),
                    timeout: self.max_wait(log, timeout),
                    reason: gating.as_ref().map(|group| group.status),
                    gating_group: gating.and_then(|group| group.name),
                    source: Backpressure::new(&self.state),
                }
            }
            ErrorCode::TooLarge => {
                let sizes = weight.zip(self.logs[0].config().max_bytes);
                let (weight, max_bytes) = sizes.expect("the topic has a byte limit");
                PublishErrorKind::TooLarge { weight, max_bytes }
            }
            ErrorCode::WouldDeadlock => {
                // The group is gone only if it has been deleted since the check.
                let holds = Hold::of_thread(running_worker());
                let group = holds
                    .first()
                    .map(|hold| hold.group.name.clone())
                    .unwrap_or_default();
                let topic = self.state.topic.name.clone();
                PublishErrorKind::WouldDeadlock {
                    topic,
                    partition,
                    group,
                }
            }
            ErrorCode::DelayQueueFull => {
                let (topic, capacity) = (self.state.topic.name.clone(), self.state.delay_capacity);

                // Until one of its records is due, the queue waits for the clock and for no group.
                let source = match self.state.delay_queue() {
                    Some(queue) if queue.has_due_record() => Backpressure::new(&self.state),
                    _ => Backpressure::UNKNOWN_TOPIC,
                };
                PublishErrorKind::DelayQueueFull {
                    topic,
                    capacity: capacity as u64,
                    source,
                }
            }
            ErrorCode::OutOfMemory => PublishErrorKind::OutOfMemory,
            ErrorCode::Spawn => PublishErrorKind::Spawn,
            ErrorCode::DelayNotDurable => PublishErrorKind::DelayNotDurable,
            ErrorCode::Closed => match self.logs[0].storage_failure() {
                Some(error) => PublishErrorKind::Storage {
                    error: error.clone(),
                },
                None if self.state.deletion.get().is_some() => PublishErrorKind::Closed {
                    source: Closed::TOPIC_DELETED,
                },
                None => caller::refuse_for_shutdown(&self.state.context.runtime),
            },
            ErrorCode::Cancelled => PublishErrorKind::Cancelled {
                source: Backpressure::new(&self.state),
            },
            ErrorCode::PartitionNotFound => PublishErrorKind::PartitionNotFound { partition },
            ErrorCode::SingleProducer => PublishErrorKind::SingleProducer,
        }
    }
}

//! Applies each step to the broker and to the model, and compares them.
//!
//! The simulator decides the order in which push members run. Their handlers therefore record each
//! call, and the model checks that it allows those calls and that it allows no further one. A
//! handler can also run the scenario's next steps before it returns, so that those steps happen
//! while its records are in flight. `async_members` does the same for members that are tasks.

mod async_members;
mod delays;
mod operator;
mod restarts;
mod routing;
mod stages;
mod waiters;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringlog::PublishErrorKind;
use ringlog::PublishErrorKind::{DelayQueueFull, Full, WouldDeadlock};
use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::error::SettleError;
use ringlog::stats::{GroupStats, Halt, PartitionStats};
use ringlog::testing::Simulator;
use ringlog::{
    Batch, Broker, CloseError, Consumer, DeadLetter, DeliveryOrder, Error, Failure, Group,
    GroupConfig, Position, Producer, PublishError, Receipt, Record, RecvError, RetryPolicy,
    StartAt, Subscription, Topic, TopicConfig,
};
use self_cell::{MutBorrow, self_cell};

use super::model::{self, BatchSize, Event, Model, Refusal, Settlement, Stored, Unsettled};
use super::scenario::{
    Driver, Fault, GroupSpec, MemberSpec, Operation, Scenario, Script, Settle, Step, TickSpec,
    TopicSpec,
};
use crate::support::tasks::{self, Executor, Task, Tasks};
use async_members::{AsyncCall, Report, Suspended};
use operator::Selected;
use restarts::{Confirmed, Storage};
use routing::{TOPIC, Wildcard};
use waiters::{WaitingConsumer, WaitingPublisher};

/// Runs a scenario, and panics if the broker and the model disagree. Returns the events of its
/// first group.
pub(super) fn run(scenario: &Scenario, executor: Executor) -> HashSet<Event> {
    let harness =
        Arc::new_cyclic(|this| Mutex::new(Harness::new(scenario, executor, this.clone())));
    run_steps(&harness, usize::MAX);
    let mut harness = Arc::into_inner(harness).unwrap().into_inner().unwrap();
    harness.compare(true);
    let events = harness
        .model
        .groups
        .first()
        .map(|group| group.events.clone());
    let drops = harness.drops.clone();
    drop(harness);
    let wrong = drops
        .lock()
        .unwrap()
        .iter()
        .enumerate()
        .find(|(_, n)| **n != 1)
        .map(|(i, n)| (i, *n));
    assert_eq!(wrong, None, "a payload was not dropped exactly once");
    events.unwrap_or_default()
}

/// Runs the next `count` steps. The push members run while the harness is unlocked.
///
/// The broker catches a failed assertion inside a handler, but that poisons the mutex.
fn run_steps(harness: &Mutex<Harness>, count: usize) {
    let lock = || {
        harness
            .lock()
            .expect("an assertion has failed inside a handler")
    };
    let finish_step = |skips_stats| {
        // A restart replaces the simulator.
        let simulator = lock().simulator.clone();
        simulator.run_until_idle();
        lock().run_tasks();
        lock().finish_step(skips_stats);
    };
    // A handler has interrupted the previous step.
    finish_step(true);
    for _ in 0..count {
        let Some(Step {
            operation,
            skips_stats,
            skips_polls,
        }) = lock().steps.pop_front()
        else {
            break;
        };
        lock().apply_and_check_sleepers(operation);
        finish_step(skips_stats);
        if lock().resume_handlers() {
            finish_step(skips_stats);
        }

        // The limit ends the step even if the waiters keep waking each other.
        let polls = if skips_polls { 0 } else { waiters::MAX_POLLS };
        for turn in 0..polls {
            if !lock().poll_woken_waiter(turn) {
                break;
            }
            finish_step(skips_stats);
        }

        // Consumers, unlike publishers, must all fall asleep once nothing else happens.
        let mut polls = 0;
        while !skips_polls && lock().poll_woken_consumer() {
            finish_step(skips_stats);

            polls += 1;
            assert!(
                polls < waiters::SPIN_LIMIT,
                "an idle consumer keeps being woken"
            );
        }
    }
}

/// The number of times that each payload, original or copy, has been dropped.
type Drops = Arc<Mutex<Vec<u32>>>;

struct Payload {
    /// The index of the original in `drops`.
    id: usize,
    /// The index of this value in `drops`.
    instance: usize,
    script: Script,
    drops: Drops,
}

impl Payload {
    fn new(drops: &Drops, script: Script) -> Self {
        let mut counts = drops.lock().unwrap();
        let id = counts.len();
        counts.push(0);
        Self {
            id,
            instance: id,
            script,
            drops: drops.clone(),
        }
    }

    fn id(&self) -> usize {
        let drops = self.drops.lock().unwrap()[self.instance];
        assert_eq!(drops, 0, "payload {} is read after it was dropped", self.id);
        self.id
    }
}

impl Clone for Payload {
    fn clone(&self) -> Self {
        let mut copy = Self::new(&self.drops, self.script);
        copy.id = self.id();
        copy
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.drops.lock().unwrap()[self.instance] += 1;
    }
}

/// What a member has read from a record.
#[derive(Debug, PartialEq)]
struct Seen {
    partition: usize,
    offset: u64,
    attempt: u32,
    gap: u64,
    payload: usize,
    time: Option<u64>,
}

impl Seen {
    fn new(record: Record<'_, Payload>) -> Self {
        Self {
            partition: record.partition() as usize,
            offset: record.offset(),
            attempt: record.attempt(),
            gap: record.gap(),
            payload: record.id(),
            time: record.timestamp().map(|time| time.as_nanos() / 1_000_000),
        }
    }
}

/// What the members have done since the last comparison, in order.
#[derive(Clone)]
struct Calls {
    list: Arc<Mutex<Vec<Call>>>,
    /// The topic, if it can have delayed records.
    delaying: Weak<Topic<Payload>>,
    /// Present if the topic is durable.
    confirmed: Option<Arc<Confirmed>>,
    /// For a member of a stage, the index of that stage and its upstream groups.
    stage: Option<(usize, Vec<Group<Payload>>)>,
}

impl Calls {
    fn push(&self, call: Call) {
        self.push_log_ends();
        self.push_upstream_limits();
        self.list.lock().unwrap().push(call);
    }

    fn push_log_ends(&self) {
        if let Some(topic) = self.delaying.upgrade() {
            let ends = topic.stats().partitions.iter().map(|log| log.end).collect();
            self.list.lock().unwrap().push(Call::LogEnds(ends));
        }

        if let Some(ends) = self.confirmed.as_ref().and_then(|c| c.new_ends()) {
            self.list.lock().unwrap().push(Call::StoredEnds(ends));
        }
    }
}

enum Call {
    LogEnds(Vec<u64>),
    StoredEnds(Vec<u64>),
    UpstreamLimit {
        group: usize,
        partition: usize,
        end: u64,
    },
    Filter {
        group: usize,
        payload: usize,
    },
    Push(PushCall),
    /// A push member has dropped a handler.
    Stopped {
        group: usize,
        member: usize,
    },
    Async {
        group: usize,
        member: usize,
        report: Report,
    },
}

/// The start or the return of a push handler.
struct PushCall {
    group: usize,
    member: usize,
    partition: usize,
    /// A tick has none.
    records: Vec<Seen>,
    /// The group's records in flight in the partition, if the handler has prefetched some.
    in_flight: Option<usize>,
    returned: Option<Settlement>,
}

/// A part of a push handler that reports when the handler is dropped.
struct StopReporter {
    calls: Calls,
    group: usize,
    member: usize,
}

impl Drop for StopReporter {
    fn drop(&mut self) {
        let Self { group, member, .. } = *self;
        self.calls.push(Call::Stopped { group, member });
    }
}

type Received<'a> = Result<Batch<'a, Payload>, RecvError>;

self_cell! {
    /// A consumer and the batch that borrows it, so that a batch can outlive a step.
    struct Borrowed {
        owner: MutBorrow<Consumer<Payload>>,
        #[not_covariant]
        dependent: Received,
    }
}

#[expect(clippy::large_enum_variant, reason = "a scenario has few members")]
enum Handle {
    Idle(Consumer<Payload>),
    /// A consumer with a batch, and the index of that delivery in the model.
    Busy(Borrowed, usize),
    Waiting(WaitingConsumer),
    Push(Subscription),
    Async(Arc<Task>),
}

struct Member {
    group: usize,
    id: usize,
    handle: Handle,
}

struct Harness {
    this: Weak<Mutex<Self>>,
    steps: VecDeque<Step>,
    model: Model,
    members: Vec<Member>,
    next_member: usize,
    /// Each receipt, and the index of its delivery in the model.
    receipts: Vec<(Receipt, usize)>,
    groups: Vec<Group<Payload>>,
    /// The subscriptions that have created groups, by the index of the group.
    wildcards: BTreeMap<usize, Wildcard>,
    /// A dead letter that the last call on each group's dead letters has named.
    last_selected: BTreeMap<usize, Selected>,
    publishers: Vec<WaitingPublisher>,
    topic: Arc<Topic<Payload>>,
    producer: Option<Producer<Payload>>,
    /// The disk, if the topic is durable.
    storage: Option<Storage>,
    calls: Calls,
    /// The model's delayed records, in the order of their times and then of their calls.
    delayed: Vec<delays::Delayed>,
    /// The deliveries that push members are working on, and the first offset not yet handled.
    running: Vec<(usize, u64)>,
    async_calls: Vec<AsyncCall>,
    suspended: Suspended,
    /// The async members that have found their end, and its reason. They end once their handlers have
    /// finished.
    ending: BTreeMap<usize, Refusal>,
    tasks: Tasks,
    is_async: bool,
    drops: Drops,
    simulator: Arc<Simulator>,
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a message that differs between faults, so that a halt shows whose error it has kept.
fn message(fault: Fault) -> String {
    format!("failed with {fault:?}")
}

fn failure(fault: Fault) -> Failure {
    match fault {
        Fault::Retry => message(fault).into(),
        Fault::RetryAfter(delay) => Failure::retry_after(ms(delay), message(fault)),
        Fault::Postpone(delay) => Failure::postpone(ms(delay)),
        Fault::Reject => Failure::reject(message(fault)),
    }
}

fn outcome(fault: Option<Fault>) -> Result<(), Failure> {
    fault.map_or(Ok(()), |fault| Err(failure(fault)))
}

fn settlement(fault: Option<Fault>) -> Settlement {
    fault.map_or(Settlement::Ack, |fault| Settlement::Fail(fault, "Error"))
}

/// Decides what the calls of one member's handler do.
#[derive(Clone)]
struct Scripts {
    tick: Option<TickSpec>,
    /// The number of ticks so far.
    ticks: Arc<AtomicU32>,
}

impl Scripts {
    fn new(spec: MemberSpec) -> Self {
        Self {
            tick: spec.tick,
            ticks: Arc::default(),
        }
    }

    /// Does what [`follow_scripts`] does, also for a tick.
    fn follow(&self, records: &[Record<'_, Payload>]) -> (usize, Option<Fault>) {
        let Some(tick) = self.tick.filter(|_| records.is_empty()) else {
            return follow_scripts(records);
        };

        let count = self.ticks.fetch_add(1, Relaxed) + 1;
        let fails = count.is_multiple_of(tick.fails_every);
        (tick.steps, fails.then_some(Fault::Retry))
    }
}

/// Returns the number of steps that pass while a handler has these records, and how it then fails.
fn follow_scripts(records: &[Record<'_, Payload>]) -> (usize, Option<Fault>) {
    let steps = records
        .iter()
        .filter(|r| r.attempt() == 1)
        .map(|r| r.script.steps)
        .max();
    let failing = records
        .iter()
        .find(|record| record.attempt() <= record.script.failures);
    (
        steps.unwrap_or(0),
        failing.map(|record| record.script.fault),
    )
}

/// Creates the topic, and its producer if it has only one.
fn create_topic(
    broker: &Broker,
    spec: TopicSpec,
    storage: Option<&Storage>,
) -> (Arc<Topic<Payload>>, Option<Producer<Payload>>) {
    let mut config = TopicConfig::new()
        .partitions(spec.partitions as u32)
        .capacity(spec.capacity as usize)
        .retention(spec.retention);
    if spec.requests_timestamps {
        config = config.timestamps();
    }
    if !spec.allows_membarrier {
        config = config.without_membarrier();
    }
    if let Some(delay_capacity) = spec.delay_capacity {
        config = config.delay_capacity(delay_capacity);
    }
    if spec.has_keys {
        config = config.key_with(|payload: &Payload| payload.script.key.map(|key| [key]));
    }
    let max_wait = ms(spec.max_wait.unwrap_or(0));
    config = if spec.drop_oldest {
        config.overwrite_oldest()
    } else {
        config.block_when_full(max_wait)
    };
    if let Some(max_age) = spec.max_age {
        // The model's clock has whole milliseconds. A member in a backoff wakes when its record
        // expires, so the broker's records must expire on a whole millisecond too.
        config = config.max_age(ms(max_age + 1) - Duration::from_nanos(1));
    }
    if let Some(weights) = spec.weights {
        let level = move |payload: &Payload| (payload.id % spec.partitions) as u32;
        config = config.priorities(weights.into_iter().take(spec.partitions), level);
    }
    if let Some(storage) = storage {
        // The scenario decides when the writer runs. `confirmations` models the publishes that wait.
        config = config.durable_with(storage.codec()).manual_confirm();
    }

    if spec.single_producer {
        let (topic, producer) = broker.create_single_producer(TOPIC, config).unwrap();
        (Arc::new(topic), Some(producer))
    } else {
        (Arc::new(broker.create_topic(TOPIC, config).unwrap()), None)
    }
}

fn group_config(spec: GroupSpec) -> GroupConfig<Payload> {
    let retry = match spec.max_attempts {
        Some(max_attempts) => RetryPolicy::linear(max_attempts, ms(spec.backoff)),
        None => RetryPolicy::linear(1, ms(spec.backoff)).unlimited_attempts(),
    };
    let config = match spec.custom_copy {
        true => GroupConfig::with_payload_copy(spec.start, |p: &Payload| Some(p.clone())),
        false => GroupConfig::new(spec.start),
    };
    let mut config = config
        .order(spec.order)
        .max_in_flight(spec.max_in_flight)
        .dead_letter_capacity(spec.dead_letter_capacity);
    config = if spec.halts {
        config.halt_on_failure()
    } else {
        config.retry(retry)
    };
    if spec.order == DeliveryOrder::Partition {
        config = config.assignor(spec.assignor);
    }
    if let Some(max_waiting) = spec.max_waiting {
        config = config.max_waiting(max_waiting);
    }
    if let Some(lease) = spec.lease {
        config = config.lease(ms(lease));
    }
    if let Some(policy) = spec.policy {
        config = config.overflow(policy.with_capacity(spec.capacity));
    }
    config
}

fn refusal(error: impl Into<Error>) -> Refusal {
    match error.into() {
        Error::Closed
        | Error::Recv(RecvError::Closed)
        | Error::Publish(PublishErrorKind::Closed { .. }) => Refusal::Closed,
        Error::PartitionNotFound(_)
        | Error::Publish(PublishErrorKind::PartitionNotFound { .. }) => Refusal::NoPartition,
        Error::Publish(Full { .. } | DelayQueueFull { .. } | WouldDeadlock { .. }) => Refusal::Full,
        Error::Halted(_) => Refusal::Halted,
        Error::Incomplete { unacked, .. } => Refusal::Incomplete(unacked),
        Error::Recv(RecvError::Empty) => Refusal::Empty,
        Error::InvalidConfig { .. } => Refusal::Invalid,
        Error::OffsetOutOfRange { .. } => Refusal::OutOfRange,
        error => panic!("unexpected error: {error}"),
    }
}

#[track_caller]
fn assert_settled(actual: Result<(), SettleError>, expected: Result<(), Unsettled>) {
    let actual = actual.map_err(|error| match error {
        _ if expected == Err(Unsettled::Either) => Unsettled::Either,
        SettleError::Fenced => Unsettled::Fenced,
        _ => Unsettled::NotInFlight,
    });
    assert_eq!(actual, expected);
}

/// Checks the record and the error of each halt.
fn assert_halts(stats: &GroupStats, group: &model::Group) {
    for (partition, progress) in (0..).zip(&group.partitions) {
        let actual = stats
            .halts
            .iter()
            .find(|halt| halt.position.partition == partition);
        let expected = progress.halt();
        assert_eq!(
            actual.map(|halt| (halt.position.offset, &*halt.error_kind)),
            expected.map(|(offset, (_, kind))| (offset, kind)),
            "the halt of partition {partition}"
        );

        // The other kinds of error have the broker's own messages.
        if let (Some(halt), Some((_, (fault, "Error")))) = (actual, expected) {
            assert_eq!(halt.error, message(fault), "the error of {halt}");
        }
    }
}

/// Makes a call on the batch or the receipt in `$slot`. A call by value uses `$take` to get it.
macro_rules! settle {
    ($slot:expr, $take:expr, $call:expr) => {{
        let first = $slot.offsets().start;
        match $call {
            Settle::Ack => $take.ack(),
            Settle::Nack(fault) => $take.nack(failure(fault)),
            Settle::Release => $take.release(),
            Settle::Drop => {
                drop($take);
                Ok(())
            }
            Settle::Extend(by) => $slot.extend_lease(ms(by)),
            Settle::AckThrough(index) => $slot.ack_through(first + index),
            Settle::One(index, fault) => $slot.settle(first + index, outcome(fault)),
            Settle::Detach => Ok(()),
        }
    }};
}

impl Harness {
    fn new(scenario: &Scenario, executor: Executor, this: Weak<Mutex<Self>>) -> Self {
        let spec = scenario.topic;
        let drops = Drops::default();
        let mut calls = Calls {
            list: Arc::default(),
            delaying: Weak::new(),
            confirmed: None,
            stage: None,
        };

        let storage = spec.is_durable.then(|| Storage::new(scenario.seed, &drops));
        let simulator = Arc::new(match &storage {
            Some(storage) => storage.open(),
            None => Simulator::new(scenario.seed),
        });

        let early = Wildcard::before_topic(simulator.broker(), scenario);
        let (topic, producer) = create_topic(simulator.broker(), spec, storage.as_ref());
        if spec.delay_capacity.is_some() {
            calls.delaying = Arc::downgrade(&topic);
        }
        calls.confirmed = spec.is_durable.then(|| Confirmed::of(&topic));

        Self {
            this,
            steps: scenario.steps.iter().copied().collect(),
            model: Model::new(spec),
            members: Vec::new(),
            next_member: 0,
            receipts: Vec::new(),
            groups: Vec::new(),
            wildcards: early.map(|wildcard| (0, wildcard)).into_iter().collect(),
            last_selected: BTreeMap::new(),
            publishers: Vec::new(),
            topic,
            producer,
            storage,
            calls,
            delayed: Vec::new(),
            running: Vec::new(),
            async_calls: Vec::new(),
            suspended: Suspended::default(),
            ending: BTreeMap::new(),
            tasks: Tasks::new(executor, scenario.seed),
            is_async: scenario.is_async,
            drops,
            simulator,
        }
    }

    fn select_members(&self, select: impl Fn(&Handle) -> bool) -> Vec<usize> {
        (0..self.members.len())
            .filter(|&index| select(&self.members[index].handle))
            .collect()
    }

    fn idle_consumer(&self, choice: usize) -> Option<usize> {
        let idle = self.select_members(|handle| matches!(handle, Handle::Idle(_)));
        Some(idle[choice.checked_rem(idle.len())?])
    }

    /// Applies an operation. Returns `None` if it has nothing to act on.
    fn apply(&mut self, operation: Operation) -> Option<()> {
        let groups = self.groups.len();
        match operation {
            Operation::Publish { partition, .. } if self.model.is_publish_ambiguous(partition) => {}
            Operation::Publish { partition, script } => self.publish(partition, script),
            Operation::PublishBatch { len, keys, script } => self.publish_batch(len, keys, script),
            Operation::PublishDelayed { delay, script } => self.publish_delayed(delay, script),
            Operation::TakeDelayed => self.take_delayed(),
            // These operations would wait for a handler, which is waiting for this step.
            Operation::DeleteGroup { .. } | Operation::Close | Operation::Restart { .. }
                if !self.running.is_empty() => {}
            Operation::CreateGroup(spec) => self.create_group(spec),
            Operation::DeleteGroup { .. } if self.model.may_pass_on_halt() => {}
            Operation::DeleteGroup { group } => {
                let group = group.checked_rem(groups)?;
                if !self.stop_wildcard(group) {
                    self.groups[group].delete().unwrap();
                }
                self.model.delete_group(group);
            }
            Operation::Join { group, spec } => self.join(group.checked_rem(groups)?, spec),
            Operation::Leave { member } => {
                let can_stop = self.running.is_empty();
                let members = self.select_members(|h| can_stop || !matches!(h, Handle::Push(_)));
                let member = members[member.checked_rem(members.len())?];

                // A consumer that has been told an end stays in its group until its receipts are gone.
                let Member { group, id, handle } = &self.members[member];
                let mut receipts = self
                    .receipts
                    .iter()
                    .map(|&(_, d)| &self.model.deliveries[d]);
                let has_receipts = receipts.any(|delivery| delivery.member == *id);

                let has_records = has_receipts || matches!(handle, Handle::Busy(..));
                let mut joined = self.model.groups[*group].members.iter();
                let is_told = joined.any(|other| other.id == *id && other.told.is_some());
                if !(is_told && has_records) {
                    self.leave(member);
                }
            }
            Operation::Receive { member, max, then } => {
                let member = self.idle_consumer(member)?;
                self.receive(member, max)?;
                self.settle_batch(member, then?);
            }
            Operation::Wait { member, max } => self.start_receive(self.idle_consumer(member)?, max),
            Operation::Cancel { waiter } => self.cancel_waiter(waiter),
            Operation::Settle { delivery, call } => {
                let busy = self.select_members(|handle| matches!(handle, Handle::Busy(..)));
                let index = delivery.checked_rem(busy.len() + self.receipts.len())?;
                match busy.get(index) {
                    Some(&member) => self.settle_batch(member, call),
                    None => self.settle_receipt(index - busy.len(), call),
                }
            }
            Operation::AckThrough {
                member,
                partition,
                ahead,
            } => {
                let Member { group, id, handle } = &self.members[self.idle_consumer(member)?];
                let Handle::Idle(consumer) = handle else {
                    unreachable!()
                };
                let offset = self.committed(*group, partition) + ahead;
                let actual = consumer.ack_through(Position {
                    partition: partition as u32,
                    offset,
                });
                assert_settled(
                    actual,
                    self.model.ack_through(*group, *id, partition, offset),
                );
            }
            Operation::Seek {
                group, partition, ..
            }
            | Operation::Commit {
                group, partition, ..
            } if self
                .model
                .has_ended_a_stage(group.checked_rem(groups)?, partition) => {}
            Operation::Seek {
                group,
                partition,
                to,
            } => {
                let group = group.checked_rem(groups)?;
                let actual = self.groups[group].seek(partition as u32, to);
                assert_eq!(
                    actual.map_err(refusal),
                    self.model.seek(group, partition, to)
                );
            }
            Operation::Commit {
                group,
                partition,
                is_stale,
                back,
            } => {
                let group = group.checked_rem(groups)?;
                let old = self.committed(group, partition) + u64::from(is_stale);
                let end = self.model.logs.get(partition).map_or(0, model::Log::end);
                let new = (end + 1).saturating_sub(back);
                let actual = self.groups[group].commit(partition as u32, old, new);
                assert_eq!(
                    actual.map_err(refusal),
                    self.model.commit(group, partition, old, new)
                );
            }
            Operation::SetPaused { group, paused } => {
                let group = group.checked_rem(groups)?;
                if paused {
                    self.groups[group].pause()
                } else {
                    self.groups[group].resume()
                }
                self.model.groups[group].paused = paused;
            }
            Operation::Redrive(selection) => self.redrive(selection)?,
            Operation::DeleteDeadLetters(selection) => self.delete_dead_letters(selection)?,
            Operation::Control { record, call } => self.control(record, call)?,
            Operation::Advance(millis) => self.advance(millis),
            Operation::Finish => {
                self.topic.finish();
                self.model.finish();
            }
            Operation::Close => self.close(),
            Operation::Restart { .. } if self.model.may_have_stale_postponement() => {}
            Operation::Restart { closes } => self.restart(closes),
        }
        Some(())
    }

    fn advance(&mut self, millis: u64) {
        for _ in 0..millis {
            self.simulator.advance(ms(1));
            self.model.advance();

            // The model removes a record by age at once. If its lease has just expired too, a task
            // could copy it first, and the topic would remove it without counting it as expired.
            let spec = self.model.spec;
            if spec.max_age.is_some() && spec.retention == RetentionPolicy::Unacked {
                self.topic.stats();
            }

            self.run_tasks();
            self.finish_step(true);
            self.model.end_advance();
        }
    }

    fn close(&mut self) {
        let broker = self.simulator.broker().clone();
        let result = if self.is_async {
            let close = async move { broker.close_timeout_async(ms(0)).await };
            tasks::complete(self.tasks.executor, close, |_| {
                assert!(
                    self.model.spec.is_durable,
                    "a close may wait only for the disk"
                );
                assert!(self.simulator.step(), "the close has not been woken");
            })
        } else {
            broker.close_timeout(ms(0))
        };
        let report = result.unwrap_or_else(CloseError::into_report);

        assert!(report.groups.iter().all(GroupStats::is_consistent));
        assert!(report.store_errors.is_empty(), "{report}");
        let delayed: u64 = report.delayed.iter().map(|(_, count)| count).sum();
        if self.model.spec.is_durable {
            assert_eq!(delayed, 0);
        } else if !self.model.closed {
            assert_eq!(delayed, self.delayed.len() as u64);
        }
        self.model.close();
    }

    /// Runs a future that has no reason to wait as a task.
    fn complete<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        tasks::complete(self.tasks.executor, future, |_| {
            panic!("the task must not wait")
        })
    }

    fn committed(&self, group: usize, partition: usize) -> u64 {
        self.model.groups[group]
            .partitions
            .get(partition)
            .map_or(0, model::Progress::committed)
    }

    /// Returns the partition of a value that has a key.
    fn partition_of(&self, value: &Payload) -> usize {
        match self.model.spec.weights {
            Some(_) => value.id % self.model.spec.partitions,
            None => self.topic.partition_for(value).unwrap() as usize,
        }
    }

    fn publish_in_model(&mut self, partition: usize, value: &Payload) -> Result<u64, Refusal> {
        let record = Stored {
            payload: value.id,
            time: self.model.now,
            key: value.script.key,
        };
        self.model.publish(partition, record)
    }

    fn publish(&mut self, partition: usize, script: Script) {
        let payload = Payload::new(&self.drops, script);
        if self.model.spec.max_wait.is_some() {
            self.start_publish(partition, payload);
            return;
        }

        let expected = self.publish_in_model(partition, &payload);
        let (topic, mut producer, to) =
            (self.topic.clone(), self.producer.take(), partition as u32);
        let actual;
        (actual, self.producer) = match &mut producer {
            _ if self.is_async => self.complete(async move {
                let result = match &mut producer {
                    Some(producer) => producer.publish_to_async(to, payload).await,
                    None => topic.publish_to_async(to, payload).await,
                };
                (result, producer)
            }),
            Some(single) => (single.publish_to(to, payload), producer),
            None => (topic.publish_to(to, payload), None),
        };

        // Every handler reads this topic, but a task may run on another thread.
        let kind = actual.as_ref().err().map(|error| &error.kind);
        match kind {
            Some(WouldDeadlock { .. }) => assert!(!self.running.is_empty()),
            Some(Full { .. }) if !self.is_async && !self.model.spec.is_durable => {
                assert!(self.running.is_empty());
            }
            _ => {}
        }

        if let Err(PublishError {
            kind:
                Full {
                    gating_group,
                    capacity,
                    is_byte_limit,
                    ..
                },
            ..
        }) = &actual
        {
            let group = gating_group.as_ref().map(|name| name[1..].parse().unwrap());
            let full = self.model.full_capacities(partition);
            assert!(!is_byte_limit);
            assert!(
                full.contains(&(group, *capacity)),
                "expected one of {full:?}: {group:?}, {capacity}"
            );
        }
        assert_eq!(
            actual.map(|position| position.offset).map_err(refusal),
            expected
        );
    }

    fn publish_batch(&mut self, len: u64, keys: u64, script: Script) {
        // Only every third record follows the script, so that batches mix failures and successes.
        let script = |index| {
            let script = Script {
                key: Some((index % keys) as u8),
                ..script
            };
            if index % 3 == 1 {
                script
            } else {
                Script {
                    failures: 0,
                    steps: 0,
                    ..script
                }
            }
        };
        let mut values: Vec<_> = (0..len)
            .map(|i| Payload::new(&self.drops, script(i)))
            .collect();
        if self.model.spec.max_wait.is_some() {
            return self.publish_until_waiting(values);
        }

        let mut unpublished: Vec<_> = values.iter().map(Payload::id).collect();
        let expected = values.iter().try_for_each(|value| {
            let partition = self.partition_of(value);
            if self.model.is_publish_ambiguous(partition) {
                return Err(None);
            }
            self.publish_in_model(partition, value)?;
            unpublished.remove(0);
            Ok(())
        });
        // The batch ends before a publish whose effect the model cannot predict.
        let expected = expected.or_else(|refusal| {
            refusal.map_or(Ok(()), Err)?;
            values.truncate(values.len() - mem::take(&mut unpublished).len());
            Ok(())
        });
        let (topic, mut producer) = (self.topic.clone(), self.producer.take());
        let actual;
        (actual, values, self.producer) = match &mut producer {
            _ if self.is_async => self.complete(async move {
                let result = match &mut producer {
                    Some(producer) => producer.publish_batch_async(&mut values).await,
                    None => topic.publish_batch_async(&mut values).await,
                };
                (result, values, producer)
            }),
            Some(single) => (single.publish_batch(&mut values), values, producer),
            None => (topic.publish_batch(&mut values), values, None),
        };
        assert_eq!(actual.map_err(refusal), expected);
        assert_eq!(
            values.iter().map(Payload::id).collect::<Vec<_>>(),
            unpublished
        );
    }

    fn create_group(&mut self, mut spec: GroupSpec) {
        // A publisher reaches such a stage's limit and its upstream group's at once, and the model
        // cannot tell whether it checks records.
        if spec.after != 0 && spec.has_filter() && spec.problem(&self.model.spec).is_none() {
            spec.policy = None;
        }

        // A start beyond the end is rejected, which would leave the scenario with fewer groups.
        if let StartAt::Offset(offset) = &mut spec.start {
            *offset = self
                .model
                .logs
                .iter()
                .map(|log| log.end())
                .fold(*offset, u64::min);
        }

        let config = self.with_exclusions(spec, group_config(spec));
        let group = self.new_group(spec, config);
        let actual = group.map(|group| self.groups.push(group));
        assert_eq!(actual.map_err(refusal), self.model.create_group(spec));
    }

    fn join(&mut self, group: usize, mut spec: MemberSpec) {
        if self.model.spec.delay_capacity.is_some()
            && self.model.groups[group]
                .spec
                .has_unreported_effects(&self.model.spec)
        {
            spec.driver = Driver::Pull;
        }
        if self.model.groups[group].spec.excludes_unreported() {
            spec.driver = Driver::Pull;
        }

        // A task's tick and the expiry that halts its partition can fall due at the same time.
        if spec.driver != Driver::Pull && self.model.can_halt_by_time(group) {
            spec.tick = None;
        }

        // An async member does not report which partitions it has found empty before it starts a
        // handler. After a restart, such an attempt often admits records in key order.
        let is_key_order = self.model.groups[group].spec.order == DeliveryOrder::Key;
        let partitions = self.model.spec.partitions;
        if self.model.spec.is_durable && is_key_order && spec.driver.is_async() && partitions > 1 {
            let partition = self.next_member % partitions;
            spec.fixed_partition.get_or_insert(partition);
        }

        // In key order, the model cannot tell when a member finds a record, and so begins its wait.
        if is_key_order {
            spec.linger = None;
        }

        let id = self.next_member;
        self.next_member += 1;
        let mut config = MemberConfig::new(id.to_string());
        if let Some(partition) = spec.fixed_partition {
            config = config.partitions([partition as u32]);
        }
        if let Some(prefetch) = spec.prefetch.filter(|_| spec.driver.is_push()) {
            config = config.prefetch(prefetch);
        }
        if let Some(limit) = spec.linger {
            config = config.linger(ms(limit));
        }
        if let Some(tick) = spec.tick {
            config = config.tick(ms(tick.period));
        }
        let scripts = Scripts::new(spec);

        // The model does not know which other partitions a task has tried before a handler starts.
        let runs_steps = self.model.spec.partitions == 1;
        let (calls, harness) = (self.calls_of(group), self.this.clone());
        // Only the stats show a per-record handler where its batch ends.
        let settings = self.model.groups[group].spec;
        let is_size_free = settings.order == DeliveryOrder::Key || settings.keeps_copies();
        let is_inspected = settings.after != 0
            || self.model.spec.is_durable
            || (is_size_free && spec.prefetch > Some(1));
        let inspected = is_inspected.then(|| self.groups[group].clone());
        let handle = move |partition: u32, records: &[Record<'_, Payload>]| {
            let partition = partition as usize;
            let stats = inspected.as_ref().map(Group::stats);
            let in_flight = stats.map(|s| s.partitions[partition].in_flight as usize);
            let log = |returned| {
                let records = records.iter().copied().map(Seen::new).collect();
                let call = PushCall {
                    group,
                    member: id,
                    partition,
                    records,
                    in_flight,
                    returned,
                };
                calls.push(Call::Push(call));
            };
            log(None);
            let (steps, fault) = scripts.follow(records);
            // The harness is locked if an operation has run this handler.
            if let Some(harness) = harness
                .upgrade()
                .filter(|h| runs_steps && steps > 0 && h.try_lock().is_ok())
            {
                run_steps(&harness, steps);
            }
            log(Some(settlement(fault)));
            outcome(fault)
        };
        let calls = self.calls_of(group);
        let new_handler = || {
            let handle = handle.clone();
            let reporter = StopReporter {
                calls: calls.clone(),
                group,
                member: id,
            };
            move |partition: u32, records: &[Record<'_, Payload>]| {
                let _owned = &reporter;
                handle(partition, records)
            }
        };
        let per_record = || {
            let handle = new_handler();
            move |record: Record<'_, Payload>| handle(record.partition(), &[record])
        };

        let real = &self.groups[group];
        let joined = match spec.driver {
            Driver::Pull => real.consumer(config).map(Handle::Idle),
            Driver::PushRecords => real.subscribe(config, per_record()).map(Handle::Push),
            Driver::PushBatches => {
                let handle = new_handler();
                real.subscribe_batch(config, move |batch| {
                    handle(batch.partition(), &Vec::from_iter(batch))
                })
                .map(Handle::Push)
            }
            Driver::PushPerPartition => real
                .subscribe_per_partition(config, |_| per_record())
                .map(Handle::Push),
            Driver::RecvAsync | Driver::Stream | Driver::Run => real
                .consumer(config)
                .map(|consumer| self.spawn_member(group, id, spec, consumer)),
        };
        let actual = joined.map(|handle| self.members.push(Member { group, id, handle }));
        assert_eq!(actual.map_err(refusal), self.model.join(group, id, spec));
    }

    fn leave(&mut self, member: usize) {
        if matches!(self.members[member].handle, Handle::Busy(..)) {
            self.settle_batch(member, Settle::Detach);
        }
        let Member { group, id, handle } = self.members.remove(member);
        match handle {
            Handle::Push(subscription) => subscription.stop(),
            Handle::Async(task) => {
                drop(task);
                self.replay_calls();
            }
            _ => drop(handle),
        }
        self.model.leave(group, id);
    }

    /// Calls `try_recv` on an idle consumer. Returns `None` if there is no batch.
    fn receive(&mut self, member: usize, max: usize) -> Option<()> {
        let Member { group, id, handle } = self.members.remove(member);
        let Handle::Idle(consumer) = handle else {
            unreachable!()
        };
        let borrowed = Borrowed::new(MutBorrow::new(consumer), |c| c.borrow_mut().try_recv(max));
        let actual = borrowed.with_dependent(|_, batch| batch.as_ref().map_or(0, Batch::len));
        let expected = self.receive_in_model(group, id, BatchSize { max, actual });
        borrowed.with_dependent(|_, received| {
            let gap = expected
                .ok()
                .map(|delivery| self.model.deliveries[delivery].gap);
            let actual = received
                .as_ref()
                .map(|batch| batch.iter().map(Seen::new).collect());
            assert_eq!(
                actual.map_err(|error| refusal(error.clone())),
                expected.map(|d| self.records(d))
            );
            assert_eq!(received.as_ref().ok().map(Batch::gap), gap);

            let partition = expected
                .ok()
                .map(|it| self.model.deliveries[it].partition as u32);
            assert_eq!(received.as_ref().ok().map(Batch::partition), partition);
            if let Err(RecvError::Halted(halt)) = received {
                self.check_told_halt(group, halt);
            }
        });
        let handle = match expected {
            Ok(delivery) => Handle::Busy(borrowed, delivery),
            Err(_) => Handle::Idle(borrowed.into_owner().into_inner()),
        };
        self.members.insert(member, Member { group, id, handle });
        expected.ok().map(drop)
    }

    /// Checks that a consumer has been told of a halt that its group, or an upstream one, is at.
    fn check_told_halt(&self, group: usize, halt: &Halt) {
        let halted: usize = halt.group[1..].parse().unwrap();
        assert!(
            halted == group || self.model.runs_after(group, halted),
            "{halt}"
        );

        let progress = &self.model.groups[halted].partitions[halt.position.partition as usize];
        let expected = progress.halt().map(|(offset, (_, kind))| (offset, kind));
        assert_eq!(Some((halt.position.offset, &*halt.error_kind)), expected);
    }

    /// Repeats a receive that a pull consumer has just made.
    fn receive_in_model(
        &mut self,
        group: usize,
        member: usize,
        size: BatchSize,
    ) -> Result<usize, Refusal> {
        // On a durable topic, only the calls of a filter show how far the receive has looked.
        if self.model.spec.is_durable {
            self.replay_calls();
        }
        self.model.try_recv(group, member, size)
    }

    /// Returns the records that iterating over a delivery's batch must yield.
    fn records(&self, delivery: usize) -> Vec<Seen> {
        let model::Delivery {
            partition,
            offsets,
            gap,
            attempts,
            first_nack,
            ..
        } = &self.model.deliveries[delivery];
        let seen = |(offset, &attempt)| {
            let Stored { payload, time, .. } = self.model.logs[*partition].records[offset as usize];
            let gap = if offset == offsets.start { *gap } else { 0 };
            Seen {
                partition: *partition,
                offset,
                attempt,
                gap,
                payload,
                time: self.model.spec.has_timestamps().then_some(time),
            }
        };
        let kept = offsets
            .clone()
            .filter(|&offset| first_nack.is_none_or(|nack| offset <= nack));
        kept.zip(attempts).map(seen).collect()
    }

    fn settle_batch(&mut self, member: usize, call: Settle) {
        let Member { group, id, handle } = self.members.remove(member);
        let Handle::Busy(mut borrowed, delivery) = handle else {
            unreachable!()
        };
        let (actual, is_busy) = borrowed.with_dependent_mut(|_, slot| {
            // The records must be intact, whatever has happened since they were received.
            let records: Vec<_> = slot.as_ref().unwrap().iter().map(Seen::new).collect();
            assert_eq!(records, self.records(delivery));
            let take = |slot: &mut _| mem::replace(slot, Err(RecvError::Empty));
            if matches!(call, Settle::Detach) {
                self.receipts
                    .push((take(slot).map(Batch::detach).unwrap(), delivery));
                return (Ok(()), false);
            }
            (
                settle!(slot.as_ref().unwrap(), take(slot).unwrap(), call),
                slot.is_ok(),
            )
        });
        assert_settled(actual, self.settle_in_model(delivery, call));
        self.model.deliveries[delivery].is_borrowed = is_busy;
        let handle = match is_busy {
            true => Handle::Busy(borrowed, delivery),
            false => Handle::Idle(borrowed.into_owner().into_inner()),
        };
        self.members.insert(member, Member { group, id, handle });
    }

    fn settle_receipt(&mut self, index: usize, call: Settle) {
        let delivery = self.receipts[index].1;
        let actual = settle!(self.receipts[index].0, self.receipts.remove(index).0, call);
        assert_settled(actual, self.settle_in_model(delivery, call));
    }

    fn settle_in_model(&mut self, id: usize, call: Settle) -> Result<(), Unsettled> {
        let (first, model) = (self.model.deliveries[id].offsets.start, &mut self.model);
        match call {
            Settle::Ack => model.settle_rest(id, Settlement::Ack),
            Settle::Nack(fault) => model.settle_rest(id, settlement(Some(fault))),
            Settle::Release => model.settle_rest(id, Settlement::Release),
            Settle::Drop => model
                .settle_rest(id, Settlement::Fail(Fault::Retry, "Unsettled"))
                .or(Ok(())),
            Settle::Extend(by) => model.settle_rest(id, Settlement::Extend(by)),
            Settle::AckThrough(index) => model.settle(id, first, first + index, Settlement::Ack),
            Settle::One(index, fault) => {
                model.settle(id, first + index, first + index, settlement(fault))
            }
            Settle::Detach => Ok(()),
        }
    }

    /// Compares the state. The caller has run the push members until they were idle.
    fn finish_step(&mut self, skips_stats: bool) {
        self.apply_losses_for_stages();
        // Push members must find their records before reading the stats has woken them.
        self.compare(false);
        // The model skips a lost record at once, and the broker does when it next uses the group.
        // That is visible if it delays reclamation. With an age limit it also decides whether a
        // record that is both too old and in excess is expired or dropped, which the broker is free
        // to choose. In those cases, reading the stats after each step makes the broker catch up.
        let spec = self.model.spec;
        let drops = spec.drop_oldest || self.model.groups.iter().any(|group| group.spec.drops());
        if spec.max_age.is_some() || (drops && spec.retention == RetentionPolicy::Unacked) {
            self.topic.stats();
        }
        if !skips_stats {
            self.compare(true);
        }
    }

    fn compare(&mut self, reads_stats: bool) {
        self.replay_calls();
        (0..self.groups.len()).for_each(|group| self.catch_up_fully(group));
        self.check_idle_tasks();
        self.check_idle_members();
        self.check_idle_delays();
        self.check_idle_writer();
        self.follow_removals();
        self.check_waiters();
        if reads_stats {
            for group in 0..self.groups.len() {
                self.check_group(group);
                self.model.groups[group].note_compared_halts();
            }
            self.check_wildcards();

            let stats = self.topic.stats();
            assert_eq!(stats.delayed, self.delayed.len() as u64);
            for (partition, stats) in stats.partitions.iter().enumerate() {
                self.check_log(partition, stats);
            }
        }
    }

    /// Applies the recorded starts and returns of handlers to the model.
    fn replay_calls(&mut self) {
        self.calls.push_log_ends();
        let calls = mem::take(&mut *self.calls.list.lock().unwrap());
        for call in calls {
            match call {
                Call::LogEnds(ends) => self.replay_job(&ends),
                Call::StoredEnds(ends) => {
                    for (partition, end) in ends.into_iter().enumerate() {
                        self.model.store(partition, end);
                    }
                }
                Call::Filter { group, payload } => self.replay_filter(group, payload),
                Call::UpstreamLimit {
                    group,
                    partition,
                    end,
                } => self.catch_up(group, partition, end),
                Call::Push(call) => self.replay_push(call),
                Call::Stopped { group, member } => self.replay_stop(group, member),
                Call::Async {
                    group,
                    member,
                    report,
                } => self.replay_async(group, member, report),
            }
        }
    }

    fn replay_push(
        &mut self,
        PushCall {
            group,
            member,
            partition,
            records,
            in_flight,
            returned,
        }: PushCall,
    ) {
        let first = records.first().map_or(0, |record| record.offset);
        let end = first + records.len() as u64;
        let (id, next) = self.take_running(member).unwrap_or_else(|| {
            self.model.groups[group].member(member).stalled = false;
            self.check_priority(group, member, partition);
            let others = self.model.groups[group].partitions[partition].in_flight_len();
            let actual = in_flight.map_or(records.len(), |all| all - others);
            let mut max = self.model.prefetch(group, member);

            // Only records from outside the ring can exceed this.
            let rest_of_page = (self.model.prefetch_end(group, member, first) - first) as usize;
            if actual <= rest_of_page {
                max = max.min(rest_of_page);
            }

            let max = self.batch_limit(group, max, actual);
            let id = self
                .model
                .acquire(group, member, partition, BatchSize { max, actual });
            let id = id.unwrap_or_else(|| panic!("{member} must not receive {records:?}"));
            (id, self.model.deliveries[id].offsets.start)
        });
        let is_batch = self.model.groups[group].member(member).spec.driver == Driver::PushBatches;
        let expected = self
            .records(id)
            .into_iter()
            .filter(|record| record.offset >= next);
        assert_eq!(
            records,
            Vec::from_iter(expected.take(if is_batch { usize::MAX } else { 1 }))
        );
        let Some(settlement) = returned else {
            self.running.push((id, next));
            return;
        };
        let settled = if records.is_empty() {
            self.model.settle_rest(id, settlement)
        } else {
            self.model.settle(id, first, end - 1, settlement)
        };
        let is_accepted = settled.is_ok();
        let has_more = is_accepted && !self.model.live(id).is_empty();

        let state = &mut self.model.groups[group];
        let is_interrupted = has_more && state.partitions[partition].is_above_halt(end);
        if is_interrupted {
            state.events.insert(Event::InterruptedByHalt);
        }

        let may_continue = has_more && !is_interrupted && !self.model.is_too_old(partition, end);
        if may_continue && self.model.may_deliver(group, member, partition) {
            self.running.push((id, end));
        } else {
            let _ = self.model.settle_rest(id, Settlement::Release);
            self.model.deliveries[id].is_borrowed = false;
            self.model.groups[group].member(member).outlasts_seek = false;
            self.model.groups[group].member(member).stalled = false;
        }
    }

    fn take_running(&mut self, member: usize) -> Option<(usize, u64)> {
        let is_own = |&(id, _): &(usize, u64)| self.model.deliveries[id].member == member;
        Some(self.running.remove(self.running.iter().position(is_own)?))
    }

    /// Removes a push member that has stopped by itself, which only the end of the topic allows.
    fn replay_stop(&mut self, group: usize, id: usize) {
        let mut members = self.model.groups[group].members.iter();
        if members.all(|member| member.id != id) {
            return;
        }

        self.check_idle_member(group, id);
        assert!(
            self.model.is_finished(group, id),
            "push member {id} has stopped too early"
        );

        self.model.note_end_of_member(group, id);
        self.model.leave(group, id);
    }

    /// Checks that the push members that are not in a handler have nothing to receive, and have
    /// stopped if they are finished.
    fn check_idle_members(&mut self) {
        for index in self.select_members(|handle| matches!(handle, Handle::Push(_))) {
            let Member { group, id, .. } = self.members[index];
            if self
                .running
                .iter()
                .any(|&(delivery, _)| self.model.deliveries[delivery].member == id)
            {
                continue;
            }
            self.check_idle_member(group, id);

            let mut members = self.model.groups[group].members.iter();
            assert!(
                !(members.any(|member| member.id == id) && self.model.is_finished(group, id)),
                "push member {id} has not stopped"
            );
        }
    }

    /// Repeats the last receives of a push member, which must return nothing.
    fn check_idle_member(&mut self, group: usize, id: usize) {
        self.model.forget_moved_timers(group, id);

        for partition in self.model.groups[group].partitions_of(id) {
            let size = BatchSize { max: 1, actual: 0 };
            let missed = self
                .model
                .acquire(group, id, partition, size)
                .map(|d| self.records(d));
            assert_eq!(
                missed, None,
                "push member {id} is idle although it has records"
            );
        }
    }

    fn check_group(&self, index: usize) {
        let (stats, group) = (self.groups[index].stats(), &self.model.groups[index]);
        assert!(stats.is_consistent(), "{stats:?}");
        assert_eq!(
            (stats.paused, stats.dead_letters_evicted),
            (group.paused, group.evicted)
        );
        let mut queued = 0;
        for (actual, progress) in stats.partitions.iter().zip(&group.partitions) {
            let (committed, end, in_flight) =
                (progress.committed(), progress.end, progress.in_flight());
            let age = in_flight
                .iter()
                .map(|&(_, id)| self.model.now - self.model.deliveries[id].since);
            assert_eq!(actual.counters, progress.counters);
            assert_eq!((actual.start, actual.end), (progress.start, end));
            assert_eq!((actual.committed, actual.lag), (committed, end - committed));
            if !group.deleted {
                assert_eq!(actual.window_start, progress.window_start);
            }
            assert_eq!(actual.waiting, progress.waiting_len() as u64);
            assert_eq!(actual.next, progress.waiting().next().unwrap_or(end));
            assert_eq!(
                (actual.unacked, actual.in_flight),
                (progress.unacked(), progress.in_flight_len() as u64)
            );
            assert_eq!(
                actual.oldest_unacked_age,
                group.spec.lease.and(age.max()).map(ms)
            );
            queued += progress.unacked() - actual.in_flight;
        }
        assert_eq!(stats.queued, queued);
        assert_halts(&stats, group);
        for partition in 0..group.partitions.len() {
            let diagnosis = self.groups[index].diagnose(partition as u32).unwrap();
            let expected = self.model.status(index, partition);
            assert_eq!((diagnosis.status, diagnosis.failed_attempts), expected);
        }

        assert_eq!(stats.members.len(), group.members.len());
        for (actual, member) in stats.members.iter().zip(&group.members) {
            let partitions: Vec<_> = actual.partitions.iter().map(|&p| p as usize).collect();
            assert_eq!(
                (&actual.name, actual.stalled),
                (&member.id.to_string(), member.stalled)
            );
            assert_eq!(partitions, group.partitions_of(member.id));
        }

        assert_eq!(stats.dead_letters, group.dead_letters.len() as u64);
        for (actual, expected) in self.dead_letters(index) {
            let Position { partition, offset } = actual.position();
            let described = model::DeadLetter {
                partition: partition as usize,
                offset,
                attempts: actual.attempts(),
                kind: actual.kind(),
                failed_at: actual.failed_at().as_nanos() / 1_000_000,
                ..*expected
            };
            assert_eq!(&described, expected);
            if expected.needs_payload || actual.payload().is_some() {
                let stored = &self.model.logs[expected.partition].records[offset as usize];
                assert_eq!(actual.payload().map(Payload::id), Some(stored.payload));
            }
        }
    }

    /// Returns each of a group's dead letters that can be read, with the model's.
    fn dead_letters(&self, index: usize) -> Vec<(DeadLetter<Payload>, &model::DeadLetter)> {
        let mut expected = Vec::from_iter(&self.model.groups[index].dead_letters);

        // The restored dead letters are only on disk, and a deletion erases them.
        let has_restored = expected.iter().any(|dead_letter| dead_letter.is_restored);
        let mut actual = match self.groups[index].dead_letters(None, usize::MAX) {
            Err(Error::Storage(_)) if self.model.closed && has_restored => return Vec::new(),
            result => result.unwrap(),
        };
        if self.model.groups[index].deleted {
            expected.retain(|dead_letter| !dead_letter.is_restored);
        }

        actual.sort_by_key(|dead_letter| dead_letter.position().partition);
        expected.sort_by_key(|dead_letter| dead_letter.partition);
        assert_eq!(actual.len(), expected.len());
        actual.into_iter().zip(expected).collect()
    }

    fn check_log(&self, partition: usize, stats: &PartitionStats) {
        let log = &self.model.logs[partition];
        assert_eq!((stats.start, stats.end), (log.start, log.end()));
        assert_eq!(stats.min_committed, self.model.min_committed(partition));
        assert_eq!(stats.backlog, self.model.backlog(partition));
        assert_eq!(
            self.topic.remaining_capacity(partition as u32).unwrap() as u64,
            self.model.remaining_capacity(partition)
        );
        assert_eq!(stats.expired, log.expired);
        assert_eq!((stats.rejected, stats.blocked), (log.rejected, log.blocked));
        let max_backlog = if self.model.spec.is_durable {
            log.end()
        } else {
            stats.capacity
        };
        assert!(
            (stats.backlog..=max_backlog).contains(&stats.peak_backlog),
            "{stats:?}"
        );
        let dropped = log.min_dropped..=log.max_dropped;
        assert!(
            dropped.contains(&stats.dropped),
            "expected {dropped:?} dropped: {stats:?}"
        );

        // B-10: a removed payload is dropped at once, unless a batch borrows from the partition.
        let is_borrowed = self
            .model
            .deliveries
            .iter()
            .any(|d| d.is_borrowed && d.partition == partition);
        let is_eager = self.model.spec.drops_acked_payloads() && !is_borrowed;

        // The ring has a decoded copy of a stored delayed record. The end of the run checks that.
        if self.model.spec.is_durable && self.model.spec.delay_capacity.is_some() {
            return;
        }
        let drops = self.drops.lock().unwrap().clone();
        for (offset, record) in (0..).zip(&log.records) {
            if offset >= log.memory_start().max(log.finished_end) || is_eager {
                let expected = u32::from(offset < log.memory_start());
                assert_eq!(
                    drops[record.payload], expected,
                    "drops of {partition}@{offset}"
                );
            }
        }
    }
}

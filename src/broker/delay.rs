//! The queue in which a topic's delayed records wait before they are appended to its logs.
//!
//! A topic creates its queue, and a job that appends the due records, on its first delayed publish.
//! Close appends due records too, so that it does not depend on the job being scheduled.
//!
//! An append can run destructors, so it holds no lock. Instead, one thread at a time makes a *pass*
//! over the queue, which keeps the records in order. It removes a record, tries to append it, and
//! puts it back if its partition is full. Waiters arm their entries before they lock the state, and
//! are woken after it is unlocked, which is the synchronization that [`WaitList`] needs.

use std::any::Any;
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::{iter, mem};

use super::publish::{ErrorCode, MultiWriter, PendingValues};
use crate::executor::{Job, Runtime, Step, with_stack_for};
use crate::log::{AppendError, Log, NewRecord};
use crate::sync::{Mutex, try_box, unwind};
use crate::time::{Clock, Timestamp};
use crate::trace::DELAY_THREAD;
use crate::wait::{Parker, Registration, Sleep, Wait, WaitList};

thread_local! {
    /// Whether this thread is making a pass. A destructor that it runs must not wait for one.
    static IN_PASS: Cell<bool> = const { Cell::new(false) };
}

/// A value whose type is erased.
trait Payload: Send {
    /// Does what [`Log::retry_append`] does with this value.
    fn retry_append(
        &mut self,
        position: (u32, &Log),
        timestamp: Option<Timestamp>,
        synchronize: bool,
    ) -> Result<Result<u64, AppendError>, Sleep>;

    /// Returns the `Option` that contains the value.
    fn value(&mut self) -> &mut dyn Any;
}

/// The value to publish, or after a successful push the value that it has displaced, if any. The
/// second field is the weight.
struct Delayed<T>(Option<T>, Option<u64>);

impl<T: Send + 'static> Payload for Delayed<T> {
    fn retry_append(
        &mut self,
        (partition, log): (u32, &Log),
        timestamp: Option<Timestamp>,
        synchronize: bool,
    ) -> Result<Result<u64, AppendError>, Sleep> {
        let Self(value, weight) = self;
        let mut writer = MultiWriter;
        let mut pending = PendingValues::new(&mut writer, (partition, log), value, 1);

        log.retry_append(
            &mut NewRecord::new(&mut pending, timestamp, *weight),
            synchronize,
        )
    }

    fn value(&mut self) -> &mut dyn Any {
        &mut self.0
    }
}

impl<T> Drop for Delayed<T> {
    fn drop(&mut self) {
        unwind::drop_contained(self.0.take());
    }
}

/// Orders records by partition first, so that a pass can skip a full partition in one step.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    partition: u32,
    due: Timestamp,
    sequence: u64,
}

#[derive(Default)]
struct State {
    records: BTreeMap<Key, Box<dyn Payload>>,
    /// The number of records, including one that a pass has removed and not yet appended.
    len: usize,
    next_sequence: u64,
    in_pass: bool,
    sealed: bool,
}

impl State {
    /// Returns the earliest record of the lowest partition from `partition` on that has any.
    fn first_from(&self, partition: u32) -> Option<Key> {
        self.records
            .range(
                Key {
                    partition,
                    ..Key::default()
                }..,
            )
            .next()
            .map(|(&key, _)| key)
    }
}

pub(super) struct DelayQueue {
    logs: Arc<[Arc<Log>]>,
    clock: Arc<dyn Clock>,
    payload_size: usize,
    state: Mutex<State>,
    /// The job, which is woken when another thread changes the first record of a partition.
    job: Arc<WaitList>,
    /// The callers that wait for a pass to end or for the queue to become empty.
    waiters: Arc<WaitList>,
}

impl DelayQueue {
    /// Creates a queue and starts its job.
    pub(super) fn start(
        logs: Arc<[Arc<Log>]>,
        runtime: &Runtime,
        payload_size: usize,
    ) -> Result<Arc<Self>, ErrorCode> {
        let new = Arc::new(Self {
            logs,
            clock: runtime.clock.clone(),
            payload_size,
            state: Mutex::default(),
            job: Arc::default(),
            waiters: Arc::default(),
        });

        let queue = Arc::downgrade(&new);
        let job = DelayJob {
            queue,
            payload_size,
            registration: None,
            full: HashMap::new(),
        };
        runtime
            .spawn(DELAY_THREAD, job)
            .map(|()| new)
            .map_err(|_| ErrorCode::Spawn)
    }

    pub(super) fn len(&self) -> u64 {
        self.state.lock().len as u64
    }

    /// Returns `true` if a record is due, other than one that a pass is trying to append.
    pub(super) fn has_due_record(&self) -> bool {
        let now = self.clock.now();
        let state = self.state.lock();

        let next_partition = |key: &Key| state.first_from(key.partition + 1);
        iter::successors(state.first_from(0), next_partition).any(|key| key.due <= now)
    }

    /// Moves the value from `value` to the queue, unless that has `capacity` records or is sealed.
    pub(super) fn insert<T: Send + 'static>(
        &self,
        (partition, due): (u32, Timestamp),
        value: &mut Option<T>,
        weight: Option<u64>,
        capacity: usize,
    ) -> Result<(), ErrorCode> {
        let mut state = self.state.lock();
        if state.sealed {
            return Err(ErrorCode::Closed);
        } else if state.len >= capacity {
            return Err(ErrorCode::DelayQueueFull);
        }
        let key = Key {
            partition,
            due,
            sequence: state.next_sequence,
        };
        let record = try_box(|| Delayed(value.take(), weight));
        state
            .records
            .insert(key, record.ok_or(ErrorCode::OutOfMemory)?);
        state.next_sequence += 1;
        state.len += 1;
        let is_first = state.first_from(partition) == Some(key);
        drop(state);
        if is_first {
            self.job.wake();
        }
        Ok(())
    }

    /// Removes the records, and returns them in the order of their times.
    pub(super) fn take<T: 'static>(&self, wait: Wait<'_>) -> Vec<(Timestamp, T)> {
        let mut records = Vec::new();
        // A pass may put a record back, so this repeats until none is in progress.
        let take_all = self.condition(|| {
            let mut state = self.state.lock();
            state.len -= state.records.len();
            records.extend(mem::take(&mut state.records));
            !state.in_pass || IN_PASS.get()
        });
        let _ = wait.block_on(&mut Parker::default(), take_all);
        self.job.wake();
        self.waiters.wake();
        records.sort_by_key(|(key, _)| (key.due, key.sequence));
        let values = records.into_iter().map(|(key, mut record)| {
            let value = record.value().downcast_mut().and_then(Option::<T>::take);
            (key.due, value.expect("a topic has one payload type"))
        });
        values.collect()
    }

    /// Refuses later records and ends the job. The records stay in the queue.
    pub(super) fn seal(&self) {
        self.state.lock().sealed = true;
        self.job.wake();
        self.waiters.wake();
    }

    /// Returns a condition that holds when the queue is empty, or when it can no longer become so.
    pub(super) fn until_empty(&self) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
        self.condition(|| {
            let state = self.state.lock();
            state.len == 0 || state.sealed
        })
    }

    /// Returns a condition that holds once it has appended the due records that fit.
    pub(super) fn flush(&self) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
        self.condition(|| {
            let pass = || self.pass(&mut HashMap::new(), None);
            let is_done = with_stack_for(self.payload_size, pass).is_some();
            if is_done {
                // The job may have found this pass in progress.
                self.job.wake();
            }
            is_done || IN_PASS.get()
        })
    }

    fn condition(
        &self,
        mut check: impl FnMut() -> bool,
    ) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
        let mut registration = None;
        move |waker| {
            waker.inspect(|waker| self.waiters.arm_and_fence(&mut registration, waker));
            check().then_some(()).ok_or(Sleep::UNTIL_WOKEN)
        }
    }

    /// Appends the due records that fit, and returns what the job should do next. Returns `None` if
    /// another pass is in progress. `waker` is woken when a full partition may have capacity.
    fn pass(
        &self,
        full: &mut HashMap<u32, Option<Registration>>,
        waker: Option<&Waker>,
    ) -> Option<Step> {
        let _pass = Pass::begin(self)?;
        let now = self.clock.now();
        let mut state = self.state.lock();
        // Publishers could keep the pass running, so it stops at records that they add meanwhile.
        let first_new = state.next_sequence;
        let (mut from, mut sleep) = (0, Sleep::UNTIL_WOKEN);
        while let Some(key) = state.first_from(from).filter(|_| !state.sealed) {
            from = key.partition;
            let mut wait = Sleep::until(key.due);
            if key.due <= now && key.sequence < first_new {
                let mut record = state.records.remove(&key).expect("the key was just found");
                drop(state);
                let log = &self.logs[key.partition as usize];
                let registration = full.entry(key.partition).or_default();
                match append((key.partition, log), &mut *record, registration, waker) {
                    Ok(()) => {
                        // A handler that receives the record can use its place in the queue.
                        self.state.lock().len -= 1;
                        log.wake_consumers();
                        log.reclaim();
                        drop(record);
                        state = self.state.lock();
                        continue;
                    }
                    Err(until_capacity) => wait = until_capacity,
                }
                state = self.state.lock();
                state.records.insert(key, record);
            }
            sleep.until = sleep.until.min(wait.until);
            sleep.recheck |= wait.recheck;
            from += 1;
        }
        Some(if state.sealed {
            Step::Done
        } else {
            Step::Idle(sleep)
        })
    }
}

/// Appends a record, or returns how to sleep until the log may have capacity.
fn append(
    (partition, log): (u32, &Log),
    record: &mut dyn Payload,
    registration: &mut Option<Registration>,
    waker: Option<&Waker>,
) -> Result<(), Sleep> {
    let timestamp = log.before_append();
    let mut check = |synchronize| record.retry_append((partition, log), timestamp, synchronize);
    let result = check(false).or_else(|_| log.check_commits(registration, waker, check))?;
    match result {
        Ok(_) => Ok(()),
        // Nothing reports that memory has become available.
        Err(AppendError::OutOfMemory) => Err(Sleep {
            recheck: true,
            ..Sleep::UNTIL_WOKEN
        }),
        // A log is sealed only after its queue, which ends the pass.
        Err(_) => Err(Sleep::UNTIL_WOKEN),
    }
}

/// The exclusive right to append a queue's records.
struct Pass<'a> {
    queue: &'a DelayQueue,
    was_in_pass: bool,
}

impl<'a> Pass<'a> {
    fn begin(queue: &'a DelayQueue) -> Option<Self> {
        let is_taken = mem::replace(&mut queue.state.lock().in_pass, true);
        (!is_taken).then(|| Self {
            queue,
            was_in_pass: IN_PASS.replace(true),
        })
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        IN_PASS.set(self.was_in_pass);
        self.queue.state.lock().in_pass = false;
        self.queue.waiters.wake();
    }
}

struct DelayJob {
    queue: Weak<DelayQueue>,
    payload_size: usize,
    registration: Option<Registration>,
    /// The job's entry in the wait list of each partition, once it has found that full.
    full: HashMap<u32, Option<Registration>>,
}

impl Job for DelayJob {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        let Some(queue) = self.queue.upgrade() else {
            return Step::Done;
        };
        waker.inspect(|waker| queue.job.arm_and_fence(&mut self.registration, waker));
        queue
            .pass(&mut self.full, waker)
            .unwrap_or(Step::Idle(Sleep::UNTIL_WOKEN))
    }

    fn payload_size(&self) -> usize {
        self.payload_size
    }
}

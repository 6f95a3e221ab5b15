//! The state that a topic's delayed publishes share with the writer.
//!
//! All of it is under one lock. A waiter arms its entry before it takes the lock, and is woken after
//! the lock is released.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Wake, Waker};

use crate::backend::{DelayRefusal, DelayStatus, Extent};
use crate::durable::activity::Activity;
use crate::error::StorageError;
use crate::sync::Mutex;
use crate::time::Timestamp;
use crate::wait::{Sleep, WaitList};

/// The size of the records in the inbox at which it refuses further ones. A delayed publish never
/// waits, so nothing else would keep a slow disk from using up the memory.
const MAX_BYTES: usize = 64 << 20;

/// What a record counts in addition to its payload, in the inbox and in the share of a round.
pub(super) const RECORD_OVERHEAD: usize = 128;

/// A record that has been accepted, and is not a row yet.
pub(super) struct NewDelayed {
    pub(super) partition: u32,
    pub(super) due: Timestamp,
    pub(super) payload: Vec<u8>,
}

impl NewDelayed {
    fn size(&self) -> usize {
        self.payload.len() + RECORD_OVERHEAD
    }
}

/// How many records have been accepted, and how often a close has asked for the due ones.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Requests {
    pub(super) records: u64,
    pub(super) closes: u64,
}

/// The writer's state after its last transaction.
#[derive(Default)]
pub(super) struct Report {
    /// The requests that it has completed.
    pub(super) completed: Requests,
    pub(super) rows: u64,
    /// The number of those rows that are undecodable or damaged.
    pub(super) failed_rows: u64,
    /// The latest failure of one of those, if this broker has seen one.
    pub(super) error: Option<StorageError>,
    pub(super) has_full_partition: bool,
}

#[derive(Default)]
struct State {
    records: VecDeque<NewDelayed>,
    bytes: usize,
    requests: Requests,
    report: Report,
    is_sealed: bool,
}

impl State {
    fn unstored(&self) -> u64 {
        self.requests.records - self.report.completed.records
    }

    fn len(&self) -> u64 {
        self.unstored() + self.report.rows
    }
}

pub(crate) struct Inbox {
    state: Mutex<State>,
    /// Woken for each request, and by a full partition that may have room again.
    pub(super) activity: Arc<Activity>,
    /// The drains and closes that wait for a report.
    waiters: Arc<WaitList>,
}

/// The broker's side.
impl Inbox {
    /// `writer` is the list in which the writer sleeps.
    pub(crate) fn new(writer: Arc<WaitList>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            activity: Activity::new(writer),
            waiters: Arc::default(),
        })
    }

    /// Accepts an encoded value, unless the topic has `capacity` delayed records.
    pub(crate) fn insert(
        &self,
        partition: u32,
        due: Timestamp,
        mut payload: Vec<u8>,
        capacity: usize,
    ) -> Result<(), DelayRefusal> {
        payload.shrink_to_fit();
        let record = NewDelayed {
            partition,
            due,
            payload,
        };

        let mut state = self.state.lock();
        if state.is_sealed {
            return Err(DelayRefusal::Sealed);
        }
        if state.len() >= capacity as u64 {
            return Err(DelayRefusal::Full);
        }
        if state.bytes >= MAX_BYTES {
            return Err(DelayRefusal::UnstoredBytes(MAX_BYTES as u64));
        }

        state.bytes += record.size();
        state.records.push_back(record);
        state.requests.records += 1;
        drop(state);

        self.activity.wake_by_ref();
        Ok(())
    }

    pub(crate) fn status(&self) -> DelayStatus {
        let state = self.state.lock();

        DelayStatus {
            len: state.len(),
            unstored: state.unstored(),
            has_full_partition: state.report.has_full_partition,
            error: state.report.error.clone(),
        }
    }

    pub(crate) fn seal(&self) {
        self.state.lock().is_sealed = true;
        self.waiters.wake();
    }

    /// Returns a condition that holds once the records of this extent are in their logs, or never
    /// will be.
    pub(crate) fn until_published(
        &self,
        extent: Extent,
    ) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> + use<'_> {
        // The last report may be from before a record became due, or before a group made room.
        let close = matches!(extent, Extent::Close).then(|| self.request_due_records());
        let mut registration = None;

        move |waker| {
            if let Some(waker) = waker {
                self.waiters.arm_and_fence(&mut registration, waker);
            }

            let state = self.state.lock();
            let report = &state.report;
            let is_complete = match close {
                Some(close) => report.completed.closes >= close,
                // A drain stops waiting if only failed rows are left and it can report why.
                None => report.error.is_some() && state.len() <= report.failed_rows,
            };

            if is_complete || state.len() == 0 || state.is_sealed {
                Ok(())
            } else {
                Err(Sleep::UNTIL_WOKEN)
            }
        }
    }

    /// Asks the writer to promote the due records that fit, and returns the number of the request.
    fn request_due_records(&self) -> u64 {
        let mut state = self.state.lock();
        if state.len() == 0 {
            return state.report.completed.closes;
        }

        state.requests.closes += 1;
        let number = state.requests.closes;
        drop(state);

        self.activity.wake_by_ref();
        number
    }
}

/// The writer's side.
impl Inbox {
    pub(super) fn requests(&self) -> Requests {
        self.state.lock().requests
    }

    /// Removes at most `count` of the oldest records, and stops once they have `share` bytes.
    pub(super) fn take(&self, count: u64, share: usize) -> Vec<NewDelayed> {
        let mut state = self.state.lock();
        let mut records = Vec::new();
        let mut bytes = 0;

        while bytes < share && (records.len() as u64) < count {
            let record = state.records.pop_front();
            let record = record.expect("the writer has counted the record");
            bytes += record.size();
            records.push(record);
        }
        state.bytes -= bytes;

        // The memory of a burst is not kept.
        if state.records.is_empty() {
            state.records = VecDeque::new();
        }
        records
    }

    pub(super) fn report(&self, report: Report) {
        self.state.lock().report = report;
        self.waiters.wake();
    }
}

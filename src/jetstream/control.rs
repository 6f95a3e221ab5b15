//! Ending the wait of a failed record in a partition that any process may own.
//!
//! The caller makes a [request](super::requests) if the entry's checkpoint lists the record as
//! failed or postponed. The owner then does what a local call does. A request for a dead letter waits
//! while the record is in flight or has not been fetched, and during a handover.
//!
//! A request leaves the entry with the first commit that has its result, so a takeover cannot lose
//! it. Carrying it out twice is harmless: a retry names the attempt that it follows, and a
//! dead letter has the same message id each time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::requests::Request;
use super::tasks::AbortOnDrop;
use crate::backend::group::{PartitionHandle, WaitingRecord};
use crate::executor::mode::{Mode, Waits};
use crate::executor::offload;
use crate::group::GroupState;
use crate::position::Position;

/// How the wait of a record ends.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Retry,
    DeadLetter,
}

impl Action {
    /// Returns the request for the failed `record` at `offset`.
    pub(super) fn request(self, offset: u64, record: &WaitingRecord) -> Request {
        match self {
            Self::Retry => Request::Retry(offset, record.attempts),
            Self::DeadLetter => Request::DeadLetter(offset),
        }
    }
}

/// One owner's progress with the requests for its partition's failed records.
pub(super) struct Control {
    group: Arc<GroupState>,
    partition: u32,
    /// The requests that have been carried out, each with the window's number of changes by then.
    /// The first commit that has as many changes has the result.
    finished: BTreeMap<Request, u64>,
    /// The task that makes dead letters.
    task: Option<AbortOnDrop>,
}

impl Control {
    pub(super) fn new(group: Arc<GroupState>, partition: u32) -> Self {
        Self {
            group,
            partition,
            finished: BTreeMap::new(),
            task: None,
        }
    }

    /// Carries out those of the entry's requests that are ready.
    pub(super) fn advance(&mut self, requests: &[Request]) {
        // A request that has left the entry can be made again.
        self.finished
            .retain(|request, _| requests.contains(request));

        let mut to_dead_letter = Vec::new();
        for &request in requests {
            if self.finished.contains_key(&request) {
                continue;
            }

            match request {
                Request::Retry(offset, attempts) => self.retry(offset, attempts),
                Request::DeadLetter(offset) if self.has_waited(offset) => {
                    to_dead_letter.push(offset);
                }
                Request::DeadLetter(_) => self.finish(request),
                Request::Redrive(..) => {}
            }
        }

        self.task.take_if(|AbortOnDrop(task)| task.is_finished());
        to_dead_letter.retain(|&offset| self.can_dead_letter(offset));
        if self.task.is_none() && !to_dead_letter.is_empty() {
            self.spawn_task(to_dead_letter);
        }
    }

    /// Removes the requests whose results are in a commit that has the window's first `changes`.
    pub(super) fn remove_finished(&self, requests: &mut Vec<Request>, changes: u64) {
        requests.retain(|request| {
            let needed = self.finished.get(request);

            needed.is_none_or(|&needed| changes < needed)
        });
    }

    fn retry(&mut self, offset: u64, attempts: u32) {
        let partition = self.partition;

        // A request for an earlier attempt is obsolete. The call fails only if the broker is
        // closing, and the request then stays for the next owner.
        let is_current = self.failed_attempts(offset) == attempts;
        if !is_current || self.group.retry_now(Position { partition, offset }).is_ok() {
            self.finish(Request::Retry(offset, attempts));
        }
    }

    fn finish(&mut self, request: Request) {
        let changes = self.handle().read(|state| state.version().changes());

        self.finished.insert(request, changes);
    }

    /// Returns zero for a record that is settled.
    fn failed_attempts(&self, offset: u64) -> u32 {
        self.handle().read(|state| state.failed_attempts(offset))
    }

    /// Returns `true` if the record is unsettled, and has failed or is postponed.
    fn has_waited(&self, offset: u64) -> bool {
        self.handle().read(|state| {
            let record = state.waiting_record(offset);

            state.failed_attempts(offset) > 0 || record.is_some_and(|record| record.is_postponed)
        })
    }

    fn can_dead_letter(&self, offset: u64) -> bool {
        let handle = self.handle();

        !handle.read(|state| state.is_in_progress(offset)) && handle.is_available(offset)
    }

    fn handle(&self) -> PartitionHandle<'_> {
        PartitionHandle::new(&self.group, self.partition)
    }

    /// Makes dead letters of records. A later [`advance`](Self::advance) finds them settled.
    fn spawn_task(&mut self, offsets: Vec<u64>) {
        let group = self.group.clone();
        let partition = self.partition;

        self.task = Some(AbortOnDrop(tokio::spawn(async move {
            let waits = Waits::new(group.runtime(), Mode::Suspend, Duration::MAX);
            let external = group.partition(partition).log().external();
            let payload_size = external.map_or(0, |external| external.records.payload_size());

            for offset in offsets {
                let group = group.clone();
                let call = move || group.dead_letter_now(Position { partition, offset });

                // The group's hook may block, which would stop the heartbeats on this thread.
                let _ = offload(waits, payload_size, call).await;
            }
        })));
    }
}

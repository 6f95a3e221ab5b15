//! The members that are tasks: a loop around `recv_async`, a loop over a stream, and `run`.
//!
//! Their handlers report each start and end, and the model checks that it allows them. A handler
//! can stay suspended for some of the scenario's steps, so that those steps happen while its
//! records are in flight. Once all tasks are idle, the model must allow no further start. A lost
//! wake-up or alarm fails that check.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Context;

use futures::StreamExt;
use futures::channel::oneshot;
use ringlog::{Consumer, DeliveryOrder, Error, Failure, Record, RecvError};

use super::super::model::{BatchSize, Event, Refusal, Settlement};
use super::super::scenario::{Driver, Fault, MemberSpec};
use super::{
    Call, Calls, Handle, Harness, Member, Payload, Scripts, Seen, outcome, refusal, settlement,
};
use crate::support::tasks::yield_now;

/// The number of steps that each suspended handler still waits for, and a sender that resumes it.
pub(super) type Suspended = Arc<Mutex<Vec<(usize, oneshot::Sender<()>)>>>;

/// What an async member has done. Each member numbers its handler calls.
pub(super) enum Report {
    /// A handler has started with records of this partition, or with a tick.
    Started(usize, usize, Vec<Seen>),
    /// A handler has returned, or its future has been dropped.
    Finished(usize, Option<Settlement>),
    /// A poll of the member's future has ended. A member reports this only if the time of a receive
    /// that returns nothing matters.
    Pending,
    /// The member's future has completed.
    Ended(Result<(), Error>),
}

/// A handler that has started and not finished.
pub(super) struct AsyncCall {
    member: usize,
    number: usize,
    /// The index of its delivery in the model.
    delivery: usize,
}

#[derive(Clone)]
struct Reporter {
    calls: Calls,
    group: usize,
    member: usize,
}

impl Reporter {
    fn report(&self, report: Report) {
        let Self { group, member, .. } = *self;
        self.calls.push(Call::Async {
            group,
            member,
            report,
        });
    }
}

/// Reports the end of a handler when it is dropped.
struct Finish {
    reporter: Reporter,
    number: usize,
    settlement: Option<Settlement>,
}

impl Finish {
    fn with(mut self, fault: Option<Fault>) -> Result<(), Failure> {
        self.settlement = Some(settlement(fault));
        outcome(fault)
    }
}

impl Drop for Finish {
    fn drop(&mut self) {
        self.reporter
            .report(Report::Finished(self.number, self.settlement));
    }
}

struct Handler {
    reporter: Reporter,
    calls: usize,
    scripts: Scripts,
    /// This is `None` if handlers only yield, and do not wait for steps.
    suspended: Option<Suspended>,
}

impl Handler {
    fn call(
        &mut self,
        partition: u32,
        records: &[Record<'_, Payload>],
    ) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (steps, fault) = self.scripts.follow(records);
        self.calls += 1;
        let records = records.iter().copied().map(Seen::new).collect();
        self.reporter
            .report(Report::Started(self.calls, partition as usize, records));
        let finish = Finish {
            reporter: self.reporter.clone(),
            number: self.calls,
            settlement: None,
        };
        let suspended = self.suspended.clone();
        async move {
            match suspended {
                _ if steps == 0 => {}
                None => yield_now().await,
                Some(suspended) => {
                    let (resume, resumed) = oneshot::channel();
                    suspended.lock().unwrap().push((steps, resume));
                    resumed.await.unwrap();
                }
            }
            finish.with(fault)
        }
    }
}

/// Runs a member until it ends. The model's stats show whether each settle has had its effect.
async fn consume(
    mut consumer: Consumer<Payload>,
    spec: MemberSpec,
    mut handler: Handler,
) -> Result<(), Error> {
    match spec.driver {
        Driver::RecvAsync => loop {
            let batch = match consumer.recv_async(spec.max_batch()).await {
                Err(RecvError::Closed) => return Ok(()),
                received => received?,
            };

            let call = handler.call(batch.partition(), &Vec::from_iter(&batch));
            let _ = match call.await {
                Ok(()) => batch.ack(),
                Err(failure) => batch.nack(failure),
            };
        },
        Driver::Stream => {
            let mut deliveries = consumer.into_stream();
            while let Some(delivery) = deliveries.next().await {
                let delivery = delivery?;
                let result = handler
                    .call(delivery.partition(), &[delivery.as_record()])
                    .await;
                let _ = delivery.settle(result);
            }
            Ok(())
        }
        _ => {
            let call = |record: ringlog::future::OwnedRecord<Payload>| {
                handler.call(record.partition(), &[record.as_record()])
            };
            consumer.run(spec.concurrency(), call).await
        }
    }
}

impl Harness {
    pub(super) fn spawn_member(
        &mut self,
        group: usize,
        member: usize,
        spec: MemberSpec,
        consumer: Consumer<Payload>,
    ) -> Handle {
        let reporter = Reporter {
            calls: self.calls_of(group),
            group,
            member,
        };
        // The model does not know which other partitions a task has tried before a handler starts.
        let suspended = (self.model.spec.partitions == 1).then(|| self.suspended.clone());
        let handler = Handler {
            reporter: reporter.clone(),
            calls: 0,
            scripts: Scripts::new(spec),
            suspended,
        };
        let settings = self.model.groups[group].spec;
        let can_lose_records = self.model.spec.drop_oldest || settings.drops();
        let reports_polls = settings.order == DeliveryOrder::Key || can_lose_records;

        Handle::Async(self.tasks.spawn(async move {
            let mut future = pin!(consume(consumer, spec, handler));
            let poll_and_report = |cx: &mut Context<'_>| {
                let poll = future.as_mut().poll(cx);
                if poll.is_pending() && reports_polls {
                    reporter.report(Report::Pending);
                }
                poll
            };

            let result = poll_fn(poll_and_report).await;
            reporter.report(Report::Ended(result));
        }))
    }

    /// Runs the tasks, and the push members that they wake, until all of them are idle.
    pub(super) fn run_tasks(&mut self) {
        let mut steps = 0;
        while self.tasks.step() {
            self.simulator.run_until_idle();
            steps += 1;
            assert!(steps < 100_000, "the tasks do not become idle");
        }
    }

    /// Counts one step for the suspended handlers. Returns `true` if that has resumed any.
    pub(super) fn resume_handlers(&mut self) -> bool {
        let mut is_resumed = false;
        let mut suspended = self.suspended.lock().unwrap();
        for (steps, resume) in std::mem::take(&mut *suspended) {
            match steps {
                0 => is_resumed |= resume.send(()).is_ok(),
                _ => suspended.push((steps - 1, resume)),
            }
        }
        is_resumed
    }

    /// Returns the deliveries that a member's handlers are working on.
    pub(super) fn deliveries_of(&self, member: usize) -> Vec<usize> {
        self.async_calls
            .iter()
            .filter(|c| c.member == member)
            .map(|c| c.delivery)
            .collect()
    }

    /// Returns whether a member's concurrency and its group's order allow one more handler. The
    /// model itself lets a consumer have several deliveries from one partition in flight.
    pub(super) fn may_start(&mut self, group: usize, member: usize, partition: usize) -> bool {
        let running = self.deliveries_of(member);
        let is_busy = running
            .iter()
            .any(|&id| self.model.deliveries[id].partition == partition);
        let group = &mut self.model.groups[group];
        running.len() < group.member(member).spec.concurrency()
            && !(is_busy && group.spec.order == DeliveryOrder::Partition)
            && !self.ending.contains_key(&member)
    }

    pub(super) fn replay_async(&mut self, group: usize, member: usize, report: Report) {
        let spec = self.model.groups[group].member(member).spec;
        match report {
            Report::Started(number, partition, records) => {
                assert!(
                    self.may_start(group, member, partition),
                    "{member} is busy: {records:?}"
                );
                self.model.groups[group].member(member).stalled = false;
                self.model.groups[group].member(member).poll_deadline = 0;
                self.model.groups[group].renew_poll_deadline(member, self.model.now);
                self.check_priority(group, member, partition);
                let max = self.batch_limit(group, spec.max_batch(), records.len());
                let size = BatchSize {
                    max,
                    actual: records.len(),
                };
                let delivery = self.model.acquire(group, member, partition, size);
                let delivery =
                    delivery.unwrap_or_else(|| panic!("{member} must not receive {records:?}"));
                assert_eq!(records, self.records(delivery));
                self.model.deliveries[delivery].is_borrowed = spec.driver == Driver::RecvAsync;
                if !self.deliveries_of(member).is_empty() {
                    self.model.groups[group].events.insert(Event::Overlapped);
                }
                self.async_calls.push(AsyncCall {
                    member,
                    number,
                    delivery,
                });
            }
            Report::Finished(number, settlement) => {
                let is_this = |call: &AsyncCall| (call.member, call.number) == (member, number);
                let index = self.async_calls.iter().position(is_this).unwrap();
                let id = self.async_calls.remove(index).delivery;
                let has_left = self.members.iter().all(|other| other.id != member);
                let is_expired = self.model.deliveries[id].deadline <= self.model.now;
                assert!(
                    settlement.is_some() || has_left || is_expired,
                    "a handler was dropped"
                );
                let settlement = settlement.unwrap_or(match spec.driver {
                    Driver::Run => Settlement::Release,
                    _ => Settlement::Fail(Fault::Retry, "Unsettled"),
                });
                let _ = self.model.settle_rest(id, settlement);
                self.model.deliveries[id].is_borrowed = false;
            }
            Report::Pending => self.repeat_receives_before_sleep(group, member),
            Report::Ended(result) => self.replay_end(group, member, result),
        }
    }

    /// Checks that a member has ended at the right time and for the right reason, and removes it.
    fn replay_end(&mut self, group: usize, member: usize, result: Result<(), Error>) {
        // The receive that has found the end has also ended a stall.
        if !self.ending.contains_key(&member) {
            self.model.groups[group].member(member).stalled = false;
        }

        // The member also ends if its partitions have returned to one that was stalled.
        self.end_stalls_of_idle_tasks();

        self.ask_in_model(group, member);
        let Some(&found) = self.ending.get(&member) else {
            panic!("{member} has ended too early: {result:?}");
        };

        // One of the last calls of `run` can have failed since it has found its end.
        let is_at_halt = self.model.has_partition_at_halt(group, member);
        let expected = match found {
            Refusal::Halted => found,
            _ => self.model.explain_end(group, member),
        };
        if let Err(Error::Halted(halt)) = &result
            && is_at_halt
        {
            self.check_told_halt(group, halt);
        }
        let actual = result.map_or_else(refusal, |()| Refusal::Closed);
        assert_eq!(actual, expected, "the end of {member}");

        self.model.tell(group, member, expected);
        self.model.groups[group].events.insert(Event::Ended);
        self.members.retain(|other| other.id != member);
        self.model.leave(group, member);
    }

    /// Repeats the receives that a member has made before its task went to sleep. Although they have
    /// returned nothing, they have admitted the records that wait for their keys, and a failure then
    /// moves those to the retry queue. They have also built the dead letters of lost records, before
    /// those of any later failure.
    fn repeat_receives_before_sleep(&mut self, group: usize, member: usize) {
        for partition in self.model.groups[group].partitions_of(member) {
            let state = &self.model.groups[group];
            let has_effect = state.spec.order == DeliveryOrder::Key
                || state.partitions[partition].has_lost_failure();

            if has_effect && self.may_start(group, member, partition) {
                let size = BatchSize { max: 1, actual: 0 };
                self.model.prepare(group, member, partition, size, u64::MAX);
            }
        }
    }

    /// Repeats a member's last receive, which has returned no record. Such a receive still has
    /// effects: it builds dead letters, and it can report that the member is finished.
    fn ask_in_model(&mut self, group: usize, member: usize) {
        let concurrency = self.model.groups[group].member(member).spec.concurrency();
        if self.deliveries_of(member).len() == concurrency || self.ending.contains_key(&member) {
            return;
        }

        self.model.forget_moved_timers(group, member);

        let mut has_asked_all = true;
        for partition in self.model.groups[group].partitions_of(member) {
            if !self.may_start(group, member, partition) {
                has_asked_all = false;
                continue;
            }
            let size = BatchSize { max: 1, actual: 0 };
            let missed = self.model.acquire(group, member, partition, size);
            let missed = missed.map(|delivery| self.records(delivery));
            assert_eq!(
                missed, None,
                "async member {member} is idle although it has records"
            );
        }

        // `run` waits for its calls, unless their results can no longer bring it a record.
        let is_idle = self.deliveries_of(member).is_empty();
        let end = if is_idle || (has_asked_all && self.model.is_finished(group, member)) {
            self.model.end_consumer(group, member)
        } else {
            let is_stopped = self.model.is_stopped_by_halts(group, member);
            is_stopped.then_some(Refusal::Halted)
        };
        self.ending.extend(end.map(|end| (member, end)));
    }

    /// Notes that the tasks without a handler have asked for records again, which ends a stall.
    fn end_stalls_of_idle_tasks(&mut self) {
        for index in self.select_members(|handle| matches!(handle, Handle::Async(_))) {
            let Member { group, id, .. } = self.members[index];
            if self.deliveries_of(id).is_empty() {
                self.model.groups[group].member(id).stalled = false;
            }
        }
    }

    /// Checks that no task could start a handler, has outlived a lease in `run`, or should end.
    pub(super) fn check_idle_tasks(&mut self) {
        self.end_stalls_of_idle_tasks();

        let members = self.select_members(|handle| matches!(handle, Handle::Async(_)));
        for &index in &members {
            let Member { group, id, .. } = self.members[index];
            // A member that could start a handler is waiting, and still is at the next advance.
            let concurrency = self.model.groups[group].member(id).spec.concurrency();
            if self.deliveries_of(id).len() < concurrency {
                self.model.groups[group].renew_poll_deadline(id, self.model.now + 1);
            }
        }
        for index in members {
            let Member { group, id, .. } = self.members[index];
            self.ask_in_model(group, id);
            let running = self.deliveries_of(id);
            assert!(
                !(self.ending.contains_key(&id) && running.is_empty()),
                "{id} has not ended"
            );
            if self.model.groups[group].member(id).spec.driver == Driver::Run {
                let is_expired = |&d: &usize| self.model.deliveries[d].deadline <= self.model.now;
                assert!(
                    !running.iter().any(is_expired),
                    "a handler of {id} outlives its lease"
                );
            }
        }
    }
}

//! A subscribed handler, which takes one record or one batch at a time.

use std::sync::Arc;
use std::time::Duration;

use ringlog::config::MemberConfig;
use ringlog::executor::{Step, Task};
use ringlog::{Batch, Error, Failure, Group, Record, Subscription};

use super::recorder::Recorder;
use crate::history::{End, Seen};
use crate::payload::Payload;
use crate::scenario::{Behavior, Driver, Outcome, Settlement};
use crate::world::background::Spawned;
use crate::world::waiter::Waiter;

pub(super) struct Push {
    /// `None` once the task has finished.
    task: Option<Task>,
    subscription: Subscription,
}

impl Push {
    pub(super) fn subscribe(
        group: &Group<Payload>,
        config: MemberConfig,
        driver: Driver,
        recorder: &Arc<Recorder>,
    ) -> Result<Self, Error> {
        let spawned = Spawned::default();
        let config = config.executor(spawned.clone());
        let recorder = recorder.clone();

        let subscription = if driver == Driver::BatchHandler {
            group.subscribe_batch(config, move |batch| handle_batch(batch, &recorder))?
        } else {
            group.subscribe(config, move |record| handle_record(record, &recorder))?
        };

        Ok(Self {
            task: spawned.take().pop(),
            subscription,
        })
    }

    pub(super) fn poll(&mut self, waiter: &mut Waiter, recorder: &Recorder) -> Seen {
        let Some(task) = &mut self.task else {
            return Seen::Nothing;
        };

        match recorder.poll_handler(|| waiter.poll_task(task)) {
            Step::Progress => Seen::Done,
            Step::Idle(_) => Seen::Nothing,
            Step::Done => {
                self.task = None;
                Seen::Ended(End::Stopped)
            }
        }
    }

    pub(super) fn leave(mut self, waiter: &mut Waiter, recorder: &Recorder) {
        // The call times out, because the task has to run before the member has left.
        let _ = self.subscription.unsubscribe(Duration::ZERO);

        self.poll(waiter, recorder);
    }
}

fn handle_record(record: Record<'_, Payload>, recorder: &Recorder) -> Result<(), Failure> {
    let in_flight = recorder.received(record);

    match recorder.behavior(record) {
        Behavior::Returns(outcome) => recorder.returns(&in_flight, outcome),
        Behavior::TakesSteps => recorder.returns(&in_flight, Outcome::Ack),
    }
}

/// The first record decides what happens to the batch.
fn handle_batch(batch: &Batch<'_, Payload>, recorder: &Recorder) -> Result<(), Failure> {
    let in_flight = recorder.received_batch(batch);
    if let Some(tick) = in_flight.tick {
        return recorder.returns(&in_flight, recorder.outcome_of_tick(tick));
    }

    let first = batch.iter().next().expect("only a tick is empty");
    match recorder.behavior(first) {
        Behavior::Returns(outcome) => recorder.returns(&in_flight, outcome),
        Behavior::TakesSteps => {
            in_flight.settle_part(batch, Settlement::AckThrough);
            recorder.returns(&in_flight, Outcome::Ack)
        }
    }
}

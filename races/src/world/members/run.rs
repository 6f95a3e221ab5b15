//! A consumer that runs an async handler, some of whose calls wait for an operation to end them.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};

use ringlog::future::OwnedRecord;
use ringlog::{Consumer, Error};

use super::end_after;
use super::recorder::Recorder;
use crate::history::{End, Seen};
use crate::payload::Payload;
use crate::scenario::{Behavior, Outcome, Settlement};
use crate::world::settling::{choose, outcome_of};
use crate::world::waiter::Waiter;

type RunFuture = Pin<Box<dyn Future<Output = Result<(), Error>>>>;

pub(super) struct Run {
    /// `None` once it has completed.
    future: Option<RunFuture>,
    calls: Rc<Calls>,
}

#[derive(Default)]
struct Calls {
    /// The calls that have not been told how to end, oldest first. The library can drop them.
    waiting: RefCell<Vec<Weak<Call>>>,
    /// The number of times that a call has begun or returned.
    events: Cell<usize>,
}

#[derive(Default)]
struct Call {
    outcome: Cell<Option<Outcome>>,
    waker: Cell<Option<Waker>>,
}

impl Run {
    pub(super) fn new(
        consumer: Consumer<Payload>,
        concurrency: usize,
        recorder: &Arc<Recorder>,
    ) -> Self {
        let calls = Rc::new(Calls::default());

        let shared = calls.clone();
        let recorder = recorder.clone();
        let handler = move |record: OwnedRecord<Payload>| {
            let in_flight = recorder.received(record.as_record());
            let call = shared.begin(recorder.behavior(record.as_record()));

            let id = record.id();
            let calls = shared.clone();
            let recorder = recorder.clone();
            async move {
                let outcome = call.outcome().await;

                // The payload checks that it has been neither dropped nor overwritten.
                require!(record.id() == id, "a lent payload has changed", id);

                calls.count_event();
                recorder.returns(&in_flight, outcome)
            }
        };

        Self {
            future: Some(Box::pin(consumer.run(concurrency, handler))),
            calls,
        }
    }

    /// Lets some of the waiting calls return when they are next polled.
    pub(super) fn end_calls(&self, settlement: Settlement) {
        let waiting = self.calls.waiting.take();
        let waiting = Vec::from_iter(waiting.iter().filter_map(Weak::upgrade));

        let (chosen, _) = choose(&waiting, settlement);
        for call in chosen {
            call.outcome.set(Some(outcome_of(settlement)));
            call.waker.take().into_iter().for_each(Waker::wake);
        }

        let others = waiting.iter().filter(|call| call.outcome.get().is_none());
        self.calls
            .waiting
            .replace(others.map(Rc::downgrade).collect());
    }

    pub(super) fn poll(&mut self, waiter: &mut Waiter, recorder: &Recorder) -> Seen {
        let Some(future) = &mut self.future else {
            return Seen::Nothing;
        };
        let events = self.calls.events.get();

        let poll = recorder.poll_handler(|| waiter.poll(|cx| future.as_mut().poll(cx)));
        if let Poll::Ready(result) = poll {
            self.future = None;
            return Seen::Ended(result.map_or_else(end_after, |()| End::Clean));
        }
        Seen::done_if(self.calls.events.get() > events)
    }
}

impl Calls {
    fn begin(&self, behavior: Behavior) -> Rc<Call> {
        let call = Rc::new(Call::default());

        match behavior {
            Behavior::Returns(outcome) => call.outcome.set(Some(outcome)),
            Behavior::TakesSteps => self.waiting.borrow_mut().push(Rc::downgrade(&call)),
        }
        self.count_event();
        call
    }

    fn count_event(&self) {
        self.events.set(self.events.get() + 1);
    }
}

impl Call {
    fn outcome(&self) -> impl Future<Output = Outcome> {
        poll_fn(|cx| {
            self.waker.set(Some(cx.waker().clone()));
            self.outcome.get().map_or(Poll::Pending, Poll::Ready)
        })
    }
}

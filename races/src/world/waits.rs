//! The async calls that wait, each as a future that operations poll.

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use ringlog::time::Clock;
use ringlog::{CloseError, CloseReport, Topic};

use super::clock::PERIOD;
use super::config::GROUP_NAMES;
use super::publishing::publish_async;
use super::waiter::{Status, Waiter};
use super::{TOPIC, World};
use crate::history::{self, Closed, Seen};
use crate::payload::Payload;
use crate::scenario::Wait;

type Call = Pin<Box<dyn Future<Output = Seen>>>;

pub(super) struct Waiting {
    call: Call,
    waiter: Waiter,
}

impl World {
    pub(super) fn poll_wait(&self, wait: Wait) -> Seen {
        let mut slot = self.waits[wait as usize].borrow_mut();
        let Waiting { call, waiter } = slot.get_or_insert_with(|| Waiting {
            call: self.begin(wait),
            waiter: Waiter::default(),
        });

        let Poll::Ready(seen) = waiter.poll(|cx| call.as_mut().poll(cx)) else {
            return Seen::Pending;
        };
        *slot = None;
        seen
    }

    pub(super) fn cancel_wait(&self, wait: Wait) -> Seen {
        Seen::done_if(self.waits[wait as usize].take().is_some())
    }

    pub(crate) fn is_waiting(&self, wait: Wait) -> bool {
        self.waits[wait as usize].borrow().is_some()
    }

    pub(super) fn status_of_wait(&self, wait: Wait) -> Status {
        match &*self.waits[wait as usize].borrow() {
            Some(waiting) => waiting.waiter.status(self.environment.clock.now()),
            None => Status::Busy,
        }
    }

    fn begin(&self, wait: Wait) -> Call {
        let broker = self.broker.clone();
        let topic = self.topic.clone();
        let start = history::now();

        match wait {
            Wait::Publish | Wait::SecondPublish => self.begin_waiting_publish(topic),
            Wait::PublishWithToken => {
                self.begin_waiting_publish(topic.with_cancellation(self.publish_token.clone()))
            }
            Wait::Flush => self.begin_flush(),
            Wait::Drain => Box::pin(async move {
                let result = broker.drain_async(Duration::MAX).await;
                result.map_or(Seen::Done, |()| Seen::CaughtUp(start))
            }),
            Wait::UntilDone => Box::pin(async move {
                let result = broker.wait_until_done_async(&topic).await;
                result.map_or(Seen::Done, |()| Seen::CaughtUp(start))
            }),
            Wait::Close => {
                Box::pin(async move { seen_by_close(broker.close_timeout_async(PERIOD).await) })
            }
        }
    }

    fn begin_waiting_publish(&self, topic: Topic<Payload>) -> Call {
        let store = self.environment.store.clone();
        let store = store.filter(|_| self.settings.confirms);

        Box::pin(async move {
            let Some(position) = publish_async(&topic).await else {
                return Seen::Done;
            };

            let is_stored = store.is_none_or(|store| store.end(TOPIC) > position.offset);
            require!(
                is_stored,
                "a publish has left its record unstored",
                position
            );
            Seen::Done
        })
    }

    fn begin_flush(&self) -> Call {
        let topic = self.topic.clone();
        let store = self.environment.store.clone();
        let appended = history::read(|history| {
            let publishes = history.publishes.iter();
            publishes.filter(|it| it.appended_by < history::END).count() as u64
        });

        Box::pin(async move {
            if let (Ok(()), Some(store)) = (topic.flush_async().await, store) {
                let stored = store.end(TOPIC);
                require!(stored >= appended, "a flush has left a record unstored");
            }
            Seen::Done
        })
    }
}

pub(super) fn seen_by_close(result: Result<CloseReport, CloseError>) -> Seen {
    let report = result.unwrap_or_else(CloseError::into_report);
    if report.in_progress {
        return Seen::Done;
    }

    let drained = report.groups.iter().filter(|group| group.unacked == 0);
    let index_of = |name| GROUP_NAMES.iter().position(|&other| other == name);

    Seen::Closed(Closed {
        drained: Vec::from_iter(drained.filter_map(|group| index_of(&*group.name))),
        has_stored_all: report.store_errors.is_empty(),
    })
}

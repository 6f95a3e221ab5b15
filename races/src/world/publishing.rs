//! Publishing records, and recording whether the topic has accepted them.

use std::time::Duration;

use ringlog::stats::GroupStats;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    CancellationToken, Position, Producer, PublishError, PublishErrorKind, Topic, future,
};

use super::World;
use super::clock::PERIOD;
use crate::history::{self, END, Publish, Seen};
use crate::payload::{Payload, RecordId};
use crate::scenario::{Due, TopicKind};

impl World {
    pub(super) fn publish_one(&self) -> Seen {
        let id = begin_publish(None);
        let payload = Payload::new(id);

        let position = match &self.producer {
            Some(producer) if self.fills_in_place() => {
                fill_in_place(&mut producer.borrow_mut(), payload)
            }
            Some(producer) => producer.borrow_mut().try_publish(payload).ok(),
            None => self.topic.try_publish(payload).ok(),
        };

        end_publish(id, position.is_some());
        if let Some(position) = position {
            history::locate(id, position);
        }
        Seen::done_if(position.is_some())
    }

    fn fills_in_place(&self) -> bool {
        self.settings.kind == TopicKind::Prepared && self.settings.partitions == 1
    }

    pub(super) fn publish_batch(&self, count: usize) -> Seen {
        // A batch would wait for a writer that no thread runs.
        if self.settings.confirms {
            let accepted = (0..count).take_while(|_| self.publish_one() == Seen::Done);
            return Seen::done_if(accepted.count() > 0);
        }

        let ids = Vec::from_iter((0..count).map(|_| begin_publish(None)));
        let mut payloads = Vec::from_iter(ids.iter().map(|&id| Payload::new(id)));

        // The batch keeps the payloads that it has not published, whatever the error is.
        let _ = match &self.producer {
            Some(producer) if self.fills_in_place() && count.is_multiple_of(2) => {
                fill_batch_in_place(&mut producer.borrow_mut(), &mut payloads)
            }
            Some(producer) => producer.borrow_mut().publish_batch(&mut payloads),
            None => {
                let topic = self.topic.clone().with_cancellation(cancelled());
                topic.publish_batch(&mut payloads)
            }
        };

        for id in ids {
            end_publish(id, payloads.iter().all(|left| left.id() != id));
        }
        Seen::done_if(payloads.len() < count)
    }

    pub(super) fn publish_delayed(&self, due: Due) -> Seen {
        let delay = match due {
            Due::Now => Duration::ZERO,
            Due::AtNextAdvance => PERIOD,
        };
        let time = self.environment.clock.now().saturating_add(delay);

        let id = begin_publish(Some(time));
        let is_accepted = self.topic.publish_at(Payload::new(id), time).is_ok();

        end_publish(id, is_accepted);
        Seen::done_if(is_accepted)
    }

    pub(super) fn take_delayed(&self) -> Seen {
        let taken = self.topic.take_delayed().unwrap_or_default();

        for (_, payload) in &taken {
            let id = payload.id();
            history::write(|history| history.publishes[id].is_taken = true);
        }
        Seen::done_if(!taken.is_empty())
    }

    pub(super) fn check_topic_stats(&self) -> Seen {
        let stats = self.topic.stats();

        for log in &stats.partitions {
            let len = log.end - log.start;
            let fits = len <= log.capacity || self.settings.kind == TopicKind::Durable;
            require!(
                fits && log.backlog <= len,
                "the stats of a partition are impossible",
                log
            );
        }

        let is_consistent = stats.groups.iter().all(GroupStats::is_consistent);
        require!(is_consistent, "the counters do not add up", stats.groups);

        let appended: u64 = stats.partitions.iter().map(|log| log.end).sum();
        Seen::Length(stats.delayed + appended)
    }
}

/// Publishes a record. Returns its position, unless the call fails.
pub(super) async fn publish_async(topic: &Topic<Payload>) -> Option<Position> {
    let id = begin_publish(None);
    let mut pending = PendingPublish {
        id,
        future: Some(topic.publish_async(Payload::new(id))),
    };

    let result = pending.future.as_mut()?.await;
    pending.future = None;

    let is_accepted = match &result {
        Ok(_) => true,
        Err(error) => matches!(error.kind, PublishErrorKind::Unconfirmed { .. }),
    };
    end_publish(id, is_accepted);

    result.ok().inspect(|&at| history::locate(id, at))
}

/// Records the end of a publish that is cancelled. Its record may already be in the topic.
struct PendingPublish<'a> {
    id: RecordId,
    /// `None` once the publish has finished.
    future: Option<future::Publish<'a, Payload>>,
}

impl Drop for PendingPublish<'_> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            end_publish(self.id, future.into_value().is_none());
        }
    }
}

/// Returns a token with which a publish fails instead of waiting.
pub(super) fn cancelled() -> CancellationToken {
    let token = CancellationToken::new();

    token.cancel();
    token
}

fn fill_in_place(producer: &mut Producer<Payload>, payload: Payload) -> Option<Position> {
    let mut slot = producer.try_reserve_to(0).ok()?;

    *slot = payload;
    slot.publish().ok()
}

/// Does what `publish_batch` does, with a reserved batch.
fn fill_batch_in_place(
    producer: &mut Producer<Payload>,
    payloads: &mut Vec<Payload>,
) -> Result<(), PublishError<()>> {
    let mut batch = producer.reserve_batch(payloads.len())?;

    for (slot, payload) in batch.iter_mut().zip(payloads.drain(..)) {
        *slot = payload;
    }

    if let Err(error) = batch.publish() {
        *payloads = error.value;
    }
    Ok(())
}

/// Records the start of a publish, and returns the id of its record.
fn begin_publish(due: Option<Timestamp>) -> RecordId {
    let publish = Publish {
        span: history::begin(),
        is_accepted: false,
        due,
        is_taken: false,
        appended_by: END,
        position: None,
    };

    history::write(|history| {
        history.publishes.push(publish);
        history.publishes.len() - 1
    })
}

fn end_publish(id: RecordId, is_accepted: bool) {
    let end = history::now();

    history::write(|history| {
        let publish = &mut history.publishes[id];
        publish.span.end = end;
        publish.is_accepted = is_accepted;

        if is_accepted && publish.due.is_none() {
            publish.appended_by = publish.appended_by.min(end);
        }
    });
}

//! A consumer that receives batches, and can hold one between operations.

use ringlog::{Batch, Consumer, RecvError};
use self_cell::{MutBorrow, self_cell};

use super::end_after;
use super::recorder::Recorder;
use crate::history::{self, End, Seen};
use crate::payload::Payload;
use crate::scenario::{MemberId, Outcome, Settlement, Then};
use crate::world::World;
use crate::world::receipts::Receipts;
use crate::world::settling::{InFlight, end_settles, record_unconfirmed};
use crate::world::waiter::Waiter;

/// A batch with its deliveries, until a call has consumed it.
type Held<'a> = Option<(Batch<'a, Payload>, InFlight)>;

self_cell! {
    /// A consumer and the batch that borrows it.
    struct Borrowed {
        owner: MutBorrow<Consumer<Payload>>,
        #[not_covariant]
        dependent: Held,
    }
}

/// Has either a consumer or a batch, except during a call.
pub(super) struct Pull {
    consumer: Option<Consumer<Payload>>,
    borrowed: Option<Borrowed>,
}

impl Pull {
    pub(super) fn new(consumer: Consumer<Payload>) -> Self {
        Self {
            consumer: Some(consumer),
            borrowed: None,
        }
    }

    /// Returns the consumer, unless a batch borrows it.
    pub(super) fn consumer(&mut self) -> Option<&mut Consumer<Payload>> {
        self.consumer.as_mut()
    }

    /// A consumer that holds a batch is ready.
    pub(super) fn poll_ready(&mut self, waiter: &mut Waiter) -> Seen {
        let poll = waiter.poll(|cx| match &mut self.consumer {
            Some(consumer) => consumer.poll_ready(cx),
            None => ().into(),
        });

        Seen::done_if(poll.is_ready())
    }

    /// Does `then` with the batch that the consumer holds, or else with a new one.
    pub(super) fn work(
        &mut self,
        max: usize,
        then: Then,
        recorder: &Recorder,
        receipts: &Receipts,
    ) -> Seen {
        let mut seen = Seen::Done;

        if let Some(consumer) = self.consumer.take() {
            self.borrowed = Some(Borrowed::new(MutBorrow::new(consumer), |consumer| {
                recorder.begin_receive();
                let received = consumer.borrow_mut().try_recv(max);
                let batch = received.map_err(|error| seen = seen_after(error)).ok()?;

                let in_flight = recorder.received_batch(&batch);
                require!(batch.len() <= max, "a batch is too long", batch.offsets());
                Some((batch, in_flight))
            }));
        }

        self.continue_batch(then, Some(receipts));
        seen
    }

    /// Blocks until there is a batch, or until the world releases its sleeping threads.
    pub(super) fn recv(&mut self, id: MemberId, recorder: &Recorder, world: &World) -> Seen {
        let Some(consumer) = &mut self.consumer else {
            return Seen::Nothing;
        };

        let max = world.settings.linger(id).map_or(1, |linger| linger.batch);

        recorder.begin_receive();
        let received = consumer.recv(max);

        let is_short = received
            .as_ref()
            .is_ok_and(|it| (1..max).contains(&it.len()));
        if !(is_short && world.may_linger(id)) {
            world.require_woken_in_time(received.as_ref().err());
        }

        match received {
            Ok(batch) => {
                let in_flight = recorder.received_batch(&batch);
                in_flight.settle(batch, Settlement::Rest(Outcome::Ack));
                Seen::Done
            }
            Err(error) => seen_after(error),
        }
    }

    /// Acknowledges the newest of the consumer's detached records, and the earlier ones.
    pub(super) fn ack_through(&mut self, recorder: &Recorder) -> Seen {
        let (Some(consumer), Some((newest, earlier))) = (&self.consumer, detached(recorder)) else {
            return Seen::Nothing;
        };
        let position = history::read(|history| history.deliveries[newest].position);

        let begun = history::begin();
        record_unconfirmed(&[newest], Outcome::Ack, begun);
        record_unconfirmed(&earlier, Outcome::Ack, begun);

        let is_accepted = consumer.ack_through(position).is_ok();
        let span = history::since(begun.start);
        end_settles(&[newest], span, Some(is_accepted));

        // The call acknowledges those of the earlier records that are not fenced, or else none.
        if is_accepted {
            end_settles(&earlier, span, None);
        } else {
            forget_settles(&earlier, begun);
        }
        Seen::done_if(is_accepted)
    }

    /// Nacks the batch that the consumer holds, as dropping it would, and drops the consumer.
    pub(super) fn leave(mut self) {
        self.continue_batch(Then::Settle(Settlement::Rest(Outcome::Nack)), None);
    }

    fn continue_batch(&mut self, then: Then, receipts: Option<&Receipts>) {
        let Some(mut borrowed) = self.borrowed.take() else {
            return;
        };

        let is_held = borrowed.with_dependent_mut(|_, held| {
            *held = held.take().and_then(|(batch, in_flight)| {
                require_unchanged(&batch, &in_flight);

                match (then, receipts) {
                    (Then::Settle(settlement), _) => {
                        Some((in_flight.settle(batch, settlement)?, in_flight))
                    }
                    (Then::Detach, Some(receipts)) => {
                        receipts.add(batch.detach(), in_flight);
                        None
                    }
                    _ => Some((batch, in_flight)),
                }
            });
            held.is_some()
        });

        if is_held {
            self.borrowed = Some(borrowed);
        } else {
            self.consumer = Some(borrowed.into_owner().into_inner());
        }
    }
}

fn seen_after(error: RecvError) -> Seen {
    match error {
        RecvError::Empty | RecvError::Cancelled => Seen::Nothing,
        RecvError::Closed => Seen::Ended(End::Clean),
        error => Seen::Ended(end_after(error.into())),
    }
}

/// Checks that a batch still has the records that it had when it was received.
fn require_unchanged(batch: &Batch<'_, Payload>, in_flight: &InFlight) {
    for (record, &index) in batch.iter().zip(&in_flight.deliveries) {
        let id = history::read(|history| history.deliveries[index].id);

        require!(
            record.value().id_slowly() == id,
            "a borrowed payload has changed",
            id
        );
    }
}

/// Returns the member's last delivery if that is open, and its open ones at earlier offsets.
fn detached(recorder: &Recorder) -> Option<(usize, Vec<usize>)> {
    history::read(|history| {
        let all = history.deliveries.iter().enumerate();
        let mut own = all.filter(|(_, delivery)| delivery.member == recorder.member());

        let (index, newest) = own.next_back().filter(|(_, it)| it.is_open())?;
        let earlier = own.filter(|(_, it)| {
            let is_in_partition = it.position.partition == newest.position.partition;
            it.is_open() && is_in_partition && it.position < newest.position
        });
        Some((index, Vec::from_iter(earlier.map(|(index, _)| index))))
    })
}

fn forget_settles(deliveries: &[usize], span: history::Span) {
    history::write(|history| {
        for &index in deliveries {
            let settles = &mut history.deliveries[index].settles;
            settles.retain(|settle| settle.span != span);
        }
    });
}

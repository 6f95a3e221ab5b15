//! A consumer that has become a stream.

use std::task::Poll;

use futures_util::StreamExt;
use futures_util::stream::FusedStream;
use ringlog::Consumer;
use ringlog::future::Deliveries;

use super::end_after;
use super::recorder::Recorder;
use crate::history::{End, Seen};
use crate::payload::Payload;
use crate::scenario::Then;
use crate::world::receipts::Receipts;
use crate::world::waiter::Waiter;

pub(super) struct Stream(Deliveries<Payload>);

impl Stream {
    pub(super) fn new(consumer: Consumer<Payload>) -> Self {
        Self(consumer.into_stream())
    }

    /// Takes the next delivery, if there is one. Unless `then` consumes its receipt, the world keeps
    /// that.
    pub(super) fn poll(
        &mut self,
        then: Then,
        waiter: &mut Waiter,
        recorder: &Recorder,
        receipts: &Receipts,
    ) -> Seen {
        recorder.begin_receive();
        let delivery = match waiter.poll(|cx| self.0.poll_next_unpin(cx)) {
            Poll::Ready(Some(Ok(delivery))) => delivery,
            Poll::Ready(Some(Err(error))) => {
                require!(self.0.is_terminated(), "a stream outlives its error", error);
                return Seen::Ended(end_after(error));
            }
            Poll::Ready(None) => return Seen::Ended(End::Clean),
            Poll::Pending => return Seen::Nothing,
        };

        let in_flight = recorder.received(delivery.as_record());
        let (_, receipt) = delivery.into_parts();

        let kept = match then {
            Then::Settle(settlement) => in_flight.settle(receipt, settlement),
            Then::Hold | Then::Detach => Some(receipt),
        };
        if let Some(receipt) = kept {
            receipts.add(receipt, in_flight);
        }
        Seen::Done
    }
}

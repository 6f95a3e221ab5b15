//! The two ends of a round trip.

use std::time::{Duration, Instant};
use std::{hint, mem};

use ringlog_benches::{Payload, payload};

use crate::runner::delays::Delays;
use crate::runner::handlers::{ArrivalLog, Counting, Handler, InOrder};
use crate::runner::harness::{Sender, Setup, Traffic};

/// The most turns of an empty loop before a request, which take a few hundred nanoseconds.
///
/// Without a random gap, the polls of the two threads fall into step. That moves the result by up to a
/// quarter, in either direction.
const MAX_GAP: u32 = 1024;

fn delays(setup: &Setup) -> Option<Delays> {
    matches!(setup.traffic, Traffic::DelayedRoundTrip).then(Delays::for_current_thread)
}

/// Sends the next request when a reply has arrived. A round trip includes one reading of the clock.
pub(crate) struct Client<S> {
    sent: Vec<Instant>,
    replies: ArrivalLog,
    /// `None` after the last reply.
    sender: Option<S>,
    request_len: u64,
    random: fastrand::Rng,
    delays: Option<Delays>,
}

impl<S: Sender> Client<S> {
    /// Sends the first request.
    pub(crate) fn new(mut sender: S, setup: &Setup) -> Self {
        let total = setup.warm_up() + setup.records;
        send_request(&mut sender, 0, setup.batch);

        Self {
            sent: vec![Instant::now(); total as usize],
            replies: ArrivalLog::new(total),
            sender: Some(sender),
            request_len: setup.batch,
            random: fastrand::Rng::with_seed(1),
            delays: delays(setup),
        }
    }
}

impl<S: Sender> Handler for Client<S> {
    /// The time of each round trip.
    type Output = Vec<Duration>;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        if let Some(delays) = &mut self.delays {
            delays.apply();
        }
        self.replies.handle(value);

        let next = self.replies.count();
        let (Some(sender), Some(sent)) = (&mut self.sender, self.sent.get_mut(next as usize))
        else {
            self.sender = None;
            return;
        };

        for turn in 0..self.random.u32(..MAX_GAP) {
            hint::black_box(turn);
        }
        *sent = Instant::now();
        send_request(sender, next, self.request_len);
    }

    fn finish(&mut self) -> Vec<Duration> {
        let arrivals = self.replies.finish().verified();
        let trips = arrivals.into_iter().zip(&self.sent);

        trips.map(|(arrived, sent)| arrived - *sent).collect()
    }
}

/// Sends the `len` records of the request with this number.
#[inline]
fn send_request(sender: &mut impl Sender, number: u64, len: u64) {
    for n in number * len..(number + 1) * len {
        sender.send(payload(n));
    }
}

/// Replies to the last record of each request.
pub(crate) struct Echo<S> {
    sender: S,
    request_len: u64,
    replies: u64,
    check: InOrder,
    delays: Option<Delays>,
}

impl<S> Echo<S> {
    pub(crate) fn new(sender: S, setup: &Setup) -> Self {
        Self {
            sender,
            request_len: setup.batch,
            replies: 0,
            check: InOrder::default(),
            delays: delays(setup),
        }
    }
}

impl<S: Sender> Handler for Echo<S> {
    type Output = InOrder;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        if let Some(delays) = &mut self.delays {
            delays.apply();
        }

        self.check.handle(value);
        if self.check.count() == (self.replies + 1) * self.request_len {
            self.sender.send(payload(self.replies));
            self.replies += 1;
        }
    }

    fn finish(&mut self) -> InOrder {
        mem::take(&mut self.check)
    }
}

//! The `photon-ring` crate.

use ::photon_ring::{Publisher, Subscriber, TryRecvError, channel, channel_bounded};

use super::*;

/// photon-ring carries a struct only if it implements an unsafe trait.
type Words = [u64; 4];

pub(crate) fn run(setup: &Setup, wait: Wait, drop_oldest: bool) -> Sample {
    setup.run(|| {
        let (publisher, source) = match drop_oldest {
            true => channel(setup.capacity),
            false => channel_bounded(setup.capacity, 0),
        };
        let closed = Arc::default();
        let receiver = Waiting((source.subscribe(), Arc::clone(&closed)), wait);
        (
            vec![Waiting((publisher, CloseFlag(closed)), wait)],
            vec![receiver],
        )
    })
}

impl Sender for Waiting<(Publisher<Words>, CloseFlag)> {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        self.1.until(|| self.0.0.try_publish(value.to_words()).ok());
    }
}

impl Receiver for Waiting<(Subscriber<Words>, Arc<CachePadded<AtomicBool>>)> {
    fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        let Self((mut subscriber, closed), wait) = self;
        ready();
        while wait.until(|| match subscriber.try_recv() {
            Ok(value) => {
                handler.handle(&Payload::from_words(value));
                Some(true)
            }
            Err(TryRecvError::Lagged { .. }) => Some(true),
            Err(TryRecvError::Empty) => closed.load(Acquire).then(|| subscriber.pending() > 0),
        }) {}
        (handler.finish(), subscriber.total_lagged())
    }
}

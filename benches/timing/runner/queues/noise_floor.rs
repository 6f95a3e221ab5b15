//! The least that any queue must do: one thread stores a count, and another spins on it. The
//! receiver computes the payloads itself. What this measures is the machine.

use super::*;

const CLOSED: u64 = 1 << 63;

pub(crate) fn run(setup: &Setup) -> Sample {
    setup.run(|| {
        let count = Arc::<CachePadded<AtomicU64>>::default();
        (vec![Counter(count.clone())], vec![count])
    })
}

struct Counter(Arc<CachePadded<AtomicU64>>);

impl Sender for Counter {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        self.0.store(value.sequence + 1, Release);
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.0.fetch_or(CLOSED, Release);
    }
}

impl Receiver for Arc<CachePadded<AtomicU64>> {
    fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        ready();
        let mut seen = 0;
        while seen & CLOSED == 0 {
            let count = Wait::Spin.until(|| Some(self.load(Acquire)).filter(|&n| n != seen));
            (seen..count & !CLOSED).for_each(|n| handler.handle(&payload(n)));
            seen = count;
        }
        (handler.finish(), 0)
    }
}

//! The `rtrb` crate.

use ::rtrb::{Consumer, Producer, RingBuffer};

use super::*;

pub(crate) fn run(setup: &Setup, wait: Wait) -> Sample {
    setup.run(|| {
        let (producer, consumer) = RingBuffer::new(setup.capacity);
        (vec![Waiting(producer, wait)], vec![Waiting(consumer, wait)])
    })
}

impl Sender for Waiting<Producer<Payload>> {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        self.1.until(|| self.0.push(value).ok());
    }

    fn send_batch(&mut self, numbers: Range<u64>) {
        let len = (numbers.end - numbers.start) as usize;
        self.1.until(|| {
            let chunk = self.0.write_chunk_uninit(len).ok()?;
            Some(chunk.fill_from_iter(numbers.clone().map(payload)))
        });
    }
}

impl Receiver for Waiting<Consumer<Payload>> {
    fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        let Self(mut consumer, wait) = self;
        ready();
        loop {
            let len = wait.until(|| match consumer.slots() {
                0 => consumer.is_abandoned().then(|| {
                    std::sync::atomic::fence(Acquire);
                    consumer.slots()
                }),
                len => Some(len),
            });
            if len == 0 {
                return (handler.finish(), 0);
            }
            let chunk = consumer.read_chunk(len).unwrap();
            let (first, second) = chunk.as_slices();
            first
                .iter()
                .chain(second)
                .for_each(|value| handler.handle(value));
            chunk.commit_all();
        }
    }
}
